//! A step's PATH, entry by entry: what of it is the machine's and what is the job's own.

use std::ffi::OsString;
use std::fs;
use std::path::{Component, Path, PathBuf};

use steading_cas::Kind;

use super::job_root::{host_path, is_mounted_from_host, is_only_in_job};
use crate::exec::workspace::{CONSTANT_REAL_HOME, StepPaths, Workspace};
use crate::sandbox::HOME;

/// Most links that lead to one file: what Linux follows.
const LINKS_MAX: usize = 40;

/// Folders of programs that do not work without what stands beside them.
pub(super) const PROGRAMS: [&str; 3] = ["bin", "sbin", ".bin"];

/// Folders that hold more than the tools whose programs are in their `bin`: all that was ever
/// fetched, or what other programs keep.
pub(super) const HOLD_MORE: [&str; 3] = [".cargo", ".local", "go"];

/// An entry of PATH.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub(super) enum Place {
    Machine(PathBuf),
    /// A folder that the job made, as it is written: its content is an input.
    Job(String),
}

/// PATH as an uncached step of the job has it.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct JobPath {
    /// As an uncached step finds it in its environment.
    pub written: String,
    pub places: Vec<Place>,
    /// Folders of the workspace whose programs are called, from its root.
    pub in_workspace: Vec<String>,
    /// Other folders of the job, as its steps call them; single files of its own folders, too.
    pub elsewhere: Vec<PathBuf>,
    /// Programs of the machine that the job's folders link to.
    pub linked: Vec<PathBuf>,
    /// Where the job's own programs are called, as its steps call that.
    pub folders: Vec<PathBuf>,
    /// The job's own folders besides the workspace.
    own: Vec<PathBuf>,
}

impl JobPath {
    /// `prefix` are the entries that steps added, last added first; `own`: the job's own folders
    /// besides the workspace. `is_from_host` identifies the host's directories within those.
    pub(super) fn new(
        prefix: &[String],
        path: &str,
        working_directory: &str,
        seen: &StepPaths,
        own: Vec<PathBuf>,
        is_from_host: impl Fn(&Path) -> bool,
    ) -> Self {
        let entries = || prefix.iter().map(String::as_str).chain(path.split(':'));
        let written = entries().collect::<Vec<_>>().join(":");
        let mut all = Self { own, written, ..Self::default() };
        for entry in entries() {
            let place = match with_home_link(Path::new(entry), seen).as_path() {
                written if written.is_relative() => {
                    let inside = Path::new(working_directory).join(written);
                    all.workspace_folder(&inside);
                    all.folders.push(seen.workspace.join(inside));
                    Place::Job(entry.to_owned())
                }
                dir => match dir.strip_prefix(&seen.workspace) {
                    Ok(inside) => {
                        all.workspace_folder(inside);
                        all.folders.push(dir.to_owned());
                        Place::Job(entry.to_owned())
                    }
                    Err(_) => match all.own.iter().find(|root| dir.starts_with(root)) {
                        Some(_) if is_from_host(dir) => Place::Machine(dir.to_owned()),
                        Some(root) => {
                            all.add(with_what_it_needs(dir, root));
                            if dir.ends_with(".local/bin") {
                                all.add(dir.with_file_name("lib"));
                            }
                            all.folders.push(dir.to_owned());
                            Place::Job(entry.to_owned())
                        }
                        // Straight, for a place is made for it.
                        None if dir.components().any(|part| part == Component::ParentDir) => {
                            let real = fs::canonicalize(dir).unwrap_or_default();
                            let own = all.own.iter().chain([&seen.workspace]);
                            if own.into_iter().any(|root| real.starts_with(root)) {
                                // Nobody can say where that leads the job.
                                all.elsewhere.push(dir.to_owned());
                            }
                            Place::Machine(real)
                        }
                        None => Place::Machine(dir.to_owned()),
                    },
                },
            };
            // The first one of a name is the one that is searched.
            if !all.places.contains(&place) {
                all.places.push(place);
            }
        }
        all
    }

    /// Adds what programs need that stands beside their folders of PATH, where those hold more.
    pub(super) fn add_companions(&mut self, workspace: &Workspace) {
        for folder in self.folders.clone() {
            let Some(above) = folder.parent() else { continue };
            let names = |folder: &Path| {
                let entries = workspace.open_dir(folder).and_then(|folder| folder.entries());
                let entries = entries.unwrap_or_default().into_iter();
                entries.map(|(name, _)| name.to_string_lossy().into_owned()).collect::<Vec<_>>()
            };
            if folder.ends_with("go/bin") && names(above).iter().any(|name| name == "VERSION") {
                // No GOPATH, but Go itself.
                match above.strip_prefix(&workspace.step_paths().workspace) {
                    Ok(inside) => self.workspace_folder(inside),
                    Err(_) => self.add(above.to_owned()),
                }
            } else if folder.ends_with(".local/bin") && self.is_own(&folder) {
                let programs = names(&folder);
                let share = above.join("share");
                let shared = names(&share).into_iter().filter(|name| {
                    // `cmake-3.31` is of `cmake`.
                    programs.iter().any(|program| name.starts_with(program.as_str()))
                });
                for name in shared {
                    self.add(share.join(name));
                }
                if !names(&above.join("libexec")).is_empty() {
                    self.add(above.join("libexec"));
                }
            }
        }
    }

    fn is_own(&self, path: &Path) -> bool {
        self.own.iter().any(|root| path.starts_with(root))
    }

    /// Adds what the programs need that the job's folders of PATH only link to.
    pub(super) fn follow_links(&mut self, workspace: &Workspace) {
        let links = self.folders.iter().flat_map(|folder| {
            // Gone, or not the job's: then it is not shown either.
            let entries = workspace.open_dir(folder).and_then(|folder| folder.entries());
            let links = entries.unwrap_or_default().into_iter();
            links.filter(|(_, kind)| *kind == Kind::Symlink).map(|(name, _)| folder.join(name))
        });
        let roots: Vec<&PathBuf> =
            self.own.iter().chain([&workspace.step_paths().workspace]).collect();
        let targets = links.filter_map(|link| target(workspace, &roots, &link));
        let targets: Vec<PathBuf> = targets.collect();
        for target in targets {
            let Some(folder) = target.parent() else { continue };
            if let Ok(inside) = folder.strip_prefix(&workspace.step_paths().workspace) {
                // At the top it is what `inputs` choose.
                self.workspace_folder(inside);
            } else if let Some(root) = self.own.iter().find(|root| target.starts_with(root))
                && !is_mounted_from_host(workspace, &target)
            {
                let alone = folder == root;
                let needed = with_what_it_needs(folder, root);
                self.add(if alone { target } else { needed });
            } else {
                let target = version_folder(&target).unwrap_or(target);
                if !self.linked.contains(&target) {
                    self.linked.push(target);
                }
            }
        }
    }

    fn add(&mut self, path: PathBuf) {
        if !self.elsewhere.iter().any(|known| path.starts_with(known)) {
            self.elsewhere.retain(|known| !known.starts_with(&path));
            self.elsewhere.push(path);
        }
    }

    fn workspace_folder(&mut self, folder: &Path) {
        let Some(folder) = normal(folder) else { return };
        let folder = with_what_it_needs(&folder, Path::new(""));
        // The workspace itself is what `inputs` choose of it.
        if let Some(text) = folder.to_str().filter(|text| !text.is_empty())
            && !self.in_workspace.iter().any(|known| known == text)
        {
            self.in_workspace.push(text.to_owned());
        }
    }
}

/// Spells a path in the job's home as `HOME` does. Programs that resolve symlinks use the other
/// spelling.
pub(super) fn with_home_link(path: &Path, seen: &StepPaths) -> PathBuf {
    match seen.home == Path::new(HOME) {
        true => rebased(path, CONSTANT_REAL_HOME, HOME),
        false => path.to_owned(),
    }
}

/// Replaces the prefix `from` with `to`. Other paths are returned unchanged.
pub(super) fn rebased(path: &Path, from: &str, to: &str) -> PathBuf {
    match path.strip_prefix(from) {
        Ok(inside) => Path::new(to).components().chain(inside.components()).collect(),
        Err(_) => path.to_owned(),
    }
}

/// What pyenv, nvm and their like installed a program in: it needs all of that.
fn version_folder(program: &Path) -> Option<PathBuf> {
    let above = program.ancestors().skip(1).take_while(|dir| !dir.ends_with("versions"));
    let found = above.filter(|dir| dir.join("bin").is_dir()).last()?;
    found.ancestors().skip(1).any(|dir| dir.ends_with("versions")).then(|| found.to_owned())
}

/// `tool/bin` needs `tool/lib`, unless all that is above it is the job's folder itself, or one that
/// holds much more.
fn with_what_it_needs(dir: &Path, root: &Path) -> PathBuf {
    let programs = dir.file_name().is_some_and(|name| PROGRAMS.iter().any(|known| name == *known));
    match dir.parent() {
        Some(parent)
            if programs && parent != root && !HOLD_MORE.iter().any(|it| parent.ends_with(it)) =>
        {
            parent.to_owned()
        }
        _ => dir.to_owned(),
    }
}

/// The file that a path leads to, as the job's steps see it; none where there is none. `roots`:
/// the job's folders, whose own places are not looked at.
fn target(workspace: &Workspace, roots: &[&PathBuf], path: &Path) -> Option<PathBuf> {
    let seen = workspace.step_paths();
    // Relative symlinks start from where the home really is.
    let without_link = |path: &Path| match seen.home == Path::new(HOME) {
        true => rebased(path, HOME, CONSTANT_REAL_HOME),
        false => path.to_owned(),
    };
    let begin = |path: &Path| -> (PathBuf, Vec<OsString>) {
        let path = &without_link(path);
        let root = roots.iter().map(|root| without_link(root)).find(|root| path.starts_with(root));
        let root = root.unwrap_or_else(|| PathBuf::from("/"));
        let parts = path.strip_prefix(&root).unwrap_or(path).components();
        let parts = parts.rev().map(|part| part.as_os_str().to_owned()).collect();
        (root, parts)
    };
    let (mut real, mut open) = begin(path);
    let mut links = 0;
    while let Some(part) = open.pop() {
        if part == ".." {
            real.pop();
            continue;
        }
        let next = real.join(&part);
        match fs::read_link(host_path(workspace, &next)) {
            Ok(_) if links == LINKS_MAX => return None,
            Ok(target) => {
                links += 1;
                let (root, parts) = begin(&target);
                open.extend(parts);
                if target.is_absolute() {
                    real = root;
                }
            }
            Err(_) => real = next,
        }
    }
    let on_host = host_path(workspace, &real);
    let is_there = match fs::symlink_metadata(&on_host) {
        Ok(about) => about.is_file(),
        Err(_) => on_host == real && is_only_in_job(workspace, &real),
    };
    is_there.then(|| with_home_link(&real, seen))
}

/// Without `.` and `..`; none for what leads out.
fn normal(path: &Path) -> Option<PathBuf> {
    let mut out = PathBuf::new();
    for part in path.components() {
        match part {
            Component::Normal(name) => out.push(name),
            Component::CurDir => (),
            Component::ParentDir if out.pop() => (),
            _ => return None,
        }
    }
    Some(out)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn entries_keep_their_order_and_say_whose_they_are() {
        check("/usr/bin:/srv/x:/bin", "/usr/bin /srv/x /bin", "");
        check("/usr/bin:/usr/bin/:/usr/bin", "/usr/bin", "");
        check("/workspace/bin:/usr/bin", "job:/workspace/bin /usr/bin", "w:bin");
        check("tools:/usr/bin", "job:tools /usr/bin", "w:sub/tools");
        check("../node_modules/.bin", "job:../node_modules/.bin", "w:node_modules");
        check(
            "/workspace:/workspace/.venv/bin",
            "job:/workspace job:/workspace/.venv/bin",
            "w:.venv",
        );
        check("/runner/_temp/x", "job:/runner/_temp/x", "/runner/_temp/x");
        check("/runner/_temp/bin", "job:/runner/_temp/bin", "/runner/_temp/bin");
        check("/runner/_tool/go/1/bin", "job:/runner/_tool/go/1/bin", "/runner/_tool/go/1");
        let local = "/home/runner/.local/bin /home/runner/.local/lib";
        check("/home/runner/.local/bin", "job:/home/runner/.local/bin", local);
        check("/home/runner/go/bin", "job:/home/runner/go/bin", "/home/runner/go/bin");
        check("/runner/home/runner/bin", "job:/runner/home/runner/bin", "/home/runner/bin");
        check("../../../etc", "job:../../../etc", "");
    }

    fn check(path: &str, places: &str, folders: &str) {
        let seen = StepPaths {
            workspace: "/workspace".into(),
            temp: "/runner/_temp".into(),
            home: "/home/runner".into(),
            files: "/runner/files".into(),
            tools: "/runner/_tool".into(),
        };
        let own = [&seen.temp, &seen.tools, &seen.home].map(PathBuf::clone).to_vec();
        let all = JobPath::new(&[], path, "sub", &seen, own, |_| false);
        let said = all.places.iter().map(|place| match place {
            Place::Machine(dir) => dir.display().to_string(),
            Place::Job(entry) => format!("job:{entry}"),
        });
        assert_eq!(said.collect::<Vec<_>>().join(" "), places, "{path}");
        let inside = all.in_workspace.iter().map(|folder| format!("w:{folder}"));
        let folders_found = inside.chain(all.elsewhere.iter().map(|dir| dir.display().to_string()));
        assert_eq!(folders_found.collect::<Vec<_>>().join(" "), folders, "{path}");
    }
}
