//! A list of the mounts, directories, links and files of a job's root, and its installation.

use std::fs::{self, DirBuilder, File, Permissions};
use std::io::{self, Write as _};
use std::os::fd::OwnedFd;
use std::os::unix::fs::{
    DirBuilderExt as _, MetadataExt as _, PermissionsExt as _, lchown, symlink,
};
use std::path::{Path, PathBuf};
use std::time::SystemTime;

use rustix::fs::{FileType, fstat};
use steading_base::if_exists;

use super::mounts;
use crate::exec::isolation::cannot;
use crate::exec::isolation::spec::{Overlay, Spec};

/// What appears at one path of the job's root.
#[derive(Debug)]
pub(super) enum Entry {
    Mount(OwnedFd),
    ReadOnlyMount(OwnedFd),
    /// A directory with this mode.
    Dir(u32),
    Link(PathBuf),
    /// A file with these contents. An existing regular file keeps its owner and mode.
    File(String),
}

/// The contents of a job's root. All sources are opened while the host's files are reachable. All
/// targets are resolved only in the new root, so that no symlink can lead back to the host.
#[derive(Debug)]
pub(super) struct Plan {
    /// The directory for the job's layers.
    pub(super) dir: PathBuf,
    /// The UID and GID of new directories and files. `None` keeps this process's.
    owner: Option<u32>,
    entries: Vec<(PathBuf, Entry)>,
    overlays: Vec<Overlay>,
}

impl Plan {
    pub(super) fn new(spec: &Spec, owner: Option<u32>) -> Self {
        Self { dir: spec.dir.clone(), owner, entries: Vec::new(), overlays: Vec::new() }
    }

    /// Adds an entry. Of two mounts at the same path, the later one is on top.
    pub(super) fn add(&mut self, target: impl Into<PathBuf>, entry: Entry) {
        self.entries.push((target.into(), entry));
    }

    /// Adds an overlay of the directories in `lower` at `target`, with a new upper directory.
    pub(super) fn add_overlay(&mut self, target: &Path, lower: &[&Path]) -> io::Result<()> {
        let number = self.entries.len();
        let [upper, work] = ["upper", "work"].map(|name| self.dir.join(format!("{name}-{number}")));
        for dir in [&upper, &work] {
            DirBuilder::new().recursive(true).create(dir)?;
        }
        // The overlay's root has the attributes of the upper directory.
        if let Some(top) = lower.first().map(fs::metadata).transpose()? {
            // This fails in a user namespace that lacks the owner.
            let _ = lchown(&upper, Some(top.uid()), Some(top.gid()));
            fs::set_permissions(&upper, top.permissions())?;
        }
        let overlay = mounts::overlay(lower, Some([&upper, &work]))
            .map_err(cannot(format_args!("make a copy of `{}`", target.display())))?;
        self.add(target, Entry::Mount(overlay));
        self.overlays.push(Overlay { path: target.to_owned(), changes: upper });
        Ok(())
    }

    /// Whether `path` lies in one of the overlays.
    pub(super) fn is_in_overlay(&self, path: &Path) -> bool {
        self.overlays.iter().any(|overlay| path.starts_with(&overlay.path))
    }

    /// Makes `root` the root of this mount namespace, and creates the entries in it.
    pub(super) fn install(mut self, root: OwnedFd) -> io::Result<Vec<Overlay>> {
        let mount_point = self.dir.join("new-root");
        fs::create_dir(&mount_point)?;
        mounts::attach(root, &mount_point)?;
        mounts::pivot(&mount_point)?;
        // Parents come first. The sort is stable, so entries at the same path keep their order.
        self.entries.sort_by_key(|(target, _)| target.components().count());
        for (target, entry) in &self.entries {
            self.create(target, entry)
                .map_err(cannot(format_args!("set up `{}` in the job's root", target.display())))?;
        }
        Ok(self.overlays)
    }

    fn create(&self, target: &Path, entry: &Entry) -> io::Result<()> {
        let existing = if_exists(fs::symlink_metadata(target))?;
        if existing.is_none() {
            self.create_dirs(target.parent().unwrap_or(target))?;
        }
        match entry {
            Entry::Mount(mount) | Entry::ReadOnlyMount(mount) => {
                let is_dir = FileType::from_raw_mode(fstat(mount)?.st_mode).is_dir();
                // A directory cannot be mounted over a symlink.
                let target = &if is_dir { self.resolve_dir(target)? } else { target.to_owned() };
                if existing.is_none() && !is_dir {
                    File::create(target)?;
                }
                mounts::attach(mount, target)?;
                if matches!(entry, Entry::ReadOnlyMount(_)) {
                    mounts::make_read_only(target)?;
                }
                Ok(())
            }
            Entry::Dir(mode) => {
                self.create_dirs(target)?;
                fs::set_permissions(target, Permissions::from_mode(*mode))
            }
            Entry::Link(to) => {
                if_exists(fs::remove_file(target))?;
                symlink(to, target)?;
                self.give_away(target)
            }
            Entry::File(contents) => {
                let is_new = existing.is_none_or(|it| !it.is_file());
                if is_new {
                    if_exists(fs::remove_file(target))?;
                }
                let mut file = File::create(target)?;
                file.write_all(contents.as_bytes())?;
                // The time tells these files from those that the job changes.
                file.set_modified(SystemTime::UNIX_EPOCH)?;
                if is_new { self.give_away(target) } else { Ok(()) }
            }
        }
    }

    /// Creates the directory at `path` if necessary, and returns its path without symlinks.
    fn resolve_dir(&self, path: &Path) -> io::Result<PathBuf> {
        self.create_dirs(path)?;
        if path.is_symlink() { path.canonicalize() } else { Ok(path.to_owned()) }
    }

    /// Creates a directory and its parents. For a dangling symlink, it creates the link's target.
    fn create_dirs(&self, path: &Path) -> io::Result<()> {
        if if_exists(fs::metadata(path))?.is_some() {
            return Ok(());
        }
        let parent = path.parent().unwrap_or(path);
        if let Ok(target) = fs::read_link(path) {
            return self.create_dirs(&parent.join(target));
        }
        self.create_dirs(parent)?;
        DirBuilder::new().recursive(true).mode(0o755).create(path)?;
        self.give_away(path)
    }

    fn give_away(&self, path: &Path) -> io::Result<()> {
        self.owner.map_or(Ok(()), |id| lchown(path, Some(id), Some(id)))
    }
}
