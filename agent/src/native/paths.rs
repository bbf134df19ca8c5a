//! Which files and folders a list of paths chooses, as `@actions/glob` finds them for caches: what a
//! pattern names is chosen with all that is in it, whatever another pattern excludes there.

use std::fs;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

use steading_cas::tree::Patterns;

use crate::globs::{check, literal, parts_of};

/// Those that exist, none within another.
pub(super) fn chosen(
    lines: &[String],
    workspace: &Path,
    home: Option<&Path>,
) -> Result<Vec<PathBuf>, String> {
    let (mut rows, mut begins, mut deep) = (Vec::new(), Vec::new(), Vec::new());
    for line in lines.iter().filter(|line| !line.starts_with('#')) {
        let path = line.trim_start_matches('!');
        check(path)?;
        let excludes = (line.len() - path.len()) % 2 == 1;
        let parts = parts_of(path, workspace, home);
        if !excludes {
            begins.push(parts.iter().map_while(|part| literal(part)).collect::<PathBuf>());
        }
        rows.push(format!("{}{}", if excludes { "!" } else { "" }, parts.join("/")));
        if excludes && parts.last().is_some_and(|part| part == "**") {
            // That row stands for the folder alone.
            rows.push(format!("!{}/*", parts.join("/")));
            deep.extend([rows.len() - 2, rows.len() - 1]);
        }
    }
    let patterns = Patterns::parse(&rows).map_err(|error| error.to_string())?;
    begins.sort();
    begins.dedup_by(|later, earlier| later.starts_with(earlier));
    let mut search = Search { patterns, deep, above: Vec::new(), found: Vec::new() };
    begins.iter().for_each(|begin| search.look_at(begin));
    Ok(search.found)
}

struct Search {
    patterns: Patterns,
    /// Those that also exclude all below what they match.
    deep: Vec<usize>,
    /// Folders on the way, by device and inode: a link may lead back.
    above: Vec<(u64, u64)>,
    found: Vec<PathBuf>,
}

impl Search {
    /// `path`: without the first `/`.
    fn look_at(&mut self, path: &Path) {
        let (name, place) = (path.to_string_lossy(), Path::new("/").join(path));
        // Where it leads: a link to nothing is nothing.
        let Ok(about) = fs::metadata(&place) else { return };
        let row = self.patterns.deciding_below(None, &name);
        if self.patterns.choose(row) {
            self.found.push(place);
            return;
        }
        let itself = (about.dev(), about.ino());
        let closed_by = row.filter(|row| self.deep.contains(row));
        if !about.is_dir()
            || self.above.contains(&itself)
            || !self.patterns.lead_below(&name, closed_by)
        {
            return;
        }
        self.above.push(itself);
        let mut names: Vec<_> =
            fs::read_dir(&place).into_iter().flatten().flatten().map(|e| e.file_name()).collect();
        names.sort();
        names.iter().for_each(|name| self.look_at(&path.join(name)));
        self.above.pop();
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::symlink;

    use super::*;

    /// What `@actions/cache` 6.3.0 puts into an archive.
    #[test]
    fn paths_choose_what_they_choose_on_github() {
        let dir = tempfile::tempdir().unwrap();
        let (workspace, home) = (dir.path().join("w"), dir.path().join("h"));
        for file in ["w/a/b/c.o", "w/a/b/c.c", "w/a/.x/y", "w/p/one/m/1", "w/p/two/m/2", "h/.npm/1"]
        {
            let path = dir.path().join(file);
            fs::create_dir_all(path.parent().unwrap()).unwrap();
            fs::write(path, "").unwrap();
        }
        symlink("..", workspace.join("a/b/up")).unwrap();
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
            // What is in a folder that is chosen is in the archive.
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
        ] {
            let lines: Vec<String> = lines.lines().map(str::to_owned).collect();
            let chosen = chosen(&lines, &workspace, Some(&home)).unwrap();
            let names = chosen.iter().map(|path| path.strip_prefix(dir.path()).unwrap());
            let names: Vec<_> = names.map(|name| name.to_string_lossy()).collect();
            assert_eq!(names.join(" "), wanted, "{lines:?}");
        }
    }
}
