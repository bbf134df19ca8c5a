//! Identifies the sockets that jobs open in the host's network, by the IDs that own them.

use std::ops::Range;

use crate::exec::uids::{self, SUBORDINATES};

/// The host's IDs that only one agent's jobs use.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct JobOwners {
    /// The UIDs of the slots, and their subordinate UIDs, which include root in a job.
    pub(super) users: Vec<Range<u32>>,
    /// The GID of user-mode stacks. A stack keeps UID 0, which it needs to enter a job's network.
    pub(super) stack_group: u32,
}

impl JobOwners {
    /// `reserved` holds the IDs that the agent has locked. Returns `None` if it is empty.
    pub(super) fn new(reserved: Range<u32>) -> Option<Self> {
        let stack_group = reserved.clone().next_back()?;
        let mut users = vec![reserved.clone()];
        for first in reserved.filter_map(uids::subordinate) {
            match users.last_mut() {
                Some(last) if last.end == first => last.end += SUBORDINATES,
                _ => users.push(first..first + SUBORDINATES),
            }
        }
        Some(Self { users, stack_group })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn owners_include_root_in_each_job_but_no_user_of_the_host_or_of_another_agent() {
        let owners = JobOwners::new(70_000..71_000).unwrap();
        let covers = |uid| owners.users.iter().any(|users| users.contains(&uid));
        let root = |user| uids::subordinate(user).unwrap() + SUBORDINATES - 1;
        assert!([70_000, 70_999, root(70_000), root(70_469)].into_iter().all(covers));
        assert!(![0, 1_000, 71_000, root(71_000)].into_iter().any(covers));
        assert_eq!((owners.users.len(), owners.stack_group), (2, 70_999));
        assert_eq!(JobOwners::new(0..0), None);
    }
}
