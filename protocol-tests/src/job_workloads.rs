//! Workloads for cluster tests: long jobs that run until the test ends them, and short jobs that
//! record their start time.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::JoinHandle;
use std::time::{Duration, Instant, SystemTime};

use serde_json::Value;

use crate::job_isolation::{JOB_PROCESS, host_pid};
use crate::test_cluster::Cluster;
use crate::test_farm::{Process, poll_until, process_state, wait_for, wait_for_lines};

/// Workflow with a matrix of long-running jobs.
///
/// Each job records its start, then writes heartbeats until the file `go` or its own end file
/// exists. It pauses with `read -t`, because hundreds of jobs spawning `sleep` would overload the
/// machine.
const LONG: &str = r#"on: push
jobs:
  long:
    runs-on: ubuntu-latest
    strategy:
      matrix: {leg: [LEGS]}
    steps:
      - run: |
          me="${{ matrix.leg }} ${{ runner.name }} PROCESS"
          echo "$me" >> "DIR/started"
          exec 3<> <(:)
          while echo "$me $EPOCHREALTIME" >> "DIR/alive"; do
            [ ! -e "DIR/go" ] && [ ! -e "DIR/end-${{ matrix.leg }}-${{ runner.name }}" ] || break
            read -r -t 0.2 -u 3 || true
          done
          echo "the end of ${{ matrix.leg }}"
"#;

/// Workflow with one job that records its run's name and its start time, in seconds since the Unix
/// epoch.
const SHORT: &str = r#"on: push
jobs:
  short:
    runs-on: RUNS_ON
    steps:
      - run: echo "run-$GITHUB_RUN_ID $EPOCHREALTIME" >> "DIR/short"
"#;

/// Reads a number from an environment variable, or returns `default`. Lets developers run tests at
/// a larger scale.
pub fn number(variable: &str, default: usize) -> usize {
    std::env::var(variable).ok().and_then(|text| text.parse().ok()).unwrap_or(default)
}

/// Returns the number of long-running jobs: `STEADING_JOBS` if set, otherwise `default`.
pub fn running_jobs(default: usize) -> usize {
    number("STEADING_JOBS", default)
}

/// A run of jobs that keep running until the test ends them, and the `stead watch` process that
/// follows the run.
#[derive(Debug)]
pub struct LongJobs {
    dir: PathBuf,
    run: String,
    count: usize,
    watch: Process,
}

/// One process of a job in [`LongJobs`].
#[derive(Clone, Debug)]
pub struct LongJob {
    pub leg: String,
    pub agent: String,
    /// The host's ID of the process, or `None` if the process had already exited.
    pub pid: Option<u32>,
}

impl LongJobs {
    /// Submits `count` jobs and waits until all of them are running.
    pub fn start(farm: &Cluster, count: usize) -> Self {
        let dir = farm.farm().dir().to_owned();
        ["started", "alive"].iter().for_each(|file| farm.farm().shared_file(file));
        let legs: Vec<String> = (1..=count).map(|leg| leg.to_string()).collect();
        let workflow = LONG.replace("LEGS", &legs.join(", ")).replace("PROCESS", JOB_PROCESS);
        let run = farm.submit(&project(farm, "long", &workflow));
        let watch = farm.watch(&run);
        let jobs = Self { dir, run, count, watch };
        jobs.started(count);
        jobs
    }

    /// Returns the number of jobs.
    pub const fn count(&self) -> usize {
        self.count
    }

    /// Waits until `times` job starts, including restarts, have been recorded, and returns their
    /// processes.
    pub fn started(&self, times: usize) -> Vec<LongJob> {
        let lines = wait_for_lines(&self.dir.join("started"), times);
        lines.iter().map(|line| LongJob::read(line)).collect()
    }

    /// Returns the number of job starts so far, including restarts.
    pub fn starts(&self) -> usize {
        let text = std::fs::read_to_string(self.dir.join("started"));
        text.map_or(0, |text| text.matches('\n').count())
    }

    /// Returns the agent with the most jobs, and its jobs.
    pub fn busiest_agent(&self) -> (String, Vec<LongJob>) {
        let mut agents: BTreeMap<String, Vec<LongJob>> = BTreeMap::new();
        for job in self.started(self.count) {
            agents.entry(job.agent.clone()).or_default().push(job);
        }
        let fullest = agents.into_iter().max_by_key(|(_, jobs)| jobs.len());
        let (agent, jobs) = fullest.expect("there are jobs");
        assert!(jobs.len() > 1, "{agent}: {jobs:?}");
        (agent, jobs)
    }

    /// Ends one job's process on its agent, and waits until the process exits.
    pub fn end_one(&self, job: &LongJob) {
        let end = self.dir.join(format!("end-{}-{}", job.leg, job.agent));
        std::fs::write(end, "").expect("let a job end");
        wait_for("a job to end", || job.is_gone());
    }

    /// Waits until the coordinator has received a result for `job` from an outdated lease, and
    /// recorded it as stale.
    pub fn wait_until_stale(&self, farm: &Cluster, job: &LongJob) {
        let name = format!("long ({})", job.leg);
        wait_for(&format!("a stale result of {name}"), || {
            let text = farm.stead(&["explain", &self.run, "--json"]);
            let jobs = text.lines().filter_map(|line| serde_json::from_str::<Value>(line).ok());
            let mut jobs = jobs.filter(|explained| explained["name"] == name.as_str());
            // The count may exceed one, because an agent resends its report if the response is
            // lost.
            jobs.any(|explained| explained["stale_results"].as_u64().is_some_and(|it| it > 0))
        });
    }

    /// Ends all jobs. Asserts that the watch was never interrupted and that each job started
    /// exactly once.
    pub fn finish(self, farm: &Cluster) {
        let starts = self.count;
        self.finish_after(farm, starts);
    }

    /// Like `finish`, but expects `starts` job starts in total. Also asserts that no two processes
    /// of the same job overlapped.
    pub fn finish_after(mut self, farm: &Cluster, starts: usize) {
        assert!(self.watch.is_running(), "the watch ended before its run\n{}", farm.logs());
        std::fs::write(self.dir.join("go"), "").expect("let the jobs end");
        let (code, summary) = self.watch.finish();
        assert_eq!(code, Some(0), "{summary}\n{}", farm.logs());
        let lifetimes = lifetimes(&self.dir);
        assert_eq!(lifetimes.len(), self.count, "{lifetimes:?}");
        for (leg, lifetimes) in &lifetimes {
            let one_by_one = lifetimes.windows(2).all(|pair| pair[0].1 < pair[1].0);
            assert!(one_by_one, "leg {leg} ran twice at a time: {lifetimes:?}\n{}", farm.logs());
        }
        let all = std::fs::read_to_string(self.dir.join("started")).unwrap_or_default();
        assert_eq!(all.lines().count(), starts, "starts: {all}\n{}", farm.logs());
        assert_eq!(lifetimes.values().map(Vec::len).sum::<usize>(), starts, "{lifetimes:?}");
    }
}

impl LongJob {
    fn read(line: &str) -> Self {
        let words: Vec<&str> = line.split(' ').collect();
        Self { leg: words[0].to_owned(), agent: words[1].to_owned(), pid: host_pid(words[2]) }
    }

    /// Whether the process is stopped by a signal.
    pub fn is_frozen(&self) -> bool {
        self.pid.and_then(process_state) == Some('T')
    }

    /// Whether the process has exited, even if it has not been reaped yet.
    pub fn is_gone(&self) -> bool {
        matches!(self.pid.and_then(process_state), None | Some('Z' | 'X'))
    }
}

/// Returns the first and last heartbeat time of each process, grouped by matrix value.
fn lifetimes(dir: &Path) -> BTreeMap<String, Vec<(f64, f64)>> {
    let text = std::fs::read_to_string(dir.join("alive")).expect("signs of life");
    let mut lifetimes: BTreeMap<(&str, &str), (f64, f64)> = BTreeMap::new();
    for line in text.lines() {
        let (process, at) = line.rsplit_once(' ').expect("a process and a time");
        let key = process.split_once(' ').expect("a leg and a process");
        let at = at.parse().expect("seconds since the epoch");
        lifetimes.entry(key).and_modify(|life| life.1 = at).or_insert((at, at));
    }
    let mut legs: BTreeMap<String, Vec<(f64, f64)>> = BTreeMap::new();
    for ((leg, _), life) in lifetimes {
        legs.entry(leg.to_owned()).or_default().push(life);
    }
    legs.values_mut()
        .for_each(|lifetimes| lifetimes.sort_by(|one, other| one.0.total_cmp(&other.0)));
    legs
}

/// Creates a project with one short job that runs on agents with the label `runs_on`.
pub fn short_project(farm: &Cluster, runs_on: &str) -> PathBuf {
    farm.farm().shared_file("short");
    project(farm, &format!("short-{runs_on}"), &SHORT.replace("RUNS_ON", runs_on))
}

/// Submits a run of one short job, and returns its name.
pub fn submit_short(farm: &Cluster, runs_on: &str) -> String {
    farm.submit(&short_project(farm, runs_on))
}

/// Waits until the short job of `run` has started, and returns its start time.
pub fn short_started(farm: &Cluster, run: &str) -> SystemTime {
    let mut at = None;
    wait_for(&format!("the job of {run}"), || {
        at = started(farm).into_iter().find_map(|(name, at)| (name == run).then_some(at));
        at.is_some()
    });
    at.expect("waited for it")
}

/// Submits a short job, waits until it starts, and returns the time from `since` to its start.
pub fn next_short(farm: &Cluster, since: SystemTime) -> Duration {
    let run = submit_short(farm, "ubuntu-latest");
    short_started(farm, &run).duration_since(since).unwrap_or_default()
}

/// A background client that submits short jobs one after another, waiting for each acknowledgement.
#[derive(Debug)]
pub struct Load {
    stop: Arc<AtomicBool>,
    thread: JoinHandle<Vec<Submitted>>,
}

/// The duration and result of one submission.
#[derive(Debug)]
struct Submitted {
    took: Duration,
    /// The name of the run, or the error output.
    answer: Result<String, String>,
}

/// The results of a finished `Load`.
#[derive(Debug)]
pub struct LoadReport {
    /// Start times of the jobs of all acknowledged runs, in ascending order.
    pub starts: Vec<SystemTime>,
    /// The error output of each failed submission.
    pub refused: Vec<String>,
}

impl Load {
    /// Starts submitting jobs, and waits until one has started.
    pub fn start(farm: &Cluster) -> Self {
        let project = short_project(farm, "ubuntu-latest").display().to_string();
        let mut submit = farm.command(&["submit", &project]);
        let stop = Arc::new(AtomicBool::new(false));
        let until = Arc::clone(&stop);
        let thread = std::thread::spawn(move || {
            let mut all = Vec::new();
            while !until.load(Ordering::Relaxed) {
                let began = Instant::now();
                let out = submit.output().expect("stead runs");
                let run = String::from_utf8_lossy(&out.stdout).trim().to_owned();
                let answer = match out.status.success() {
                    true => Ok(run),
                    false => Err(String::from_utf8_lossy(&out.stderr).into_owned()),
                };
                all.push(Submitted { took: began.elapsed(), answer });
            }
            all
        });
        let load = Self { stop, thread };
        load.wait_for(farm, 1);
        load
    }

    /// Waits until `more` additional short jobs have started.
    pub fn wait_for(&self, farm: &Cluster, more: usize) {
        let before = started(farm).len();
        wait_for(&format!("{more} short jobs"), || started(farm).len() >= before + more);
    }

    /// Stops submitting. Asserts that every acknowledged run succeeded and that its job started
    /// exactly once.
    pub fn finish(self, farm: &Cluster) -> LoadReport {
        self.stop.store(true, Ordering::Relaxed);
        let all = self.thread.join().expect("the client");
        let slowest = all.iter().map(|one| one.took).max().unwrap_or_default();
        let (runs, refused): (Vec<_>, Vec<_>) = all.into_iter().partition(|one| one.answer.is_ok());
        let runs: Vec<String> = runs.into_iter().filter_map(|one| one.answer.ok()).collect();
        let refused: Vec<String> = refused.into_iter().filter_map(|one| one.answer.err()).collect();
        wait_for_success(farm, &runs);
        let starts = started(farm);
        let mut times = Vec::new();
        for run in &runs {
            let of_run: Vec<_> = starts.iter().filter(|(name, _)| name == run).collect();
            assert_eq!(of_run.len(), 1, "{run} started {} times\n{}", of_run.len(), farm.logs());
            times.extend(of_run.iter().map(|(_, at)| *at));
        }
        times.sort();
        println!(
            "{} runs were submitted meanwhile, {} refused, the slowest answer took {slowest:?}",
            runs.len(),
            refused.len()
        );
        LoadReport { starts: times, refused }
    }
}

/// Waits until all of `runs` have succeeded.
pub fn wait_for_success(farm: &Cluster, runs: &[String]) {
    let mut states = BTreeMap::new();
    let all = poll_until(|| {
        states = run_states(farm);
        runs.iter().all(|run| states.get(run).is_some_and(|state| state == "success"))
    });
    assert!(all, "of {runs:?} there is {states:?}\n{}", farm.logs());
}

/// Returns the state of each run, by run name.
pub fn run_states(farm: &Cluster) -> BTreeMap<String, String> {
    let text = farm.stead(&["runs", "--json", "-n", "1000"]);
    let runs = text.lines().filter_map(|line| {
        let run: Value = serde_json::from_str(line).ok()?;
        Some((run["run"].as_str()?.to_owned(), run["state"].as_str()?.to_owned()))
    });
    runs.collect()
}

/// Returns the run name and start time of each short job that has started.
fn started(farm: &Cluster) -> Vec<(String, SystemTime)> {
    let text = std::fs::read_to_string(farm.farm().dir().join("short")).unwrap_or_default();
    let whole = text.split_inclusive('\n').filter_map(|line| line.strip_suffix('\n'));
    let read = whole.map(|line| {
        let (run, seconds) = line.split_once(' ').expect("a run and a time");
        let since = Duration::from_secs_f64(seconds.parse().expect("seconds"));
        (run.to_owned(), SystemTime::UNIX_EPOCH + since)
    });
    read.collect()
}

fn project(farm: &Cluster, name: &str, pipeline: &str) -> PathBuf {
    let dir = farm.farm().dir().display().to_string();
    farm.farm().project(name, &pipeline.replace("DIR", &dir), &[])
}
