//! An upgrade can be taken back until it is committed: the feature level is raised some time after
//! the last coordinator knows the next one, or when an admin says so. When that time began stands in
//! the state, so it is the same whoever leads.

use std::time::Duration;

use steading_base::now_ms;
use steading_core::{Proposal, State};
use steading_proto::v1;
use tokio::time::{MissedTickBehavior, interval};
use tokio_util::sync::CancellationToken;

use crate::replica::Replica;

/// Bounds of the time between two looks. A leader whose clock has jumped hands over sooner than the
/// longer one.
const PERIOD_MIN: Duration = Duration::from_millis(100);
const PERIOD_MAX: Duration = Duration::from_secs(30);

/// The upgrade that all coordinators have, and that is committed by itself `grace_ms` later.
pub(crate) fn pending(state: &State, grace_ms: u64) -> Option<v1::PendingUpgrade> {
    let (feature_level, since) = state.pending_upgrade()?;
    Some(v1::PendingUpgrade { feature_level, commit_ms: since.plus_ms(grace_ms).as_ms() })
}

/// Commits upgrades whose time is over, where this replica leads and its version `knows` their level.
/// Until `stop`.
///
/// # Errors
///
/// None: what fails is tried again.
pub(crate) async fn run(
    replica: Replica,
    knows: u32,
    grace_ms: u64,
    stop: CancellationToken,
) -> anyhow::Result<()> {
    let mut ticks = interval(Duration::from_millis(grace_ms / 10).clamp(PERIOD_MIN, PERIOD_MAX));
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let mut due_before = None;
    while stop.run_until_cancelled(ticks.tick()).await.is_some() {
        let leads = replica.standing().borrow().leads;
        let due = pending(&replica.view(), grace_ms).filter(|upgrade| {
            leads && upgrade.feature_level <= knows && upgrade.commit_ms <= now_ms()
        });
        // At two looks in a row, for it cannot be undone.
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
