//! The files that a job's steps share with the agent: scripts, the event payload, and command files
//! such as `GITHUB_ENV`.
//!
//! # Design
//!
//! - Steps may remove or replace command files. If steps run as a dedicated user, those files are
//!   therefore in a subdirectory that this user owns. While the job runs, the agent follows no
//!   symlink there and deletes nothing recursively. Scripts, the event payload and sockets stay in
//!   the parent directory, which steps cannot modify even with `sudo`.
//! - Command files have new names in every step. The previous step's empty files are renamed and
//!   reused only if the job has no running process. They are never reused if steps run as a
//!   dedicated user or see the files at their host paths, because a process outside the job could
//!   then have them open.
//! - A script overwrites the previous script's file only if the job has no running process, because
//!   a shell keeps reading its script during execution.

use std::fs::{self, OpenOptions, Permissions};
use std::io::{self, Read, Write};
use std::os::unix::fs::{MetadataExt, OpenOptionsExt, PermissionsExt, fchown};
use std::path::{Path, PathBuf};
use std::sync::atomic::Ordering;

use nix::libc::{O_NOFOLLOW, O_NONBLOCK};
use rustix::fs::{AtFlags, FileType, Statx, StatxFlags, statx};
use steading_base::if_exists;
use steading_cas::{Dir, remove_tree};

use super::layout::{ACTIONS, FILES};
use super::reset::{LOCKED, StaleFiles, has_attributes, is_own};
use super::{EVENT_FILE, Workspace};

/// Maximum size of a command file, in bytes. A file can hold many outputs of up to 1 MiB each.
const FILE_BYTES_MAX: u64 = 16 << 20;

/// Shared files whose inodes the next job reuses.
const REUSED_FILES: [&str; 2] = [EVENT_FILE, "script.sh"];

/// Mode of command files.
const COMMAND_FILE_MODE: u32 = 0o600;

/// The subdirectory for command files if steps run as a dedicated user, who owns it. Its parent
/// stays read-only for steps, because the agent's sockets are there.
const STEPS_DIR: &str = "steps";

impl Workspace {
    /// Returns the path of a shared file as steps see it.
    pub fn shared_file(&self, name: &str) -> PathBuf {
        self.step_paths.files.join(name)
    }

    /// Returns a handle to the same directories, with separate file names, for a step that runs
    /// concurrently with others.
    pub fn for_concurrent_step(&self, index: u32) -> Self {
        let (steps, spare) = Default::default();
        Self { file_prefix: format!("{index}-"), steps, spare, ..self.clone() }
    }

    /// Returns `name` with this step's prefix.
    pub fn own_file(&self, name: &str) -> String {
        format!("{}{name}", self.file_prefix)
    }

    /// Returns the file name for the step's script. The name is `plain` unless an earlier script
    /// had to be preserved.
    pub(crate) fn script_file(&self, plain: &str) -> String {
        match self.scripts.load(Ordering::Relaxed) {
            0 => self.own_file(plain),
            kept => self.own_file(&format!("after-{kept}-{plain}")),
        }
    }

    /// Keeps later scripts from overwriting this step's script. A background shell may still be
    /// reading it, or a program may re-execute it.
    pub(crate) fn keep_script(&self) {
        self.scripts.fetch_add(1, Ordering::Relaxed);
    }

    /// Returns the name of one of the step's command files. The name differs for each step, so that
    /// background processes of earlier steps do not know it.
    pub fn step_file(&self, name: &str) -> String {
        let name = self.own_file(&format!("{name}_{}", self.steps.load(Ordering::Relaxed)));
        if self.user.is_some() { format!("{STEPS_DIR}/{name}") } else { name }
    }

    /// Creates the step's empty command files. As on GitHub, the step may delete or replace them.
    ///
    /// # Errors
    ///
    /// A file cannot be created.
    pub fn begin_step(&self, names: impl Iterator<Item = &'static str> + Clone) -> io::Result<()> {
        if self.user.is_some() {
            Dir::open(&self.root.join(FILES))?.make_beneath(Path::new(STEPS_DIR), self.user)?;
        }
        let mut spare = std::mem::take(&mut *self.spare.lock()).into_iter();
        let make = |name| {
            let name = self.step_file(name);
            match spare.next().is_some_and(|old| self.reuse_file(&old, &name)) {
                true => Ok(()),
                false => self.put_shared(&name, b"", true).map(drop),
            }
        };
        // After a failure, move on to new names, so that the same obstacle does not block later
        // steps.
        names.clone().try_for_each(make).inspect_err(|_| self.end_step(names))
    }

    /// Reuses an earlier step's unmodified command file by renaming it, which is much cheaper than
    /// creating a file. Extended attributes are not checked, because they have no effect on a file
    /// with mode 0600 and are removed with the job.
    fn reuse_file(&self, old: &str, name: &str) -> bool {
        let [from, to] = [old, name].map(|name| self.root.join(FILES).join(name));
        let is_as_made = |it: fs::Metadata| {
            it.is_file()
                && is_own(it.uid(), it.gid())
                && (it.len(), it.nlink(), it.mode() & 0o7777) == (0, 1, COMMAND_FILE_MODE)
        };
        self.may_spare()
            && fs::symlink_metadata(&from).is_ok_and(is_as_made)
            && (old == name || fs::rename(from, to).is_ok())
    }

    /// Keeps the step's empty command files for the next step. Returns false if reuse is not
    /// allowed. Call this only if the job has no running process that could have a file open.
    pub(crate) fn spare(&self, names: impl Iterator<Item = &'static str>) -> bool {
        if self.may_spare() {
            *self.spare.lock() = names.map(|name| self.step_file(name)).collect();
        }
        self.may_spare()
    }

    /// Whether command files may be reused, because no process outside the job can have them open.
    /// That requires two conditions:
    ///
    /// - Steps see the files at the fixed path, which exists only in the job's mount namespace, so
    ///   a container engine cannot open them.
    /// - Steps do not run as a dedicated user, whose processes may have passed open descriptors on
    ///   (see [`Workspace::create`]).
    fn may_spare(&self) -> bool {
        self.user.is_none() && self.has_constant_paths()
    }

    /// Deletes the step's command files after they have been read, and moves on to new names.
    pub fn end_step(&self, names: impl Iterator<Item = &'static str>) {
        for name in names {
            // Ignore errors. Remaining files are deleted at the end of the job.
            let _ = self
                .resolve_shared(&self.step_file(name))
                .and_then(|(path, _open)| fs::remove_file(path));
        }
        self.steps.fetch_add(1, Ordering::Relaxed);
    }

    /// Returns the agent's path of a shared file. For a file in the steps' subdirectory, the path
    /// follows no symlink and is valid while the returned handle is open.
    fn resolve_shared(&self, name: &str) -> io::Result<(PathBuf, Option<Dir>)> {
        let files = self.root.join(FILES);
        let Ok(name) = Path::new(name).strip_prefix(STEPS_DIR) else {
            return Ok((files.join(name), None));
        };
        let folder = Dir::open_nofollow(&files.join(STEPS_DIR))?;
        Ok((folder.fd_path().join(name), Some(folder)))
    }

    /// Creates a directory for an action, writable by steps. Returns the directory and its path as
    /// steps see it.
    ///
    /// # Errors
    ///
    /// The directory cannot be created.
    pub fn create_action_dir(&self, inside: &Path) -> io::Result<(Dir, PathBuf)> {
        // Confine the path to the actions' directory. Steps can create symlinks there, which must
        // not lead to the other shared files.
        let actions =
            Dir::open(&self.root.join(FILES))?.make_beneath(ACTIONS.as_ref(), self.user)?;
        let inside = Path::new(&self.own_file("")).join(inside);
        let seen = self.step_paths.files.join(ACTIONS).join(&inside);
        Ok((actions.make_beneath(&inside, self.user)?, seen))
    }

    /// Deletes checkout credentials and scripts, which can contain secrets, from directories that
    /// are preserved after their job.
    pub(crate) fn remove_secrets(root: &Path) -> io::Result<()> {
        Self::remove_shared(root, |it| it.starts_with(super::TOKEN_FILES) || it.contains("script"))
    }

    /// Deletes the shared files whose names match `is_meant`.
    pub(crate) fn remove_shared(root: &Path, is_meant: impl Fn(&str) -> bool) -> io::Result<()> {
        let files = Dir::open_nofollow(&root.join(FILES))?;
        let entries = files.entries()?;
        let names = entries.iter().filter_map(|(name, _)| name.to_str());
        names.filter(|it| is_meant(it)).try_for_each(|it| files.remove(it))
    }

    /// Writes a shared file, and returns its path as steps see it. With `writable`, the file is
    /// newly created and the step may modify it.
    ///
    /// # Errors
    ///
    /// The file cannot be written.
    pub fn put_shared(&self, name: &str, bytes: &[u8], writable: bool) -> io::Result<PathBuf> {
        let (path, of_steps) = self.resolve_shared(name)?;
        let mode = if writable { COMMAND_FILE_MODE } else { 0o644 };
        let mut open = OpenOptions::new();
        open.create(true)
            .create_new(writable)
            .write(true)
            .mode(mode)
            .custom_flags(O_NOFOLLOW | O_NONBLOCK);
        let mut file = match open.open(&path) {
            // A step may have put something else at this path, so delete it and retry.
            Err(_) if fs::symlink_metadata(&path).is_ok() => {
                // Never delete recursively in the steps' subdirectory. An untrusted job could keep
                // the deletion running, and block this thread, indefinitely.
                if of_steps.is_some() { fs::remove_file(&path) } else { remove_tree(&path) }?;
                open.open(&path)?
            }
            file => file?,
        };
        file.write_all(bytes)?;
        if writable {
            // Use the descriptor, because the name may refer to another file by now.
            self.user.map(|(user, group)| fchown(&file, Some(user), Some(group))).transpose()?;
        } else {
            let meta = file.metadata()?;
            if self.keeper.is_some_and(|keeper| keeper != meta.uid()) {
                fchown(&file, self.keeper, None)?;
            }
            // Truncate after writing. ext4 immediately flushes a file that was truncated to zero
            // and then rewritten.
            if meta.len() != bytes.len() as u64 {
                file.set_len(bytes.len() as u64)?;
            }
            // Set the mode explicitly, because the agent's umask may have restricted it.
            if meta.mode() & 0o7777 != mode {
                file.set_permissions(Permissions::from_mode(mode))?;
            }
        }
        Ok(self.shared_file(name))
    }

    /// Returns the run's event payload, or `{}` if there is none.
    pub(crate) fn event(&self) -> io::Result<Vec<u8>> {
        let event = if_exists(fs::read(self.root.join(FILES).join(EVENT_FILE)))?;
        Ok(event.unwrap_or_else(|| b"{}".to_vec()))
    }

    /// Reads a shared file that a step has written.
    ///
    /// Symlinks are not followed, because a step could point one at a file that only the agent may
    /// read.
    ///
    /// # Errors
    ///
    /// The file cannot be read, is not a regular file, or is too large.
    pub fn take_shared(&self, name: &str) -> io::Result<Vec<u8>> {
        let (path, _open) = self.resolve_shared(name)?;
        let no_file = || {
            let why =
                format!("the step replaced `{name}` with something other than a regular file");
            io::Error::new(io::ErrorKind::InvalidData, why)
        };
        match if_exists(fs::symlink_metadata(&path))? {
            Some(meta) if !meta.is_file() => return Err(no_file()),
            Some(meta) if meta.size() > 0 => (),
            // A deleted file counts as empty.
            Some(_) | None => return Ok(Vec::new()),
        }
        let file =
            OpenOptions::new().read(true).custom_flags(O_NOFOLLOW | O_NONBLOCK).open(&path)?;
        // Check again, because a background process may have replaced the file in the meantime.
        let meta = file.metadata()?;
        if !meta.is_file() {
            return Err(no_file());
        }
        let len = meta.size();
        if len > FILE_BYTES_MAX {
            return Err(io::Error::new(
                io::ErrorKind::FileTooLarge,
                format!("the file is too large: {len} bytes, the limit is {FILE_BYTES_MAX}"),
            ));
        }
        let mut bytes = Vec::with_capacity(len as usize);
        file.take(FILE_BYTES_MAX).read_to_end(&mut bytes)?;
        Ok(bytes)
    }

    /// Truncates the reusable shared files and deletes all others, because they may contain
    /// secrets.
    pub(super) fn clear_shared(&self, left: StaleFiles) -> io::Result<()> {
        let (spare, files) = (self.spare.lock().clone(), Dir::open(&self.root.join(FILES))?);
        // Iterate lazily, so that `StaleFiles::FailIfPresent` fails at the first stale file.
        for entry in fs::read_dir(files.path())? {
            let name = entry?.file_name();
            let path = files.path().join(&name);
            let mut used = REUSED_FILES.into_iter().chain(spare.iter().map(String::as_str));
            let about = || statx(&files, &name, AtFlags::SYMLINK_NOFOLLOW, StatxFlags::BASIC_STATS);
            if used.any(|used| name == used)
                && let Some(about) = about().ok().filter(can_be_used_again)
                && !has_attributes(&path)
            {
                if about.stx_size > 0 {
                    let mut open = OpenOptions::new();
                    open.write(true).truncate(true).custom_flags(O_NOFOLLOW).open(&path)?;
                }
            } else {
                left.remove(|| remove_tree(&path))?;
            }
        }
        Ok(())
    }
}

/// Whether the file is safe to reuse. It must have no other hard link, and root must not have
/// changed its owner or made it unwritable.
fn can_be_used_again(about: &Statx) -> bool {
    FileType::from_raw_mode(about.stx_mode.into()).is_file()
        && about.stx_nlink == 1
        && is_own(about.stx_uid, about.stx_gid)
        && about.stx_mode & 0o200 != 0
        && !about.stx_attributes.intersects(LOCKED)
}
