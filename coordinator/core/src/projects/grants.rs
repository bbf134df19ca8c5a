//! Grants, which give clients permissions in projects. Admins need no grant, and an agent's
//! permissions come from its leases.

use std::sync::Arc;

use steading_model::{Principal, ProjectName, Right, Role, RunId, SpiffeId};

use crate::cluster::feature_level::{LEVEL_0_2, LEVEL_0_3};
use crate::machine::effect::Rejection;
use crate::machine::limits::{GRANTS_MAX, GRANTS_PER_PROJECT_MAX, check_permanent_capacity};
use crate::machine::state::{ApplyContext, State};
use crate::projects::rows::{ANY, Grant, GrantKey, PROJECT_DEFAULT, ProjectKey, Rights};

impl State {
    /// The combined permissions that all grants give a client in a project. The project need not
    /// exist.
    ///
    /// Pass [`ANY`] as `client` for the permissions of every client, or as `project` for the
    /// permissions in every project.
    pub fn rights(&self, client: &str, project: &str) -> Option<Rights> {
        if !self.is_at(LEVEL_0_2) {
            return Some(Rights { right: Right::Run, vouch: false });
        }
        let keys = [(client, project), (client, ANY), (ANY, project), (ANY, ANY)];
        let grants = keys.into_iter().filter_map(|(who, of)| self.grant_of(who, of));
        grants.map(|grant| grant.rights).reduce(|one, other| Rights {
            right: one.right.max(other.right),
            vouch: one.vouch || other.vouch,
        })
    }

    /// The grant for exactly this client and project, without wildcard matching.
    pub fn grant_of(&self, client: &str, project: &str) -> Option<&Grant> {
        self.grants.get(&(client.to_owned(), project.to_owned())).map(Arc::as_ref)
    }

    /// All grants, sorted by principal and then by project.
    pub fn grants(&self) -> impl Iterator<Item = (&GrantKey, &Grant)> {
        self.grants.iter().map(|(key, grant)| (key, grant.as_ref()))
    }

    /// Whether every client may run workflows in the project `default`, as on a new farm.
    pub fn is_open(&self) -> bool {
        self.rights(ANY, PROJECT_DEFAULT).is_some_and(|it| it.right >= Right::Run)
    }

    /// Whether the farm's initial grant, which lets every client use the project `default`, is
    /// unchanged. If so, setting or removing the wildcard grant (all clients in all projects)
    /// replaces the initial grant too. One command thus restricts both a new farm and an upgraded
    /// farm.
    pub fn has_initial_default_grant(&self) -> bool {
        self.is_at(LEVEL_0_3)
            && self.grant_of(ANY, PROJECT_DEFAULT).is_some_and(|it| it.by == Principal::farm())
    }

    /// Whether any grant refers to this client. If so, the client's name stays reserved even after
    /// its key has expired.
    pub fn has_grant(&self, client: &str) -> bool {
        let mut from = self.grants.range((client.to_owned(), String::new())..);
        from.next().is_some_and(|((who, _), _)| who == client)
    }

    /// Sets a grant, or removes it if `rights` is `None`. If `project` is `None`, the grant applies
    /// to all projects.
    pub(crate) fn set_grant(
        &mut self,
        ctx: &ApplyContext,
        (client, project): (String, Option<&ProjectKey>),
        rights: Option<Rights>,
        by: Principal,
    ) -> Result<(), Rejection> {
        if client != ANY && SpiffeId::new("cluster", Role::Client, &client).is_err() {
            return Err(Rejection::MemberName);
        }
        if rights.is_some_and(|it| it.vouch && (client == ANY || it.right < Right::Run)) {
            return Err(Rejection::Vouch);
        }
        project.map(|key| self.mark_configured(key)).transpose()?;
        let key = (client, project.map_or(ANY, |key| key.name.as_str()).to_owned());
        self.check_right(&by, &key.1, Right::Manage, false)?;
        if rights.is_some() && self.grants.get(&key).is_none() {
            check_permanent_capacity("grants", self.grants.len(), GRANTS_MAX)?;
            let there = self.grants().filter(|((_, of), _)| *of == key.1).count();
            check_permanent_capacity("grants in the project", there, GRANTS_PER_PROJECT_MAX)?;
        }
        if key.0 == ANY && key.1 == ANY && self.has_initial_default_grant() {
            self.grants.set(&(ANY.to_owned(), PROJECT_DEFAULT.to_owned()), None);
        }
        self.grants.set(&key, rights.map(|rights| Arc::new(Grant { rights, by, at: ctx.now })));
        Ok(())
    }

    /// Checks a permission again inside `apply`.
    ///
    /// The coordinator has already checked it, but against a snapshot that may be stale. A client
    /// that loses a permission must not regain it through a proposal that was in flight.
    pub(crate) fn check_right(
        &self,
        by: &Principal,
        project: &str,
        right: Right,
        vouch: bool,
    ) -> Result<(), Rejection> {
        // The built-in principal for repository events acts for the forge and needs no grant.
        if *by == Principal::event() {
            return Ok(());
        }
        let has = self.rights(by.as_str(), project);
        let may = !by.is_client() || has.is_some_and(|it| it.right >= right);
        // Admins have every permission except `vouch`, the permission to attest to a run's ref and
        // commit. Even the `local` principal needs a grant for that.
        match may && (!vouch || has.is_some_and(|it| it.vouch)) {
            true => Ok(()),
            false => Err(Rejection::RightLost),
        }
    }

    /// Lets every client run workflows in the project `default`, so that a farm with one team needs
    /// no grants. On a farm that predates projects, the grant covers all projects, so that the
    /// upgrade removes no permission.
    pub(super) fn add_initial_grant(&mut self, ctx: &ApplyContext) {
        let is_new = self.meta.upgraded.is_none() && self.meta.counters.run == RunId::default();
        let project = if is_new && self.is_at(LEVEL_0_3) { PROJECT_DEFAULT } else { ANY };
        let rights = Rights { right: Right::Run, vouch: false };
        let grant = Grant { rights, by: Principal::farm(), at: ctx.now };
        self.grants.put(&(ANY.to_owned(), project.to_owned()), grant);
    }

    pub(super) fn remove_grants(&mut self, project: &ProjectName) {
        let its = self.grants().filter(|((_, of), _)| of == project.as_str());
        self.grants.remove_all(its.map(|(key, _)| key.clone()).collect());
    }
}
