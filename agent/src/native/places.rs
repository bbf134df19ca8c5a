//! Where jobs have their folders. Archives name files from the workspace, as GitHub's clients do, and
//! mostly all jobs see the same paths. Those that have to see the machine's own name theirs as if
//! they did, too, so that each finds at home what another one had there.

use std::env;
use std::path::{Component, Path, PathBuf};

use crate::cached::platform::normal;
use crate::sandbox::{HOME, WORKSPACE};
use crate::workspace::{SEEN_ABOVE, SEEN_TEMP, SEEN_TOOLS};

const CONSTANT: [&str; 5] = [WORKSPACE, SEEN_ABOVE, SEEN_TEMP, HOME, SEEN_TOOLS];

#[derive(Debug)]
pub(super) struct Places {
    pub workspace: PathBuf,
    /// The job's own folders, and how other jobs call theirs; none where it calls them so, too.
    pub others: Vec<(PathBuf, PathBuf)>,
}

impl Places {
    pub(super) fn of_job() -> Result<Self, String> {
        let folder = |name: &str| env::var_os(name).map(PathBuf::from);
        let workspace = folder("GITHUB_WORKSPACE").ok_or("GITHUB_WORKSPACE is not set")?;
        Ok(Self::new(workspace, ["RUNNER_TEMP", "HOME", "RUNNER_TOOL_CACHE"].map(folder)))
    }

    /// `others`: its temp, home and tools.
    pub(super) fn new(workspace: PathBuf, others: [Option<PathBuf>; 3]) -> Self {
        let above = workspace.parent().map(Path::to_owned);
        let folders = [Some(workspace.clone()), above].into_iter().chain(others);
        let pairs = folders.zip(CONSTANT.map(PathBuf::from));
        let mut others: Vec<_> = pairs.filter_map(|(own, known)| Some((own?, known))).collect();
        if others.iter().all(|(own, known)| own == known) {
            others.clear();
        }
        Self { workspace, others }
    }

    /// The name by which `tar` is told of a file: from the workspace, or of the machine where that is
    /// to be put in other words.
    pub(super) fn name(&self, path: &Path) -> PathBuf {
        if self.others.is_empty() { relative(path, &self.workspace) } else { path.to_owned() }
    }

    /// Arguments by which `tar` names what is in the job's folders as other jobs would.
    pub(super) fn transforms(&self) -> Vec<String> {
        if self.others.is_empty() {
            return Vec::new();
        }
        let escape = |text: &str, special: &str| {
            let escape = |c: char| if special.contains(c) { format!(r"\{c}") } else { c.into() };
            text.chars().map(escape).collect::<String>()
        };
        let mut others: Vec<_> = self.others.iter().collect();
        // What is within another one comes first.
        others.sort_by_key(|(own, _)| std::cmp::Reverse(own.components().count()));
        let root = (PathBuf::from("/"), PathBuf::from("/"));
        let mut all = Vec::new();
        for (own, known) in others.into_iter().chain([&root]) {
            let from = escape(own.to_string_lossy().trim_end_matches('/'), r".*[]^$\");
            // Behind a backslash it means "or".
            let from = from.replace('|', "[|]");
            let to = relative(known, Path::new(WORKSPACE));
            let to = escape(&to.to_string_lossy(), r"\|&");
            let inside = if to == "." { String::new() } else { format!("{to}/") };
            // Not what links say: that is the job's own affair.
            all.push(format!("--transform=s|^{from}/|{inside}|S"));
            if !from.is_empty() {
                all.push(format!("--transform=s|^{from}$|{to}|S"));
            }
        }
        all
    }

    /// A path of the pipeline as other jobs write it.
    pub(super) fn told(&self, path: &str) -> String {
        let (not, path) = path.strip_prefix('!').map_or(("", path), |path| ("!", path));
        let found = self.others.iter().find_map(|(own, known)| {
            let rest = path.strip_prefix(&*own.to_string_lossy())?;
            let is_inside = rest.is_empty() || rest.starts_with('/');
            is_inside.then(|| format!("{not}{}{rest}", known.display()))
        });
        found.unwrap_or_else(|| format!("{not}{path}"))
    }

    /// How a job with these `others` called its folders, and how this one does. Of the home only `folder` counts: it may
    /// have been a person's, whose tools stay where they are.
    pub(super) fn moved(
        &self,
        others: &[(PathBuf, PathBuf)],
        folder: &Path,
    ) -> Vec<(String, String)> {
        let folder = normal(folder);
        let pairs = CONSTANT.into_iter().filter_map(|known| {
            let [mut from, mut to] = [others, &self.others].map(|all| {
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

    /// Where the job has what an archive names so.
    pub(super) fn own(&self, inside: &Path) -> PathBuf {
        // Without a slash at its end, which would lead through a link.
        let here: PathBuf = self.workspace.join(inside).components().collect();
        if self.others.is_empty() {
            return here;
        }
        let there = normal(&Path::new(WORKSPACE).join(inside));
        // Those that hold others come after them.
        let found = self.others.iter().find_map(|(own, known)| {
            let rest = there.strip_prefix(known).ok()?;
            Some(if rest.as_os_str().is_empty() { own.clone() } else { own.join(rest) })
        });
        found.unwrap_or(there)
    }
}

/// The way from one absolute path to another.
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
    fn paths_begin_at_the_workspace() {
        for (path, wanted) in
            [("/w/w/a/b", "a/b"), ("/w/w", "."), ("/w/x", "../x"), ("/home/me", "../../home/me")]
        {
            assert_eq!(relative(Path::new(path), Path::new("/w/w")), Path::new(wanted));
        }
    }

    #[test]
    fn jobs_that_see_other_paths_find_their_own() {
        let path = |text: &str| PathBuf::from(text);
        let same =
            Places::new(path(WORKSPACE), [SEEN_TEMP, HOME, SEEN_TOOLS].map(|at| Some(path(at))));
        assert!(same.transforms().is_empty());
        let other = Places::new(
            path("/s/0/w/w"),
            ["/s/0/t", "/s/0/h", "/s/0/tools"].map(|at| Some(path(at))),
        );
        for (inside, own) in [("a/b", "/s/0/w/w/a/b"), (".", "/s/0/w/w"), ("/opt/x", "/opt/x")] {
            assert_eq!(other.own(Path::new(inside)), path(own), "{inside}");
        }
        for (file, own) in [
            (format!("{HOME}/.npm/x"), "/s/0/h/.npm/x"),
            (format!("{SEEN_ABOVE}/dep"), "/s/0/w/dep"),
            (format!("{SEEN_TOOLS}/go"), "/s/0/tools/go"),
            ("/opt/x".to_owned(), "/opt/x"),
        ] {
            let inside = relative(Path::new(&file), Path::new(WORKSPACE));
            assert_eq!(other.own(&inside), path(own), "{file}");
            assert_eq!(other.told(own), file);
            assert_eq!(same.own(&inside), Path::new(WORKSPACE).join(&inside), "{file}");
        }
    }
}
