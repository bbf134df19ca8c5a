//! The farm as a CI server. Hook, poll, clock or person make an event; an agent imports its commit; the leader
//! admits a run for each workflow that listens, and tells the forge how they stand.
//!
//! | | |
//! | --- | --- |
//! | what comes in | `hook`, `poll` with `releases` and `tags`, `clock`, `person`; `payload` reads what forges say |
//! | from an event to its runs | `import`, then `start` |
//! | what goes out | `tell` to forges, `notify` with `template` to webhooks |
//! | who does these when | `keeper` |
//!
//! Each step is derived from the state and can be repeated: a new leader goes on wherever the last one stopped.

mod check;
mod clock;
pub(crate) mod forge;
mod hook;
mod import;
mod keeper;
mod notify;
mod payload;
mod person;
mod poll;
mod releases;
mod start;
mod tags;
mod tell;
mod template;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use anyhow::Context as _;
use parking_lot::Mutex;
use serde_json::Value;
use steading_base::blocking;
use steading_core::{Effect, NewEvent, NewRepository, NewRun, Proposal, Rejection, Request, State};
use steading_model::Principal;
use tokio::time::Instant;

use crate::intake::documents::Documents;
use crate::lines::Lines;
use crate::prices::Prices;
use crate::replica::{ProposeError, Replica};
use forge::{Api, Found, Secrets};
use keeper::Chore;
pub(crate) use start::Field;

/// For how long what a forge showed of a repository is good enough, where nothing is fetched by its name.
const FOUND_FOR: Duration = Duration::from_secs(60);

/// What all of it works with. Clones share it.
#[derive(Clone, Debug)]
pub(crate) struct Events {
    pub(crate) replica: Replica,
    pub(crate) documents: Arc<Documents>,
    pub(crate) prices: Arc<Prices>,
    pub(crate) lines: Lines,
    pub(crate) sessions: Arc<crate::sessions::Sessions>,
    /// Where browsers and forges reach the farm.
    pub(crate) http_url: Option<String>,
    /// For how long a status may still arrive of which nobody heard.
    pub(crate) status_in_doubt: Duration,
    /// Those that anybody who manages a project may send webhooks to.
    pub(crate) notify_hosts: Vec<String>,
    /// Agents come when jobs want them.
    pub(crate) has_pools: bool,
    pub(crate) memory: Arc<Memory>,
}

/// The leader's own.
#[derive(Debug, Default)]
pub(crate) struct Memory {
    /// By repository.
    found: Mutex<BTreeMap<String, (Arc<Found>, Instant)>>,
    /// Why each failed last, with its repository.
    problems: Mutex<BTreeMap<Chore, (String, String)>>,
    /// Since when the hooks of a repository's head may be out of order.
    doubted: Mutex<BTreeMap<(String, String), Instant>>,
    /// When each repository is polled next.
    polls: Mutex<BTreeMap<String, Instant>>,
    told: Mutex<tell::Told>,
    /// Why the deliveries of each webhook wait.
    undelivered: Mutex<BTreeMap<(steading_model::ProjectId, String), String>>,
}

/// A repository, and the way to it.
struct Link {
    name: String,
    row: Arc<NewRepository>,
    api: Api,
    bot: String,
}

impl Events {
    /// What keeps failing for a repository, a line each.
    pub(crate) fn problems(&self, repository: &str) -> Vec<String> {
        let problems = self.memory.problems.lock();
        let its = problems.values().filter(|(of, _)| of == repository).map(|(_, why)| why.clone());
        Vec::from_iter(BTreeSet::from_iter(its))
    }

    /// Why an event that has not ended does not get on.
    pub(crate) fn problem_of(&self, event: steading_core::EventKey) -> Option<String> {
        self.memory.problems.lock().get(&Chore::Event(event)).map(|(_, why)| why.clone())
    }

    /// Sets the figure for monitors; zero where another one leads.
    pub(crate) fn observe(&self) {
        let problems = self.memory.problems.lock();
        let troubled: BTreeSet<&String> = problems.values().map(|(of, _)| of).collect();
        metrics::gauge!("steading_repositories_troubled").set(troubled.len() as f64);
    }

    /// None where they were sealed with a key that is lost.
    pub(crate) fn secrets(&self, state: &State, row: &NewRepository) -> Option<Secrets> {
        self.documents.sealer().open_for_forge(&state.account(&row.forge)?.url, &row.sealed).ok()
    }

    /// `token`: in place of the forge's, unless it is empty.
    pub(crate) fn api(&self, state: &State, forge: &str, token: String) -> anyhow::Result<Api> {
        let account = state.account(forge).ok_or(Rejection::ForgeUnknown)?;
        let token = match token.is_empty() {
            true => self.documents.sealer().open_for_forge(&account.url, &account.sealed),
            false => Ok(token),
        };
        let token = token.with_context(|| {
            format!(
                "cannot decrypt the forge's token: set it again with `stead forge add {forge} \
                 --token-file FILE`"
            )
        })?;
        Ok(Api { forge: account.forge, url: account.url.clone(), token })
    }

    fn link(&self, name: &str) -> anyhow::Result<Link> {
        let state = self.replica.view();
        let row =
            Arc::clone(&state.repository(name).ok_or(Rejection::RepositoryUnknown)?.definition);
        let secrets = self.secrets(&state, &row).context(
            "cannot decrypt the repository's credentials: connect it again with `stead project \
             add`",
        )?;
        let api = self.api(&state, &row.forge, secrets.token)?;
        let bot = state.account(&row.forge).map(|it| it.bot.clone()).unwrap_or_default();
        Ok(Link { name: name.to_owned(), row, api, bot })
    }

    /// The repository by its number, under whatever name it has now. `age`: of an answer that will do.
    async fn find(&self, link: &Link, age: Duration) -> anyhow::Result<Arc<Found>> {
        let known = self.memory.found.lock().get(&link.name).cloned();
        if let Some((found, _)) =
            known.filter(|(found, at)| found.id == link.row.id && at.elapsed() < age)
        {
            return Ok(found);
        }
        let found = Arc::new(link.api.repository(&format!("repositories/{}", link.row.id)).await?);
        anyhow::ensure!(
            found.id == link.row.id,
            "the forge returned a different repository for this repository id"
        );
        self.memory.found.lock().insert(link.name.clone(), (Arc::clone(&found), Instant::now()));
        Ok(found)
    }

    /// Its number, and whether it was there before; none where it is no news.
    async fn add(
        &self,
        link: &Link,
        event: NewEvent,
        payload: &Value,
        request: Option<Request>,
    ) -> anyhow::Result<Option<(u64, bool)>> {
        let (documents, bytes) =
            (self.documents.of(link.row.project.id.into()), payload.to_string());
        let stored = blocking(move || documents.put_many([bytes.as_bytes()])).await??;
        let payload = *stored.first().context("the store returned no digest")?;
        let event = Arc::new(NewEvent { payload, ..event });
        let effects = match self.replica.propose(Proposal::AddEvent { event, request }).await {
            Err(ProposeError::Rejected(Rejection::NoNews)) => return Ok(None),
            other => other?,
        };
        Ok(effects.iter().find_map(|effect| match effect {
            Effect::Noted { event, repeated } => Some((*event, *repeated)),
            _ => None,
        }))
    }
}

/// The number of the event that started the run, and whether the run is its import.
pub(crate) fn event_of(run: &NewRun) -> Option<(u64, bool)> {
    let id = (run.request.principal == Principal::event()).then_some(run.request.id.as_str())?;
    let (number, what) = id.strip_prefix("event-")?.split_once('-')?;
    Some((number.parse().ok()?, what == import::KEY))
}

/// Whether what became of the run counts as news of its ref. Where a forge tells of the project's refs, somebody's try
/// from a checkout of `main` does not.
pub(crate) fn speaks_for_its_ref(state: &State, run: &steading_core::Run) -> bool {
    let (it, is_own) = (&run.definition, |it: &steading_core::Tenancy| {
        state.repositories_of(it.project).next().is_none()
    });
    it.trust() != steading_model::Trust::Foreign
        && (it.request.principal == Principal::event()
            || it.tenancy.as_ref().is_none_or(|it| it.vouched || is_own(it)))
}
