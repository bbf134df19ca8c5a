//! The directory walk of `@actions/glob`: depth first, and sorted by name.
//!
//! `hashFiles` runs in the agent, which has more permissions than the job. The job could replace a
//! directory with a symlink during the walk, so that walk uses open directory handles and cannot
//! leave the workspace. `actions/cache` runs as the job's user and needs no such protection.
//!
//! Artifact uploads use `steading_cas::tree::capture_followed` instead of this walk.

use std::collections::HashSet;
use std::os::unix::ffi::OsStrExt as _;
use std::path::Path;
use std::{fs, io};

use steading_cas::fs::name_encoding::to_tree_name;
use steading_cas::tree::{PatternError, Patterns, Progress};
use steading_cas::{Dir, Kind};

use super::globs::Glob;

pub(crate) struct Options<'a> {
    /// The directory that the walk must not leave. Without one, paths are relative to `/`,
    /// unreadable paths are skipped, and `follow_symlinks` must be set.
    pub(crate) confined_to: Option<&'a Dir>,
    pub(crate) follow_symlinks: bool,
    /// Whether a matching directory selects each file below it, instead of being reported itself.
    pub(crate) implicit_descendants: bool,
    /// Maximum directory depth below a search root.
    pub(crate) depth_max: usize,
    /// Maximum number of paths visited through symlinks. The walk remembers dead ends, to stay
    /// within this limit.
    pub(crate) linked_max: usize,
}

#[derive(Clone, Copy)]
pub(crate) struct Entry<'a> {
    pub(crate) path: &'a Path,
    pub(crate) kind: Kind,
    /// The open directory that contains the entry. Set only in a confined walk.
    pub(crate) parent: Option<&'a Dir>,
    pub(crate) through_symlink: bool,
}

impl Entry<'_> {
    /// Prefixes the message of `error` with the entry's path.
    pub(crate) fn named(&self, error: io::Error) -> io::Error {
        io::Error::new(error.kind(), format!("`{}`: {error}", self.path.display()))
    }
}

type Found<'a> = dyn FnMut(Entry<'_>) -> io::Result<()> + 'a;

pub(crate) struct Walk<'a> {
    options: Options<'a>,
    patterns: Patterns,
    /// The subset of `patterns` that can also match non-directories.
    for_files: Patterns,
    /// Indexes of the patterns that also exclude everything below a match.
    deep: Vec<usize>,
    /// Device and inode of each ancestor directory, used to detect symlink cycles.
    ancestors: Vec<(u64, u64)>,
    /// Symlink targets under which nothing matched, with the pattern state at that point. This
    /// avoids repeated searches when all packages of a monorepo link to the same few directories.
    dead_ends: HashSet<((u64, u64), Progress)>,
    /// Number of matches and symlink cycles. A search that a cycle cut short is not a dead end,
    /// because the skipped paths may match when reached another way.
    hits: usize,
    /// Number of path visits through symlinks, counting repeat visits.
    linked: usize,
}

impl<'a> Walk<'a> {
    pub(crate) fn new(globs: &[Glob], options: Options<'a>) -> Result<Self, PatternError> {
        let (mut rows, mut for_files, mut deep) = (Vec::new(), Vec::new(), Vec::new());
        let implicit = options.implicit_descendants;
        for glob in globs {
            let first = rows.len();
            rows.push(if implicit { glob.file_pattern() } else { glob.pattern() });
            if glob.is_recursive() && !implicit {
                // Without implicit descendants, the pattern for `dir/**` matches only `dir`. Add a
                // second pattern for the entries of `dir`.
                rows.push(glob.pattern() + "/*");
            }
            if implicit || !glob.directories_only {
                for_files.extend_from_slice(&rows[first..]);
                deep.extend((first..rows.len()).filter(|_| glob.is_recursive() && glob.excludes));
            }
        }
        let patterns = Patterns::parse(&rows)?;
        let for_files =
            if for_files == rows { patterns.clone() } else { Patterns::parse(&for_files)? };
        let (ancestors, dead_ends) = Default::default();
        Ok(Self { options, patterns, for_files, deep, ancestors, dead_ends, hits: 0, linked: 0 })
    }

    /// Calls `found` for each match at or below `path`. `through_symlink` counts all of those
    /// paths towards `linked_max`.
    pub(crate) fn search(
        &mut self,
        path: &Path,
        through_symlink: bool,
        found: &mut Found<'_>,
    ) -> io::Result<()> {
        let entry = Entry { path, kind: Kind::Directory, parent: None, through_symlink };
        let Some(top) = self.options.confined_to else { return self.visit(entry, found) };
        let Some((parent, name)) = path.parent().zip(path.file_name()) else {
            return self.descend(Entry { path: Path::new(""), ..entry }, "", found);
        };
        let Ok(parent) = top.beneath(parent) else { return Ok(()) };
        let Some(kind) = parent.kind(name)? else { return Ok(()) };
        self.visit(Entry { kind, parent: Some(&parent), ..entry }, found)
    }

    fn visit(&mut self, entry: Entry<'_>, found: &mut Found<'_>) -> io::Result<()> {
        let name = to_tree_name(entry.path.as_os_str().as_bytes());
        self.linked += usize::from(entry.through_symlink);
        let max = self.options.linked_max;
        if self.linked > max {
            return Err(io::Error::other(format!(
                "followed symlinks to more than {max} paths, most recently at `/{name}`; exclude \
                 directories that link to each other, for example with `!**/node_modules/**`"
            )));
        }
        let is_directory = match (self.options.confined_to, entry.kind) {
            (Some(top), Kind::Symlink) => {
                self.options.follow_symlinks && top.beneath(entry.path).is_ok()
            }
            (Some(_), kind) => kind == Kind::Directory,
            (None, _) => match fs::metadata(Path::new("/").join(entry.path)) {
                Ok(metadata) => metadata.is_dir(),
                Err(_) => return Ok(()),
            },
        };
        let patterns = if is_directory { &self.patterns } else { &self.for_files };
        let implicit = self.options.implicit_descendants;
        let row =
            if implicit { patterns.deciding(&name) } else { patterns.deciding_below(None, &name) };
        if patterns.is_selected(row) && !(is_directory && implicit) {
            self.hits += 1;
            return found(entry);
        }
        let closed_by = row.filter(|row| implicit || self.deep.contains(row));
        if is_directory && self.patterns.may_select_below(&name, closed_by) {
            self.descend(entry, &name, found)?;
        }
        Ok(())
    }

    fn descend(&mut self, entry: Entry<'_>, name: &str, found: &mut Found<'_>) -> io::Result<()> {
        let is_symlink = entry.kind == Kind::Symlink;
        let opened = match (self.options.confined_to, entry.parent.zip(entry.path.file_name())) {
            (None, _) => Dir::open(&Path::new("/").join(entry.path)),
            (Some(_), Some((parent, name))) if !is_symlink => parent.beneath(Path::new(name)),
            (Some(top), _) => top.beneath(entry.path),
        };
        let (entries, directory) = match opened.and_then(|it| Ok((it.entries()?, it))) {
            Ok(listed) => listed,
            Err(_) if self.options.confined_to.is_none() => return Ok(()),
            Err(error) => return Err(entry.named(error)),
        };
        if self.ancestors.len() > self.options.depth_max {
            return Err(io::Error::other(format!("directory `{name}` is nested too deeply")));
        }
        let stat = nix::sys::stat::fstat(&directory)?;
        let id = (stat.st_dev, stat.st_ino);
        if self.options.follow_symlinks && self.ancestors.contains(&id) {
            self.hits += 1;
            return Ok(());
        }
        let search = is_symlink.then(|| self.patterns.progress(name)).flatten().map(|it| (id, it));
        if search.as_ref().is_some_and(|search| self.dead_ends.contains(search)) {
            return Ok(());
        }
        let (hits, parent) = (self.hits, self.options.confined_to.and(Some(directory)));
        self.ancestors.push(id);
        for (name, kind) in entries {
            let through_symlink = entry.through_symlink || kind == Kind::Symlink;
            let path = &entry.path.join(name);
            self.visit(Entry { path, kind, parent: parent.as_ref(), through_symlink }, found)?;
        }
        self.ancestors.pop();
        self.dead_ends.extend(search.filter(|_| hits == self.hits));
        Ok(())
    }
}
