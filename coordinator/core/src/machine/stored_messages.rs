//! The sentences that the state machine (`apply`) stores in rows, such as why a job ended or why an
//! event started no run.
//!
//! Coordinators compare a hash chain of the rows that they write, and later releases replay the
//! Raft log. The wording of a stored sentence is therefore part of the state machine, and changes
//! only with a feature level. Text that is computed for a reader and never stored, such as most
//! rejections, does not belong here.

use std::fmt::Display;

use crate::cluster::feature_level::LEVEL_0_3;
use crate::machine::effect::Rejection;
use crate::machine::state::State;

/// The wording of stored sentences at one feature level.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum StoredMessages {
    /// Releases 0.1.0 and 0.2.0. This wording is frozen.
    UpToLevel13,
    Current,
}

impl State {
    pub(crate) fn messages(&self) -> StoredMessages {
        if self.is_at(LEVEL_0_3) { StoredMessages::Current } else { StoredMessages::UpToLevel13 }
    }
}

/// Defines one method of [`StoredMessages`] per sentence. Each entry gives the current wording,
/// followed by the wording that was used up to level 13.
macro_rules! notes {
    ($($name:ident($($argument:ident),*) => $current:literal, was $before:literal;)*) => {
        impl StoredMessages {$(
            pub(crate) fn $name(self $(, $argument: impl Display)*) -> String {
                match self {
                    Self::Current => format!($current),
                    Self::UpToLevel13 => format!($before),
                }
            }
        )*}
    };
}

// Messages that first appeared at feature level 14.
#[allow(clippy::unused_self, reason = "a later level may reword them")]
impl StoredMessages {
    pub(crate) fn no_agent_for_imports(self) -> String {
        "no agent may fetch commits, which needs the forge's token: start an agent of this version \
         as root or with `--user self`"
            .to_owned()
    }

    /// Inserts the remedy into the reason why no agent has a job's labels. The list of known labels
    /// stays last, because the stored message may be truncated.
    pub(crate) fn with_label_remedy(self, reason: &str) -> String {
        let (problem, known) = reason.split_at(reason.rfind("; ").unwrap_or(reason.len()));
        format!("{problem}; change `runs-on`, or start an agent with matching `--labels`{known}")
    }

    pub(crate) fn side_effects_not_repeated(self, cause: &str, run: impl Display) -> String {
        format!(
            "interrupted: {cause}; not retried, because a step that may have side effects had \
             started: check what the step did, then run `stead retry {run}`"
        )
    }

    pub(crate) fn evicted_and_retried(self, used_mib: u32, reserved_mib: u32) -> String {
        format!(
            "out of memory at {used_mib} MiB while sharing the agent; retried with {reserved_mib} \
             MiB reserved"
        )
    }

    pub(crate) fn evicted_and_not_repeated(self, used_mib: u32) -> String {
        format!(
            "out of memory at {used_mib} MiB while sharing the agent; not retried, because it may \
             have had side effects: reserve memory with `x-steading: {{resources: {{memory: …}}}}`"
        )
    }

    pub(crate) fn evicted_too_often(self, used_mib: u32, retries: u32) -> String {
        format!(
            "out of memory at {used_mib} MiB, even after {retries} retries with reserved memory; \
             use less memory or a larger agent"
        )
    }

    pub(crate) fn side_effects_before_restore(self, run: impl Display) -> String {
        format!(
            "interrupted: the farm was restored, and a step that may have side effects could \
             have run before: check whether it did, then run `stead retry {run}`"
        )
    }
}

// Jobs and their attempts.
notes! {
    agent_restarted() => "the agent restarted",
        was "its agent started anew";
    lease_expired() => "lost contact with the agent",
        was "its agent fell silent for longer than its lease";
    agent_stopped_job() => "the agent stopped the job before it finished",
        was "its agent gave it back";
    no_agent_could_start() => "no agent could start the job",
        was "no agent could start it";
    last_attempt(message, attempt) => "{message} (gave up after attempt {attempt})",
        was "{message} (attempt {attempt}, the last one)";
    started_and_not_repeated() => "the job had already started and is not retried automatically",
        was "it had begun, and is not repeated";
    deployment_not_repeated(message) =>
        "{message}; deployment not retried: check what was deployed, then run `stead retry`",
        was "{message}; a deploy is not repeated by itself: look at what it did, then `stead retry`";
    job_cancelled() => "the job was cancelled",
        was "it was cancelled";
    fail_fast() => "another matrix job failed and `fail-fast` is on",
        was "another leg of the matrix failed, and `fail-fast` is on";
    project_removed() => "the project was removed",
        was "its project was removed";
    reserved_label(label, prefix) =>
        "invalid label `{label}` in `runs-on`: the prefix `{prefix}` is reserved, so remove it",
        was "`runs-on` has `{label}`: the farm alone puts `{prefix}` before labels, leave it out";
}

// Jobs that no agent can run.
notes! {
    queue_timeout(reason) => "timed out waiting for an agent: {reason}",
        was "it waited too long: {reason}";
    no_agents() => "the farm has no agents",
        was "no agent is known";
    no_agent_for_untrusted_run() => "the run is untrusted, and no agent was started with `--foreign`",
        was "its run is a stranger's, and no agent was started with `--foreign`";
    no_agent_for_actions() =>
        "the job uses actions, and no agent can fetch them: start an agent of this version that \
         has Git, without `--actions none`",
        was "it uses actions, and no agent was started with `--actions`";
    no_agent_for_nested_actions() =>
        "the job uses third-party or local actions, and no agent can fetch them: start an agent \
         of this version that has Git, without `--actions none`",
        was "it uses actions (a `./path` may use others), and no agent was started with \
             `--actions`, such as `--actions '*=https://github.com'`";
    no_agent_for_containers() =>
        "the job uses containers, and no agent offers them: run `stead doctor` on an agent's \
         machine to see why",
        was "it uses containers, and no agent was started with `--containers`";
    agents_too_old(label) => "every agent is too old for this job (missing `{label}`); upgrade an agent",
        was "every agent is too old for it, and lacks `{label}`: upgrade one";
    no_agent_with_label(label, known) => "no agent has label `{label}`; known labels: {known}",
        was "no agent has label `{label}`; known labels: {known}";
    no_agent_with_labels(labels) => "no single agent has all of the labels {labels}",
        was "no agent has all of its labels: {labels}";
    no_spot_agent() => "the job has `spot: only`, and no matching agent is a spot machine",
        was "`spot: only`, and no agent with its labels is a spot machine";
    no_on_demand_agent() =>
        "the job has `spot: never` (as all deployments do), and every matching agent is a spot machine",
        was "`spot: never`, and every agent with its labels is a spot machine";
    no_agent_large_enough(wanted, largest) => "no matching agent has {wanted}; the largest has {largest}",
        was "no agent with its labels has {wanted}; the largest has {largest}";
}

// Concurrency groups.
notes! {
    group_queue_full(max, group) => "the queue of concurrency group `{group}` is full ({max} waiting)",
        was "{max} others wait for concurrency group `{group}`";
    cancelled_in_progress(by, group) =>
        "superseded by {by}, which has `cancel-in-progress` in concurrency group `{group}`",
        was "{by} cancels what goes on in concurrency group `{group}`";
    replaced_in_queue(by, group) => "superseded by {by} while waiting for concurrency group `{group}`",
        was "{by} took its place in line for concurrency group `{group}`";
    deadlock_within_run(group) =>
        "deadlock: a job is waiting for concurrency group `{group}`, which its own run holds",
        was "a job of it waits for concurrency group `{group}`, which it has";
    deadlock_between_runs(group, others) =>
        "deadlock on concurrency group `{group}`: this run and {others} are waiting for each other",
        was "deadlock at concurrency group `{group}`: it and {others} wait for each other";
    group_needed_by_rollback(by, group) =>
        "a rollback ({by}) needs concurrency group `{group}`; run `stead retry` to request the deployment again",
        was "{by}, of a rollback, wants concurrency group `{group}`: `stead retry` asks anew";
}

// Repository events. Some of these become the description of a commit status.
notes! {
    forks_disabled() => "workflows from forks are disabled for this project",
        was "the project runs nothing of forks";
    awaiting_approval() => "Waiting for approval",
        was "waits for approval";
    about_to_start() => "Queued",
        was "is about to start";
    no_workflow_matched() => "No workflow runs for this event",
        was "no workflow runs";
    workflows_started() => "Workflows started",
        was "its workflows were started";
    repository_removed() => "the repository was removed from the project",
        was "its repository was taken from the project";
    event_stopped_by_restore() =>
        "the farm was restored from a backup; run `stead approve` on this event to start it, unless a newer event exists",
        was "the farm was restored: `stead approve` of this event starts it, unless a newer one has come";
    later_push_came_first() => "skipped because a later push was received first",
        was "a later push was heard of first";
    closed_before_approval() => "pull request closed or branch deleted before approval",
        was "it has gone, and never ran";
    superseded_by_commit() => "superseded by a newer commit",
        was "a newer commit took its place";
    superseded_by_event() => "superseded by a newer event",
        was "a newer event took its place";
    too_many_awaiting_approval() => "dropped because too many events were waiting for approval",
        was "too many waited for approval";
    run_deleted(run) => "{run} was deleted by retention",
        was "{run} is no longer kept";
}

// Deployment requests that cannot be opened.
notes! {
    run_predates_environments() =>
        "the run started before the farm supported environments; submit it again",
        was "its run began before the farm had environments: submit it anew";
    environment_not_added(name) =>
        "environment `{name}` not found; a project manager can create it with `stead environment apply`, \
         or without rules with `stead environment add '{name}'`; then start a new run",
        was "environment `{name}` is not known, nor what guards it: who manages the project says \
             `stead environment add '{name}'`; only runs that are submitted later have its variables";
    invalid_name(what, max, more) =>
        "the name of {what} must start with a letter or digit and have at most {max} lower-case \
         letters, digits or characters from `{more}`",
        was "the name of {what} has up to {max} letters in lower case, digits and `{more}`, and none of those first";
    limit_reached(what, max) => "too many {what} (the limit is {max}); remove some or wait until some finish",
        was "no room for more {what}, of which there are {max}: remove some, or wait until some are over";
    limit_reached_until_removal(what, max) => "too many {what} (the limit is {max}); remove some first",
        was "no room for more {what}, of which there are {max}: remove some";
    ambiguous_release(named, candidates) => "`{named}` matches several releases; specify one of {candidates}",
        was "`{named}` names several releases: say one of {candidates}";
    release_not_in_run(run, name) =>
        "{run} has not created a release `{name}`; add the job that uses `steading/release` to `needs`",
        was "{run} has made no release `{name}`: the job `needs` one with `steading/release`";
    release_not_found(named) => "release `{named}` not found in this project; see `stead release list`",
        was "the project has no release `{named}`: `stead release list`";
    rollback_not_retried(environment, release, digest) =>
        "a rollback cannot be retried; run `stead rollback {environment} --to {release}@{digest}`",
        was "a retry is no rollback: say `stead rollback {environment} --to {release}@{digest}`";
    second_rollout_in_matrix(environment) =>
        "another matrix job rolls this release out to `{environment}`; give each matrix job its own environment",
        was "another leg rolls this release out in `{environment}`: give each leg an environment of its own";
}

// Deployment requests that an environment's rules refuse.
notes! {
    environment_or_release_removed(name) => "environment `{name}` or the release no longer exists",
        was "environment `{name}`, or the release, is gone";
    environment_not_found(name) => "environment `{name}` not found",
        was "there is no environment `{name}`";
    request_expired(number, name) =>
        "request-{number} to deploy to `{name}` expired after 7 days; run `stead retry` to request it again",
        was "request-{number} for `{name}` has waited for 7 days: `stead retry` asks anew";
    request_rejected(by, number, reason) => "`{by}` rejected request-{number}: {reason}",
        was "`{by}` rejected request-{number}: {reason}";
    release_required(name) =>
        "environment `{name}` accepts only releases; add `x-steading: {{release: NAME}}` to the job",
        was "`{name}` takes releases alone: give the job `x-steading: {{release: NAME}}`";
    untrusted_run(name) => "an untrusted run cannot deploy to `{name}`",
        was "a stranger's run deploys nowhere, and not to `{name}`";
    ref_not_allowed(run, git_ref, name, refs) =>
        "{run} is for `{git_ref}`, but environment `{name}` accepts only {refs}",
        was "{run} is of `{git_ref}`, and `{name}` takes {refs}";
    trusted_run_required(name, run) =>
        "environment `{name}` accepts only trusted runs, and {run} is not trusted; start it with a \
         push, or submit it as a client (not an admin) that has `vouch`",
        was "`{name}` takes trusted runs alone, and {run} is none: a forge, or a grant with `--vouch`, has to tell its ref";
    verified_run_required(name, run) =>
        "environment `{name}` accepts only verified runs, and {run} is not verified; start it with a \
         push, or submit it as a client (not an admin) that has `vouch`",
        was "`{name}` has rules, and nobody vouches for the commit of {run}: a forge does, or a grant with `--vouch`";
    vouch_revoked(by, digest) =>
        "`{by}` no longer has the `vouch` permission; rebuild the release that it submitted, `{digest}`",
        was "`{by}` vouched for `{digest}`, and may no longer: build it anew";
    not_an_approver(by, approvers) => "`{by}` is not an approver; the approvers are {approvers}",
        was "`{by}` is none of the approvers, who are {approvers}";
    approver_lost_access(by) => "`{by}` no longer has read access to the project",
        was "`{by}` may no longer read the project";
    approver_too_new(by, date) => "`{by}` is a new approver and can approve from {date} UTC",
        was "`{by}` is new as an approver, and counts from {date} UTC";
    permission_required(name, right) => "this requires the `{right}` permission in environment `{name}`",
        was "in `{name}` that takes the right `{right}`";
    no_rollback_target(digest, name) =>
        "`{digest}` was never live in `{name}`, or was rolled back there; deploy it with `stead promote`",
        was "`{digest}` was not live in `{name}`, or was returned there: `stead promote` asks for it";
    rollback_workflow_not_approved(digest) =>
        "use `stead promote` instead: a rollback would run the unapproved workflow of the commit that built `{digest}`",
        was "a rollback runs the workflow of `{digest}`'s own commit, which nobody approved: `stead promote` asks for it";
    irreversible_release(digest) =>
        "cannot roll back past `{digest}`, which was deployed with `returns: false`",
        was "`{digest}` came with `returns: false`: what was before cannot run";
}

// Deployments that are cancelled or interrupted.
notes! {
    environment_changed(name) =>
        "the rules of environment `{name}` changed; run `stead retry` to request the deployment again",
        was "environment `{name}` was changed: `stead retry` asks anew";
    environment_removed(name) => "environment `{name}` was removed",
        was "environment `{name}` was removed";
    deployment_stopped_by_restore() =>
        "the farm was restored from a backup; resolve any stuck rollout, then run `stead retry` to \
         request the deployment again",
        was "the farm was restored: settle what is stuck, then `stead retry` asks anew";
    rolled_back_since_run_started(command) =>
        "the release was rolled back in this environment after the run started; run `stead {command}` to deploy it again",
        was "its release was rolled back there since its run began: `stead {command}` asks anew";
    rolled_back_by(number) => "the release was rolled back in this environment by request-{number}",
        was "its release was rolled back there, by request-{number}";
    newer_release_live(number) =>
        "a newer release is already live (request-{number}); use `stead promote` to deploy an older one",
        was "a newer release is live there, by request-{number}: `stead promote` asks for an older one";
    superseded_by_newer_release(number) => "superseded by request-{number}, which deploys a newer release",
        was "request-{number}, of a newer release, took its place in line";
    superseded_by_request(number) => "superseded by request-{number}",
        was "request-{number} supersedes it";
    superseded_in_group(run) => "superseded by {run} in the same concurrency group",
        was "{run} took its place in its concurrency group";
    later_run_deployed(run) =>
        "{run}, a later run in the same concurrency group, has already deployed to this environment; \
         run `stead retry` to deploy anyway",
        was "{run}, later in its concurrency group, has deployed there: `stead retry` asks anew";
    earlier_matrix_job_cancelled(name) =>
        "the earlier matrix job `{name}` was cancelled, and `max-parallel` orders this job after it",
        was "`{name}` comes first, by `max-parallel`, and was cancelled";
    rollout_interrupted(why) => "the job ended during the rollout: {why}",
        was "its job ended in the middle: {why}";
    possibly_partial_deployment(why) => "the job may have deployed part of the release: {why}",
        was "its job may have deployed a part of it: {why}";
}

impl StoredMessages {
    /// The text to store when a rejection becomes the outcome of a job.
    ///
    /// The name of an exceeded limit and the text of [`Rejection::Refused`] are stored verbatim at
    /// every feature level.
    pub(crate) fn rejection(self, rejection: &Rejection) -> String {
        match rejection {
            Rejection::Full { what, max } => self.limit_reached(what, max),
            Rejection::FullUntilRemoval { what, max } => {
                self.limit_reached_until_removal(what, max)
            }
            other => other.to_string(),
        }
    }
}

#[cfg(test)]
mod tests {
    use crate::testkit::Stage;

    #[test]
    fn stored_sentences_change_wording_only_with_the_feature_level() {
        for (level, why) in [
            (13, "run-2 cancels what goes on in concurrency group `g`"),
            (14, "superseded by run-2, which has `cancel-in-progress` in concurrency group `g`"),
        ] {
            Stage::at_level(level).execute(&format!(
                "0s admit R1 a group=g
                 0s admit R2 a group=g cancels
                 0s show why run-1 -> {why}"
            ));
        }
    }
}
