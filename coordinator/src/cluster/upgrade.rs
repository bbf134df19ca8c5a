//! Commits an upgrade by raising the feature level. Until then, the upgrade can be rolled back.
//!
//! The level is raised a grace period after the last coordinator supports it, or earlier on an
//! admin's request. The start of the grace period is in the replicated state, so a leader change
//! does not affect it.

use std::time::Duration;

use steading_base::now_ms;
use steading_core::{Proposal, State};
use steading_proto::v1;
use tokio::time::{MissedTickBehavior, interval};
use tokio_util::sync::CancellationToken;

use crate::replica::Replica;

/// Bounds for the interval between checks. A leader whose clock has jumped loses leadership in less
/// than `PERIOD_MAX`.
const PERIOD_MIN: Duration = Duration::from_millis(100);
const PERIOD_MAX: Duration = Duration::from_secs(30);

/// Returns the upgrade that all coordinators support, with the time at which it will be committed
/// automatically.
pub(crate) fn pending(state: &State, grace_ms: u64) -> Option<v1::PendingUpgrade> {
    let (feature_level, since) = state.pending_upgrade()?;
    Some(v1::PendingUpgrade { feature_level, commit_ms: since.plus_ms(grace_ms).as_ms() })
}

/// Commits upgrades after their grace period, until `stop` is cancelled. It acts only on the
/// leader, and only for levels up to `supported_level`.
///
/// # Errors
///
/// Never fails. A failed proposal is retried.
pub(crate) async fn run(
    replica: Replica,
    supported_level: u32,
    grace_ms: u64,
    stop: CancellationToken,
) -> anyhow::Result<()> {
    let mut ticks = interval(Duration::from_millis(grace_ms / 10).clamp(PERIOD_MIN, PERIOD_MAX));
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let mut due_before = None;
    while stop.run_until_cancelled(ticks.tick()).await.is_some() {
        let leads = replica.raft_status().borrow().leads;
        let due = pending(&replica.view(), grace_ms).filter(|upgrade| {
            leads && upgrade.feature_level <= supported_level && upgrade.commit_ms <= now_ms()
        });
        // Require two consecutive checks to agree, because a commit cannot be undone.
        if let Some(upgrade) = due.filter(|_| due == due_before) {
            let level = upgrade.feature_level;
            match replica.propose(Proposal::SetFeatureLevel { level }).await {
                Ok(_) => tracing::info!(level, "upgrade.committed"),
                Err(error) => tracing::debug!(%error, "cannot commit the upgrade yet"),
            }
        }
        due_before = due;
    }
    Ok(())
}
