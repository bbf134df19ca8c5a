//! Where containers see folders of the machine.

use std::path::{Path, PathBuf};

use bollard::models::{HostConfig, Mount, MountType};

use super::{SOCKET, text};
use crate::workspace::{HOME_OF_IMAGES, Workspace};

/// Where workflows look for the machine's engine.
const ENGINES: [&str; 2] = [SOCKET, "/run/docker.sock"];

/// RUNNER_TEMP of an action that is an image.
const TEMP: &str = "/github/runner_temp";
/// Its workspace, and the files that the agent writes for steps.
pub(crate) const WORKSPACE_OF_IMAGES: &str = "/github/workspace";
pub(crate) const FILES_OF_IMAGES: &str = "/github/file_commands";

/// Where an action that is an image finds one of the job's folders.
#[derive(Clone, Debug)]
pub(crate) struct ActionPlace {
    pub(super) outside: PathBuf,
    /// As the job's steps call it.
    pub(crate) seen: PathBuf,
    pub(crate) inside: String,
}

impl ActionPlace {
    /// A folder that the engine finds where the job does.
    pub(crate) fn new(folder: &str, inside: &str) -> Self {
        Self { outside: folder.into(), seen: folder.into(), inside: inside.to_owned() }
    }

    /// As on GitHub.
    pub(crate) fn all(workspace: &Workspace) -> Vec<Self> {
        let seen = workspace.seen();
        // Those that lie in another one come before it.
        let places = [
            (&seen.workspace, WORKSPACE_OF_IMAGES),
            (&workspace.home_of_images(), "/github/home"),
            (&workspace.workflow_of_images(), "/github/workflow"),
            (&seen.temp, TEMP),
            (&seen.files, FILES_OF_IMAGES),
        ];
        let place = |(seen, inside): (&PathBuf, &str)| {
            let outside = workspace.outside(seen);
            Self { outside, seen: seen.clone(), inside: inside.to_owned() }
        };
        places.map(place).into()
    }
}

/// What the job's steps call a path that something in one of its containers has printed.
pub(crate) fn as_steps_call(workspace: &Workspace, path: &Path) -> PathBuf {
    let temps = [&workspace.seen().temp, Path::new(TEMP)];
    let in_home = |temp: &Path| path.strip_prefix(temp.join(HOME_OF_IMAGES)).ok();
    if let Some(inside) = temps.into_iter().find_map(in_home) {
        return workspace.home_of_images().join(inside);
    }
    // This machine may be such a container itself.
    if path.starts_with(workspace.root()) {
        return path.to_owned();
    }
    if let Ok(below) = path.strip_prefix("/__w") {
        let mut parts = below.iter();
        if parts.next().is_some_and(|name| parts.next() == Some(name)) {
            return workspace.seen().workspace.join(parts.as_path());
        }
    }
    let known = |place: ActionPlace| Some(place.seen.join(path.strip_prefix(place.inside).ok()?));
    ActionPlace::all(workspace).into_iter().find_map(known).unwrap_or_else(|| path.to_owned())
}

/// The job's folders where they are, and where GitHub has them; and the engine's socket.
pub(super) fn mounts(workspace: &Workspace, socket: &Path, repository: &str) -> Vec<Mount> {
    // Each by itself: above them nobody on this machine may look, and there anybody may.
    let mut mounts: Vec<Mount> =
        workspace.for_containers().iter().map(|folder| mount(folder, &text(folder))).collect();
    mounts.push(mount(socket, SOCKET));
    if let Some((_, name)) = repository.split_once('/') {
        mounts.push(mount(&workspace.dir(), &format!("/__w/{name}/{name}")));
        mounts.push(mount(&workspace.outside(&workspace.seen().home), "/github/home"));
    }
    mounts
}

/// What a workflow mounts it calls as its steps do, and the engine is told where that is. Who asks for the
/// machine's engine by its path gets the job's: that is what it would be on GitHub.
pub(super) fn find_sources(host: &mut HostConfig, workspace: &Workspace, socket: &Path) {
    let found = |from: &str| match ENGINES.contains(&from) {
        true => text(socket),
        // GitHub's runner asks from within the workspace.
        false => match Path::new(from).strip_prefix(".") {
            Ok(below) => text(&workspace.outside(&workspace.seen().workspace.join(below))),
            Err(_) => text(&workspace.outside(Path::new(from))),
        },
    };
    for bind in host.binds.iter_mut().flatten() {
        if let Some((from, to)) = bind.split_once(':') {
            *bind = format!("{}:{to}", found(from));
        }
    }
    let sources = host.mounts.iter_mut().flatten().filter_map(|mount| mount.source.as_mut());
    sources.for_each(|from| *from = found(from));
}

pub(super) fn mount(from: &Path, to: &str) -> Mount {
    Mount {
        typ: Some(MountType::BIND),
        source: Some(text(from)),
        target: Some(to.to_owned()),
        ..Mount::default()
    }
}
