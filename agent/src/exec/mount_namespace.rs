//! Sets up a job's mount namespace. The job's *view* of the file system is the machine's own, with
//! some directories replaced by the job's directories.
//!
//! # Design
//!
//! - The job's supervisor process creates the mount and IPC namespaces when the job starts its
//!   first process. A job whose steps are all cache hits needs no namespaces.
//! - A job with its own home directory sees the same paths on every machine, because caches
//!   identify files by path. A program that searches parent directories also finds no other user's
//!   files there. A job that uses a program such as `sudo` or `docker` sees the machine's real
//!   paths instead (see `ViewSupport::choose_view`).
//! - Creating the mounts takes longer than a short job, so on a developer's machine the next job
//!   reuses them. The mounts must be at most ten seconds old, and the mount tables and root
//!   directories of both the job and the machine must be unchanged. Jobs with a dedicated user
//!   always get new mounts.
//! - `stead run` creates the first job's mounts concurrently with planning the run
//!   (`Supervisor::prepare_view`).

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
use steading_base::format_error_chain;

use crate::sandbox::{SandboxError, USER, map_user, mounts};

/// Maximum depth of a mount point that does not exist on the machine.
const DEPTH_MAX: usize = 8;

/// Maximum number of directories in a job's private root file system.
const ROOT_DIRS_MAX: usize = 256;

/// The machine's user and group databases.
const USERS: &str = "/etc/passwd";
const GROUPS: &str = "/etc/group";

const NONE: Option<&str> = None;

/// The mounts that make a job's mount namespace differ from the machine's file system.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct View {
    /// The job's directory. It stays visible at its real path even if a mount covers one of its
    /// ancestors.
    pub job: PathBuf,
    /// Bind mounts of directories or sockets, as pairs of source and target. A target that the
    /// machine lacks is created in the job's view only.
    pub folders: Vec<(PathBuf, PathBuf)>,
    /// Whether the job gets private shared memory, semaphores and message queues, and cannot see
    /// other users' processes.
    pub memory: bool,
    /// The home directory to put in `/etc/passwd`, for programs that ignore `HOME`, such as ssh and
    /// Java.
    pub home: Option<Home>,
}

/// A user's home directory. Without `user`, it applies to the supervisor's user.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Home {
    pub path: PathBuf,
    pub user: Option<(u32, u32)>,
}

/// Manages a supervisor's namespaces. The supervisor stays in the job's namespaces while the job
/// has processes.
#[derive(Debug, Default)]
pub(crate) struct Namespaces {
    wanted: Option<View>,
    /// The supervisor's original namespaces.
    machine: Option<NamespaceFds>,
    job: Option<NamespaceFds>,
    /// The state of the job's namespaces when they were created.
    snapshot: Option<NamespaceSnapshot>,
    /// The previous job's namespaces, kept for reuse because they are unchanged.
    kept: Option<(NamespaceFds, NamespaceSnapshot)>,
}

/// Maximum age of namespaces that are reused.
const REUSE_AGE_MAX: Duration = Duration::from_secs(10);

/// The state of the namespaces and of the machine when the namespaces were created. They can be
/// reused only if this state is unchanged.
#[derive(Debug)]
struct NamespaceSnapshot {
    at: Instant,
    view: View,
    /// The device and inode numbers of the mount sources.
    source_inodes: Vec<(u64, u64)>,
    mounts: mounts::Changes,
    /// Detects changes to the machine's mount table. It starts watching before the table is copied
    /// into the new namespace.
    mounts_outside: mounts::Changes,
    /// See [`View::ancestor_stamps`].
    ancestors: Vec<DirStamp>,
    /// The directories of the private root file system, with their change stamps.
    root_dirs: Option<Vec<DirStamp>>,
    /// The change time of `/etc/passwd`, which may be the job's own copy.
    users: (i64, i64),
}

/// A directory and its [`stamp`].
type DirStamp = (PathBuf, (i64, i64, u64));

/// Returns a directory's change time and size. The size is included because timestamps can be
/// coarse, and the size of a tmpfs directory reflects its number of entries.
fn stamp(about: &fs::Metadata) -> (i64, i64, u64) {
    (about.ctime(), about.ctime_nsec(), about.size())
}

/// Open file descriptors for a mount namespace and an IPC namespace.
#[derive(Debug)]
struct NamespaceFds {
    mounts: File,
    ipc: File,
    /// The inode number that identifies the IPC namespace.
    ipc_inode: u64,
}

impl Namespaces {
    /// Sets the mounts for the next job.
    pub(crate) fn set_view(&mut self, view: View) {
        self.wanted = Some(view);
    }

    /// Enters the job's namespaces, creating them if necessary.
    ///
    /// # Errors
    ///
    /// A system call failed. The process is then in an unknown state and must exit.
    pub(crate) fn enter(&mut self) -> io::Result<()> {
        let Some(view) = self.wanted.as_ref().filter(|_| self.job.is_none()) else {
            return Ok(());
        };
        let machine = match &self.machine {
            Some(machine) => machine,
            None => {
                if !geteuid().is_root() {
                    // Map the user and group to themselves. Supplementary groups are kept.
                    let (uid, gid) = (geteuid().as_raw(), getegid().as_raw());
                    unshare(CloneFlags::CLONE_NEWUSER | CloneFlags::CLONE_NEWNS)?;
                    map_user(uid, uid, gid, gid).map_err(to_io_error)?;
                }
                self.machine.insert(NamespaceFds::open()?)
            }
        };
        let (shown, above) = (view.sources()?, view.ancestor_stamps());
        if let Some((doors, made)) = self.kept.take()
            && made.at.elapsed() < REUSE_AGE_MAX
            && made.view == *view
            && made.source_inodes == shown
            && made.ancestors == above
            && !made.mounts_outside.were_any()
            // The job's mount table can change too: a mount disappears if any process deletes its
            // mount point.
            && !made.mounts.were_any()
        {
            doors.switch_from(machine)?;
            (self.job, self.snapshot) = (Some(doors), Some(made));
            return Ok(());
        }
        let mounts_outside = mounts::Changes::hear()?;
        let memory = if view.memory { CloneFlags::CLONE_NEWIPC } else { CloneFlags::empty() };
        unshare(CloneFlags::CLONE_NEWNS | memory)?;
        let has_root = view.make()?;
        self.job = Some(NamespaceFds::open()?);
        // Never reuse the namespaces of a job with a dedicated user, because such jobs must share
        // nothing writable.
        if !view.memory {
            let own = has_root.then(root_dir_stamps).transpose()?;
            let (at, view, mounts) = (Instant::now(), view.clone(), mounts::Changes::hear()?);
            let users = users_changed();
            self.snapshot = Some(NamespaceSnapshot {
                at,
                view,
                source_inodes: shown,
                mounts,
                mounts_outside,
                ancestors: above,
                root_dirs: own,
                users,
            });
        }
        Ok(())
    }

    /// Releases expired namespaces, which would keep unmounted disks busy. Returns the remaining
    /// lifetime of the kept namespaces, if any.
    pub(crate) fn drop_expired(&mut self) -> Option<Duration> {
        self.kept.take_if(|(_, made)| made.at.elapsed() >= REUSE_AGE_MAX);
        self.kept.as_ref().map(|(_, made)| REUSE_AGE_MAX.saturating_sub(made.at.elapsed()))
    }

    /// Runs `act` in the machine's namespaces.
    ///
    /// # Errors
    ///
    /// See [`Self::enter`].
    pub(crate) fn outside<T>(&self, act: impl FnOnce() -> T) -> io::Result<T> {
        let (Some(machine), Some(job)) = (&self.machine, &self.job) else { return Ok(act()) };
        machine.switch_from(job)?;
        let done = act();
        job.switch_from(machine)?;
        Ok(done)
    }

    /// Returns to the machine's namespaces at the end of a job.
    ///
    /// # Errors
    ///
    /// See [`Self::enter`].
    pub(crate) fn leave(&mut self) -> io::Result<()> {
        self.wanted = None;
        let (Some(machine), Some(job)) = (&self.machine, self.job.take()) else { return Ok(()) };
        // Check for changes while this process is still inside the namespaces.
        let made = self.snapshot.take().filter(NamespaceSnapshot::is_unchanged);
        machine.switch_from(&job)?;
        self.kept = made.map(|made| (job, made));
        Ok(())
    }
}

/// Tests whether this machine supports a mount namespace with the mounts in `view`, a JSON-encoded
/// [`View`]. The process must be single-threaded.
pub(crate) fn probe(view: &str) -> ExitCode {
    let root = || fs::metadata("/").map(|meta| (meta.dev(), meta.ino()));
    let there_and_back = || {
        let before = root()?;
        let mut namespaces = Namespaces::default();
        namespaces.set_view(serde_json::from_str(view)?);
        namespaces.enter()?;
        namespaces.leave()?;
        // Leaving a mount namespace also escapes a chroot, so an agent in a chroot cannot give jobs
        // their own namespaces.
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

impl NamespaceSnapshot {
    /// Whether the mounts, the user database and the private root directories are unchanged.
    fn is_unchanged(&self) -> bool {
        !self.mounts.were_any()
            && users_changed() == self.users
            && self.root_dirs.iter().flatten().all(|(folder, was)| {
                fs::symlink_metadata(folder).is_ok_and(|about| stamp(&about) == *was)
            })
    }
}

fn users_changed() -> (i64, i64) {
    fs::metadata(USERS).map_or((0, 0), |about| (about.ctime(), about.ctime_nsec()))
}

/// Returns the directories of the private root file system, with their change stamps.
fn root_dir_stamps() -> io::Result<Vec<DirStamp>> {
    let (mut all, device) = (Vec::new(), fs::metadata("/")?.dev());
    let mut ahead = vec![PathBuf::from("/")];
    while let Some(folder) = ahead.pop() {
        let about = fs::symlink_metadata(&folder)?;
        if !about.is_dir() || about.dev() != device {
            continue;
        }
        if all.len() == ROOT_DIRS_MAX {
            return Err(io::Error::other("the job's root file system has too many directories"));
        }
        for entry in fs::read_dir(&folder)? {
            ahead.push(entry?.path());
        }
        all.push((folder, stamp(&about)));
    }
    Ok(all)
}

impl NamespaceFds {
    fn open() -> io::Result<Self> {
        let open = |name: &str| File::open(Path::new("/proc/self/ns").join(name));
        let memory = open("ipc")?;
        Ok(Self { mounts: open("mnt")?, ipc_inode: memory.metadata()?.ino(), ipc: memory })
    }

    /// Switches this process from the namespaces `from` into these namespaces.
    fn switch_from(&self, from: &Self) -> io::Result<()> {
        setns(&self.mounts, CloneFlags::CLONE_NEWNS)?;
        // Skip a redundant `setns`, which needs privileges that the user may lack.
        if self.ipc_inode != from.ipc_inode {
            setns(&self.ipc, CloneFlags::CLONE_NEWIPC)?;
        }
        Ok(())
    }
}

impl View {
    /// Returns the device and inode numbers of the mount sources.
    fn sources(&self) -> io::Result<Vec<(u64, u64)>> {
        let all = self.folders.iter().map(|(folder, _)| folder).chain([&self.job]);
        all.map(|folder| fs::metadata(folder).map(|it| (it.dev(), it.ino()))).collect()
    }

    /// Returns the change stamps of the machine's directories above the mount targets. The job's
    /// private root may mirror those directories, so a change to them makes it stale.
    fn ancestor_stamps(&self) -> Vec<DirStamp> {
        let all = self.folders.iter().flat_map(|(_, at)| at.ancestors().skip(1));
        let changed = |at: &Path| Some((at.to_owned(), stamp(&fs::metadata(at).ok()?)));
        BTreeSet::from_iter(all).into_iter().filter_map(changed).collect()
    }

    /// Creates the mounts in newly unshared mount and IPC namespaces. Returns true if the root file
    /// system was replaced.
    fn make(&self) -> io::Result<bool> {
        mounts::private().map_err(to_io_error)?;
        let missing: Vec<&Path> =
            self.folders.iter().map(|(_, at)| at.as_path()).filter(|at| !at.exists()).collect();
        // Open the sources first, because later mounts may hide their paths.
        let open = |(folder, _): &(PathBuf, PathBuf)| {
            // Use `O_PATH`, because a socket cannot be opened for reading.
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
            mounts::tmpfs(&root, "mode=0755").map_err(to_io_error)?;
            // Keep the new root out of the recursive bind mounts below, whose sources contain it.
            // Otherwise the whole machine would appear under the job's `/tmp` or workspace, within
            // reach of `rm -rf`.
            mount(NONE, &root, NONE, MsFlags::MS_UNBINDABLE, NONE)?;
            rebuild(Path::new("/"), &root, &missing, 0)?;
            root
        };
        // Resolve symlinked targets. A symlink could point out of the new root, and the job would
        // then see the machine's directory.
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
            bind(Path::new(&folder), &mount_point(&root, at, is_folder)?)?;
        }
        if places.iter().any(|at| self.job.starts_with(at)) {
            bind(&job_path, &mount_point(&root, &self.job, true)?)?;
        }
        if self.memory {
            let shared = below(&root, Path::new("/dev/shm"));
            if shared.is_dir() {
                mounts::tmpfs(&shared, "mode=1777").map_err(to_io_error)?;
            }
            let queues = below(&root, Path::new("/dev/mqueue"));
            if queues.is_dir() {
                mount(Some("mqueue"), &queues, Some("mqueue"), MsFlags::empty(), NONE)?;
            }
            // Hide other users' processes, whose command lines may contain secrets. Linux before
            // 5.8 would apply `hidepid` to the whole machine. The value `invisible` avoids that,
            // because those kernels reject it.
            let flags = MsFlags::MS_NOSUID | MsFlags::MS_NODEV | MsFlags::MS_NOEXEC;
            let (processes, hidden) = (below(&root, Path::new("/proc")), "hidepid=invisible");
            if let Err(error) = mount(Some("proc"), &processes, Some("proc"), flags, Some(hidden)) {
                tracing::debug!(%error, "cannot hide the machine's other processes from the job");
            }
        }
        if let Some(home) = &self.home
            && let Err(error) = home.install(&job_path, &root)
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
        // Make the root bindable again, because sandboxes mount parts of it.
        mount(NONE, &root, NONE, MsFlags::MS_PRIVATE, NONE)?;
        mounts::pivot(&root).map_err(to_io_error).map(|()| true)
    }
}

impl Home {
    /// Sets the home directory by mounting a private copy of `/etc/passwd`. This is skipped for
    /// root, whose steps may want to edit the real file.
    fn install(&self, job: &Path, root: &Path) -> io::Result<()> {
        let own = (geteuid().as_raw(), getegid().as_raw());
        let (id, group) = self.user.unwrap_or(own);
        if id == 0 {
            return Ok(());
        }
        // Mounts a copy of `list` in which `lines` replaces the entries with ID `number`.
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
            // Add a group of the same name, so that `chown $USER:$USER` works.
            None => show(GROUPS, "groups", group, format!("{name}:x:{group}:\n")),
        }
    }
}

/// Mirrors the entries of `old` into `new`, so that the `missing` mount points can be created under
/// it.
fn rebuild(old: &Path, new: &Path, missing: &[&Path], depth: usize) -> io::Result<()> {
    for entry in fs::read_dir(old)? {
        let entry = entry?;
        match mirror_entry(&entry, new, missing, depth) {
            // The entry was deleted in the meantime, which is common in `/run`.
            Err(_) if fs::symlink_metadata(entry.path()).is_err() => (),
            shown => shown?,
        }
    }
    Ok(())
}

fn mirror_entry(entry: &DirEntry, new: &Path, missing: &[&Path], depth: usize) -> io::Result<()> {
    let (path, target) = (entry.path(), new.join(entry.file_name()));
    let kind = entry.file_type()?;
    let missing: Vec<&Path> =
        missing.iter().copied().filter(|mount_point| mount_point.starts_with(&path)).collect();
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
        // An empty file also works as the mount point of a socket.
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

/// Creates a mount point, as a directory or a file. New parent directories can be traversed but not
/// listed. The exception is `/runner`, because GitHub's runner must be able to list all its
/// ancestors.
fn mount_point(root: &Path, at: &Path, is_folder: bool) -> io::Result<PathBuf> {
    let target = below(root, at);
    let folder = if is_folder { Some(target.as_path()) } else { target.parent() };
    let mode = if at.starts_with("/runner") { 0o755 } else { 0o711 };
    DirBuilder::new().recursive(true).mode(mode).create(folder.unwrap_or(root))?;
    if !is_folder && !target.exists() {
        File::create(&target)?;
    }
    Ok(target)
}

/// Converts a sandbox error, including its causes, to an I/O error.
fn to_io_error(error: SandboxError) -> io::Error {
    io::Error::other(format_error_chain(&error))
}

fn below(root: &Path, path: &Path) -> PathBuf {
    root.join(path.strip_prefix("/").unwrap_or(path))
}
