//! Rows of forges whose repositories the farm is the CI server of, and what proposals say of them.

use std::sync::Arc;

use steading_model::codec::{record, variants};
use steading_model::{Conclusion, Digest, Forge, Principal, ProjectId, Role, RunId, Timestamp};

use crate::deploys::Record;
use crate::tenancy::ProjectKey;

/// A forge, and who the farm is there.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Account {
    pub forge: Forge,
    /// As a browser has it, without `/` at its end.
    pub url: String,
    /// The token, as the coordinators sealed it.
    pub sealed: Vec<u8>,
    /// What this user of the forge does starts nothing; may be empty.
    pub bot: String,
    pub by: Principal,
}

record! { Account { forge, url, sealed, bot, by } }

/// A repository as it is connected to a project.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct NewRepository {
    pub project: ProjectKey,
    /// Names an [`Account`].
    pub forge: String,
    /// The forge's number for it: names are changed, and taken over.
    pub id: u64,
    /// The secret of its hook and a token of its own, as the coordinators sealed them.
    pub sealed: Vec<u8>,
    /// Between two polls, milliseconds.
    pub poll_ms: u64,
    /// The forge was told where to send hooks.
    pub hooked: bool,
}

record! { NewRepository { project, forge, id, sealed, poll_ms, hooked } }

/// A repository whose events start runs. Its key is its name among those of its project.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Repository {
    pub definition: Arc<NewRepository>,
    /// Its heads were noted once: what differs from them is news.
    pub is_known: bool,
    /// The event that its [`Workflow`]s are of; 0 before the first.
    pub listed: u64,
}

record! { Repository { definition, is_known, listed } }

/// The last known commit of a branch, a tag or an open pull request.
///
/// Rows whose name does not start with `refs/` record which releases and merge queue entries the
/// farm has already seen, so that a webhook and a poll do not both start runs for them.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Head {
    pub(crate) commit: String,
    /// See [`Move::base`].
    pub(crate) base: String,
}

record! { Head { commit; base } }

/// A change to a head. An empty commit means that the head does not exist.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Move {
    /// A full ref; of a pull request `refs/pull/N/head`.
    pub head: String,
    pub before: String,
    pub after: String,
    /// The base branch of a pull request, also in an event that changes no head. Empty for other
    /// refs, and in rows from before level 14.
    pub base: String,
}

record! { Move { head, before, after; base } }

impl Move {
    /// The head that holds the time from which polls look for a repository's releases.
    pub const RELEASES_SINCE: &str = "releases";

    /// The head that exists from a restore until the end of the repository's next poll.
    pub const RESTORED: &str = "restored";

    pub fn new(head: &str, before: &str, after: &str) -> Self {
        let [head, before, after] = [head, before, after].map(str::to_owned);
        Self { head, before, after, base: String::new() }
    }
}

/// What is known of a workflow of the default branch without asking for it.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Workflow {
    /// Its path in the repository.
    pub file: String,
    pub name: String,
    /// `EVENT`, or `EVENT:ACTIVITY` for each that it names.
    pub listens: Vec<String>,
    /// What each of its jobs asks of agents, as far as that is written out; separated by commas.
    pub labels: Vec<String>,
    /// Those of `workflow_dispatch`, as JSON.
    pub inputs: String,
    pub schedules: Vec<Schedule>,
    /// Why it cannot run, or not always when it wants to.
    pub problem: String,
}

record! { Workflow { file, name, listens, labels, inputs, schedules, problem } }

/// One entry of `on.schedule`.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Schedule {
    pub cron: String,
    /// A name of the IANA database; empty for UTC.
    pub zone: String,
    /// When it last fired; if it never did, when it came.
    pub last: Timestamp,
    pub has_fired: bool,
}

record! { Schedule { cron, zone, last, has_fired } }

/// Names an event: its project, and its number there, from 1.
pub type EventKey = (ProjectId, u64);

/// Who told of an event.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Cause {
    Hook,
    Poll,
    /// The schedule at this place of its workflow, whose `last` was this.
    Clock {
        schedule: u32,
        last: Timestamp,
    },
    Person,
}

variants! { Cause { 0 = Hook, 1 = Poll, 2 = Clock { schedule, last }, 3 = Person } }

/// Something that happened in a repository.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct NewEvent {
    /// Names a [`Repository`].
    pub repository: String,
    pub cause: Cause,
    /// `github.event_name`. Empty: the default branch is read, and nothing runs.
    pub kind: String,
    /// `action` of the payload.
    pub activity: String,
    /// `github.ref`. Events of one ref are taken in their order.
    pub git_ref: String,
    /// Which gets the statuses. Empty: what the ref has when it is imported.
    pub commit: String,
    /// How it changes a head; one without a name where it does not.
    pub moved: Move,
    /// The number of its pull request, or 0.
    pub pull: u64,
    /// The one workflow that it is for; empty: all.
    pub file: String,
    pub actor: String,
    /// One line for people.
    pub title: String,
    /// It is a stranger's.
    pub foreign: bool,
    /// Names `github.event`, in the project's blobs.
    pub payload: Digest,
}

record! { NewEvent {
    repository, cause, kind, activity, git_ref, commit, moved, pull, file, actor, title, foreign, payload,
} }

impl NewEvent {
    /// Under which name the forge hears of one of its workflows, or of the event as a whole. A tag's differ
    /// from those of the branch that has the same commit.
    pub fn context(&self, file: Option<&str>) -> String {
        let is_tag = self.kind == "push" && self.git_ref.starts_with("refs/tags/");
        let kind = match self.activity.as_str() {
            "closed" => "pull_request closed",
            _ if is_tag => "tag",
            _ => &self.kind,
        };
        match file.and_then(|file| file.rsplit('/').next()) {
            Some(file) => format!("steading/{file} ({kind})"),
            None => format!("steading ({kind})"),
        }
    }
}

/// How far an event has come.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Progress {
    /// For somebody to approve its commit.
    Asks,
    /// For its turn, or for the forge.
    Waits,
    Imports {
        run: RunId,
    },
    Done,
    /// Not all was started that should have been. A person can have it tried again.
    Failed,
}

variants! { Progress { 0 = Asks, 1 = Waits, 2 = Imports { run }, 3 = Done, 4 = Failed } }

/// An event, and what came of it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Event {
    pub definition: Arc<NewEvent>,
    pub at: Timestamp,
    pub progress: Progress,
    /// When that last changed.
    pub since: Timestamp,
    /// Who let a stranger's commit run.
    pub approved: Option<Principal>,
    /// Imports since it last began to wait.
    pub imports: u32,
    /// The commit that gets the statuses, as soon as that is known.
    pub commit: String,
    pub runs: Vec<RunId>,
    /// Why something did not run, a line each.
    pub notes: Vec<String>,
    /// The forge heard of the event as a whole, and has to hear how that ends.
    pub is_told: bool,
}

record! { Event { definition, at, progress, since, approved, imports, commit, runs, notes, is_told } }

impl Event {
    pub const fn is_open(&self) -> bool {
        !matches!(self.progress, Progress::Done | Progress::Failed)
    }
}

/// How an event ends.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct EventEnd {
    /// Where the event named none.
    pub commit: String,
    /// By the path of the workflow.
    pub checks: Vec<(String, About)>,
    pub notes: Vec<String>,
    /// Why not all was started; empty where it was.
    pub failure: String,
    /// All that the default branch has, where that was imported.
    pub workflows: Option<Vec<Workflow>>,
    /// The commit keeps the statuses that earlier runs gave it.
    pub is_silent: bool,
}

record! { EventEnd { commit, checks, notes, failure, workflows, is_silent } }

/// Names a status at a forge: repository, commit and context.
pub type CheckKey = (String, String, String);

/// What a status says.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum About {
    /// How this run stands when the status is sent.
    Run { run: RunId },
    /// No `conclusion`: pending.
    Words { conclusion: Option<Conclusion>, text: String },
}

variants! { About { 0 = Run { run }, 1 = Words { conclusion, text } } }

/// A status whose last word the forge has not taken yet.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Report {
    /// The number of its event.
    pub event: u64,
    pub about: About,
    pub at: Timestamp,
    /// Of the state, when it came: another one under its key is another report.
    pub version: u64,
}

record! { Report { event, about, at, version } }

/// Which status a run has, for as long as it can be retried.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Check {
    pub repository: String,
    pub commit: String,
    pub context: String,
    pub event: u64,
    /// The forge never took its end.
    pub given_up: bool,
}

record! { Check { repository, commit, context, event, given_up } }

impl Check {
    pub(crate) fn key(&self) -> CheckKey {
        (self.repository.clone(), self.commit.clone(), self.context.clone())
    }
}

/// Somebody's session on the page, or the link that begins one. Its key is the hash of its secret.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Visit {
    pub role: Role,
    pub name: String,
    /// SHA-256 of the public key that had the name then; none on a coordinator's own machine.
    pub key: Option<[u8; 32]>,
    pub is_link: bool,
    pub until: Timestamp,
}

record! { Visit { role, name, key, is_link, until } }

/// An address that hears of a project's runs.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Webhook {
    /// `SCHEME://HOST[:PORT]`.
    pub origin: String,
    /// Its whole address, its secret and its body, as the coordinators sealed them.
    pub sealed: Vec<u8>,
    /// Of which ends, and of which refs; none of these: all.
    pub on: Vec<String>,
    pub refs: Vec<String>,
    /// The number of its newest delivery.
    pub last: u64,
}

record! { Webhook { origin, sealed, on, refs, last } }

/// Project, name of the webhook, and a number from 1.
pub type DeliveryKey = (ProjectId, String, u64);

/// An end of a run, of which a webhook may want to hear.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Delivery {
    pub run: RunId,
    pub conclusion: Conclusion,
    /// Of the run, by then.
    pub retries: u32,
    pub at: Timestamp,
    /// None while it waits.
    pub fate: Option<Fate>,
    /// In place of a run's end: this record of the audit trail, with its number.
    pub record: Option<(u64, Arc<Record>)>,
}

record! { Delivery { run, conclusion, retries, at, fate, record } }

/// What became of a delivery.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Fate {
    pub delivered: bool,
    pub answer: String,
}

record! { Fate { delivered, answer } }
