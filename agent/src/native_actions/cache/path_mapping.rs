//! Maps a job's directories to the standard paths used in cache archives.
//!
//! Like GitHub's clients, archives name files relative to the workspace. Most jobs see the same
//! standard paths for the workspace, home, temporary and tool directories. A job that sees host
//! paths instead translates them on save and restore, so a file saved from one job's home directory
//! is restored into the other job's home directory.
//!
//! Release 0.2.0 had the workspace one level higher. Its archives remain valid, and it can extract
//! new archives, because `..` in the root directory has no effect.

use std::env;
use std::path::{Component, Path, PathBuf};

use crate::exec::workspace::{
    CONSTANT_FILES, CONSTANT_HOME, CONSTANT_ROOT, CONSTANT_TEMP, CONSTANT_TOOLS, CONSTANT_WORK,
};
use crate::util::paths::normalize;

/// The labels under which an archive records the saving job's workspace, the workspace's parent,
/// and its temporary, home and tool directories. They are the standard paths of release 0.2.0.
const LABELS: [&str; 5] =
    ["/runner/work/w", "/runner/work", "/runner/temp", CONSTANT_HOME, "/runner/tools"];

/// The relative path from the standard workspace to [`CONSTANT_ROOT`]. In the archives of release
/// 0.2.0, it leads to `/`.
const UP_TO_RUNNER: &str = "../../..";

/// Pairs of a job directory and its label.
pub(crate) type LabelledPaths = Vec<(PathBuf, PathBuf)>;

#[derive(Debug)]
pub(crate) struct PathMapping {
    pub workspace: PathBuf,
    /// Pairs of a job directory and its standard path. Empty if the job already sees the standard
    /// paths.
    mappings: Vec<(PathBuf, PathBuf)>,
    /// The standard paths, in the order of [`LABELS`].
    standard: [PathBuf; 5],
    pub labelled: LabelledPaths,
}

impl PathMapping {
    pub(crate) fn of_job() -> Result<Self, String> {
        let folder = |name: &str| env::var_os(name).map(PathBuf::from);
        let workspace = folder("GITHUB_WORKSPACE").ok_or("GITHUB_WORKSPACE is not set")?;
        Ok(Self::new(workspace, ["RUNNER_TEMP", "HOME", "RUNNER_TOOL_CACHE"].map(folder)))
    }

    /// Builds the mapping. `others` holds the job's temporary, home and tool cache directories, in
    /// that order.
    pub(crate) fn new(workspace: PathBuf, others: [Option<PathBuf>; 3]) -> Self {
        let name = workspace.file_name().unwrap_or_default();
        let parent = Path::new(CONSTANT_WORK).join(name);
        let [temp, home, tools] = [CONSTANT_TEMP, CONSTANT_HOME, CONSTANT_TOOLS].map(PathBuf::from);
        let standard = [parent.join(name), parent, temp, home, tools];
        let own = [Some(workspace.clone()), workspace.parent().map(Path::to_owned)];
        let own = Vec::from_iter(own.into_iter().chain(others));
        let pair_with = |paths: [PathBuf; 5]| {
            let pairs = own.iter().zip(paths);
            Vec::from_iter(pairs.filter_map(|(own, path)| Some((own.clone()?, path))))
        };
        let mut mappings = pair_with(standard.clone());
        if mappings.iter().all(|(own, standard)| own == standard) {
            mappings.clear();
        }
        Self { workspace, mappings, standard, labelled: pair_with(LABELS.map(PathBuf::from)) }
    }

    /// Returns the name to pass to `tar` for `path`. The name is relative to the workspace, or
    /// absolute if `transforms` rewrites it.
    pub(crate) fn tar_name(&self, path: &Path) -> PathBuf {
        let path = resolve_home(path.to_owned());
        if self.mappings.is_empty() { relative(&path, &self.workspace) } else { path }
    }

    /// Returns the `tar --transform` arguments that rewrite the job's directories to the standard
    /// paths.
    pub(crate) fn transforms(&self) -> Vec<String> {
        if self.mappings.is_empty() {
            return Vec::new();
        }
        let escape = |text: &str, special: &str| {
            let escape = |c: char| if special.contains(c) { format!(r"\{c}") } else { c.into() };
            text.chars().map(escape).collect::<String>()
        };
        let mut others: Vec<_> = self.mappings.iter().collect();
        // Rewrite nested directories before their parents.
        others.sort_by_key(|(own, _)| std::cmp::Reverse(own.components().count()));
        let root = (PathBuf::from("/"), PathBuf::from("/"));
        let mut all = Vec::new();
        for (own, known) in others.into_iter().chain([&root]) {
            let from = escape(own.to_string_lossy().trim_end_matches('/'), r".*[]^$\");
            // Use a bracket expression, because `\|` means alternation.
            let from = from.replace('|', "[|]");
            let to = relative(known, &self.standard[0]);
            let to = escape(&to.to_string_lossy(), r"\|&");
            let inside = if to == "." { String::new() } else { format!("{to}/") };
            // The `S` flag leaves symlink targets as the job created them.
            all.push(format!("--transform=s|^{from}/|{inside}|S"));
            if !from.is_empty() {
                all.push(format!("--transform=s|^{from}$|{to}|S"));
            }
        }
        all
    }

    /// Rewrites a path pattern from the workflow to use the standard paths.
    pub(crate) fn to_standard(&self, path: &str) -> String {
        let (not, path) = path.strip_prefix('!').map_or(("", path), |path| ("!", path));
        let found = self.mappings.iter().find_map(|(own, known)| {
            let rest = path.strip_prefix(&*own.to_string_lossy())?;
            let is_inside = rest.is_empty() || rest.starts_with('/');
            is_inside.then(|| format!("{not}{}{rest}", known.display()))
        });
        found.unwrap_or_else(|| format!("{not}{path}"))
    }

    /// Returns how paths change when this job restores another job's archive, as pairs of the
    /// saving job's directory and this job's directory. `saved` holds the archive's labelled paths.
    ///
    /// Within the home directory, only `folder` is mapped. The saving job may have used a real
    /// user's home, and tools installed there are still at their original paths.
    pub(crate) fn relocations(
        &self,
        saved: &[(PathBuf, PathBuf)],
        folder: &Path,
    ) -> Vec<(String, String)> {
        // An archive without labels has the current standard paths, or those of release 0.2.0. A
        // job with the standard paths has symlinks at the old ones.
        if saved.is_empty() && self.mappings.is_empty() {
            return Vec::new();
        }
        let folder = normalize(folder);
        let mut pairs = Vec::new();
        for (label, standard) in LABELS.map(Path::new).into_iter().zip(&self.standard) {
            let path_in = |all: &[(PathBuf, PathBuf)]| {
                all.iter().find(|(_, it)| it == label).map(|(path, _)| path.clone())
            };
            let to = path_in(&self.labelled).unwrap_or_else(|| standard.clone());
            let sources =
                path_in(saved).map_or(vec![standard.clone(), label.into()], |it| vec![it]);
            for from in sources {
                if label != Path::new(CONSTANT_HOME) {
                    pairs.push((from, to.clone()));
                } else if let Ok(inside) = folder.strip_prefix(&to) {
                    pairs.push((from.join(inside), folder.clone()));
                }
            }
        }
        let text = |(from, to): (PathBuf, PathBuf)| {
            from.parent()?;
            Some((from.to_str()?.to_owned(), to.to_str()?.to_owned()))
        };
        pairs.into_iter().filter_map(text).collect()
    }

    /// Returns the path to which this job extracts the archive entry `inside`.
    pub(crate) fn extraction_path(&self, inside: &Path) -> PathBuf {
        let absolute = old_absolute_path(inside);
        let inside = absolute.as_deref().unwrap_or(inside);
        if self.mappings.is_empty() {
            // Drop any trailing slash, which would cause a symlink to be followed.
            return resolve_home(self.workspace.join(inside).components().collect());
        }
        let there = normalize(&self.standard[0].join(inside));
        // The list has nested directories before their parents, so the first match is the most
        // specific.
        let found = self.mappings.iter().find_map(|(own, known)| {
            let rest = there.strip_prefix(known).ok()?;
            Some(if rest.as_os_str().is_empty() { own.clone() } else { own.join(rest) })
        });
        resolve_home(found.unwrap_or(there))
    }
}

/// Returns the absolute path of an entry that release 0.2.0 saved from outside `/runner`. The real
/// paths of the home directory and `/tmp` have the same form, and this returns their usual paths.
fn old_absolute_path(entry: &Path) -> Option<PathBuf> {
    let rest = entry.strip_prefix(UP_TO_RUNNER).ok().filter(|rest| !rest.starts_with(".."))?;
    let current = Path::new(CONSTANT_ROOT).join(rest);
    let is_current =
        [CONSTANT_TEMP, CONSTANT_TOOLS, CONSTANT_FILES].iter().any(|dir| current.starts_with(dir));
    (!is_current).then(|| Path::new("/").join(rest))
}

/// Resolves `path` if it is the standard home directory, which is a symlink. An archive must hold
/// the directory's contents, and extraction must not replace the symlink.
fn resolve_home(path: PathBuf) -> PathBuf {
    if path == Path::new(CONSTANT_HOME) { path.canonicalize().unwrap_or(path) } else { path }
}

/// Returns `path` relative to `from`. Both must be absolute.
fn relative(path: &Path, from: &Path) -> PathBuf {
    let shared = path.components().zip(from.components()).take_while(|(a, b)| a == b).count();
    let up = from.components().skip(shared).map(|_| Component::ParentDir);
    let way: PathBuf = up.chain(path.components().skip(shared)).collect();
    if way.as_os_str().is_empty() { PathBuf::from(".") } else { way }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn paths_are_relative_to_the_workspace() {
        for (path, wanted) in
            [("/w/w/a/b", "a/b"), ("/w/w", "."), ("/w/x", "../x"), ("/home/me", "../../home/me")]
        {
            assert_eq!(relative(Path::new(path), Path::new("/w/w")), Path::new(wanted));
        }
    }

    const WORKSPACE: &str = "/runner/work/n/n";

    fn standard() -> PathMapping {
        let others = [CONSTANT_TEMP, CONSTANT_HOME, CONSTANT_TOOLS].map(|it| Some(it.into()));
        PathMapping::new(WORKSPACE.into(), others)
    }

    fn real() -> PathMapping {
        let others = ["/s/_temp", "/s/home/runner", "/s/_tool"].map(|it| Some(it.into()));
        PathMapping::new("/s/work/n/n".into(), others)
    }

    #[test]
    fn archive_paths_map_to_nonstandard_job_directories() {
        assert!(standard().transforms().is_empty());
        for (file, own) in [
            ("/runner/work/n/n/a/b", "/s/work/n/n/a/b"),
            (WORKSPACE, "/s/work/n/n"),
            ("/runner/work/n/dep", "/s/work/n/dep"),
            ("/home/runner/.npm/x", "/s/home/runner/.npm/x"),
            ("/runner/_tool/go", "/s/_tool/go"),
            ("/opt/x", "/opt/x"),
        ] {
            let inside = standard().tar_name(Path::new(file));
            assert_eq!(real().extraction_path(&inside), Path::new(own), "{file}");
            assert_eq!(real().to_standard(own), file);
            assert_eq!(normalize(&standard().extraction_path(&inside)), Path::new(file));
        }
    }

    #[test]
    fn entries_of_the_previous_release_are_extracted_to_the_same_directories() {
        for (entry, file, own) in [
            ("a", "/runner/work/n/n/a", "/s/work/n/n/a"),
            ("../dep", "/runner/work/n/dep", "/s/work/n/dep"),
            ("../../../home/runner/.npm", "/home/runner/.npm", "/s/home/runner/.npm"),
            ("../../../var/tmp/x", "/var/tmp/x", "/var/tmp/x"),
            ("../../../work/x", "/work/x", "/work/x"),
        ] {
            assert_eq!(normalize(&standard().extraction_path(Path::new(entry))), Path::new(file));
            assert_eq!(real().extraction_path(Path::new(entry)), Path::new(own));
        }
    }

    #[test]
    fn old_and_new_standard_paths_are_relocated() {
        let venv = Path::new("/s/work/n/n/.venv");
        let pair = |from: &str| (from.to_owned(), "/s/work/n/n".to_owned());
        let unlabelled = real().relocations(&[], venv);
        assert!(unlabelled.contains(&pair("/runner/work/w")), "{unlabelled:?}");
        assert!(unlabelled.contains(&pair(WORKSPACE)), "{unlabelled:?}");
        assert_eq!(real().relocations(&standard().labelled, venv)[0], pair(WORKSPACE));
    }
}
