//! Build once, promote many: what the leader does for it. The rules are in `core::promotion`.
//!
//! | | |
//! | --- | --- |
//! | from a job's files to a release | `provenance`; `signing` has the keys and the envelope |
//! | from `stead promote` to a run | `order` |
//! | what time changes | `windows`, and the loop here |
//! | what people read | `views`, `audit` |

mod audit;
mod order;
mod provenance;
pub mod signing;
pub(crate) mod views;
pub(crate) mod windows;

use std::sync::Arc;
use std::time::Duration;

use steading_base::now_ms;
use steading_cas::Origin;
use steading_core::{Promotion, State};
use steading_model::Timestamp;
use tokio::sync::Semaphore;
use tokio::time::MissedTickBehavior;

pub(crate) use audit::{record_json, rfc_3339};

use crate::intake::documents::Documents;
use crate::prices::Prices;
use crate::replica::Replica;

/// Between two looks whether time has changed something for a request.
const LOOK: Duration = Duration::from_millis(500);

/// Releases whose files are hashed at once.
const HASHED_AT_ONCE: usize = 4;

/// What all of it works with. Clones share it.
#[derive(Clone, Debug)]
pub(crate) struct Promoter {
    pub(crate) replica: Replica,
    pub(crate) documents: Arc<Documents>,
    prices: Arc<Prices>,
    /// Where the group keeps what is no blob.
    objects: Origin,
    hashing: Arc<Semaphore>,
}

impl Promoter {
    pub(crate) fn new(
        replica: Replica,
        documents: Arc<Documents>,
        prices: Arc<Prices>,
        objects: Origin,
    ) -> Self {
        Self {
            replica,
            documents,
            prices,
            objects,
            hashing: Arc::new(Semaphore::new(HASHED_AT_ONCE)),
        }
    }

    /// For ever. Apart, for an object store that hangs must hold up no request.
    pub(crate) async fn run(self) -> anyhow::Result<()> {
        tokio::join!(self.keep_reviewing(), self.keep_sealing());
        Ok(())
    }

    async fn keep_reviewing(&self) {
        let mut ticks = tokio::time::interval(LOOK);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        loop {
            ticks.tick().await;
            let Some(review) = self.led().and_then(|state| review(&state)) else { continue };
            // The next look sees what came of it.
            if let Err(error) = self.replica.propose(review.into()).await {
                tracing::debug!(%error, "requests were not reviewed");
            }
        }
    }

    /// The state, where this replica leads a farm that is in use.
    fn led(&self) -> Option<Arc<State>> {
        Some(self.replica.view())
            .filter(|it| self.replica.standing().borrow().leads && !it.is_held())
    }
}

/// What the next entry of the log would be stamped with.
pub(crate) fn now(state: &State) -> Timestamp {
    Timestamp::from_ms(now_ms()).max(state.now())
}

/// None where it would change nothing.
fn review(state: &State) -> Option<Promotion> {
    let now = now(state);
    let soon =
        state.windows_wanted().filter(|it| it.1.open_until.since_ms(now) < windows::AHEAD_MS / 2);
    let open = Vec::from_iter(soon.filter_map(|(key, row)| {
        let until =
            windows::open_until(&row.policy.closed, now).filter(|it| *it > row.open_until)?;
        Some(((key, row.revision), until))
    }));
    (!open.is_empty() || state.is_review_due(now)).then_some(Promotion::Review { open })
}
