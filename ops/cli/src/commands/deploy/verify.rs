//! `stead verify`: checks that the farm built a file, directory or image, and shows which source it
//! was built from.
//!
//! A provenance statement is parsed only after its signature has been verified.

use std::path::{Path, PathBuf};

use anyhow::{Context as _, anyhow, bail, ensure};
use serde_json::Value;
use steading_coordinator::signing::{
    IN_TOTO, PROVENANCE, STATEMENT, open, read_pem, sha256, sha256_of,
};

use super::args::Verify;
use super::print;
use super::release::releases;
use super::release_keys::keys;
use crate::farm_handle::FarmHandle;
use crate::ui::exit::{Failure, Outcome};
use crate::ui::output;
use crate::ui::text::{clean, full_ref};

const PROVENANCE_SUFFIX: &str = ".intoto.jsonl";

/// Maximum size of a provenance or key file, in bytes.
const FILE_BYTES_MAX: u64 = 64 << 20;

/// Verifies the subject against its provenance. Exits with code 1 if verification fails.
pub(crate) async fn verify(mut args: Verify) -> Result<Outcome, Failure> {
    let ((sum, files), envelopes) = (
        subject_digest(&args.subject).map_err(Failure::Usage)?,
        envelopes(&args).map_err(Failure::Usage)?,
    );
    let (farm, known) = match &args.key {
        Some(file) => {
            let keys = read(file).and_then(|it| read_pem(&it)).map_err(Failure::Usage)?;
            (None, Vec::from_iter(keys.into_iter().map(|it| (it, None))))
        }
        None => {
            let farm = FarmHandle::farm(&args.coordinated).await?;
            let project = args.project.get_or_insert_with(|| "default".to_owned());
            let known = Vec::from_iter(
                keys(&farm, project)
                    .await?
                    .into_iter()
                    .map(|it| (it.public.to_vec(), it.stolen_since_ms)),
            );
            (Some(farm), known)
        }
    };
    let (public, mut refused) = (
        Vec::from_iter(known.iter().map(|it| it.0.clone())),
        anyhow!("the provenance file is empty"),
    );
    let used = match &args.key {
        Some(file) => format!("using the keys in `{}`", file.display()),
        None => format!(
            "using the keys of project `{}` (select another with --project)",
            args.project.as_deref().unwrap_or_default()
        ),
    };
    for envelope in envelopes.lines().filter(|it| !it.trim().is_empty()) {
        let judged = async {
            let (payload, key) =
                open(envelope.as_bytes(), IN_TOTO, &public).with_context(|| used.clone())?;
            let statement = check_statement(&payload, (&sum, files), &args)?;
            if let Some((farm, since_ms)) = farm.as_ref().zip(known[key].1) {
                ensure!(
                    was_recorded_before(farm, (&payload, &statement), since_ms, &public).await,
                    "the signing key is marked as stolen, and the farm has no record of this \
                     release from before the theft"
                );
            }
            Ok(statement)
        };
        match judged.await {
            Ok(statement) if args.json => {
                return output::line(statement).map(|()| Outcome::Success);
            }
            Ok(statement) => {
                return print(format_statement(&statement, &sum)).map(|()| Outcome::Success);
            }
            Err(why) => refused = why,
        }
    }
    let why = format!("verification failed: {}", clean(&format!("{refused:#}")));
    eprintln!("{why}");
    if args.json {
        output::line(crate::ui::exit::as_json(&why, &[], 1))?;
    }
    Ok(Outcome::RunFailed)
}

/// Checks a signed statement against the subject's digest and the command-line constraints, and
/// returns the parsed statement.
///
/// `files` is the number of files if the subject is a directory. A directory must contain the whole
/// release.
fn check_statement(
    payload: &[u8],
    (sum, files): (&str, Option<usize>),
    args: &Verify,
) -> anyhow::Result<Value> {
    let it: Value =
        serde_json::from_slice(payload).context("the signed payload is not valid JSON")?;
    ensure!(
        it["_type"] == STATEMENT && it["predicateType"] == PROVENANCE,
        "the signed payload is not SLSA provenance (predicate type: {})",
        it["predicateType"]
    );
    let mut subjects = it["subject"].as_array().into_iter().flatten();
    ensure!(
        subjects.any(|it| it["digest"]["sha256"] == sum),
        "the provenance has a valid signature, but does not cover sha256:{sum}"
    );
    let definition = &it["predicate"]["buildDefinition"];
    let is_one = it["subject"].as_array().is_some_and(|all| {
        all.len() == 1 && !all[0]["name"].as_str().is_some_and(|it| it.ends_with(".sha256sums"))
    });
    ensure!(
        files.is_none_or(
            |files| it["subject"][0]["digest"]["sha256"] == sum && (files == 1) == is_one
        ),
        "the directory contains only part of the release"
    );
    let workflow_field = |name: &str| {
        definition["externalParameters"]["workflow"][name].as_str().unwrap_or("(unknown)")
    };
    ensure!(
        args.untrusted || definition["internalParameters"]["trust"] == "trusted",
        "the release was not built by a trusted run, so anyone with the `run` permission in its \
         project could have built it; pass `--untrusted` to accept it"
    );
    // Check the project explicitly. A valid signature does not identify the project, because the
    // farm's shared key has signed releases of all projects.
    let project = definition["internalParameters"]["project"].as_str().unwrap_or("(unknown)");
    ensure!(
        args.project.as_ref().is_none_or(|it| it.eq_ignore_ascii_case(project)),
        "the release belongs to a different project: {project}"
    );
    ensure!(
        args.repository
            .as_ref()
            .is_none_or(|it| it.eq_ignore_ascii_case(workflow_field("repository"))),
        "the release was built from a different repository: {}",
        workflow_field("repository")
    );
    let pattern = args.git_ref.as_deref().map(full_ref);
    ensure!(
        pattern.is_none_or(|it| steading_core::matches(&it, workflow_field("ref"))),
        "the release was built from a different ref: {}",
        workflow_field("ref")
    );
    Ok(it)
}

/// Whether the farm recorded a release with exactly this statement before `since_ms`. A stolen
/// signing key cannot alter the farm's records.
async fn was_recorded_before(
    farm: &FarmHandle,
    (payload, statement): (&[u8], &Value),
    since_ms: u64,
    keys: &[Vec<u8>],
) -> bool {
    let definition = &statement["predicate"]["buildDefinition"];
    let text = |it: &Value| it.as_str().unwrap_or_default().to_owned();
    let named = ["name", "digest"]
        .map(|it| text(&definition["externalParameters"]["release"][it]))
        .join("@");
    let Ok(all) =
        releases(farm, &text(&definition["internalParameters"]["project"]), &named, 1).await
    else {
        return false;
    };
    all.releases.iter().any(|it| {
        it.at_ms < since_ms
            && open(it.provenance.as_bytes(), IN_TOTO, keys).is_ok_and(|it| it.0 == payload)
    })
}

fn format_statement(statement: &Value, sum: &str) -> Vec<String> {
    let text = |pointer: &str| {
        statement["predicate"].pointer(pointer).and_then(Value::as_str).unwrap_or("unknown")
    };
    let [given, own] = ["external", "internal"]
        .map(|kind| move |name: &str| text(&format!("/buildDefinition/{kind}Parameters/{name}")));
    let mut subjects = statement["subject"].as_array().into_iter().flatten();
    let subject = subjects.find(|it| it["digest"]["sha256"] == sum);
    let (release, project) = (given("release/name"), own("project"));
    vec![
        format!("verified: sha256:{sum}"),
        format!("  subject  {}", subject.and_then(|it| it["name"].as_str()).unwrap_or_default()),
        format!("  release  {release} of project {project} (trust: {})", own("trust")),
        format!("  source   {}, {}", given("workflow/repository"), given("workflow/ref")),
        format!("  commit   {}", text("/buildDefinition/resolvedDependencies/0/digest/gitCommit")),
        format!(
            "  built by {}, {}, {}",
            given("workflow/path"),
            text("/runDetails/metadata/invocationId"),
            text("/runDetails/metadata/startedOn")
        ),
    ]
}

/// Returns the subject's SHA-256 digest and, for a directory, its number of files.
///
/// - File: the digest of its contents.
/// - Directory with one file: the digest of that file.
/// - Other directory: the digest of its file list in `sha256sum` format.
/// - Image: the digest in the image reference.
fn subject_digest(subject: &str) -> anyhow::Result<(String, Option<usize>)> {
    let (root, mut sums) = (Path::new(subject), Vec::new());
    let of_file = |path: &Path| {
        std::fs::File::open(path)
            .and_then(sha256_of)
            .with_context(|| format!("cannot read `{}`", path.display()))
    };
    match subject.rsplit_once("sha256:") {
        Some((_, hash)) if !root.exists() => return Ok((hash.to_owned(), None)),
        _ if !root.is_dir() => return Ok((of_file(root)?, None)),
        _ => (),
    }
    let mut folders = vec![PathBuf::new()];
    while let Some(folder) = folders.pop() {
        for entry in root.join(&folder).read_dir()? {
            let (path, entry) = entry.map(|it| (folder.join(it.file_name()), it))?;
            let name = path.to_str().filter(|it| !it.contains(['\\', '\n', '\r']));
            match (entry.file_type()?, name) {
                (kind, _) if kind.is_dir() => folders.push(path),
                (kind, Some(name)) if kind.is_file() => {
                    sums.push((name.to_owned(), of_file(&entry.path())?))
                }
                _ => bail!(
                    "`{}` cannot be part of a release: it is not a regular file, or its name has \
                     unsupported characters",
                    entry.path().display()
                ),
            }
        }
    }
    sums.sort();
    let sum = match &sums[..] {
        [(_, sum)] => sum.clone(),
        all => sha256(
            String::from_iter(all.iter().map(|(path, sum)| format!("{sum}  {path}\n"))).as_bytes(),
        ),
    };
    Ok((sum, Some(sums.len())))
}

fn envelopes(args: &Verify) -> anyhow::Result<String> {
    if let Some(file) = &args.provenance {
        return read(file);
    }
    let subject = std::fs::canonicalize(&args.subject)
        .or_else(|_| std::env::current_dir().map(|it| it.join("image")))?;
    for folder in subject.ancestors().skip(1) {
        let names = folder.read_dir().into_iter().flatten().flatten().map(|it| it.path());
        let found = Vec::from_iter(
            names.filter(|it| it.is_file() && it.to_string_lossy().ends_with(PROVENANCE_SUFFIX)),
        );
        if !found.is_empty() {
            return Ok(found.iter().map(|it| read(it)).collect::<Result<Vec<_>, _>>()?.join("\n"));
        }
    }
    bail!(
        "no *{PROVENANCE_SUFFIX} file found next to the subject or in a parent directory (registries are not \
         queried)\n  \
         hint: download the provenance with `stead release get`, and pass it with --provenance \
         FILE"
    )
}

fn read(file: &Path) -> anyhow::Result<String> {
    let text = std::fs::File::open(file)
        .and_then(|it| steading_base::read_text(std::io::Read::take(it, FILE_BYTES_MAX)));
    text.with_context(|| format!("cannot read `{}`", file.display()))
}
