//! Tests coordinators and agents that lose contact because of a network partition, a pause or a
//! crash.
//!
//! Every job writes timestamped heartbeats, which prove that two attempts of one job never ran at
//! the same time. `STEADING_JOBS` sets the number of jobs.

use crate::STEAD;
use std::time::{Duration, Instant, SystemTime};

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use steading_protocol_tests::job_workloads::{
    LongJob, LongJobs, next_short, running_jobs, short_started, submit_short,
};
use steading_protocol_tests::network_namespaces::Network;
use steading_protocol_tests::test_cluster::{AGENTS, COORDINATORS, Cluster};
use steading_protocol_tests::test_farm::{Farm, Process, wait_for};

/// Number of short jobs to run while the cluster is partitioned.
const PROBES: usize = 3;

/// Maximum number of elections per `ELECTIONS_WHILE`, which allows for an overloaded machine. An
/// election loop would cause several elections per second.
const ELECTIONS_MAX: u64 = 3;
const ELECTIONS_WHILE: Duration = Duration::from_secs(10);

#[test]
fn a_leader_that_is_cut_off_steps_down_and_its_agents_move() {
    let Some(story) = Scenario::begin() else { return };
    let leader = story.farm.leader();
    let name = format!("c{leader}");
    let before = story.step_downs(&name);
    let moment = Moment::now();
    story.network().isolate(&name);
    let run = submit_short(&story.farm, "ubuntu-latest");
    println!("a run was accepted {:?} after the leader was cut off", moment.elapsed());
    println!("its job started {:?} after", moment.until(short_started(&story.farm, &run)));
    assert_ne!(story.farm.leader(), leader);
    story.wait_for_step_down(&name, before);

    story.network().rejoin(&name);
    let moment = Moment::now();
    story.farm.wait_until_healthy();
    println!("the group was whole {:?} after the network healed", moment.elapsed());
    next_short(&story.farm, moment.time);
    story.finish();
}

#[test]
fn a_leader_and_a_follower_that_lost_each_other_do_not_keep_electing() {
    let Some(story) = Scenario::begin() else { return };
    let leader = story.farm.leader();
    let follower = (leader + 1) % COORDINATORS;
    // Start an agent that is configured with only this follower's address.
    let endpoint = story.farm.member(follower)["endpoint"].as_str().expect("a place").to_owned();
    let token = story.farm.token(&["--role", "agent"]);
    let lonely = ["agent", "--coordinator", &endpoint, "--data-dir", "lonely", "--name", "lonely"];
    let joins = ["--slots", "1", "--labels", "lonely", "--join", &token];
    let start = || story.farm.farm().spawn("lonely", &[&lonely[..], &joins].concat(), false);
    let before = start();
    short_started(&story.farm, &submit_short(&story.farm, "lonely"));
    before.kill_9();

    let term = story.term();
    story.network().cut(&format!("c{leader}"), &format!("c{follower}"));
    let moment = Moment::now();
    // The follower has no leader, so it gives the agent the addresses of the other coordinators.
    let _after = start();
    let run = submit_short(&story.farm, "lonely");
    let found = moment.until(short_started(&story.farm, &run));
    println!("an agent found its way {found:?} after the cut");
    for _ in 0..PROBES {
        let waited = next_short(&story.farm, SystemTime::now());
        println!("a job started {waited:?} after it was submitted");
    }
    let check = |what| {
        let (terms, took) = (story.term() - term, moment.elapsed());
        let whiles = took.as_secs() / ELECTIONS_WHILE.as_secs() + 1;
        println!("{terms} elections in {took:?}, {what}");
        assert!(terms <= ELECTIONS_MAX * whiles, "{terms} elections in {took:?}, {what}");
    };
    check("cut off");
    story.network().heal(&format!("c{leader}"), &format!("c{follower}"));
    story.farm.wait_until_healthy();
    check("and healed");
    story.finish();
}

#[test]
fn an_agent_that_is_cut_off_freezes_its_jobs_before_they_start_elsewhere() {
    let Some(story) = Scenario::begin() else { return };
    let (agent, lost) = story.jobs.busiest_agent();
    let moment = Moment::now();
    story.network().isolate(&agent);
    story.jobs.end_one(&lost[0]);
    story.wait_until_elsewhere(&moment, &lost);
    story.network().rejoin(&agent);
    story.jobs.wait_until_stale(&story.farm, &lost[0]);
    story.finish_without(&lost);
}

#[test]
#[ignore = "slow; `.ci/extended` runs it"]
fn an_agent_that_stands_still_has_its_jobs_frozen_before_they_start_elsewhere() {
    let Some(mut story) = Scenario::begin() else { return };
    let (agent, lost) = story.jobs.busiest_agent();
    let moment = Moment::now();
    story.agent(&agent).signal(Signal::SIGSTOP);
    story.jobs.end_one(&lost[0]);
    story.wait_until_elsewhere(&moment, &lost);
    story.agent(&agent).signal(Signal::SIGCONT);
    story.jobs.wait_until_stale(&story.farm, &lost[0]);
    story.finish_without(&lost);
}

/// Simulates a suspended machine by stopping the agent, its supervisors and its jobs. If only a
/// supervisor were stopped, its job would keep running and the job's result would be rejected.
#[test]
#[ignore = "slow; `.ci/extended` runs it"]
fn jobs_of_a_machine_that_stood_still_do_not_go_on_when_it_is_back() {
    let Some(mut story) = Scenario::begin() else { return };
    let (agent, lost) = story.jobs.busiest_agent();
    let own = story.agent(&agent).pid();
    let supervisors = supervisors(own);
    assert!(supervisors.len() >= lost.len());
    let moment = Moment::now();
    let stopped = || std::iter::once(&own).chain(&supervisors);
    stopped().for_each(|pid| signal(*pid, Signal::SIGSTOP));
    lost.iter().for_each(|job| signal(job.pid.expect("the job runs"), Signal::SIGSTOP));
    story.wait_until_elsewhere(&moment, &lost);
    // Resume the agent and the supervisors. Only the supervisors can resume the jobs, and they must
    // not.
    stopped().for_each(|pid| signal(*pid, Signal::SIGCONT));
    story.finish_without(&lost);
}

#[test]
#[ignore = "slow; `.ci/extended` runs it"]
fn the_jobs_of_a_killed_agent_are_gone_before_they_start_elsewhere() {
    let Some(mut story) = Scenario::begin() else { return };
    let (agent, lost) = story.jobs.busiest_agent();
    let moment = Moment::now();
    story.agent(&agent).signal(Signal::SIGKILL);
    story.wait_until_elsewhere(&moment, &lost);
    story.finish_without(&lost);
}

/// The old leader and one agent are partitioned from the rest. The agent's lease renewals stay
/// unanswered while a new leader reassigns the agent's jobs.
#[test]
fn a_leader_that_stood_still_prolongs_no_lease_when_it_goes_on() {
    let Some(story) = Scenario::begin() else { return };
    let leader = story.farm.leader();
    let name = format!("c{leader}");
    let (agent, lost) = story.jobs.busiest_agent();
    let moment = Moment::now();
    story.farm.signal(leader, Signal::SIGSTOP);
    for other in (0..COORDINATORS).filter(|other| *other != leader) {
        let other = format!("c{other}");
        story.network().cut(&other, &name);
        story.network().cut(&other, &agent);
    }
    story.wait_until_elsewhere(&moment, &lost);
    let (moment, before) = (Moment::now(), story.step_downs(&name));
    story.farm.signal(leader, Signal::SIGCONT);
    // The old leader has now read the agent's queued renewals, but could not confirm its leadership
    // with any peer.
    story.wait_for_step_down(&name, before);
    println!("the old leader stepped down {:?} after it went on", moment.elapsed());
    let frozen = lost.iter().all(is_frozen_or_gone);
    assert!(frozen, "the old leader prolonged a lease\n{}", story.farm.logs());

    for other in (0..COORDINATORS).filter(|other| *other != leader) {
        let other = format!("c{other}");
        story.network().heal(&other, &name);
        story.network().heal(&other, &agent);
    }
    story.farm.wait_until_healthy();
    story.finish_without(&lost);
}

/// A farm and the long-running jobs on it.
struct Scenario {
    farm: Cluster,
    jobs: LongJobs,
}

impl Scenario {
    /// Starts a farm with long-running jobs and enough free slots to lose one agent. Returns `None`
    /// if network namespaces are unavailable.
    fn begin() -> Option<Self> {
        let network = Network::start()?;
        let jobs = running_jobs(2 * AGENTS);
        let farm = Farm::in_network(STEAD, network);
        let farm = Cluster::start_in(farm, COORDINATORS, AGENTS, jobs.div_ceil(AGENTS - 1) + 1);
        let jobs = LongJobs::start(&farm, jobs);
        Some(Self { farm, jobs })
    }

    fn network(&self) -> &Network {
        self.farm.farm().network().expect("the story began in one")
    }

    /// Returns how many times a coordinator has stepped down as leader.
    fn step_downs(&self, name: &str) -> usize {
        self.farm.farm().log(name).matches("this coordinator is no longer the leader").count()
    }

    fn wait_for_step_down(&self, name: &str, before: usize) {
        wait_for(&format!("{name} to step down"), || self.step_downs(name) > before);
    }

    fn term(&self) -> u64 {
        let mut term = None;
        wait_for("a term", || {
            term = self.farm.status()["term"].as_u64();
            term.is_some()
        });
        term.expect("waited for it")
    }

    fn agent(&mut self, name: &str) -> &Process {
        let number: usize = name.strip_prefix('a').and_then(|n| n.parse().ok()).expect("a number");
        &self.farm.agents()[number]
    }

    /// Waits until the `lost` jobs have restarted on other agents, and asserts that their original
    /// processes are not running.
    fn wait_until_elsewhere(&self, lost_at: &Moment, lost: &[LongJob]) {
        let wanted = self.jobs.count() + lost.len();
        let mut still = None;
        wait_for("the jobs to start elsewhere", || {
            if still.is_none() && lost.iter().all(is_frozen_or_gone) {
                still = Some(lost_at.elapsed());
            }
            self.jobs.starts() >= wanted
        });
        let count = lost.len();
        println!("all {count} jobs were frozen or gone {still:?} after their agent was lost");
        println!("and had started elsewhere {:?} after", lost_at.elapsed());
        assert!(lost.iter().all(is_frozen_or_gone), "{}", self.farm.logs());
        let again = &self.jobs.started(wanted)[self.jobs.count()..];
        for job in again {
            let before = lost.iter().find(|lost| lost.leg == job.leg);
            assert!(before.is_some_and(|before| before.agent != job.agent), "{again:?}");
        }
    }

    /// Lets all jobs finish and asserts that each job started only once.
    fn finish(self) {
        self.jobs.finish(&self.farm);
    }

    /// Asserts that the processes of the `lost` jobs are gone, then lets all jobs finish. Only the
    /// `lost` jobs may have started twice.
    fn finish_without(self, lost: &[LongJob]) {
        wait_for("the lost processes to be gone", || lost.iter().all(LongJob::is_gone));
        let starts = self.jobs.count() + lost.len();
        self.jobs.finish_after(&self.farm, starts);
    }
}

fn is_frozen_or_gone(job: &LongJob) -> bool {
    job.is_gone() || job.is_frozen()
}

fn signal(pid: u32, signal: Signal) {
    let pid = Pid::from_raw(i32::try_from(pid).expect("a process id"));
    kill(pid, signal).unwrap_or_else(|error| panic!("{pid}: {error}"));
}

/// Returns the PIDs of an agent's supervisor processes.
fn supervisors(agent: u32) -> Vec<u32> {
    let processes = std::fs::read_dir("/proc").expect("read /proc").flatten();
    let pids = processes.filter_map(|entry| entry.file_name().to_str()?.parse::<u32>().ok());
    let own = pids.filter(|pid| {
        let stat = std::fs::read_to_string(format!("/proc/{pid}/stat")).unwrap_or_default();
        let parent = stat.rsplit_once(") ").and_then(|(_, rest)| rest.split(' ').nth(1));
        parent == Some(agent.to_string().as_str())
    });
    own.collect()
}

/// A starting point for measuring durations, on both the monotonic clock and the wall clock.
struct Moment {
    instant: Instant,
    time: SystemTime,
}

impl Moment {
    fn now() -> Self {
        Self { instant: Instant::now(), time: SystemTime::now() }
    }

    fn elapsed(&self) -> Duration {
        self.instant.elapsed()
    }

    fn until(&self, later: SystemTime) -> Duration {
        later.duration_since(self.time).unwrap_or_default()
    }
}
