//! Deduplicates concurrent executions of a cacheable step. The first job to request a step gets the
//! *claim* and executes the step. Other jobs that need the same step wait for its result. Jobs are
//! identified by their leases.

use steading_model::limits::CLAIMS_PER_LEASE_MAX;

use crate::machine::effect::{Effect, Rejection};
use crate::machine::index::ClaimRole;
use crate::machine::limits::{CLAIM_WAITERS_MAX, at_most};
use crate::machine::proposal::{Lease, Resolution};
use crate::machine::rows::{Claim, ClaimKey, Waiter};
use crate::machine::state::{ApplyContext, State};

impl State {
    pub(crate) fn claim_action(
        &mut self,
        ctx: &mut ApplyContext,
        key: ClaimKey,
        lease: Lease,
    ) -> Result<(), Rejection> {
        self.leased_job(lease).ok_or(Rejection::LeaseStale)?;
        let mut parts = 0;
        for (claimed, part) in self.claim_roles_of(lease) {
            if claimed == key {
                // The agent repeated its request after reconnecting, so repeat the response.
                let holder = self.claims.get(&key).map_or(lease, |claim| claim.holder);
                ctx.effects.push(match part {
                    ClaimRole::Holds => claim_granted(&key, lease),
                    ClaimRole::Waits(_) => claim_waits(&key, lease, holder),
                });
                return Ok(());
            }
            parts += 1;
        }
        at_most("number of cached steps that the job is running", parts + 1, CLAIMS_PER_LEASE_MAX)?;
        match self.claims.get(&key) {
            None => {
                let claim = Claim { holder: lease, since: ctx.now, waiters: 0, next_place: 0 };
                self.set_claim(&key, Some(claim));
                ctx.effects.push(claim_granted(&key, lease));
            }
            Some(claim) => {
                let claim = Claim::clone(claim);
                if claim.waiters as usize >= CLAIM_WAITERS_MAX {
                    return Err(Rejection::ClaimFull);
                }
                ctx.effects.push(claim_waits(&key, lease, claim.holder));
                self.set_waiter(&(key.clone(), claim.next_place), Some(Waiter { lease }));
                let waiters = claim.waiters + 1;
                let next_place = claim.next_place + 1;
                self.set_claim(&key, Some(Claim { waiters, next_place, ..claim }));
            }
        }
        Ok(())
    }

    /// Whether the lease is waiting for a claim that another lease holds.
    pub fn waits_for_claim(&self, lease: Lease) -> bool {
        let mut parts = self.index.claims_by_lease.get(&lease).into_iter().flatten();
        parts.any(|(_, part)| matches!(part, ClaimRole::Waits(_)))
    }

    pub(crate) fn resolve_claim(
        &mut self,
        ctx: &mut ApplyContext,
        key: &ClaimKey,
        lease: Lease,
        resolution: Resolution,
    ) -> Result<(), Rejection> {
        if self.claims.get(key).is_none_or(|claim| claim.holder != lease) {
            return Err(Rejection::ClaimNotHeld);
        }
        match resolution {
            Resolution::Abandoned => self.grant_to_next_waiter(ctx, key),
            Resolution::Published | Resolution::Failed { .. } => {
                let line: Vec<(u64, Lease)> = self.claim_queue(key).collect();
                for (place, _) in &line {
                    self.set_waiter(&(key.clone(), *place), None);
                }
                self.set_claim(key, None);
                ctx.effects.push(Effect::ClaimResolved {
                    scope: key.0.clone(),
                    action: key.1,
                    waiters: line.into_iter().map(|(_, lease)| lease).collect(),
                    resolution,
                });
            }
        }
        Ok(())
    }

    /// Removes an ended lease from all claims. Each claim that the lease held goes to the next
    /// waiter.
    pub(crate) fn leave_claims(&mut self, ctx: &mut ApplyContext, lease: Lease) {
        let parts: Vec<(ClaimKey, ClaimRole)> = self.claim_roles_of(lease).collect();
        for (key, part) in parts {
            match part {
                ClaimRole::Holds => self.grant_to_next_waiter(ctx, &key),
                ClaimRole::Waits(place) => {
                    self.set_waiter(&(key.clone(), place), None);
                    if let Some(claim) = self.claims.get(&key) {
                        let waiters = claim.waiters.saturating_sub(1);
                        let claim = Claim { waiters, ..Claim::clone(claim) };
                        self.set_claim(&key, Some(claim));
                    }
                }
            }
        }
    }

    /// Gives the claim to the first waiter, or removes the claim if there are no waiters.
    fn grant_to_next_waiter(&mut self, ctx: &mut ApplyContext, key: &ClaimKey) {
        let next = self.claim_queue(key).next();
        let claim = self.claims.get(key).map(|claim| Claim::clone(claim));
        let (Some((place, holder)), Some(claim)) = (next, claim) else {
            self.set_claim(key, None);
            return;
        };
        self.set_waiter(&(key.clone(), place), None);
        let waiters = claim.waiters.saturating_sub(1);
        self.set_claim(key, Some(Claim { holder, since: ctx.now, waiters, ..claim }));
        ctx.effects.push(claim_granted(key, holder));
    }

    /// The claim's waiters with their positions, in arrival order.
    fn claim_queue(&self, key: &ClaimKey) -> impl Iterator<Item = (u64, Lease)> {
        let range = (key.clone(), 0)..=(key.clone(), u64::MAX);
        self.waiters.range(range).map(|((_, place), waiter)| (*place, waiter.lease))
    }

    /// The claims that the lease holds or waits for.
    fn claim_roles_of(&self, lease: Lease) -> impl Iterator<Item = (ClaimKey, ClaimRole)> {
        let parts = self.index.claims_by_lease.get(&lease);
        parts.into_iter().flatten().map(|(key, part)| (key.clone(), *part))
    }
}

pub(crate) fn claim_granted((scope, action): &ClaimKey, lease: Lease) -> Effect {
    Effect::ClaimGranted { scope: scope.clone(), action: *action, lease }
}

pub(crate) fn claim_waits((scope, action): &ClaimKey, lease: Lease, holder: Lease) -> Effect {
    Effect::ClaimWaits { scope: scope.clone(), action: *action, lease, holder }
}
