//! The leader's controller for repository events. It scans the state for due work and runs each
//! item in its own task, with backoff after failures. At most one task runs per item.

use std::collections::{BTreeMap, BTreeSet};
use std::panic::AssertUnwindSafe;
use std::sync::Arc;
use std::time::Duration;

use futures_util::FutureExt as _;
use steading_base::{Backoff, now_ms};
use steading_core::{EventKey, Progress, State};
use steading_proto::forge::ForgeError;
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::Instant;

use super::commit_status::StatusTracker;
use super::schedule::MINUTE_MS;
use super::{Events, fetch_commit};
use crate::util::controller::{Controller, Next, Scope, changed};

/// Minimum interval between scans while the state keeps changing. `SCAN_INTERVAL_MAX` applies if
/// any repository is connected.
const SCAN_INTERVAL_MIN: Duration = Duration::from_millis(20);
const SCAN_INTERVAL_MAX: Duration = Duration::from_millis(500);

/// Maximum number of concurrent tasks of one kind per forge, so that a hanging forge does not delay
/// others.
const CONCURRENT_TASKS_MAX: usize = 16;

/// Backoff after a failed task. A delay that the forge requests is honoured up to `RETRY_AFTER_MAX`.
const BACKOFF: Backoff = Backoff::new(Duration::from_millis(250), Duration::from_secs(30));
const RETRY_AFTER_MAX: Duration = Duration::from_secs(3_600);

/// A new leader polls every repository within this time, in milliseconds, because webhooks may have
/// been lost while there was no leader.
const FIRST_POLL_MS_MAX: u64 = 60_000;

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum EventTask {
    Event(EventKey),
    /// This variant and the following variants hold a repository's name.
    ReportStatuses(String),
    Poll(String),
    FireSchedules(String),
}

impl EventTask {
    const fn error_prefix(&self) -> &'static str {
        match self {
            Self::Event(_) => "cannot process events",
            Self::ReportStatuses(_) => "cannot report commit statuses",
            Self::Poll(_) => "cannot poll the repository",
            Self::FireSchedules(_) => "cannot start scheduled runs",
        }
    }
}

/// The controller's state during one term.
pub(crate) struct EventController {
    events: Events,
    changes: watch::Receiver<u64>,
    began_ms: u64,
    /// The running tasks, each with its repository and forge.
    running: BTreeMap<EventTask, (String, String)>,
    tasks: JoinSet<(EventTask, anyhow::Result<()>)>,
    /// For each delayed task: the earliest time of its next run, and its consecutive failures.
    delayed: BTreeMap<EventTask, (Instant, u32)>,
}

impl Controller for EventController {
    const NAME: &'static str = "repository-events";
    const SCOPE: Scope = Scope::Leader;

    async fn reconcile(&mut self) -> anyhow::Result<Next> {
        let state = self.events.replica.view();
        self.prune(&state);
        // A restored farm stays paused, so that a restore drill neither deploys nor contacts the
        // forge as the live farm.
        if state.is_paused() || state.repositories().next().is_none() {
            return Ok(Next::WhenWoken);
        }
        self.start_due_tasks(&state);
        Ok(Next::After(SCAN_INTERVAL_MAX))
    }

    async fn woken(&mut self) {
        tokio::select! {
            Some(Ok((task, result))) = self.tasks.join_next() => self.ended(task, result),
            () = changed(&mut self.changes) => tokio::time::sleep(SCAN_INTERVAL_MIN).await,
        }
    }
}

impl Drop for EventController {
    fn drop(&mut self) {
        let memory = &self.events.memory;
        memory.problems.lock().clear();
        memory.polls.lock().clear();
        memory.repositories.lock().clear();
        *memory.statuses.lock() = StatusTracker::default();
    }
}

impl Events {
    async fn run_task(&self, task: &EventTask, began_ms: u64) -> anyhow::Result<()> {
        match task {
            EventTask::Event(key) => self.advance(*key).await,
            EventTask::ReportStatuses(name) => self.report_statuses(name).await,
            EventTask::Poll(name) => self.poll(name).await,
            EventTask::FireSchedules(name) => self.fire_schedules(name, began_ms).await,
        }
    }
}

impl EventController {
    pub(crate) fn new(events: Events) -> Self {
        *events.memory.statuses.lock() =
            StatusTracker::for_new_leader(&events.replica.view(), events.status_in_doubt);
        Self {
            changes: events.replica.changes(),
            events,
            began_ms: now_ms(),
            running: BTreeMap::new(),
            tasks: JoinSet::new(),
            delayed: BTreeMap::new(),
        }
    }

    fn start_due_tasks(&mut self, state: &State) {
        let (now, memory) = (Instant::now(), Arc::clone(&self.events.memory));
        // Process the events of each ref in order. An older commit must not cancel a newer commit's
        // run or deploy after it.
        let mut refs = BTreeSet::new();
        for (key, event) in state.open_events().filter(|(_, it)| it.progress != Progress::Asks) {
            let it = &event.definition;
            if refs.insert((&it.repository, &it.git_ref)) && fetch_commit::is_ready(state, event) {
                self.begin(state, EventTask::Event(key), &it.repository);
            }
        }
        for (name, row) in state.repositories() {
            if memory.statuses.lock().due(state, name).next().is_some() {
                self.begin(state, EventTask::ReportStatuses(name.to_owned()), name);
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
                self.begin(state, EventTask::Poll(name.to_owned()), name);
            }
            let fire = EventTask::FireSchedules(name.to_owned());
            if !self.is_delayed(&fire) && state.workflows(name).any(|it| !it.schedules.is_empty()) {
                self.begin(state, fire, name);
            } else if !self.is_delayed(&fire) {
                self.delayed.insert(fire, (next_minute(), 0));
            }
        }
    }

    fn is_delayed(&self, task: &EventTask) -> bool {
        self.delayed.get(task).is_some_and(|(until, _)| Instant::now() < *until)
    }

    fn begin(&mut self, state: &State, task: EventTask, repository: &str) {
        let Some(forge) = state.repository(repository).map(|it| &it.definition.forge) else {
            return;
        };
        let alike = || {
            self.running.iter().filter(|(other, (_, of))| {
                of == forge && other.error_prefix() == task.error_prefix()
            })
        };
        if self.is_delayed(&task)
            || self.running.contains_key(&task)
            || alike().count() >= CONCURRENT_TASKS_MAX
        {
            return;
        }
        self.running.insert(task.clone(), (repository.to_owned(), forge.clone()));
        let (events, began_ms) = (self.events.clone(), self.began_ms);
        self.tasks.spawn(async move {
            let result =
                AssertUnwindSafe(Box::pin(events.run_task(&task, began_ms))).catch_unwind().await;
            (
                task,
                result.unwrap_or_else(|_| {
                    Err(anyhow::anyhow!("internal error: see the coordinator's log"))
                }),
            )
        });
    }

    fn ended(&mut self, task: EventTask, result: anyhow::Result<()>) {
        let Some((repository, _)) = self.running.remove(&task) else { return };
        let (memory, last) = (&self.events.memory, self.delayed.remove(&task));
        let problem = match (&result, &task) {
            (Err(error), _) => {
                let failures = last.map_or(0, |it| it.1);
                let asked = match error.downcast_ref() {
                    Some(ForgeError::Refused { retry_after: Some(rest), .. }) => {
                        RETRY_AFTER_MAX.min(*rest)
                    }
                    Some(_) | None => Duration::ZERO,
                };
                let until = Instant::now() + BACKOFF.delay(failures).max(asked);
                self.delayed.insert(task.clone(), (until, failures.saturating_add(1)));
                Some(format!("{error:#}"))
            }
            (Ok(()), EventTask::ReportStatuses(name)) => memory.statuses.lock().refusal(name),
            (Ok(()), EventTask::Poll(name)) => {
                // Schedule the next poll, unless a webhook has requested one in the meantime. The
                // distant time is a placeholder, which `start_due_tasks` lowers to the repository's
                // poll interval.
                let now = Instant::now();
                if let Some(next) = memory.polls.lock().get_mut(name).filter(|next| **next <= now) {
                    *next = now + 24 * RETRY_AFTER_MAX;
                }
                None
            }
            (Ok(()), EventTask::FireSchedules(_)) => {
                self.delayed.insert(task.clone(), (next_minute(), 0));
                None
            }
            (Ok(()), EventTask::Event(_)) => None,
        };
        let mut problems = memory.problems.lock();
        match problem.map(|why| format!("{}: {why}", task.error_prefix())) {
            Some(problem) => {
                if !problems.contains_key(&task) {
                    tracing::warn!(repository, problem, "repository has a problem");
                }
                problems.insert(task, (repository, problem));
            }
            None => drop(problems.remove(&task)),
        }
    }

    /// Discards in-memory state for events, reports and repositories that no longer exist.
    fn prune(&mut self, state: &State) {
        let is_there = |task: &EventTask| match task {
            EventTask::Event(key) => state.event(*key).is_some_and(|it| it.is_open()),
            EventTask::ReportStatuses(name) => state.reports(name).next().is_some(),
            EventTask::Poll(name) | EventTask::FireSchedules(name) => {
                state.repository(name).is_some()
            }
        };
        let memory = &self.events.memory;
        self.delayed.retain(|task, _| is_there(task));
        memory.problems.lock().retain(|task, _| is_there(task));
        memory.polls.lock().retain(|name, _| state.repository(name).is_some());
        memory.repositories.lock().retain(|name, _| state.repository(name).is_some());
        memory.statuses.lock().prune(state);
    }
}

fn next_minute() -> Instant {
    Instant::now() + Duration::from_millis(MINUTE_MS - now_ms() % MINUTE_MS)
}
