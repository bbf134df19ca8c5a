//! Surveys the host for the files that make up a disposable root, and creates the masks that hide
//! its private files.
//!
//! An entry is private if other users cannot read it. Its stand-in in the mask is empty, and has the
//! same owner and mode. Package managers need the stand-ins, because they write to private files
//! such as `/var/lib/dpkg/lock` and `/etc/shadow`.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, File, Metadata, Permissions};
use std::io;
use std::os::unix::fs::{FileTypeExt as _, MetadataExt as _, PermissionsExt as _, lchown, symlink};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use nix::sys::statfs::{OVERLAYFS_SUPER_MAGIC, statfs};
use rustix::fs::{XattrFlags, setxattr};
use steading_base::if_exists;
use steading_cas::mounts_below;
use tempfile::TempDir;

use super::spec::{DisposableRoot, Ids, Layer};
use super::{cannot, in_user_namespace, sudo};

/// The directories that every disposable root has, if the host has them.
pub(crate) const SYSTEM_DIRS: [&str; 12] = [
    "/bin", "/etc", "/lib", "/lib32", "/lib64", "/libx32", "/nix", "/opt", "/sbin", "/snap",
    "/usr", "/var",
];

/// The path of the agent's binary in a disposable root.
pub(super) const PROGRAM_IN_JOB: &str = "/run/steading/stead";

/// The directories of `/usr` that get `sudo`. The second link survives the installation of the
/// `sudo` package, whose set-uid binary would not work.
const SUDO_DIRS: [&str; 2] = ["bin", "local/bin"];

/// The directory of `/etc` in which workflows allow users to run `sudo`. Its files have no effect.
const SUDOERS: &str = "sudoers.d";

/// The directory in which steps install tools without `sudo`, as on GitHub's runners, and the depth
/// of its subdirectories that are writable too.
const LOCAL: (&str, usize) = ("/usr/local", 2);

/// The directories whose private entries get stand-ins even where the kernel hides them, with the
/// depth to search.
const STATE_DIRS: [(&str, usize); 2] = [("/etc", 4), ("/var", 4)];

/// The directory below a system directory that every job replaces with its own.
const REPLACED: &str = "/var/tmp";

/// How deep devices are searched for in `/dev`, which covers `/dev/net/tun` and `/dev/dri/card0`.
const DEVICE_DEPTH: usize = 2;

/// The result of a survey. Its masks are deleted when the last clone is dropped.
#[derive(Clone, Debug, Default)]
pub(crate) struct System {
    masks: BTreeMap<PathBuf, Arc<Mask>>,
    mounted_files: Vec<PathBuf>,
    links: Vec<(PathBuf, PathBuf)>,
    devices: Vec<PathBuf>,
}

#[derive(Debug)]
struct Mask {
    /// Contains the mask as the subdirectory [`Mask::NAME`].
    dir: TempDir,
    private: BTreeSet<PathBuf>,
    is_complete: bool,
}

impl System {
    /// Surveys the system directories and the paths in `tools`, and reuses this survey's
    /// masks where they still apply. New masks are created in `scratch`. Jobs never see `hidden`.
    pub(crate) fn survey(
        &self,
        tools: &[PathBuf],
        scratch: &Path,
        hidden: &Path,
    ) -> io::Result<Self> {
        let mut system = Self { devices: devices(), ..Self::default() };
        let mut dirs = BTreeSet::from_iter(tools.iter().cloned());
        for dir in SYSTEM_DIRS.map(PathBuf::from) {
            match fs::read_link(&dir) {
                Ok(target) => {
                    dirs.extend(dir.canonicalize());
                    system.links.push((dir, target));
                }
                Err(_) => drop(dirs.insert(dir)),
            }
        }
        dirs.retain(|dir| is_reachable(dir) && dir.is_dir() && !dir.starts_with(hidden));
        let tops = dirs.clone();
        let is_below = |path: &Path| tops.iter().any(|top| path.starts_with(top) && path != top);
        dirs.retain(|dir| !is_below(dir) || dir.starts_with(REPLACED));
        // An overlay does not include the mounts below its directory, so each needs its own.
        let files = tools.iter().filter(|it| it.is_file() && is_reachable(it) && !is_below(it));
        system.mounted_files.extend(files.filter(|file| !file.starts_with(hidden)).cloned());
        let mount_points = BTreeSet::from_iter(mounts_below(Path::new("/"))?);
        for point in mount_points.iter().cloned() {
            let is_shown = !point.starts_with(hidden) && !point.starts_with(REPLACED);
            if !(is_shown && is_below(&point) && is_reachable(&point)) {
                continue;
            }
            if point.is_dir() {
                dirs.insert(point);
            } else if point.is_file() {
                system.mounted_files.push(point);
            }
        }
        for dir in dirs {
            let mask = self
                .mask_for(&dir, &mount_points, scratch, hidden)
                .map_err(cannot(format_args!("hide the private files in `{}`", dir.display())))?;
            system.masks.insert(dir, mask);
        }
        Ok(system)
    }

    pub(crate) fn root(&self, ids: Ids) -> DisposableRoot {
        let layers = self.masks.iter().map(|(path, mask)| Layer {
            path: path.clone(),
            mask: mask.dir.path().join(Mask::NAME),
            is_fully_masked: mask.is_complete,
        });
        DisposableRoot {
            ids,
            layers: layers.collect(),
            mounted_files: self.mounted_files.clone(),
            links: self.links.clone(),
            devices: self.devices.clone(),
        }
    }

    fn mask_for(
        &self,
        dir: &Path,
        mount_points: &BTreeSet<PathBuf>,
        scratch: &Path,
        hidden: &Path,
    ) -> io::Result<Arc<Mask>> {
        let known = self.masks.get(dir);
        // A container's image does not change, so it is searched only once.
        if let Some(mask) = known.filter(|mask| mask.is_complete) {
            return Ok(Arc::clone(mask));
        }
        let is_complete = statfs(dir)?.filesystem_type() == OVERLAYFS_SUPER_MAGIC;
        let state_dir = STATE_DIRS.iter().find(|(state, _)| dir.starts_with(state));
        let depth = if is_complete { usize::MAX } else { state_dir.map_or(0, |(_, depth)| *depth) };
        let mut private = BTreeSet::new();
        // Where the kernel hides private files, avoid other file systems, which may hang or fail.
        let skips = |path: &Path| !is_complete && mount_points.contains(path);
        let searched = walk(dir, depth, &skips, &mut |path, about| {
            let is_private = !is_public(about) || path == hidden;
            private.extend(is_private.then(|| path.to_owned()));
            !is_private && path != Path::new(REPLACED)
        });
        if is_complete {
            searched?;
        }
        if hidden.starts_with(dir) && !private.iter().any(|path| hidden.starts_with(path)) {
            private.insert(hidden.to_owned());
        }
        match known.filter(|mask| mask.private == private) {
            Some(mask) => Ok(Arc::clone(mask)),
            None => Mask::create(dir, private, is_complete, scratch).map(Arc::new),
        }
    }
}

impl Mask {
    const NAME: &str = "mask";

    fn create(
        layer: &Path,
        private: BTreeSet<PathBuf>,
        is_complete: bool,
        scratch: &Path,
    ) -> io::Result<Self> {
        fs::create_dir_all(scratch)?;
        let dir = tempfile::Builder::new()
            .permissions(Permissions::from_mode(0o700))
            .tempdir_in(scratch)?;
        let top = dir.path().join(Self::NAME);
        // Creates an empty copy of the host's `path` and of its parents, and returns the copy.
        let stand_in = |path: &Path| {
            let mut copy = top.clone();
            let parents = Vec::from_iter(path.ancestors().take_while(|it| it.starts_with(layer)));
            for original in parents.into_iter().rev() {
                copy = top.join(original.strip_prefix(layer).unwrap_or(original));
                create_empty(&copy, &fs::metadata(original)?)?;
            }
            io::Result::Ok(copy)
        };
        stand_in(layer)?;
        let opaque =
            if in_user_namespace() { "user.overlay.opaque" } else { "trusted.overlay.opaque" };
        for path in &private {
            // The entry may have been deleted since the search.
            if let Some(copy) = if_exists(stand_in(path))?.filter(|copy| copy.is_dir()) {
                setxattr(&copy, opaque, b"y", XattrFlags::empty())?;
            }
        }
        if layer == Path::new("/etc") && !layer.join(SUDOERS).exists() {
            create_empty(&top.join(SUDOERS), &fs::metadata(layer)?)?;
        }
        for dir in open_dirs(layer) {
            fs::set_permissions(stand_in(&dir)?, Permissions::from_mode(0o777))?;
        }
        for dir in SUDO_DIRS.map(|dir| layer.join(dir)) {
            if layer == Path::new("/usr") && dir.is_dir() && !dir.is_symlink() {
                let link = stand_in(&dir)?.join(sudo::NAME);
                if_exists(fs::remove_file(&link))?;
                symlink(PROGRAM_IN_JOB, link)?;
            }
        }
        Ok(Self { dir, private, is_complete })
    }
}

/// Lists the directories in `layer` that every user of a job may write to.
fn open_dirs(layer: &Path) -> Vec<PathBuf> {
    let (local, depth) = (Path::new(LOCAL.0), LOCAL.1);
    let mut dirs = Vec::new();
    if local.starts_with(layer) && local.is_dir() && !local.is_symlink() && is_reachable(local) {
        dirs.push(local.to_owned());
        let _ = walk(local, depth, &|_| false, &mut |path, about| {
            dirs.extend((about.is_dir() && is_public(about)).then(|| path.to_owned()));
            is_public(about)
        });
    }
    dirs
}

/// Lists the character devices that every user may read and write, except for terminals.
fn devices() -> Vec<PathBuf> {
    let mut devices = Vec::new();
    let _ = walk(Path::new("/dev"), DEVICE_DEPTH, &|_| false, &mut |path, about| {
        let is_open = about.file_type().is_char_device() && about.mode() & 0o006 == 0o006;
        devices.extend((is_open && !path.ends_with("ptmx")).then(|| path.to_owned()));
        is_public(about) && !path.ends_with("pts") && !path.ends_with("shm")
    });
    devices.sort();
    devices
}

/// Calls `visit` for the entries up to `depth` levels below `dir`, except for symlinks and those that
/// `skips` selects. Searches a subdirectory only if `visit` returns true for it. The search continues
/// after an error, and the first error is returned.
fn walk(
    dir: &Path,
    depth: usize,
    skips: &impl Fn(&Path) -> bool,
    visit: &mut impl FnMut(&Path, &Metadata) -> bool,
) -> io::Result<()> {
    let Some(depth) = depth.checked_sub(1) else { return Ok(()) };
    let mut outcome = Ok(());
    for entry in if_exists(fs::read_dir(dir))?.into_iter().flatten() {
        let (entry, mut visited) = (entry?, Ok(()));
        let path = entry.path();
        if skips(&path) {
            continue;
        }
        match if_exists(entry.metadata()) {
            Ok(Some(about)) if !about.is_symlink() && visit(&path, &about) && about.is_dir() => {
                visited = walk(&path, depth, skips, visit);
            }
            Ok(_) => (),
            Err(error) => visited = Err(error),
        }
        outcome = outcome.and(visited);
    }
    outcome
}

/// Creates an empty file or directory at `path` with the owner and mode of `original`.
fn create_empty(path: &Path, original: &Metadata) -> io::Result<()> {
    if path.exists() {
        return Ok(());
    }
    if original.is_dir() {
        fs::create_dir(path)?
    } else {
        drop(File::create(path)?)
    }
    lchown(path, Some(original.uid()), Some(original.gid()))?;
    fs::set_permissions(path, original.permissions())
}

/// Whether every user may read the file, or list and search the directory.
fn is_public(about: &Metadata) -> bool {
    let needed = if about.is_dir() { 0o005 } else { 0o004 };
    about.mode() & needed == needed
}

/// Whether every user may read `path` and search its parents.
pub(super) fn is_reachable(path: &Path) -> bool {
    let is_searchable = |dir: &Path| dir.metadata().is_ok_and(|it| it.mode() & 0o001 != 0);
    let parents = Vec::from_iter(path.ancestors().skip(1));
    parents.into_iter().rev().all(is_searchable) && path.metadata().is_ok_and(|it| is_public(&it))
}
