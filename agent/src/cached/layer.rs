//! What a command made of its workspace, told from what it was given.
//!
//! It works in a copy of its inputs. Afterwards what it left alone is taken out of that copy, for
//! its content is known; only the rest is read.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::fs::{self, File, Metadata};
use std::io;
use std::os::unix::ffi::OsStrExt as _;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

use nix::time::ClockId;
use steading_base::io_error;
use steading_cas::Store;
use steading_cas::fs::name_encoding::{to_os_name, to_tree_name};
use steading_cas::tree::{self, CaptureOptions, DEPTH_MAX, Directory, Entry, Modes, TreeError};
use steading_cas::util::threads;
use steading_model::Digest;

use super::decoys::Asked;
use super::history::clock_ns;
use super::key::Key;
use super::order::{Given, Order};
use super::unfit::MAKES_MUCH;
use super::{CachedError, listed};
use crate::util::clock::nanoseconds;

/// Files that a thread takes out at a time. Threads in one folder wait for each other.
const REMOVED_AT_ONCE: usize = 512;

/// The outputs, and what else changed.
#[derive(Debug, Default)]
pub(super) struct Made {
    pub outputs: Directory,
    /// What the store lacked of them.
    pub added: Vec<Digest>,
    /// Patterns that chose nothing, as written.
    pub unmatched: Vec<String>,
    /// Paths that were written or removed, sorted.
    pub changed: BTreeSet<String>,
    /// Repositories that are not any more where they were: the step saw only what is beside them.
    pub moved: Vec<String>,
    /// What it looked for: a repository it does not see.
    pub asked: Asked,
    /// What it opened of what it does not get: see [`crate::cached::hidden`].
    pub wanted: Option<PathBuf>,
    /// What it left outside of the workspace, and later steps would miss.
    pub beside: Option<String>,
    pub order: Order,
}

/// A copy of the inputs before the command begins.
#[derive(Debug)]
pub(super) struct Copied {
    /// The number of each folder: two that changed places look as they did before, and so do the
    /// files in them.
    folders: HashMap<String, u64>,
    /// Whether what is untouched can be taken out: times tell what was written (see
    /// [`steading_cas::file_system_fingerprint`]), and nobody else gets in who could lead this agent elsewhere.
    may_part: bool,
}

impl Copied {
    /// `closed`: only the command gets into the copy.
    pub(super) fn look_at(dir: &Path, inputs: &Directory, closed: bool) -> io::Result<Self> {
        let folders = listed::folders(inputs).into_iter().map(|path| {
            let number = fs::symlink_metadata(dir.join(to_os_name(&path)))?.ino();
            Ok((path, number))
        });
        let may_part = closed && steading_cas::file_system_fingerprint(File::open(dir)?).is_some();
        Ok(Self { folders: folders.collect::<io::Result<_>>()?, may_part })
    }
}

/// What the command left, in two parts: what it did not touch, and the folder with the rest.
#[derive(Debug)]
pub(super) struct Rest<'a> {
    dir: &'a Path,
    key: &'a Key,
    began_ns: i64,
    ended_ns: i64,
    untouched: Directory,
    changed: BTreeSet<String>,
    moved: Vec<String>,
    /// Of folders, before anything was taken out of them.
    times: BTreeMap<String, i64>,
}

impl<'a> Rest<'a> {
    /// Takes what is as it was out of `dir`. The command began at `began_ns`, later than all that
    /// was copied.
    pub(super) fn of(
        dir: &'a Path,
        key: &'a Key,
        copied: &Copied,
        began_ns: i64,
    ) -> Result<Self, CachedError> {
        let ended_ns = clock_ns(ClockId::CLOCK_REALTIME);
        let mut walk = Walk {
            key,
            copied,
            began_ns,
            found: BTreeSet::new(),
            changed: BTreeSet::new(),
            times: BTreeMap::new(),
            in_place: BTreeSet::new(),
            spent: Vec::new(),
        };
        let mut untouched =
            walk.folder(dir, &mut String::new(), 0, true).map_err(io_error("read", dir))?;
        untouched.mode = None;
        let Walk { found, mut changed, times, in_place, spent, .. } = walk;
        // Where the command forbade to remove one, it is read like the rest.
        threads::map(&spent, (threads::file_thread_count(), REMOVED_AT_ONCE), |it| {
            fs::remove_file(it).ok()
        });
        let moved = key.repositories.iter().filter(|path| !in_place.contains(*path));
        let moved = moved.cloned().collect();
        key.input_folder.visit(&mut |path, entry| {
            if !matches!(entry, Entry::Directory(_)) && !found.contains(path) {
                changed.insert(path.to_owned());
            }
        });
        Ok(Self { dir, key, began_ns, ended_ns, untouched, changed, moved, times })
    }

    /// Puts the outputs into the store, unless they are larger than this.
    pub(super) fn capture(
        self,
        store: &Store,
        bytes_max: Option<u64>,
    ) -> Result<Made, CachedError> {
        let patterns = &self.key.outputs;
        let options = CaptureOptions {
            patterns,
            modes: Modes::All,
            hash_cache: None,
            refuse: None,
            bytes_max,
        };
        let mut written =
            tree::capture(store, self.dir, &options).map_err(|error| match error {
                TreeError::SizeLimit { .. } => CachedError::Unfit(format!("{MAKES_MUCH}: {error}")),
                error => error.into(),
            })?;
        for (path, time_ns) in &mut written.times {
            if let Some(before_ns) = self.times.get(path) {
                *time_ns = *before_ns;
            }
        }
        let given = Given {
            folder: &self.key.input_folder,
            times: &self.key.input_times,
            job_ns: self.key.job_since_ns,
            since_ns: self.key.since_ns,
            began_ns: self.began_ns,
            ended_ns: self.ended_ns,
        };
        let order = Order::new(&written.times, &written.directory, &given);
        let kept = tree::select(&self.untouched, patterns);
        let (mut outputs, added) = (kept.directory, written.added);
        outputs.merge(written.directory);
        let mut unmatched = kept.unmatched;
        unmatched.retain(|pattern| written.unmatched.contains(pattern));
        let (changed, moved) = (self.changed, self.moved);
        Ok(Made { outputs, added, unmatched, changed, moved, order, ..Made::default() })
    }
}

struct Walk<'a> {
    key: &'a Key,
    copied: &'a Copied,
    began_ns: i64,
    /// Paths of all but folders.
    found: BTreeSet<String>,
    changed: BTreeSet<String>,
    times: BTreeMap<String, i64>,
    /// Folders that are the same ones as before.
    in_place: BTreeSet<String>,
    /// What is untouched, and is to be taken out.
    spent: Vec<PathBuf>,
}

impl Walk<'_> {
    /// Returns what of a folder is untouched, and need not be read. `in_place`: so are the
    /// folders above it.
    fn folder(
        &mut self,
        dir: &Path,
        path: &mut String,
        depth: usize,
        in_place: bool,
    ) -> io::Result<Directory> {
        let about = fs::symlink_metadata(dir)?;
        self.times.insert(path.clone(), modified_ns(&about));
        let in_place = in_place && self.copied.folders.get(path) == Some(&about.ino());
        if in_place {
            self.in_place.insert(path.clone());
        }
        let mode = about.mode() & 0o7777;
        let mut untouched =
            Directory { mode: (mode != 0o755).then_some(mode), ..Directory::default() };
        let listing = match fs::read_dir(dir) {
            // Who reads what is chosen of it says that there is too much, or that it is closed.
            _ if depth > DEPTH_MAX => return Ok(untouched),
            Err(error) if error.kind() == io::ErrorKind::PermissionDenied => return Ok(untouched),
            listing => listing?,
        };
        for entry in listing {
            let entry = entry?;
            let about = entry.metadata()?;
            let name = to_tree_name(entry.file_name().as_bytes()).into_owned();
            let length = path.len();
            if length > 0 {
                path.push('/');
            }
            path.push_str(&name);
            if about.is_dir() {
                let below = self.folder(&entry.path(), path, depth + 1, in_place)?;
                if !below.entries.is_empty() {
                    untouched.entries.insert(name, Entry::Directory(below));
                }
            } else if let Some(given) = self.file(&entry.path(), &about, path, in_place)? {
                untouched.entries.insert(name, given);
            }
            path.truncate(length);
        }
        Ok(untouched)
    }

    /// The input at this path, if it is untouched and may be taken out.
    fn file(
        &mut self,
        file: &Path,
        about: &Metadata,
        path: &str,
        in_place: bool,
    ) -> io::Result<Option<Entry>> {
        self.found.insert(path.to_owned());
        // Neither written nor dated anew since the command began.
        let is_dated_so = self.key.input_times.get(path) == Some(&modified_ns(about))
            && nanoseconds(about.ctime(), about.ctime_nsec()) < self.began_ns;
        let given = self.key.input_folder.get(path).filter(|_| in_place);
        let is_same = match given {
            Some(Entry::File(_)) => about.is_file() && is_dated_so,
            Some(Entry::Symlink { target }) => {
                about.is_symlink() && fs::read_link(file)?.as_os_str() == to_os_name(target)
            }
            Some(Entry::Directory(_)) | None => false,
        };
        if !is_same {
            self.changed.insert(path.to_owned());
            if self.copied.may_part && !about.is_file() && !about.is_symlink() {
                // A socket or pipe: nobody is behind it any more.
                fs::remove_file(file)?;
            }
            return Ok(None);
        }
        let is_out = self.copied.may_part && is_dated_so;
        self.spent.extend(is_out.then(|| file.to_owned()));
        Ok(given.filter(|_| is_out).cloned())
    }
}

fn modified_ns(about: &Metadata) -> i64 {
    nanoseconds(about.mtime(), about.mtime_nsec())
}
