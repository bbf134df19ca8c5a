//! Row types and proposal data for forge accounts, repositories, events, commit statuses, web
//! sessions and outgoing webhooks.

use std::sync::Arc;

use steading_model::codec::{record, variants};
use steading_model::{Conclusion, Digest, Forge, Principal, ProjectId, Role, RunId, Timestamp};

use crate::deploy::rows::AuditRecord;
use crate::projects::rows::ProjectKey;

/// A forge server and the farm's credentials for it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ForgeAccount {
    pub forge: Forge,
    /// The forge's web address, without a trailing `/`.
    pub url: String,
    /// The access token, encrypted by the coordinators.
    pub sealed: Vec<u8>,
    /// A forge user whose actions start no runs. May be empty.
    pub bot: String,
    pub by: Principal,
}

record! { ForgeAccount { forge, url, sealed, bot, by } }

/// The settings that connect a repository to a project.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct NewRepository {
    pub project: ProjectKey,
    /// The name of a [`ForgeAccount`].
    pub forge: String,
    /// The forge's ID for the repository. Unlike a name, an ID cannot be changed or reused.
    pub id: u64,
    /// The repository's webhook secret and its own access token, encrypted by the coordinators.
    pub sealed: Vec<u8>,
    /// The interval between polls, in milliseconds.
    pub poll_ms: u64,
    /// Whether a webhook to the farm is registered on the forge.
    pub has_webhook: bool,
}

record! { NewRepository { project, forge, id, sealed, poll_ms, has_webhook } }

/// A repository whose events start runs. Its key is the name that appears in its project's list of
/// repositories.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Repository {
    pub definition: Arc<NewRepository>,
    /// Whether the initial scan of branches, tags and pull requests is complete. From then on, any
    /// difference from the stored commits is an event.
    pub heads_scanned: bool,
    /// The number of the event that the stored [`Workflow`]s came from, or 0 if there is none yet.
    pub workflows_event: u64,
}

record! { Repository { definition, heads_scanned, workflows_event } }

/// The last known commit of a branch, a tag or an open pull request.
///
/// Rows whose name does not start with `refs/` record which releases and merge queue entries the
/// farm has already seen, so that a webhook and a poll do not both start runs for them.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Head {
    pub(crate) commit: String,
    /// See [`HeadUpdate::base`].
    pub(crate) base: String,
}

record! { Head { commit; base } }

/// A change to a branch, a tag or a pull request. An empty commit means that the ref does not
/// exist.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct HeadUpdate {
    /// A full ref. A pull request's ref is `refs/pull/N/head`.
    pub head: String,
    pub before: String,
    pub after: String,
    /// The base branch of a pull request, also in an event that changes no head. Empty for other
    /// refs, and in rows from before level 14.
    pub base: String,
}

record! { HeadUpdate { head, before, after; base } }

impl HeadUpdate {
    /// A pseudo-ref that stores a time. Polls ignore the repository's releases from before that
    /// time.
    pub const RELEASES_SINCE: &str = "releases";

    /// A pseudo-ref that marks a restore from a backup. The repository's next poll removes it.
    pub const RESTORED: &str = "restored";

    pub fn new(head: &str, before: &str, after: &str) -> Self {
        let [head, before, after] = [head, before, after].map(str::to_owned);
        Self { head, before, after, base: String::new() }
    }
}

/// A cached summary of a workflow on the default branch.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Workflow {
    /// The workflow's path in the repository.
    pub file: String,
    pub name: String,
    /// The workflow's triggers, each written as `EVENT` or `EVENT:ACTIVITY`.
    pub triggers: Vec<String>,
    /// The comma-separated `runs-on` labels of each job, where they are written literally.
    pub labels: Vec<String>,
    /// The inputs of `workflow_dispatch`, as JSON.
    pub inputs: String,
    pub schedules: Vec<Schedule>,
    /// Why the workflow cannot run, or cannot run for all of its triggers. Empty if there is no
    /// problem.
    pub problem: String,
}

record! { Workflow { file, name, triggers, labels, inputs, schedules, problem } }

/// One entry of `on.schedule`.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Schedule {
    pub cron: String,
    /// An IANA time zone name, or empty for UTC.
    pub zone: String,
    /// When the schedule last fired, or when it was added if it has never fired.
    pub last: Timestamp,
    pub has_fired: bool,
}

record! { Schedule { cron, zone, last, has_fired } }

/// Identifies an event by project and number. Numbers start at 1.
pub type EventKey = (ProjectId, u64);

/// How an event reached the farm.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Cause {
    Webhook,
    Poll,
    /// A schedule fired. `schedule` is its index in the workflow, and `last` is the expected value
    /// of its `last` field.
    Schedule {
        schedule: u32,
        last: Timestamp,
    },
    User,
}

variants! { Cause { 0 = Webhook, 1 = Poll, 2 = Schedule { schedule, last }, 3 = User } }

/// Something that happened in a repository.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct NewEvent {
    /// The name of a [`Repository`].
    pub repository: String,
    pub cause: Cause,
    /// `github.event_name`. If empty, the event only refreshes the default branch's workflows and
    /// starts no runs.
    pub kind: String,
    /// The payload's `action` field.
    pub activity: String,
    /// `github.ref`. Events for the same ref are processed in order.
    pub git_ref: String,
    /// The commit that receives the statuses. If empty, the ref's commit at the time of the fetch
    /// is used.
    pub commit: String,
    /// The ref update that the event causes. Its `head` is empty if the event moves no ref.
    pub head_update: HeadUpdate,
    /// The pull request number, or 0.
    pub pull: u64,
    /// The only workflow to run, or empty for all workflows.
    pub file: String,
    pub actor: String,
    /// A one-line description for users.
    pub title: String,
    /// Whether the event is untrusted, such as a pull request from a fork.
    pub foreign: bool,
    /// The digest of the `github.event` JSON, in the project's cache namespace.
    pub payload: Digest,
}

record! { NewEvent {
    repository, cause, kind, activity, git_ref, commit, head_update, pull, file, actor, title, foreign, payload,
} }

impl NewEvent {
    /// The commit status context for one workflow file, or for the event as a whole if `file` is
    /// `None`. A tag gets a different context than a branch at the same commit.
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

/// The processing stage of an event.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Progress {
    /// The event's commit awaits approval.
    Asks,
    /// The event waits for earlier events or for the forge.
    Waits,
    Imports {
        run: RunId,
    },
    Done,
    /// Some runs could not be started. A user can retry the event.
    Failed,
}

variants! { Progress { 0 = Asks, 1 = Waits, 2 = Imports { run }, 3 = Done, 4 = Failed } }

/// A repository event and its outcome.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Event {
    pub definition: Arc<NewEvent>,
    pub at: Timestamp,
    pub progress: Progress,
    /// When `progress` last changed.
    pub since: Timestamp,
    /// The principal that approved the untrusted commit.
    pub approved: Option<Principal>,
    /// The number of attempts to fetch the commit since the event was last queued.
    pub imports: u32,
    /// The commit that receives the statuses. Empty until it is known.
    pub commit: String,
    pub runs: Vec<RunId>,
    /// Reasons why workflows did not run, one line each.
    pub notes: Vec<String>,
    /// Whether a status was queued for the event as a whole. If so, a final status must follow.
    pub has_status: bool,
}

record! { Event { definition, at, progress, since, approved, imports, commit, runs, notes, has_status } }

impl Event {
    pub const fn is_open(&self) -> bool {
        !matches!(self.progress, Progress::Done | Progress::Failed)
    }
}

/// The outcome of processing an event.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct EventEnd {
    /// The resolved commit. Used only if the event did not specify a commit.
    pub commit: String,
    /// The commit status to report for each workflow path.
    pub checks: Vec<(String, About)>,
    pub notes: Vec<String>,
    /// Why some runs could not be started. Empty on success.
    pub failure: String,
    /// All workflows of the default branch, if that branch was fetched for the event.
    pub workflows: Option<Vec<Workflow>>,
    /// Whether to keep the statuses that earlier runs gave the commit.
    pub keeps_statuses: bool,
}

record! { EventEnd { commit, checks, notes, failure, workflows, keeps_statuses } }

/// Identifies a commit status by repository, commit and context.
pub type CheckKey = (String, String, String);

/// The content of a commit status.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum About {
    /// The state of this run at the time when the status is sent.
    Run { run: RunId },
    /// Fixed text. The status is pending if `conclusion` is `None`.
    Text { conclusion: Option<Conclusion>, text: String },
}

variants! { About { 0 = Run { run }, 1 = Text { conclusion, text } } }

/// A commit status whose final state the forge has not accepted yet.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PendingStatus {
    /// The number of the event that caused the status.
    pub event: u64,
    pub about: About,
    pub at: Timestamp,
    /// The state version at which the status was queued. Distinguishes successive statuses under
    /// the same key.
    pub version: u64,
}

record! { PendingStatus { event, about, at, version } }

/// Links a run to its commit status for as long as the run can be retried.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Check {
    pub repository: String,
    pub commit: String,
    pub context: String,
    pub event: u64,
    /// Whether the farm gave up on delivering the final status.
    pub given_up: bool,
}

record! { Check { repository, commit, context, event, given_up } }

impl Check {
    pub(crate) fn key(&self) -> CheckKey {
        (self.repository.clone(), self.commit.clone(), self.context.clone())
    }
}

/// A web UI session, or a sign-in link that starts a session. The row's key is the hash of the
/// secret.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct WebSession {
    pub role: Role,
    pub name: String,
    /// The SHA-256 of the public key that owned the name at sign-in. `None` for a user on the
    /// coordinator's own machine.
    pub key: Option<[u8; 32]>,
    pub is_link: bool,
    pub until: Timestamp,
}

record! { WebSession { role, name, key, is_link, until } }

/// An outgoing webhook that is notified of a project's runs.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Webhook {
    /// `SCHEME://HOST[:PORT]`.
    pub origin: String,
    /// The full URL, the secret and the body template, encrypted by the coordinators.
    pub sealed: Vec<u8>,
    /// The conclusions and topics to deliver. `refs` filters by ref, and an empty `refs` matches
    /// all refs.
    pub on: Vec<String>,
    pub refs: Vec<String>,
    /// The number of the newest delivery.
    pub last: u64,
}

record! { Webhook { origin, sealed, on, refs, last } }

/// Identifies a delivery by project, webhook name and number. Numbers start at 1.
pub type DeliveryKey = (ProjectId, String, u64);

/// A finished run that an outgoing webhook may need to be notified of.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Delivery {
    pub run: RunId,
    pub conclusion: Conclusion,
    /// How often the run had been retried when it finished.
    pub retries: u32,
    pub at: Timestamp,
    /// `None` while the delivery is pending.
    pub result: Option<DeliveryResult>,
    /// If set, the delivery is for this audit record (with its number) instead of a finished run.
    pub record: Option<(u64, Arc<AuditRecord>)>,
}

record! { Delivery { run, conclusion, retries, at, result, record } }

/// The result of the last attempt to send a delivery.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DeliveryResult {
    pub delivered: bool,
    pub answer: String,
}

record! { DeliveryResult { delivered, answer } }
