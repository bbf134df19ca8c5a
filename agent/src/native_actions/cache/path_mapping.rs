//! Maps a job's directories to the standard paths used in cache archives.
//!
//! Like GitHub's clients, archives name files relative to the workspace. Most jobs see the same
//! standard paths for the workspace, home, temporary and tool directories. A job that sees host
//! paths instead translates them on save and restore, so a file saved from one job's home directory
//! is restored into the other job's home directory.

use std::env;
use std::path::{Component, Path, PathBuf};

use crate::cached::platform::normal;
use crate::exec::workspace::{CONSTANT_TEMP, CONSTANT_TOOLS, CONSTANT_WORKSPACE_PARENT};
use crate::sandbox::{HOME, WORKSPACE};

const STANDARD_PATHS: [&str; 5] =
    [WORKSPACE, CONSTANT_WORKSPACE_PARENT, CONSTANT_TEMP, HOME, CONSTANT_TOOLS];

#[derive(Debug)]
pub(crate) struct PathMapping {
    pub workspace: PathBuf,
    /// Pairs of a job directory and its standard path. Empty if the job already sees the standard
    /// paths.
    pub mappings: Vec<(PathBuf, PathBuf)>,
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
        let above = workspace.parent().map(Path::to_owned);
        let folders = [Some(workspace.clone()), above].into_iter().chain(others);
        let pairs = folders.zip(STANDARD_PATHS.map(PathBuf::from));
        let mut others: Vec<_> = pairs.filter_map(|(own, known)| Some((own?, known))).collect();
        if others.iter().all(|(own, known)| own == known) {
            others.clear();
        }
        Self { workspace, mappings: others }
    }

    /// Returns the name to pass to `tar` for `path`. The name is relative to the workspace, or
    /// absolute if `transforms` rewrites it.
    pub(crate) fn tar_name(&self, path: &Path) -> PathBuf {
        if self.mappings.is_empty() { relative(path, &self.workspace) } else { path.to_owned() }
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
            let to = relative(known, Path::new(WORKSPACE));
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
    /// saving job's directory and this job's directory. `others` is the saving job's mapping.
    ///
    /// Within the home directory, only `folder` is mapped. The saving job may have used a real
    /// user's home, and tools installed there are still at their original paths.
    pub(crate) fn relocations(
        &self,
        others: &[(PathBuf, PathBuf)],
        folder: &Path,
    ) -> Vec<(String, String)> {
        let folder = normal(folder);
        let pairs = STANDARD_PATHS.into_iter().filter_map(|known| {
            let [mut from, mut to] = [others, &self.mappings].map(|all| {
                let found = all.iter().find(|it| it.1 == Path::new(known));
                found.map_or(known.into(), |it| it.0.clone())
            });
            if known == HOME {
                (from, to) = (from.join(folder.strip_prefix(to).ok()?), folder.clone());
            }
            from.parent()?;
            Some((from.to_str()?.to_owned(), to.to_str()?.to_owned()))
        });
        pairs.collect()
    }

    /// Returns the path to which this job extracts the archive entry `inside`.
    pub(crate) fn extraction_path(&self, inside: &Path) -> PathBuf {
        // Drop any trailing slash, which would cause a symlink to be followed.
        let here: PathBuf = self.workspace.join(inside).components().collect();
        if self.mappings.is_empty() {
            return here;
        }
        let there = normal(&Path::new(WORKSPACE).join(inside));
        // The list has nested directories before their parents, so the first match is the most
        // specific.
        let found = self.mappings.iter().find_map(|(own, known)| {
            let rest = there.strip_prefix(known).ok()?;
            Some(if rest.as_os_str().is_empty() { own.clone() } else { own.join(rest) })
        });
        found.unwrap_or(there)
    }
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

    #[test]
    fn archive_paths_map_to_nonstandard_job_directories() {
        let path = |text: &str| PathBuf::from(text);
        let same = PathMapping::new(
            path(WORKSPACE),
            [CONSTANT_TEMP, HOME, CONSTANT_TOOLS].map(|at| Some(path(at))),
        );
        assert!(same.transforms().is_empty());
        let other = PathMapping::new(
            path("/s/0/w/w"),
            ["/s/0/t", "/s/0/h", "/s/0/tools"].map(|at| Some(path(at))),
        );
        for (inside, own) in [("a/b", "/s/0/w/w/a/b"), (".", "/s/0/w/w"), ("/opt/x", "/opt/x")] {
            assert_eq!(other.extraction_path(Path::new(inside)), path(own), "{inside}");
        }
        for (file, own) in [
            (format!("{HOME}/.npm/x"), "/s/0/h/.npm/x"),
            (format!("{CONSTANT_WORKSPACE_PARENT}/dep"), "/s/0/w/dep"),
            (format!("{CONSTANT_TOOLS}/go"), "/s/0/tools/go"),
            ("/opt/x".to_owned(), "/opt/x"),
        ] {
            let inside = relative(Path::new(&file), Path::new(WORKSPACE));
            assert_eq!(other.extraction_path(&inside), path(own), "{file}");
            assert_eq!(other.to_standard(own), file);
            assert_eq!(same.extraction_path(&inside), Path::new(WORKSPACE).join(&inside), "{file}");
        }
    }
}
