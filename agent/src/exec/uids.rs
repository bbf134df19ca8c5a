//! Allocates ranges of user IDs for jobs. Agents on one machine never share a range, because jobs
//! with the same UID could signal each other and read each other's files.

use std::fs::{DirBuilder, File};
use std::ops::Range;
use std::os::unix::fs::DirBuilderExt as _;
use std::path::Path;

use anyhow::Context as _;
use steading_base::try_lock;

/// The directory with the lock files that all agents on a machine share. Only root can access it.
pub const LOCKS: &str = "/run/steading-uids";

/// The first UID for automatic allocation. It is above the range that `useradd` uses.
const FIRST: u32 = 70_000;

/// The first UID to allocate in a small user namespace, such as a pod's with 65,536 IDs. Allocation
/// there stops below the reserved range, which ends at [`RESERVED_LAST`].
pub(crate) const FIRST_IN_SMALL_NAMESPACE: u32 = 60_000;

/// The last UID of a range that is never allocated to jobs.
pub(crate) const RESERVED_LAST: u32 = 64_999;

/// The distance from a job's UID to the UID that owns the job's user namespace.
pub(crate) const NAMESPACE_OWNER_OFFSET: u32 = 500;

/// The owner of the directories that a job must not modify even with `sudo`. This UID is in the
/// reserved range, and is not mapped into any job's user namespace.
pub(crate) const KEEPER: u32 = RESERVED_LAST - 1;

/// Number of UIDs per lock. This exceeds the number of slots of any agent.
const RANGE: u32 = 1_000;

/// Number of ranges available for automatic allocation.
const RANGES_MAX: u32 = 50;

/// Number of UIDs in a job's private container engine, as images expect. This includes root, which
/// maps to the job's user.
pub(crate) const SUBORDINATES: u32 = 1 << 16;

/// The first subordinate UID, that is, the first host UID for users inside jobs' private
/// containers. It is above the subordinate ranges that `useradd` assigns, and low enough that all
/// IDs fit into a signed 32-bit integer.
const SUBORDINATES_FIRST: u32 = 600_100_000;

/// Number of slots per agent that have subordinate UIDs.
pub(crate) const SUBORDINATE_SLOTS: u32 = 470;

/// Returns how many UIDs from `base` on belong to an agent that requested `count`. Locks cover
/// whole ranges, so this can exceed `count`.
pub(crate) const fn locked_count(base: u32, count: u32) -> u32 {
    let last = base.saturating_add(count.saturating_sub(1)).saturating_add(NAMESPACE_OWNER_OFFSET);
    (last / RANGE * RANGE).saturating_add(RANGE).saturating_sub(base)
}

/// Returns the first subordinate UID for the containers of a job that runs as `user`. Jobs on one
/// machine get disjoint IDs if their agents' ranges were allocated automatically.
pub(crate) const fn subordinate(user: u32) -> Option<u32> {
    let range = (user / RANGE + RANGES_MAX - FIRST / RANGE % RANGES_MAX) % RANGES_MAX;
    let slot = user % RANGE;
    if slot >= SUBORDINATE_SLOTS {
        return None;
    }
    Some(SUBORDINATES_FIRST + (range * SUBORDINATE_SLOTS + slot) * SUBORDINATES)
}

/// Whether `uid` is one of the job users `users`, or a subordinate UID of one of them.
///
/// [`subordinate`] has no inverse, because it wraps around: users 61,000 and 111,000 get the same
/// IDs. Only the caller knows which of them its jobs use.
pub(crate) fn belongs_to(uid: u32, users: &Range<u32>) -> bool {
    let has_uid = |first: u32| (first..first + SUBORDINATES).contains(&uid);
    users.contains(&uid)
        || uid >= SUBORDINATES_FIRST && users.clone().filter_map(subordinate).any(has_uid)
}

/// A range of UIDs that this process has locked.
#[derive(Debug)]
pub struct Uids {
    base: u32,
    _locks: Vec<File>,
}

impl Uids {
    /// Locks `count` UIDs starting at `base`, or the first free range if `base` is `None`.
    ///
    /// # Errors
    ///
    /// Another agent holds the range, or the lock files in `dir` cannot be used.
    pub fn take(dir: &Path, base: Option<u32>, count: u32) -> anyhow::Result<Self> {
        DirBuilder::new()
            .recursive(true)
            .mode(0o700)
            .create(dir)
            .with_context(|| format!("cannot create `{}`", dir.display()))?;
        if let Some(base) = base {
            // Include the additional UID that owns each job's user namespace.
            let last =
                base.saturating_add(count.saturating_sub(1)).saturating_add(NAMESPACE_OWNER_OFFSET);
            // Check whole ranges, because an agent kills all processes of its ranges' users at
            // startup.
            let ranges = base / RANGE..=last / RANGE;
            anyhow::ensure!(
                !ranges.contains(&(RESERVED_LAST / RANGE)),
                "user IDs {base} to {last} overlap the {RANGE} IDs up to {RESERVED_LAST}, which \
                 are reserved for the agent; start the range at {FIRST}"
            );
            let locks: Option<Vec<File>> =
                ranges.map(|range| lock(dir, range)).collect::<anyhow::Result<_>>()?;
            let locks = locks.with_context(|| {
                format!("another agent on this machine is using the user IDs starting at {base}")
            })?;
            return Ok(Self { base, _locks: locks });
        }
        let ranges = ranges(&std::fs::read_to_string("/proc/self/uid_map").unwrap_or_default());
        for range in ranges.clone() {
            if let Some(lock) = lock(dir, range)? {
                return Ok(Self { base: range * RANGE, _locks: vec![lock] });
            }
        }
        anyhow::bail!(
            "no user IDs are left for jobs: all ranges are in use by {} other agents on this \
             machine",
            ranges.len()
        )
    }

    /// Returns the first UID of the range.
    pub const fn base(&self) -> u32 {
        self.base
    }
}

/// Returns the range numbers to allocate from. `uid_map` holds the user namespace's
/// `FIRST OUTSIDE COUNT` lines.
fn ranges(uid_map: &str) -> Range<u32> {
    let has_many = |line: &str| {
        let numbers: Vec<u64> = line.split_whitespace().flat_map(str::parse).collect();
        let end = u64::from(FIRST + RANGES_MAX * RANGE);
        matches!(numbers[..], [first, _, count] if first <= FIRST.into() && first + count >= end)
    };
    match uid_map.is_empty() || uid_map.lines().any(has_many) {
        true => FIRST / RANGE..FIRST / RANGE + RANGES_MAX,
        false => FIRST_IN_SMALL_NAMESPACE / RANGE..RESERVED_LAST / RANGE,
    }
}

/// Locks a range. Returns `None` if another agent holds it.
fn lock(dir: &Path, range: u32) -> anyhow::Result<Option<File>> {
    let path = dir.join((range * RANGE).to_string());
    try_lock(&path, 0o600).with_context(|| format!("cannot lock `{}`", path.display()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_two_jobs_share_the_users_of_their_containers() {
        let mut last = SUBORDINATES_FIRST - SUBORDINATES;
        for range in 0..RANGES_MAX {
            for slot in 0..SUBORDINATE_SLOTS {
                let user = FIRST + range * RANGE + slot;
                let first = subordinate(user).unwrap();
                assert_eq!(first, last + SUBORDINATES, "{user}");
                let is_own = |uid| belongs_to(uid, &(user..user + 1));
                assert!(is_own(first) && is_own(first + SUBORDINATES - 1), "{user}");
                assert!(!is_own(first - 1) && !is_own(first + SUBORDINATES), "{user}");
                last = first;
            }
        }
        assert!(i32::try_from(last + SUBORDINATES).is_ok());
        assert_eq!(subordinate(70_999), None);
    }

    #[test]
    fn container_users_belong_to_their_job_with_any_base() {
        for base in [60_000, 61_000, 69_000, 70_000, 119_000, 200_000] {
            let users = base..base + 8;
            let in_container = |user| subordinate(user).unwrap() + 33;
            for uid in [base, base + 7, in_container(base), in_container(base + 7)] {
                assert!(belongs_to(uid, &users), "{uid} with base {base}");
            }
            for uid in [0, 1_000, base + 8, in_container(base + 8), in_container(base + RANGE)] {
                assert!(!belongs_to(uid, &users), "{uid} with base {base}");
            }
        }
    }

    #[test]
    fn ranges_fit_the_user_namespace() {
        assert_eq!(ranges("         0          0 4294967295\n"), 70..120);
        assert_eq!(ranges("0 2013003776 65536\n"), 60..64);
    }

    #[test]
    fn no_two_agents_have_the_same_ids() {
        let dir = tempfile::tempdir().unwrap();
        let first = Uids::take(dir.path(), None, 8).unwrap();
        let second = Uids::take(dir.path(), None, 8).unwrap();
        assert_eq!((first.base(), second.base()), (70_000, 71_000));
        // The requested IDs extend into a locked range.
        let refused = Uids::take(dir.path(), Some(69_995), 8).unwrap_err();
        assert!(refused.to_string().contains("another agent"), "{refused}");
        assert_eq!(Uids::take(dir.path(), Some(61_000), 8).unwrap().base(), 61_000);
        for base in [64_000, 64_998] {
            let refused = Uids::take(dir.path(), Some(base), 2).unwrap_err();
            assert!(refused.to_string().contains("reserved for the agent"), "{refused}");
        }
        drop(first);
        assert_eq!(Uids::take(dir.path(), None, 8).unwrap().base(), 70_000);
    }
}
