//! Tests that the status of jobs waiting on a farm is accurate, and that the suggested commands
//! work.

use std::process::{Child, Stdio};

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;

use crate::farm::Farm;
use crate::support::{CommandOutput, TestDir, job_visible_dir, wait_for};

struct Team(Farm, TestDir);

impl Team {
    fn with(jobs: &str) -> Self {
        let team = Self(Farm::start(), TestDir::empty());
        team.1.write("p.yml", format!("on: push\njobs: {{{jobs}}}"));
        team
    }

    fn start(&self, words: &str) -> Child {
        let words = Vec::from_iter(words.split(' ').chain(["--coordinator", &self.0.endpoint]));
        self.1.stead(&words).stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap()
    }

    fn run(&self, words: &str) -> CommandOutput {
        CommandOutput::of(self.start(words).wait_with_output().unwrap())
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
    team.run("submit p.yml --wait").assert_exit(0);
    team.run("agent cordon one").assert_exit(0);
    team.run("submit p.yml").assert_exit(0);
    team.run("status")
        .assert_exit(3)
        .assert_contains("`a` of run-2 is waiting: all matching agents are cordoned");
    terminate(pid);
    agent.wait_with_output().unwrap();

    team.run("status")
        .assert_exit(3)
        .assert_contains("`a` of run-2 is waiting: all matching agents have left the farm: one");
}

#[test]
fn status_names_a_job_that_no_agent_can_take_behind_many_runs_that_wait_their_turn() {
    let team = Team::with("a: {runs-on: host, steps: [run: exec tail -f /dev/null]}");
    (0..21).for_each(|_| drop(team.run("submit p.yml").assert_exit(0)));
    team.1.replace("p.yml", "host", "nowhere");
    team.run("submit p.yml").assert_exit(0);

    let said = team.run("status");
    assert!(
        said.out.contains("of run-22 is waiting: no agent has label")
            || said.err.contains("timed out before checking"),
        "{said}"
    );
}

#[test]
fn watch_suggests_force_for_a_run_that_is_already_cancelling() {
    let team = Team::with(
        "a: {runs-on: host, steps: [run: echo begun; exec tail -f /dev/null]}, \
         b: {runs-on: nowhere, needs: a, if: always(), steps: [run: 'true']}",
    );
    wait_for(team.start("submit p.yml --wait"), &["| begun"], || {
        team.run("cancel 1").assert_exit(0);
        let said = wait_for(team.start("watch 1"), &["to cancel the run"], || {
            drop(team.run("cancel 1 --force").assert_exit(0))
        });
        said.assert_contains("run-1 --force\n");
    });
}

#[test]
fn drained_continue_on_error_job_is_rerun_for_its_outputs() {
    let dir = job_visible_dir();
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
        team.run(&format!("agent uncordon {agent}")).assert_exit(0);
    });
    said.assert_exit(0).assert_contains("got [given]");
}
