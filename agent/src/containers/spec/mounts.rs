//! Maps the job's directories on the host to their paths inside containers.

use std::path::{Path, PathBuf};

use bollard::models::{HostConfig, Mount, MountType};

use crate::containers::{SOCKET, text};
use crate::exec::workspace::{DOCKER_ACTION_HOME, Workspace};

/// Paths at which workflows expect the machine's Docker socket.
const ENGINES: [&str; 2] = [SOCKET, "/run/docker.sock"];

/// `RUNNER_TEMP` inside a Docker action.
const TEMP: &str = "/github/runner_temp";
/// Paths inside a Docker action of the workspace and of the file commands, such as `GITHUB_OUTPUT`.
pub(crate) const DOCKER_ACTION_WORKSPACE: &str = "/github/workspace";
pub(crate) const DOCKER_ACTION_FILE_COMMANDS: &str = "/github/file_commands";

/// One of the job's directories, with its mount point inside a Docker action.
#[derive(Clone, Debug)]
pub(crate) struct ActionMount {
    pub(crate) outside: PathBuf,
    /// The directory's path as the job's steps see it.
    pub(crate) seen: PathBuf,
    pub(crate) inside: String,
}

impl ActionMount {
    /// Creates a mount for the directory that the job's steps see at `seen`.
    pub(crate) fn new(workspace: &Workspace, seen: &Path, inside: &str) -> Self {
        Self {
            outside: workspace.host_path(seen),
            seen: seen.to_owned(),
            inside: inside.to_owned(),
        }
    }

    /// Returns the mounts that GitHub's runner gives to a Docker action.
    pub(crate) fn all(workspace: &Workspace) -> Vec<Self> {
        let seen = workspace.step_paths();
        // Nested directories come before their parents.
        let places = [
            (&seen.workspace, DOCKER_ACTION_WORKSPACE),
            (&workspace.docker_action_home(), "/github/home"),
            (&workspace.docker_action_workflow_dir(), "/github/workflow"),
            (&seen.temp, TEMP),
            (&seen.files, DOCKER_ACTION_FILE_COMMANDS),
        ];
        places.map(|(seen, inside)| Self::new(workspace, seen, inside)).into()
    }
}

/// Translates a path printed inside one of the job's containers to the path that the job's steps
/// see.
pub(crate) fn to_step_path(workspace: &Workspace, path: &Path) -> PathBuf {
    let temps = [&workspace.step_paths().temp, Path::new(TEMP)];
    let in_home = |temp: &Path| path.strip_prefix(temp.join(DOCKER_ACTION_HOME)).ok();
    if let Some(inside) = temps.into_iter().find_map(in_home) {
        return workspace.docker_action_home().join(inside);
    }
    // Leave the job's real paths unchanged. They can look like container paths if the agent itself
    // runs in a job container.
    if path.starts_with(workspace.root()) {
        return path.to_owned();
    }
    if let Ok(below) = path.strip_prefix("/__w") {
        let mut parts = below.iter();
        if parts.next().is_some_and(|name| parts.next() == Some(name)) {
            return workspace.step_paths().workspace.join(parts.as_path());
        }
    }
    let known = |place: ActionMount| Some(place.seen.join(path.strip_prefix(place.inside).ok()?));
    ActionMount::all(workspace).into_iter().find_map(known).unwrap_or_else(|| path.to_owned())
}

/// Returns the default mounts: the job's directories at their host paths and at GitHub's paths, and
/// the engine's socket.
pub(crate) fn mounts(workspace: &Workspace, socket: &Path, repository: &str) -> Vec<Mount> {
    // Mount the job's directory as a whole, because `rename` and hard links do not cross mounts.
    let mut mounts = vec![mount(workspace.root(), &text(workspace.root())), mount(socket, SOCKET)];
    if let Some((_, name)) = repository.split_once('/') {
        mounts.push(mount(&workspace.dir(), &format!("/__w/{name}/{name}")));
        mounts.push(mount(&workspace.host_path(&workspace.step_paths().home), "/github/home"));
    }
    mounts
}

/// Applies [`resolve_mount_source`] to all of a container's mounts.
pub(crate) fn resolve_mount_sources(host: &mut HostConfig, workspace: &Workspace, socket: &Path) {
    let resolve = |source: &str| resolve_mount_source(source, workspace, socket);
    for bind in host.binds.iter_mut().flatten() {
        *bind = map_bind_source(bind, resolve);
    }
    let sources = host.mounts.iter_mut().flatten().filter_map(|mount| mount.source.as_mut());
    sources.for_each(|source| *source = resolve(source));
}

/// Translates the source of a mount from the path that steps see to the host's path. The standard
/// Docker socket maps to `socket`, the job's engine, which matches the behaviour on GitHub.
pub(crate) fn resolve_mount_source(source: &str, workspace: &Workspace, socket: &Path) -> String {
    if ENGINES.contains(&source) {
        return text(socket);
    }
    // GitHub's runner resolves relative paths against the workspace.
    match Path::new(source).strip_prefix(".") {
        Ok(below) => text(&workspace.host_path(&workspace.step_paths().workspace.join(below))),
        Err(_) => text(&workspace.host_path(Path::new(source))),
    }
}

/// Applies `map` to the source in `SOURCE:TARGET[:OPTIONS]`.
pub(crate) fn map_bind_source(bind: &str, map: impl Fn(&str) -> String) -> String {
    match bind.split_once(':') {
        Some((source, rest)) => format!("{}:{rest}", map(source)),
        None => bind.to_owned(),
    }
}

pub(crate) fn mount(from: &Path, to: &str) -> Mount {
    Mount {
        typ: Some(MountType::BIND),
        source: Some(text(from)),
        target: Some(to.to_owned()),
        ..Mount::default()
    }
}
