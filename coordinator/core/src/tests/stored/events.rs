//! Expected values for the stored proposals and rows of forges, events, web sessions and webhooks.

use std::sync::Arc;

use steading_model::{Conclusion, Forge, ProjectId, Role};

use super::proposals::{new_job, new_run, project_key};
use super::{check_row, digest, principal, run, time};
use crate::forge::rows::Head;
use crate::testkit::corpus::{Corpus, Fill};
use crate::{
    About, Cause, Check, Delivery, DeliveryResult, Event, EventEnd, EventKey, ForgeAccount,
    HeadUpdate, NewEvent, NewRepository, PendingStatus, Progress, Proposal, Repository, Schedule,
    WebSession, Webhook, Workflow,
};

pub(super) const PROPOSALS: &[fn(&mut Fill) -> Proposal] = &[
    |f| Proposal::SetAccount { name: f.text(), account: Some(account(f)) },
    |f| Proposal::SetRepository { name: f.text(), repository: repository(f) },
    |f| Proposal::UpdateHeads {
        repository: f.text(),
        moves: vec![moved(f)],
        is_all: f.flags::<1>()[0],
    },
    |f| Proposal::AddEvent { event: event(f), request: Some(new_run(f).request) },
    |f| Proposal::ApproveEvent { event: key(f), by: principal(f) },
    |f| Proposal::ImportEvent {
        event: key(f),
        after: Some(run(f)),
        run: Arc::new(new_run(f)),
        job: Arc::new(new_job(f)),
    },
    |f| {
        let (commit, checks, notes) =
            (f.text(), vec![(f.text(), About::Run { run: run(f) })], vec![f.text()]);
        let end = Arc::new(EventEnd {
            commit,
            checks,
            notes,
            failure: f.text(),
            workflows: Some(vec![workflow(f)]),
            keeps_statuses: f.flags::<3>()[2],
        });
        Proposal::EndEvent { event: key(f), after: Some(run(f)), end }
    },
    |f| Proposal::SettleReports { reports: vec![(status(f), f.n())] },
    |f| Proposal::CreateSignInLink { link: f.text(), visit: visit(f) },
    |f| Proposal::EndWebSession { hash: f.text(), session: Some(f.text()) },
    |f| Proposal::SetWebhook {
        project: project_key(f),
        name: f.text(),
        webhook: Some(webhook(f)),
        by: principal(f),
    },
    |f| Proposal::SettleDeliveries {
        webhook: (key(f).0, f.text()),
        settled: vec![((f.n(), run(f)), Some(fate(f)))],
    },
];

pub(super) fn check(corpus: &mut Corpus) {
    corpus.check_variants(
        "Cause",
        &[
            |_| Cause::Webhook,
            |_| Cause::Poll,
            |f| Cause::Schedule { schedule: f.small(), last: time(f) },
            |_| Cause::User,
        ],
    );
    corpus.check_variants(
        "Progress",
        &[
            |_| Progress::Asks,
            |_| Progress::Waits,
            |f| Progress::Imports { run: run(f) },
            |_| Progress::Done,
            |_| Progress::Failed,
        ],
    );
    corpus.check_variants(
        "About",
        &[
            |f| About::Run { run: run(f) },
            |f| About::Text { conclusion: Some(Conclusion::Skipped), text: f.text() },
        ],
    );
    check_row(corpus, Fill::text, account);
    check_row(corpus, Fill::text, |f| Repository {
        definition: Arc::new(repository(f)),
        heads_scanned: f.flags::<2>()[1],
        workflows_event: f.n(),
    });
    check_row(
        corpus,
        |f| (f.text(), f.text()),
        |f| Head { commit: f.text(), base: f.since(21, Fill::text) },
    );
    check_row(corpus, |f| (f.text(), f.text()), workflow);
    check_row(corpus, key, |f| Event {
        definition: event(f),
        at: time(f),
        progress: Progress::Failed,
        since: time(f),
        approved: Some(principal(f)),
        imports: f.small(),
        commit: f.text(),
        runs: vec![run(f)],
        notes: vec![f.text()],
        has_status: f.flags::<2>()[1],
    });
    check_row(
        corpus,
        |f| (f.text(), f.text(), f.text()),
        |f| PendingStatus {
            event: f.n(),
            about: About::Run { run: run(f) },
            at: time(f),
            version: f.n(),
        },
    );
    check_row(corpus, run, status);
    check_row(corpus, Fill::text, visit);
    check_row(corpus, |f| (key(f).0, f.text()), webhook);
    check_row(
        corpus,
        |f| (key(f).0, f.text(), f.n()),
        |f| Delivery {
            run: run(f),
            conclusion: Conclusion::Failure,
            retries: f.small(),
            at: time(f),
            result: Some(fate(f)),
            record: f.since(9, |f| Some((f.n(), Arc::default()))),
        },
    );
}

fn key(f: &mut Fill) -> EventKey {
    (ProjectId::from_counter(f.n()), f.n())
}

fn account(f: &mut Fill) -> ForgeAccount {
    ForgeAccount {
        forge: Forge::Gitea,
        url: f.text(),
        sealed: f.text().into(),
        bot: f.text(),
        by: principal(f),
    }
}

fn repository(f: &mut Fill) -> NewRepository {
    let [hooked] = f.flags();
    NewRepository {
        project: project_key(f),
        forge: f.text(),
        id: f.n(),
        sealed: f.text().into(),
        poll_ms: f.n(),
        has_webhook: hooked,
    }
}

fn moved(f: &mut Fill) -> HeadUpdate {
    HeadUpdate { head: f.text(), before: f.text(), after: f.text(), base: f.since(21, Fill::text) }
}

fn event(f: &mut Fill) -> Arc<NewEvent> {
    let [repository, kind, activity, git_ref, commit, file, actor, title] =
        [(); 8].map(|()| f.text());
    let ([foreign], moved, pull, payload) = (f.flags(), moved(f), f.n(), digest(f));
    Arc::new(NewEvent {
        repository,
        cause: Cause::Poll,
        kind,
        activity,
        git_ref,
        commit,
        head_update: moved,
        pull,
        file,
        actor,
        title,
        foreign,
        payload,
    })
}

fn workflow(f: &mut Fill) -> Workflow {
    let ([has_fired], [file, name, inputs, problem, cron, zone]) =
        (f.flags(), [(); 6].map(|()| f.text()));
    let schedules = vec![Schedule { cron, zone, last: time(f), has_fired }];
    Workflow {
        file,
        name,
        triggers: vec![f.text()],
        labels: vec![f.text()],
        inputs,
        schedules,
        problem,
    }
}

fn status(f: &mut Fill) -> Check {
    let [given_up] = f.flags();
    Check { repository: f.text(), commit: f.text(), context: f.text(), event: f.n(), given_up }
}

fn visit(f: &mut Fill) -> WebSession {
    let [is_link] = f.flags();
    WebSession { role: Role::Client, name: f.text(), key: Some(f.hash()), is_link, until: time(f) }
}

fn webhook(f: &mut Fill) -> Webhook {
    Webhook {
        origin: f.text(),
        sealed: f.text().into(),
        on: vec![f.text()],
        refs: vec![f.text()],
        last: f.n(),
    }
}

fn fate(f: &mut Fill) -> DeliveryResult {
    DeliveryResult { delivered: f.flags::<1>()[0], answer: f.text() }
}
