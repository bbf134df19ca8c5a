//! Simulates attempts to bypass the approval rules of a deployment environment.
//!
//! One approver acquires the submitter's identity, a manager lowers the required approvals,
//! permissions are granted and revoked, and everyone votes on every open request. These requests
//! arrive late, duplicated and out of order.
//!
//! [`ApprovalAudit`] tracks votes and permissions independently, and recounts the votes whenever a
//! deployment job starts or the rules change.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use steading_core::{
    ANY, CommitSource, Effect, NewDeploy, NewRun, PROJECT_DEFAULT, Policy, Project, Promotion,
    Proposal, Rejection, RequestStage, Rights, State, Tenancy, Word,
};
use steading_model::{Digest, Principal, Right, Trust};

use super::workflow_generator;
use crate::checks::coverage_counters::{Seen, Tally};
use crate::checks::invariants::ensure;
use crate::event_queue::{MS, S};
use crate::faults::schedule::Focus;
use crate::world::{Event, World};

const ENVIRONMENT: &str = "production";

/// Names of the approvers and of their certificates. The first approver may also acquire the
/// identity of the submitter, `u`.
const APPROVERS: [&str; 4] = ["a", "b", "c", "d"];

impl World {
    /// Sends random requests for the deployment approval scenario. Returns false if the simulation
    /// is not running that scenario.
    pub(crate) fn promote(&mut self) -> bool {
        if self.options.focus != Some(Focus::Promotion) {
            return false;
        }
        let state = self.audit.state.clone();
        for _ in 0..8_usize.saturating_sub(self.clients[0].calls.len()) {
            let missing_setup = missing_setup(&state);
            let next = match state.project(&workflow_generator::project()) {
                Some(project) if missing_setup.is_empty() => {
                    self.random_promotion_proposal(&state, project)
                }
                _ => missing_setup[self.dice.below(missing_setup.len() as u64) as usize].clone(),
            };
            self.operate(next);
        }
        true
    }

    /// Cancels the remaining runs after faults have stopped, because nobody votes any more.
    pub(crate) fn cancel_unapproved_runs(&mut self, client: usize) {
        if self.options.focus != Some(Focus::Promotion) || client > 0 {
            return;
        }
        self.queue.push(self.now + S + 500 * MS, Event::Client { client });
        let open = self.audit.state.open_runs().next().map(|it| it.id);
        if let Some(run) = open.filter(|_| self.clients[0].is_idle()) {
            let request = workflow_generator::request(
                &format!("end-{}", run.counter()),
                Digest { hash: [4; 32], size: 1 },
            );
            self.operate(Proposal::CancelRun { run, request, reason: "no more".into() });
        }
    }

    fn random_promotion_proposal(&mut self, state: &State, project: &Project) -> Proposal {
        let (who, by) = (APPROVERS[self.dice.below(4) as usize], Principal::farm());
        let row = state.environment(project.id, ENVIRONMENT);
        let change = row.and_then(|it| it.change.as_ref()).map(|it| it.0.number);
        let open = Vec::from_iter(state.deploy_requests(project.id).map(|it| it.0).chain(change));
        match self.dice.below(40) {
            0 => person("a", self.dice.chance(1, 2)),
            1 => {
                let (revision, policy) =
                    (row.map_or(0, |it| it.revision), Some(policy(1 + self.dice.below(3) as u32)));
                Promotion::SetEnvironment {
                    project: project.key(),
                    name: ENVIRONMENT.into(),
                    revision,
                    policy,
                    by,
                }
                .into()
            }
            2..6 => grant(who, self.dice.chance(2, 3).then_some(Right::Read)),
            6..14 if open.len() < 4 => self.deploy(project),
            pick => {
                let request = open
                    .get(self.dice.below(open.len().max(1) as u64) as usize)
                    .copied()
                    .unwrap_or_default();
                let (word, by) = (
                    if pick < 17 { Word::Withdraw } else { Word::Approve },
                    who.parse().expect("a name"),
                );
                Promotion::Vote {
                    project: project.key(),
                    request,
                    subject: String::new(),
                    word,
                    by,
                }
                .into()
            }
        }
    }

    fn deploy(&mut self, project: &Project) -> Proposal {
        self.number += 1;
        let run =
            workflow_generator::new_run(self.dice.below(1 << 40), &format!("d-{}", self.number), 0);
        let source = CommitSource { author: "mail:writer".into(), ..CommitSource::default() };
        let mut job = workflow_generator::first_plan(&run.submission).jobs.remove(0);
        (job.deploy, job.needed) = (
            Some(Arc::new(NewDeploy {
                environment: ENVIRONMENT.into(),
                source,
                ..NewDeploy::default()
            })),
            false,
        );
        let run =
            NewRun { tenancy: Some(Tenancy::new(project.id, Trust::Trusted, true, "main")), ..run };
        Proposal::AdmitRun { run, jobs: vec![job], sealed: true, complete: true }
    }
}

/// Returns the setup proposals that are still needed to create the environment.
fn missing_setup(state: &State) -> Vec<Proposal> {
    let Some(project) = state.project(&workflow_generator::project()) else {
        return vec![Proposal::OpenProject { name: workflow_generator::project() }];
    };
    if state.environment(project.id, ENVIRONMENT).is_some() {
        return Vec::new();
    }
    let names = APPROVERS.into_iter().chain(["writer"]);
    let mut all = Vec::from_iter(
        names.filter(|name| state.persons().all(|it| it.0 != *name)).map(|it| person(it, false)),
    );
    all.extend(
        (!state.rights("u", PROJECT_DEFAULT).is_some_and(|it| it.vouch))
            .then(|| grant("u", Some(Right::Run))),
    );
    let is_open = all.is_empty() && state.rights("nobody", PROJECT_DEFAULT).is_some();
    all.extend(is_open.then(|| grant(ANY, None)));
    all.extend(
        APPROVERS
            .iter()
            .filter(|it| state.rights(it, PROJECT_DEFAULT).is_none())
            .map(|it| grant(it, Some(Right::Read))),
    );
    let (project, name, by) = (project.key(), ENVIRONMENT.into(), Principal::farm());
    all.extend(all.is_empty().then(|| {
        Promotion::SetEnvironment { project, name, revision: 0, policy: Some(policy(2)), by }.into()
    }));
    all
}

fn person(name: &str, is_submitter: bool) -> Proposal {
    let mut aliases = BTreeSet::from([format!("cert:{name}"), format!("mail:{name}")]);
    aliases.extend(is_submitter.then(|| "cert:u".to_owned()));
    Promotion::SetPerson { name: name.into(), aliases, by: Principal::farm() }.into()
}

fn grant(client: &str, right: Option<Right>) -> Proposal {
    let rights = right.map(|right| Rights { right, vouch: right == Right::Run });
    Proposal::SetGrant { client: client.into(), project: None, rights, by: Principal::farm() }
}

fn policy(approvals: u32) -> Policy {
    Policy { approvals, approvers: APPROVERS.map(str::to_owned).into(), ..Policy::default() }
}

/// An independent record of accepted votes and permissions, used to check approvals.
#[derive(Debug, Default)]
pub(crate) struct ApprovalAudit {
    /// Current approvals, as pairs of request number and approver.
    votes: BTreeSet<(u64, String)>,
    may_read: BTreeSet<String>,
    /// Whether approver `a` has ever had the submitter's identity.
    is_submitter: bool,
    /// For each request, the revision of the environment's rules when the request was opened.
    opened: BTreeMap<u64, u64>,
}

impl ApprovalAudit {
    pub(crate) fn refused(rejection: &Rejection, tally: &mut Tally) {
        let said = rejection.to_string();
        tally.record_many(Seen::OwnVotes, said.contains("another approver must approve it").into());
        tally.record_many(
            Seen::VotesWithoutRight,
            said.contains("no longer has read access").into(),
        );
    }

    pub(crate) fn accepted(
        &mut self,
        (before, after): (&State, &State),
        (proposal, effects): (&Proposal, &[Effect]),
        tally: &mut Tally,
    ) -> Result<(), String> {
        self.note(proposal)?;
        let Some(project) = after.project(&workflow_generator::project()).map(|it| it.id) else {
            return Ok(());
        };
        let Some((was, is)) =
            before.environment(project, ENVIRONMENT).zip(after.environment(project, ENVIRONMENT))
        else {
            return Ok(());
        };
        let votes = |request, of_job: bool| {
            let counts = |who: &str| {
                self.may_read.contains(who) && !(of_job && who == "a" && self.is_submitter)
            };
            self.votes.iter().filter(|it| it.0 == request && counts(&it.1)).count()
        };
        let needed = was.policy.approvals as usize;
        if was.policy != is.policy {
            let has = was.change.as_ref().map_or(0, |it| votes(it.0.number, false));
            ensure(has >= needed, || format!("rules were changed with {has} of {needed} votes"))?;
            let voided = before
                .deploy_requests(project)
                .filter(|it| it.1.stage < RequestStage::Started && votes(it.0, true) > 0);
            tally.record_many(Seen::VotesVoided, voided.count() as u64);
        } else if is.change != was.change {
            tally.record_many(
                Seen::LoweringHeld,
                is.change
                    .as_ref()
                    .is_some_and(|it| {
                        it.1.as_ref().is_some_and(|it| it.approvals < was.policy.approvals)
                    })
                    .into(),
            );
        }
        for effect in effects {
            let Effect::Offer { lease, .. } = effect else { continue };
            let Some((_, request)) =
                before.request_of(lease.work.job).filter(|it| it.1.stage < RequestStage::Started)
            else {
                continue;
            };
            let (number, has) = (request.ballot.number, votes(request.ballot.number, true));
            ensure(has >= needed, || {
                format!("request-{number} begins with {has} of {needed} votes")
            })?;
            ensure(self.opened[&number] == was.revision, || {
                format!("request-{number} begins under other rules than it asked under")
            })?;
            tally.record(Seen::Deployed);
        }
        for (number, _) in after.deploy_requests(project) {
            self.opened.entry(number).or_insert(is.revision);
        }
        Ok(())
    }

    fn note(&mut self, proposal: &Proposal) -> Result<(), String> {
        match proposal {
            Proposal::SetGrant { client, rights: Some(_), .. } => {
                _ = self.may_read.insert(client.clone())
            }
            Proposal::SetGrant { client, rights: None, .. } => _ = self.may_read.remove(client),
            Proposal::Promotion { change } => match &**change {
                Promotion::SetPerson { aliases, .. } => {
                    self.is_submitter |= aliases.contains("cert:u")
                }
                Promotion::Vote { request, word: Word::Approve, by, .. } => {
                    let is_new = self.votes.insert((*request, by.to_string()));
                    return ensure(!is_new || self.may_read.contains(by.as_str()), || {
                        format!("`{by}` votes without a right")
                    });
                }
                Promotion::Vote { request, by, .. } => {
                    _ = self.votes.remove(&(*request, by.to_string()))
                }
                _ => (),
            },
            _ => (),
        }
        Ok(())
    }
}
