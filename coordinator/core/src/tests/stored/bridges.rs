//! Expected values for the stored proposals and rows of runner bridges.

use std::collections::BTreeMap;
use std::sync::Arc;

use steading_model::{Forge, Trust};

use super::proposals::{new_job, new_run, project_key};
use super::{check_row, digest, lease, principal, run as run_id, time};
use crate::testkit::corpus::{Corpus, Fill};
use crate::{
    Bridge, BridgeLabel, EphemeralRunner, ForgeJob, ForgeRunner, NewBridge, Proposal, RunnerTitle,
};

pub(super) const PROPOSALS: &[fn(&mut Fill) -> Proposal] = &[
    |f| Proposal::SetBridge { name: f.text(), bridge: Some(bridge(f)), runner: Some(runner(f)) },
    |f| Proposal::RemoveBridge { name: f.text() },
    |f| Proposal::SetBridgeSession { bridge: f.text(), label: f.text(), session: Some(bytes(f)) },
    |f| Proposal::ProvisionRunners {
        hire: Arc::new(hire(f)),
        hired: f.n(),
        count: f.small(),
        run: Arc::new(new_run(f)),
        job: Arc::new(new_job(f)),
    },
    |f| Proposal::BeginRunnerJob {
        lease: lease(f),
        job: Some(job(f)),
        title: Some(RunnerTitle { name: f.text(), link: f.text() }),
    },
    |f| Proposal::SettleRunners { runs: vec![run_id(f)] },
];

pub(super) fn check(corpus: &mut Corpus) {
    corpus.check_variants("Forge", &[|_| Forge::GitHub, |_| Forge::Forgejo, |_| Forge::Gitea]);
    check_row(corpus, Fill::text, |f| {
        let [removed] = f.flags();
        Bridge {
            definition: Arc::new(bridge(f)),
            runner: Some(runner(f)),
            provisioned: f.n(),
            sessions: BTreeMap::from([(f.text(), bytes(f))]),
            removed,
        }
    });
    check_row(corpus, run_id, hire);
}

fn bridge(f: &mut Fill) -> NewBridge {
    let [spot, foreign] = f.flags();
    NewBridge {
        forge: Forge::Gitea,
        url: f.text(),
        project: project_key(f),
        labels: BTreeMap::from([(f.text(), BridgeLabel { spot, agent_labels: vec![f.text()] })]),
        max_runners: f.small(),
        foreign,
        group: f.text(),
        app: f.text(),
        sealed: bytes(f),
        idle_ms: f.n(),
        by: principal(f),
    }
}

fn runner(f: &mut Fill) -> ForgeRunner {
    ForgeRunner { root: digest(f), version: f.text(), since: time(f) }
}

fn hire(f: &mut Fill) -> EphemeralRunner {
    let [spot, begun] = f.flags();
    let (bridge, label, registration) = (f.text(), f.text(), bytes(f));
    EphemeralRunner { bridge, label, spot, registration, job: Some(job(f)), begun }
}

fn job(f: &mut Fill) -> ForgeJob {
    let (repository, run, attempt) = (f.text(), f.n(), f.small());
    ForgeJob { repository, run, attempt, trust: Trust::Own, refs: vec![f.text()] }
}

fn bytes(f: &mut Fill) -> Vec<u8> {
    vec![f.n() as u8, f.n() as u8]
}
