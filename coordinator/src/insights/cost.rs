//! The `Costs` gRPC service, which reports monthly costs.
//!
//! The state machine records how long attempts occupy slots. Only the leader sees which agents are
//! connected, so it samples the available slots and periodically proposes the totals. The
//! difference is idle time.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use jiff::civil::Date;
use parking_lot::Mutex;
use steading_base::now_ms;
use steading_core::{Proposal, month_of};
use steading_model::Timestamp;
use steading_proto::v1;
use steading_proto::v1::costs_server::Costs;
use steading_raft::Replica;
use tokio::time::Instant;
use tonic::{Request, Response, Status};

use crate::auth;
use crate::auth::access;
use crate::config::Config;
use crate::runs::prices::Prices;
use crate::scheduler::sessions::Sessions;
use crate::util::controller::{Controller, Next, Scope};
use crate::util::rpc::RpcResult;

/// Interval between samples of the connected agents' slots.
const SAMPLE_PERIOD: Duration = Duration::from_secs(2);

/// Interval between proposals of the totals. A leader that stops loses up to this much recorded
/// idle time.
const RECORD_PERIOD: Duration = Duration::from_secs(300);

/// Serves cost reports and samples available slots. Clones share the pending totals.
#[derive(Clone, Debug)]
pub(crate) struct CostsService {
    pub(crate) prices: Arc<Prices>,
    replica: Replica,
    /// Slot-milliseconds per pool that have not been proposed yet.
    unrecorded: Arc<Mutex<BTreeMap<String, u64>>>,
}

impl Costs for CostsService {
    async fn get_cost(&self, request: Request<v1::GetCostRequest>) -> RpcResult<v1::Cost> {
        let caller = auth::caller(&request)?;
        let month = match request.into_inner().month.as_str() {
            "" => month_of(Timestamp::from_ms(now_ms())),
            text => Date::strptime("%Y-%m-%d", format!("{text}-01"))
                .map(|first| first.strftime("%Y-%m").to_string())
                .map_err(|_| {
                    Status::invalid_argument("invalid month: expected YYYY-MM, such as 2026-11")
                })?,
        };
        self.record().await;
        let state = self.replica.view_after_barrier().await?;
        let mut cost = self.prices.cost(&month, state.usage(&month));
        cost.jobs.retain(|row| access::may_read(&state, &caller, &row.project));
        let capped = self.prices.monthly_caps.keys();
        let capped = capped.filter(|project| access::may_read(&state, &caller, project));
        cost.caps = capped.filter_map(|project| self.prices.cap(&state, project, &month)).collect();
        // Idle time reveals the usage of other projects, so it requires read access to all of them.
        cost.idle.retain(|_| access::may_read(&state, &caller, steading_core::ANY));
        Ok(Response::new(cost))
    }
}

impl CostsService {
    pub(crate) fn new(config: &Config, replica: Replica) -> Self {
        Self { prices: Arc::new(Prices::of(config)), replica, unrecorded: Arc::default() }
    }

    /// Proposes the pending totals. A failed proposal is not retried, because it may have been
    /// applied and would then count twice.
    async fn record(&self) {
        let slot_ms_by_pool = std::mem::take(&mut *self.unrecorded.lock());
        if !slot_ms_by_pool.is_empty()
            && let Err(error) =
                self.replica.propose(Proposal::RecordSlots { slot_ms_by_pool }).await
        {
            tracing::debug!(%error, "cannot record idle slot time");
        }
    }
}

/// Samples the slots of connected agents during one leadership term.
#[derive(Debug)]
pub(crate) struct SlotSampler {
    costs: CostsService,
    sessions: Arc<Sessions>,
    sampled: Instant,
    recorded: Instant,
}

impl SlotSampler {
    pub(crate) fn new(costs: CostsService, sessions: Arc<Sessions>) -> Self {
        Self { costs, sessions, sampled: Instant::now(), recorded: Instant::now() }
    }
}

impl Controller for SlotSampler {
    const NAME: &'static str = "idle-slots";
    const SCOPE: Scope = Scope::Leader;
    const FIRST_DELAY: Duration = SAMPLE_PERIOD;

    async fn reconcile(&mut self) -> anyhow::Result<Next> {
        let elapsed = std::mem::replace(&mut self.sampled, Instant::now()).elapsed();
        let state = self.costs.replica.view();
        for agent in self.sessions.connected().into_iter().filter_map(|(id, _)| state.agent(id)) {
            let slot_ms = u64::from(agent.definition.slots) * elapsed.as_millis() as u64;
            *self.costs.unrecorded.lock().entry(agent.definition.pool.clone()).or_default() +=
                slot_ms;
        }
        if self.recorded.elapsed() >= RECORD_PERIOD {
            self.recorded = Instant::now();
            self.costs.record().await;
        }
        Ok(Next::After(SAMPLE_PERIOD))
    }
}

impl Drop for SlotSampler {
    fn drop(&mut self) {
        self.costs.unrecorded.lock().clear();
    }
}
