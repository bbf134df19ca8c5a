//! Measures leader failover in a cluster of three coordinators with running jobs.
//!
//! A run is submitted just after the leader's process is killed, and its duration is compared with
//! the same run on a healthy farm.

use std::fs;
use std::path::Path;
use std::process::{Command, Output};
use std::time::{Duration, Instant};

use anyhow::Context as _;
use serde_json::json;

use crate::report;
use crate::submit_latency::{Process, process};

const KILLS: usize = 50;
const RUNNING_JOBS: usize = 50;

const RUNS: usize = 20;
const STEPS: usize = 50;
const HALFWAY_TIMEOUT: Duration = Duration::from_secs(600);

/// Timeout for the cluster to reach an expected status.
const RECOVERY_TIMEOUT: Duration = Duration::from_secs(30);

struct Farm<'a> {
    stead: &'a Path,
    scratch: &'a Path,
    /// Directory for Unix sockets. Socket paths are limited to 108 bytes, and the scratch
    /// directory's path may be longer.
    sockets: tempfile::TempDir,
    coordinators: Vec<Option<Process>>,
}

pub(crate) fn measure(stead: &Path, scratch: &Path) -> anyhow::Result<()> {
    let mut farm = Farm::of_three(stead, scratch)?;
    let (all, slots) = (farm.all(), (RUNNING_JOBS + 10).to_string());
    let words = ["agent", "--user", "self", "--coordinator", &all, "--slots", &slots];
    let _agent = process(stead, &words, scratch, "agent")?;
    let legs: Vec<String> = (0..RUNNING_JOBS).map(|leg| leg.to_string()).collect();
    let matrix = format!("strategy: {{matrix: {{leg: [{}]}}}}\n    ", legs.join(", "));
    farm.write("long.yml", &matrix, "sleep 100000")?;
    farm.write("quick.yml", "", "'true'")?;
    farm.stead(&["submit", "long.yml", "--source=."])?;
    let (mut well, mut killed) = (Vec::new(), Vec::new());
    for _ in 0..KILLS {
        well.push(farm.time_quick_run()?);
        let leader = farm.leader()?;
        farm.coordinators[leader] = None;
        killed.push(farm.time_quick_run()?);
        farm.start(leader)?;
        // Wait until the restarted coordinator has caught up. It does not vote until it has
        // contacted both peers, so killing a peer earlier would lose the quorum.
        let is_level = |line: &&str| line.split_whitespace().nth(3) == Some("0");
        farm.wait(|status| status.lines().filter(is_level).count() == 2)?;
    }
    report::print(
        "leader_killed",
        &json!({
            "kills": KILLS,
            "running_jobs": RUNNING_JOBS,
            "well_p50_ms": report::ms(report::percentile(&mut well, 0.5)),
            "killed_p50_ms": report::ms(report::percentile(&mut killed, 0.5)),
            "killed_max_ms": report::ms(report::percentile(&mut killed, 1.0)),
            "budget_killed_p50_ms": 200,
        }),
    );
    Ok(())
}

/// Counts how often cached steps execute during a leader failover. Twenty concurrent runs on ten
/// agents need the same fifty steps, and the leader is killed halfway through.
pub(crate) fn step_deduplication(stead: &Path, scratch: &Path) -> anyhow::Result<()> {
    let scratch = tempfile::tempdir_in(scratch)?;
    let mut farm = Farm::of_three(stead, scratch.path())?;
    let step = |number| {
        let cache = format!("{{cache: {{inputs: [none], outputs: [out{number}]}}}}");
        format!(
            "      - run: echo made {number} $RANDOM$RANDOM$RANDOM | tee out{number}\n        x-steading: {cache}\n"
        )
    };
    let steps: String = (0..STEPS).map(step).collect();
    let pipeline =
        format!("on: push\njobs:\n  a:\n    runs-on: ubuntu-latest\n    steps:\n{steps}");
    fs::write(scratch.path().join("project/ci.yml"), pipeline)?;
    (0..RUNS).try_for_each(|_| farm.stead(&["submit", "ci.yml", "--source=."]).map(drop))?;
    let (all, began) = (farm.all(), Instant::now());
    let agent = |number| {
        let name = format!("a{number}");
        let words =
            ["agent", "--user", "self", "--coordinator", &all, "--slots", "2", "--name", &name];
        process(stead, &words, scratch.path(), &name)
    };
    let _agents = (0..RUNS / 2).map(agent).collect::<anyhow::Result<Vec<_>>>()?;
    let made = |farm: &Farm<'_>, run: usize| {
        let log = String::from_utf8(farm.stead(&["logs", &run.to_string()])?.stdout)?;
        anyhow::Ok(
            log.lines().filter(|it| it.starts_with("made ")).map(str::to_owned).collect::<Vec<_>>(),
        )
    };
    while made(&farm, 1)?.len() < STEPS / 2 {
        anyhow::ensure!(began.elapsed() < HALFWAY_TIMEOUT, "the first run does not come half way");
        std::thread::park_timeout(Duration::from_millis(200));
    }
    let (leader, killed_at) = (farm.leader()?, made(&farm, 1)?.len());
    farm.coordinators[leader] = None;
    let (mut executed, mut hits, mut outputs) = (0, 0, std::collections::BTreeSet::new());
    for run in 1..=RUNS {
        let summary = farm.stead(&["watch", &run.to_string(), "--json"])?.stdout;
        let summary: serde_json::Value = serde_json::from_slice(&summary)?;
        let count = |what: &str| summary["cacheable"][what].as_u64().context("a count");
        (executed, hits) = (executed + count("executed")?, hits + count("hit")?);
        outputs.extend(made(&farm, run)?);
    }
    report::print(
        "each_step_once",
        &json!({
            "agents": RUNS / 2, "runs": RUNS, "steps": STEPS, "leader_killed_by_step": killed_at,
            "executed": executed, "hits": hits, "different_outputs": outputs.len(),
            "ms": report::ms(began.elapsed()),
        }),
    );
    Ok(())
}

impl<'a> Farm<'a> {
    fn of_three(stead: &'a Path, scratch: &'a Path) -> anyhow::Result<Self> {
        let sockets = tempfile::tempdir()?;
        let mut farm = Farm { stead, scratch, sockets, coordinators: vec![None, None, None] };
        for number in 0..farm.coordinators.len() {
            farm.start(number)?;
            farm.wait(|status| status.matches("unix:").count() == number + 1)?;
        }
        farm.wait(|status| {
            status.matches(" voter ").count() == 2 && !status.contains("being changed")
        })?;
        Ok(farm)
    }

    fn endpoint(&self, number: usize) -> String {
        format!("unix:{}/{number}", self.sockets.path().display())
    }

    fn all(&self) -> String {
        (0..self.coordinators.len()).map(|it| self.endpoint(it)).collect::<Vec<_>>().join(",")
    }

    fn start(&mut self, number: usize) -> anyhow::Result<()> {
        let (name, own, first) =
            (format!("coordinator-{number}"), self.endpoint(number), self.endpoint(0));
        let store = self.scratch.join("store").display().to_string();
        let mut words = vec!["coordinator", "--listen", &own, "--object-store", &store];
        if number > 0 && !self.scratch.join(&name).exists() {
            words.extend(["--join", &first]);
        }
        self.coordinators[number] = Some(process(self.stead, &words, self.scratch, &name)?);
        Ok(())
    }

    fn write(&self, file: &str, more: &str, script: &str) -> anyhow::Result<()> {
        let job = format!("runs-on: ubuntu-latest\n    {more}steps: [{{run: {script}}}]\n");
        fs::create_dir_all(self.scratch.join("project"))?;
        fs::write(
            self.scratch.join("project").join(file),
            format!("on: push\njobs:\n  a:\n    {job}"),
        )?;
        Ok(())
    }

    fn stead(&self, words: &[&str]) -> anyhow::Result<Output> {
        let mut stead = Command::new(self.stead);
        stead.args(words).env("STEADING_COORDINATOR", self.all());
        Ok(stead.current_dir(self.scratch.join("project")).output()?)
    }

    fn time_quick_run(&self) -> anyhow::Result<Duration> {
        let begun = Instant::now();
        let output = self.stead(&["submit", "quick.yml", "--source=.", "--wait"])?;
        let took = begun.elapsed();
        anyhow::ensure!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
        Ok(took)
    }

    fn status(&self) -> anyhow::Result<String> {
        fs::create_dir_all(self.scratch.join("project"))?;
        Ok(String::from_utf8(self.stead(&["cluster", "status"])?.stdout)?)
    }

    fn wait(&self, is_right: impl Fn(&str) -> bool) -> anyhow::Result<()> {
        let until = Instant::now() + RECOVERY_TIMEOUT;
        loop {
            let status = self.status()?;
            if is_right(&status) {
                return Ok(());
            }
            anyhow::ensure!(Instant::now() < until, "the farm does not get whole: {status}");
        }
    }

    fn leader(&self) -> anyhow::Result<usize> {
        let status = self.status()?;
        let line = status.lines().find(|line| line.contains(" leader ")).context("nobody leads")?;
        let number = (0..self.coordinators.len()).find(|it| line.contains(&self.endpoint(*it)));
        number.with_context(|| format!("who is that: {line}"))
    }
}
