//! Implements `steading/release` and `steading/release/download`.
//!
//! The coordinator hashes and signs a release. The job uploads an image's provenance to the
//! registry with its own credentials.

use std::time::Duration;

use steading_cas::tree::{TreeSummary, save};
use steading_model::Conclusion;
use steading_proto::v1;
use steading_proto::v1::promotion_client::PromotionClient;
use tokio_util::sync::CancellationToken;
use tonic::Status;

use super::file_selection::{FileSelection, SelectionError};
use super::{absolute, home_of, storage_failure, write_artifact};
use crate::native_actions::deploy::REGISTRY;
use crate::runner::builtin::helper_process::{HelperProcess, self_command};
use crate::runner::builtin::{Done, With, flag, input};
use crate::runner::outcome::StepEnd;
use crate::runner::state::path_text;
use crate::runner::step_context::StepContext;

/// Timeout for one registry subcommand, including all of its requests.
const REGISTRY_TIMEOUT: Duration = Duration::from_secs(300);

pub(in crate::runner::builtin) async fn release(
    mut work: StepContext<'_, '_, '_>,
    with: &With,
) -> Done {
    let cancel = work.cancel;
    let text = |name| input(with, name).unwrap_or_default();
    let (name, path, image, hidden) =
        (text("name"), text("path"), text("image"), flag(with, "include-hidden-files", false)?);
    if name.is_empty() || path.is_empty() == image.is_empty() {
        return Err(failed("set `name` and exactly one of `path` and `image`"));
    }
    // Strip any tag before the digest, which `docker build` may include.
    let image = match image.split_once('@') {
        Some((named, digest)) => format!(
            "{}@{digest}",
            named.rsplit_once(':').filter(|it| !it.1.contains('/')).map_or(named, |it| it.0)
        ),
        None if image.is_empty() => String::new(),
        None => {
            return Err(failed(&format!(
                "`{image}` is a mutable tag; expected an image digest, `REPOSITORY@sha256:…`"
            )));
        }
    };
    let attaches = !image.is_empty() && flag(with, "attach", true)?;
    if attaches && registry(&mut work, &["has", &image]).await?.trim() != "yes" {
        return Err(failed(&format!("image `{image}` not found in the registry; push it first")));
    }
    let mut request = v1::MakeReleaseRequest {
        lease: Some(work.host.lease),
        name: name.to_owned(),
        image,
        from: text("from").to_owned(),
        ..Default::default()
    };
    for (tree, paths) in [(&mut request.files, path), (&mut request.sboms, text("sbom"))]
        .into_iter()
        .filter(|it| !it.1.is_empty())
    {
        *tree = unless_cancelled(cancel, upload(&mut work, paths, hidden)).await?.root.to_string();
    }
    let agents = work.host.agents.clone();
    let made = agents.call(&request, async |_, it| {
        PromotionClient::new(agents.cluster().clone()).make_release(it).await
    });
    let release = unless_cancelled(cancel, async { made.await.map_err(rpc_failure) }).await?;
    let end = release_outputs(&mut work, &release)?;
    if attaches {
        let provenance = end.outputs.iter().find(|it| it.0 == "provenance").map_or("", |it| &it.1);
        let words = ["attach", &request.image, provenance]
            .into_iter()
            .chain(text("sbom").lines().map(str::trim));
        registry(&mut work, &Vec::from_iter(words.filter(|it| !it.is_empty()))).await?;
    }
    Ok(end)
}

pub(in crate::runner::builtin) async fn download(
    mut work: StepContext<'_, '_, '_>,
    with: &With,
) -> Done {
    let cancel = work.cancel;
    let request = v1::FindReleaseRequest {
        lease: Some(work.host.lease),
        release: input(with, "release").unwrap_or_default().to_owned(),
    };
    let agents = work.host.agents.clone();
    let found = agents.call(&request, async |_, it| {
        PromotionClient::new(agents.cluster().clone()).find_release(it).await
    });
    let release = unless_cancelled(cancel, async { found.await.map_err(rpc_failure) }).await?;
    if !release.files.is_empty() {
        let home = home_of(work.state, work.host);
        let to = absolute(
            input(with, "path").unwrap_or("."),
            &work.state.workspace.step_paths().workspace,
            home.as_deref(),
        );
        let files = v1::Artifact {
            name: release.name.clone(),
            root_digest: release.files.clone(),
            ..Default::default()
        };
        unless_cancelled(cancel, write_artifact(work.state, work.host, &files, (to, false)))
            .await?;
        work.state.downloaded.extend(release.files.parse::<steading_model::Digest>());
    }
    release_outputs(&mut work, &release)
}

async fn upload(
    work: &mut StepContext<'_, '_, '_>,
    paths: &str,
    hidden: bool,
) -> Result<TreeSummary, StepEnd> {
    let (home, workspace) = (home_of(work.state, work.host), work.state.workspace.clone());
    let chosen =
        FileSelection::parse(paths, hidden, &workspace.step_paths().workspace, home.as_deref())
            .map_err(|error| failed(&error.to_string()))?;
    let (blobs, stop) = (work.host.blobs.pinning().outlasting_outages(), CancellationToken::new());
    let (store, _stopped) = (
        blobs
            .local()
            .cloned()
            .ok_or_else(|| storage_failure("this agent has no local blob store"))?,
        stop.clone().drop_guard(),
    );
    let taken = work
        .state
        .blocking(move || {
            Ok::<_, SelectionError>(save(&store, &chosen.capture(&store, &workspace, &stop)?)?)
        })
        .await;
    let taken = taken
        .map_err(|error| storage_failure(&error.to_string()))?
        .map_err(|error| failed(&steading_base::format_error_chain(&error)))?;
    if taken.files == 0 {
        return Err(failed(&format!("no files match `{paths}`")));
    }
    blobs
        .upload_tree(&taken.root)
        .await
        .map_err(|error| storage_failure(&format!("cannot store the release: {error}")))?;
    Ok(taken)
}

/// Writes the release's provenance file, and returns a successful result with the release's details
/// as outputs.
fn release_outputs(
    work: &mut StepContext<'_, '_, '_>,
    it: &v1::Release,
) -> Result<StepEnd, StepEnd> {
    let file = work.state.workspace.put_shared(
        &format!("{}.intoto.jsonl", it.name),
        format!("{}\n", it.provenance).as_bytes(),
        false,
    );
    let file =
        file.map_err(|error| failed(&format!("cannot write the provenance file: {error}")))?;
    work.output.line(&format!("release-{} `{}`: {}", it.number, it.name, it.digest));
    let image =
        if it.image.is_empty() { String::new() } else { format!("{}@{}", it.image, it.digest) };
    let outputs = [
        ("release", format!("release-{}", it.number)),
        ("name", it.name.clone()),
        ("digest", it.digest.clone()),
        ("image", image),
        ("provenance", path_text(&file)),
    ];
    Ok(StepEnd {
        outputs: outputs.into_iter().map(|(name, it)| (name.to_owned(), it)).collect(),
        ..StepEnd::success()
    })
}

async fn registry(work: &mut StepContext<'_, '_, '_>, words: &[&str]) -> Result<String, StepEnd> {
    let start = HelperProcess {
        argv: self_command(&[&[REGISTRY], words].concat()),
        env: Vec::new(),
        timeout: REGISTRY_TIMEOUT,
        is_quiet: true,
        cancel: work.cancel,
    };
    work.run(start).await.map_err(|end| end.context("steading/release: registry request failed"))
}

async fn unless_cancelled<T>(
    cancel: &CancellationToken,
    work: impl Future<Output = Result<T, StepEnd>>,
) -> Result<T, StepEnd> {
    cancel
        .run_until_cancelled(Box::pin(work))
        .await
        .unwrap_or_else(|| Err(StepEnd::new(Conclusion::Cancelled, "cancelled")))
}

fn rpc_failure(status: Status) -> StepEnd {
    match status.code() {
        tonic::Code::Unimplemented => {
            failed("the coordinators do not support releases; upgrade them")
        }
        _ => failed(status.message()),
    }
}

fn failed(why: &str) -> StepEnd {
    StepEnd::failure(format!("steading/release: {why}"))
}
