//! Tests that the status of jobs waiting on a farm is accurate, and that the suggested commands
//! work.

use std::process::{Child, Stdio};

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;

use crate::farm::Farm;
use crate::support::{Place, Said, seen_by_jobs, wait_for};

struct Team(Farm, Place);

impl Team {
    fn with(jobs: &str) -> Self {
        let team = Self(Farm::start(), Place::empty());
        team.1.write("p.yml", format!("on: push\njobs: {{{jobs}}}"));
        team
    }

    fn start(&self, words: &str) -> Child {
        let words = Vec::from_iter(words.split(' ').chain(["--coordinator", &self.0.endpoint]));
        self.1.stead(&words).stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap()
    }

    fn run(&self, words: &str) -> Said {
        Said::of(self.start(words).wait_with_output().unwrap())
    }
}

fn terminate(child: u32) {
    kill(Pid::from_raw(child.try_into().unwrap()), Signal::SIGTERM).unwrap();
}

#[test]
fn status_names_a_job_whose_only_agent_is_cordoned_or_has_left() {
    let team = Team::with("a: {runs-on: rare, steps: [run: 'true']}");
    let agent = team.start("agent --data-dir agent --user self --name one --labels rare");
    let pid = agent.id();
    team.run("submit p.yml --wait").ended(0);
    team.run("agent cordon one").ended(0);
    team.run("submit p.yml").ended(0);
    team.run("status").ended(3).said("`a` of run-2 is waiting: all matching agents are cordoned");
    terminate(pid);
    agent.wait_with_output().unwrap();

    team.run("status")
        .ended(3)
        .said("`a` of run-2 is waiting: all matching agents have left the farm: one");
}

#[test]
fn status_names_a_job_that_no_agent_can_take_behind_many_runs_that_wait_their_turn() {
    let team = Team::with("a: {runs-on: host, steps: [run: exec tail -f /dev/null]}");
    (0..21).for_each(|_| drop(team.run("submit p.yml").ended(0)));
    team.1.replace("p.yml", "host", "nowhere");
    team.run("submit p.yml").ended(0);

    let said = team.run("status");
    assert!(
        said.out.contains("of run-22 is waiting: no agent has label")
            || said.err.contains("timed out before checking"),
        "{said}"
    );
}

#[test]
fn the_command_that_ends_a_run_now_does_so_where_it_is_being_cancelled_already() {
    let team = Team::with(
        "a: {runs-on: host, steps: [run: echo begun; exec tail -f /dev/null]}, \
         b: {runs-on: nowhere, needs: a, if: always(), steps: [run: 'true']}",
    );
    wait_for(team.start("submit p.yml --wait"), &["| begun"], || {
        team.run("cancel 1").ended(0);
        let said = wait_for(team.start("watch 1"), &["to cancel the run"], || {
            drop(team.run("cancel 1 --force").ended(0))
        });
        said.said("run-1 --force\n");
    });
}

#[test]
fn a_job_that_may_fail_is_made_again_where_a_drain_cuts_off_what_gives_its_outputs() {
    let dir = seen_by_jobs();
    let gives = format!(
        "mkdir {}/first && echo begun && tail -f /dev/null; echo it=given >$GITHUB_OUTPUT",
        dir.path().display()
    );
    let team = Team::with(&format!(
        "a: {{runs-on: host, continue-on-error: true, outputs: {{it: '${{{{ steps.s.outputs.it }}}}'}}, \
         steps: [run: exit 1, {{id: s, if: always(), run: '{gives}'}}]}}, \
         b: {{runs-on: host, needs: a, steps: [run: 'echo got [${{{{ needs.a.outputs.it }}}}]']}}"
    ));
    let said = wait_for(team.start("submit p.yml --wait"), &["| begun"], || {
        let agent = team.run("agents --json").json()["name"].as_str().unwrap().to_owned();
        team.run(&format!("agent drain {agent} --force --monitor"));
        team.run(&format!("agent uncordon {agent}")).ended(0);
    });
    said.ended(0).said("got [given]");
}
