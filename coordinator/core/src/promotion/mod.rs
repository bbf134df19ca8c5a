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
//! request is *cleared*. All rules are evaluated again in the proposal that grants the job's first
//! lease.
//!
//! # Failure cases
//!
//! - Late or duplicate proposal: a vote includes its request's number, which is never reused. A
//!   policy change includes the revision that it is based on. A rollout report includes its lease
//!   and a sequence number.
//! - Old leader: the leader records the time until which no freeze is in effect, so a stale
//!   proposal cannot lift a later freeze.
//! - Malicious project manager: changing an environment's rules requires its approvers' approval,
//!   and cancels all waiting requests.
//! - Malicious admin: a new alias cannot approve for a day, and its creation is reported
//!   immediately.

mod audit;
mod environments;
mod keys;
mod persons;
mod releases;
mod requests;
mod rivals;
mod rollouts;
mod rules;
mod votes;

use steading_model::ProjectId;

pub use audit::topic_of;
pub use persons::alias_of;
pub use rules::{Unmet, matches};

use crate::deploys::{Environment, Ledger, Numbered, ReleaseKey};
use crate::effect::Rejection;
use crate::level::LEVEL_SIXTH;
use crate::notes::Notes;
use crate::proposal::Promotion;
use crate::state::{State, Turn};
use crate::table::{Row, Table};

const DAY_MS: u64 = 86_400_000;

/// Maximum length of the name of a person, an environment or a release, in bytes.
const NAME_BYTES_MAX: usize = 64;

impl State {
    pub fn ledger(&self) -> Ledger {
        self.ledger.get(&0).map(|it| Ledger::clone(it)).unwrap_or_default()
    }

    pub(crate) fn promote(&mut self, turn: &mut Turn, change: Promotion) -> Result<(), Rejection> {
        self.check_level(LEVEL_SIXTH)?;
        match change {
            Promotion::SetPerson { name, aliases, by } => {
                self.set_person(turn, name, &aliases, &by)
            }
            Promotion::SetEnvironment { project, name, revision, policy, by } => {
                self.set_environment(turn, (&project, name), revision, policy, &by)
            }
            Promotion::Vote { project, request, subject, word, by } => {
                self.vote(turn, (&project, request), &subject, word, &by)
            }
            Promotion::Review { open } => {
                self.open_windows(open);
                self.count_refusals(turn);
                turn.review.extend(self.deploy_requests.iter().map(|(key, _)| key.0));
                Ok(())
            }
            Promotion::RecordRelease { lease, release } => {
                self.record_release(turn, lease, release)
            }
            Promotion::RecordPhase { lease, count, one_way, standing } => {
                self.record_phase(turn, (lease, count), one_way, standing)
            }
            Promotion::SettleRollout { project, request, serves_new, by } => {
                self.settle_rollout(turn, (&project, request), serves_new, &by)
            }
            Promotion::AddKey { after, public, sealed, stolen_since, by } => {
                let key = ReleaseKey { public, sealed, from: turn.now, ..ReleaseKey::default() };
                self.add_release_key(
                    turn,
                    (after, key),
                    stolen_since.map(|it| it.min(turn.now)),
                    &by,
                )
            }
            Promotion::AddProjectKey { after, project, trusted, public, sealed } => {
                let key = ReleaseKey {
                    public,
                    sealed,
                    from: turn.now,
                    stolen_since: None,
                    project: Some(project.id),
                    trusted,
                };
                self.add_project_key(&project, (after, key))
            }
            Promotion::SealAudit { before, last, segment } => {
                self.seal_audit(&before, last, segment)
            }
            Promotion::NoteRefusal { by, why } => self.note_refusal(turn, &by, &why),
        }
    }

    /// Stops all deployments after a restore, because a request may have been rejected or a release
    /// replaced since the backup.
    ///
    /// Every deployment must be requested again, including those that are not planned yet, and a
    /// rollout in progress becomes stuck. Request and release numbers skip `gap`, because users may
    /// still refer to numbers issued after the backup.
    pub(crate) fn doubt_deploys(&mut self, turn: &mut Turn, gap: u64) {
        if !self.is_at(LEVEL_SIXTH) {
            return;
        }
        let ledger = self.ledger();
        let (requests, releases) = (ledger.requests + gap, ledger.releases + gap);
        self.ledger.put(&0, Ledger { requests, releases, ..ledger });
        self.audit(turn, ("farm.restored", "", None), &[]);
        for job in Vec::from_iter(self.deploy_requests.iter().map(|it| it.1.job)) {
            self.cancel_job(turn, job, &self.notes().deployment_stopped_by_restore());
        }
        for run in Vec::from_iter(self.open_runs().map(|run| run.id)) {
            self.edit_run(turn, run, |run| run.doubted = true);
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
    pub(crate) fn forget_promotion(&mut self, turn: &mut Turn, project: ProjectId) {
        let names: Vec<String> = self.environments(project).map(|it| it.0.to_owned()).collect();
        for name in names {
            self.forget_environment(turn, &(project, name));
        }
        self.releases.remove_all(self.releases(project).map(|it| (project, it.0)).collect());
        self.forget_project_keys(project);
    }

    /// Increments the counter that `counter` selects, and returns its new value.
    fn count(&mut self, counter: fn(&mut Ledger) -> &mut u64) -> u64 {
        let mut ledger = self.ledger();
        *counter(&mut ledger) += 1;
        let number = *counter(&mut ledger);
        self.ledger.put(&0, ledger);
        number
    }
}

/// A project's rows with their numbers, oldest first.
fn numbered<R: Row<Key = Numbered>>(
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
fn check_name(notes: Notes, what: &str, name: &str, more: &str) -> Result<(), Rejection> {
    let allowed = |it: char| it.is_ascii_lowercase() || it.is_ascii_digit() || more.contains(it);
    let begins_well = name.starts_with(|it: char| it.is_ascii_alphanumeric());
    match begins_well && name.len() <= NAME_BYTES_MAX && name.chars().all(allowed) {
        true => Ok(()),
        false => refused(notes.invalid_name(what, NAME_BYTES_MAX, more)),
    }
}

/// Formats names as a comma-separated list, each in backticks.
fn listed<'a>(names: impl IntoIterator<Item = &'a String>) -> String {
    Vec::from_iter(names.into_iter().map(|it| format!("`{it}`"))).join(", ")
}
