//! Casts and withdraws votes on deployment requests and policy changes. A vote's validity is
//! checked again each time votes are counted.

use std::collections::BTreeSet;

use steading_model::limits::{OUTCOME_MESSAGE_BYTES_MAX, truncate_utf8};
use steading_model::{Principal, Right, Role, Timestamp};

use super::user_identities::alias_of;
use super::{quoted_list, refused};
use crate::auth::enrollment::subject;
use crate::deploy::rows::{
    Ballot, DeployRequest, Emergency, Environment, EnvironmentKey, RequestStage,
};
use crate::machine::effect::Rejection;
use crate::machine::limits::check_capacity;
use crate::machine::proposal::Word;
use crate::machine::state::{ApplyContext, State};
use crate::projects::rows::ProjectKey;

/// Maximum number of emergency deployments per environment that await sign-off.
const EMERGENCIES_MAX: usize = 100;

impl State {
    /// Returns the name of the person on whose behalf `by` may approve in this environment at
    /// `now`.
    ///
    /// # Errors
    ///
    /// Returns the reason why `by` may not approve.
    pub fn approver(
        &self,
        now: Timestamp,
        (project, row): (&str, &Environment),
        by: &Principal,
    ) -> Result<&str, String> {
        let alias = alias_of(by);
        let is_tool = by.is_client() && self.has_issuer(by.as_str());
        let mut approvers = row
            .policy
            .approvers
            .iter()
            .filter_map(|it| self.persons.range(it.clone()..=it.clone()).next());
        let Some((person, from)) = approvers
            .find_map(|(name, it)| Some((name, *it.aliases.get(&alias)?)))
            .filter(|_| !is_tool)
        else {
            return Err(self.messages().not_an_approver(by, quoted_list(&row.policy.approvers)));
        };
        let from = from.max(row.approver_active_from.get(person).copied().unwrap_or_default());
        let member = by
            .as_str()
            .strip_prefix("admin:")
            .map_or_else(|| subject(Role::Client, by.as_str()), |it| subject(Role::Admin, it));
        if self.is_denied(&member) || self.check_right(by, project, Right::Read, false).is_err() {
            Err(self.messages().approver_lost_access(by))
        } else if now < from {
            Err(self.messages().approver_too_new(by, from.date()))
        } else {
            Ok(person)
        }
    }

    /// Like `approver`, but also rejects a person who is involved in the ballot's request.
    ///
    /// # Errors
    ///
    /// Returns the reason why the vote does not count.
    pub fn voter(
        &self,
        now: Timestamp,
        place: (&str, &Environment),
        ballot: &Ballot,
        by: &Principal,
    ) -> Result<&str, String> {
        let person = self.approver(now, place, by)?;
        let is_party = self
            .persons
            .get(&person.to_owned())
            .is_some_and(|it| it.has_any_alias(&ballot.parties));
        match is_party || ballot.persons.contains(person) {
            true => Err(format!(
                "`{person}` requested this change, or pushed or wrote its commit, so another approver must approve it"
            )),
            false => Ok(person),
        }
    }

    /// The persons whose votes are valid at `now`.
    pub fn valid_votes(
        &self,
        now: Timestamp,
        place: (&str, &Environment),
        ballot: &Ballot,
    ) -> Vec<String> {
        let counts = |(person, by): &(&String, &Principal)| {
            has_bug!(VotesStay) || self.voter(now, place, ballot, by) == Ok(person.as_str())
        };
        ballot.votes.iter().filter(counts).map(|it| it.0.clone()).collect()
    }

    pub(super) fn open_ballot(&mut self, now: Timestamp, parties: BTreeSet<String>) -> Ballot {
        let persons = self.persons_with_aliases(&parties).collect();
        Ballot {
            number: self.next_number(|it| &mut it.requests),
            opened: now,
            parties,
            persons,
            ..Ballot::default()
        }
    }

    pub(super) fn vote(
        &mut self,
        ctx: &mut ApplyContext,
        (project, number): (&ProjectKey, u64),
        shown: &str,
        decision: Word,
        by: &Principal,
    ) -> Result<(), Rejection> {
        self.mark_configured(project)?;
        let has = |it: &Environment| match decision {
            Word::SignOff => it.emergencies.contains_key(&number),
            _ => it.open_change(ctx.now).is_some_and(|it| it.0.number == number),
        };
        let found = self
            .environments(project.id)
            .find(|it| has(it.1))
            .map(|(name, it)| (name.to_owned(), it.clone()));
        match (
            found,
            self.deploy_requests.get(&(project.id, number)).map(|it| DeployRequest::clone(it)),
        ) {
            (Some((name, row)), _) if decision == Word::SignOff => {
                self.sign_off(ctx, (project, name, row), number, by)
            }
            (Some((name, row)), _) => self.vote_on_change(ctx, (project, name, row), &decision, by),
            (None, _) if decision == Word::SignOff => refused(format!(
                "request-{number} is not an emergency deployment awaiting sign-off"
            )),
            (None, Some(request)) => {
                self.vote_on_deploy(ctx, (project, request), shown, decision, by)
            }
            (None, None) => refused(format!(
                "request-{number} has finished or does not belong to project `{}`",
                project.name
            )),
        }
    }

    fn vote_on_deploy(
        &mut self,
        ctx: &mut ApplyContext,
        (project, mut request): (&ProjectKey, DeployRequest),
        shown: &str,
        decision: Word,
        by: &Principal,
    ) -> Result<(), Rejection> {
        let (key, number): (EnvironmentKey, _) =
            ((project.id, request.environment.clone()), request.ballot.number);
        let mut row = self.environment(key.0, &key.1).cloned().unwrap_or_default();
        let subject = self.subject_of(project.id, &request).to_owned();
        if subject != shown {
            return refused(format!(
                "request-{number} deploys `{subject}`, which differs from the release or commit that you reviewed"
            ));
        }
        if request.stage == RequestStage::Started {
            // Accept a duplicate vote, which a client sends if it missed the response.
            let is_known = match decision {
                Word::Approve => request.ballot.votes.values().any(|it| it == by),
                Word::Emergency { .. } => request.emergency.is_some_and(|it| it.by == *by),
                _ => false,
            };
            return if is_known {
                Ok(())
            } else {
                refused(format!(
                    "request-{number} is already deploying; use `stead cancel` to stop its run"
                ))
            };
        }
        let action = match &decision {
            Word::Emergency { reason } => {
                self.check_right(by, project.name.as_str(), Right::Manage, false)?;
                if reason.trim().is_empty() {
                    return refused("an emergency deployment requires a reason");
                }
                let emergency = Emergency {
                    by: by.clone(),
                    reason: truncate_utf8(reason, OUTCOME_MESSAGE_BYTES_MAX).to_owned(),
                };
                if request.emergency.is_some() {
                    return Ok(());
                }
                if row.policy.approvals > 0 {
                    check_capacity(
                        "emergency deployments awaiting sign-off",
                        row.emergencies.len(),
                        EMERGENCIES_MAX,
                    )?;
                    row.emergencies.insert(number, emergency.clone());
                    self.environments.put(&key, row);
                }
                request.emergency = Some(emergency);
                Some("request.emergency")
            }
            decision => self.cast_vote(
                ctx.now,
                (project.name.as_str(), &row),
                &mut request.ballot,
                decision,
                by,
            )?,
        };
        let Some(action) = action else { return Ok(()) };
        self.audit_request(
            ctx,
            (action, by.as_str(), project.id),
            &request,
            &[("reason", decision.reason())],
        );
        match decision {
            Word::Reject { reason } => self.refuse_job(
                ctx,
                request.job,
                &self.messages().request_rejected(by, number, reason),
            ),
            _ => self.put_request(ctx, project.id, request),
        }
        ctx.review.insert(project.id);
        Ok(())
    }

    fn vote_on_change(
        &mut self,
        ctx: &mut ApplyContext,
        (project, name, mut row): (&ProjectKey, String, Environment),
        decision: &Word,
        by: &Principal,
    ) -> Result<(), Rejection> {
        let Some((mut ballot, policy)) = row.change.take() else { return Ok(()) };
        let (key, place) = ((project.id, name), (project.name.as_str(), &row));
        // The user who requested a change may reject it without being an approver.
        let action = match decision {
            Word::Reject { .. } if ballot.parties.contains(&alias_of(by)) => {
                Some("request.rejected")
            }
            decision => self.cast_vote(ctx.now, place, &mut ballot, decision, by)?,
        };
        let counted = self.valid_votes(ctx.now, place, &ballot);
        if let Some(action) = action {
            let fields = [
                ("environment", &*key.1),
                ("request", &ballot.number.to_string()),
                ("reason", decision.reason()),
            ];
            self.audit(ctx, (action, by.as_str(), Some(project.id)), &fields);
        }
        if *decision == Word::Approve && counted.len() >= row.policy.approvals as usize {
            let asked = ballot.parties.first().map_or("", |it| it.trim_start_matches("cert:"));
            return self.put_policy(ctx, &key, policy, (asked, &quoted_list(&counted)));
        }
        row.change = (!matches!(decision, Word::Reject { .. })).then_some((ballot, policy));
        self.environments.put(&key, row);
        Ok(())
    }

    /// Applies a vote to the ballot. Returns the action for the audit record, or `None` if the vote
    /// changed nothing.
    fn cast_vote(
        &self,
        now: Timestamp,
        place: (&str, &Environment),
        ballot: &mut Ballot,
        decision: &Word,
        by: &Principal,
    ) -> Result<Option<&'static str>, Rejection> {
        match decision {
            Word::Approve => {
                self.check_audit_capacity()?;
                if place.1.policy.approvals == 0 {
                    return refused(
                        "the environment has no approvers; the request is waiting for another rule",
                    );
                }
                let person = self.voter(now, place, ballot, by).or_else(refused)?;
                Ok((ballot.votes.insert(person.to_owned(), by.clone()).as_ref() != Some(by))
                    .then_some("request.approved"))
            }
            Word::Withdraw => {
                let (person, before) = (self.person_of(by), ballot.votes.len());
                ballot.votes.retain(|whose, name| name != by && Some(whose.as_str()) != person);
                Ok((ballot.votes.len() < before).then_some("request.withdrawn"))
            }
            Word::Reject { .. } => {
                self.approver(now, place, by).or_else(refused).map(|_| Some("request.rejected"))
            }
            Word::Emergency { .. } | Word::SignOff => {
                refused("a change to an environment's rules cannot be approved as an emergency")
            }
        }
    }

    fn sign_off(
        &mut self,
        ctx: &mut ApplyContext,
        (project, name, mut row): (&ProjectKey, String, Environment),
        number: u64,
        by: &Principal,
    ) -> Result<(), Rejection> {
        let parties =
            row.emergencies.remove(&number).map(|it| alias_of(&it.by)).into_iter().collect();
        // A sole approver may sign off their own emergency deployment.
        let parties = if row.policy.approvers.len() > 1 { parties } else { BTreeSet::new() };
        self.voter(
            ctx.now,
            (project.name.as_str(), &row),
            &Ballot { parties, ..Ballot::default() },
            by,
        )
        .or_else(refused)?;
        let fields = [("environment", &*name), ("request", &number.to_string())];
        self.audit(ctx, ("request.signed_off", by.as_str(), Some(project.id)), &fields);
        self.environments.put(&(project.id, name), row);
        ctx.review.insert(project.id);
        Ok(())
    }
}

impl Word {
    fn reason(&self) -> &str {
        match self {
            Self::Reject { reason } | Self::Emergency { reason } => {
                truncate_utf8(reason, OUTCOME_MESSAGE_BYTES_MAX)
            }
            Self::Approve | Self::Withdraw | Self::SignOff => "",
        }
    }
}
