//! Implements the `hashFiles(PATTERN…)` expression function.

use std::ffi::OsStr;
use std::fs::File;
use std::io;
use std::os::unix::ffi::OsStrExt as _;
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;

use sha2::{Digest as _, Sha256};
use steading_cas::fs::name_encoding::{to_os_name, to_tree_name};
use steading_cas::tree::Patterns;
use steading_cas::{Dir, Kind};
use steading_model::DigestFunction;

use crate::util::globs::{self, Glob};

/// Maximum number of files that one call hashes.
const FILES_MAX: usize = 100_000;

/// Maximum directory depth of the search.
const DEPTH_MAX: usize = 128;

/// The only supported option. It must be the first argument.
const FOLLOW_SYMLINKS_OPTION: &str = "--follow-symbolic-links";

/// Returns the SHA-256 of the hashes of all matching files in the workspace, or an empty string if
/// nothing matches. `seen` is the workspace path as seen by steps.
///
/// Files are visited in the same order as on GitHub's runner: by pattern, starting from the part
/// before the first wildcard, and then depth first by name. A symlink to a file in the workspace
/// counts as that file. A symlink to a directory is followed only if a pattern names it literally,
/// or with `--follow-symbolic-links`.
///
/// # Errors
///
/// Returns a message for the workflow's author.
pub(crate) fn hash_files(
    workspace: &Dir,
    seen: &Path,
    patterns: &[String],
) -> Result<String, String> {
    let (follows, patterns) = match patterns.split_first() {
        Some((option, rest)) if option.eq_ignore_ascii_case(FOLLOW_SYMLINKS_OPTION) => (true, rest),
        Some((option, _)) if option.starts_with("--") => {
            return Err(format!(
                "hashFiles: unknown option `{option}`; the only supported option is `{FOLLOW_SYMLINKS_OPTION}`"
            ));
        }
        _ => (false, patterns),
    };
    let globs = globs::parse_in_workspace(&patterns.join("\n"), seen);
    let lines = Vec::from_iter(globs.iter().map(Glob::file_pattern));
    let patterns = Patterns::parse(&lines).map_err(|error| format!("hashFiles: {error}"))?;
    let mut search = Search {
        patterns: &patterns,
        top: workspace,
        follows,
        ancestors: Vec::new(),
        total: Sha256::new(),
        files: 0,
    };
    for root in globs::search_roots(&globs) {
        search.place(&root).map_err(|error| unreadable(&error))?;
    }
    let total = (search.files > 0).then(|| search.total.finalize());
    Ok(total.map(hex::encode).unwrap_or_default())
}

pub(crate) fn unreadable(error: &io::Error) -> String {
    format!("hashFiles: cannot read the workspace: {error}")
}

/// Walks the workspace through open directory handles. The agent can read more than the job, and a
/// job process could swap paths during the walk.
struct Search<'a> {
    patterns: &'a Patterns,
    /// The workspace root.
    top: &'a Dir,
    follows: bool,
    /// Device and inode of each ancestor directory, used to detect symlink cycles.
    ancestors: Vec<(u64, u64)>,
    total: Sha256,
    files: usize,
}

impl Search<'_> {
    /// Searches `place`, the literal prefix of a pattern.
    fn place(&mut self, place: &Path) -> io::Result<()> {
        let Some(name) = place.file_name() else { return self.folder(self.top, "", 0) };
        let above = place.parent().filter(|above| *above != Path::new(""));
        let Ok(above) = self.top.beneath(above.unwrap_or(Path::new("."))) else { return Ok(()) };
        match above.kind(name)? {
            Some(kind) => {
                self.entry(&above, (name, kind), &to_tree_name(place.as_os_str().as_bytes()), 0)
            }
            None => Ok(()),
        }
    }

    fn folder(&mut self, folder: &Dir, relative: &str, depth: usize) -> io::Result<()> {
        if depth > DEPTH_MAX {
            return Err(io::Error::other(format!("directory `{relative}` is nested too deeply")));
        }
        if self.follows {
            let metadata = std::fs::metadata(folder.fd_path())?;
            let number = (metadata.dev(), metadata.ino());
            if self.ancestors.contains(&number) {
                return Ok(());
            }
            self.ancestors.push(number);
        }
        for (name, kind) in folder.entries()? {
            let text = to_tree_name(name.as_bytes());
            let inner =
                if relative.is_empty() { text.into_owned() } else { format!("{relative}/{text}") };
            self.entry(folder, (&name, kind), &inner, depth + 1)?;
        }
        self.ancestors.pop();
        Ok(())
    }

    fn entry(
        &mut self,
        folder: &Dir,
        (name, kind): (&OsStr, Kind),
        path: &str,
        depth: usize,
    ) -> io::Result<()> {
        let named = |error: io::Error| io::Error::new(error.kind(), format!("`{path}`: {error}"));
        match kind {
            Kind::Directory if self.patterns.may_descend(path) => {
                self.folder(&folder.beneath(Path::new(name)).map_err(named)?, path, depth)
            }
            Kind::File if self.patterns.matches(path) => {
                self.file(folder.file(Path::new(name)).map_err(named)?)
            }
            Kind::Symlink => {
                let inside = to_os_name(path);
                let behind = self.top.beneath(Path::new(&inside)).ok().filter(|_| self.follows);
                if let Some(behind) = behind {
                    return self.folder(&behind, path, depth);
                }
                let linked = || self.top.linked_file(Path::new(&inside)).ok();
                match self.patterns.matches(path).then(linked).flatten() {
                    Some(file) => self.file(file),
                    None => Ok(()),
                }
            }
            Kind::Directory | Kind::File | Kind::Other => Ok(()),
        }
    }

    fn file(&mut self, mut file: File) -> io::Result<()> {
        if self.files >= FILES_MAX {
            return Err(io::Error::other(format!("more than {FILES_MAX} files match")));
        }
        self.total.update(steading_cas::hash_reader(DigestFunction::Sha256, &mut file)?.hash);
        self.files += 1;
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

    #[test]
    fn files_are_hashed_by_content_in_the_order_of_their_paths() {
        let dir = tempfile::tempdir().unwrap();
        for (path, text) in [("b.txt", "b"), ("a/z.txt", "z"), ("a/y.lock", "y")] {
            let path = dir.path().join(path);
            fs::create_dir_all(path.parent().unwrap()).unwrap();
            fs::write(path, text).unwrap();
        }
        let hash = |patterns: &[&str]| {
            let patterns: Vec<String> = patterns.iter().map(|p| (*p).to_owned()).collect();
            hash_files(&Dir::open(dir.path()).unwrap(), Path::new("/seen"), &patterns).unwrap()
        };
        assert_eq!(hash(&["none"]), "");
        assert_eq!(hash(&[]), "");
        let z = Sha256::digest("z");
        let b = Sha256::digest("b");
        let want = Sha256::digest([z.as_slice(), b.as_slice()].concat());
        let want: String = want.iter().map(|byte| format!("{byte:02x}")).collect();
        assert_eq!(hash(&["**/*.txt"]), want);
        assert_eq!(hash(&["/seen/**/*.txt"]), want);
        assert_eq!(hash(&["a\nb.txt\n!**/*.lock"]), want);
        assert_ne!(hash(&["*.txt"]), want);
        assert_eq!(hash(&["*/"]), hash(&["!!a"]));
        assert_eq!(hash(&[".", "!*/", "a["]), hash(&["b.txt"]));
        let link = |to: &str, name: &str| {
            std::os::unix::fs::symlink(to, dir.path().join("a").join(name)).unwrap();
        };
        link("../b.txt", "link");
        assert_eq!(hash(&["a/link"]), hash(&["b.txt"]));
        link("/etc/passwd", "out");
        link("..", "folder");
        assert_eq!(hash(&["a/out", "a/folder", "a/folder/*.txt", "/etc/hostname"]), "");
        // The expected results come from `hashFiles` of GitHub's runner 2.336 on the same tree.
        assert_eq!(hash(&["a/folder/b.txt"]), hash(&["b.txt"]));
        assert_eq!(hash(&[FOLLOW_SYMLINKS_OPTION, "a/folder/*.txt"]), hash(&["b.txt"]));
        assert_ne!(hash(&["b.txt", "a/z.txt"]), hash(&["a/z.txt", "b.txt"]), "in their order");
        assert_eq!(hash(&["{b,c}.txt"]), "");
        let latin = OsStr::from_bytes(b"caf\xe9");
        fs::create_dir(dir.path().join(latin)).unwrap();
        fs::write(dir.path().join(latin).join(latin), "b").unwrap();
        assert_eq!(hash(&["caf*/*"]), hash(&["b.txt"]));
    }
}
