//! The status of the pools, as reported to operators and in metrics.

use std::collections::BTreeSet;
use std::sync::Arc;

use metrics::gauge;
use parking_lot::Mutex;
use steading_core::pools::{AWAY_MS, Pool, PoolCounts};
use steading_proto::v1;

use super::activity::Activity;
use super::listing::{Listing, POOLS_MAX};

/// The pools' status at the leader's last reconciliation. It is empty on followers. Clones share
/// the value.
#[derive(Clone, Debug, Default)]
pub(crate) struct PoolsStatus(Arc<Mutex<Inner>>);

#[derive(Debug, Default)]
struct Inner {
    pools: Option<v1::Pools>,
    /// The pools whose templates are valid.
    usable: Vec<Pool>,
    /// The pools that have metric series. A deleted pool's series remain, with the value zero.
    observed: BTreeSet<String>,
}

impl PoolsStatus {
    /// Returns the status, or `None` if this coordinator is not configured to manage pools.
    pub(crate) fn get(&self) -> Option<v1::Pools> {
        self.0.lock().pools.clone()
    }

    pub(super) fn set(&self, pools: v1::Pools, usable: Vec<Pool>) {
        let mut inner = self.0.lock();
        (inner.pools, inner.usable) = (Some(pools), usable);
    }

    /// Returns the number of slots that the pools matching `is_suitable` can still add before
    /// reaching their maximum size.
    pub(crate) fn slots_to_grow(&self, is_suitable: impl Fn(&Pool) -> bool) -> u32 {
        let Inner { pools, usable, .. } = &*self.0.lock();
        let more = |it: &v1::PoolInfo| {
            let pool = usable.iter().find(|pool| pool.name == it.name && is_suitable(pool))?;
            Some(it.max.saturating_sub(it.ready + it.draining).saturating_mul(pool.slots))
        };
        pools.iter().flat_map(|it| &it.pools).filter_map(more).fold(0, u32::saturating_add)
    }

    /// Returns what the pools are doing for queued jobs. It is empty on a follower.
    pub(crate) fn activity(&self) -> Activity {
        let Inner { pools, usable, .. } = &*self.0.lock();
        pools.as_ref().map(|pools| Activity::new(pools, usable)).unwrap_or_default()
    }

    /// The labels of each pool's agents. `None` if a pool's labels are unknown, because the
    /// templates have not been listed or one of them is invalid.
    pub(crate) fn labels(&self) -> Option<Vec<Vec<String>>> {
        let Inner { pools, usable, .. } = &*self.0.lock();
        let is_known = pools.as_ref().is_none_or(|status| {
            status.problem.is_empty() && !usable.is_empty() && status.pools.len() == usable.len()
        });
        is_known.then(|| usable.iter().map(|pool| pool.labels.clone()).collect())
    }

    /// Whether a pool that has queued jobs could also run `job`.
    pub(crate) fn is_scaling_up_for(&self, job: &steading_core::Job) -> bool {
        let Inner { pools, usable, .. } = &*self.0.lock();
        let mut awaited = pools.iter().flat_map(|it| &it.pools).filter(|it| it.queued > 0);
        awaited.any(|it| usable.iter().any(|pool| pool.name == it.name && pool.would_hold(job)))
    }

    pub(crate) fn observe(&self) {
        let Inner { pools, observed, .. } = &mut *self.0.lock();
        let v1::Pools { pools, problem } = pools.clone().unwrap_or_default();
        let failing = !problem.is_empty() || pools.iter().any(|pool| !pool.refusal.is_empty());
        gauge!("steading_pools_failing").set(f64::from(u8::from(failing)));
        let room = (2 * POOLS_MAX).saturating_sub(observed.len());
        let new = pools.iter().map(|pool| pool.name.clone()).filter(|it| !observed.contains(it));
        let new: Vec<String> = new.take(room).collect();
        observed.extend(new);
        for name in observed.iter() {
            let it = pools.iter().find(|pool| pool.name == *name).cloned().unwrap_or_default();
            let pool = [("pool", name.clone())];
            gauge!("steading_pool_pods_wanted", &pool).set(it.wanted);
            gauge!("steading_pool_jobs_queued", &pool).set(it.queued);
            gauge!("steading_pool_pending_seconds", &pool).set(it.pending_ms as f64 / 1e3);
            for (state, pods) in
                [("ready", it.ready), ("starting", it.starting), ("draining", it.draining)]
            {
                gauge!("steading_pool_pods", "pool" => name.clone(), "state" => state).set(pods);
            }
        }
    }
}

/// Builds the status of one pool. `refusal` is the reason why the last pod could not be created.
pub(super) fn pool_info(
    name: &str,
    tally: &PoolCounts,
    listing: &Listing,
    refusal: Option<&str>,
    oom_kills: Vec<v1::OomKill>,
) -> v1::PoolInfo {
    let pool = listing.template(name).map(|template| &template.pool);
    let fallback = pool.and_then(|pool| pool.fallback.as_deref());
    let refusal = match (listing.templates.get(name), refusal, fallback) {
        (Some(Err(wrong)), ..) => format!("invalid PodTemplate: {wrong}"),
        (_, Some(refusal), _) => refusal.to_owned(),
        _ if tally.is_unhealthy => {
            "the pool's agents keep disconnecting, exiting or declining jobs".to_owned()
        }
        (_, _, Some(other)) if !listing.templates.contains_key(other) => {
            format!("fallback pool `{other}` not found")
        }
        _ => String::new(),
    };
    let (pod, pending_ms) = tally.pending.clone().unwrap_or_default();
    let said = listing.details.get(&pod).map_or("", |details| details.status_message.as_str());
    v1::PoolInfo {
        name: name.to_owned(),
        spot: pool.is_some_and(|pool| pool.spot),
        min: pool.map_or(0, |pool| pool.min),
        max: pool.map_or(0, |pool| pool.max),
        wanted: tally.wanted,
        beyond_max: tally.beyond_max,
        ready: tally.ready - tally.away,
        starting: tally.starting,
        draining: tally.draining,
        queued: tally.queued,
        pending_pod: pod,
        pending_ms,
        pending_reason: said.to_owned(),
        overdue: pending_ms >= pool.map_or(AWAY_MS, |pool| pool.fallback_ms),
        falls_back_to: fallback.filter(|_| tally.falls_back).unwrap_or_default().to_owned(),
        refusal,
        oom_kills,
    }
}
