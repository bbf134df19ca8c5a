//! Expands the `path` input of `actions/cache`, with the semantics of `@actions/glob`.
//!
//! A matching directory is selected with all of its contents, even if another pattern excludes some
//! of them.

use std::fs;
use std::path::{Path, PathBuf};

use steading_cas::tree::ENTRIES_MAX;

use crate::util::glob_walk::{Options, Walk};
use crate::util::globs::{self, Glob};

/// Maximum number of paths visited through symlinks. Directories that link to each other can
/// produce far more paths than there are files.
const LINKED_MAX: usize = if cfg!(test) { 5_000 } else { ENTRIES_MAX };

/// Returns the existing paths that the patterns select, omitting any path inside another selected
/// path. In contrast, `@actions/cache` 6.3.0 expands `dir/**` to both the directories and their
/// contents, so tar archives each file again for every directory above it.
pub(crate) fn selected_paths(
    lines: &[String],
    workspace: &Path,
    home: Option<&Path>,
) -> Result<Vec<PathBuf>, String> {
    let globs = globs::parse(&lines.join("\n"), workspace, home)?;
    let options = Options {
        confined_to: None,
        follow_symlinks: true,
        implicit_descendants: false,
        depth_max: usize::MAX,
        linked_max: LINKED_MAX,
    };
    let mut walk = Walk::new(&globs, options).map_err(|error| error.to_string())?;
    let mut search = |path: &Path, through_symlink, found: &mut Vec<PathBuf>| {
        let searched = walk.search(path, through_symlink, &mut |entry| {
            found.push(Path::new("/").join(entry.path));
            Ok(())
        });
        searched.map_err(|error| error.to_string())
    };
    let (mut roots, mut found) = (globs::search_roots(&globs), Vec::new());
    roots.sort();
    roots.iter().try_for_each(|root| search(root, false, &mut found))?;
    // `link/**` also selects the contents of the link's target. Each entry there is matched or
    // excluded individually.
    let entered = globs.iter().filter(|glob| !glob.excludes).filter_map(Glob::recursive_directory);
    let mut entered = Vec::from_iter(entered.map(|it| Path::new("/").join(it)));
    entered.retain(|it| it.is_symlink() && found.contains(it));
    for link in entered {
        let Ok(target) = fs::canonicalize(&link) else { continue };
        if fs::read_dir(&link).is_ok_and(|mut names| names.next().is_none()) {
            found.push(target.clone());
        }
        let mut behind = Vec::new();
        for path in fs::read_dir(&link).into_iter().flatten().flatten().map(|it| it.path()) {
            search(path.strip_prefix("/").unwrap_or(&path), true, &mut behind)?;
        }
        found.extend(behind.iter().flat_map(|it| it.strip_prefix(&link).map(|it| target.join(it))));
    }
    found.sort();
    found.dedup_by(|later, earlier| later.starts_with(earlier));
    Ok(found)
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::symlink;

    use super::*;

    /// Uses pnpm's layout, in which millions of symlink paths lead from the last package to the
    /// first.
    #[test]
    fn search_terminates_in_a_workspace_of_cross_linked_packages() {
        let dir = tempfile::tempdir().unwrap();
        let at = |path: &str| dir.path().join(path);
        for package in 0..30_usize {
            fs::create_dir_all(at(&format!("{package}/node_modules"))).unwrap();
            for other in package.saturating_sub(4)..package {
                let link = at(&format!("{package}/node_modules/{other}"));
                symlink(format!("../../{other}"), link).unwrap();
            }
        }
        let found = |lines: &str| {
            selected_paths(&Vec::from_iter(lines.lines().map(str::to_owned)), dir.path(), None)
        };
        fs::create_dir(at("28/dist")).unwrap();
        assert_eq!(found("**/dist").unwrap(), ["28/dist", "29/node_modules/28/dist"].map(at));

        fs::create_dir(at("0/dist")).unwrap();
        let hint = "!**/node_modules/**";
        assert!(found("**/dist").unwrap_err().contains(hint));
        assert_eq!(found(&format!("**/dist\n{hint}")).unwrap(), ["0/dist", "28/dist"].map(at));
    }

    /// The expected paths are the ones that `@actions/cache` 6.3.0 archives.
    #[test]
    fn patterns_select_the_same_paths_as_on_github() {
        let dir = tempfile::tempdir().unwrap();
        let (workspace, home) = (dir.path().join("w"), dir.path().join("h"));
        for file in ["w/a/b/c.o", "w/a/b/c.c", "w/a/.x/y", "w/p/one/m/1", "w/p/two/m/2", "h/.npm/1"]
        {
            let path = dir.path().join(file);
            fs::create_dir_all(path.parent().unwrap()).unwrap();
            fs::write(path, "").unwrap();
        }
        symlink("..", workspace.join("a/b/up")).unwrap();
        symlink(".npm", home.join("out")).unwrap();
        symlink("nowhere", workspace.join("broken")).unwrap();
        for (lines, wanted) in [
            ("a", "w/a"),
            ("./a/", "w/a"),
            ("~/.npm", "h/.npm"),
            ("a\n~/.npm", "h/.npm w/a"),
            ("none\nbroken", ""),
            ("# a", ""),
            ("a/**", "w/a"),
            ("a/*", "w/a/.x w/a/b"),
            ("a/*\n!a/b", "w/a/.x"),
            // A selected directory is archived with all of its contents, despite exclusions.
            ("a\n!a/b", "w/a"),
            ("**/m", "w/p/one/m w/p/two/m"),
            ("p/*/m/1", "w/p/one/m/1"),
            ("a/**/*.o", "w/a/b/c.o"),
            ("a/**/*.o\n!a/b", "w/a/b/c.o"),
            ("a/**/*.o\n!a/b/**", ""),
            ("**/m\n!**/one/**", "w/p/two/m"),
            ("p/one/m\n!p/**", ""),
            ("**/m\n!p/**\np/two/*", "w/p/two/m"),
            (".", "w"),
            ("a/b/*/", "w/a/b/up"),
            ("a/b/*\n!a/b/*/", "w/a/b/c.c w/a/b/c.o"),
            ("p/**\n!p", "w/p/one w/p/two"),
            // `@actions/cache` names these files by their path through the symlink.
            ("~/out/**", "h/.npm/1 h/out"),
            ("~/out/**\n!~/out/1", "h/out"),
        ] {
            let lines: Vec<String> = lines.lines().map(str::to_owned).collect();
            let selected_paths = selected_paths(&lines, &workspace, Some(&home)).unwrap();
            let names = selected_paths.iter().map(|path| path.strip_prefix(dir.path()).unwrap());
            let names: Vec<_> = names.map(|name| name.to_string_lossy()).collect();
            assert_eq!(names.join(" "), wanted, "{lines:?}");
        }
    }
}
