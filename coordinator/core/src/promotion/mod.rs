//! Build once, promote many.
//!
//! | | |
//! | --- | --- |
//! | who may say yes | `persons`, `votes` |
//! | to what | `environments`; `requests` moves a job through its rules, which `rules` reads; `rivals` ends what is overtaken |
//! | what goes live | `releases`, `rollouts` |
//! | what is told of it | `audit` |
//!
//! A job with an environment opens a request, and is not in the queue before that is *cleared*. Nothing of a request
//! is believed from an earlier look: all is judged again in the step that grants the job's first lease.
//!
//! *Late or doubled*: a vote names its request's number, which is never used again; a change names the revision
//! that it was made on; a phase names its lease, and counts. *An old leader* says until when a window is open, not
//! that it is. *A hostile manager* changes no rules without their approvers, and what is changed ends all that waits.
//! *A hostile admin* makes new names, which count tomorrow, and everybody hears of them today.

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

/// Longest name of a person, an environment or a release, bytes.
const NAME_BYTES_MAX: usize = 64;

impl State {
    /// The counters of promotion.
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

    /// The farm is restored: what asked may have been rejected since, and what was rolled out may be history. So all
    /// ask anew, also those that are yet to be planned, and a rollout that was under way is stuck. Numbers jump by `gap`: people have written down those that are lost.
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

    /// All that promotion has of a project that is removed.
    pub(crate) fn forget_promotion(&mut self, turn: &mut Turn, project: ProjectId) {
        let names: Vec<String> = self.environments(project).map(|it| it.0.to_owned()).collect();
        for name in names {
            self.forget_environment(turn, &(project, name));
        }
        self.releases.remove_all(self.releases(project).map(|it| (project, it.0)).collect());
        self.forget_project_keys(project);
    }

    /// The next of the numbers that `counter` names.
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

/// `more`: the characters that it may have besides letters in lower case and digits.
fn check_name(notes: Notes, what: &str, name: &str, more: &str) -> Result<(), Rejection> {
    let allowed = |it: char| it.is_ascii_lowercase() || it.is_ascii_digit() || more.contains(it);
    let begins_well = name.starts_with(|it: char| it.is_ascii_alphanumeric());
    match begins_well && name.len() <= NAME_BYTES_MAX && name.chars().all(allowed) {
        true => Ok(()),
        false => refused(notes.invalid_name(what, NAME_BYTES_MAX, more)),
    }
}

/// `` `a`, `b` ``.
fn listed<'a>(names: impl IntoIterator<Item = &'a String>) -> String {
    Vec::from_iter(names.into_iter().map(|it| format!("`{it}`"))).join(", ")
}
