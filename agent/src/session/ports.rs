//! Jobs whose steps name a port of this machine take turns at it.
//!
//! They share the loopback. Of two that say `npm start & curl localhost:3000`, the second one's server ends with an error
//! that nobody sees, and the job passes against the server of the first.

use std::collections::BTreeSet;

use steading_base::{blocking, now_ms};
use steading_model::Conclusion;
use steading_model::limits::STAGES_FROM;
use steading_pipeline::job::{JobSpec, StepKind};
use steading_proto::v1;

use super::Agent;
use super::contained::stage_of;
use super::held::Held;
use super::job::Job;
use crate::containers::Turn;
use crate::logs::JobLogs;
use crate::runner::JobEnd;
use crate::sandbox::listening::listening_of;

/// What stands before a port.
const HOSTS: [&str; 4] = ["localhost:", "127.0.0.1:", "0.0.0.0:", "[::1]:"];

/// Servers that are started without a word of their port. That of X stands for the screen that all take, `:99`.
const SERVERS: [(&str, u16); 5] =
    [("redis-server", 6379), ("pg_ctl", 5432), ("mysqld", 3306), ("mongod", 27017), ("Xvfb", 6099)];

/// Most ports that a job takes its turn at.
const PORTS_MAX: usize = 16;

/// Waits until the job has them, which takes nothing of its time: each job before it has a limit of its own. A job
/// with containers takes its turn with these, for who has some ports must wait for no others.
pub(super) async fn take_turn(
    (agent, held): (&Agent, &Held),
    job: &mut Job,
    logs: &JobLogs,
) -> Result<Option<Turn>, Box<JobEnd>> {
    let mut ports = named(&job.spec);
    if ports.is_empty() || job.spec.container.is_some() || !job.spec.services.is_empty() {
        return Ok(None);
    }
    let mut waiting = None;
    let mut wait = |port: u16, _: &str| {
        waiting.get_or_insert_with(|| {
            // Its name may be of another project.
            logs.append(
                STAGES_FROM,
                format!("another job on this machine uses port {port}\n").as_bytes(),
            );
            let step = v1::StepProgress {
                index: STAGES_FROM,
                name: format!("Wait for port {port}"),
                status: v1::step_progress::Status::Running.into(),
                started_ms: now_ms(),
                ..v1::StepProgress::default()
            };
            agent.tell_step(held, step.clone());
            step
        });
    };
    let take = async {
        loop {
            let turn =
                agent.containers.turns().take(ports.clone(), &job.spec.name, &mut wait).await;
            // Who listens there now is none of those jobs: the machine's own server, which all may ask at once.
            let served = blocking(|| listening_of(std::process::id().into())).await;
            let (served, named) = (served.ok().flatten().unwrap_or_default(), ports.len());
            ports.retain(|port| !served.contains(port));
            if ports.len() == named || ports.is_empty() {
                return Some(turn).filter(|_| !ports.is_empty());
            }
        }
    };
    let (turn, conclusion) = tokio::select! {
        biased;
        turn = take => (turn, Conclusion::Success),
        () = held.signals.stop.cancelled() => (None, Conclusion::Cancelled),
        () = held.signals.cancel.cancelled() => (None, Conclusion::Cancelled),
    };
    let mut end = JobEnd { conclusion, lost: held.refused.is_cancelled(), ..JobEnd::empty() };
    if let Some(step) = waiting {
        let stage = stage_of(&step.name, &end, step.started_ms);
        let (status, finished_ms) = (v1::step_progress::Status::Done.into(), stage.finished_ms);
        let conclusion = v1::Conclusion::from(conclusion).into();
        agent.tell_step(held, v1::StepProgress { status, conclusion, finished_ms, ..step });
        job.before.stage = Some(stage);
    }
    if conclusion == Conclusion::Success {
        return Ok(turn);
    }
    end.result.steps.extend(job.before.stage.take());
    Err(Box::new(end))
}

/// In scripts, and in what actions are given. Not in variables: a workflow gives its own to jobs that have no use for them.
/// A cached step has a loopback of its own.
fn named(spec: &JobSpec) -> Vec<u16> {
    let texts =
        spec.steps.iter().filter(|step| step.cache.is_none()).flat_map(|step| match &step.kind {
            StepKind::Run { script, .. } => vec![&script.value],
            StepKind::Uses { with, .. } => with.iter().map(|(_, text)| &text.value).collect(),
            StepKind::Wait { .. } | StepKind::Cancel { .. } => Vec::new(),
        });
    BTreeSet::from_iter(texts.flat_map(|text| ports_in(text))).into_iter().take(PORTS_MAX).collect()
}

fn ports_in(text: &str) -> impl Iterator<Item = u16> {
    let lines = text.lines().filter(|line| !line.trim_start().starts_with('#'));
    lines.flat_map(|line| {
        let behind = HOSTS.iter().flat_map(move |host| line.split(host).skip(1));
        let numbers = behind.filter_map(|rest| {
            let end = rest.find(|c: char| !c.is_ascii_digit()).unwrap_or(rest.len());
            // `80${{ matrix.n }}` is no 80.
            rest[..end].parse().ok().filter(|port| *port > 0 && !rest[end..].starts_with('$'))
        });
        let says = move |name: &str| {
            line.split(|c: char| c.is_whitespace() || "/;&|(".contains(c)).any(|word| word == name)
        };
        numbers.chain(SERVERS.iter().filter(move |(name, _)| says(name)).map(|(_, port)| *port))
    })
}

#[cfg(test)]
mod tests {
    #[test]
    fn ports_are_those_that_a_script_says_by_number_or_by_their_server() {
        for (script, want) in [
            ("curl http://localhost:3000/up 127.0.0.1:80", &[3000, 80][..]),
            ("/usr/bin/redis-server --daemonize yes", &[6379]),
            (
                "# see localhost:3000\ncurl localhost:${{ matrix.port }} localhost:80$N localhost:99999",
                &[],
            ),
            ("serve 127.0.0.1:0; cat mongod.log", &[]),
        ] {
            assert_eq!(Vec::from_iter(super::ports_in(script)), want, "{script}");
        }
    }
}
