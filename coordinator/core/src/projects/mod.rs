//! Creates, changes and removes projects. Submodules handle permissions (`grants`), secrets and
//! variables (`secrets`), and limits (`quotas`).
//!
//! In release 0.1.0, a project is only a name on a run, and every client may run everything. A farm
//! that was upgraded from that release keeps the permission until an admin removes it.

mod grants;
mod quotas;
pub(crate) mod rows;
mod secrets;
pub(crate) mod slot_usage;

use std::collections::BTreeSet;
use std::sync::Arc;

use steading_model::limits::{NAME_BYTES_MAX, PROJECT_NAME_BYTES_MAX, PROJECT_PATTERNS_MAX};
use steading_model::{Principal, ProjectId, ProjectName, Right, RunId, Timestamp, Trust};

use crate::cluster::feature_level::{LEVEL_0_2, LEVEL_0_3};
use crate::machine::effect::Rejection;
use crate::machine::limits::{PROJECTS_MAX, at_most, check_permanent_capacity};
use crate::machine::proposal::NewRun;
use crate::machine::state::{ApplyContext, State};
use rows::{Limits, Project, ProjectChange, ProjectKey};

/// The trusted refs of a new project. A repository's default branch is usually one of them.
const TRUSTED_REFS_DEFAULT: [&str; 2] = ["refs/heads/main", "refs/heads/master"];

impl Project {
    /// Whether the project's trusted refs are still the default ones.
    pub fn has_default_trusted_refs(&self) -> bool {
        self.trusted_refs == TRUSTED_REFS_DEFAULT
    }
}

impl State {
    /// The project of this name, unless it is being removed.
    pub fn project(&self, name: &ProjectName) -> Option<&Project> {
        self.projects.get(name).map(Arc::as_ref).filter(|project| !project.removed)
    }

    /// All projects, sorted by name, including projects that are being removed.
    pub fn projects(&self) -> impl Iterator<Item = &Project> {
        self.projects.iter().map(|(_, project)| project.as_ref())
    }

    /// Whether this run writes the results of its hermetic steps (no network, no secrets) to the
    /// cache that trusted runs read. Applies only to regular runs, which are neither trusted nor
    /// from a fork.
    pub fn shares_hermetic(&self, run: &NewRun) -> bool {
        let is_own = run.tenancy.as_ref().is_some_and(|tenancy| tenancy.trust == Trust::Own);
        is_own
            && self
                .project(&run.request.project)
                .is_some_and(|project| !project.isolates_regular_runs)
    }

    /// Creates a project for each project name that a recent run has used, and adds the grant that
    /// lets every client run workflows.
    pub(crate) fn migrate_to_projects(&mut self, ctx: &ApplyContext) {
        let mut names: BTreeSet<ProjectName> = self.index.loads.keys().cloned().collect();
        for ((_, name, _), _) in self.usage.iter().rev() {
            if names.len() < PROJECTS_MAX {
                names.extend(name.parse());
            }
        }
        for name in names.into_iter().filter(|name| !name.is_scope()) {
            self.make_project(ctx, name);
        }
        self.add_initial_grant(ctx);
    }

    /// Applies `--own-results apart`, the default from feature level 14, to the projects that
    /// nobody has configured. Trusted runs then no longer read the cache entries of other runs.
    ///
    /// A configured project keeps `shared`, because its row does not record whether that setting
    /// was chosen deliberately. `stead status` lists such projects.
    pub(crate) fn stop_sharing_results(&mut self) {
        let untouched = self.projects().filter(|it| !it.isolates_regular_runs && !it.configured);
        for project in Vec::from_iter(untouched.cloned()) {
            self.set_project(
                &project.name.clone(),
                Some(Project { isolates_regular_runs: true, ..project }),
            );
        }
    }

    /// Creates the project if it does not exist.
    pub(crate) fn open_project(
        &mut self,
        ctx: &ApplyContext,
        name: ProjectName,
    ) -> Result<(), Rejection> {
        match self.projects.get(&name) {
            Some(project) if project.removed => return Err(Rejection::ProjectRemoved),
            Some(_) => return Ok(()),
            None if !is_valid_project_name(name.as_str()) => return Err(Rejection::ProjectName),
            None => (),
        }
        if self.projects.len() >= PROJECTS_MAX {
            let unused = |it: &&Project| !it.configured && self.load(&it.name).runs == 0;
            match self.projects().filter(unused).min_by_key(|it| it.id).map(|it| it.name.clone()) {
                Some(oldest) => self.purge_project(&oldest),
                None => check_permanent_capacity("projects", self.projects.len(), PROJECTS_MAX)?,
            }
        }
        self.make_project(ctx, name);
        Ok(())
    }

    pub(crate) fn change_project(
        &mut self,
        ctx: &mut ApplyContext,
        key: &ProjectKey,
        change: ProjectChange,
        by: &Principal,
    ) -> Result<(), Rejection> {
        let mut row = self.mark_configured(key)?;
        self.check_right(by, key.name.as_str(), Right::Manage, false)?;
        row.isolates_regular_runs =
            change.isolates_regular_runs.unwrap_or(row.isolates_regular_runs);
        let ProjectChange {
            repositories,
            trusted_refs,
            forks_off,
            slots,
            queued,
            requests,
            kept,
            ..
        } = change;
        for list in repositories.iter().chain(&trusted_refs) {
            at_most("number of repositories or refs", list.len(), PROJECT_PATTERNS_MAX)?;
            let longest = list.iter().map(String::len).max().unwrap_or(0);
            at_most("length of the repository name or ref", longest, NAME_BYTES_MAX)?;
        }
        for repository in repositories.iter().flatten() {
            self.check_repository_is_free(key.id, repository)?;
        }
        row.repositories = repositories.unwrap_or(row.repositories);
        self.retain_repositories(key.id, &row.repositories);
        row.trusted_refs = trusted_refs.unwrap_or(row.trusted_refs);
        row.forks_off = forks_off.unwrap_or(row.forks_off);
        if row.forks_off {
            self.reject_fork_events(ctx, key.id);
        }
        row.limits = Limits {
            slots: slots.unwrap_or(row.limits.slots),
            queued: queued.unwrap_or(row.limits.queued),
            requests: requests.unwrap_or(row.limits.requests),
            kept: kept.unwrap_or(row.limits.kept),
        };
        self.set_project(&key.name, Some(row));
        ctx.dispatch = true;
        Ok(())
    }

    /// Removes the project's grants, secrets and variables immediately, and cancels its runs.
    ///
    /// The name becomes free only after the last run has been deleted, so that a new project cannot
    /// inherit runs.
    pub(crate) fn remove_project(
        &mut self,
        ctx: &mut ApplyContext,
        key: &ProjectKey,
    ) -> Result<(), Rejection> {
        let row = Project { removed: true, repositories: Vec::new(), ..self.mark_configured(key)? };
        if let Some((name, _)) = self.environments(key.id).find(|it| it.1.policy.approvals > 0) {
            return Err(Rejection::Refused(format!(
                "the approvers of environment `{name}` must approve its removal first; request that with `stead environment remove {name} --project {}`",
                key.name
            )));
        }
        self.set_project(&key.name, Some(row));
        self.remove_grants(&key.name);
        self.remove_deploy_rows(ctx, key.id);
        self.remove_values_of(key.id, "");
        self.retain_repositories(key.id, &[]);
        self.remove_events(key.id);
        self.remove_webhooks(key.id);
        self.remove_bridges_of(&key.name)?;
        let its = self.open_runs().filter(|run| run.definition.request.project == key.name);
        let runs: Vec<RunId> = its.map(|run| run.id).collect();
        for run in runs {
            self.cancel_automatically(ctx, run, &self.messages().project_removed());
            // Also stop the jobs that survive a cancellation, and prevent further planning.
            self.edit_run(ctx, run, |it| (it.complete, it.revision) = (true, it.revision + 1));
            let left = self.jobs_of(run).filter(|job| self.outlives_cancel(job));
            for job in Vec::from_iter(left.map(|job| job.id)) {
                self.cancel_job(ctx, job, &self.messages().project_removed());
            }
        }
        self.purge_project_if_removed(&key.name);
        Ok(())
    }

    pub(crate) fn check_repository_is_free(
        &self,
        project: ProjectId,
        name: &String,
    ) -> Result<(), Rejection> {
        match self.projects().find(|other| other.id != project && other.repositories.contains(name))
        {
            Some(other) => Err(Rejection::RepositoryTaken {
                repository: name.clone(),
                project: other.name.clone(),
            }),
            None => Ok(()),
        }
    }

    /// Deletes the row of a removed project if its last run is gone.
    pub(crate) fn purge_project_if_removed(&mut self, name: &ProjectName) {
        if self.is_removed(name) && self.load(name).runs == 0 {
            self.purge_project(name);
        }
    }

    /// Checks that the run may be admitted to its project.
    pub(crate) fn check_tenancy(
        &mut self,
        ctx: &ApplyContext,
        run: &NewRun,
    ) -> Result<(), Rejection> {
        let name = &run.request.project;
        let Some(tenancy) = &run.tenancy else {
            // A run without a project ID was proposed at the level of release 0.1.0, but may be
            // applied after the level was raised.
            let is_late = self.is_at(LEVEL_0_2);
            return if is_late { self.open_project(ctx, name.clone()) } else { Ok(()) };
        };
        let project =
            self.known_project(&ProjectKey { id: tenancy.project, name: name.clone() })?;
        self.check_right(&run.request.principal, name.as_str(), Right::Run, tenancy.vouched)?;
        match tenancy.trust {
            Trust::Foreign if project.forks_off => Err(Rejection::ForksOff),
            Trust::Foreign | Trust::Own | Trust::Trusted => Ok(()),
        }
    }

    pub(crate) fn is_removed(&self, name: &ProjectName) -> bool {
        self.projects.get(name).is_some_and(|project| project.removed)
    }

    fn known_project(&self, key: &ProjectKey) -> Result<&Project, Rejection> {
        self.project(&key.name).filter(|it| it.id == key.id).ok_or(Rejection::ProjectUnknown)
    }

    /// Marks the project as configured, which protects it from eviction, and returns its row.
    pub(crate) fn mark_configured(&mut self, key: &ProjectKey) -> Result<Project, Rejection> {
        let row = Project { configured: true, ..self.known_project(key)?.clone() };
        self.set_project(&key.name, Some(row.clone()));
        Ok(row)
    }

    fn make_project(&mut self, ApplyContext { now, .. }: &ApplyContext, name: ProjectName) {
        self.meta.counters.project += 1;
        let row = new_project(ProjectId::from_counter(self.meta.counters.project), &name, *now);
        let own_apart = self.is_at(LEVEL_0_3);
        self.set_project(&name, Some(Project { isolates_regular_runs: own_apart, ..row }));
    }

    /// Deletes a project's row. Its slot usage is kept under the project's ID.
    fn purge_project(&mut self, name: &ProjectName) {
        if let Some(id) = self.projects.get(name).map(|project| project.id) {
            self.rename_usage(name.as_str(), ProjectName::scope(id, None).as_str());
        }
        self.set_project(name, None);
    }

    pub(crate) fn set_project(&mut self, name: &ProjectName, row: Option<Project>) {
        let new = row.map(Arc::new);
        self.projects.set(name, new.clone());
        self.index.project(name, new.as_deref());
    }
}

fn new_project(id: ProjectId, name: &ProjectName, created: Timestamp) -> Project {
    Project {
        id,
        name: name.clone(),
        repositories: Vec::new(),
        trusted_refs: TRUSTED_REFS_DEFAULT.map(str::to_owned).into(),
        forks_off: false,
        limits: Limits::default(),
        created,
        configured: false,
        removed: false,
        isolates_regular_runs: false,
    }
}

fn is_valid_project_name(name: &str) -> bool {
    let allowed = |byte: u8| matches!(byte, b'a'..=b'z' | b'0'..=b'9' | b'.' | b'_' | b'-');
    name.len() <= PROJECT_NAME_BYTES_MAX && name.bytes().all(allowed) && !matches!(name, "." | "..")
}
