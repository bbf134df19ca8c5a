//! Implements the `hashFiles(PATTERN…)` expression function.

use std::io;
use std::path::Path;

use sha2::{Digest as _, Sha256};
use steading_cas::{Dir, Kind};
use steading_model::DigestFunction;

use crate::util::glob_walk::{Entry, Options, Walk};
use crate::util::globs;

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
    let options = Options {
        confined_to: Some(workspace),
        follow_symlinks: follows,
        implicit_descendants: true,
        depth_max: DEPTH_MAX,
        linked_max: steading_cas::tree::ENTRIES_MAX,
    };
    let mut walk = Walk::new(&globs, options).map_err(|error| format!("hashFiles: {error}"))?;
    let (mut total, mut files) = (Sha256::new(), 0);
    let mut add = |entry: Entry<'_>| {
        let mut file = match (entry.kind, entry.parent.zip(entry.path.file_name())) {
            (Kind::File, Some((parent, name))) => {
                parent.file(Path::new(name)).map_err(|error| entry.named(error))?
            }
            (Kind::Symlink, _) if let Ok(file) = workspace.linked_file(entry.path) => file,
            _ => return Ok(()),
        };
        if files >= FILES_MAX {
            return Err(io::Error::other(format!("more than {FILES_MAX} files match")));
        }
        total.update(steading_cas::hash_reader(DigestFunction::Sha256, &mut file)?.hash);
        files += 1;
        Ok(())
    };
    for root in globs::search_roots(&globs) {
        walk.search(&root, false, &mut add).map_err(|error| unreadable(&error))?;
    }
    Ok(if files > 0 { hex::encode(total.finalize()) } else { String::new() })
}

pub(crate) fn unreadable(error: &io::Error) -> String {
    format!("hashFiles: cannot read the workspace: {error}")
}

#[cfg(test)]
mod tests {
    use std::ffi::OsStr;
    use std::fs;
    use std::os::unix::ffi::OsStrExt as _;
    use std::os::unix::fs::symlink;

    use super::*;

    #[test]
    fn followed_symlinks_stay_in_the_workspace_and_do_not_loop() {
        let dir = tempfile::tempdir().unwrap();
        let at = |path: &str| dir.path().join(path);
        fs::create_dir_all(at("w/a")).unwrap();
        fs::write(at("w/a/file"), "inside").unwrap();
        fs::write(at("file"), "outside").unwrap();
        symlink("..", at("w/a/cycle")).unwrap();
        symlink("..", at("w/relative")).unwrap();
        symlink(dir.path(), at("w/absolute")).unwrap();
        symlink("../file", at("w/file")).unwrap();
        let workspace = Dir::open(&at("w")).unwrap();
        let hash = |patterns: &str| {
            let arguments = [FOLLOW_SYMLINKS_OPTION, patterns].map(str::to_owned);
            hash_files(&workspace, Path::new("/seen"), &arguments).unwrap()
        };
        assert_eq!(hash("**"), hex::encode(Sha256::digest(Sha256::digest("inside"))));
        assert_eq!(hash("relative/file\nabsolute/*\nfile"), "");
    }

    #[test]
    fn search_fails_beyond_the_depth_limit() {
        let dir = tempfile::tempdir().unwrap();
        let workspace = Dir::open(dir.path()).unwrap();
        let hash_at_depth = |depth| {
            fs::create_dir_all(dir.path().join("d/".repeat(depth))).unwrap();
            hash_files(&workspace, Path::new("/seen"), &["**".to_owned()])
        };
        assert_eq!(hash_at_depth(DEPTH_MAX).unwrap(), "");
        assert!(hash_at_depth(DEPTH_MAX + 1).unwrap_err().ends_with("is nested too deeply"));
    }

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
            symlink(to, dir.path().join("a").join(name)).unwrap();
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
