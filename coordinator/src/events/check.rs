//! `stead project check`: what stands between a push and its check.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use futures_util::future::join_all;
use steading_core::{Cause, Progress, Project, State};
use steading_model::{FOREIGN_PREFIX, Forge, duration_text};
use steading_pipeline::job::{ACTIONS_LABEL, IMPORT_LABEL};
use steading_proto::v1::check_project_response::Finding;

use super::forge::{Found, Status};
use super::poll::NO_COMMIT;
use super::{Events, Link};
use crate::intake::trust::trusts;

/// How long a forge may take for all that is asked of one repository.
const ASK_MAX: Duration = Duration::from_secs(10);

/// So many events that wait are worth telling.
const BACKLOG: usize = 20;

/// What workflows listen to in vain there.
const NOT_OF_GITEA: [&str; 3] = ["release:created", "release:released", "release:prereleased"];

#[derive(Default)]
struct Findings(Vec<Finding>);

impl Findings {
    fn well(&mut self, text: String) {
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
            all.missing(format!("it has no repository at a forge: `stead project add {} --repository FORGE:OWNER/NAME`", project.name));
            return all.0;
        }
        if state.is_held() {
            all.missing("the farm was restored, and waits for `stead cluster resume`".to_owned());
        }
        let asked = names
            .iter()
            .map(|name| tokio::time::timeout(ASK_MAX, self.ask_forge(&state, project, name)));
        let asked: Vec<_> = asked.collect();
        for (name, asked) in names.iter().zip(join_all(asked).await) {
            match asked.unwrap_or_else(|_| Err(anyhow::anyhow!("it takes too long"))) {
                Ok(findings) => all.0.extend(findings.0),
                Err(error) => all.missing(format!("the forge does not show {name}: {error:#}")),
            }
            let row = state.repository(name).map(|it| &it.definition);
            if row.and_then(|it| self.secrets(&state, it)).is_some_and(|it| !it.token.is_empty()) {
                all.well(format!("{name} has a token of its own, in place of the forge's"));
            }
            self.problems(name)
                .into_iter()
                .for_each(|problem| all.missing(format!("{name}: {problem}")));
            workflows(&state, project, name, &mut all);
        }
        self.agents(&state, project, &names, &mut all);
        if self.http_url.is_none() {
            all.missing(
                "statuses lead nowhere, for there is no page: start coordinators with `--http`"
                    .to_owned(),
            );
        }
        all.0
    }

    async fn ask_forge(
        &self,
        state: &State,
        project: &Project,
        name: &str,
    ) -> anyhow::Result<Findings> {
        let (link, mut all) = (self.link(name)?, Findings::default());
        let found = self.find(&link, Duration::ZERO).await?;
        // Nothing else tells a token's scopes. No forge has this commit.
        let probe = Status {
            state: "pending",
            context: "steading".to_owned(),
            description: String::new(),
            target_url: None,
        };
        let is_refused = link
            .api
            .tell(&found, NO_COMMIT, &probe)
            .await
            .is_err_and(|it| it.status() == Some(403) && !it.is_passing());
        if found.shown["archived"] == true {
            all.missing(format!("{name} is archived"));
        } else if is_refused || found.shown["permissions"]["push"] == false {
            all.missing(format!(
                "the token may not write to {name}, so it sets no status: give it, and its user, that right"
            ));
        } else {
            all.well(format!("forge `{}` shows {name} to the token", link.row.forge));
        }
        if !found.name.eq_ignore_ascii_case(name) {
            all.well(format!("{name} is called {} now, and goes on working", found.name));
        }
        if !trusts(project, &found.default_ref) {
            // The option replaces the list.
            let refs = [&found.default_ref].into_iter().chain(&project.trusted_refs);
            let refs = refs.map(|it| format!(" --trusted-ref '{}'", it.replace('\'', r"'\''")));
            all.missing(format!(
                "{0} is not trusted, so its runs get no secrets for trusted ones: `stead project set {1}{2}`, \
                 without those that are no more",
                found.default_ref,
                project.name,
                String::from_iter(refs)
            ));
        }
        if link.api.forge != Forge::GitHub && found.shown["has_actions"] == true {
            all.well(format!("{name} has Actions switched on: the forge adds checks of its own for the same workflows"));
        }
        let listens = state.workflows(name).flat_map(|it| &it.listens);
        for it in listens
            .filter(|it| link.api.forge != Forge::GitHub && NOT_OF_GITEA.contains(&it.as_str()))
        {
            all.missing(format!(
                "{} never tells of `{it}`: a release is `published` there",
                link.api.forge
            ));
        }
        let (refs, pulls) = tokio::join!(link.api.refs(&found), link.api.pulls(&found));
        for (what, error) in
            [("branches", refs.as_ref().err()), ("pull requests", pulls.as_ref().err())]
        {
            if let Some(error) = error {
                all.missing(format!("the {what} of {name} cannot be read: {error}"));
            }
        }
        self.hook(state, project, (&link, &found, &refs.unwrap_or_default()), &mut all).await;
        Ok(all)
    }

    async fn hook(
        &self,
        state: &State,
        project: &Project,
        (link, found, refs): (&Link, &Found, &BTreeMap<String, String>),
        all: &mut Findings,
    ) {
        let (name, period) = (&link.name, duration_text(link.row.poll_ms));
        let Some(url) = self.hook_url(project).filter(|_| link.row.hooked) else {
            return all
                .well(format!("{name} is polled every {period}; the farm has made no hook there"));
        };
        let again = format!(
            "`stead project add {} --repository {}:{name}` makes it",
            project.name, link.row.forge
        );
        let mut pushes = state.events_of(project.id).rev().map(|(_, it)| &it.definition);
        let last = pushes.find(|it| it.repository == *name && !it.moved.head.is_empty());
        let now = self.replica.view();
        let is_behind = refs.iter().any(|(head, commit)| now.head(name, head) != commit);
        match link.api.hooks(found, &url).await {
            Err(error) => all.missing(format!("the hooks of {name} cannot be listed: {error}")),
            Ok(hooks) if !hooks.iter().any(|hook| hook["active"] == true) => {
                all.missing(format!("{name} has no hook to {url} that is on: {again}"))
            }
            Ok(_) if is_behind || last.is_some_and(|it| it.cause == Cause::Poll) => {
                let allowed = if link.api.forge == Forge::GitHub {
                    ""
                } else {
                    "; a private address has to be in its `[webhook] ALLOWED_HOST_LIST`"
                };
                all.missing(format!("the last push to {name} came by no hook: if the next one does not either, see the forge's deliveries to {url}{allowed}"));
            }
            Ok(_) => all.well(format!("{name} sends hooks to {url}, and is polled every {period}")),
        }
    }

    fn agents(&self, state: &State, project: &Project, names: &[&str], all: &mut Findings) {
        let connected = self.sessions.connected();
        let waiting = state
            .events_of(project.id)
            .filter(|(_, it)| {
                it.progress == Progress::Waits || matches!(it.progress, Progress::Imports { .. })
            })
            .count();
        if waiting >= BACKLOG {
            all.missing(format!("{waiting} events wait (`stead events --project {}`); those that find no room are left to a poll", project.name));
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
        let mut lacks = |text: String| match self.has_pools {
            true => all.well(format!("{text}, unless a pool makes one")),
            false => all.missing(text),
        };
        if !has(IMPORT_LABEL, "") {
            lacks("no agent fetches commits: start one of this version that is not for strangers alone".to_owned());
        }
        let workflows = names.iter().flat_map(|name| state.workflows(name));
        let labels: BTreeSet<&String> = workflows.flat_map(|it| &it.labels).collect();
        let (served, unserved): (Vec<&String>, _) =
            labels.into_iter().partition(|labels| has(labels, ""));
        for labels in unserved {
            lacks(match labels.as_str() {
                ACTIONS_LABEL => "a workflow uses actions of others, and no agent has `--actions`, such as `--actions '*=https://github.com'`".to_owned(),
                _ => format!("no agent has `runs-on: {labels}`: start one with `--labels {labels}`"),
            });
        }
        for labels in served.into_iter().filter(|it| *it != ACTIONS_LABEL) {
            let forks = match project.forks_off || has(labels, FOREIGN_PREFIX) {
                true => "",
                false => "; pull requests of forks wait for one with `--foreign`",
            };
            all.well(format!("an agent has `runs-on: {labels}`{forks}"));
        }
    }
}

fn workflows(state: &State, project: &Project, name: &str, all: &mut Findings) {
    if state.repository(name).is_some_and(|it| it.listed == 0) {
        return all.missing(format!(
            "the default branch of {name} was not read yet: `stead events --project {}` says why, or else say `project add` again",
            project.name
        ));
    }
    if state.workflows(name).next().is_none() {
        all.missing(format!(
            "the default branch of {name} has no workflows: push one to .github/workflows"
        ));
    }
    for it in state.workflows(name) {
        match it.problem.as_str() {
            "" => all.well(format!("{} runs on {}", it.file, it.listens.join(", "))),
            problem if problem.starts_with(&it.file) => all.missing(problem.to_owned()),
            problem => all.missing(format!("{}: {problem}", it.file)),
        }
    }
}
