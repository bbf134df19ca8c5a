//! Implements `stead project check`, which finds anything that would keep a push from producing a
//! commit status: tokens, webhooks, workflows and agents.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use futures_util::future::join_all;
use steading_core::{Cause, Progress, Project, State};
use steading_model::{Forge, UNTRUSTED_LABEL_PREFIX, format_duration_ms};
use steading_proto::v1::check_project_response::Finding;
use steading_workflow::job::{ACTIONS_LABEL, IMPORT_LABEL};

use super::forge_client::{RepositoryInfo, Status};
use super::poll::NO_COMMIT;
use super::{Events, RepositoryLink};
use crate::runs::intake::trust::trusts;

/// Timeout for all forge requests about one repository.
const FORGE_TIMEOUT: Duration = Duration::from_secs(10);

/// Number of waiting events at which a backlog is reported.
const BACKLOG: usize = 20;

/// Triggers that Gitea and Forgejo never send.
const GITHUB_ONLY_TRIGGERS: [&str; 3] =
    ["release:created", "release:released", "release:prereleased"];

#[derive(Default)]
struct Findings(Vec<Finding>);

impl Findings {
    fn ok(&mut self, text: String) {
        self.0.push(Finding { is_missing: false, text });
    }

    fn missing(&mut self, text: String) {
        self.0.push(Finding { is_missing: true, text });
    }
}

impl Events {
    pub(crate) async fn check(&self, project: &Project) -> Vec<Finding> {
        let (state, mut all) = (self.replica.view(), Findings::default());
        let names: Vec<&str> = state.repositories_of(project.id).map(|it| it.0).collect();
        if names.is_empty() {
            all.missing(format!(
                "the project is not connected to a repository: run `stead project add {} \
                 --repository FORGE:OWNER/NAME`",
                project.name
            ));
            return all.0;
        }
        if state.is_paused() {
            all.missing(
                "the farm is paused after a restore: run `stead cluster resume`".to_owned(),
            );
        }
        let asked = names.iter().map(|name| {
            tokio::time::timeout(FORGE_TIMEOUT, self.check_forge(&state, project, name))
        });
        let asked: Vec<_> = asked.collect();
        for (name, asked) in names.iter().zip(join_all(asked).await) {
            match asked.unwrap_or_else(|_| Err(anyhow::anyhow!("the request timed out"))) {
                Ok(findings) => all.0.extend(findings.0),
                Err(error) => all.missing(format!("cannot access {name} on the forge: {error:#}")),
            }
            let row = state.repository(name).map(|it| &it.definition);
            if row.and_then(|it| self.secrets(&state, it)).is_some_and(|it| !it.token.is_empty()) {
                all.ok(format!("{name} uses its own token instead of the forge's token"));
            }
            self.problems(name)
                .into_iter()
                .for_each(|problem| all.missing(format!("{name}: {problem}")));
            workflows(&state, project, name, &mut all);
        }
        self.check_agents(&state, project, &names, &mut all);
        if self.http_url.is_none() {
            all.missing(
                "commit statuses have no links because the web UI is not enabled: start the \
                 coordinators with `--http`"
                    .to_owned(),
            );
        }
        all.0
    }

    async fn check_forge(
        &self,
        state: &State,
        project: &Project,
        name: &str,
    ) -> anyhow::Result<Findings> {
        let (link, mut all) = (self.link(name)?, Findings::default());
        let found = self.repository_info(&link, Duration::ZERO).await?;
        // The only way to test a token's scopes is to try posting a status. The all-zero commit
        // does not exist, so nothing is changed.
        let probe = Status {
            state: "pending",
            context: "steading".to_owned(),
            description: String::new(),
            target_url: None,
        };
        let is_refused = link
            .api
            .post_status(&found, NO_COMMIT, &probe)
            .await
            .is_err_and(|it| it.status() == Some(403) && !it.is_transient());
        if found.json["archived"] == true {
            all.missing(format!("{name} is archived"));
        } else if is_refused || found.json["permissions"]["push"] == false {
            all.missing(format!(
                "cannot report commit statuses for {name}: give the token and its user write \
                 access to the repository"
            ));
        } else {
            all.ok(format!("the token for forge `{}` can access {name}", link.row.forge));
        }
        if !found.name.eq_ignore_ascii_case(name) {
            all.ok(format!(
                "{name} was renamed to {}, and still works under the old name",
                found.name
            ));
        }
        if !trusts(project, &found.default_ref) {
            // `--trusted-ref` replaces the whole list, so the suggested command repeats the
            // existing refs.
            let refs = [&found.default_ref].into_iter().chain(&project.trusted_refs);
            let refs = refs.map(|it| format!(" --trusted-ref '{}'", it.replace('\'', r"'\''")));
            all.missing(format!(
                "{0} is not a trusted ref, so its runs do not get trusted-only secrets: run \
                 `stead project set {1}{2}`, omitting any refs that no longer exist",
                found.default_ref,
                project.name,
                String::from_iter(refs)
            ));
        }
        if link.api.forge != Forge::GitHub && found.json["has_actions"] == true {
            all.ok(format!(
                "{name} also has the forge's own Actions enabled; disable them in the \
                 repository's settings to avoid duplicate checks"
            ));
        }
        let listens = state.workflows(name).flat_map(|it| &it.triggers);
        for it in listens.filter(|it| {
            link.api.forge != Forge::GitHub && GITHUB_ONLY_TRIGGERS.contains(&it.as_str())
        }) {
            all.missing(format!(
                "{} never sends `{it}` events: use the `published` type for releases",
                link.api.forge
            ));
        }
        let (refs, pulls) = tokio::join!(link.api.refs(&found), link.api.pulls(&found));
        for (what, error) in
            [("branches", refs.as_ref().err()), ("pull requests", pulls.as_ref().err())]
        {
            if let Some(error) = error {
                all.missing(format!("cannot list the {what} of {name}: {error}"));
            }
        }
        self.check_webhook(state, project, (&link, &found, &refs.unwrap_or_default()), &mut all)
            .await;
        Ok(all)
    }

    async fn check_webhook(
        &self,
        state: &State,
        project: &Project,
        (link, found, refs): (&RepositoryLink, &RepositoryInfo, &BTreeMap<String, String>),
        all: &mut Findings,
    ) {
        let (name, period) = (&link.name, format_duration_ms(link.row.poll_ms));
        let Some(url) = self.hook_url(project).filter(|_| link.row.has_webhook) else {
            return all.ok(format!(
                "{name} is polled every {period}; Steading has not created a webhook for it"
            ));
        };
        let again = format!(
            "run `stead project add {} --repository {}:{name}` to create it",
            project.name, link.row.forge
        );
        let mut pushes = state.events_of(project.id).rev().map(|(_, it)| &it.definition);
        let last =
            pushes.find(|it| it.repository == *name && it.head_update.head.starts_with("refs/"));
        let now = self.replica.view();
        let is_behind = refs.iter().any(|(head, commit)| now.head(name, head) != commit);
        match link.api.hooks(found, &url).await {
            Err(error) => all.missing(format!("cannot list the webhooks of {name}: {error}")),
            Ok(hooks) if !hooks.iter().any(|hook| hook["active"] == true) => {
                all.missing(format!("{name} has no active webhook for {url}: {again}"))
            }
            Ok(_) if is_behind || last.is_some_and(|it| it.cause == Cause::Poll) => {
                let allowed = if link.api.forge == Forge::GitHub {
                    ""
                } else {
                    "; a private address must be listed in the forge's `[webhook] \
                     ALLOWED_HOST_LIST`"
                };
                all.missing(format!(
                    "no webhook was received for the last push to {name}: if this happens \
                     again, check the forge's deliveries to {url}{allowed}"
                ));
            }
            Ok(_) => all.ok(format!("{name} sends webhooks to {url} and is polled every {period}")),
        }
    }

    fn check_agents(&self, state: &State, project: &Project, names: &[&str], all: &mut Findings) {
        let connected = self.sessions.connected();
        let waiting = state
            .events_of(project.id)
            .filter(|(_, it)| {
                it.progress == Progress::Waits || matches!(it.progress, Progress::Imports { .. })
            })
            .count();
        if waiting >= BACKLOG {
            all.missing(format!(
                "{waiting} events are waiting (see `stead events --project {}`); events that do \
                 not fit in the queue are picked up by a later poll",
                project.name
            ));
        }
        let has = |labels: &str, prefix: &str| {
            let mut agents = state
                .agents()
                .filter(|it| it.takes_work() && connected.contains(&(it.id, it.incarnation)));
            agents.any(|it| {
                labels
                    .split(',')
                    .all(|label| it.definition.labels.contains(&format!("{prefix}{label}")))
            })
        };
        let mut lacks = |problem: &str, advice: &str| match self.has_pools {
            true => all.ok(format!("{problem} at the moment; a pool may start one when needed")),
            false => all.missing(format!("{problem}: {advice}")),
        };
        if !has(IMPORT_LABEL, "") {
            lacks(
                "no agent can fetch commits",
                "start an agent of this version that is not reserved for untrusted jobs, either \
                 as root or with `--user self`",
            );
        }
        let workflows = names.iter().flat_map(|name| state.workflows(name));
        let labels: BTreeSet<&String> = workflows.flat_map(|it| &it.labels).collect();
        let (served, unserved): (Vec<&String>, _) =
            labels.into_iter().partition(|labels| has(labels, ""));
        for labels in unserved {
            match labels.as_str() {
                ACTIONS_LABEL => lacks(
                    "a workflow uses third-party actions, but no agent can fetch them",
                    "start an agent of this version that has Git, without `--actions none`",
                ),
                _ => lacks(
                    &format!("no agent matches `runs-on: {labels}`"),
                    &format!("start an agent with `--labels {labels}`"),
                ),
            }
        }
        for labels in served.into_iter().filter(|it| *it != ACTIONS_LABEL) {
            let forks = match project.forks_off || has(labels, UNTRUSTED_LABEL_PREFIX) {
                true => "",
                false => {
                    "; pull requests from forks will wait for an agent started with `--foreign`"
                }
            };
            all.ok(format!("an agent matches `runs-on: {labels}`{forks}"));
        }
    }
}

fn workflows(state: &State, project: &Project, name: &str, all: &mut Findings) {
    if state.repository(name).is_some_and(|it| it.workflows_event == 0) {
        return all.missing(format!(
            "the default branch of {name} has not been read yet: run `stead events --project \
             {}` to see why, or run `project add` again",
            project.name
        ));
    }
    if state.workflows(name).next().is_none() {
        all.missing(format!(
            "the default branch of {name} has no workflows: add one to .github/workflows, \
             .gitea/workflows or .forgejo/workflows"
        ));
    }
    for it in state.workflows(name) {
        match it.problem.as_str() {
            "" => all.ok(format!("{} is triggered by {}", it.file, it.triggers.join(", "))),
            problem if problem.starts_with(&it.file) => all.missing(problem.to_owned()),
            problem => all.missing(format!("{}: {problem}", it.file)),
        }
    }
}
