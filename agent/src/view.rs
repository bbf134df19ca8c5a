//! A job's view of the file system: the whole machine, with some directories replaced by the job's
//! own.
//!
//! # Design
//!
//! - The supervisor creates the mount and IPC namespaces once per job, with the job's first
//!   process. A job whose steps are all cache hits needs none.
//! - A job with its own home directory sees the same paths on every machine, because caches
//!   identify files by path. A program that searches parent directories also finds no other user's
//!   files there. A job that uses a program such as `sudo` or `docker` sees the machine's real
//!   paths instead (`session/sight.rs`).
//! - Creating the mounts costs more than a short job, so on a developer's machine the next job
//!   reuses them. For reuse, the mounts must be at most ten seconds old, and neither the mount
//!   tables nor the root directories of the job and the machine may have changed. Jobs with
//!   separate users always get new mounts.
//! - `stead run` creates the first job's mounts while the run is planned (`Supervisor::rehearse`).

use std::collections::BTreeSet;
use std::fs::{self, DirBuilder, DirEntry, File, Permissions};
use std::io;
use std::os::fd::AsRawFd as _;
use std::os::unix::fs::{
    DirBuilderExt as _, MetadataExt as _, OpenOptionsExt as _, PermissionsExt as _, symlink,
};
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::{Duration, Instant};

use nix::fcntl::OFlag;
use nix::mount::{MsFlags, mount};
use nix::sched::{CloneFlags, setns, unshare};
use nix::unistd::{Gid, Group, Uid, User, getegid, geteuid};
use serde::{Deserialize, Serialize};
use steading_base::in_one_line;

use crate::sandbox::{SandboxError, USER, map_user, mounts};

/// Deepest place that may be missing on the machine.
const DEPTH_MAX: usize = 8;

/// Most folders that are made for a job's root alone.
const OWN_MAX: usize = 256;

/// Where a machine lists its users, and its groups.
const USERS: &str = "/etc/passwd";
const GROUPS: &str = "/etc/group";

const NONE: Option<&str> = None;

/// Folders that a job's processes see elsewhere than they are.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct View {
    /// The job's folder, seen at its own place as well, whatever is shown above it.
    pub job: PathBuf,
    /// Where a folder or a socket is, and where the job sees it. The machine may lack the place: it is
    /// made for the job alone.
    pub folders: Vec<(PathBuf, PathBuf)>,
    /// Shared memory, semaphores and message queues are the job's own, and it sees no processes of
    /// other users.
    pub memory: bool,
    /// Where the job's user is at home for programs that do not ask HOME, as ssh and Java.
    #[serde(default)]
    pub home: Option<Home>,
}

/// The home of a user; of the supervisor's own, where none is said.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Home {
    pub path: PathBuf,
    pub user: Option<(u32, u32)>,
}

/// The namespaces of a supervisor, which is in its job's while that has processes.
#[derive(Debug, Default)]
pub(crate) struct Namespaces {
    wanted: Option<View>,
    /// What the supervisor came from.
    machine: Option<Doors>,
    job: Option<Doors>,
    /// What the job's looked like when they were made.
    made: Option<Made>,
    /// Those of the job before, as nobody has changed them.
    kept: Option<(Doors, Made)>,
}

/// How long namespaces are used again, where neither they nor the machine changed.
const KEPT_MAX: Duration = Duration::from_secs(10);

/// Of namespaces that were made, what a job may change: one in them, or one that sees the machine.
#[derive(Debug)]
struct Made {
    at: Instant,
    view: View,
    /// The folders that are shown, by their numbers.
    shown: Vec<(u64, u64)>,
    mounts: mounts::Changes,
    /// The machine's, from before they were copied.
    mounts_outside: mounts::Changes,
    /// See [`View::above`].
    above: Vec<Changed>,
    /// Folders that are nowhere else, and when somebody last made something there.
    own: Option<Vec<Changed>>,
    /// When the list of users was last written to, which may be the job's own.
    users: (i64, i64),
}

/// A folder, and its [`stamp`].
type Changed = (PathBuf, (i64, i64, u64));

/// When something was last made or removed in a folder. That clock may be coarse; the size of a folder
/// in memory counts its names.
fn stamp(about: &fs::Metadata) -> (i64, i64, u64) {
    (about.ctime(), about.ctime_nsec(), about.size())
}

/// A way into namespaces.
#[derive(Debug)]
struct Doors {
    mounts: File,
    memory: File,
    /// Which one that is.
    memory_number: u64,
}

impl Namespaces {
    /// What the next job shall see, if not the machine as it is.
    pub(crate) fn want(&mut self, view: View) {
        self.wanted = Some(view);
    }

    /// Makes what the job shall see, unless it is there.
    ///
    /// # Errors
    ///
    /// The kernel's. This process is of no more use then: it may be anywhere in between.
    pub(crate) fn enter(&mut self) -> io::Result<()> {
        let Some(view) = self.wanted.as_ref().filter(|_| self.job.is_none()) else {
            return Ok(());
        };
        let machine = match &self.machine {
            Some(machine) => machine,
            None => {
                if !geteuid().is_root() {
                    // Own ids stay what they are, and groups are kept.
                    let (uid, gid) = (geteuid().as_raw(), getegid().as_raw());
                    unshare(CloneFlags::CLONE_NEWUSER | CloneFlags::CLONE_NEWNS)?;
                    map_user(uid, uid, gid, gid).map_err(told)?;
                }
                self.machine.insert(Doors::open()?)
            }
        };
        let (shown, above) = (view.sources()?, view.above());
        if let Some((doors, made)) = self.kept.take()
            && made.at.elapsed() < KEPT_MAX
            && made.view == *view
            && made.shown == shown
            && made.above == above
            && !made.mounts_outside.were_any()
            // A mount goes with the folder that it is on, whoever removes that.
            && !made.mounts.were_any()
        {
            doors.pass(machine)?;
            (self.job, self.made) = (Some(doors), Some(made));
            return Ok(());
        }
        let mounts_outside = mounts::Changes::hear()?;
        let memory = if view.memory { CloneFlags::CLONE_NEWIPC } else { CloneFlags::empty() };
        unshare(CloneFlags::CLONE_NEWNS | memory)?;
        let has_root = view.make()?;
        self.job = Some(Doors::open()?);
        // Other users' jobs share nothing that could be written to.
        if !view.memory {
            let own = has_root.then(changes).transpose()?;
            let (at, view, mounts) = (Instant::now(), view.clone(), mounts::Changes::hear()?);
            let users = users_changed();
            self.made = Some(Made { at, view, shown, mounts, mounts_outside, above, own, users });
        }
        Ok(())
    }

    /// Lets go of those that nobody will use any more, for they keep disks in use that the machine has
    /// unmounted. Says how long others may stay.
    pub(crate) fn keep_new(&mut self) -> Option<Duration> {
        self.kept.take_if(|(_, made)| made.at.elapsed() >= KEPT_MAX);
        self.kept.as_ref().map(|(_, made)| KEPT_MAX.saturating_sub(made.at.elapsed()))
    }

    /// Does something where the machine is seen as it is.
    ///
    /// # Errors
    ///
    /// As [`Self::enter`].
    pub(crate) fn outside<T>(&self, act: impl FnOnce() -> T) -> io::Result<T> {
        let (Some(machine), Some(job)) = (&self.machine, &self.job) else { return Ok(act()) };
        machine.pass(job)?;
        let done = act();
        job.pass(machine)?;
        Ok(done)
    }

    /// The job is over.
    ///
    /// # Errors
    ///
    /// As [`Self::enter`].
    pub(crate) fn leave(&mut self) -> io::Result<()> {
        self.wanted = None;
        let (Some(machine), Some(job)) = (&self.machine, self.job.take()) else { return Ok(()) };
        // While this process is still there.
        let made = self.made.take().filter(Made::is_as_it_was);
        machine.pass(&job)?;
        self.kept = made.map(|made| (job, made));
        Ok(())
    }
}

/// Goes in and comes back, to find out whether that can be done here. Must be the only thread
/// of its process.
pub(crate) fn attempt(view: &str) -> ExitCode {
    let root = || fs::metadata("/").map(|meta| (meta.dev(), meta.ino()));
    let there_and_back = || {
        let before = root()?;
        let mut namespaces = Namespaces::default();
        namespaces.want(serde_json::from_str(view)?);
        namespaces.enter()?;
        namespaces.leave()?;
        // Whoever was locked into a part of the machine comes back to all of it.
        if root()? == before {
            Ok(())
        } else {
            Err(io::Error::other("the agent is running in a chroot"))
        }
    };
    match there_and_back() {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("{error}");
            ExitCode::FAILURE
        }
    }
}

impl Made {
    /// Whether nobody mounted anything there, or made something in its root.
    fn is_as_it_was(&self) -> bool {
        !self.mounts.were_any()
            && users_changed() == self.users
            && self.own.iter().flatten().all(|(folder, was)| {
                fs::symlink_metadata(folder).is_ok_and(|about| stamp(&about) == *was)
            })
    }
}

fn users_changed() -> (i64, i64) {
    fs::metadata(USERS).map_or((0, 0), |about| (about.ctime(), about.ctime_nsec()))
}

/// The folders of this root's own file system.
fn changes() -> io::Result<Vec<Changed>> {
    let (mut all, device) = (Vec::new(), fs::metadata("/")?.dev());
    let mut ahead = vec![PathBuf::from("/")];
    while let Some(folder) = ahead.pop() {
        let about = fs::symlink_metadata(&folder)?;
        if !about.is_dir() || about.dev() != device {
            continue;
        }
        if all.len() == OWN_MAX {
            return Err(io::Error::other("the job's root file system has too many directories"));
        }
        for entry in fs::read_dir(&folder)? {
            ahead.push(entry?.path());
        }
        all.push((folder, stamp(&about)));
    }
    Ok(all)
}

impl Doors {
    fn open() -> io::Result<Self> {
        let open = |name: &str| File::open(Path::new("/proc/self/ns").join(name));
        let memory = open("ipc")?;
        Ok(Self { mounts: open("mnt")?, memory_number: memory.metadata()?.ino(), memory })
    }

    /// `from`: where this process is.
    fn pass(&self, from: &Self) -> io::Result<()> {
        setns(&self.mounts, CloneFlags::CLONE_NEWNS)?;
        // One that it is in already needs rights as well, which a user may not have.
        if self.memory_number != from.memory_number {
            setns(&self.memory, CloneFlags::CLONE_NEWIPC)?;
        }
        Ok(())
    }
}

impl View {
    /// The folders that it shows, by their numbers.
    fn sources(&self) -> io::Result<Vec<(u64, u64)>> {
        let all = self.folders.iter().map(|(folder, _)| folder).chain([&self.job]);
        all.map(|folder| fs::metadata(folder).map(|it| (it.dev(), it.ino()))).collect()
    }

    /// The machine's folders above its places, of whose names the job may get a copy.
    fn above(&self) -> Vec<Changed> {
        let all = self.folders.iter().flat_map(|(_, at)| at.ancestors().skip(1));
        let changed = |at: &Path| Some((at.to_owned(), stamp(&fs::metadata(at).ok()?)));
        BTreeSet::from_iter(all).into_iter().filter_map(changed).collect()
    }

    /// In mount and IPC namespaces that are new. Returns whether their root is new as well.
    fn make(&self) -> io::Result<bool> {
        mounts::private().map_err(told)?;
        let missing: Vec<&Path> =
            self.folders.iter().map(|(_, at)| at.as_path()).filter(|at| !at.exists()).collect();
        // Found by the open folders, whatever is shown above them.
        let open = |(folder, _): &(PathBuf, PathBuf)| {
            // A socket cannot be read.
            File::options().read(true).custom_flags(OFlag::O_PATH.bits()).open(folder)
        };
        let opened: Vec<File> = self.folders.iter().map(open).collect::<io::Result<_>>()?;
        let job = File::open(&self.job)?;
        let job_path = PathBuf::from(format!("/proc/self/fd/{}", job.as_raw_fd()));
        let root = if missing.is_empty() {
            PathBuf::from("/")
        } else {
            let root = self.job.join("r");
            DirBuilder::new().recursive(true).mode(0o755).create(&root)?;
            mounts::tmpfs(&root, "mode=0755").map_err(told)?;
            // It lies in folders that it shows. Copied with these, the whole machine would be
            // below the job's `/tmp` or the project, for `rm -rf` to find.
            mount(NONE, &root, NONE, MsFlags::MS_UNBINDABLE, NONE)?;
            rebuild(Path::new("/"), &root, &missing, 0)?;
            root
        };
        // A link in the new root may lead out of it, and the job would have the machine's folder.
        let real = |(_, at): &(PathBuf, PathBuf)| {
            (at.is_symlink() || at.is_file())
                .then(|| at.canonicalize().ok())
                .flatten()
                .unwrap_or_else(|| at.clone())
        };
        let places = Vec::from_iter(self.folders.iter().map(real));
        for (at, folder) in places.iter().zip(&opened) {
            let folder = format!("/proc/self/fd/{}", folder.as_raw_fd());
            let is_folder = Path::new(&folder).is_dir();
            bind(Path::new(&folder), &place(&root, at, is_folder)?)?;
        }
        if places.iter().any(|at| self.job.starts_with(at)) {
            bind(&job_path, &place(&root, &self.job, true)?)?;
        }
        if self.memory {
            let shared = below(&root, Path::new("/dev/shm"));
            if shared.is_dir() {
                mounts::tmpfs(&shared, "mode=1777").map_err(told)?;
            }
            let queues = below(&root, Path::new("/dev/mqueue"));
            if queues.is_dir() {
                mount(Some("mqueue"), &queues, Some("mqueue"), MsFlags::empty(), NONE)?;
            }
            // Nobody sees other users' processes, on whose command lines secrets stand. Linux
            // before 5.8 would hide them from the whole machine, and does not know this word.
            let flags = MsFlags::MS_NOSUID | MsFlags::MS_NODEV | MsFlags::MS_NOEXEC;
            let (processes, hidden) = (below(&root, Path::new("/proc")), "hidepid=invisible");
            if let Err(error) = mount(Some("proc"), &processes, Some("proc"), flags, Some(hidden)) {
                tracing::debug!(%error, "cannot hide the machine's other processes from the job");
            }
        }
        if let Some(home) = &self.home
            && let Err(error) = home.tell(&job_path, &root)
        {
            tracing::debug!(
                %error,
                "cannot override the user's home directory; programs that ignore HOME will use \
                 the real one"
            );
        }
        if missing.is_empty() {
            return Ok(false);
        }
        // A sandbox shows parts of it.
        mount(NONE, &root, NONE, MsFlags::MS_PRIVATE, NONE)?;
        mounts::pivot(&root).map_err(told).map(|()| true)
    }
}

impl Home {
    /// By a list of users of the job's own. Not for root, who may change the machine's.
    fn tell(&self, job: &Path, root: &Path) -> io::Result<()> {
        let own = (geteuid().as_raw(), getegid().as_raw());
        let (id, group) = self.user.unwrap_or(own);
        if id == 0 {
            return Ok(());
        }
        // The machine's list, with this line first in place of those of that number.
        let show = |list: &str, copy: &str, number: u32, mut lines: String| {
            let is_it = |line: &&str| line.split(':').nth(2) == Some(&number.to_string());
            for line in fs::read_to_string(list)?.lines().filter(|line| !is_it(line)) {
                lines.extend([line, "\n"]);
            }
            let file = job.join(copy);
            fs::write(&file, lines)?;
            fs::set_permissions(&file, Permissions::from_mode(0o644))?;
            bind(&file, &below(root, Path::new(list)))
        };
        let (name, shell) = match User::from_uid(Uid::from_raw(id))? {
            Some(user) => (user.name, user.shell.display().to_string()),
            None => (USER.to_owned(), "/bin/sh".to_owned()),
        };
        let home = self.path.display();
        show(USERS, "users", id, format!("{name}:x:{id}:{group}::{home}:{shell}\n"))?;
        match Group::from_gid(Gid::from_raw(group))? {
            Some(_) => Ok(()),
            // For `chown $USER:$USER`.
            None => show(GROUPS, "groups", group, format!("{name}:x:{group}:\n")),
        }
    }
}

/// Shows in `new` what is in `old`, so that the places that are missing below it can be made.
fn rebuild(old: &Path, new: &Path, missing: &[&Path], depth: usize) -> io::Result<()> {
    for entry in fs::read_dir(old)? {
        let entry = entry?;
        match show_again(&entry, new, missing, depth) {
            // It went meanwhile, as in `/run`.
            Err(_) if fs::symlink_metadata(entry.path()).is_err() => (),
            shown => shown?,
        }
    }
    Ok(())
}

fn show_again(entry: &DirEntry, new: &Path, missing: &[&Path], depth: usize) -> io::Result<()> {
    let (path, target) = (entry.path(), new.join(entry.file_name()));
    let kind = entry.file_type()?;
    let missing: Vec<&Path> =
        missing.iter().copied().filter(|place| place.starts_with(&path)).collect();
    if !missing.is_empty() && path.is_dir() && depth < DEPTH_MAX {
        let mode = fs::metadata(&path)?.mode() & 0o7777;
        DirBuilder::new().mode(mode).create(&target)?;
        return rebuild(&path, &target, &missing, depth + 1);
    }
    if kind.is_symlink() {
        return symlink(fs::read_link(&path)?, &target);
    }
    if kind.is_dir() {
        DirBuilder::new().create(&target)?;
    } else {
        // Sockets, too.
        File::create(&target)?;
    }
    bind(&path, &target)
}

fn bind(from: &Path, to: &Path) -> io::Result<()> {
    mount(Some(from), to, NONE, MsFlags::MS_BIND | MsFlags::MS_REC, NONE).map_err(|errno| {
        let error = io::Error::from(errno);
        let text = format!("cannot bind-mount `{}` at `{}`: {error}", from.display(), to.display());
        io::Error::new(error.kind(), text)
    })
}

/// Makes sure of a folder to show another one at, or of a file. Others pass through what is made on
/// the way, and see nothing there; but for the constant places: GitHub's runner does not start below
/// a folder that it may not list.
fn place(root: &Path, at: &Path, is_folder: bool) -> io::Result<PathBuf> {
    let target = below(root, at);
    let folder = if is_folder { Some(target.as_path()) } else { target.parent() };
    let mode = if at.starts_with("/runner") { 0o755 } else { 0o711 };
    DirBuilder::new().recursive(true).mode(mode).create(folder.unwrap_or(root))?;
    if !is_folder && !target.exists() {
        File::create(&target)?;
    }
    Ok(target)
}

/// With its causes.
fn told(error: SandboxError) -> io::Error {
    io::Error::other(in_one_line(&error))
}

fn below(root: &Path, path: &Path) -> PathBuf {
    root.join(path.strip_prefix("/").unwrap_or(path))
}
