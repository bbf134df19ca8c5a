//! The folders of one job. Made for it, and removed with all that it left.

mod cleared;
mod contained;
mod folders;
mod person;
mod shared;

use std::env;
use std::fs::{self, DirBuilder, Permissions};
use std::io;
use std::os::unix::fs::{DirBuilderExt, MetadataExt, PermissionsExt, chown, lchown};
use std::path::{Path, PathBuf};
use std::sync::atomic::AtomicU32;
use std::sync::{Arc, LazyLock};

use nix::unistd::{getegid, geteuid};
use parking_lot::Mutex;
use rustix::fs::{AtFlags, CWD, StatxAttributes, StatxFlags, statx};
use steading_base::if_there;
use steading_cas::{Dir, remove_tree};

use cleared::Cleared;
pub(crate) use folders::leaves_workspace;
pub(crate) use person::RUSTUP_SETTINGS;

pub(crate) use contained::HOME_OF_IMAGES;

use crate::sandbox;
use crate::view::{Home, View};

/// What the run is about, among the files that a job shares with the agent.
pub(crate) const EVENT_FILE: &str = "event.json";

/// Of the folders that steps may write to.
const FOLDER_MODE: u32 = 0o755;

/// The folders of one job. Steps may see them elsewhere than the agent does: [`Workspace::seen`]
/// says how steps call them, [`Workspace::outside`] where the agent finds what a step calls so.
#[derive(Clone, Debug)]
pub struct Workspace {
    root: PathBuf,
    /// Whom everything but `root` and `c` belongs to; none: the agent's own user.
    user: Option<(u32, u32)>,
    /// HOME is the job's own.
    has_home: bool,
    /// The steps run in a container.
    is_contained: bool,
    seen: Seen,
    /// As in [`View::folders`].
    shown: Vec<(PathBuf, PathBuf)>,
    /// How many steps have had files to write for their job.
    steps: Arc<AtomicU32>,
    /// How many scripts stay as they are, for what their steps left running.
    scripts: Arc<AtomicU32>,
    /// Files of an earlier step that nobody has open, for the next one to have under its own names.
    spare: Arc<Mutex<Vec<String>>>,
    /// Of all jobs that follow each other here.
    cleared: Arc<Cleared>,
    /// Begins the names of files that another step may have at the same time.
    mark: String,
}

/// How the steps of a job call its folders.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Seen {
    /// GITHUB_WORKSPACE.
    pub workspace: PathBuf,
    /// RUNNER_TEMP.
    pub temp: PathBuf,
    /// HOME, where it is the job's own.
    pub home: PathBuf,
    /// Where the files are that steps and agent share: scripts, the event, GITHUB_ENV.
    pub files: PathBuf,
    /// RUNNER_TOOL_CACHE.
    pub tools: PathBuf,
}

/// What becomes of the files that a job left, which may take long to remove.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Left {
    Goes,
    /// If there are any, that is [`io::ErrorKind::WouldBlock`].
    Stays,
}

impl Left {
    fn remove(self, remove: impl FnOnce() -> io::Result<()>) -> io::Result<()> {
        match self {
            Self::Goes => remove(),
            Self::Stays => Err(io::ErrorKind::WouldBlock.into()),
        }
    }
}

/// Names of the folders in the job's own. The workspace is in one that is the steps' too, so that
/// they can remove it and make it again.
const ABOVE: &str = "w";
const NAME: &str = "w";
const DIR: &str = "w/w";
const TEMP: &str = "t";
const HOME: &str = "h";
const FILES: &str = "c";
/// Of actions, which steps may change.
const ACTIONS: &str = "_actions";
/// Stays for the next job of the slot, where steps run as the agent's own user.
const TOOLS: &str = "tools";
/// Beyond so many versions of them, all go.
const TOOLS_MAX: usize = 50;
/// What a job with a home of its own has instead of the machine's, and where.
const PRIVATE: [(&str, &str); 2] = [("tmp", "/tmp"), ("vartmp", "/var/tmp")];

const PROGRAMS: [&str; 2] = [".local/bin", ".cargo/bin"];

/// The constant places, the same in every job on every machine.
const SEEN_DIR: &str = sandbox::WORKSPACE;
/// A mount itself cannot be removed, what is in it can.
pub(crate) const SEEN_ABOVE: &str = "/runner/work";
pub(crate) const SEEN_TEMP: &str = "/runner/temp";
const SEEN_HOME: &str = sandbox::HOME;
const SEEN_FILES: &str = "/runner/files";
pub(crate) const SEEN_TOOLS: &str = "/runner/tools";

/// How the names of those shared files begin that hold a checkout's token.
pub(crate) const TOKEN_FILES: &str = "git-credentials-";

impl Workspace {
    /// Makes the folders under `root`, and removes what an earlier job left in them.
    ///
    /// Where steps run as the agent's own user, folders are used again: ext4 looks for an
    /// inode that was not freed within seconds, so a fresh set for each of many short jobs
    /// costs more than the jobs. A user of its own gets everything fresh: an earlier job may
    /// have passed an open folder on to somebody else, or put rights on it that its mode does
    /// not show.
    ///
    /// # Errors
    ///
    /// What the file system says.
    pub fn create(root: PathBuf, user: Option<(u32, u32)>) -> io::Result<Self> {
        // Also over the folders themselves: what is in it is not the job's.
        steading_cas::detach_below(&root)?;
        let workspace = Self::of(root, user);
        workspace.renew(Left::Goes).map(|()| workspace)
    }

    /// The same behind a job that had these with mounts of its own: what it mounted is not here.
    pub(crate) fn create_again(&self, left: Left) -> io::Result<Self> {
        let (spare, cleared) = (Arc::clone(&self.spare), Arc::clone(&self.cleared));
        let workspace = Self { spare, cleared, ..Self::of(self.root.clone(), self.user) };
        workspace.renew(left).map(|()| workspace)
    }

    fn of(root: PathBuf, user: Option<(u32, u32)>) -> Self {
        let seen = Seen {
            workspace: root.join(DIR),
            temp: root.join(TEMP),
            home: root.join(HOME),
            files: root.join(FILES),
            tools: root.join(TOOLS),
        };
        let (has_home, is_contained) = (user.is_some(), false);
        let (shown, steps, scripts, spare, cleared, mark) = Default::default();
        Self {
            root,
            user,
            has_home,
            is_contained,
            seen,
            shown,
            steps,
            scripts,
            spare,
            cleared,
            mark,
        }
    }

    /// Removes what the job left; the folders stay for the next one.
    ///
    /// # Errors
    ///
    /// What the file system says.
    pub fn clear(&self) -> io::Result<()> {
        steading_cas::detach_below(&self.root)?;
        self.renew(Left::Goes)
    }

    fn renew(&self, left: Left) -> io::Result<()> {
        // The user of the steps may pass through `root` and `c`, not change what is in
        // them. Nobody else gets in, whatever the job opens up below.
        let (mode, inner) = if self.user.is_some() { (0o710, 0o711) } else { (0o700, 0o700) };
        let files = self.root.join(FILES);
        let is_changed = |it: fs::Metadata| it.is_dir() && !self.is_ours(&files, &it, inner);
        if self.user.is_some() || fs::symlink_metadata(&files).is_ok_and(is_changed) {
            left.remove(|| remove_tree(&files))?;
        }
        for (folder, mode) in [(&self.root, mode), (&files, inner)] {
            let is_so = |it: fs::Metadata| it.is_dir() && it.mode() & 0o7777 == mode;
            if !fs::symlink_metadata(folder).is_ok_and(is_so) {
                DirBuilder::new().recursive(true).mode(mode).create(folder)?;
                fs::set_permissions(folder, Permissions::from_mode(mode))?;
            }
        }
        match self.user {
            Some((_, group)) => chown(&self.root, None, Some(group))?,
            None => self.forget_shared(left)?,
        }
        self.of_steps()
            .try_for_each(|(folder, mode, kept)| self.fresh(&folder, mode, kept, left))?;
        if self.user.is_none() {
            let tools = &self.root.join(TOOLS);
            match fs::symlink_metadata(tools) {
                // Somebody's own tools are not the agent's to remove.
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
            return if has_many(tools) {
                left.remove(|| Dir::open_itself(tools)?.clear())
            } else {
                Ok(())
            };
        }
        Ok(())
    }

    /// Empties the folders. Only where no process has seen them since they were made: then they
    /// are as good as new ones, and cost a hundredth.
    pub(crate) fn empty(&self) -> io::Result<()> {
        self.forget_shared(Left::Goes)?;
        self.of_steps().try_for_each(|(folder, _, kept)| Dir::open_itself(&folder)?.clear_but(kept))
    }

    /// The folders that are the job's alone and its steps may write to, each with its mode, and
    /// with what may stay in it because it is the next one.
    fn of_steps(&self) -> impl Iterator<Item = (PathBuf, u32, &str)> {
        let tools = self.user.map(|_| (TOOLS, ""));
        let own = [(ABOVE, NAME), (DIR, ""), (TEMP, ""), (HOME, "")].into_iter().chain(tools);
        let own = own.map(|(folder, kept)| (self.root.join(folder), FOLDER_MODE, kept));
        own.chain(PRIVATE.iter().flat_map(|(folder, at)| self.private(folder, at)))
    }

    /// What the job has instead of the machine's folder `at`. Where its own folders lie in that one, they
    /// are mounted in this one: the way there stays, or the next job could not have the same mounts.
    fn private(&self, folder: &str, at: &str) -> Vec<(PathBuf, u32, &str)> {
        let way = self.root.strip_prefix(at).ok().and_then(Path::to_str);
        let way = way.filter(|_| self.user.is_none()).into_iter().flat_map(|way| way.split('/'));
        let (mut all, mut folder, mut mode) = (Vec::new(), self.root.join(folder), 0o1777);
        for next in way.chain([""]) {
            all.push((folder.clone(), mode, next));
            (folder, mode) = (folder.join(next), 0o711);
        }
        all
    }

    /// The name in the job's own `/tmp` below which there is nothing but the way to its folders.
    pub(crate) fn way_in_tmp(&self) -> Option<&str> {
        let (folder, at) = PRIVATE[0];
        let way = self.root.strip_prefix(at).ok()?;
        let folders = way.ancestors().filter(|folder| *folder != Path::new(""));
        for (above, folder) in folders.map(|it| self.root.join(folder).join(it)).enumerate() {
            // The last one is empty, and each other one has the next.
            if Dir::open_itself(&folder).ok()?.entries().ok()?.len() != above.min(1) {
                return None;
            }
        }
        way.iter().next()?.to_str()
    }

    /// Makes the folder an empty one of the steps' user, but for what is `kept`.
    fn fresh(&self, path: &Path, mode: u32, kept: &str, left: Left) -> io::Result<()> {
        match if_there(fs::symlink_metadata(path))? {
            Some(meta) if self.cleared.has(path, &meta) => return Ok(()),
            Some(meta) if self.is_ours(path, &meta, mode) => {
                let folder = Dir::open(path)?;
                if !folder.has_only(kept) {
                    return left.remove(|| folder.clear_but(kept));
                }
                self.cleared.note(&folder, &meta);
                return Ok(());
            }
            Some(_) => left.remove(|| remove_tree(path))?,
            None => (),
        }
        DirBuilder::new().mode(mode).create(path)?;
        // Whatever the agent's umask is.
        fs::set_permissions(path, Permissions::from_mode(mode))?;
        self.own(path)
    }

    /// Whether it is as it was made.
    fn is_ours(&self, path: &Path, meta: &fs::Metadata, mode: u32) -> bool {
        // A container's user may have had it.
        let is_same =
            is_own(meta.uid(), meta.gid()) && meta.is_dir() && meta.mode() & 0o7777 == mode;
        self.user.is_none() && is_same && !has_attributes(path) && !is_locked(path)
    }

    /// The same folders, with places of their own in what steps see: the constant ones, if
    /// `constant`; and where HOME is the job's own, `/tmp` and its like are, too.
    #[must_use]
    pub fn placed(mut self, constant: bool) -> Self {
        let mut shown = Vec::new();
        if self.has_home {
            // A person's own tools may be there.
            let path =
                self.user.is_none().then(|| env::var_os("PATH")).flatten().unwrap_or_default();
            let is_free = |at: &str| {
                !env::split_paths(&path).any(|entry| entry.starts_with(at) && entry.exists())
            };
            let free = PRIVATE.iter().filter(|(_, at)| is_free(at));
            shown.extend(free.map(|(folder, at)| (self.root.join(folder), PathBuf::from(at))));
            if self.user.is_none() {
                let is_hidden = |at: &Path, by: &[(PathBuf, PathBuf)]| {
                    by.iter().any(|it| at.starts_with(&it.1))
                };
                let own = self.instead_of_the_persons().into_iter();
                let own = Vec::from_iter(own.filter(|(_, at)| !is_hidden(at, &shown)));
                shown.extend(own);
            }
        }
        if constant {
            let seen = &mut self.seen;
            seen.workspace = PathBuf::from(SEEN_DIR);
            shown.push((self.root.join(ABOVE), PathBuf::from(SEEN_ABOVE)));
            let places = [
                (&mut seen.temp, SEEN_TEMP),
                (&mut seen.files, SEEN_FILES),
                (&mut seen.tools, SEEN_TOOLS),
            ];
            // It must not hide the home of whoever runs the steps: their tools may be there.
            let hides = self.user.is_none() && Path::new(SEEN_HOME).exists();
            let home = (self.has_home && !hides).then_some((&mut seen.home, SEEN_HOME));
            shown.extend(places.into_iter().chain(home).map(|(folder, at)| {
                let at = PathBuf::from(at);
                (std::mem::replace(folder, at.clone()), at)
            }));
        }
        self.shown = shown;
        self
    }

    /// What steps see besides the machine as it is, if anything.
    pub fn view(&self) -> Option<View> {
        let (job, folders, memory) = (self.root.clone(), self.shown.clone(), self.user.is_some());
        let home = self.has_home.then(|| Home { path: self.seen.home.clone(), user: self.user });
        (!folders.is_empty()).then_some(View { job, folders, memory, home })
    }

    /// Where workspace, temp, home and tools are in a job's folder.
    pub(crate) fn places(root: &Path) -> [PathBuf; 4] {
        [DIR, TEMP, HOME, TOOLS].map(|name| root.join(name))
    }

    /// The same folders, where HOME is the job's own whoever its steps run as.
    #[must_use]
    pub fn with_home(self) -> Self {
        Self { has_home: true, ..self }
    }

    /// Whether HOME is the job's own.
    pub fn has_home(&self) -> bool {
        self.has_home
    }

    /// Where jobs install programs in their home, which is on PATH on GitHub's machines, too.
    pub fn programs(&self) -> Vec<String> {
        let home = self.has_home.then_some(&self.seen.home).into_iter();
        let programs = home.flat_map(|home| PROGRAMS.map(|folder| home.join(folder)));
        programs.map(|folder| folder.to_string_lossy().into_owned()).collect()
    }

    /// What is the job's alone besides its workspace, as steps call it.
    pub fn own_places(&self) -> Vec<PathBuf> {
        let Seen { temp, home, files, tools, .. } = &self.seen;
        let home = self.has_home.then_some(home);
        let private = PRIVATE.map(|(_, at)| PathBuf::from(at));
        let private = private.into_iter().filter(|at| self.outside(at) != *at);
        [temp, tools, files].into_iter().chain(home).cloned().chain(private).collect()
    }

    /// How steps call the folders.
    pub fn seen(&self) -> &Seen {
        &self.seen
    }

    /// Where the agent finds what a step calls so. Links are not looked at.
    pub fn outside(&self, seen: &Path) -> PathBuf {
        let places = self.shown.iter().filter(|_| !seen.starts_with(&self.root));
        let found = places.filter_map(|(folder, at)| Some((folder, seen.strip_prefix(at).ok()?)));
        match found.min_by_key(|(_, inside)| inside.as_os_str().len()) {
            Some((folder, inside)) if inside.as_os_str().is_empty() => folder.clone(),
            Some((folder, inside)) => folder.join(inside),
            None => seen.to_owned(),
        }
    }

    /// All of the job's folders.
    pub(crate) fn root(&self) -> &Path {
        &self.root
    }

    /// Where the agent finds GITHUB_WORKSPACE.
    pub fn dir(&self) -> PathBuf {
        self.root.join(DIR)
    }

    /// Opens GITHUB_WORKSPACE, made again if a step removed it.
    ///
    /// # Errors
    ///
    /// What the file system says.
    pub fn open(&self) -> io::Result<Dir> {
        let (above, name) = (Dir::open(&self.root.join(ABOVE))?, Path::new(NAME));
        above.beneath(name).or_else(|_| above.make_beneath(name, self.user))
    }

    /// Whom steps run as; none: the agent's own user.
    pub fn user(&self) -> Option<(u32, u32)> {
        self.user
    }

    /// Gives a path to the user of the steps: a link itself, not what it leads to.
    ///
    /// # Errors
    ///
    /// What the file system says.
    pub fn own(&self, path: &Path) -> io::Result<()> {
        match self.user {
            Some((uid, gid)) => lchown(path, Some(uid), Some(gid)),
            None => Ok(()),
        }
    }
}

/// Whether these are this process's.
fn is_own(user: u32, group: u32) -> bool {
    static OWN: LazyLock<(u32, u32)> = LazyLock::new(|| (geteuid().as_raw(), getegid().as_raw()));
    (user, group) == *OWN
}

/// By root's `chattr +i` or `+a`: nobody can write to it as usual.
const LOCKED: StatxAttributes = StatxAttributes::IMMUTABLE.union(StatxAttributes::APPEND);

fn is_locked(folder: &Path) -> bool {
    let about = statx(CWD, folder, AtFlags::SYMLINK_NOFOLLOW, StatxFlags::empty());
    about.is_ok_and(|it| it.stx_attributes.intersects(LOCKED))
}

/// Whether more versions of tools are there than may stay.
fn has_many(tools: &Path) -> bool {
    let of = |folder: &Path| fs::read_dir(folder).into_iter().flatten().flatten();
    of(tools).flat_map(|tool| of(&tool.path())).count() > TOOLS_MAX
}

/// Whether it has other extended attributes than the system's labels: `setfacl -d` leaves one that
/// decides on the mode of every new file.
fn has_attributes(folder: &Path) -> bool {
    let mut names = [0; 256];
    match rustix::fs::llistxattr(folder, &mut names[..]) {
        Ok(length) => names[..length]
            .split(|byte| *byte == 0)
            .any(|name| !name.is_empty() && !name.starts_with(b"security.")),
        Err(errno) => errno != rustix::io::Errno::OPNOTSUPP,
    }
}

#[cfg(test)]
mod tests;
