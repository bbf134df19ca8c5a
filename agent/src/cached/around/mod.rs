//! The directories around a workspace: the home directory, `RUNNER_TEMP`, `/tmp` and the
//! workspace's siblings.
//!
//! A cached step that declares no inputs (`cache: true`) gets copies of the files that earlier
//! steps left there, and its key covers them. Scanning the script for paths outside the workspace
//! would miss too many accesses, so `outside.rs` scans only for files that are too large to copy,
//! such as toolchains. A step that uses those files is uncacheable.
//!
//! Programs fill `/tmp` and `RUNNER_TEMP` with random names, so a step gets only the entries that
//! the step mentions by name. A step that mentions the directory itself gets all entries. Packages
//! in the home directory are copied if the step names the program that fetched them.

mod look;

use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};

use steading_cas::fs::name_encoding::{to_os_name, to_tree_name};
use steading_cas::tree::{self, CaptureOptions, Directory, Modes, PatternError, Patterns, Times};
use steading_cas::{Dir, Store};
use steading_model::Digest;

use self::look::{Look, Size};
use super::decoys::repositories;
use super::fetched::literal;
use super::home::{OWN, PACKAGES};
use super::left::{Left, is_temporary, places};
use super::platform::{OF_JOBS, Platform, asked_beside};
use super::said::{self, Names, says_whole, whole_word};
use super::why::{BESIDE_WORKSPACE, SEEN_IN};
use super::{CachedError, Request, secrets};
use crate::exec::workspace::CONSTANT_REAL_HOME;
use crate::mask::SecretScanner;
use crate::sandbox::HOME;

/// Most patterns that choose entries of a folder: where there are more, all are taken.
const NAMES_MAX: usize = 500;

/// How often what a step is given of RUNNER_TEMP and `/tmp` may name more of it.
const FOLLOWED_MAX: usize = 10;

/// Where people and their tools keep what lets them in elsewhere: none of it is copied. A step that
/// names it is no step for a cache.
const CREDENTIALS: [&str; 24] = [
    ".aws",
    ".azure",
    ".cargo/credentials",
    ".cargo/credentials.toml",
    ".config/containers",
    ".config/gcloud",
    ".config/gh",
    ".config/git/credentials",
    ".config/glab-cli",
    ".curlrc",
    ".docker",
    ".gem/credentials",
    ".git-credentials",
    ".gnupg",
    ".kube",
    ".m2/settings-security.xml",
    ".netrc",
    ".pgpass",
    ".pypirc",
    ".ssh",
    ".subversion/auth",
    ".terraform.d",
    ".vault-token",
    ".wgetrc",
];

/// Those of them that whatever fetches something looks at.
const OF_FETCHES: [&str; 5] =
    [".config/git/credentials", ".curlrc", ".git-credentials", ".netrc", ".wgetrc"];

/// Where corepack notes which versions of these programs were chosen. The programs themselves it fetches again.
const OF_COREPACK: (&str, [&str; 3]) =
    (".cache/node/corepack/lastKnownGood.json", ["corepack", "pnpm", "yarn"]);

/// What the servers of packages said of themselves on a day.
const OF_A_DAY: [&str; 2] = ["!go/pkg/mod/cache/download/sumdb", "!go/pkg/mod/cache/lock"];

/// Programs that read what is there, whether the step names that or not.
const READ_BY: [(&str, &str); 11] = [
    (".aws", "aws"),
    (".azure", "az"),
    (".config/gcloud", "gcloud"),
    (".config/gcloud", "gsutil"),
    (".config/gh", "gh"),
    (".gnupg", "gpg"),
    (".gradle", "gradle"),
    (".gradle", "gradlew"),
    (".kube", "helm"),
    (".kube", "kubectl"),
    (".terraform.d", "terraform"),
];

/// Folders of a home that many programs share: to say one says nothing of what is in it.
const SHARED: [&str; 3] = [".config", ".local", "share"];

/// Where pnpm keeps packages if a home is on another disk, with when it looked at them.
const OF_PNPM: &str = ".pnpm-store";

/// What Maven notes of its downloads, with their dates.
const NOTES: [&str; 3] = [
    "!.m2/repository/**/*.lastUpdated",
    "!.m2/repository/**/_remote.repositories",
    "!.m2/repository/**/resolver-status.properties",
];

/// One of these folders.
#[derive(Debug)]
pub(super) struct Around {
    /// How the job's steps call it.
    pub seen: PathBuf,
    /// Its name where an execution is laid out.
    pub place: &'static str,
    pub tree: Digest,
    pub folder: Directory,
    pub times: Times,
    /// What files in it ask the machine and the run for.
    pub asked: BTreeSet<String>,
    /// Its folders with a `.git`, which is not among the copies: who asks that is noticed.
    pub repositories: Vec<String>,
    /// What else is not among them, and is noticed: see [`crate::cached::hidden`].
    pub hidden: Vec<String>,
}

impl Around {
    /// For people.
    pub(super) fn name(&self) -> String {
        match self.place {
            "above" => BESIDE_WORKSPACE.to_owned(),
            _ => format!("{SEEN_IN} `{}`", self.seen.display()),
        }
    }

    /// Whether the step gets what stands at this path.
    pub(super) fn has(&self, path: &Path) -> bool {
        // Where a job sees the machine's own paths, its cached steps have their home elsewhere.
        if self.place == "home" && ![HOME, CONSTANT_REAL_HOME].map(Path::new).contains(&&*self.seen)
        {
            return false;
        }
        path.strip_prefix(&self.seen).is_ok_and(|inside| {
            inside.as_os_str().is_empty() || self.folder.get(&inside.to_string_lossy()).is_some()
        })
    }
}

/// Takes in what the step gets of them. `said`: its script and the values of its variables;
/// `words`: what it and its inputs say; `elsewhere`: what it gets by itself; `open`: the variables that
/// it gets if something there names them; `left`: what may be named there. Returns those that
/// something names.
pub(super) fn around(
    request: &Request,
    (said, words): (&str, &BTreeSet<String>),
    elsewhere: &[PathBuf],
    (store, platform): (&Store, &Platform),
    (search, open, left): (&SecretScanner, &Names, &Left),
) -> Result<(Vec<Around>, BTreeSet<String>), CachedError> {
    let (names, mut words) = (open.and(left.said()), words.clone());
    for _ in 0..FOLLOWED_MAX {
        let places = (store, platform);
        let all = take_in(request, (said, &words), elsewhere, places, (search, &names))?;
        // Scripts may bring in others from there.
        let (said, known) = (names.said(), words.len());
        words.extend(left.words(&said));
        if words.len() == known {
            return Ok((all, said));
        }
    }
    Err(CachedError::Unfit(
        "the step calls a chain of scripts in `RUNNER_TEMP` that is too long to follow; move the \
         scripts into the workspace"
            .to_owned(),
    ))
}

fn take_in(
    request: &Request,
    (said, words): (&str, &BTreeSet<String>),
    elsewhere: &[PathBuf],
    (store, platform): (&Store, &Platform),
    (search, open_names): (&SecretScanner, &Names),
) -> Result<Vec<Around>, CachedError> {
    let mut all = Vec::new();
    for (seen, place) in places(&request.workspace) {
        if elsewhere.contains(&seen) {
            // It is on PATH, and shown as it is.
            continue;
        }
        // Removed by the job: then it is as good as empty.
        let Ok(dir) = request.workspace.open_dir(&seen) else { continue };
        let names = names(&dir, &seen, place, request, said, words);
        if names.is_empty() {
            continue;
        }
        let reads = |(path, program): &&(&str, &str)| {
            place == "home"
                && words.contains(*program)
                && fs::symlink_metadata(dir.fd_path().join(path)).is_ok()
        };
        if let Some((path, program)) = READ_BY.iter().find(reads) {
            return Err(CachedError::Unfit(format!(
                "`{program}` may read `~/{path}`, which is hidden from cached steps"
            )));
        }
        let unfit = |error: PatternError| CachedError::Unfit(error.to_string());
        let mut rows = rows(&names, place);
        let packages: Vec<&str> = match place {
            "home" => {
                let wanted = PACKAGES.iter().filter(|(program, _)| words.contains(*program));
                let there = wanted.filter(|(_, path)| dir.fd_path().join(path).is_dir());
                there.map(|(_, path)| *path).collect()
            }
            _ => Vec::new(),
        };
        if !packages.is_empty() {
            rows.extend(packages.iter().copied().chain(OF_A_DAY).map(str::to_owned));
        }
        if place == "home" && OF_COREPACK.1.iter().any(|program| words.contains(*program)) {
            rows.push(OF_COREPACK.0.to_owned());
        }
        if place == "above" {
            rows.push(format!("!{}", literal(&own_name(request))));
        }
        let inside = elsewhere.iter().filter_map(|path| path.strip_prefix(&seen).ok());
        rows.extend(inside.map(|path| format!("!{}", literal(&path.to_string_lossy()))));
        let patterns = Patterns::parse(&rows).map_err(unfit)?;
        let (masked, odd) = (Vec::new(), Vec::new());
        let max = Size::max(!packages.is_empty());
        let is_home = place == "home";
        let mut look = Look { dir: &dir, patterns: &patterns, search, max, is_home, masked, odd };
        let large = look.at_all(&names);
        let is_named = |name: &String| {
            // What is chosen in these was asked for.
            is_temporary(place)
                || words.iter().filter_map(|word| word.strip_prefix("~/")).any(|it| meet(it, name))
        };
        let is_said = |path: &&String| {
            is_temporary(place)
                || path
                    .split('/')
                    .any(|name| !SHARED.contains(&name) && words.contains(name.trim_matches('.')))
        };
        // What it did to the network could not be done again with them.
        let has_network = request.spec.network_max_age_s.is_some();
        let wanted = large.iter().find(|name| is_named(name) || has_network && is_said(name));
        let is_wanted = |path: &&String| has_network || is_said(path);
        if let Some(path) = wanted.or_else(|| look.masked.iter().find(is_wanted)) {
            return Err(CachedError::Unfit(format!(
                "the step may need `{}`, which is too large to copy into the sandbox or contains a \
                 secret",
                seen.join(&*to_os_name(path)).display()
            )));
        }
        let is_within = |path: &str| {
            large
                .iter()
                .any(|all| path.strip_prefix(&**all).is_some_and(|in_it| in_it.starts_with('/')))
        };
        let left = large.iter().chain(&look.masked);
        if left.clone().any(|path| search.finds_in(path.as_bytes())) {
            let seen = seen.display();
            return Err(CachedError::Unfit(format!("a file name in `{seen}` contains a secret")));
        }
        let is_there =
            |path: &&str| is_home && fs::symlink_metadata(dir.fd_path().join(path)).is_ok();
        let credentials: Vec<&str> = CREDENTIALS.into_iter().filter(is_there).collect();
        if let Some(path) = credentials.iter().find(|it| has_network && OF_FETCHES.contains(it)) {
            return Err(CachedError::Unfit(format!(
                "the step's downloads may need `~/{path}`, which is hidden from cached steps"
            )));
        }
        let hidden = left.clone().map(String::as_str).chain(credentials);
        // One may be too large and hold a secret, too.
        let hidden: BTreeSet<&str> = hidden.filter(|path| !is_within(path)).collect();
        let hidden = hidden.into_iter().map(str::to_owned).collect::<Vec<_>>();
        rows.extend(left.chain(&look.odd).map(|path| format!("!{}", literal(path))));
        let patterns = Patterns::parse(&rows).map_err(unfit)?;
        let listen = said::listen(search, open_names, &request.history.heard);
        let refuse = listen.as_ref().map(|listen| listen as tree::RejectFilter<'_>);
        let memo = blake3::hash(dir.path().as_os_str().as_encoded_bytes()).to_hex();
        let memo = platform.dir().join(OF_JOBS).join(&memo[..32]);
        let options = CaptureOptions {
            patterns: &patterns,
            modes: Modes::All,
            hash_cache: Some(&memo),
            refuse,
            bytes_max: None,
        };
        let captured = tree::capture_in(store, &dir, &options)
            .map_err(|error| secrets::of_inputs(error, true))?;
        request.history.given.note(&captured, search);
        let repositories = repositories(dir.path(), &captured.directory);
        let asked = asked_beside(&captured.directory, words, (store, &request.history.heard));
        let (tree, folder, times) = (captured.summary.root, captured.directory, captured.times);
        if !folder.entries.is_empty() || !hidden.is_empty() {
            all.push(Around { seen, place, tree, folder, times, asked, repositories, hidden });
        }
    }
    Ok(all)
}

/// Whether one of these paths leads to the other. The first may have patterns.
fn meet(said: &str, path: &str) -> bool {
    let is_pattern = |part: &str| part.contains(['*', '?', '[']);
    said.split('/').zip(path.split('/')).all(|(said, part)| said == part || is_pattern(said))
}

/// Where programs put what they make for themselves: nobody means all that is there.
pub(super) const TEMPORARY: [&str; 3] = ["TEMP", "TMP", "TMPDIR"];

/// The patterns that choose these entries of such a folder, without what no step gets.
fn rows(names: &[String], place: &str) -> Vec<String> {
    let mut rows = match names.len() {
        0..=NAMES_MAX => names.iter().map(|name| literal(name)).collect(),
        _ => vec!["**".to_owned()],
    };
    if place == "home" {
        rows.extend(NOTES.map(str::to_owned));
        rows.extend(CREDENTIALS.map(|name| format!("!{name}")));
        // What programs keep for themselves, which they do without.
        rows.extend(OWN.iter().map(|row| match row.strip_prefix('!') {
            Some(row) => row.to_owned(),
            None => format!("!{row}"),
        }));
    }
    // What git notes of a repository's files is new in each run.
    rows.extend(["!**/.git".to_owned(), "!**/__pycache__".to_owned()]);
    rows
}

fn own_name(request: &Request) -> String {
    let name = request.workspace.step_paths().workspace.file_name();
    name.map(|name| name.to_string_lossy().into_owned()).unwrap_or_default()
}

/// What of the entries of such a folder the step gets.
fn names(
    dir: &Dir,
    seen: &Path,
    place: &str,
    request: &Request,
    said: &str,
    words: &BTreeSet<String>,
) -> Vec<String> {
    let entries = dir.entries().unwrap_or_default().into_iter();
    let mut names: Vec<String> =
        entries.map(|(name, _)| to_tree_name(name.as_encoded_bytes()).into_owned()).collect();
    match place {
        "above" => {
            let own = own_name(request);
            names.retain(|name| *name != own && name != OF_PNPM);
        }
        "home" => (),
        _ => {
            // By a variable for what programs make for themselves.
            let is_it = |name: &&str| {
                let value = request.env.get(*name).map(Path::new);
                words.contains(&whole_word(name)) && value == Some(seen)
            };
            let by_variable = TEMPORARY.iter().any(is_it);
            let seen = seen.to_string_lossy();
            let variable = if place == "temp" { "RUNNER_TEMP" } else { "/tmp" };
            let whole =
                by_variable || says_whole(said, &seen) || words.contains(&whole_word(variable));
            // `/tmp/part-*`
            let begins = |name: &String| {
                let mut begins = words.iter().filter(|word| word.ends_with(['-', '_', '.']));
                begins.any(|word| name.starts_with(word.as_str()))
            };
            let is_said = |name: &String| words.contains(name.trim_matches('.')) || begins(name);
            // It has the number of the slot, and no step left it.
            let way = (place == "tmp").then(|| request.workspace.mount_path_in_tmp()).flatten();
            names.retain(|name| (whole || is_said(name)) && Some(name.as_str()) != way);
        }
    }
    names
}
