//! Tests of repository events (deduplication, approval and import), commit statuses and sign-in
//! links.

use std::sync::Arc;

use steading_model::{Conclusion, Digest, Forge, Principal, ProjectId, Role, RunId, Timestamp};

use crate::testkit::Stage;
use crate::{
    About, Cause, Check, Effect, EventEnd, ForgeAccount, HeadUpdate, NewEvent, NewJob,
    NewRepository, NewRun, Progress, Proposal, Rejection, Request, Schedule, WebSession, Workflow,
};

const NOW: Timestamp = Timestamp::from_ms(1_000_000);
const WEB: ProjectId = ProjectId::from_counter(1);
const NOTHING: Digest = Digest { hash: [0; 32], size: 0 };

#[test]
fn webhooks_and_polls_in_any_order_yield_one_event_per_push() {
    for (reports, want) in [
        ("hook a-b, hook a-b", "b"),
        ("hook a-b, poll a-b", "b"),
        ("poll a-b, hook a-b", "b"),
        // The poll queried the forge before the second push.
        ("hook a-b, hook b-c, poll a-b", "b c"),
        ("hook b-c, hook a-b, poll b-c", "c (b)"),
        ("poll a-b, hook b-c, hook a-b", "b c (b)"),
        // A force push moves the branch back, and another push moves it forward again.
        ("hook a-b, hook b-a, again a-b", "b a b"),
    ] {
        let mut stage = stage();
        for (who, moved) in reports.split(", ").map(|it| it.split_once(' ').unwrap()) {
            let request =
                (who != "poll").then(|| request(&format!("{who}-{moved}"), Principal::event()));
            let event = NewEvent {
                cause: if who == "poll" { Cause::Poll } else { Cause::Webhook },
                ..push(moved)
            };
            let added = stage.apply(NOW, Proposal::AddEvent { event: event.into(), request });
            assert!(matches!(added, Ok(_) | Err(Rejection::AlreadyRecorded)), "{added:?}");
        }
        let events = stage.state.events_of(WEB).map(|(_, it)| {
            if it.is_open() { it.commit.clone() } else { format!("({})", it.commit) }
        });
        assert_eq!(events.collect::<Vec<_>>().join(" "), want, "{reports}");
    }
}

#[test]
fn approval_covers_one_commit_and_fork_events_evict_only_fork_events() {
    let mut stage = stage();
    add(&mut stage, pull(1, "x")).unwrap();
    let again = |activity: &str| NewEvent {
        head_update: HeadUpdate::default(),
        activity: activity.into(),
        ..pull(1, "x")
    };
    add(&mut stage, again("labeled")).unwrap();
    assert_eq!(import(&mut stage, 1, None), Err(Rejection::AlreadyRecorded));
    stage.execute("0s grant * * none");
    assert_eq!(approve(&mut stage, 1, "eve"), Err(Rejection::RightLost));
    approve(&mut stage, 1, "admin:root").unwrap();
    // The approved commit needs no new approval. The same commit in another pull request needs one,
    // and so does the next commit.
    for event in [again("edited"), pull(2, "x"), pull(1, "y")] {
        add(&mut stage, event).unwrap();
    }
    assert_eq!(progress(&stage), "Waits Waits Waits Failed Asks");
    add(&mut stage, push("a-b")).unwrap();
    assert_eq!(progress(&stage), "Waits Waits Waits Failed Failed Waits");
    assert!(matches!(add(&mut stage, push("b-c")), Err(Rejection::Full { .. })));
    assert_eq!(stage.state.head("o/web", "refs/heads/main"), "b", "a poll finds it again");
    add(&mut stage, again("edited")).unwrap();
    assert_eq!(
        progress(&stage),
        "Waits Waits Done Failed Failed Waits Waits",
        "it takes no more room"
    );
}

#[test]
fn forks_cannot_mark_trusted_commits_and_later_events_fix_failed_statuses() {
    let mut stage = stage();
    let pending =
        |stage: &Stage| Vec::from_iter(stage.state.reports("o/web").map(|it| it.1.about.clone()));
    let again = || NewEvent { head_update: HeadUpdate::default(), ..push("a-b") };
    add(&mut stage, push("a-b")).unwrap();
    for event in [pull(1, "b"), pull(1, "")] {
        add(&mut stage, event).unwrap();
    }
    assert_eq!(pending(&stage), []);
    end(&mut stage, 1, None, EventEnd { failure: "no".into(), ..EventEnd::default() }).unwrap();
    add(&mut stage, again()).unwrap();
    let moved = vec![push("b-c").head_update];
    stage
        .apply(
            NOW,
            Proposal::UpdateHeads { repository: "o/web".into(), moves: moved, is_all: false },
        )
        .unwrap();
    assert_eq!(
        approve(&mut stage, 1, "admin:root"),
        Err(Rejection::EventEnded),
        "its branch has moved on"
    );
    end(&mut stage, 4, None, EventEnd::default()).unwrap();
    assert!(matches!(
        pending(&stage)[..],
        [About::Text { conclusion: Some(Conclusion::Success), .. }]
    ));

    add(&mut stage, again()).unwrap();
    let waits =
        |stage: &Stage| stage.state.open_events().any(|it| it.1.progress == Progress::Waits);
    assert!(waits(&stage));
    stage
        .apply(NOW, Proposal::RestoreCluster { cluster_id: "next".into(), held: true, age_ms: 0 })
        .unwrap();
    assert!(!waits(&stage), "what waited may have run since");
    add(&mut stage, again()).unwrap();
    assert!(
        stage.state.events_of(WEB).next_back().unwrap().0 > crate::RUNS_GAP,
        "no number means two events"
    );
}

#[test]
fn duplicate_imports_duplicate_firings_and_outdated_schedules_are_ignored() {
    let mut stage = stage();
    for moved in ["a-b", "b-c"] {
        add(&mut stage, push(moved)).unwrap();
    }
    let run = import(&mut stage, 1, None).unwrap();
    assert_eq!(
        [import(&mut stage, 1, None), import(&mut stage, 1, Some(run))],
        [Err(Rejection::AlreadyRecorded), Err(Rejection::AlreadyRecorded)]
    );
    let listed = |cron: &str| {
        let schedules = vec![Schedule { cron: cron.into(), ..Schedule::default() }];
        EventEnd {
            workflows: Some(vec![Workflow { file: "f".into(), schedules, ..Workflow::default() }]),
            ..EventEnd::default()
        }
    };
    end(&mut stage, 2, None, listed("newer")).unwrap();
    cancel(&mut stage, run);
    end(&mut stage, 1, Some(run), listed("older")).unwrap();
    assert_eq!(stage.state.workflows("o/web").next().unwrap().schedules[0].cron, "newer");

    let event = Arc::new(NewEvent {
        cause: Cause::Schedule { schedule: 0, last: NOW },
        file: "f".into(),
        head_update: HeadUpdate::default(),
        ..push("a-b")
    });
    let mut fire = || {
        stage
            .apply(
                NOW.plus_ms(60_000),
                Proposal::AddEvent { event: Arc::clone(&event), request: None },
            )
            .map(drop)
    };
    assert_eq!([fire(), fire()], [Ok(()), Err(Rejection::AlreadyRecorded)]);
}

#[test]
fn status_stays_pending_until_delivered_across_retry_and_run_removal() {
    let (mut stage, run) = (stage(), RunId::from_counter(1));
    add(&mut stage, push("a-b")).unwrap();
    end(
        &mut stage,
        1,
        None,
        EventEnd { checks: vec![("w/ci.yml".into(), About::Run { run })], ..EventEnd::default() },
    )
    .unwrap();
    let pending = |stage: &Stage| stage.state.reports("o/web").next().map(|(_, it)| it.clone());
    let (check, first) =
        (stage.state.check_of(run).unwrap().clone(), pending(&stage).unwrap().version);
    assert_eq!(check.context, "steading/ci.yml (push)");
    let settle = |stage: &mut Stage, version, given_up| {
        stage
            .apply(
                NOW,
                Proposal::SettleReports {
                    reports: vec![(Check { given_up, ..check.clone() }, version)],
                },
            )
            .unwrap();
        pending(stage).is_none()
    };
    assert!(!settle(&mut stage, first, false), "its run goes on");
    cancel(&mut stage, run);
    assert!(settle(&mut stage, first, true) && stage.state.check_of(run).unwrap().given_up);

    let revision = stage.state.run(run).unwrap().revision;
    stage
        .apply(
            NOW,
            Proposal::RetryRun {
                run,
                request: request("again", Principal::farm()),
                revision,
                again: Vec::new(),
                concurrency: None,
            },
        )
        .unwrap();
    cancel(&mut stage, run);
    let revision = stage.state.run(run).unwrap().revision;
    stage.execute(&format!("0s extend run-1 r={revision}"));
    assert!(!settle(&mut stage, first, false), "that was the end before");
    stage.apply(NOW, Proposal::RetireRuns { runs: vec![run] }).unwrap();
    assert_eq!(
        pending(&stage).unwrap().about,
        About::Text {
            conclusion: Some(Conclusion::Cancelled),
            text: "run-1 was deleted by retention".into()
        }
    );
}

#[test]
fn only_recent_events_are_kept_and_project_removal_deletes_them() {
    let mut stage = stage();
    add(&mut stage, pull(1, "x")).unwrap();
    for number in 2..=12 {
        add(&mut stage, NewEvent { head_update: HeadUpdate::default(), ..push("a-b") }).unwrap();
        end(&mut stage, number, None, EventEnd { failure: "no".into(), ..EventEnd::default() })
            .unwrap();
    }
    assert_eq!(
        stage.state.events_of(WEB).map(|it| it.0).collect::<Vec<_>>(),
        [1, 6, 7, 8, 9, 10, 11, 12]
    );
    let project = stage.state.repository("o/web").unwrap().definition.project.clone();
    stage.apply(NOW, Proposal::RemoveProject { project }).unwrap();
    let state = &stage.state;
    assert_eq!(
        state.events.len() + state.heads.len() + state.reports.len() + state.repositories.len(),
        0
    );
}

#[test]
fn sign_in_link_works_once_and_a_restore_ends_sessions() {
    let mut stage = stage();
    let visit = WebSession {
        role: Role::Admin,
        name: "local".into(),
        key: None,
        is_link: false,
        until: Timestamp::from_ms(u64::MAX),
    };
    for link in ["one", "two"] {
        stage
            .apply(NOW, Proposal::CreateSignInLink { link: link.into(), visit: visit.clone() })
            .unwrap();
    }
    let mut enter = |link: &str, session: &str, ms| {
        stage
            .apply(
                NOW.plus_ms(ms),
                Proposal::EndWebSession { hash: link.into(), session: Some(session.into()) },
            )
            .is_ok()
    };
    assert_eq!(
        [
            enter("one", "s", 0),
            enter("one", "s", 1),
            enter("one", "t", 2),
            enter("s", "t", 3),
            enter("two", "t", 300_000)
        ],
        [true, true, false, false, false]
    );
    assert_eq!(
        [43_199_999, 43_200_000].map(|ms| stage.state.web_session("s", NOW.plus_ms(ms)).is_some()),
        [true, false]
    );
    stage
        .apply(NOW, Proposal::RestoreCluster { cluster_id: "c".into(), held: true, age_ms: 0 })
        .unwrap();
    assert!(stage.state.web_session("s", NOW).is_none());
}

#[test]
fn forge_owners_are_those_of_the_projects_own_repositories() {
    let state = stage().state;
    assert_eq!(state.forge_owner_urls(WEB), ["https://forge/o"]);
    assert!(state.forge_owner_urls(ProjectId::from_counter(2)).is_empty());
}

/// A farm with one run, whose project has the repository `o/web` with `main` at commit `a`.
fn stage() -> Stage {
    let mut stage = Stage::default();
    stage.execute("0s admit R1 model");
    let (by, project) = (Principal::farm(), stage.state.projects().next().unwrap().key());
    let account = Some(ForgeAccount {
        forge: Forge::Gitea,
        url: "https://forge".into(),
        sealed: vec![1],
        bot: String::new(),
        by,
    });
    let repository = NewRepository {
        project,
        forge: "f".into(),
        id: 7,
        sealed: vec![1],
        poll_ms: 1,
        has_webhook: true,
    };
    for proposal in [
        Proposal::SetAccount { name: "f".into(), account },
        Proposal::SetRepository { name: "o/web".into(), repository },
        Proposal::UpdateHeads {
            repository: "o/web".into(),
            moves: vec![push("-a").head_update],
            is_all: true,
        },
    ] {
        stage.apply(NOW, proposal).unwrap();
    }
    stage
}

/// A push to `main`, written as `BEFORE-AFTER`.
fn push(moved: &str) -> NewEvent {
    let (before, after) = moved.split_once('-').unwrap();
    let [activity, file, actor, title] = Default::default();
    let moved = HeadUpdate::new("refs/heads/main", before, after);
    let (repository, kind, git_ref, commit) =
        ("o/web".into(), "push".into(), moved.head.clone(), after.into());
    NewEvent {
        repository,
        cause: Cause::Webhook,
        kind,
        activity,
        git_ref,
        commit,
        head_update: moved,
        pull: 0,
        file,
        actor,
        title,
        foreign: false,
        payload: NOTHING,
    }
}

/// A pull request event from a fork.
fn pull(pull: u64, commit: &str) -> NewEvent {
    let moved = HeadUpdate::new(&format!("refs/pull/{pull}/head"), "", commit);
    NewEvent {
        kind: "pull_request".into(),
        git_ref: moved.head.clone(),
        head_update: moved,
        pull,
        foreign: true,
        ..push(&format!("-{commit}"))
    }
}

fn request(id: &str, principal: Principal) -> Request {
    Request { project: "p".parse().unwrap(), principal, id: id.parse().unwrap(), body: NOTHING }
}

fn add(stage: &mut Stage, event: NewEvent) -> Result<(), Rejection> {
    stage.apply(NOW, Proposal::AddEvent { event: event.into(), request: None }).map(drop)
}

fn approve(stage: &mut Stage, number: u64, by: &str) -> Result<(), Rejection> {
    stage
        .apply(NOW, Proposal::ApproveEvent { event: (WEB, number), by: by.parse().unwrap() })
        .map(drop)
}

fn import(stage: &mut Stage, number: u64, after: Option<RunId>) -> Result<RunId, Rejection> {
    let run = NewRun {
        request: request("import", Principal::event()),
        ..NewRun::clone(&stage.state.run(RunId::from_counter(1)).unwrap().definition)
    };
    let effects = stage.apply(
        NOW,
        Proposal::ImportEvent {
            event: (WEB, number),
            after,
            run: run.into(),
            job: NewJob::standalone("import", NOTHING).into(),
        },
    )?;
    let Effect::Admitted { run, .. } = effects[0] else { panic!("{effects:?}") };
    assert_eq!(stage.state.event((WEB, number)).unwrap().progress, Progress::Imports { run });
    Ok(run)
}

fn end(
    stage: &mut Stage,
    number: u64,
    after: Option<RunId>,
    end: EventEnd,
) -> Result<(), Rejection> {
    stage.apply(NOW, Proposal::EndEvent { event: (WEB, number), after, end: end.into() }).map(drop)
}

fn cancel(stage: &mut Stage, run: RunId) {
    let request = request(&format!("cancel-{}", stage.state.version()), Principal::farm());
    stage.apply(NOW, Proposal::CancelRun { run, request, reason: String::new() }).unwrap();
}

fn progress(stage: &Stage) -> String {
    stage
        .state
        .events_of(WEB)
        .map(|(_, it)| format!("{:?}", it.progress))
        .collect::<Vec<_>>()
        .join(" ")
}
