//! Persons. A person is a record that links one human's certificates, forge logins and email
//! addresses. Approvals are counted per person.
//!
//! Each linked identity is called an alias. A person counts once, however many aliases they use. A
//! certificate with a new key is a different alias, even if it has an existing name. Otherwise an
//! admin could impersonate any approver by creating one join token.

use std::collections::BTreeSet;

use steading_model::limits::NAME_BYTES_MAX;
use steading_model::{Principal, Role, Timestamp};

use super::{DAY_MS, check_name, quoted_list, refused};
use crate::deploy::rows::{Ballot, DeployRequest, Environment, Person, RequestStage};
use crate::machine::effect::Rejection;
use crate::machine::limits::{at_most, check_permanent_capacity};
use crate::machine::state::{ApplyContext, State};

/// Maximum number of persons, and of aliases per person, including former aliases.
const PERSONS_MAX: usize = 2_000;
const ALIASES_MAX: usize = 64;

/// How long a former alias is remembered, in milliseconds. This matches the retention of a release
/// that was created under the alias.
const FORMER_MS: u64 = 90 * DAY_MS;

/// The `cert:` alias of a principal.
pub fn alias_of(by: &Principal) -> String {
    format!("cert:{by}")
}

impl State {
    /// All persons, sorted by name.
    pub fn persons(&self) -> impl Iterator<Item = (&str, &Person)> {
        self.persons.iter().map(|(name, row)| (name.as_str(), row.as_ref()))
    }

    /// The name of the person that the principal's certificate belongs to.
    pub fn person_of(&self, by: &Principal) -> Option<&str> {
        self.person_with_alias(&alias_of(by))
    }

    /// The `github.actor` value for a principal. This is the forge login of the user who owns the
    /// certificate, or else the certificate's name.
    pub fn actor_of<'a>(&'a self, by: &'a Principal) -> &'a str {
        let person = self.person_of(by).and_then(|name| self.persons.get(&name.to_owned()));
        let login =
            person.and_then(|it| it.aliases.keys().find_map(|it| it.strip_prefix("forge:")));
        login.unwrap_or_else(|| by.as_str().strip_prefix("admin:").unwrap_or(by.as_str()))
    }

    pub(crate) fn person_with_alias(&self, alias: &str) -> Option<&str> {
        self.persons().find(|it| it.1.aliases.contains_key(alias)).map(|it| it.0)
    }

    /// The names of the persons that have, or once had, any of these aliases.
    pub(super) fn persons_with_aliases<'a>(
        &'a self,
        aliases: &'a BTreeSet<String>,
    ) -> impl Iterator<Item = String> {
        self.persons().filter(|it| it.1.has_any_alias(aliases)).map(|it| it.0.to_owned())
    }

    /// The time from which an alias or approver that is added at `now` may approve.
    pub(super) fn approval_start(&self, now: Timestamp) -> Timestamp {
        if now < self.deploy_counters().setup_until { now } else { now.plus_ms(DAY_MS) }
    }

    pub(super) fn set_person(
        &mut self,
        ctx: &mut ApplyContext,
        name: String,
        aliases: &BTreeSet<String>,
        by: &Principal,
    ) -> Result<(), Rejection> {
        check_name(self.messages(), "a person", &name, "._-")?;
        if by.is_client() {
            return Err(Rejection::RightLost);
        }
        for alias in aliases {
            check_alias(alias)?;
            if let Some(other) = self.person_with_alias(alias).filter(|other| *other != name) {
                return refused(format!(
                    "`{alias}` already belongs to person `{other}`; remove it from that person first"
                ));
            }
        }
        let before = self.persons.get(&name).map(|it| Person::clone(it)).unwrap_or_default();
        if before.aliases.keys().eq(aliases) {
            return Ok(());
        }
        let mut ledger = self.deploy_counters();
        if ledger.setup_until == Timestamp::default() {
            ledger.setup_until = ctx.now.plus_ms(DAY_MS);
            self.ledger.put(&0, ledger);
        }
        let (from, mut row) = (self.approval_start(ctx.now), before.clone());
        row.former.extend(before.aliases.keys().map(|alias| (alias.clone(), ctx.now)));
        row.former
            .retain(|alias, at| !aliases.contains(alias) && ctx.now.since_ms(*at) < FORMER_MS);
        row.aliases = aliases
            .iter()
            .map(|it| (it.clone(), before.aliases.get(it).copied().unwrap_or(from)))
            .collect();
        at_most(
            "number of the person's aliases, including those removed in the last 90 days,",
            row.aliases.len() + row.former.len(),
            ALIASES_MAX,
        )?;
        if self.persons.get(&name).is_none() {
            self.evict_stale_person(ctx.now);
            check_permanent_capacity("persons", self.persons.len(), PERSONS_MAX)?;
        }
        self.persons.put(&name, row);
        let added = quoted_list(aliases.iter().filter(|it| !before.aliases.contains_key(*it)));
        let removed = quoted_list(before.aliases.keys().filter(|it| !aliases.contains(*it)));
        let from = if added.is_empty() { String::new() } else { from.date() };
        let fields =
            [("person", &*name), ("added", &added), ("counts_from", &from), ("removed", &removed)];
        self.audit(ctx, ("person.changed", by.as_str(), None), &fields);
        ctx.review.extend(self.deploy_requests.iter().map(|(key, _)| key.0));
        Ok(())
    }

    /// Records that a certificate name has moved, or may move, to a different key. The new key may
    /// belong to someone else, so the name's votes are removed and it must wait again before it may
    /// approve.
    pub(crate) fn record_new_key(&mut self, ctx: &ApplyContext, role: Role, name: &str) {
        let alias = if role == Role::Client {
            format!("cert:{name}")
        } else {
            format!("cert:{role}:{name}")
        };
        let Some(person) = self.person_with_alias(&alias).map(str::to_owned) else { return };
        let Some(mut row) = self.persons.get(&person).map(|it| Person::clone(it)) else { return };
        let from = self.approval_start(ctx.now);
        self.remove_votes(&alias);
        row.aliases.insert(alias.clone(), from);
        self.persons.put(&person, row);
        self.audit(
            ctx,
            ("person.key", "", None),
            &[("person", &person), ("alias", &alias), ("counts_from", &from.date())],
        );
    }

    /// Removes the alias's votes from open requests, because the holder of the old key may have
    /// cast them.
    fn remove_votes(&mut self, alias: &str) {
        let without = |ballot: &Ballot| {
            let mut rest = ballot.clone();
            rest.votes.retain(|_, by| alias_of(by) != alias);
            (rest != *ballot).then_some(rest)
        };
        let open = self.deploy_requests.iter().filter(|it| it.1.stage < RequestStage::Started);
        let requests = open.filter_map(|(key, it)| {
            Some((*key, DeployRequest { ballot: without(&it.ballot)?, ..DeployRequest::clone(it) }))
        });
        for (key, it) in Vec::from_iter(requests) {
            self.deploy_requests.put(&key, it);
        }
        let changes = self.environments.iter().filter_map(|(key, it)| {
            let (ballot, policy) = it.change.as_ref()?;
            Some((
                key.clone(),
                Environment {
                    change: Some((without(ballot)?, policy.clone())),
                    ..Environment::clone(it)
                },
            ))
        });
        for (key, it) in Vec::from_iter(changes) {
            self.environments.put(&key, it);
        }
    }

    /// Removes one person record, if any, whose last linked identity was removed at least
    /// `FORMER_MS` ago.
    fn evict_stale_person(&mut self, now: Timestamp) {
        let is_gone = |it: &Person| {
            it.aliases.is_empty() && it.former.values().all(|at| now.since_ms(*at) >= FORMER_MS)
        };
        let gone = self.persons().find(|it| is_gone(it.1)).map(|it| it.0.to_owned());
        if let Some(name) = gone {
            self.persons.set(&name, None);
        }
    }
}

impl Person {
    pub(super) fn has_any_alias(&self, aliases: &BTreeSet<String>) -> bool {
        aliases.iter().any(|it| self.aliases.contains_key(it) || self.former.contains_key(it))
    }
}

fn check_alias(alias: &str) -> Result<(), Rejection> {
    at_most("length of the alias", alias.len(), NAME_BYTES_MAX)?;
    let is_good = match alias.split_once(':') {
        Some(("cert", name)) => {
            name.parse::<Principal>().is_ok_and(|it| it.is_client() || name.starts_with("admin:"))
        }
        Some(("forge" | "mail", name)) => {
            !name.is_empty()
                && !name
                    .contains(|it: char| it.is_uppercase() || it.is_whitespace() || it.is_control())
        }
        _ => false,
    };
    match is_good {
        true => Ok(()),
        false => refused(format!(
            "invalid alias `{alias}`: expected a client name, `admin:NAME`, a forge login or an email address"
        )),
    }
}
