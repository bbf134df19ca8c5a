//! What earlier steps left in RUNNER_TEMP and `/tmp`, and who names it.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, File};
use std::io::Read as _;
use std::path::{Path, PathBuf};

use steading_cas::Kind;
use steading_cas::fs::name_encoding::to_tree_name;

use super::path::JobPath;
use super::platform::normal;
use super::said::Names;
use crate::exec::workspace::Workspace;

/// Files of a folder on PATH that are looked into, and bytes of one.
const WRAPPERS_MAX: usize = 10_000;
const WRAPPER_MAX: u64 = 64 << 10;

/// How long the name of something there is that is no word of everybody's, bytes.
const NAME_BYTES_MIN: usize = 4;

/// The folders, each with its name where an execution is laid out. Those of the machine, which
/// others use too, are none of them.
pub(super) fn places(workspace: &Workspace) -> Vec<(PathBuf, &'static str)> {
    let seen = workspace.step_paths();
    let above = seen.workspace.parent().map(|above| (above.to_owned(), "above"));
    let home = workspace.has_home().then(|| (seen.home.clone(), "home"));
    let tmp = PathBuf::from("/tmp");
    let tmp = (workspace.host_path(&tmp) != tmp).then_some((tmp, "tmp"));
    let temp = Some((seen.temp.clone(), "temp"));
    [above, home, temp, tmp].into_iter().flatten().collect()
}

pub(super) fn is_temporary(place: &str) -> bool {
    matches!(place, "temp" | "tmp")
}

/// What is in RUNNER_TEMP and `/tmp`: by how a file may say it, its name.
#[derive(Debug, Default)]
pub(super) struct Left {
    /// With the folder that it is in.
    placed: BTreeMap<String, String>,
    /// Alone, where that is no word of everybody's.
    bare: BTreeMap<String, String>,
}

impl Left {
    pub(super) fn new(workspace: &Workspace) -> Self {
        let places = places(workspace).into_iter().filter(|(_, place)| is_temporary(place));
        let mut left = Self::default();
        for (seen, place) in places {
            let variable = if place == "temp" { "RUNNER_TEMP" } else { "TMPDIR" };
            let (braced, quoted) = (format!("{variable}}}"), format!("{variable}\""));
            let folders = [&*seen.to_string_lossy(), variable, &braced, &quoted].map(str::to_owned);
            let entries = workspace.open_dir(&seen).and_then(|dir| dir.entries());
            for (name, _) in entries.into_iter().flatten() {
                let name = to_tree_name(name.as_encoded_bytes()).into_owned();
                let placed =
                    folders.iter().map(|folder| (format!("{folder}/{name}"), name.clone()));
                left.placed.extend(placed);
                if name.len() >= NAME_BYTES_MIN {
                    left.bare.insert(name.clone(), name);
                }
            }
        }
        left
    }

    /// All ways to say something of it.
    pub(super) fn said(&self) -> impl Iterator<Item = String> {
        self.bare.keys().chain(self.placed.keys()).cloned()
    }

    /// The names that are among what was said, as words.
    pub(super) fn words(&self, said: &BTreeSet<String>) -> BTreeSet<String> {
        let of = |said| self.bare.get(said).or_else(|| self.placed.get(said));
        said.iter().filter_map(of).map(|name| name.trim_matches('.').to_owned()).collect()
    }

    /// What scripts say that the job put on PATH: they stand for programs, and may keep what these
    /// want beside them.
    pub(super) fn wrapped(&self, workspace: &Workspace, path: &JobPath) -> BTreeSet<String> {
        let names = Names::new(self.placed.keys().cloned());
        for folder in path.folders.iter().filter(|_| !self.placed.is_empty()) {
            let Ok(dir) = workspace.open_dir(folder) else { continue };
            for (name, kind) in dir.entries().into_iter().flatten().take(WRAPPERS_MAX) {
                // As `npm` puts them there.
                let file = match kind {
                    Kind::Symlink => linked(workspace, folder, &dir.fd_path().join(&name)),
                    _ => dir.file(Path::new(&name)).ok(),
                };
                let file = file.filter(|it| it.metadata().is_ok_and(|it| it.len() <= WRAPPER_MAX));
                let mut text = String::new();
                if file.is_some_and(|mut file| file.read_to_string(&mut text).is_ok()) {
                    names.look_in(&text);
                }
            }
        }
        self.words(&names.said())
    }
}

/// The job's file that a link of this folder leads to.
fn linked(workspace: &Workspace, folder: &Path, link: &Path) -> Option<File> {
    let at = normal(&folder.join(fs::read_link(link).ok()?));
    workspace.open_dir(at.parent()?).ok()?.file(Path::new(at.file_name()?)).ok()
}
