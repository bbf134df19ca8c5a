//! The files that a job's steps share with the agent: scripts, the event payload, and command files
//! such as `GITHUB_ENV`.
//!
//! # Design
//!
//! - Steps may remove or replace command files. If steps run as a separate user, those files are
//!   therefore in a subdirectory that this user owns. In that subdirectory, the agent follows no
//!   symlink and removes no tree while the job runs. Scripts, the event payload and sockets stay in
//!   the agent's directory above it.
//! - Command files have new names in every step. The previous step's empty files are renamed and
//!   reused only if no process of the job is left. They are never reused if steps run as a separate
//!   user or see the machine's own paths, because another process could then have them open.
//! - A script reuses the previous script's file only if no process is left, because a shell reads
//!   its script while it runs.

use std::fs::{self, OpenOptions, Permissions};
use std::io::{self, Read, Write};
use std::os::unix::fs::{MetadataExt, OpenOptionsExt, PermissionsExt, fchown};
use std::path::{Path, PathBuf};
use std::sync::atomic::Ordering;

use nix::libc::{O_NOFOLLOW, O_NONBLOCK};
use rustix::fs::{AtFlags, FileType, Statx, StatxFlags, statx};
use steading_base::if_there;
use steading_cas::{Dir, remove_tree};

use super::{
    ACTIONS, EVENT_FILE, FILES, LOCKED, Left, SEEN_FILES, Workspace, has_attributes, is_own,
};

/// Largest file that a step may write for its job, bytes: an output may have 1 MiB,
/// and there may be many.
const FILE_BYTES_MAX: u64 = 16 << 20;

/// Shared files whose inodes the next job uses again.
const USED_AGAIN: [&str; 2] = [EVENT_FILE, "script.sh"];

/// Of the files that a step writes for its job.
const WRITTEN_MODE: u32 = 0o600;

/// Below the shared files, for steps with a user of their own: it has those that they write, and is theirs. The folder above
/// stays the agent's, which finds sockets there.
const OF_STEPS: &str = "steps";

impl Workspace {
    /// How steps call a file that the agent and they share.
    pub fn shared_file(&self, name: &str) -> PathBuf {
        self.seen.files.join(name)
    }

    /// The same folders for a step that runs beside others.
    pub fn beside(&self, index: u32) -> Self {
        let (steps, spare) = Default::default();
        Self { mark: format!("{index}-"), steps, spare, ..self.clone() }
    }

    /// Name of a shared file that belongs to the step.
    pub fn own_file(&self, name: &str) -> String {
        format!("{}{name}", self.mark)
    }

    /// Name of the step's script, which is `plain` until one has to stay.
    pub(crate) fn script_file(&self, plain: &str) -> String {
        match self.scripts.load(Ordering::Relaxed) {
            0 => self.own_file(plain),
            kept => self.own_file(&format!("after-{kept}-{plain}")),
        }
    }

    /// No later script takes the place of this step's: a shell reads its own as it goes on, and programs start theirs again.
    pub(crate) fn keep_script(&self) {
        self.scripts.fetch_add(1, Ordering::Relaxed);
    }

    /// Name of a file that the step writes for its job. Each step's has another one: what an
    /// earlier step left running does not know it.
    pub fn step_file(&self, name: &str) -> String {
        let name = self.own_file(&format!("{name}_{}", self.steps.load(Ordering::Relaxed)));
        if self.user.is_some() { format!("{OF_STEPS}/{name}") } else { name }
    }

    /// Makes the step's files, empty. As on GitHub it may remove or replace them.
    ///
    /// # Errors
    ///
    /// What the file system says.
    pub fn begin_step(&self, names: impl Iterator<Item = &'static str> + Clone) -> io::Result<()> {
        if self.user.is_some() {
            Dir::open(&self.root.join(FILES))?.make_beneath(Path::new(OF_STEPS), self.user)?;
        }
        let mut spare = std::mem::take(&mut *self.spare.lock()).into_iter();
        let make = |name| {
            let name = self.step_file(name);
            match spare.next().is_some_and(|old| self.use_again(&old, &name)) {
                true => Ok(()),
                false => self.put_shared(&name, b"", true).map(drop),
            }
        };
        // What stands in this step's way stands in no later one's.
        names.clone().try_for_each(make).inspect_err(|_| self.end_step(names))
    }

    /// Gives a file that is as it was made another name, which costs a fraction of a new one. Extended attributes go with
    /// the job: with this mode they decide nothing.
    fn use_again(&self, old: &str, name: &str) -> bool {
        let [from, to] = [old, name].map(|name| self.root.join(FILES).join(name));
        let is_as_made = |it: fs::Metadata| {
            it.is_file()
                && is_own(it.uid(), it.gid())
                && (it.len(), it.nlink(), it.mode() & 0o7777) == (0, 1, WRITTEN_MODE)
        };
        self.may_spare()
            && fs::symlink_metadata(&from).is_ok_and(is_as_made)
            && (old == name || fs::rename(from, to).is_ok())
    }

    /// Leaves these empty files of the step to the next one. Only where the job has no process any more, which could have one
    /// open. Returns whether it does.
    pub(crate) fn spare(&self, names: impl Iterator<Item = &'static str>) -> bool {
        if self.may_spare() {
            *self.spare.lock() = names.map(|name| self.step_file(name)).collect();
        }
        self.may_spare()
    }

    /// Whether nothing but the job's own processes gets at the files: an engine knows no such path. A user of its own may have
    /// passed them on, see [`Workspace::create`].
    fn may_spare(&self) -> bool {
        self.user.is_none() && self.seen.files == Path::new(SEEN_FILES)
    }

    /// The step's files were read: they go, and the next step has others.
    pub fn end_step(&self, names: impl Iterator<Item = &'static str>) {
        for name in names {
            // What stays goes with the job.
            let _ =
                self.reach(&self.step_file(name)).and_then(|(path, _open)| fs::remove_file(path));
        }
        self.steps.fetch_add(1, Ordering::Relaxed);
    }

    /// Where the agent finds a shared file: one of the steps' folder through no link, for as long as that is held open.
    fn reach(&self, name: &str) -> io::Result<(PathBuf, Option<Dir>)> {
        let files = self.root.join(FILES);
        let Ok(name) = Path::new(name).strip_prefix(OF_STEPS) else {
            return Ok((files.join(name), None));
        };
        let folder = Dir::open_itself(&files.join(OF_STEPS))?;
        Ok((folder.place().join(name), Some(folder)))
    }

    /// Makes a folder for an action, to which steps may write. Returns how they call it, too.
    ///
    /// # Errors
    ///
    /// What the file system says.
    pub fn make_action_folder(&self, inside: &Path) -> io::Result<(Dir, PathBuf)> {
        let folder = Dir::open(&self.root.join(FILES))?;
        let inside = Path::new(ACTIONS).join(self.own_file("")).join(inside);
        Ok((folder.make_beneath(&inside, self.user)?, self.seen.files.join(inside)))
    }

    /// Takes checkouts' credentials out of a job's folders that are to outlast it, and scripts, in which secrets are spelt out.
    pub(crate) fn remove_secrets(root: &Path) -> io::Result<()> {
        Self::remove_shared(root, |it| it.starts_with(super::TOKEN_FILES) || it.contains("script"))
    }

    /// Removes the shared files of such names.
    pub(crate) fn remove_shared(root: &Path, is_meant: impl Fn(&str) -> bool) -> io::Result<()> {
        let files = Dir::open_itself(&root.join(FILES))?;
        let entries = files.entries()?;
        let names = entries.iter().filter_map(|(name, _)| name.to_str());
        names.filter(|it| is_meant(it)).try_for_each(|it| files.remove(it))
    }

    /// Writes a file that the step may read, or a new one that it may write if `writable`.
    /// Returns how the step calls it.
    ///
    /// # Errors
    ///
    /// What the file system says.
    pub fn put_shared(&self, name: &str, bytes: &[u8], writable: bool) -> io::Result<PathBuf> {
        let (path, of_steps) = self.reach(name)?;
        let mode = if writable { WRITTEN_MODE } else { 0o644 };
        let mut open = OpenOptions::new();
        open.create(true)
            .create_new(writable)
            .write(true)
            .mode(mode)
            .custom_flags(O_NOFOLLOW | O_NONBLOCK);
        let mut file = match open.open(&path) {
            // A step may have put anything there.
            Err(_) if fs::symlink_metadata(&path).is_ok() => {
                // To remove a tree would keep this thread from other jobs for as long as a stranger likes.
                if of_steps.is_some() { fs::remove_file(&path) } else { remove_tree(&path) }?;
                open.open(&path)?
            }
            file => file?,
        };
        file.write_all(bytes)?;
        if writable {
            // Not by its name, which may be another file's by now.
            self.user.map(|(user, group)| fchown(&file, Some(user), Some(group))).transpose()?;
        } else {
            let meta = file.metadata()?;
            // Not before: ext4 sends a file to the disk at once that was cut to nothing and written.
            if meta.len() != bytes.len() as u64 {
                file.set_len(bytes.len() as u64)?;
            }
            // Whatever the agent's umask is.
            if meta.mode() & 0o7777 != mode {
                file.set_permissions(Permissions::from_mode(mode))?;
            }
        }
        Ok(self.shared_file(name))
    }

    /// What the run is about, as all steps may read it.
    pub(crate) fn event(&self) -> io::Result<Vec<u8>> {
        let event = if_there(fs::read(self.root.join(FILES).join(EVENT_FILE)))?;
        Ok(event.unwrap_or_else(|| b"{}".to_vec()))
    }

    /// Reads what a step left in a shared file.
    ///
    /// The step may have put anything there: no symbolic link is followed to what only the agent may read.
    ///
    /// # Errors
    ///
    /// What the file system says, and a file that is too large.
    pub fn take_shared(&self, name: &str) -> io::Result<Vec<u8>> {
        let (path, _open) = self.reach(name)?;
        let no_file = || {
            let why =
                format!("the step replaced `{name}` with something other than a regular file");
            io::Error::new(io::ErrorKind::InvalidData, why)
        };
        match if_there(fs::symlink_metadata(&path))? {
            Some(meta) if !meta.is_file() => return Err(no_file()),
            Some(meta) if meta.size() > 0 => (),
            // A step that deleted it said nothing.
            Some(_) | None => return Ok(Vec::new()),
        }
        let file =
            OpenOptions::new().read(true).custom_flags(O_NOFOLLOW | O_NONBLOCK).open(&path)?;
        // What the step left running may have replaced it since.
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

    /// Empties what the agent writes for every job, and removes all else: secrets may be in it.
    pub(super) fn forget_shared(&self, left: Left) -> io::Result<()> {
        let (spare, files) = (self.spare.lock().clone(), Dir::open(&self.root.join(FILES))?);
        // One by one: where what was left stays, the first of it ends this.
        for entry in fs::read_dir(files.path())? {
            let name = entry?.file_name();
            let path = files.path().join(&name);
            let mut used = USED_AGAIN.into_iter().chain(spare.iter().map(String::as_str));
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

/// One with a second name is another file as well, and root may have given one away, or made it one that nobody can write to.
fn can_be_used_again(about: &Statx) -> bool {
    FileType::from_raw_mode(about.stx_mode.into()).is_file()
        && about.stx_nlink == 1
        && is_own(about.stx_uid, about.stx_gid)
        && about.stx_mode & 0o200 != 0
        && !about.stx_attributes.intersects(LOCKED)
}
