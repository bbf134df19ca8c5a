//! Tracks forge accounts and connected repositories, with each repository's known refs and
//! workflows. A *head* is a branch, a tag or an open pull request.
//!
//! The `queue` submodule processes repository events, and `commit_statuses` tracks the statuses
//! that must be sent to forges.

mod commit_statuses;
mod queue;

use std::sync::Arc;

use steading_model::codec::Encode as _;
use steading_model::limits::{HEADS_PER_PROPOSAL_MAX, PROJECT_PATTERNS_MAX, REF_BYTES_MAX};
use steading_model::{ProjectId, Role, SpiffeId};

use crate::cluster::feature_level::LEVEL_0_3;
use crate::forge::rows::{ForgeAccount, Head, HeadUpdate, NewRepository, Repository, Workflow};
use crate::machine::effect::Rejection;
use crate::machine::limits::{at_most, check_permanent_capacity};
use crate::machine::state::{ApplyContext, State};
use crate::machine::table::{Row, Table};

const FORGES_MAX: usize = 100;
const REPOSITORIES_MAX: usize = 2_000;

/// Maximum number of tracked branches, tags and pull requests across all repositories. Beyond this
/// limit, webhooks still deliver events.
const HEADS_MAX: usize = if cfg!(test) { 8 } else { 1_000_000 };

/// Maximum encoded size of a forge account or a repository, in bytes.
const ROW_BYTES_MAX: usize = 8 << 10;

impl State {
    /// All forge accounts, sorted by name.
    pub fn accounts(&self) -> impl Iterator<Item = (&str, &ForgeAccount)> {
        self.accounts.iter().map(|(name, row)| (name.as_str(), row.as_ref()))
    }

    pub fn account(&self, name: &str) -> Option<&ForgeAccount> {
        self.accounts.get(&name.to_owned()).map(Arc::as_ref)
    }

    /// All connected repositories, sorted by name.
    pub fn repositories(&self) -> impl Iterator<Item = (&str, &Repository)> {
        self.repositories.iter().map(|(name, row)| (name.as_str(), row.as_ref()))
    }

    pub fn repositories_of(&self, project: ProjectId) -> impl Iterator<Item = (&str, &Repository)> {
        self.repositories().filter(move |(_, it)| it.definition.project.id == project)
    }

    /// The owners of a project's connected repositories, each as `FORGE_URL/OWNER`.
    pub fn forge_owner_urls(&self, project: ProjectId) -> Vec<String> {
        let urls = self.repositories_of(project).filter_map(|(name, repository)| {
            let forge = self.account(&repository.definition.forge)?;
            Some(format!("{}/{}", forge.url, name.rsplit('/').nth(1)?))
        });
        let mut urls = Vec::from_iter(urls);
        urls.dedup();
        urls
    }

    pub fn repository(&self, name: &str) -> Option<&Repository> {
        self.repositories.get(&name.to_owned()).map(Arc::as_ref)
    }

    /// The repository's known branches, tags and pull requests with their commits, sorted by name.
    pub fn heads<'a>(&'a self, repository: &'a str) -> impl Iterator<Item = (&'a str, &'a str)> {
        repository_rows(&self.heads, repository).map(|(name, row)| (name, row.commit.as_str()))
    }

    /// The last known commit of a branch, tag or pull request, or an empty string.
    pub fn head(&self, repository: &str, head: &str) -> &str {
        self.heads.get(&(repository.to_owned(), head.to_owned())).map_or("", |row| &row.commit)
    }

    /// The last known base branch of an open pull request, or an empty string.
    pub fn base_of(&self, repository: &str, head: &str) -> &str {
        self.heads.get(&(repository.to_owned(), head.to_owned())).map_or("", |row| &row.base)
    }

    /// The workflows on the repository's default branch, sorted by path.
    pub fn workflows<'a>(&'a self, repository: &'a str) -> impl Iterator<Item = &'a Workflow> {
        repository_rows(&self.workflows, repository).map(|(_, row)| row)
    }

    /// Sets a forge account, or removes it if `account` is `None`.
    pub(crate) fn set_account(
        &mut self,
        name: String,
        account: Option<ForgeAccount>,
    ) -> Result<(), Rejection> {
        SpiffeId::new("cluster", Role::Client, &name).map_err(|_| Rejection::MemberName)?;
        let known = self.account(&name).map(|it| (it.forge, &it.url));
        // An account that is in use cannot move to another server, where the same repository IDs
        // would refer to other repositories.
        if known != account.as_ref().map(|it| (it.forge, &it.url))
            && let Some((user, _)) = self.repositories().find(|(_, it)| it.definition.forge == name)
        {
            return Err(Rejection::ForgeInUse(user.to_owned()));
        }
        at_most(
            "size in bytes of the forge's settings and token",
            account.to_bytes().len(),
            ROW_BYTES_MAX,
        )?;
        self.accounts.set(&name, account.map(Arc::new));
        at_most("number of forges", self.accounts.len(), FORGES_MAX)
    }

    /// Connects a repository to a project. A different repository that was connected under the same
    /// name is removed.
    pub(crate) fn set_repository(
        &mut self,
        name: String,
        new: NewRepository,
    ) -> Result<(), Rejection> {
        self.account(&new.forge).ok_or(Rejection::ForgeUnknown)?;
        at_most("size in bytes of the repository's secrets", new.to_bytes().len(), ROW_BYTES_MAX)?;
        let is_it =
            |it: &Repository| (&it.definition.forge, it.definition.id) == (&new.forge, new.id);
        if let Some((other, row)) =
            self.repositories().find(|(other, it)| *other != name && is_it(it))
        {
            let project = row.definition.project.name.clone();
            return Err(Rejection::RepositoryTaken { repository: other.to_owned(), project });
        }
        if self.repository(&name).is_some_and(|it| !is_it(it)) {
            self.remove_repository(&name);
        }
        let mut project = self.mark_configured(&new.project)?;
        if !project.repositories.contains(&name) {
            self.check_repository_is_free(project.id, &name)?;
            check_permanent_capacity(
                "repositories in the project",
                project.repositories.len(),
                PROJECT_PATTERNS_MAX,
            )?;
            project.repositories.push(name.clone());
            self.set_project(&new.project.name, Some(project));
        }
        let (is_known, listed) =
            self.repository(&name).map_or((false, 0), |it| (it.heads_scanned, it.workflows_event));
        let row = Repository {
            definition: Arc::new(new),
            heads_scanned: is_known,
            workflows_event: listed,
        };
        self.repositories.put(&name, row);
        at_most("number of repositories with a forge", self.repositories.len(), REPOSITORIES_MAX)
    }

    /// Updates the stored commits of branches, tags and pull requests without creating events.
    /// Skips an update whose `before` commit differs from the stored commit.
    pub(crate) fn update_heads(
        &mut self,
        ctx: &ApplyContext,
        name: &str,
        moves: &[HeadUpdate],
        is_all: bool,
    ) -> Result<(), Rejection> {
        let row = self.known_repository(name)?.clone();
        at_most("number of refs", moves.len(), HEADS_PER_PROPOSAL_MAX)?;
        for moved in moves {
            if self.head(name, &moved.head) == moved.before {
                self.move_head(name, moved)?;
                self.close_outdated_events(ctx, row.definition.project.id, name, moved);
            }
        }
        if is_all && !row.heads_scanned {
            self.repositories.put(&name.to_owned(), Repository { heads_scanned: true, ..row });
        }
        Ok(())
    }

    /// Removes the project's repositories that are not in `names`, together with their dependent
    /// rows.
    pub(crate) fn retain_repositories(&mut self, project: ProjectId, names: &[String]) {
        let gone = self.repositories_of(project).map(|(name, _)| name.to_owned());
        for name in gone.filter(|name| !names.contains(name)).collect::<Vec<_>>() {
            self.remove_repository(&name);
        }
    }

    fn remove_repository(&mut self, name: &str) {
        let Some(row) = self.repositories.set(&name.to_owned(), None) else { return };
        self.close_events_of(row.definition.project.id, name);
        self.remove_statuses(name);
        clear_repository_rows(&mut self.heads, name);
        clear_repository_rows(&mut self.workflows, name);
    }

    fn known_repository(&self, name: &str) -> Result<&Repository, Rejection> {
        self.repository(name).ok_or(Rejection::RepositoryUnknown)
    }

    fn move_head(
        &mut self,
        repository: &str,
        HeadUpdate { head, after, base, .. }: &HeadUpdate,
    ) -> Result<(), Rejection> {
        at_most(
            "size in bytes of the ref and its commit",
            head.len() + after.len(),
            2 * REF_BYTES_MAX,
        )?;
        let base = if self.is_at(LEVEL_0_3) { base.clone() } else { String::new() };
        at_most("size in bytes of the base branch", base.len(), REF_BYTES_MAX)?;
        let row = (!after.is_empty()).then(|| Arc::new(Head { commit: after.clone(), base }));
        self.heads.set(&(repository.to_owned(), head.clone()), row);
        at_most(
            "number of branches, tags and pull requests in the farm",
            self.heads.len(),
            HEADS_MAX,
        )
    }

    /// Replaces the repository's workflow list, unless the stored list came from a newer event. An
    /// unchanged schedule keeps the time at which it last fired.
    fn replace_workflows(
        &mut self,
        ctx: &ApplyContext,
        name: &str,
        event: u64,
        workflows: &[Workflow],
    ) {
        let Some(row) = self.repository(name).filter(|it| it.workflows_event <= event).cloned()
        else {
            return;
        };
        let mut workflows = workflows.to_vec();
        for workflow in &mut workflows {
            let old = self.workflows.get(&(name.to_owned(), workflow.file.clone()));
            for it in &mut workflow.schedules {
                let mut old = old.iter().flat_map(|old| &old.schedules);
                let old = old.find(|old| (&old.cron, &old.zone) == (&it.cron, &it.zone));
                (it.last, it.has_fired) =
                    old.map_or((ctx.now, false), |old| (old.last, old.has_fired));
            }
        }
        clear_repository_rows(&mut self.workflows, name);
        for workflow in workflows {
            self.workflows.put(&(name.to_owned(), workflow.file.clone()), workflow);
        }
        self.repositories.put(&name.to_owned(), Repository { workflows_event: event, ..row });
    }
}

/// The table's rows that belong to one repository.
fn repository_rows<'a, R: Row<Key = (String, String)>>(
    table: &'a Table<R>,
    repository: &'a str,
) -> impl Iterator<Item = (&'a str, &'a R)> {
    let from = table.range((repository.to_owned(), String::new())..);
    from.take_while(move |((of, _), _)| of == repository)
        .map(|((_, name), row)| (name.as_str(), row.as_ref()))
}

fn clear_repository_rows<R: Row<Key = (String, String)>>(table: &mut Table<R>, repository: &str) {
    let keys = repository_rows(table, repository)
        .map(|(name, _)| (repository.to_owned(), name.to_owned()));
    table.remove_all(keys.collect());
}
