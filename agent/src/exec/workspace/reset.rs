//! Creates a job's directories, and deletes what the slot's previous job left in them.
//!
//! Steps can write to some of the directories. The agent trusts the others, that is, it uses paths
//! through them without checking for symlinks. With a dedicated user, the trusted directories
//! belong to [`KEEPER`](crate::exec::uids::KEEPER) and not to root, because `sudo` in a pod's job
//! has the agent's own UID. Every user in the job may traverse them. The slot's directory above
//! them keeps out the host's other users.

use std::ffi::OsString;
use std::fs::{self, DirBuilder, Metadata, Permissions};
use std::io;
use std::os::unix::fs::{DirBuilderExt, MetadataExt, PermissionsExt, lchown, symlink};
use std::path::{Path, PathBuf};
use std::sync::LazyLock;

use nix::unistd::{getegid, geteuid};
use rustix::fs::{AtFlags, CWD, StatxAttributes, StatxFlags, statx};
use steading_base::if_exists;
use steading_cas::{Dir, remove_tree};

use super::Workspace;
use super::layout::{FILES, HOME, JOB_DIR, PARENTS, PRIVATE, TEMP, TOOLS, WORK};
use super::legacy_links::{self, Link, OLD_WORKSPACE};

/// Mode of most of the job's directories.
pub(super) const DIR_MODE: u32 = 0o755;

/// The tool cache is emptied when it holds more than this many tool versions.
pub(super) const TOOLS_MAX: usize = 50;

/// The attributes set by `chattr +i` and `chattr +a`, which prevent ordinary writes.
pub(super) const LOCKED: StatxAttributes =
    StatxAttributes::IMMUTABLE.union(StatxAttributes::APPEND);

/// How to handle files that the previous job left behind. Deleting them can be slow.
#[derive(Clone, Copy, Debug)]
pub(crate) enum StaleFiles {
    Delete,
    /// Fail with [`io::ErrorKind::WouldBlock`] if there are any such files.
    FailIfPresent,
}

impl StaleFiles {
    pub(super) fn remove(self, remove: impl FnOnce() -> io::Result<()>) -> io::Result<()> {
        match self {
            Self::Delete => remove(),
            Self::FailIfPresent => Err(io::ErrorKind::WouldBlock.into()),
        }
    }
}

/// A directory that steps may write to.
#[derive(Debug)]
pub(super) struct WritableDir {
    pub(super) path: PathBuf,
    pub(super) mode: u32,
    /// The entries to keep when the directory is emptied.
    pub(super) kept: Vec<OsString>,
}

impl Workspace {
    pub(super) fn reset(&self, stale: StaleFiles) -> io::Result<()> {
        self.restrict_access()?;
        for (parent, entries) in PARENTS {
            self.reset_parent(parent, entries, stale)?;
        }
        let (files, mode) =
            (self.root.join(FILES), if self.user.is_some() { 0o711 } else { 0o700 });
        match if_exists(fs::symlink_metadata(&files))? {
            Some(meta) if self.is_reusable(&files, &meta, mode) => self.clear_shared(stale)?,
            found => {
                if found.is_some() || self.user.is_some() {
                    stale.remove(|| remove_tree(&files))?;
                }
                self.create_trusted_dir(&files, mode)?;
            }
        }
        self.writable_dirs().iter().try_for_each(|dir| self.reset_dir(dir, stale))?;
        self.link_old_workspace(stale)?;
        if self.user.is_none() { self.reset_tool_cache(stale) } else { Ok(()) }
    }

    /// Empties the directories without recreating them, which is about 100 times cheaper. This is
    /// safe only if no job process has had access to them.
    pub(crate) fn empty(&self) -> io::Result<()> {
        self.clear_shared(StaleFiles::Delete)?;
        self.writable_dirs().iter().try_for_each(|dir| {
            clear_except(&Dir::open_nofollow(&dir.path)?, &dir.kept, StaleFiles::Delete).map(drop)
        })
    }

    /// Lets only the agent and the group of the steps' user reach the job's directory from the
    /// host. The slot's directory enforces this. A job directory that is not in a slot has to
    /// enforce it itself, because its parent may have other uses.
    pub(super) fn restrict_access(&self) -> io::Result<()> {
        let group = self.user.map(|(_, group)| group);
        let closed = if group.is_some() { 0o710 } else { 0o700 };
        let meta = fs::metadata(&self.root).or_else(|_| {
            DirBuilder::new().recursive(true).mode(closed).create(&self.root)?;
            fs::metadata(&self.root)
        })?;
        let slot = self.root.parent().filter(|_| self.root.ends_with(JOB_DIR));
        let slot = slot.and_then(|slot| Some((slot, fs::symlink_metadata(slot).ok()?)));
        let slot = slot.filter(|(_, meta)| meta.is_dir() && meta.mode() & 0o007 == 0);
        let Some((slot, slot_meta)) = slot else {
            return set_access(&self.root, &meta, closed, self.keeper, group);
        };
        set_access(slot, &slot_meta, closed, None, group)?;
        set_access(&self.root, &meta, DIR_MODE, self.keeper, None)
    }

    /// Lists the directories that steps may write to. A parent precedes its subdirectories.
    pub(super) fn writable_dirs(&self) -> Vec<WritableDir> {
        let name = self.name.lock().clone();
        let dir = |path: PathBuf, kept: &[&str]| {
            let kept = kept.iter().map(OsString::from).collect();
            WritableDir { path, mode: DIR_MODE, kept }
        };
        let work = self.root.join(WORK);
        let mut dirs = vec![
            dir(work.clone(), &[&name, OLD_WORKSPACE]),
            dir(work.join(&name), &[&name]),
            dir(work.join(&name).join(&name), &[]),
        ];
        let others = [TEMP, HOME].into_iter().chain(self.user.map(|_| TOOLS));
        dirs.extend(others.map(|name| dir(self.root.join(name), &[])));
        dirs.extend(PRIVATE.iter().flat_map(|(name, replaced)| self.private_dir(name, replaced)));
        dirs
    }

    /// Ensures that `dir` belongs to the steps' user, and is empty except for its kept entries.
    pub(super) fn reset_dir(&self, dir: &WritableDir, stale: StaleFiles) -> io::Result<()> {
        let WritableDir { path, mode, kept } = dir;
        match if_exists(fs::symlink_metadata(path))? {
            Some(meta) if self.clean_dirs.is_clean(path, &meta) => return Ok(()),
            Some(meta) if self.is_reusable(path, &meta, *mode) => {
                let opened = Dir::open(path)?;
                if clear_except(&opened, kept, stale)? {
                    self.clean_dirs.record(&opened, &meta);
                }
                return Ok(());
            }
            Some(_) => stale.remove(|| remove_tree(path))?,
            None => (),
        }
        DirBuilder::new().mode(*mode).create(path)?;
        // Set the mode explicitly, because the agent's umask may have restricted it.
        fs::set_permissions(path, Permissions::from_mode(*mode))?;
        self.chown_to_job_user(path)
    }

    pub(super) fn link_old_workspace(&self, stale: StaleFiles) -> io::Result<()> {
        let link = legacy_links::workspace_link(&self.name.lock());
        link.map_or(Ok(()), |link| ensure_link(&self.root.join(WORK), &link, stale))
    }

    /// Ensures that one of [`PARENTS`] exists, and has only `entries` and its legacy links.
    fn reset_parent(&self, parent: &str, entries: &[&str], stale: StaleFiles) -> io::Result<()> {
        let path: PathBuf = self.root.join(parent).components().collect();
        let meta = if_exists(fs::symlink_metadata(&path))?;
        if meta.as_ref().is_some_and(|meta| self.clean_dirs.is_clean(&path, meta)) {
            return Ok(());
        }
        match &meta {
            _ if parent.is_empty() => (),
            Some(meta) if meta.is_dir() => set_access(&path, meta, DIR_MODE, self.keeper, None)?,
            Some(_) => {
                stale.remove(|| remove_tree(&path))?;
                self.create_trusted_dir(&path, DIR_MODE)?;
            }
            None => self.create_trusted_dir(&path, DIR_MODE)?,
        }
        let links = legacy_links::links_in(parent, self.user.is_some());
        let kept = entries.iter().map(OsString::from).chain(links.iter().map(|it| it.0.clone()));
        let opened = Dir::open(&path)?;
        clear_except(&opened, &Vec::from_iter(kept), stale)?;
        links.iter().try_for_each(|link| ensure_link(&path, link, stale))?;
        // If anything was changed above, the recorded change time is outdated and never matches.
        if let Some(meta) = meta {
            self.clean_dirs.record(&opened, &meta);
        }
        Ok(())
    }

    fn create_trusted_dir(&self, path: &Path, mode: u32) -> io::Result<()> {
        DirBuilder::new().mode(mode).create(path)?;
        set_access(path, &fs::symlink_metadata(path)?, mode, self.keeper, None)
    }

    /// Repairs the tool cache of a slot whose jobs share it, and empties the cache if it is full.
    fn reset_tool_cache(&self, stale: StaleFiles) -> io::Result<()> {
        let tools = &self.root.join(TOOLS);
        match fs::symlink_metadata(tools) {
            // A symlink points to a user's own tools, which the agent must not delete.
            Ok(meta) if meta.is_symlink() && tools.is_dir() => return Ok(()),
            Ok(meta) if !meta.is_dir() => {
                fs::remove_file(tools).and_then(|()| fs::create_dir(tools))?
            }
            Ok(meta) if meta.mode() & 0o700 != 0o700 => {
                fs::set_permissions(tools, Permissions::from_mode(meta.mode() | 0o700))?;
            }
            Ok(_) => (),
            Err(_) => DirBuilder::new().recursive(true).create(tools)?,
        }
        if exceeds_tool_limit(tools) {
            stale.remove(|| Dir::open_nofollow(tools)?.clear())?;
        }
        Ok(())
    }

    /// Returns the private directory `name`, which replaces a directory of the machine such as
    /// `/tmp`.
    ///
    /// If the job's directory lies under `replaced`, it is mounted inside the private directory.
    /// The directories leading to that mount point are then returned too, so that they do not count
    /// as files that the job left behind.
    fn private_dir(&self, name: &str, replaced: &str) -> Vec<WritableDir> {
        let to_mount = self.root.strip_prefix(replaced).ok().filter(|_| self.user.is_none());
        let (mut dirs, mut path, mut mode) = (Vec::new(), self.root.join(name), 0o1777);
        for next in to_mount.into_iter().flatten() {
            dirs.push(WritableDir { path: path.clone(), mode, kept: vec![next.to_owned()] });
            (path, mode) = (path.join(next), 0o711);
        }
        dirs.push(WritableDir { path, mode, kept: Vec::new() });
        dirs
    }

    /// Whether the directory's owner, mode and attributes are unchanged, so that it can be reused.
    fn is_reusable(&self, path: &Path, meta: &Metadata, mode: u32) -> bool {
        // Check the owner, because the directory may have been given to a container's user.
        let is_same =
            is_own(meta.uid(), meta.gid()) && meta.is_dir() && meta.mode() & 0o7777 == mode;
        self.user.is_none() && is_same && !has_attributes(path) && !is_locked(path)
    }
}

/// Whether these are the effective UID and GID of this process.
pub(super) fn is_own(user: u32, group: u32) -> bool {
    static OWN: LazyLock<(u32, u32)> = LazyLock::new(|| (geteuid().as_raw(), getegid().as_raw()));
    (user, group) == *OWN
}

/// Whether the path has extended attributes other than security labels. For example, `setfacl -d`
/// sets one that affects the mode of every new file.
pub(super) fn has_attributes(path: &Path) -> bool {
    let mut names = [0; 256];
    match rustix::fs::llistxattr(path, &mut names[..]) {
        Ok(length) => names[..length]
            .split(|byte| *byte == 0)
            .any(|name| !name.is_empty() && !name.starts_with(b"security.")),
        Err(errno) => errno != rustix::io::Errno::OPNOTSUPP,
    }
}

/// Changes a trusted directory's mode, owner and group, where they differ from `meta`.
fn set_access(
    path: &Path,
    meta: &Metadata,
    mode: u32,
    owner: Option<u32>,
    group: Option<u32>,
) -> io::Result<()> {
    if owner.is_some_and(|it| it != meta.uid()) || group.is_some_and(|it| it != meta.gid()) {
        lchown(path, owner, group)?;
    }
    if meta.mode() & 0o7777 != mode {
        fs::set_permissions(path, Permissions::from_mode(mode))?;
    }
    Ok(())
}

/// Deletes the entries of `dir` other than `kept`. Returns true if there were none.
fn clear_except(dir: &Dir, kept: &[OsString], stale: StaleFiles) -> io::Result<bool> {
    // With at most one kept entry, a large directory is checked faster and deleted in parallel.
    let only = match kept {
        [] => Some(""),
        [name] => name.to_str(),
        _ => None,
    };
    match only {
        Some(name) if dir.has_only(name) => return Ok(true),
        Some(name) => return stale.remove(|| dir.clear_except(name)).map(|()| false),
        None => (),
    }
    let mut was_clean = true;
    for entry in fs::read_dir(dir.path())? {
        let entry = entry?;
        if !kept.contains(&entry.file_name()) {
            stale.remove(|| remove_tree(&entry.path()))?;
            was_clean = false;
        }
    }
    Ok(was_clean)
}

fn ensure_link(dir: &Path, (name, target): &Link, stale: StaleFiles) -> io::Result<()> {
    let path = dir.join(name);
    match fs::read_link(&path) {
        Ok(found) if found == *target => return Ok(()),
        Err(error) if error.kind() == io::ErrorKind::NotFound => (),
        _ => stale.remove(|| remove_tree(&path))?,
    }
    symlink(target, path)
}

fn is_locked(path: &Path) -> bool {
    let about = statx(CWD, path, AtFlags::SYMLINK_NOFOLLOW, StatxFlags::empty());
    about.is_ok_and(|it| it.stx_attributes.intersects(LOCKED))
}

/// Whether the tool cache holds more tool versions than the limit.
fn exceeds_tool_limit(tools: &Path) -> bool {
    let entries = |dir: &Path| fs::read_dir(dir).into_iter().flatten().flatten();
    entries(tools).flat_map(|tool| entries(&tool.path())).count() > TOOLS_MAX
}
