//! Deployments: environments, approvals, releases and rollouts. A release is built once and can be
//! promoted to many environments.
//!
//! | Topic | Modules |
//! | --- | --- |
//! | Who may approve | `persons`, `votes` |
//! | What must be approved | `environments`, `requests`, `rules` |
//! | The order of competing requests | `ordering` |
//! | What goes live | `releases`, `rollouts` |
//! | The record of what happened | `audit`, `signing_keys` |
//!
//! A job with an environment opens a deployment request, and enters the queue only when that
//! request is *cleared*: it meets the environment's rules, and no other deployment blocks it. All
//! rules are evaluated again in the proposal that grants the job's first lease.
//!
//! # Failure cases
//!
//! - Late or duplicate proposal: a vote includes its request's number, which is never reused. A
//!   policy change includes the revision that it is based on. A rollout report includes its lease
//!   and a sequence number.
//! - Old leader: a proposal that reports no deployment freeze includes the time until which that
//!   holds, so a stale proposal cannot lift a later freeze.
//! - Malicious project manager: changing an environment's rules requires its approvers' approval,
//!   and cancels all waiting requests.
//! - Malicious admin: a login or certificate that is newly linked to an approver cannot approve for
//!   a day, and the new link is reported immediately.

mod audit;
mod environments;
mod ordering;
mod releases;
mod requests;
mod rollouts;
pub(crate) mod rows;
mod rules;
mod signing_keys;
mod user_identities;
mod votes;

use steading_model::ProjectId;

pub use audit::topic_of;
pub use rules::{Unmet, matches};
pub use user_identities::alias_of;

use crate::cluster::feature_level::LEVEL_0_2;
use crate::machine::effect::Rejection;
use crate::machine::proposal::Promotion;
use crate::machine::state::{ApplyContext, State};
use crate::machine::stored_messages::StoredMessages;
use crate::machine::table::{Row, Table};
use rows::{DeployCounters, Environment, NumberedKey, ReleaseKey};

const DAY_MS: u64 = 86_400_000;

/// Maximum length of the name of a person, an environment or a release, in bytes.
const NAME_BYTES_MAX: usize = 64;

impl State {
    pub fn deploy_counters(&self) -> DeployCounters {
        self.ledger.get(&0).map(|it| DeployCounters::clone(it)).unwrap_or_default()
    }

    pub(crate) fn apply_promotion(
        &mut self,
        ctx: &mut ApplyContext,
        change: Promotion,
    ) -> Result<(), Rejection> {
        match change {
            Promotion::SetPerson { name, aliases, by } => self.set_person(ctx, name, &aliases, &by),
            Promotion::SetEnvironment { project, name, revision, policy, by } => {
                self.set_environment(ctx, (&project, name), revision, policy, &by)
            }
            Promotion::Vote { project, request, subject, word, by } => {
                self.vote(ctx, (&project, request), &subject, word, &by)
            }
            Promotion::Review { open } => {
                self.open_windows(open);
                self.flush_refusals(ctx);
                ctx.review.extend(self.deploy_requests.iter().map(|(key, _)| key.0));
                Ok(())
            }
            Promotion::RecordRelease { lease, release } => self.record_release(ctx, lease, release),
            Promotion::RecordPhase { lease, count, one_way, standing } => {
                self.record_phase(ctx, (lease, count), one_way, standing)
            }
            Promotion::SettleRollout { project, request, serves_new, by } => {
                self.settle_rollout(ctx, (&project, request), serves_new, &by)
            }
            Promotion::AddKey { after, public, sealed, stolen_since, by } => {
                let key = ReleaseKey { public, sealed, from: ctx.now, ..ReleaseKey::default() };
                self.add_release_key(ctx, (after, key), stolen_since.map(|it| it.min(ctx.now)), &by)
            }
            Promotion::AddProjectKey { after, project, trusted, public, sealed } => {
                let key = ReleaseKey {
                    public,
                    sealed,
                    from: ctx.now,
                    stolen_since: None,
                    project: Some(project.id),
                    trusted,
                };
                self.add_project_key(&project, (after, key))
            }
            Promotion::SealAudit { before, last, segment } => {
                self.seal_audit(&before, last, segment)
            }
            Promotion::RecordRefusal { by, why } => self.record_refusal(ctx, &by, &why),
        }
    }

    /// Stops all deployments after a restore, because a request may have been rejected or a release
    /// replaced since the backup.
    ///
    /// Every deployment must be requested again, including those that are not planned yet, and a
    /// rollout in progress becomes stuck. Request and release numbers skip `gap`, because users may
    /// still refer to numbers issued after the backup.
    pub(crate) fn stop_deploys_after_restore(&mut self, ctx: &mut ApplyContext, gap: u64) {
        if !self.is_at(LEVEL_0_2) {
            return;
        }
        let ledger = self.deploy_counters();
        let (requests, releases) = (ledger.requests + gap, ledger.releases + gap);
        self.ledger.put(&0, DeployCounters { requests, releases, ..ledger });
        self.audit(ctx, ("farm.restored", "", None), &[]);
        for job in Vec::from_iter(self.deploy_requests.iter().map(|it| it.1.job)) {
            self.cancel_job(ctx, job, &self.messages().deployment_stopped_by_restore());
        }
        for run in Vec::from_iter(self.open_runs().map(|run| run.id)) {
            self.edit_run(ctx, run, |run| run.predates_restore = true);
        }
        for (key, row) in Vec::from_iter(
            self.environments
                .iter()
                .filter(|it| it.1.change.is_some())
                .map(|(key, it)| (key.clone(), Environment::clone(it))),
        ) {
            self.environments.put(&key, Environment { change: None, ..row });
        }
    }

    /// Removes the environments, releases and signing keys of a removed project.
    pub(crate) fn remove_deploy_rows(&mut self, ctx: &mut ApplyContext, project: ProjectId) {
        let names: Vec<String> = self.environments(project).map(|it| it.0.to_owned()).collect();
        for name in names {
            self.remove_environment(ctx, &(project, name));
        }
        self.releases.remove_all(self.releases(project).map(|it| (project, it.0)).collect());
        self.remove_project_keys(project);
    }

    /// Increments the counter that `counter` selects, and returns its new value.
    fn next_number(&mut self, counter: fn(&mut DeployCounters) -> &mut u64) -> u64 {
        let mut ledger = self.deploy_counters();
        *counter(&mut ledger) += 1;
        let number = *counter(&mut ledger);
        self.ledger.put(&0, ledger);
        number
    }
}

/// A project's rows with their numbers, oldest first.
fn numbered<R: Row<Key = NumberedKey>>(
    table: &Table<R>,
    project: ProjectId,
) -> impl DoubleEndedIterator<Item = (u64, &R)> {
    table.range((project, 0)..=(project, u64::MAX)).map(|(key, row)| (key.1, row.as_ref()))
}

fn refused<T>(why: impl Into<String>) -> Result<T, Rejection> {
    Err(Rejection::Refused(why.into()))
}

/// Validates a name. `more` lists the characters that are allowed in addition to lower-case letters
/// and digits.
fn check_name(
    messages: StoredMessages,
    what: &str,
    name: &str,
    more: &str,
) -> Result<(), Rejection> {
    let allowed = |it: char| it.is_ascii_lowercase() || it.is_ascii_digit() || more.contains(it);
    let begins_well = name.starts_with(|it: char| it.is_ascii_alphanumeric());
    match begins_well && name.len() <= NAME_BYTES_MAX && name.chars().all(allowed) {
        true => Ok(()),
        false => refused(messages.invalid_name(what, NAME_BYTES_MAX, more)),
    }
}

/// Formats names as a comma-separated list, each in backticks.
fn quoted_list<'a>(names: impl IntoIterator<Item = &'a String>) -> String {
    Vec::from_iter(names.into_iter().map(|it| format!("`{it}`"))).join(", ")
}
