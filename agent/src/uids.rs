//! Ranges of user ids for jobs, of which no two agents of a machine use the same: jobs of
//! two agents under one uid could signal and read each other.

use std::fs::{DirBuilder, File};
use std::os::unix::fs::DirBuilderExt as _;
use std::path::Path;

use anyhow::Context as _;
use steading_base::try_lock;

use crate::sandbox::{OUTER_ABOVE_JOB, OUTER_ID};

/// Where the locks are that all agents of a machine see. Root's alone.
pub const LOCKS: &str = "/run/steading-uids";

/// First user id that is taken by itself: above what `useradd` hands out.
const FIRST: u32 = 70_000;

/// The same in a user namespace that lacks those, as a pod's with its 65,536: up to the range of [`OUTER_ID`].
const FIRST_OF_FEW: u32 = 60_000;

/// User ids that one lock stands for: more than an agent has slots.
const RANGE: u32 = 1_000;

/// Ranges that are tried.
const RANGES_MAX: u32 = 50;

/// How many users there are in a job's own containers, as images expect: root, who is the job's user
/// outside, and so many others but one.
pub(crate) const SUBORDINATES: u32 = 1 << 16;

/// First of these others: above what `useradd` hands out for the same, and all of them below what
/// some programs take for negative.
const SUBORDINATES_FIRST: u32 = 600_100_000;

/// Slots of an agent that have some.
pub(crate) const SUBORDINATE_SLOTS: u32 = 470;

/// How many ids from `base` on belong to an agent that took `count` of them: locks are for whole
/// ranges.
pub(crate) const fn held(base: u32, count: u32) -> u32 {
    let last = base.saturating_add(count.saturating_sub(1)).saturating_add(OUTER_ABOVE_JOB);
    (last / RANGE * RANGE).saturating_add(RANGE).saturating_sub(base)
}

/// The first of the others in containers of a job that runs as `user`. No two jobs of a machine share
/// one, where their agents chose their ranges themselves.
pub(crate) const fn subordinate(user: u32) -> Option<u32> {
    let range = (user / RANGE + RANGES_MAX - FIRST / RANGE % RANGES_MAX) % RANGES_MAX;
    let slot = user % RANGE;
    if slot >= SUBORDINATE_SLOTS {
        return None;
    }
    Some(SUBORDINATES_FIRST + (range * SUBORDINATE_SLOTS + slot) * SUBORDINATES)
}

/// The user of the job to which this one belongs: itself, unless it is of a container.
pub(crate) const fn of_job(user: u32) -> u32 {
    let Some(above) = user.checked_sub(SUBORDINATES_FIRST) else { return user };
    let place = above / SUBORDINATES;
    let (range, slot) = (place / SUBORDINATE_SLOTS, place % SUBORDINATE_SLOTS);
    if range < RANGES_MAX { FIRST + range * RANGE + slot } else { user }
}

/// A range that this process holds.
#[derive(Debug)]
pub struct Uids {
    base: u32,
    _locks: Vec<File>,
}

impl Uids {
    /// A range with `count` ids from `base` on; without one, the first that is free.
    ///
    /// # Errors
    ///
    /// Another agent has it, or the locks in `dir` cannot be used.
    pub fn take(dir: &Path, base: Option<u32>, count: u32) -> anyhow::Result<Self> {
        DirBuilder::new()
            .recursive(true)
            .mode(0o700)
            .create(dir)
            .with_context(|| format!("cannot create `{}`", dir.display()))?;
        if let Some(base) = base {
            // Each job's sandboxes have a user of their own, too.
            let last = base.saturating_add(count.saturating_sub(1)).saturating_add(OUTER_ABOVE_JOB);
            // An agent holds them whole, and kills at its start what runs as any of their users.
            let ranges = base / RANGE..=last / RANGE;
            anyhow::ensure!(
                !ranges.contains(&(OUTER_ID / RANGE)),
                "user IDs {base} to {last} overlap the {RANGE} IDs up to {OUTER_ID}, which are \
                 reserved for sandboxes; start the range at {FIRST}"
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

    /// The first of the ids.
    pub const fn base(&self) -> u32 {
        self.base
    }
}

/// The ranges to choose from, by the lines `FIRST OUTSIDE COUNT` that say which users there are.
fn ranges(uid_map: &str) -> std::ops::Range<u32> {
    let has_many = |line: &str| {
        let numbers: Vec<u64> = line.split_whitespace().flat_map(str::parse).collect();
        let end = u64::from(FIRST + RANGES_MAX * RANGE);
        matches!(numbers[..], [first, _, count] if first <= FIRST.into() && first + count >= end)
    };
    match uid_map.is_empty() || uid_map.lines().any(has_many) {
        true => FIRST / RANGE..FIRST / RANGE + RANGES_MAX,
        false => FIRST_OF_FEW / RANGE..OUTER_ID / RANGE,
    }
}

/// None: another one holds it.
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
                assert_eq!([of_job(first), of_job(first + SUBORDINATES - 1)], [user; 2]);
                last = first;
            }
        }
        assert!(i32::try_from(last + SUBORDINATES).is_ok());
        assert_eq!((subordinate(70_999), of_job(1_000)), (None, 1_000));
    }

    #[test]
    fn jobs_get_users_that_there_are() {
        assert_eq!(ranges("         0          0 4294967295\n"), 70..120);
        assert_eq!(ranges("0 2013003776 65536\n"), 60..64);
    }

    #[test]
    fn no_two_agents_have_the_same_ids() {
        let dir = tempfile::tempdir().unwrap();
        let first = Uids::take(dir.path(), None, 8).unwrap();
        let second = Uids::take(dir.path(), None, 8).unwrap();
        assert_eq!((first.base(), second.base()), (70_000, 71_000));
        // A range may reach into the next one.
        let refused = Uids::take(dir.path(), Some(69_995), 8).unwrap_err();
        assert!(refused.to_string().contains("another agent"), "{refused}");
        assert_eq!(Uids::take(dir.path(), Some(61_000), 8).unwrap().base(), 61_000);
        for base in [64_000, 64_998] {
            let refused = Uids::take(dir.path(), Some(base), 2).unwrap_err();
            assert!(refused.to_string().contains("reserved for sandboxes"), "{refused}");
        }
        drop(first);
        assert_eq!(Uids::take(dir.path(), None, 8).unwrap().base(), 70_000);
    }
}
