//! Where containers see folders of the machine.

use std::path::{Path, PathBuf};

use bollard::models::{HostConfig, Mount, MountType};

use super::{SOCKET, text};
use crate::workspace::Workspace;

/// Where workflows look for the machine's engine.
const ENGINES: [&str; 2] = [SOCKET, "/run/docker.sock"];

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
        let places = [
            (&seen.workspace, "/github/workspace"),
            (&seen.home, "/github/home"),
            (&seen.temp, "/github/runner_temp"),
            (&seen.files, "/github/file_commands"),
            (&seen.files, "/github/workflow"),
        ];
        let place = |(seen, inside): (&PathBuf, &str)| {
            let outside = workspace.outside(seen);
            Self { outside, seen: seen.clone(), inside: inside.to_owned() }
        };
        places.map(place).into()
    }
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

/// Who asks for the machine's engine by its path gets the job's: that is what it would be on GitHub.
pub(super) fn give_engine(host: &mut HostConfig, socket: &Path) {
    for bind in host.binds.iter_mut().flatten() {
        if let Some((from, to)) = bind.split_once(':')
            && ENGINES.contains(&from)
        {
            *bind = format!("{}:{to}", text(socket));
        }
    }
    let sources = host.mounts.iter_mut().flatten().filter_map(|mount| mount.source.as_mut());
    sources.filter(|from| ENGINES.contains(&from.as_str())).for_each(|from| *from = text(socket));
}

pub(super) fn mount(from: &Path, to: &str) -> Mount {
    Mount {
        typ: Some(MountType::BIND),
        source: Some(text(from)),
        target: Some(to.to_owned()),
        ..Mount::default()
    }
}
