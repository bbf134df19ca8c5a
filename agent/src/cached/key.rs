//! The cache key of a step: the digest of a REAPI `Action`.
//!
//! The input root holds the script under a fixed name and the declared part of the workspace. The
//! command holds the shell, environment, working directory and output patterns. The platform
//! properties hold the rest of what the step can see. The key does not depend on where, when or for
//! whom the step runs.
//!
//! # State that the key does not cover
//!
//! A step can observe the following state, although it is not part of the key. These gaps are
//! accepted, because covering them would make every key differ or because no ordinary build depends
//! on them.
//!
//! - CPU count, memory, disk size, load, priority, the time, process IDs, `/proc`, random numbers,
//!   and limits (`ulimit`, cgroups, and how much of a limit the user's other processes consume).
//! - The kernel release, unless the step mentions `uname` or `osrelease` in its script, in a file
//!   that the script names, or in a build file such as `Makefile`, `configure` or `build.rs`.
//! - CPU features beyond the x86-64 level, unless the step mentions `native`, `cpuinfo`, `cpuid` or
//!   `lscpu` in the same places.
//! - Metadata of the machine's tools: file times, owners, hard links, holes in sparse files, the
//!   order of directory entries, extended attributes of directories, and `noexec` on a mount below
//!   a tool directory. Logs and sockets in tool directories are hidden from the step.
//! - `__pycache__` beside a module. Python validates the bytecode against the module, unless the
//!   bytecode was compiled with `unchecked-hash`.
//! - `binfmt_misc` interpreters, devices and the package database.
//! - Writes to a tool through a memory map, which go unnoticed for up to ten seconds.
//! - A writable disk image that replaces another image with the same inodes and times.
//! - A briefly full disk, if the step still succeeds, and properties of the data directory's file
//!   system (`ls -U` order, `noatime`).
//! - Access to the Git repository through a library, in a step that mentions `cargo`, unless the
//!   script or a build file shows that access. The access is ignored because Cargo itself always
//!   looks for a repository. Running `git` is detected.
//! - `GITHUB_*` and `RUNNER_*` variables that only third-party code reads, and the run's number, ID
//!   and attempt unless the script mentions them.
//! - The agent's own environment, except variables that name a tool directory in `/usr` or `/opt`.
//! - Reads and writes of entries in `/tmp` and `RUNNER_TEMP`, if the entry is mentioned neither in
//!   the step nor in a file that the step names. Writes to `/var/tmp` and `/dev/shm`.
//! - Programs' private state in the home directory, the times of files that earlier steps left
//!   around the workspace, and the records that CMake and Cargo keep of their own probes.
//! - The type and size that `lstat` reports for a large or secret entry of the home directory.
//! - Later writes by an idle server that the step leaves running.
//! - With `network`: responses from the network, until the result reaches its `max-age`, and the
//!   job's `/etc/hosts`, the machine's certificates and proxies.
//! - Hard links in the workspace (each name becomes a separate file), pipes and sockets (they are
//!   discarded when the step ends), and the times of directories that swapped places.
//! - The order of writes within one earlier step, times set with `touch -d` (only their order
//!   counts), and times after the year 2446.
//! - State that the sandbox hides but an uncached step can see: files outside the machine's tool
//!   directories, if only a link, a Makefile or a program refers to them; `/run`, `/dev/shm` and
//!   most of `/etc`; mounts and keyrings of earlier steps; directories two levels above the
//!   workspace; owners and extended attributes of inputs and outputs; and the part of
//!   `RUNNER_TOOL_CACHE` that is not on `PATH`.
//! - Writes to the machine's files that fail in the sandbox, if the step ignores the failure.
//! - The sandbox's user `runner` (ID 1000), its host name `steading`, and file times. Archives that
//!   the step creates record all three.
//! - Inherited file descriptors, ignored SIGILL and SIGFPE, and an inherited `PR_SET_MDWE`.
//!
//! If steps run as the agent's own user, as in `stead run`, a process left by an earlier step can
//! also reach the sandbox and the store. An agent that runs as root gives each slot a separate user
//! by default.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Component, Path, PathBuf};
use std::sync::Arc;

use bytes::Bytes;
use prost::Message as _;
use steading_base::io_error;
use steading_cas::Store;
use steading_cas::tree::{
    self, CaptureOptions, Directory, Entry, Modes, Patterns, RejectFilter, Times,
};
use steading_model::Digest;
use steading_proto::{reapi, reapi_digest};
use tokio_util::sync::CancellationToken;

use super::action::{command, digest, input_root, path_node, script_name};
use super::around::{Around, TEMPORARY, around};
use super::decoys::repositories;
use super::fetched::{Fetched, fetched};
use super::job_root::is_mounted_from_host;
use super::left::Left;
use super::outside::{check_declared, check_links, check_shared, leads_out};
use super::path::JobPath;
use super::platform::{Platform, ToolQuery, Toolset, asks_git, words};
use super::said::{self, Names};
use super::unfit::ASKS_GIT;
use super::variables::{Environment, is_of_the_runner, variables};
use super::why::{LIST_OF_INPUTS, ORDER, Parts, REPOSITORY_PATHS, SCRIPT, VARIABLE, short_list};
use super::{CachedError, Request, SideEffects, secrets};
use crate::sandbox::Support;

/// Version of what a key means. Another one for another meaning: results of the
/// earlier one are then not found.
const KEY_VERSION: &str = "12";

/// Names those that a step does not see, where it is cached as a whole.
const REPOSITORIES: &str = "repositories";

/// A step's key, and what it was made of.
#[derive(Debug)]
pub(super) struct Key {
    /// Of the `Action`: the name of the result.
    pub action: Digest,
    /// The messages that the action consists of, to be uploaded with a result.
    pub messages: Vec<Bytes>,
    /// The declared inputs.
    pub inputs: Digest,
    pub input_folder: Directory,
    pub input_times: Times,
    /// When the job's first step began, nanoseconds since the epoch.
    pub job_since_ns: i64,
    /// Likewise this step.
    pub since_ns: i64,
    /// Folders of the workspace with a `.git` that the step does not see.
    pub repositories: Vec<String>,
    pub tools_of_job: Vec<Fetched>,
    /// What earlier steps left around the workspace.
    pub around: Vec<Around>,
    /// What chose the inputs.
    pub chosen: Patterns,
    /// Patterns of the outputs, without the `?`.
    pub outputs: Patterns,
    /// Input patterns that match nothing.
    pub(super) unmatched: Vec<String>,
    /// Output patterns that may match nothing, without the `?`.
    pub optional: Vec<String>,
    pub tools: Arc<Toolset>,
    pub(super) words: BTreeSet<String>,
    path: JobPath,
    /// What the command gets, secrets included. What is masked of it is not in the key, which is
    /// no name of a result then.
    pub env: Environment,
    /// Under which name the script lies in [`STEADING_DIR`].
    pub script_name: String,
    properties: Vec<reapi::platform::Property>,
}

/// Whether a script is there to make or to remove `__pycache__`, which holds the dates of its sources.
fn minds_bytecode(script: &str) -> bool {
    // To leave it out of an archive is neither.
    let said = || script.split_whitespace().filter(|it| !it.starts_with("--exclude="));
    let says = |words: [&str; 2]| said().any(|said| words.iter().any(|it| said.contains(it)));
    let mut words = script.split(|c: char| !c.is_alphanumeric() && c != '-');
    says(["compileall", "pyclean"])
        || says(["__pycache__", ".pyc"]) && words.any(|it| ["rm", "-delete"].contains(&it))
}

/// Makes the key. Reads the workspace and the tools.
pub(super) fn key(
    request: &Request,
    platform: &Platform,
    store: &Store,
    isolation: &Support,
    cancel: &CancellationToken,
) -> Result<Key, CachedError> {
    check_working_directory(request)?;
    let search = request.secrets.search();
    secrets::check(request, &search)?;
    let variables = variables(request, &search)?;
    let (outputs, optional) = output_patterns(request)?;
    let workspace = request.workspace.open();
    let workspace = workspace.map_err(io_error("open", request.workspace.dir()))?;
    let path = job_path(request, platform);
    let home = &request.workspace.step_paths().home;
    if let Some(folder) = path.elsewhere.iter().find(|it| *it == home || climbs(it)) {
        let folder = folder.display();
        return Err(CachedError::Unfit(format!(
            "PATH entry `{folder}` is the home directory or contains `..`, so it cannot be mounted \
             in the sandbox; use a dedicated directory and a path without `..`"
        )));
    }
    let names = Names::new(variables.open.iter().cloned());
    names.look_in(&request.script);
    let heard = &request.history.heard;
    let listen = said::listen(&search, &names, heard);
    let refuse = listen.as_ref().map(|listen| listen as RejectFilter<'_>);
    let patterns = input_patterns(request, &path.in_workspace)?;
    check_declared(request, &workspace)?;
    let bytes_max = request.spec.whole.then(|| large(store));
    let options = CaptureOptions {
        patterns: &patterns,
        modes: Modes::All,
        hash_cache: None,
        refuse,
        bytes_max,
    };
    let captured = tree::capture_in(store, &workspace, &options);
    let mut captured = captured.map_err(|error| secrets::of_inputs(error, request.spec.whole))?;
    request.history.given.note(&captured, &search);
    let inside = Path::new(".").join(&request.working_directory);
    if workspace.beneath(&inside).is_err() {
        // Outside of a cache that is told, or is behind a link.
        let inside = inside.display();
        return Err(CachedError::Unfit(format!(
            "working directory `{inside}` does not exist or is behind a symlink"
        )));
    }
    // Who asks for these wants them, dates and all.
    if request.spec.whole && minds_bytecode(&request.script) {
        return Err(CachedError::Unfit(
            "the step creates or removes Python bytecode (`__pycache__`), which is never cached"
                .to_owned(),
        ));
    }
    if !request.spec.whole {
        check_links(request, &workspace, &captured.directory)?;
        date_folders(&captured.directory, &patterns, &mut captured.times);
    }
    let said = said_by(request);
    let mut words =
        words(&said, &workspace, &request.working_directory, &captured.directory, (store, heard));
    let repositories = match request.spec.whole {
        true => repositories(&request.workspace.dir(), &captured.directory),
        false => Vec::new(),
    };
    if !repositories.is_empty() && asks_git(&request.script, &words) {
        return Err(CachedError::Unfit(ASKS_GIT.to_owned()));
    }
    let sees_around = request.spec.whole && isolation.is_enforced();
    let given = (&request.history.given, &search);
    let tools_of_job = fetched(&request.workspace, platform, store, &path, refuse, given)?;
    drop(listen);
    let (mut all_said, mut all_around) = (names.said(), Vec::new());
    if sees_around {
        let left = Left::new(&request.workspace);
        let words = &words | &left.wrapped(&request.workspace, &path);
        let (said, places) = ((said.as_str(), &words), (store, platform));
        let sought = (&search, &names, &left);
        let (found, said_around) = around(request, said, &path.elsewhere, places, sought)?;
        all_said.extend(said_around);
        all_around = found;
    }
    words.extend(all_around.iter().flat_map(|it| it.asked.iter().cloned()));
    words.extend(request.spec.env.iter().filter(|it| *it == "JAVA_HOME").cloned());
    let tools =
        platform.tools(&tool_query(request, (&words, &captured.directory), &path, cancel))?;
    let env = variables.settle(request, &tools, &all_said, &words);
    check_shared(request, &env)?;
    let (shown, home) = (shown(&tools, &tools_of_job), platform.env().get("HOME"));
    let (inside, outside) = ((&workspace, &captured.directory), (&shown[..], &all_around[..]));
    if let Some(why) = leads_out(request, (&env, home), &words, inside, outside) {
        return Err(CachedError::Unfit(why));
    }
    let script_name = script_name(&request.shell);

    let script = Bytes::from(crate::process::script_file(&request.shell, &request.script));
    let root = input_root(&script, &captured.summary.root, &all_around, &tools_of_job);
    let command = command(request, &env, &script_name);
    let order = request.history.order_of(&captured.times, &captured.changed);
    let mut properties = properties(request, &tools, isolation);
    if request.spec.whole {
        // Other things are kept than where all paths are declared.
        let around = all_around.iter().flat_map(|it| {
            let hidden = it.repositories.iter().chain(&it.hidden);
            hidden.map(|path| format!("{}:{path}", it.place))
        });
        let all: Vec<String> = repositories.iter().cloned().chain(around).collect();
        properties.push((REPOSITORIES.to_owned(), all.join("\n")));
    }
    if !order.is_empty() {
        properties.push(("order".to_owned(), blake3::hash(&order).to_hex().to_string()));
    }
    for (at, tool) in tools_of_job.iter().enumerate() {
        properties.push((path_node(at), tool.seen.display().to_string()));
    }
    properties.sort();
    let properties = properties
        .into_iter()
        .map(|(name, value)| reapi::platform::Property { name, value })
        .collect();
    let action = reapi::Action {
        command_digest: Some(reapi_digest(&digest(&command))),
        input_root_digest: Some(reapi_digest(&digest(&root))),
        platform: Some(reapi::Platform { properties }),
        ..reapi::Action::default()
    };
    let message: Bytes = action.encode_to_vec().into();
    Ok(Key {
        action: digest(&message),
        messages: vec![script, root, command, message],
        inputs: captured.summary.root,
        input_folder: captured.directory,
        input_times: captured.times,
        job_since_ns: request.history.begun_ns(),
        since_ns: request.history.since_ns(),
        repositories,
        tools_of_job,
        around: all_around,
        chosen: patterns,
        outputs,
        unmatched: captured.unmatched,
        optional,
        tools,
        words,
        path,
        env,
        script_name,
        properties: action.platform.unwrap_or_default().properties,
    })
}

impl Key {
    /// What it was made of, for people.
    pub(super) fn parts(&self, request: &Request) -> Parts {
        Parts {
            action: self.action.to_string(),
            inputs: self.inputs.to_string(),
            named: named(request, self),
            within: (self.around.iter())
                .filter_map(|it| Some((it.name(), short_list(&it.folder)?)))
                .collect(),
            asks: asks(request, self),
            ..Parts::default()
        }
    }

    /// cargo looks into each repository for a list of files, and makes nothing else of it. Beside it they
    /// are no repositories to a library, and it is noticed who runs [`Self::git`].
    pub(super) fn looks_at_each(&self) -> bool {
        self.words.contains("cargo")
    }

    /// What a step told its job, with the job's own PATH in place of the one that it saw.
    pub(super) fn told(&self, mut effects: SideEffects) -> SideEffects {
        let (seen, own) = (self.tools.path.join(":"), &self.path.written);
        for said in [&mut effects.env, &mut effects.path] {
            if let Ok(text) = str::from_utf8(said) {
                *said = text.replace(&seen, own).into_bytes();
            }
        }
        effects
    }

    /// The program git that the step finds, where that is to be noticed.
    pub(super) fn git(&self) -> Option<PathBuf> {
        let around = self.around.iter().any(|it| !it.repositories.is_empty());
        if !self.looks_at_each() || self.repositories.is_empty() && !around {
            return None;
        }
        let mut found = self.tools.path.iter().map(|folder| Path::new(folder).join("git"));
        found.find(|git| git.is_file())?.canonicalize().ok()
    }

    /// Whether the step would still see the same tools, asked after its command.
    pub(super) fn tools_are_the_same(
        &self,
        request: &Request,
        platform: &Platform,
    ) -> Result<bool, CachedError> {
        // Its command has run, and must not pass for one that was cancelled before.
        let never = CancellationToken::new();
        let query = tool_query(request, (&self.words, &self.input_folder), &self.path, &never);
        Ok(platform.is_as_before(&query, &self.tools)?)
    }
}

/// Where a step sees tools.
pub(super) fn shown<'a>(tools: &'a Toolset, of_job: &'a [Fetched]) -> Vec<&'a Path> {
    let binds = tools.binds.iter().map(|bind| bind.target.as_path());
    let links = tools.links.iter().map(|(link, _)| link.as_path());
    let settings = tools.settings.iter().map(|(path, _)| path.as_path());
    binds
        .chain(links)
        .chain(settings)
        .chain(of_job.iter().map(|tool| tool.seen.as_path()))
        .collect()
}

fn tool_query<'a>(
    request: &'a Request,
    (words, inputs): (&'a BTreeSet<String>, &'a Directory),
    path: &'a JobPath,
    cancel: &'a CancellationToken,
) -> ToolQuery<'a> {
    ToolQuery {
        words,
        script: &request.script,
        tools: &request.spec.tools,
        path: &path.places,
        linked: &path.linked,
        python: request.env.get("PYENV_VERSION").map(String::as_str),
        java: request.env.get("JAVA_HOME").map(String::as_str),
        workspace: &request.workspace,
        inputs,
        working_directory: &request.working_directory,
        cancel,
    }
}

/// Whether a path has `..` in it: through a link that leads anywhere.
fn climbs(path: &Path) -> bool {
    path.components().any(|part| part == Component::ParentDir)
}

/// PATH as the job's other steps have it.
fn job_path(request: &Request, platform: &Platform) -> JobPath {
    let path = request.env.get("PATH").or_else(|| platform.env().get("PATH"));
    let mut own = request.workspace.private_dirs();
    // Who puts tools beside the workspace.
    own.extend(request.workspace.step_paths().workspace.parent().map(Path::to_owned));
    let mut path = JobPath::new(
        &request.path_prefix,
        path.map_or("", String::as_str),
        &request.working_directory,
        request.workspace.step_paths(),
        own,
        |dir| is_mounted_from_host(&request.workspace, dir),
    );
    path.add_companions(&request.workspace);
    path.follow_links(&request.workspace);
    path
}

/// The script and its shell, and what its variables say: `CFLAGS=-march=native`, for one.
fn said_by(request: &Request) -> String {
    let seen = request.workspace.step_paths();
    let told = request.env.iter().filter(|(name, value)| {
        let is_whole = || {
            ["/tmp", "/var/tmp"].map(Path::new).contains(&Path::new(value.as_str()))
                || seen.temp == Path::new(value.as_str())
        };
        // Of the run and the machine: no step means what these say.
        let is_told =
            !is_of_the_runner(name) && *name != "PATH" && !request.of_the_run.contains(*name);
        is_told && !(TEMPORARY.contains(&name.as_str()) && is_whole())
    });
    let said = format!("{}\n{}", request.script, request.shell.join(" "));
    told.fold(said, |all, (_, value)| all + "\n" + value)
}

/// Folders are as old as the newest thing that was declared in them: their own times tell of
/// what was not. Those that were declared themselves keep theirs.
fn date_folders(folder: &Directory, declared: &Patterns, times: &mut Times) {
    fn date(folder: &Directory, declared: &Patterns, path: &mut String, times: &mut Times) -> i64 {
        let length = path.len();
        let mut newest = i64::MIN;
        for (name, entry) in &folder.entries {
            if length > 0 {
                path.push('/');
            }
            path.push_str(name);
            if let Entry::Directory(below) = entry
                && !declared.matches(path)
            {
                let time_ns = date(below, declared, path, times);
                if time_ns > i64::MIN {
                    times.insert(path.clone(), time_ns);
                }
            }
            newest = newest.max(times.get(path.as_str()).copied().unwrap_or(i64::MIN));
            path.truncate(length);
        }
        newest
    }
    let newest = date(folder, declared, &mut String::new(), times);
    if newest > i64::MIN {
        times.insert(String::new(), newest);
    }
}

/// A digest of what makes a step ask for something, see [`Parts::asks`].
fn asks(request: &Request, Key { env, words, tools, .. }: &Key) -> String {
    let mut hasher = blake3::Hasher::new();
    let is_set = |name: &String| !is_of_the_runner(name) && !request.of_the_run.contains(name);
    let set = env.told().filter(|(name, _)| is_set(name));
    let set = set.flat_map(|(name, value)| [name, value]);
    let tools = tools.unseen.iter().map(|it| &it.tool);
    for text in [&request.script].into_iter().chain(set).chain(words).chain(tools) {
        hasher.update(&(text.len() as u64).to_le_bytes()).update(text.as_bytes());
    }
    hasher.finalize().to_hex().to_string()
}

/// What people are told of when it changed, with the digest of each.
fn named(request: &Request, key: &Key) -> BTreeMap<String, String> {
    let Key { env, properties, tools_of_job, around, .. } = key;
    let short = |text: &str| blake3::hash(text.as_bytes()).to_hex()[..32].to_owned();
    let mut parts = BTreeMap::from([
        (SCRIPT.to_owned(), short(&request.script)),
        ("the shell".to_owned(), short(&request.shell.join("\0"))),
        ("the working directory".to_owned(), short(&request.working_directory)),
        (LIST_OF_INPUTS.to_owned(), short(&request.spec.inputs.join("\0"))),
        ("the list of outputs".to_owned(), short(&request.spec.outputs.join("\0"))),
    ]);
    parts.extend(env.told().map(|(name, value)| (format!("{VARIABLE} `{name}`"), short(value))));
    parts.extend(
        tools_of_job.iter().map(|tool| {
            (format!("`{}` on PATH", tool.seen.display()), short(&tool.tree.to_string()))
        }),
    );
    parts.extend(around.iter().map(|it| (it.name(), short(&it.tree.to_string()))));
    parts.extend(properties.iter().map(|reapi::platform::Property { name, value }| {
        let name = match (name.strip_prefix("tool:"), name.as_str()) {
            (Some(tool), _) => format!("`{tool}` on this machine"),
            (None, REPOSITORIES) => REPOSITORY_PATHS.to_owned(),
            (None, "order") => ORDER.to_owned(),
            (None, _) => format!("`{name}`"),
        };
        (name, short(value))
    }));
    parts
}

/// From how many bytes on a workspace would empty the store of all else.
pub(super) fn large(store: &Store) -> u64 {
    store.bytes_max() / 2
}

fn check_working_directory(request: &Request) -> Result<(), CachedError> {
    let path = &request.working_directory;
    if !path.starts_with('/') && path.split('/').all(|part| part != "..") {
        Ok(())
    } else if request.spec.whole {
        Err(CachedError::Unfit(format!("working directory `{path}` is outside the workspace")))
    } else {
        Err(CachedError::WorkingDirectory(path.clone()))
    }
}

/// What is declared, and what is called without a word.
fn input_patterns(request: &Request, on_path: &[String]) -> Result<Patterns, CachedError> {
    if request.spec.whole {
        let notes = tree::VOLATILE_BUILD_FILES;
        let names = notes.iter().filter_map(|pattern| pattern.rsplit('/').next());
        return Ok(match names.into_iter().any(|name| request.script.contains(name)) {
            true => Patterns::whole_workspace(),
            false => Patterns::whole_input(),
        });
    }
    Ok(Patterns::declared(&[&request.spec.inputs, on_path].concat())?)
}

fn output_patterns(request: &Request) -> Result<(Patterns, Vec<String>), CachedError> {
    if request.spec.whole {
        return Ok((Patterns::whole_workspace(), vec!["**".to_owned()]));
    }
    let mut optional = Vec::new();
    let mut patterns = Vec::new();
    for pattern in &request.spec.outputs {
        if let Some(pattern) = pattern.strip_prefix('?') {
            optional.push(pattern.to_owned());
            patterns.push(pattern);
        } else {
            patterns.push(pattern);
        }
    }
    Ok((Patterns::declared(&patterns)?, optional))
}

fn properties(request: &Request, tools: &Toolset, isolation: &Support) -> Vec<(String, String)> {
    let mut all = tools.properties.clone();
    all.push(("steading-key".to_owned(), KEY_VERSION.to_owned()));
    all.push(("isolation".to_owned(), super::isolation::property(isolation)));
    all.push(("strict".to_owned(), request.spec.strict.to_string()));
    // How long a result is believed does not change what it is.
    let network = if request.spec.network_max_age_s.is_some() { "host" } else { "none" };
    all.push(("network".to_owned(), network.to_owned()));
    all
}
