//! Deduplicates, approves, imports and finishes repository events. To *import* an event is to fetch
//! its commit, which a separate run does.
//!
//! Webhooks and polls report the same changes. The last known commit of each *head* (branch, tag or
//! pull request) determines which report is new.
//!
//! # Failure cases
//!
//! - Duplicate webhook: its body is remembered for a day, and an event is ignored if its head is
//!   already at the new commit.
//! - Late webhook: a push starts no runs if the following push was already received, because those
//!   runs would deploy older code.
//! - Lost webhook: the next poll finds that the head has moved.
//! - Old leader or slow poll: each proposal includes the value that it expects to replace, which is
//!   the head's previous commit, the schedule's last firing time, or the previous import.
//! - Untrusted contributor: nothing is imported until that exact commit is approved, and flooding
//!   the queue evicts only other untrusted events.

use std::sync::Arc;

use steading_model::codec::Encode as _;
use steading_model::limits::{OUTCOME_MESSAGE_BYTES_MAX, WORKFLOWS_MAX, truncate_utf8};
use steading_model::{Conclusion, Principal, ProjectId, Right, RunId};

use crate::cluster::feature_level::LEVEL_0_3;
use crate::forge::rows::{
    About, Cause, CheckKey, Event, EventEnd, EventKey, Head, HeadUpdate, NewEvent, Progress,
    Workflow,
};
use crate::machine::effect::{Effect, Rejection};
use crate::machine::limits::{at_most, check_capacity};
use crate::machine::proposal::{NewJob, NewRun, Request};
use crate::machine::state::{ApplyContext, State};

/// Per-project limits on the number of open events and on the total number of retained events.
const OPEN_MAX: usize = if cfg!(test) { 4 } else { 100 };
const KEPT_MAX: usize = if cfg!(test) { 8 } else { 500 };

/// Maximum encoded size of an incoming event, in bytes.
const EVENT_BYTES_MAX: usize = 4 << 10;

/// Maximum number of notes stored per event.
const NOTES_MAX: usize = 12;

impl State {
    pub fn event(&self, key: EventKey) -> Option<&Event> {
        self.events.get(&key).map(Arc::as_ref)
    }

    /// The project's events with their numbers, oldest first.
    pub fn events_of(&self, project: ProjectId) -> impl DoubleEndedIterator<Item = (u64, &Event)> {
        self.events
            .range((project, 0)..=(project, u64::MAX))
            .map(|(key, row)| (key.1, row.as_ref()))
    }

    /// All unfinished events, sorted by project and then oldest first.
    pub fn open_events(&self) -> impl Iterator<Item = (EventKey, &Event)> {
        self.index.open_events.iter().filter_map(|key| Some((*key, self.event(*key)?)))
    }

    /// Whether the event's branch, tag or pull request has since moved to another commit.
    pub fn is_event_superseded(
        &self,
        NewEvent { repository, head_update: moved, .. }: &NewEvent,
    ) -> bool {
        !moved.head.is_empty() && self.head(repository, &moved.head) != moved.after
    }

    /// Records an event. `request` identifies a repeated delivery.
    pub(crate) fn add_event(
        &mut self,
        ctx: &mut ApplyContext,
        mut new: Arc<NewEvent>,
        request: Option<&Request>,
    ) -> Result<(), Rejection> {
        if !self.is_at(LEVEL_0_3) {
            Arc::make_mut(&mut new).head_update.base.clear();
        }
        let project = self.known_repository(&new.repository)?.definition.project.clone();
        at_most("size in bytes of the event", new.to_bytes().len(), EVENT_BYTES_MAX)?;
        let key = (project.id, self.events_of(project.id).next_back().map_or(0, |it| it.0) + 1);
        if let Some(request) = request {
            if request.project != project.name {
                return Err(Rejection::RepositoryUnknown);
            }
            // The table of request IDs normally maps a request to its run. For an event, it holds
            // the event number instead.
            if let Some(known) = self.duplicate_request(ctx.now, request)? {
                ctx.effects.push(Effect::Noted { event: known.counter(), repeated: true });
                return Ok(());
            }
            self.check_right(&request.principal, project.name.as_str(), Right::Run, false)?;
            self.remember_request(ctx.now, request, RunId::from_counter(key.1))?;
        }
        let forks_off = self.project(&project.name).is_some_and(|it| it.forks_off);
        let refusal = self.advance_head_or_schedule(ctx, project.id, &new)?;
        let refusal =
            refusal.or((new.foreign && forks_off).then(|| self.messages().forks_disabled()));
        let mut row = Event {
            at: ctx.now,
            progress: Progress::Done,
            since: ctx.now,
            approved: self.prior_approval(project.id, &new),
            imports: 0,
            commit: new.commit.clone(),
            runs: Vec::new(),
            notes: refusal.clone().into_iter().collect(),
            has_status: false,
            definition: new,
        };
        if refusal.is_none() {
            self.close_outdated_events(
                ctx,
                project.id,
                &row.definition.repository,
                &row.definition.head_update,
            );
            self.close_duplicate_events(ctx, project.id, &row.definition);
            self.evict_event_if_full(ctx, project.id)?;
            let needs_approval = row.definition.foreign && row.approved.is_none();
            row.progress = if needs_approval { Progress::Asks } else { Progress::Waits };
            let alike = || {
                self.events_of(project.id).map(|it| it.1).filter(|it| {
                    (&it.definition.repository, &it.commit)
                        == (&row.definition.repository, &row.commit)
                })
            };
            // An untrusted pull request can point at any commit, so do not overwrite the statuses
            // of a commit that also has a trusted event.
            if needs_approval && alike().all(|it| it.definition.foreign) {
                self.queue_event_status(
                    ctx,
                    key,
                    &mut row,
                    None,
                    &self.messages().awaiting_approval(),
                );
            } else if !needs_approval
                && alike().any(|it| {
                    it.has_status && it.definition.context(None) == row.definition.context(None)
                })
            {
                self.queue_event_status(
                    ctx,
                    key,
                    &mut row,
                    None,
                    &self.messages().about_to_start(),
                );
            }
        }
        self.set_event(key, Some(row));
        if self.events_of(project.id).count() > KEPT_MAX {
            let oldest = self.events_of(project.id).find(|(_, it)| !it.is_open()).map(|it| it.0);
            oldest.into_iter().for_each(|number| self.set_event((project.id, number), None));
        }
        ctx.effects.push(Effect::Noted { event: key.1, repeated: false });
        Ok(())
    }

    /// Approves an untrusted commit, or retries a failed event. Idempotent.
    pub(crate) fn approve_event(
        &mut self,
        ctx: &ApplyContext,
        key: EventKey,
        by: &Principal,
    ) -> Result<(), Rejection> {
        let event = self.known_event(key)?.clone();
        let project = &self.known_repository(&event.definition.repository)?.definition.project;
        if project.id != key.0 {
            return Err(Rejection::RepositoryUnknown);
        }
        self.check_right(by, project.name.as_str(), Right::Run, false)?;
        if event.definition.foreign && self.project(&project.name).is_some_and(|it| it.forks_off) {
            return Err(Rejection::ForksOff);
        }
        let numbers: Vec<u64> = match event.progress {
            Progress::Asks => {
                let asking = self.events_awaiting_approval(key.0);
                asking
                    .filter(|(_, it)| is_same_commit(&it.definition, &event.definition))
                    .map(|it| it.0)
                    .collect()
            }
            // Retrying a superseded event would deploy older code and cancel newer runs.
            Progress::Failed if self.is_event_superseded(&event.definition) => {
                return Err(Rejection::EventEnded);
            }
            Progress::Failed => {
                self.evict_event_if_full(ctx, key.0)?;
                vec![key.1]
            }
            Progress::Done if event.approved.is_none() => return Err(Rejection::EventEnded),
            Progress::Waits | Progress::Imports { .. } | Progress::Done => Vec::new(),
        };
        for key in numbers.into_iter().map(|number| (key.0, number)) {
            let old = self.known_event(key)?.clone();
            let approved = old.approved.or(old.definition.foreign.then(|| by.clone()));
            let (progress, since) = (Progress::Waits, ctx.now);
            let mut row = Event { progress, since, approved, imports: 0, notes: Vec::new(), ..old };
            self.queue_event_status(ctx, key, &mut row, None, &self.messages().about_to_start());
            self.set_event(key, Some(row));
        }
        Ok(())
    }

    /// Creates the run that fetches the event's commit. `after` is the previous such run, which
    /// failed and is removed.
    pub(crate) fn import_event(
        &mut self,
        ctx: &mut ApplyContext,
        (key, after): (EventKey, Option<RunId>),
        run: &NewRun,
        job: &NewJob,
    ) -> Result<(), Rejection> {
        let event = self.event_after(key, after)?;
        self.check_new_run(ctx, run)?;
        after.into_iter().for_each(|run| self.remove_run(ctx, run));
        let run = self.begin_run(ctx, run.clone(), vec![job.clone()], (true, true))?;
        let (progress, imports) = (Progress::Imports { run }, event.imports.saturating_add(1));
        self.set_event(key, Some(Event { progress, since: ctx.now, imports, ..event }));
        Ok(())
    }

    /// Finishes an event and queues its commit statuses. The run that fetched the event's commit is
    /// removed if it succeeded.
    pub(crate) fn end_event(
        &mut self,
        ctx: &ApplyContext,
        (key, after): (EventKey, Option<RunId>),
        end: &EventEnd,
    ) -> Result<(), Rejection> {
        let mut row = self.event_after(key, after)?;
        let listed = end.workflows.as_deref().map_or(0, <[Workflow]>::len);
        at_most("number of workflows", end.checks.len().max(listed), WORKFLOWS_MAX)?;
        let failed = !end.failure.is_empty();
        let notes = failed.then_some(&end.failure).into_iter().chain(&end.notes).take(NOTES_MAX);
        row.notes = notes
            .map(|note| truncate_utf8(note, 2 * OUTCOME_MESSAGE_BYTES_MAX).to_owned())
            .collect();
        (row.progress, row.since) =
            (if failed { Progress::Failed } else { Progress::Done }, ctx.now);
        if row.definition.commit.is_empty() {
            truncate_utf8(&end.commit, 64).clone_into(&mut row.commit);
        }
        row.runs.clear();
        for (file, about) in &end.checks {
            if let About::Run { run } = about {
                row.runs.push(*run);
            }
            let check = (
                row.definition.repository.clone(),
                row.commit.clone(),
                row.definition.context(Some(file)),
            );
            if self.take_over_check(key, &check, end.keeps_statuses) {
                self.queue_status(ctx, check, key.1, about.clone());
            }
        }
        match after.and_then(|run| self.run(run)).map(|run| (run.id, run.conclusion)) {
            Some((run, Some(Conclusion::Success))) => self.remove_run(ctx, run),
            Some((run, _)) => row.runs.push(run),
            None => (),
        }
        if failed {
            self.queue_event_status(ctx, key, &mut row, Some(Conclusion::Failure), &end.failure);
        } else if row.has_status {
            let text = if row.runs.is_empty() {
                self.messages().no_workflow_matched()
            } else {
                self.messages().workflows_started()
            };
            self.queue_event_status(ctx, key, &mut row, Some(Conclusion::Success), &text);
        }
        if let Some(workflows) = &end.workflows {
            self.replace_workflows(ctx, &row.definition.repository, key.1, workflows);
        }
        self.set_event(key, Some(row));
        Ok(())
    }

    /// Detaches a commit status from the runs of earlier events, so that retrying those runs no
    /// longer updates the status.
    ///
    /// If `yields` is true, earlier runs keep the status, and the function returns false if there
    /// is such a run.
    fn take_over_check(
        &mut self,
        (project, number): EventKey,
        check: &CheckKey,
        yields: bool,
    ) -> bool {
        let earlier =
            self.events_of(project).filter(|(other, it)| *other != number && it.commit == check.1);
        let runs = earlier
            .flat_map(|it| &it.1.runs)
            .filter(|run| self.check_of(**run).is_some_and(|it| it.key() == *check));
        let runs: Vec<RunId> = runs.copied().collect();
        for run in runs.iter().filter(|_| !yields) {
            self.checks.set(run, None);
        }
        !yields || runs.is_empty()
    }

    /// Fails all events that await approval, after the project has disabled workflows from forks.
    pub(crate) fn reject_fork_events(&mut self, ctx: &ApplyContext, project: ProjectId) {
        for number in self.events_awaiting_approval(project).map(|it| it.0).collect::<Vec<_>>() {
            self.close_event(
                ctx,
                (project, number),
                Progress::Failed,
                &self.messages().forks_disabled(),
            );
        }
    }

    pub(super) fn close_events_of(&mut self, project: ProjectId, repository: &str) {
        let its =
            self.open_events_of(project).filter(|(_, it)| it.definition.repository == repository);
        for (number, event) in its.map(|(number, it)| (number, it.clone())).collect::<Vec<_>>() {
            let notes = vec![self.messages().repository_removed()];
            self.set_event(
                (project, number),
                Some(Event { progress: Progress::Done, notes, ..event }),
            );
        }
    }

    /// Stops the open events after a restore from a backup, because their runs may already have
    /// deployed. For the same reason, polls then ignore the releases and tags from before the
    /// restore.
    pub(crate) fn stop_events_after_restore(&mut self, ctx: &ApplyContext) {
        if self.is_at(LEVEL_0_3) {
            for name in Vec::from_iter(self.repositories().map(|it| it.0.to_owned())) {
                self.heads.set(&(name.clone(), HeadUpdate::RELEASES_SINCE.to_owned()), None);
                let head = Head { commit: HeadUpdate::RESTORED.to_owned(), base: String::new() };
                self.heads.put(&(name, HeadUpdate::RESTORED.to_owned()), head);
            }
        }
        let may_run = |it: &Event| it.progress != Progress::Asks && !it.definition.kind.is_empty();
        let open = self.open_events().filter(|(_, it)| may_run(it));
        for key in Vec::from_iter(open.map(|it| it.0)) {
            let why = &self.messages().event_stopped_by_restore();
            self.close_event(ctx, key, Progress::Failed, why);
        }
    }

    /// After a restore, skips `gap` event numbers. The previous cluster may have issued later
    /// numbers, which links and users still refer to.
    pub(crate) fn skip_event_numbers(&mut self, ctx: &ApplyContext, gap: u64) {
        for project in self.projects().map(|it| it.id).collect::<Vec<_>>() {
            let Some((number, last)) = self.events_of(project).next_back() else { continue };
            let [kind, activity, git_ref, commit, file, actor] = [const { String::new() }; 6];
            let definition = Arc::new(NewEvent {
                cause: Cause::User,
                kind,
                activity,
                git_ref,
                commit,
                head_update: HeadUpdate::default(),
                pull: 0,
                file,
                actor,
                title: "the farm was restored".to_owned(),
                foreign: false,
                ..NewEvent::clone(&last.definition)
            });
            let row = Event {
                definition,
                at: ctx.now,
                progress: Progress::Done,
                since: ctx.now,
                approved: None,
                imports: 0,
                commit: String::new(),
                runs: Vec::new(),
                notes: vec!["the farm was restored".to_owned()],
                has_status: false,
            };
            self.set_event((project, number + gap), Some(row));
        }
    }

    pub(crate) fn remove_events(&mut self, project: ProjectId) {
        for number in self.events_of(project).map(|it| it.0).collect::<Vec<_>>() {
            self.set_event((project, number), None);
        }
    }

    /// Updates the stored commit of the event's ref, or the last firing time of its schedule.
    /// Returns a reason if the event must not start any runs.
    fn advance_head_or_schedule(
        &mut self,
        ctx: &ApplyContext,
        project: ProjectId,
        new: &NewEvent,
    ) -> Result<Option<String>, Rejection> {
        if let Cause::Schedule { schedule, last } = new.cause {
            let key = (new.repository.clone(), new.file.clone());
            let mut row =
                Workflow::clone(self.workflows.get(&key).ok_or(Rejection::AlreadyRecorded)?);
            let it = row.schedules.get_mut(schedule as usize).filter(|it| it.last == last);
            let it = it.ok_or(Rejection::AlreadyRecorded)?;
            (it.last, it.has_fired) = (ctx.now, true);
            self.workflows.put(&key, row);
        }
        let moved = &new.head_update;
        if moved.head.is_empty() {
            return Ok(None);
        }
        let known = self.head(&new.repository, &moved.head);
        let is_there = known == moved.after && !known.is_empty() && new.activity != "reopened";
        if is_there || (new.cause == Cause::Poll && known != moved.before) {
            return Err(Rejection::AlreadyRecorded);
        }
        let began_there = |(_, it): (u64, &Event)| {
            let other = &it.definition;
            (&other.repository, &other.head_update.head, &other.head_update.before)
                == (&new.repository, &moved.head, &moved.after)
        };
        let is_hooks = new.cause == Cause::Webhook && !moved.after.is_empty();
        if is_hooks && known != moved.before && self.events_of(project).any(began_there) {
            return Ok(Some(self.messages().later_push_came_first()));
        }
        match self.move_head(&new.repository, moved) {
            // The ref's new commit cannot be stored. Accept the webhook anyway, because no later
            // poll would find this event.
            Err(_) if new.cause == Cause::Webhook => {
                self.heads.set(&(new.repository.clone(), moved.head.clone()), None);
                Ok(None)
            }
            other => other.map(|()| None),
        }
    }

    /// The principal that has already approved this commit, if any.
    fn prior_approval(&self, project: ProjectId, new: &NewEvent) -> Option<Principal> {
        let mut same = self
            .events_of(project)
            .filter(|(_, it)| new.foreign && is_same_commit(&it.definition, new));
        // A merged pull request needs no approval, because its commit is on a branch of the
        // project.
        let is_merged = new.foreign && new.pull > 0 && new.git_ref.starts_with("refs/heads/");
        same.find_map(|(_, it)| it.approved.clone()).or_else(|| is_merged.then(Principal::event))
    }

    /// Closes the events that await approval for an older commit of the ref that moved.
    pub(super) fn close_outdated_events(
        &mut self,
        ctx: &ApplyContext,
        project: ProjectId,
        repository: &str,
        moved: &HeadUpdate,
    ) {
        let is_outdated = |old: &NewEvent| {
            let head =
                if old.pull > 0 { &format!("refs/pull/{}/head", old.pull) } else { &old.git_ref };
            old.repository == repository && *head == moved.head && old.commit != moved.after
        };
        let why = if moved.after.is_empty() {
            &self.messages().closed_before_approval()
        } else {
            &self.messages().superseded_by_commit()
        };
        let outdated =
            self.events_awaiting_approval(project).filter(|(_, it)| is_outdated(&it.definition));
        for number in outdated.map(|it| it.0).collect::<Vec<_>>() {
            self.close_event(ctx, (project, number), Progress::Done, why);
        }
    }

    /// Closes waiting untrusted events that duplicate `new`. After a commit is approved, its author
    /// could otherwise trigger any number of events for it.
    fn close_duplicate_events(&mut self, ctx: &ApplyContext, project: ProjectId, new: &NewEvent) {
        let is_older = |it: &Event| {
            it.progress == Progress::Waits
                && is_same_commit(&it.definition, new)
                && it.definition.activity == new.activity
        };
        let older = self.open_events_of(project).filter(|(_, it)| new.foreign && is_older(it));
        for number in older.map(|it| it.0).collect::<Vec<_>>() {
            self.close_event(
                ctx,
                (project, number),
                Progress::Done,
                &self.messages().superseded_by_event(),
            );
        }
    }

    /// If the project's event queue is full, fails the oldest event that awaits approval. That
    /// event can still be approved later.
    fn evict_event_if_full(
        &mut self,
        ctx: &ApplyContext,
        project: ProjectId,
    ) -> Result<(), Rejection> {
        let oldest = self.events_awaiting_approval(project).next().map(|it| it.0);
        if let Some(number) = oldest.filter(|_| self.open_events_of(project).count() >= OPEN_MAX) {
            self.close_event(
                ctx,
                (project, number),
                Progress::Failed,
                &self.messages().too_many_awaiting_approval(),
            );
        }
        check_capacity("pending events", self.open_events_of(project).count(), OPEN_MAX)
    }

    fn close_event(&mut self, ctx: &ApplyContext, key: EventKey, progress: Progress, why: &str) {
        let Some(old) = self.event(key).cloned() else { return };
        let mut row = Event { progress, since: ctx.now, notes: vec![why.to_owned()], ..old };
        if row.has_status {
            self.queue_event_status(ctx, key, &mut row, Some(Conclusion::Cancelled), why);
        }
        self.set_event(key, Some(row));
    }

    fn events_awaiting_approval(&self, project: ProjectId) -> impl Iterator<Item = (u64, &Event)> {
        self.open_events_of(project).filter(|(_, it)| it.progress == Progress::Asks)
    }

    /// Queues a commit status for the event as a whole, as opposed to one of its workflows.
    fn queue_event_status(
        &mut self,
        ctx: &ApplyContext,
        key: EventKey,
        row: &mut Event,
        conclusion: Option<Conclusion>,
        text: &str,
    ) {
        let new = &row.definition;
        if !row.commit.is_empty() && !new.kind.is_empty() {
            let check = (new.repository.clone(), row.commit.clone(), new.context(None));
            self.queue_status(ctx, check, key.1, About::Text { conclusion, text: text.to_owned() });
            row.has_status = true;
        }
    }

    /// Returns the event if it is ready for its next step. With `after` set, that run must be the
    /// one that fetches the event's commit, and must have ended. Otherwise the event must be
    /// waiting to be fetched.
    fn event_after(&self, key: EventKey, after: Option<RunId>) -> Result<Event, Rejection> {
        let event = self.known_event(key)?;
        let want = after.map_or(Progress::Waits, |run| Progress::Imports { run });
        let goes_on = after.and_then(|run| self.run(run)).is_some_and(|run| !run.has_ended());
        if event.progress == want && !goes_on {
            Ok(event.clone())
        } else {
            Err(Rejection::AlreadyRecorded)
        }
    }

    fn known_event(&self, key: EventKey) -> Result<&Event, Rejection> {
        self.event(key).ok_or(Rejection::EventUnknown)
    }

    fn open_events_of(&self, project: ProjectId) -> impl Iterator<Item = (u64, &Event)> {
        let keys = self.index.open_events.range((project, 0)..=(project, u64::MAX));
        keys.filter_map(|key| Some((key.1, self.event(*key)?)))
    }

    fn set_event(&mut self, key: EventKey, row: Option<Event>) {
        self.index.event(key, row.as_ref());
        self.events.set(&key, row.map(Arc::new));
    }
}

/// Whether both events have the same repository, commit and pull request (or no pull request).
fn is_same_commit(one: &NewEvent, other: &NewEvent) -> bool {
    !one.commit.is_empty()
        && (&one.repository, one.pull, &one.commit)
            == (&other.repository, other.pull, &other.commit)
}
