//! Creates, changes and removes environments. A project manager proposes the change. If the
//! environment has approvers, they must approve it.

use std::collections::BTreeMap;
use std::fmt;
use std::sync::Arc;

use steading_model::codec::Encode as _;
use steading_model::{Principal, ProjectId, Right, Timestamp, counted, format_duration_ms};

use super::rules::REQUEST_MS;
use super::user_identities::alias_of;
use super::{check_name, quoted_list, refused};
use crate::cluster::feature_level::LEVEL_0_2;
use crate::deploy::rows::{Environment, EnvironmentKey, Policy, RequestStage};
use crate::machine::effect::Rejection;
use crate::machine::limits::{at_most, check_permanent_capacity};
use crate::machine::state::{ApplyContext, State};
use crate::projects::rows::ProjectKey;

/// Maximum number of environments per project, and across all projects.
const ENVIRONMENTS_PER_PROJECT_MAX: usize = 200;
const ENVIRONMENTS_MAX: usize = 20_000;

/// Maximum encoded size of a policy, in bytes.
const POLICY_BYTES_MAX: usize = 4 << 10;

impl State {
    /// The project's environments, sorted by name.
    pub fn environments(&self, project: ProjectId) -> impl Iterator<Item = (&str, &Environment)> {
        let from = self.environments.range((project, String::new())..);
        from.take_while(move |(key, _)| key.0 == project)
            .map(|(key, row)| (key.1.as_str(), row.as_ref()))
    }

    /// Looks up an environment. `name` must be in lower case.
    pub fn environment(&self, project: ProjectId, name: &str) -> Option<&Environment> {
        self.environments.get(&(project, name.to_owned())).map(Arc::as_ref)
    }

    /// The environments that are recorded as free of deployment freezes at `now`, whether or not a
    /// request is waiting.
    pub fn windows_open(
        &self,
        now: Timestamp,
    ) -> impl Iterator<Item = (EnvironmentKey, &Environment)> {
        let open = self.environments.iter().filter(move |it| now < it.1.open_until);
        open.map(|(key, row)| (key.clone(), row.as_ref()))
    }

    pub(super) fn set_environment(
        &mut self,
        ctx: &mut ApplyContext,
        (project, name): (&ProjectKey, String),
        revision: u64,
        policy: Option<Policy>,
        by: &Principal,
    ) -> Result<(), Rejection> {
        self.mark_configured(project)?;
        self.check_right(by, project.name.as_str(), Right::Manage, false)?;
        let (key, row) = ((project.id, name.clone()), self.environment(project.id, &name).cloned());
        let asked = row.as_ref().and_then(|it| it.open_change(ctx.now));
        if row.as_ref().map(|it| &it.policy) == policy.as_ref()
            || asked.is_some_and(|it| it.1 == policy)
        {
            return Ok(());
        }
        if row.as_ref().map_or(0, |it| it.revision) != revision {
            return refused(format!(
                "another user changed environment `{name}` at the same time; review its rules and apply again"
            ));
        }
        self.check_audit_capacity()?;
        policy.as_ref().map_or(Ok(()), |it| self.check_policy(&name, it))?;
        let Some(mut row) = row.filter(|it| it.policy.approvals > 0) else {
            return self.put_policy(ctx, &key, policy, (by.as_str(), ""));
        };
        let ballot = self.open_ballot(ctx.now, [alias_of(by)].into());
        let (number, text) = (
            ballot.number.to_string(),
            policy.as_ref().map_or("removed".to_owned(), Policy::to_string),
        );
        row.change = Some((ballot, policy));
        self.environments.put(&key, row);
        let fields = [("environment", &*name), ("request", &number), ("policy", &text)];
        self.audit(ctx, ("change.asks", by.as_str(), Some(project.id)), &fields);
        Ok(())
    }

    /// Sets or removes an environment's policy, and cancels the waiting requests that were opened
    /// under the old policy. The audit record lists the requester `by` and the approvers
    /// `approved`.
    pub(super) fn put_policy(
        &mut self,
        ctx: &mut ApplyContext,
        key: &EnvironmentKey,
        policy: Option<Policy>,
        (by, approved): (&str, &str),
    ) -> Result<(), Rejection> {
        let (project, name) = (key.0, key.1.as_str());
        let before = self.environment(project, name).cloned();
        let Some(policy) = policy else {
            if self
                .deploy_requests(project)
                .any(|it| it.1.environment == name && it.1.stage == RequestStage::Started)
            {
                return refused(format!(
                    "a job is deploying to `{name}`; wait until it has finished"
                ));
            }
            self.remove_environment(ctx, key);
            self.audit(
                ctx,
                ("environment.removed", by, Some(project)),
                &[("environment", name), ("approved_by", approved)],
            );
            return Ok(());
        };
        if before.is_none() {
            check_name(self.messages(), "an environment", name, "._- /")?;
            check_permanent_capacity(
                "environments of a project",
                self.environments(project).count(),
                ENVIRONMENTS_PER_PROJECT_MAX,
            )?;
            check_permanent_capacity("environments", self.environments.len(), ENVIRONMENTS_MAX)?;
        }
        self.cancel_waiting_requests(ctx, key, &self.messages().environment_changed(name));
        let what = if before.is_some() { "environment.changed" } else { "environment.made" };
        self.audit(
            ctx,
            (what, by, Some(project)),
            &[("environment", name), ("policy", &policy.to_string()), ("approved_by", approved)],
        );
        // New approvers must wait before they may vote, so that adding one cannot bypass the
        // existing approvers. No wait is needed if the old policy required no approvals.
        let guarded = before.as_ref().filter(|it| it.policy.approvals > 0);
        let from = |person: &String| match guarded? {
            old if old.policy.approvers.contains(person) => {
                old.approver_active_from.get(person).copied()
            }
            _ => Some(self.approval_start(ctx.now)),
        };
        let counts_from: BTreeMap<_, _> =
            policy.approvers.iter().filter_map(|it| Some((it.clone(), from(it)?))).collect();
        let emergencies =
            before.filter(|_| policy.approvals > 0).map(|it| it.emergencies).unwrap_or_default();
        let row = Environment {
            policy,
            revision: self.deploy_counters().records,
            approver_active_from: counts_from,
            emergencies,
            ..Environment::default()
        };
        self.environments.put(key, row);
        Ok(())
    }

    pub(super) fn open_windows(&mut self, open: Vec<((EnvironmentKey, u64), Timestamp)>) {
        for ((key, revision), open_until) in open {
            let closes = open_until == Timestamp::default() && self.is_at(LEVEL_0_2);
            if let Some(row) = self
                .environments
                .get(&key)
                .filter(|it| it.revision == revision && (closes || it.open_until < open_until))
            {
                self.environments.put(&key, Environment { open_until, ..Environment::clone(row) });
            }
        }
    }

    pub(super) fn remove_environment(&mut self, ctx: &mut ApplyContext, key: &EnvironmentKey) {
        self.cancel_waiting_requests(ctx, key, &self.messages().environment_removed(&key.1));
        let targets = self.targets(key.0, &key.1).map(|it| (key.0, key.1.clone(), it.0.to_owned()));
        self.targets.remove_all(targets.collect());
        self.remove_values_of(key.0, &key.1);
        self.environments.set(key, None);
    }

    fn cancel_waiting_requests(
        &mut self,
        ctx: &mut ApplyContext,
        (project, name): &EnvironmentKey,
        why: &str,
    ) {
        let open = self
            .deploy_requests(*project)
            .filter(|it| it.1.environment == *name && it.1.stage < RequestStage::Started);
        for job in Vec::from_iter(open.map(|it| it.1.job)) {
            self.cancel_job(ctx, job, why);
        }
    }

    fn check_policy(&self, name: &str, policy: &Policy) -> Result<(), Rejection> {
        at_most(
            "size in bytes of the environment's rules",
            policy.to_bytes().len(),
            POLICY_BYTES_MAX,
        )?;
        let is_nobody = |it: &&String| self.persons.get(it).is_none_or(|it| it.aliases.is_empty());
        let (count, of) = (policy.approvals as usize, policy.approvers.len());
        match policy.approvers.iter().find(is_nobody) {
            Some(who) => refused(format!(
                "approver `{who}` not found; an admin can run `stead person add {who} --cert NAME`"
            )),
            None if count > of || (count == 0 && of > 0) => refused(format!(
                "invalid `approvals`: `count` is {count}, but must be from 1 to the number of approvers ({of})"
            )),
            None if policy.after.contains_key(name) => {
                refused(format!("environment `{name}` cannot list itself in `after`"))
            }
            None if policy.wait_ms >= REQUEST_MS => refused(
                "`wait` must be shorter than 7 days, after which a deployment request expires",
            ),
            None => Ok(()),
        }
    }
}

impl Environment {
    /// The policy change that awaits approval, unless it has expired.
    pub fn open_change(
        &self,
        now: Timestamp,
    ) -> Option<&(crate::deploy::rows::Ballot, Option<Policy>)> {
        self.change.as_ref().filter(|it| now.since_ms(it.0.opened) < REQUEST_MS)
    }
}

impl Policy {
    /// Describes the rules in human-readable sentences, separated by `; `.
    pub fn describe(&self) -> String {
        let mut rules = Vec::new();
        if !self.refs.is_empty() {
            rules.push(format!("accepts only {}", quoted_list(&self.refs)));
        }
        rules.extend(self.after.iter().map(|(name, ms)| match ms {
            0 => format!("the release must have been live in `{name}`"),
            _ => format!(
                "the release must have been live in `{name}` for {}",
                format_duration_ms(*ms)
            ),
        }));
        if !self.jobs.is_empty() {
            rules.push(format!("required jobs: {}", quoted_list(&self.jobs)));
        }
        if self.approvals > 0 {
            let approvals = counted(self.approvals.into(), "approval");
            rules.push(format!("requires {approvals} from {}", quoted_list(&self.approvers)));
        }
        if self.wait_ms > 0 {
            rules.push(format!("wait timer: {}", format_duration_ms(self.wait_ms)));
        }
        if !self.freezes.is_empty() {
            rules.push(format!("deployment freeze: {}", quoted_list(&self.freezes)));
        }
        if !self.workflow.is_empty() {
            rules.push(format!("promotions and rollbacks run `{}`", self.workflow));
        }
        if rules.is_empty() { "no rules".to_owned() } else { rules.join("; ") }
    }
}

/// Formats the rules as audit records store them. The wording changes only with a feature level.
impl fmt::Display for Policy {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let after = Vec::from_iter(self.after.iter().map(|(name, ms)| match ms {
            0 => format!("`{name}`"),
            _ => format!("{} in `{name}`", format_duration_ms(*ms)),
        }));
        let approvals = format!("{} of {}", self.approvals, quoted_list(&self.approvers));
        let parts = [
            ("refs", quoted_list(&self.refs)),
            ("after", after.join(", ")),
            ("jobs", quoted_list(&self.jobs)),
            ("approvals", if self.approvals > 0 { approvals } else { String::new() }),
            (
                "wait",
                if self.wait_ms > 0 { format_duration_ms(self.wait_ms) } else { String::new() },
            ),
            ("closed", quoted_list(&self.freezes)),
            ("workflow", self.workflow.clone()),
        ];
        let parts = Vec::from_iter(
            parts.iter().filter(|it| !it.1.is_empty()).map(|(name, it)| format!("{name} {it}")),
        );
        f.write_str(&if parts.is_empty() { "no rules".to_owned() } else { parts.join("; ") })
    }
}
