//! Commits an upgrade by raising the farm's feature level, the version number that determines which
//! features and formats the coordinators may use. Until then, the upgrade can be rolled back.
//!
//! The level is raised a grace period after the last coordinator supports it, or earlier on an
//! admin's request. The start of the grace period is in the replicated state, so a leader change
//! does not affect it.

use std::time::Duration;

use anyhow::Context as _;
use steading_base::{Backoff, now_ms};
use steading_core::{Proposal, State};
use steading_proto::v1;
use steading_raft::Replica;

use crate::util::controller::{Controller, Next, Scope};

/// Bounds for the interval between checks. A leader whose clock has jumped loses leadership in less
/// than `PERIOD_MAX`, before a second check could confirm a wrong time.
const PERIOD_MIN: Duration = Duration::from_millis(100);
const PERIOD_MAX: Duration = Duration::from_secs(30);

/// Returns the upgrade that all coordinators support, with the time at which it will be committed
/// automatically.
pub(crate) fn pending(state: &State, grace_ms: u64) -> Option<v1::PendingUpgrade> {
    let (feature_level, since) = state.pending_upgrade()?;
    Some(v1::PendingUpgrade { feature_level, commit_ms: since.plus_ms(grace_ms).as_ms() })
}

/// Commits upgrades after their grace period, for levels up to `supported_level`.
#[derive(Debug)]
pub(crate) struct UpgradeCommitter {
    replica: Replica,
    supported_level: u32,
    grace_ms: u64,
    /// The upgrade that was due at the previous check.
    due_before: Option<v1::PendingUpgrade>,
}

impl UpgradeCommitter {
    pub(crate) fn new(replica: Replica, supported_level: u32, grace_ms: u64) -> Self {
        Self { replica, supported_level, grace_ms, due_before: None }
    }

    fn period(&self) -> Duration {
        Duration::from_millis(self.grace_ms / 10).clamp(PERIOD_MIN, PERIOD_MAX)
    }
}

impl Controller for UpgradeCommitter {
    const NAME: &'static str = "upgrade";
    const SCOPE: Scope = Scope::Leader;

    async fn reconcile(&mut self) -> anyhow::Result<Next> {
        let due = pending(&self.replica.view(), self.grace_ms).filter(|upgrade| {
            upgrade.feature_level <= self.supported_level && upgrade.commit_ms <= now_ms()
        });
        let due_before = std::mem::replace(&mut self.due_before, due);
        // Commit only if the upgrade was also due at the previous check. A commit cannot be undone,
        // so one wrong clock reading must not trigger it.
        if let Some(upgrade) = due.filter(|_| due == due_before) {
            let level = upgrade.feature_level;
            let committed = self.replica.propose(Proposal::SetFeatureLevel { level }).await;
            committed.context("cannot commit the upgrade yet")?;
            tracing::info!(level, "upgrade.committed");
        }
        Ok(Next::After(self.period()))
    }

    fn backoff(&self) -> Backoff {
        Backoff::new(self.period(), PERIOD_MAX)
    }
}
