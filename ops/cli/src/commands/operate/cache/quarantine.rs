//! `stead cache quarantine`: makes the farm ignore the cache entries that an agent wrote, and lists
//! the runs that may be affected.

use clap::Args;
use serde_json::json;
use steading_model::RunId;
use steading_proto::v1;
use steading_proto::v1::fleet_client::FleetClient;
use steading_workflow::job::StepResult;

use crate::args::Farm;
use crate::client::context;
use crate::client::services::Pipelines;
use crate::commands::agents;
use crate::farm_handle::FarmHandle;
use crate::progress::follow;
use crate::ui::exit::Failure;
use crate::ui::output;
use crate::ui::output::eprintln_wrapped;
use crate::ui::text::{clean, count, date, row, since_ms};

/// Number of runs per list request.
const PAGE_SIZE: u32 = 1_000;

#[derive(Args, Debug)]
pub struct Quarantine {
    /// Agent name; the agent does not have to be registered any more
    ///
    /// If the agent is already quarantined and you pass neither --since nor --lift, the command
    /// only lists the affected jobs and artifacts.
    #[arg(long, value_name = "NAME")]
    agent: Option<String>,
    /// Quarantine the cache entries that the agent wrote after this time: a duration ago (90m, 12h,
    /// 7d), a UTC time (2026-11-21, "2026-11-21 06:31:27") or an RFC 3339 timestamp
    #[arg(long, value_name = "TIME", requires = "agent", value_parser = since_ms)]
    since: Option<u64>,
    /// Lift the quarantine and trust the agent's cache entries again
    #[arg(long, requires = "agent", conflicts_with = "since")]
    lift: bool,
    /// Print one JSON object per line
    #[arg(long)]
    json: bool,
    #[command(flatten)]
    farm: Farm,
}

/// A run with a job that ran on the quarantined agent or may have used that agent's cache entries.
struct AffectedRun {
    run: v1::Run,
    /// The name of each affected job, and the reason why the job is affected.
    jobs: Vec<(String, String)>,
    /// All artifacts of the run, because later jobs may have used the output of an affected job.
    artifacts: Vec<String>,
}

/// Sets, lifts or lists quarantines.
///
/// # Errors
///
/// [`Failure`] if the farm is unreachable or rejects the request.
pub(crate) async fn run(args: &Quarantine) -> Result<(), Failure> {
    let farm = FarmHandle::from(context::require(&args.farm)?);
    let coordinators = &farm.coordinators;
    if let Some(agent) = args.agent.clone().filter(|_| args.lift || args.since.is_some()) {
        let request = v1::SetQuarantineRequest { agent, since_ms: args.since };
        coordinators.request("set the quarantine", &request, FleetClient::set_quarantine).await?;
    }
    let request = v1::ListQuarantinesRequest {};
    let all = coordinators.request("list quarantines", &request, FleetClient::list_quarantines);
    let all = all.await?.quarantines;
    match args.agent.clone() {
        None => list(&all, args.json),
        Some(agent) if args.lift && args.json => {
            output::line(serde_json::json!({ "agent": agent, "lifted": true }))
        }
        Some(agent) if args.lift => {
            output::line(format_args!("lifted the quarantine of agent `{}`", clean(&agent)))
        }
        Some(agent) => {
            let its = all.iter().find(|it| it.agent == agent).ok_or_else(|| {
                Failure::usage(format!(
                    "agent `{agent}` is not quarantined\n  \
                     hint: pass --since TIME to quarantine the agent"
                ))
            })?;
            if !args.json {
                let (agent, since) = (clean(&agent), date(its.since_ms));
                output::line(format_args!(
                    "ignoring cache entries that agent `{agent}` wrote since {since} UTC"
                ))?;
                eprintln_wrapped!(
                    "note: the agent still receives jobs and their secrets; if it is compromised, \
                     run `stead agent remove {agent}` and rotate the secrets of the runs below"
                );
            }
            if agents::all(&farm.coordinators).await?.0.iter().all(|it| it.name != agent) {
                eprintln_wrapped!(
                    "warning: no agent named `{}` is registered; `stead agents` lists the agents",
                    clean(&agent)
                );
            }
            print_affected_runs(&affected(&farm, its).await?, args.json)
        }
    }
}

fn list(all: &[v1::Quarantine], json: bool) -> Result<(), Failure> {
    if json {
        return all.iter().try_for_each(|v1::Quarantine { agent, since_ms, by, at_ms }| {
            output::line(json!({"agent": agent, "since_ms": since_ms, "by": by, "at_ms": at_ms}))
        });
    }
    let mut rows = vec![row(["AGENT", "SINCE", "BY", "AT"])];
    rows.extend(all.iter().map(|it| row([&it.agent, &date(it.since_ms), &it.by, &date(it.at_ms)])));
    output::table(&rows, &[], "no quarantined agents")
}

fn print_affected_runs(affected: &[AffectedRun], json: bool) -> Result<(), Failure> {
    if json {
        return affected.iter().try_for_each(|AffectedRun { run, jobs, artifacts }| {
            let jobs: Vec<_> =
                jobs.iter().map(|(job, why)| json!({"job": job, "why": why})).collect();
            let (id, project) = (RunId::from_counter(run.run_id).to_string(), &run.project);
            output::line(
                json!({"run": id, "project": project, "jobs": jobs, "artifacts": artifacts}),
            )
        });
    }
    output::line(format_args!(
        "{} may be affected (only retained runs were checked)",
        count(affected.len() as u64, "run")
    ))?;
    for AffectedRun { run, jobs, artifacts } in affected {
        output::line(format_args!(
            "{} in project {}",
            RunId::from_counter(run.run_id),
            clean(&run.project)
        ))?;
        for (job, why) in jobs {
            output::line(format_args!("  job {}: {}", clean(job), clean(why)))?;
        }
        for artifact in artifacts {
            output::line(format_args!("  artifact {}", clean(artifact)))?;
        }
    }
    Ok(())
}

/// Finds the affected runs, newest first. Skips runs that finished before the quarantine period
/// began.
async fn affected(farm: &FarmHandle, of: &v1::Quarantine) -> Result<Vec<AffectedRun>, Failure> {
    let (mut affected, mut page_token) = (Vec::new(), String::new());
    let is_later = |finished_ms: u64| finished_ms == 0 || finished_ms >= of.since_ms;
    loop {
        let request =
            v1::ListRunsRequest { page_size: PAGE_SIZE, page_token, ..Default::default() };
        let page = farm.request("list the runs", &request, Pipelines::list_runs).await?;
        for run in page.runs.iter().filter(|run| is_later(run.finished_ms)) {
            let id = RunId::from_counter(run.run_id);
            let run = match farm.run(id).await {
                // Retention has deleted the run since it was listed.
                Err(Failure::Usage(_)) => continue,
                run => run?,
            };
            let mut jobs = Vec::new();
            for job in run.jobs.iter().filter(|job| is_later(job.finished_ms)) {
                jobs.extend(
                    affected_reason(farm, &run, job, of).await.map(|why| (job.name.clone(), why)),
                );
            }
            if !jobs.is_empty() {
                let artifacts = follow::list_artifacts(&farm.coordinators, id).await?.artifacts;
                let artifacts = artifacts.into_iter().map(|artifact| artifact.name).collect();
                affected.push(AffectedRun { run, jobs, artifacts });
            }
        }
        page_token = page.next_page_token;
        if page_token.is_empty() {
            return Ok(affected);
        }
    }
}

/// Returns the reason why the job's last attempt is affected by the quarantine, if it is affected.
async fn affected_reason(
    farm: &FarmHandle,
    run: &v1::Run,
    job: &v1::Job,
    of: &v1::Quarantine,
) -> Option<String> {
    if job.agent == of.agent {
        return Some(format!("ran on `{}`", of.agent));
    }
    if job.steps_cached == 0 && !job.steps.iter().any(|step| step.cached) {
        return None;
    }
    let unknown = || Some("had cache hits from an unknown agent".to_owned());
    let Some(result) = farm.result(run, job).await else { return unknown() };
    let writer = format!("agent/{}", of.agent);
    let is_its = |step: &&StepResult| {
        step.hit.as_ref().is_some_and(|hit| hit.writer == writer && hit.written_ms >= of.since_ms)
    };
    match result.steps.iter().find(is_its) {
        Some(step) => Some(format!("step `{}` used a result cached by this agent", step.name)),
        // A job result from 0.1.0 does not record which agent wrote a cache entry.
        None if result.steps.iter().any(|step| step.cached && step.hit.is_none()) => unknown(),
        None => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn since_accepts_dates_rfc3339_times_and_durations() {
        for (text, want) in [
            ("2026-11-21 06:31:27", "2026-11-21 06:31:27"),
            ("2026-11-21T08:31:27+02:00", "2026-11-21 06:31:27"),
            ("2026-11-21", "2026-11-21 00:00:00"),
            ("99999d", "1970-01-01 00:00:00"),
        ] {
            assert_eq!(date(since_ms(text).unwrap()), want);
        }
        assert!(["yesterday", "", "1969-01-01"].iter().all(|text| since_ms(text).is_err()));
    }
}
