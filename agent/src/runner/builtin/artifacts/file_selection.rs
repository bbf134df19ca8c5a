//! Selects the files for an artifact from its `path` input, with the semantics of `@actions/glob`
//! and `actions/upload-artifact`.
//!
//! A pattern also selects everything below a match, and the last matching line wins. With one
//! pattern, paths in the artifact are relative to the part before the first wildcard. With several
//! patterns, they are relative to the common ancestor of those parts.

use std::collections::BTreeSet;
use std::os::fd::OwnedFd;
use std::path::{Path, PathBuf};

use nix::sys::stat::{SFlag, fstat};
use steading_cas::tree::{
    Directory, Entry, PatternError, Patterns, TreeError, capture_file, capture_followed,
};
use steading_cas::{Dir, Store};
use tokio_util::sync::CancellationToken;

use crate::exec::job_file_access::open_for;
use crate::exec::workspace::Workspace;
use crate::util::globs::{self, Glob, escape};

/// An error in selecting or reading an artifact's files.
#[derive(Debug, thiserror::Error)]
pub(super) enum SelectionError {
    #[error(transparent)]
    Pattern(#[from] PatternError),
    #[error(transparent)]
    Tree(#[from] TreeError),
    #[error("`archive: false` requires a single file, but `path` matches {0} files")]
    Several(usize),
    #[error("cannot open `{}`", .path.display())]
    Open { path: PathBuf, source: std::io::Error },
    #[error(
        "the path `{}` contains {character:?}, which some file systems do not allow; rename the \
         file or put it in an archive (as on GitHub, `\"`, `:`, `<`, `>`, `|`, `*`, `?` and line \
         breaks are rejected)", .path.escape_debug()
    )]
    Name { path: String, character: char },
    #[error("{0}")]
    Way(String),
}

/// The parsed patterns of a `path` input.
#[derive(Clone, Debug)]
pub(super) struct FileSelection {
    /// Patterns over absolute paths as seen by steps, without the leading `/`.
    patterns: Patterns,
    /// The paths at which the search starts. None is inside another.
    search_roots: Vec<PathBuf>,
}

impl FileSelection {
    /// Parses a `path` input. If `hidden` is true, dotfiles and the contents of dot directories are
    /// included.
    pub(super) fn parse(
        text: &str,
        hidden: bool,
        workspace: &Path,
        home: Option<&Path>,
    ) -> Result<Self, SelectionError> {
        let globs = globs::parse(text, workspace, home).map_err(SelectionError::Way)?;
        let mut rows = Vec::from_iter(globs.iter().map(Glob::file_pattern));
        let mut roots = globs::search_roots(&globs);
        roots.sort();
        if !hidden {
            rows.extend(hidden_exclusions(&roots, workspace));
        }
        let searched = roots.iter().map(|root| Path::new("/").join(root)).collect();
        Ok(Self { patterns: Patterns::parse(&rows)?, search_roots: searched })
    }

    /// Stores the selected files and returns their tree, which is empty if nothing matches. Fails
    /// early if `stop` is cancelled.
    pub(super) fn capture(
        &self,
        store: &Store,
        workspace: &Workspace,
        stop: &CancellationToken,
    ) -> Result<Directory, SelectionError> {
        let mut all = Directory::default();
        let root = self.root(workspace);
        for begin in &self.search_roots {
            let Some(found) = open(workspace, begin)? else { continue };
            let path = begin.to_string_lossy();
            let path = path.trim_start_matches('/');
            let entry = if is_folder(&found) {
                let patterns = self.patterns.below(path);
                let (dir, stopped) = (Dir::from_fd(found, begin.clone()), || stop.is_cancelled());
                let folder = capture_followed(store, &dir, &patterns, workspace, &stopped)?;
                if folder.entries.is_empty() {
                    continue;
                }
                Entry::Directory(folder)
            } else if self.patterns.matches(path) {
                capture_file(store, found, begin)?
            } else {
                continue;
            };
            let inside = begin.strip_prefix(&root).unwrap_or(begin).to_string_lossy();
            match entry {
                Entry::Directory(folder) if inside.is_empty() => all = folder,
                entry => all.insert(&inside, entry)?,
            }
        }
        Ok(all)
    }

    /// Returns the directory that paths in the artifact are relative to.
    fn root(&self, workspace: &Workspace) -> PathBuf {
        let mut searched = self.search_roots.iter();
        let first = searched.next().cloned().unwrap_or_default();
        let is_folder = || matches!(open(workspace, &first), Ok(Some(found)) if is_folder(&found));
        if self.search_roots.len() == 1 && !is_folder() {
            return first.parent().map(Path::to_owned).unwrap_or_default();
        }
        searched.fold(first, |root, path| {
            let shared = root.components().zip(path.components()).take_while(|(a, b)| a == b);
            shared.map(|(part, _)| part).collect()
        })
    }
}

/// Returns the patterns that exclude hidden files. A search root may be inside a hidden directory,
/// but may not be hidden itself, unless it is the workspace of a repository such as `.github`.
fn hidden_exclusions(roots: &[PathBuf], workspace: &Path) -> Vec<String> {
    // If all search roots are in the same hidden directory, or in none, one exclusion pattern covers
    // any number of them.
    let hidden_ancestors = roots.iter().map(|root| root.ancestors().find(|it| is_hidden(it)));
    let mut tops =
        BTreeSet::from_iter(hidden_ancestors.map(|it| it.map(escape).unwrap_or_default()));
    if tops.len() > 1 {
        tops = roots.iter().map(|root| escape(root)).collect();
    }
    let named =
        roots.iter().filter(|root| is_hidden(root) && Path::new("/").join(root) != workspace);
    let named = named.map(|root| format!("!{}", escape(root)));
    let below =
        |top: String| if top.is_empty() { "!**/.*".to_owned() } else { format!("!{top}/**/.*") };
    named.chain(tops.into_iter().map(below)).collect()
}

fn is_hidden(path: &Path) -> bool {
    path.file_name().is_some_and(|name| name.as_encoded_bytes().starts_with(b"."))
}

/// Opens `path`, given as seen by steps.
fn open(workspace: &Workspace, path: &Path) -> Result<Option<OwnedFd>, SelectionError> {
    let failed = |source| SelectionError::Open { path: path.to_owned(), source };
    open_for(workspace, path).map_err(failed)
}

fn is_folder(opened: &OwnedFd) -> bool {
    fstat(opened).is_ok_and(|about| about.st_mode & SFlag::S_IFMT.bits() == SFlag::S_IFDIR.bits())
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::symlink;

    use steading_cas::StoreOptions;

    use super::*;

    /// The expected files follow the README, tests and source of `actions/upload-artifact`.
    #[test]
    fn an_artifact_has_the_files_that_it_would_have_on_github() {
        let fixture = Fixture::new();
        for (paths, files) in [
            // A single path selects a directory's contents or one file.
            ("dist", "a.txt b.tmp lib/c.txt lib/d.tmp"),
            ("./dist/", "a.txt b.tmp lib/c.txt lib/d.tmp"),
            ("dist/**", "a.txt b.tmp lib/c.txt lib/d.tmp"),
            ("WORKSPACE/dist", "a.txt b.tmp lib/c.txt lib/d.tmp"),
            ("dist/a.txt", "a.txt"),
            ("nothing", ""),
            ("!dist", ""),
            ("# dist\n\n", ""),
            // Directory names from the first wildcard onward are preserved.
            ("dist/*.txt", "a.txt"),
            ("dist/**/*.txt", "a.txt lib/c.txt"),
            ("d**/lib/c.txt", "dist/lib/c.txt"),
            ("dist/*/c.txt", "lib/c.txt"),
            ("dist/*/", "lib/c.txt lib/d.tmp"),
            ("d?st/l[ij]b", "dist/lib/c.txt dist/lib/d.tmp"),
            ("dis[t]/a.txt", "a.txt"),
            ("**/c.txt", "dist/lib/c.txt links/dir/c.txt"),
            // Braces and an unclosed bracket are literal.
            ("odd/{a,b}", "{a,b}"),
            ("odd/[x", "[x"),
            // With several paths, names are relative to their common ancestor, even if a path does
            // not exist.
            ("dist/lib\ndist/a.txt", "a.txt lib/c.txt lib/d.tmp"),
            ("dist/a.txt\nREADME", "README dist/a.txt"),
            ("dist/lib\nnothing", "dist/lib/c.txt dist/lib/d.tmp"),
            ("dist\ndist/lib/*.txt", "a.txt b.tmp lib/c.txt lib/d.tmp"),
            ("dist/*.txt\ndist/*.tmp", "a.txt b.tmp"),
            // Exclusions can start anywhere, and the last matching line wins.
            ("dist\n!dist/**/*.tmp", "a.txt lib/c.txt"),
            ("dist/lib\ndist/a.txt\n!**/*.tmp", "a.txt lib/c.txt"),
            ("dist/lib\n!./**/d.*", "c.txt"),
            ("dist\n!dist/lib", "a.txt b.tmp"),
            ("dist\n!dist/lib/", "a.txt b.tmp"),
            ("dist\n!dist/lib\ndist/lib/c.txt", "a.txt b.tmp lib/c.txt"),
            ("!dist/lib\ndist", "a.txt b.tmp lib/c.txt lib/d.tmp"),
            ("dist\n! WORKSPACE/dist/lib", "a.txt b.tmp"),
            // `~` is the home directory.
            ("~/h.txt", "h.txt"),
            ("~", "h.txt"),
            ("~/h.txt\ndist/a.txt", "home/runner/h.txt work/r/r/dist/a.txt"),
            // Hidden files are excluded, except for files named explicitly inside a hidden
            // directory.
            ("shown", "f"),
            (".hidden", ""),
            (".hidden/f", "f"),
            (".hidden/*", ""),
            (".hidden/f\nshown", ".hidden/f shown/f"),
            // Symlinks are followed. Dangling and cyclic symlinks are skipped.
            ("links", "dir/c.txt dir/d.tmp file"),
            ("links/dir", "c.txt d.tmp"),
            ("links/*/c.txt", "dir/c.txt"),
            ("links\n!links/dir/*.tmp", "dir/c.txt file"),
            ("links/file", "file"),
            ("links/broken", ""),
        ] {
            assert_eq!(fixture.taken(paths, false), files, "{paths:?}");
        }
        let many = String::from_iter((0..990).map(|number| format!("none{number}\n")));
        assert_eq!(fixture.taken(&(many + "shown"), false), "shown/f");
        assert_eq!(fixture.taken("shown", true), ".env f sub/.x/y");
        assert_eq!(fixture.taken(".hidden", true), "f");
    }

    #[test]
    fn symlink_to_an_ancestor_is_not_followed_recursively() {
        let fixture = Fixture::new();
        let at = fixture.workspace.dir();
        std::fs::create_dir_all(at.join("up/sub")).unwrap();
        std::fs::write(at.join("up/only"), "").unwrap();
        symlink("../..", at.join("up/sub/to")).unwrap();
        assert_eq!(fixture.taken("up/**/only", false), "only");
        assert_eq!(fixture.taken("up/**/a.txt", false), "sub/to/dist/a.txt");
    }

    /// Steps may see their directories at different paths than the host does.
    #[test]
    fn symlinks_resolve_as_steps_see_them() {
        let fixture = Fixture::new();
        let workspace = fixture.workspace.clone().with_mounts(true);
        symlink("/runner/work/r/r/dist/lib", fixture.workspace.dir().join("one")).unwrap();
        symlink("/runner/work/r/r/one", fixture.workspace.dir().join("two")).unwrap();
        let chosen =
            FileSelection::parse("two/c.txt", false, &workspace.step_paths().workspace, None)
                .unwrap();
        let taken = chosen.capture(&fixture.store, &workspace, &CancellationToken::new()).unwrap();
        assert!(taken.get("c.txt").is_some(), "{taken:?}");
    }

    #[test]
    fn a_search_may_begin_at_the_root() {
        let fixture = Fixture::new();
        for hidden in [false, true] {
            let chosen =
                FileSelection::parse("/et[bc]/passw?", hidden, &fixture.workspace.dir(), None);
            let stop = CancellationToken::new();
            let taken = chosen.unwrap().capture(&fixture.store, &fixture.workspace, &stop).unwrap();
            assert!(taken.get("etc/passwd").is_some(), "hidden: {hidden}, {taken:?}");
        }
    }

    #[test]
    fn cancelled_upload_stops_early() {
        let (fixture, stop) = (Fixture::new(), CancellationToken::new());
        let chosen = FileSelection::parse("dist", false, &fixture.workspace.dir(), None).unwrap();
        stop.cancel();
        chosen.capture(&fixture.store, &fixture.workspace, &stop).expect_err("it ends early");
    }

    /// The layout resembles a monorepo in which each package links to its dependencies.
    #[test]
    fn cross_linked_directories_hit_the_symlink_limit() {
        let fixture = Fixture::new();
        let all = fixture.workspace.dir().join("all");
        for at in 1..15 {
            let folder = all.join(at.to_string());
            std::fs::create_dir_all(&folder).unwrap();
            for link in 0..4 {
                symlink(format!("../{}", at + 1), folder.join(link.to_string())).unwrap();
            }
        }
        let chosen = FileSelection::parse("all", false, &fixture.workspace.dir(), None).unwrap();
        let take = || chosen.capture(&fixture.store, &fixture.workspace, &CancellationToken::new());
        assert!(take().unwrap().entries.is_empty(), "each is searched once where none has a file");

        std::fs::write(all.join("14/index.js"), "").unwrap();
        let error = take().expect_err("there is no end of ways").to_string();
        assert!(error.starts_with("followed symlinks to more than 10000 directories"), "{error}");
    }

    struct Fixture {
        _dir: tempfile::TempDir,
        store: Store,
        workspace: Workspace,
        home: PathBuf,
    }

    impl Fixture {
        fn new() -> Self {
            let dir = tempfile::tempdir().unwrap();
            let options = StoreOptions { bytes_max: 1 << 30, durable: false };
            let store = Store::open(&dir.path().join("cas"), options).unwrap();
            // A parent directory's name may contain glob characters.
            let root = dir.path().join("a {b}");
            let workspace = Workspace::create(root.clone(), None).unwrap();
            let workspace = workspace.for_repository("o/r").unwrap();
            let files = [
                "work/r/r/README",
                "work/r/r/dist/a.txt",
                "work/r/r/dist/b.tmp",
                "work/r/r/dist/lib/c.txt",
                "work/r/r/dist/lib/d.tmp",
                "work/r/r/odd/{a,b}",
                "work/r/r/odd/a",
                "work/r/r/odd/[x",
                "work/r/r/shown/f",
                "work/r/r/shown/.env",
                "work/r/r/shown/sub/.x/y",
                "work/r/r/.hidden/f",
                "home/runner/h.txt",
            ];
            for file in files.map(|file| root.join(file)) {
                std::fs::create_dir_all(file.parent().unwrap()).unwrap();
                std::fs::write(file, "").unwrap();
            }
            let links = root.join("work/r/r/links");
            std::fs::create_dir_all(links.join("empty")).unwrap();
            nix::unistd::mkfifo(&links.join("pipe"), nix::sys::stat::Mode::S_IRWXU).unwrap();
            symlink("../dist/lib", links.join("dir")).unwrap();
            symlink(root.join("work/r/r/README"), links.join("file")).unwrap();
            symlink("/nowhere", links.join("broken")).unwrap();
            symlink(".", links.join("back")).unwrap();
            Self { _dir: dir, store, workspace, home: root.join("home/runner") }
        }

        fn taken(&self, paths: &str, hidden: bool) -> String {
            let at = self.workspace.dir();
            let paths = paths.replace("WORKSPACE", &at.to_string_lossy());
            let chosen = FileSelection::parse(&paths, hidden, &at, Some(&self.home)).unwrap();
            let mut files = Vec::new();
            let stop = CancellationToken::new();
            let taken = chosen.capture(&self.store, &self.workspace, &stop).unwrap();
            taken.visit(&mut |path, entry| match entry {
                Entry::File(_) => files.push(path.to_owned()),
                Entry::Directory(folder) => assert!(!folder.entries.is_empty(), "{path}"),
                Entry::Symlink { .. } => panic!("{path} is a link"),
            });
            files.sort();
            files.join(" ")
        }
    }
}
