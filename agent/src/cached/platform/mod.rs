//! The platform of a cached step: what of this machine it can see, and the digest of
//! all that.
//!
//! There is one list ([`plan`]). The sandbox shows what is in it, and the key covers the same
//! to its full depth: names, modes, links and content, as far as the step's user may read, run
//! or pass them ([`walk`]). What cannot be covered is not shown. Tool managers in somebody's
//! home (rustup, pyenv, nvm) are in the list of steps that name one of their programs, see
//! [`words`]: a C program's key does not depend on whose Python it was built beside.
//!
//! The list is made anew after every command and every second: what decides over it is anywhere, so
//! nobody could watch it. Content is memoised by path, inode, size and times ([`memo`]). A look at it is believed as
//! long as the kernel tells of no change ([`watch`]), and [`TRUST`] at most; where it cannot tell,
//! [`TRUST_UNWATCHED`], and never for what has to be known after a command.

mod asked;
mod called;
mod homes;
mod job_changes;
mod links;
mod machine;
mod memo;
mod plan;
mod walk;
mod watch;
mod words;

use std::collections::{BTreeMap, HashMap};
use std::ffi::OsStr;
use std::fs;
use std::io;
use std::os::unix::ffi::OsStrExt as _;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};

use nix::sys::statvfs::{FsFlags, statvfs};
use parking_lot::{Mutex, MutexGuard};
use steading_base::blocking;
use tokio_util::sync::CancellationToken;

use asked::Asked;
pub use asked::ToolQuery;
pub(crate) use called::shell_scripts;
use links::Links;
pub(crate) use links::normal;
pub use machine::machine_id;
use memo::Hash;
pub use memo::memo_dir;
use plan::Plan;
pub(crate) use plan::{jdk, names_java};
use walk::{Kind, Looked, Stat};
use watch::Watch;
pub(super) use watch::insist;
pub(crate) use words::{IN_TMP, asked_beside, asks_git, words};

use super::servers::Before;
use crate::sandbox::{Bind, Cover, Support, Unseen};

/// Folders among the memos: of tools that jobs fetched, and of what steps depended on.
pub(super) const OF_JOBS: &str = "job";
pub(super) const OF_STEPS: &str = "steps";

/// Most of what every cached step sees.
const SYSTEM: &str = "/usr";

/// How long a look is believed while the kernel tells of no change: it does not hear of
/// everything.
const TRUST: Duration = Duration::from_secs(10);

/// The same where the kernel tells nothing: a run of many cached steps looks once.
const TRUST_UNWATCHED: Duration = Duration::from_secs(1);

/// Most queries whose answers are kept for that long.
const SEEN_MAX: usize = 64;

/// How many jobs begin before memos are looked through for old ones.
const JOBS_BETWEEN_SWEEPS: u64 = 256;

/// Most files with several names that are looked at each time. A store of packages that has more
/// is not believed to be as it was.
const LINKED_MAX: usize = 10_000;

/// Most things that are covered for one step: each is a mount.
const COVERS_MAX: usize = 1_000;

/// Why the platform's fingerprint could not be made.
#[derive(Debug, thiserror::Error)]
pub enum PlatformError {
    #[error("cannot read tool `{path}` to compute the cache key")]
    Read {
        path: PathBuf,
        #[source]
        source: io::Error,
    },
    #[error(
        "`{path}` is too large to include in the cache key (more than {} files or {} GiB); remove \
         it from PATH or `cache.tools`",
        walk::FILES_MAX,
        walk::BYTES_MAX >> 30
    )]
    TooBig { path: PathBuf },
    #[error(
        "`{path}` cannot be mounted in the sandbox because it contains more than {COVERS_MAX} \
         sockets, log files and unreadable directories; remove it from PATH or `cache.tools`"
    )]
    TooManyCovers { path: PathBuf },
    #[error(
        "the job's user cannot access `{0}` in `cache.tools`; make its parent directories \
         accessible to all users, and share it with `stead agent --mount` unless it is in a system \
         directory"
    )]
    Hidden(String),
    #[error(
        "invalid entry `{0}` in `cache.tools`: expected `rustup`, `pyenv`, `nvm` or an absolute \
         path without `..`"
    )]
    Tool(String),
    #[error("cannot determine which Python version pyenv would select: {0}")]
    Python(String),
    /// A program, and the rest of the sentence.
    #[error("`{0}` {1}")]
    Barred(String, String),
    #[error("the job changed `{0}`, and cached steps see only the machine's original")]
    ChangedByJob(PathBuf),
    #[error("`{0}` exists only in this job's file system, which is hidden from cached steps")]
    OnlyInJob(PathBuf),
    #[error("the step was cancelled while this machine's tools were being fingerprinted")]
    Cancelled,
}

impl PlatformError {
    /// Whether the pipeline has to be corrected.
    pub(super) fn is_of_the_pipeline(&self) -> bool {
        matches!(self, Self::Hidden(_) | Self::Tool(_))
    }
}

/// This machine's tools. One per agent.
#[derive(Debug)]
pub struct Platform {
    /// Memos of fingerprints.
    dir: PathBuf,
    /// The environment of whom the tools belong to.
    env: BTreeMap<String, String>,
    /// Held while tools are looked at: who comes second finds what the first one found.
    known: Mutex<Known>,
    /// Something ran since that was looked into. Apart from it: a look may take a minute.
    is_doubted: AtomicBool,
    /// See [`Platform::read_ahead`].
    has_read_ahead: AtomicBool,
    /// Held while it does: a look that read the same beside it would take twice as long.
    reads_ahead: Arc<Mutex<()>>,
    watch: Watch,
    /// What the kernel offers, once that is known to be enough.
    pub(super) enforced: Mutex<Option<Support>>,
    /// Who took requests when the job of a workspace began: one for each slot.
    before: Mutex<BTreeMap<PathBuf, Before>>,
    /// How many began.
    jobs: AtomicU64,
}

/// What was found out, all of it since the last change that was told.
#[derive(Debug, Default)]
struct Known {
    /// By their paths without links: no watch hears of a link on the way.
    roots: HashMap<PathBuf, (Instant, Root)>,
    /// Of folders of PATH.
    links: Links,
    /// What the last steps saw: most of a run's ask the same.
    seen: Vec<(Instant, Asked, Arc<Toolset>)>,
}

/// One thing of the list.
#[derive(Debug, Clone)]
struct Root {
    sums: memo::Sums,
    /// What is not shown of it: from the root, and whether it is a folder.
    covered: Arc<[(PathBuf, bool)]>,
    /// What may be written by another name, as it was; none where that is too much.
    linked: Option<Arc<[(PathBuf, Stat)]>>,
    /// Number of the folder or file itself: the kernel does not tell of a folder above it that is
    /// exchanged.
    inode: Option<u64>,
}

impl Root {
    /// Whether the same stands at its path, and nobody wrote to it by a name that is not watched.
    fn is_as_it_was(&self, path: &Path) -> bool {
        let Some(linked) = &self.linked else { return false };
        inode_of(path) == self.inode
            && linked.iter().all(|(path, stat)| stat_of(path).as_ref() == Some(stat))
    }
}

fn inode_of(path: &Path) -> Option<u64> {
    fs::symlink_metadata(path).ok().map(|about| about.ino())
}

fn stat_of(path: &Path) -> Option<Stat> {
    fs::symlink_metadata(path).ok().map(|about| Stat::of(&about))
}

/// What one step sees.
#[derive(Debug, Clone, Default)]
pub struct Toolset {
    /// For the key: name and digest, sorted.
    pub properties: Vec<(String, String)>,
    /// All that the sandbox shows of the machine.
    pub binds: Vec<Bind>,
    /// Settings from the job's root, as pairs of the path in the sandbox and the contents.
    pub settings: Vec<(PathBuf, Vec<u8>)>,
    /// The host's files and directories that decided which versions of tools are in `binds`.
    selectors: Vec<PathBuf>,
    /// What of `binds` is not shown.
    pub covers: Vec<Cover>,
    pub links: Vec<(PathBuf, PathBuf)>,
    /// PATH inside.
    pub path: Vec<String>,
    /// What else is on PATH outside. In no key: it is different for everybody.
    pub unseen: Vec<Unseen>,
    /// JAVA_HOME, the job's or the machine's, where that Java is shown for this step.
    pub java: Option<String>,
    /// Of each of `binds`: see [`memo::Sums`].
    stamps: Vec<Hash>,
}

impl Platform {
    /// `dir` keeps the memos; `env` is the environment whose PATH and homes count.
    pub fn new(dir: PathBuf, env: BTreeMap<String, String>) -> Self {
        let (known, enforced, before) = (Mutex::default(), Mutex::default(), Mutex::default());
        let (is_doubted, has_read_ahead, reads_ahead, jobs) = Default::default();
        let watch = Watch::new();
        Self {
            dir,
            env,
            known,
            is_doubted,
            has_read_ahead,
            reads_ahead,
            watch,
            enforced,
            before,
            jobs,
        }
    }

    /// Removes the memos of folders and steps that there are no more: a job's tools have new names in
    /// each data folder.
    fn forget_old(&self) {
        for memos in ["", OF_JOBS, OF_STEPS].iter().filter(|_| self.dir.is_absolute()) {
            memo::forget_old(&self.dir.join(memos));
        }
    }

    /// A job begins in this workspace; `asks`: one of its cached steps may use the network.
    pub(crate) fn begin_job(&self, workspace: PathBuf, asks: bool) {
        if self.jobs.fetch_add(1, Ordering::Relaxed).is_multiple_of(JOBS_BETWEEN_SWEEPS) {
            self.forget_old();
        }
        let mut all = self.before.lock();
        match asks {
            true => drop(all.insert(workspace, Before::now())),
            false => drop(all.remove(&workspace)),
        }
    }

    /// Who took requests then; none where that is not known.
    pub(super) fn before_job(&self, workspace: &Path) -> Option<Before> {
        self.before.lock().get(workspace).cloned()
    }

    /// The environment of whom the tools belong to.
    pub(super) fn env(&self) -> &BTreeMap<String, String> {
        &self.env
    }

    /// Where the memos are.
    pub(super) fn dir(&self) -> &Path {
        &self.dir
    }

    /// Something ran that may have changed the machine: look again. Never waits.
    pub fn distrust(&self) {
        self.is_doubted.store(true, Ordering::SeqCst);
    }

    /// Whether there is a memo of the system's tools: else all of them have to be read.
    pub(super) fn is_known(&self) -> bool {
        memo::knows(&self.dir, Path::new(SYSTEM))
    }

    /// On a machine that has no memo of its tools, reads them for one while the steps before a cached
    /// one run. That one looks for itself: no watch hears of all that these may do meanwhile. What
    /// fails here fails there again, and is said.
    pub(crate) async fn read_ahead(&self) {
        let (dir, root) = (self.dir.clone(), Path::new(SYSTEM));
        if !self.has_read_ahead.swap(true, Ordering::Relaxed) && !self.is_known() {
            let (reads, cancel) = (Arc::clone(&self.reads_ahead), CancellationToken::new());
            let _ends_with_the_job = cancel.clone().drop_guard();
            let read = move || {
                let _reads = reads.lock();
                memo::digest(&dir, root, &walk::look(root, None)?, &cancel)
            };
            let _ = blocking(read).await;
        }
    }

    /// What the step sees, and its fingerprint. Reads the disk.
    ///
    /// # Errors
    ///
    /// [`PlatformError`] names the tool that cannot be read, or that the job has changed.
    pub fn tools(&self, query: &ToolQuery<'_>) -> Result<Arc<Toolset>, PlatformError> {
        job_changes::check_query(query)?;
        let tools = self.look(query, TRUST_UNWATCHED)?;
        job_changes::check_tools(query.workspace, &tools)?;
        Ok(tools)
    }

    /// Whether the step would see the same now. To be asked when its command has ended: what
    /// it gave belongs to the tools that its key names.
    ///
    /// # Errors
    ///
    /// As [`Self::tools`].
    pub fn is_as_before(
        &self,
        query: &ToolQuery<'_>,
        before: &Toolset,
    ) -> Result<bool, PlatformError> {
        let now = match self.look(query, Duration::ZERO) {
            // The step itself has changed which one is asked for.
            Err(PlatformError::Python(_) | PlatformError::Barred(..)) => return Ok(false),
            now => now?,
        };
        Ok(now.properties == before.properties && now.stamps == before.stamps)
    }

    fn look(
        &self,
        query: &ToolQuery<'_>,
        trust_unwatched: Duration,
    ) -> Result<Arc<Toolset>, PlatformError> {
        let mut known = unless_cancelled(&self.known, query.cancel)?;
        if self.is_doubted.swap(false, Ordering::SeqCst) {
            known.seen.clear();
            // Otherwise the kernel tells.
            if !self.watch.is_complete() {
                *known = Known::default();
            }
        }
        let now = Instant::now();
        let trust = if self.watch.is_quiet() { TRUST } else { trust_unwatched };
        if trust != TRUST && self.watch.is_complete() {
            *known = Known::default();
        }
        let trusted = trust_unwatched.min(TRUST_UNWATCHED);
        known.seen.retain(|(at, ..)| now.saturating_duration_since(*at) < trusted);
        if let Some((.., seen)) = known.seen.iter().find(|(_, asked, _)| asked.answers(query)) {
            return Ok(Arc::clone(seen));
        }
        let old = |at: &Instant| now.saturating_duration_since(*at) >= trust;
        known.roots.retain(|path, (at, root)| !old(at) && root.is_as_it_was(path));
        known.links.forget(old);
        // What was not looked at is not watched yet.
        let watched = known.roots.contains_key(Path::new(SYSTEM));
        let mut plan = Plan::new(query, &self.env, &mut known.links)?;
        if !watched {
            known.links = Links::default();
        }
        let mut properties = machine::properties(query.words);
        if !may_run(&query.workspace.dir()) {
            properties.push(("workspace".to_owned(), "noexec".to_owned()));
        }
        let (mut covers, mut stamps) = (Vec::new(), Vec::new());
        for bind in &mut plan.binds {
            if let Ok(real) = fs::canonicalize(&bind.source) {
                bind.source = real;
            }
            let root = match known.roots.get(&bind.source) {
                Some((_, root)) => root.clone(),
                None => {
                    let before = Instant::now();
                    let root = self.look_at(&bind.source, query.cancel)?;
                    // The kernel tells of changes since before the look.
                    let at = if self.watch.is_complete() { Instant::now() } else { before };
                    known.roots.insert(bind.source.clone(), (at, root.clone()));
                    root
                }
            };
            // By where it is seen, which does not tell whose home it is in.
            let name = format!("tool:{}", bind.target.display());
            let digest = blake3::Hash::from_bytes(root.sums.digest).to_hex();
            stamps.push(root.sums.stamp);
            // Its own mode is not among what is in it.
            let mode = fs::metadata(&bind.source).map_or(0, |about| about.mode() & 0o7777);
            let noexec = if may_run(&bind.source) { "" } else { " noexec" };
            properties.push((name, format!("{digest} {mode:o}{noexec}")));
            covers.extend(
                root.covered.iter().map(|(path, folder)| Cover {
                    target: bind.target.join(path),
                    folder: *folder,
                }),
            );
        }
        if covers.len() > COVERS_MAX {
            let path = covers.swap_remove(0).target;
            return Err(PlatformError::TooManyCovers { path });
        }
        properties.extend(plan.settings.iter().map(|(path, contents)| {
            (format!("tool:{}", path.display()), blake3::hash(contents).to_hex().to_string())
        }));
        properties.sort();
        let Plan { binds, settings, selectors, links, path, unseen, java, opened, listened_for } =
            plan;
        let seen = Arc::new(Toolset {
            properties,
            binds,
            settings,
            selectors,
            covers,
            links,
            path,
            unseen,
            java,
            stamps,
        });
        // Which tools of a home a step has, its workspace may say.
        if query.tools.is_empty() && !opened && known.seen.len() < SEEN_MAX {
            known.seen.push((now, Asked::of(query, listened_for), Arc::clone(&seen)));
        }
        Ok(seen)
    }

    fn look_at(&self, path: &Path, cancel: &CancellationToken) -> Result<Root, PlatformError> {
        drop(unless_cancelled(&self.reads_ahead, cancel)?);
        let inode = inode_of(path);
        let mut looked = walk::look(path, Some(&self.watch))?;
        let linked = std::mem::take(&mut looked.linked);
        let linked = (linked.len() <= LINKED_MAX).then(|| linked.into());
        let sums = memo::digest(&self.dir, path, &looked, cancel)?;
        Ok(Root { sums, covered: covered(&looked), linked, inode })
    }
}

/// Waits for whoever reads tools.
fn unless_cancelled<'a, T>(
    lock: &'a Mutex<T>,
    cancel: &CancellationToken,
) -> Result<MutexGuard<'a, T>, PlatformError> {
    loop {
        match lock.try_lock_for(memo::LOCK_POLL) {
            Some(held) => return Ok(held),
            None if cancel.is_cancelled() => return Err(PlatformError::Cancelled),
            None => (),
        }
    }
}

/// Whether programs on its file system may run.
fn may_run(path: &Path) -> bool {
    !statvfs(path).is_ok_and(|about| about.flags().contains(FsFlags::ST_NOEXEC))
}

fn covered(looked: &Looked) -> Arc<[(PathBuf, bool)]> {
    let all = looked.listings.iter().flat_map(|listing| {
        listing.entries.iter().filter_map(|entry| {
            let Kind::Covered { folder } = entry.kind else { return None };
            let above = Path::new(OsStr::from_bytes(&listing.folder));
            Some((above.join(OsStr::from_bytes(&entry.name)), folder))
        })
    });
    all.collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_end_of_a_step_does_not_wait_for_the_look_of_another() {
        let platform = Platform::new(PathBuf::new(), BTreeMap::new());
        let (ended, heard) = std::sync::mpsc::sync_channel(1);
        let told = std::thread::scope(|scope| {
            let _looking = platform.known.lock();
            scope.spawn(|| {
                platform.distrust();
                ended.send(())
            });
            heard.recv_timeout(Duration::from_secs(60))
        });
        assert_eq!(told, Ok(()));
    }
}
