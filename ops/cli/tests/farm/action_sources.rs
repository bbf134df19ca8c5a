//! Tests where a farm gets actions and the reusable workflows of other repositories.

use std::io::{BufRead as _, BufReader, Write as _};
use std::net::{SocketAddr, TcpListener};
use std::process::{Child, Command, Stdio};

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;

use crate::farm::Farm;
use crate::support::forge::Forge;
use crate::support::{CommandOutput, TestDir};

const CALLER: &str = "on: push\njobs: {a: {uses: me/shared/.github/workflows/outer.yml@v1}}";

/// A farm with an additional agent that has the label `extra`.
struct Setup {
    farm: Farm,
    forge: Forge,
    agent: Child,
}

impl Setup {
    /// Starts the agent with the options that `options` returns for the forge's directory.
    fn start(options: impl Fn(&str) -> Vec<String>) -> Self {
        let (farm, forge) = (Farm::start(), Forge { place: TestDir::empty() });
        publish_workflows(&forge, "me/shared", "the mirror");
        let directory = forge.place.path().join("forge").display().to_string();
        let words = ["agent", "--data-dir", "agent", "--user", "self", "--name", "extra"];
        let mut agent = forge.place.stead(&words);
        agent.args(["--labels", "extra", "--coordinator", &farm.endpoint]);
        redirect_github(agent.args(options(&directory)), &directory);
        let setup = Self { farm, forge, agent: agent.stderr(Stdio::null()).spawn().unwrap() };
        // This run ends once the agent has connected.
        let job = "on: push\njobs: {a: {runs-on: extra, steps: [run: 'true']}}";
        setup.submit(job, &[]).assert_exit(0);
        setup
    }

    fn submit(&self, workflow: &str, more: &[&str]) -> CommandOutput {
        let source = TestDir::empty();
        source.write("p.yml", workflow);
        let mut submit = source.stead(&["submit", "p.yml", "--wait"]);
        submit.args(["--coordinator", &self.farm.endpoint]).args(more);
        redirect_github(
            &mut submit,
            &self.forge.place.path().join("forge/own").display().to_string(),
        );
        CommandOutput::of(submit.output().unwrap())
    }
}

impl Drop for Setup {
    fn drop(&mut self) {
        let _ = kill(Pid::from_raw(self.agent.id().cast_signed()), Signal::SIGTERM);
        let _ = self.agent.wait();
    }
}

/// Makes Git use `directory` in place of github.com.
fn redirect_github(command: &mut Command, directory: &str) {
    command
        .env("GIT_CONFIG_COUNT", "1")
        .env("GIT_CONFIG_KEY_0", format!("url.{directory}/.insteadOf"))
        .env("GIT_CONFIG_VALUE_0", "https://github.com/");
}

/// Starts an HTTP server that responds to every request with 404.
fn start_empty_server() -> SocketAddr {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let address = listener.local_addr().unwrap();
    std::thread::spawn(move || {
        for mut stream in listener.incoming().map_while(Result::ok) {
            BufReader::new(&stream).lines().map_while(Result::ok).find(String::is_empty);
            let _ = stream.write_all(b"HTTP/1.1 404 Not Found\r\nContent-Length: 0\r\n\r\n");
        }
    });
    address
}

fn publish_workflows(forge: &Forge, repository: &str, origin: &str) {
    let outer = "on: workflow_call\njobs: {b: {uses: ./.github/workflows/inner.yml}}";
    let inner = format!(
        "on: workflow_call\njobs: {{c: {{runs-on: host, steps: [run: echo from {origin}]}}}}"
    );
    let files = [(".github/workflows/outer.yml", outer), (".github/workflows/inner.yml", &inner)];
    forge.publish(repository, "v1", &files);
}

#[test]
fn submit_takes_reusable_workflows_from_the_agents_mirror() {
    let private = format!("private/*=http://user:hunter2@{}", start_empty_server());
    let setup = Setup::start(|directory| {
        vec![format!("--actions=me/*={directory}"), format!("--actions={private}")]
    });
    publish_workflows(&setup.forge, "own/me/shared", "the submitter");
    setup.submit(CALLER, &[]).assert_exit(0).assert_contains("| from the mirror");

    let own = format!("*={}", setup.forge.place.path().join("forge/own").display());
    setup
        .submit(CALLER, &["--actions", &own])
        .assert_exit(0)
        .assert_contains("| from the submitter");

    // A mirror's error is final, although the submitter could fetch a workflow with that name.
    publish_workflows(&setup.forge, "own/me/absent", "the submitter");
    setup
        .submit(&CALLER.replace("shared", "absent"), &[])
        .assert_exit(2)
        .assert_contains("cannot fetch");

    let failed = setup.submit(&CALLER.replace("me/", "private/"), &[]).assert_exit(2);
    assert!(
        failed.err.contains("127.0.0.1") && !failed.to_string().contains("hunter2"),
        "{failed}"
    );
}

#[test]
fn without_mirrors_the_agent_fetches_actions_and_the_submitter_workflows() {
    let setup = Setup::start(|_| Vec::new());
    let action = "runs: {using: composite, steps: [{shell: sh, run: echo the action ran}]}";
    setup.forge.publish("me/tool", "v1", &[("action.yml", action)]);
    let job = "on: push\njobs: {a: {runs-on: extra, steps: [uses: me/tool@v1]}}";
    setup.submit(job, &[]).assert_exit(0).assert_contains("| the action ran");

    // The submitter fetches from a default location, although the agent could read it too.
    publish_workflows(&setup.forge, "own/me/shared", "the submitter");
    setup.submit(CALLER, &[]).assert_exit(0).assert_contains("| from the submitter");
}
