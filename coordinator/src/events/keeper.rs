//! The leader's controller for repository events. It scans the state for due work and runs each
//! item in its own task, with backoff after failures. At most one task runs per item.

use std::collections::{BTreeMap, BTreeSet};
use std::panic::AssertUnwindSafe;
use std::time::Duration;

use futures_util::FutureExt as _;
use steading_base::now_ms;
use steading_core::{EventKey, Progress, State};
use steading_proto::forge::ForgeError;
use tokio::task::JoinSet;
use tokio::time::Instant;

use super::clock::MINUTE_MS;
use super::tell::Told;
use super::{Events, import};
use crate::leadership::Leadership;

/// Minimum interval between scans while the state keeps changing. `SCAN_INTERVAL_MAX` applies if
/// any repository is connected.
const LOOK: Duration = Duration::from_millis(20);
const LOOK_MAX: Duration = Duration::from_millis(500);

/// Maximum number of concurrent tasks of one kind per forge, so that a hanging forge does not delay
/// others.
const AT_ONCE_MAX: usize = 16;

/// Initial backoff after a failed task. It doubles up to `BACKOFF_MAX`. A delay that the forge
/// requests is honoured up to `RETRY_AFTER_MAX`.
const PAUSE_FIRST: Duration = Duration::from_millis(250);
const PAUSE_MAX: Duration = Duration::from_secs(30);
const REST_MAX: Duration = Duration::from_secs(3_600);

/// A new leader polls every repository within this time, in milliseconds, because webhooks may have
/// been lost while there was no leader.
const FIRST_POLL_MS_MAX: u64 = 60_000;

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Chore {
    Event(EventKey),
    /// This variant and the following variants hold a repository's name.
    Tell(String),
    Poll(String),
    Fire(String),
}

impl Chore {
    const fn what(&self) -> &'static str {
        match self {
            Self::Event(_) => "cannot process events",
            Self::Tell(_) => "cannot report commit statuses",
            Self::Poll(_) => "cannot poll the repository",
            Self::Fire(_) => "cannot start scheduled runs",
        }
    }
}

/// The controller's state during one term.
struct Keeper<'a> {
    events: &'a Events,
    began_ms: u64,
    /// The running tasks, each with its repository and forge.
    running: BTreeMap<Chore, (String, String)>,
    tasks: JoinSet<(Chore, anyhow::Result<()>)>,
    /// For each delayed task: the earliest time of its next run, and its last backoff.
    resting: BTreeMap<Chore, (Instant, Duration)>,
}

impl Events {
    /// Processes events and notifications during each term in which this coordinator leads. Safe to
    /// cancel at any point.
    pub(crate) async fn run(self) -> anyhow::Result<()> {
        let leadership = Leadership::new(self.replica.clone());
        loop {
            let term = leadership.next_term().await;
            tokio::select! {
                _ = term.over() => (),
                () = self.keep() => (),
                () = self.notify() => (),
            }
            self.memory.problems.lock().clear();
            self.memory.polls.lock().clear();
            self.memory.found.lock().clear();
            self.memory.undelivered.lock().clear();
            *self.memory.told.lock() = Told::default();
        }
    }

    async fn keep(&self) {
        let mut changes = self.replica.changes();
        *self.memory.told.lock() = Told::anew(&self.replica.view(), self.status_in_doubt);
        let mut keeper = Keeper {
            events: self,
            began_ms: now_ms(),
            running: BTreeMap::new(),
            tasks: JoinSet::new(),
            resting: BTreeMap::new(),
        };
        loop {
            let state = self.replica.view();
            keeper.forget(&state);
            // A restored farm stays paused, so that a restore drill neither deploys nor contacts
            // the forge as the live farm.
            let has_work = !state.is_held() && state.repositories().next().is_some();
            if has_work {
                keeper.begin_due(&state);
            }
            drop(state);
            tokio::select! {
                Some(Ok((chore, result))) = keeper.tasks.join_next() => keeper.ended(chore, result),
                Ok(()) = changes.changed() => tokio::time::sleep(LOOK).await,
                () = tokio::time::sleep(LOOK_MAX), if has_work => (),
                else => return std::future::pending().await,
            }
        }
    }

    async fn work(&self, chore: &Chore, began_ms: u64) -> anyhow::Result<()> {
        match chore {
            Chore::Event(key) => self.advance(*key).await,
            Chore::Tell(name) => self.tell(name).await,
            Chore::Poll(name) => self.poll(name).await,
            Chore::Fire(name) => self.fire(name, began_ms).await,
        }
    }
}

impl Keeper<'_> {
    fn begin_due(&mut self, state: &State) {
        let (now, memory) = (Instant::now(), &self.events.memory);
        // Process the events of each ref in order. An older commit must not cancel a newer commit's
        // run or deploy after it.
        let mut refs = BTreeSet::new();
        for (key, event) in state.open_events().filter(|(_, it)| it.progress != Progress::Asks) {
            let it = &event.definition;
            if refs.insert((&it.repository, &it.git_ref)) && import::is_ready(state, event) {
                self.begin(state, Chore::Event(key), &it.repository);
            }
        }
        for (name, row) in state.repositories() {
            if memory.told.lock().due(state, name).next().is_some() {
                self.begin(state, Chore::Tell(name.to_owned()), name);
            }
            let period_ms = row.definition.poll_ms.max(1);
            let first = || {
                now + Duration::from_millis(
                    steading_base::random() % period_ms.min(FIRST_POLL_MS_MAX),
                )
            };
            let mut polls = memory.polls.lock();
            let next = polls.entry(name.to_owned()).or_insert_with(first);
            *next = (*next).min(now + Duration::from_millis(period_ms));
            let is_due = *next <= now;
            drop(polls);
            if is_due {
                self.begin(state, Chore::Poll(name.to_owned()), name);
            }
            let fire = Chore::Fire(name.to_owned());
            if !self.rests(&fire) && state.workflows(name).any(|it| !it.schedules.is_empty()) {
                self.begin(state, fire, name);
            } else if !self.rests(&fire) {
                self.resting.insert(fire, (next_minute(), Duration::ZERO));
            }
        }
    }

    fn rests(&self, chore: &Chore) -> bool {
        self.resting.get(chore).is_some_and(|(until, _)| Instant::now() < *until)
    }

    fn begin(&mut self, state: &State, chore: Chore, repository: &str) {
        let Some(forge) = state.repository(repository).map(|it| &it.definition.forge) else {
            return;
        };
        let alike = || {
            self.running
                .iter()
                .filter(|(other, (_, of))| of == forge && other.what() == chore.what())
        };
        if self.rests(&chore) || self.running.contains_key(&chore) || alike().count() >= AT_ONCE_MAX
        {
            return;
        }
        self.running.insert(chore.clone(), (repository.to_owned(), forge.clone()));
        let (events, began_ms) = (self.events.clone(), self.began_ms);
        self.tasks.spawn(async move {
            let result =
                AssertUnwindSafe(Box::pin(events.work(&chore, began_ms))).catch_unwind().await;
            (
                chore,
                result.unwrap_or_else(|_| {
                    Err(anyhow::anyhow!("internal error: see the coordinator's log"))
                }),
            )
        });
    }

    fn ended(&mut self, chore: Chore, result: anyhow::Result<()>) {
        let Some((repository, _)) = self.running.remove(&chore) else { return };
        let (memory, last) = (&self.events.memory, self.resting.remove(&chore));
        let problem = match (&result, &chore) {
            (Err(error), _) => {
                let pause =
                    (last.map_or(Duration::ZERO, |it| it.1) * 2).clamp(PAUSE_FIRST, PAUSE_MAX);
                let asked = match error.downcast_ref() {
                    Some(ForgeError::Refused { rest: Some(rest), .. }) => REST_MAX.min(*rest),
                    Some(_) | None => Duration::ZERO,
                };
                self.resting.insert(chore.clone(), (Instant::now() + pause.max(asked), pause));
                Some(format!("{error:#}"))
            }
            (Ok(()), Chore::Tell(name)) => memory.told.lock().refusal(name),
            (Ok(()), Chore::Poll(name)) => {
                // Move the next poll far out, unless a webhook has requested one in the meantime.
                // `start_due_tasks` then caps the time at the poll interval.
                let now = Instant::now();
                if let Some(next) = memory.polls.lock().get_mut(name).filter(|next| **next <= now) {
                    *next = now + 24 * REST_MAX;
                }
                None
            }
            (Ok(()), Chore::Fire(_)) => {
                self.resting.insert(chore.clone(), (next_minute(), Duration::ZERO));
                None
            }
            (Ok(()), Chore::Event(_)) => None,
        };
        let mut problems = memory.problems.lock();
        match problem.map(|why| format!("{}: {why}", chore.what())) {
            Some(problem) => {
                if !problems.contains_key(&chore) {
                    tracing::warn!(repository, problem, "repository has a problem");
                }
                problems.insert(chore, (repository, problem));
            }
            None => drop(problems.remove(&chore)),
        }
    }

    /// Discards in-memory state for events, reports and repositories that no longer exist.
    fn forget(&mut self, state: &State) {
        let is_there = |chore: &Chore| match chore {
            Chore::Event(key) => state.event(*key).is_some_and(|it| it.is_open()),
            Chore::Tell(name) => state.reports(name).next().is_some(),
            Chore::Poll(name) | Chore::Fire(name) => state.repository(name).is_some(),
        };
        let memory = &self.events.memory;
        self.resting.retain(|chore, _| is_there(chore));
        memory.problems.lock().retain(|chore, _| is_there(chore));
        memory.polls.lock().retain(|name, _| state.repository(name).is_some());
        memory.found.lock().retain(|name, _| state.repository(name).is_some());
        memory.told.lock().keep_only(state);
    }
}

fn next_minute() -> Instant {
    Instant::now() + Duration::from_millis(MINUTE_MS - now_ms() % MINUTE_MS)
}
