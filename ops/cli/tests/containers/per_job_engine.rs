//! Tests agents with `--containers shared`, which give each job a private container engine so that
//! jobs cannot control the host.

use std::fs;
use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::time::Instant;

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;

use steading_capabilities::skip;

use crate::containers::farm_failures::coordinator;
use crate::containers::{ENGINE_TIMEOUT, docker_in_steps, root};
use crate::support::{CommandOutput, TestDir, registry, tool, wait_for};

/// A farm whose agent has Podman, plus a registry that serves the test image.
struct Farm {
    place: TestDir,
    endpoint: String,
    image: String,
    coordinator: Child,
    agent: Child,
}

impl Farm {
    fn new() -> Option<Self> {
        Self::with_options(&["--containers", "shared"])
    }

    fn with_options(agent_options: &[&str]) -> Option<Self> {
        let with_podman = tool("STEADING_PODMAN", "podman")?;
        let place = TestDir::empty();
        let registry = registry::serve(root().path());
        let settings = format!("[[registry]]\nlocation = \"{registry}\"\ninsecure = true\n");
        let settings = place.write("registries.conf", settings);
        let endpoint = format!("unix:{}/s", place.path().display());
        let coordinator = coordinator(&place, &endpoint);
        // Jobs run as other users and need access to their directories under this path.
        fs::set_permissions(place.path(), fs::Permissions::from_mode(0o755)).unwrap();
        let stead = place.stead(&["agent", "--coordinator", &endpoint, "--data-dir", "agent"]);
        // Start the agent with file descriptor 3 already in use. The agent must still pass the
        // engine its socket on that descriptor.
        let mut agent = Command::new("sh");
        agent.args(["-c", "exec \"$@\" 3</dev/null", "sh"]).arg(with_podman);
        agent.arg(stead.get_program()).args(stead.get_args()).current_dir(place.path());
        agent.args(["--name", "a", "--slots", "2"]).args(agent_options);
        agent.args(["--actions", "*=/none/{owner}/{repo}"]);
        let agent = agent.env("CONTAINERS_REGISTRIES_CONF", settings).spawn().unwrap();
        Some(Self { place, endpoint, image: format!("{registry}/it:1"), coordinator, agent })
    }

    /// Builds a `stead submit` command for `jobs`, replacing `IMAGE` with the test image's name.
    fn submit(&self, jobs: &str) -> Command {
        let jobs = jobs.replace("IMAGE", &self.image);
        self.place.write("ci.yml", format!("on: push\njobs:\n{jobs}"));
        let words = ["submit", "ci.yml", "--source", "src", "--wait", "--verbose"];
        let mut submit = self.place.stead(&words);
        submit.args(["--coordinator", &self.endpoint]);
        submit
    }

    /// Returns the command lines of the processes of private engines and their containers. Such a
    /// process has a mount from the engine's directory.
    fn left(&self) -> Vec<String> {
        let name = self.place.path().file_name().unwrap().display();
        let (name, all) =
            (format!("{name}/agent/work/engines"), fs::read_dir("/proc").unwrap().flatten());
        let read = |one: &fs::DirEntry, what| fs::read_to_string(one.path().join(what));
        let sees = |one: &fs::DirEntry| read(one, "mountinfo").is_ok_and(|it| it.contains(&name));
        all.filter(sees).filter_map(|one| read(&one, "cmdline").ok()).collect()
    }
}

impl Drop for Farm {
    fn drop(&mut self) {
        for child in [&mut self.agent, &mut self.coordinator] {
            let _ = kill(Pid::from_raw(i32::try_from(child.id()).unwrap()), Signal::SIGTERM);
            let _ = child.wait();
        }
    }
}

#[test]
fn containers_services_and_images_are_the_job_s_alone() {
    let Some(farm) = Farm::new() else { return };
    farm.place.write("src/a.c", "the source\n");
    farm.place.write("src/act/action.yml", "name: x\nruns: {using: docker, image: Dockerfile}\n");
    let built = format!("FROM {}\nRUN echo built > /made\nCMD [\"cat\", \"/made\"]\n", farm.image);
    farm.place.write("src/act/Dockerfile", built);
    let jobs = "  a:
    runs-on: ubuntu-latest
    container: {image: 'IMAGE', options: --user app}
    services:
      web: {image: 'IMAGE', ports: ['8081:8080'], command: SERVE}
    steps:
      - uses: actions/checkout@v6
      - run: |
          id; cat a.c; echo \"served from $(nc web 8080 < /dev/null)\"
          test ${{ job.services.web.ports['8080'] }} = 8081
          mkdir out; echo made > out/it; chmod 700 out
      - uses: ./act
      - {background: true, uses: 'docker://IMAGE', with: {args: cat /proc/self/uid_map}}
      - wait-all: true
      - uses: actions/cache/save@v4
        with: {path: out, key: it}
      - uses: actions/upload-artifact@v4
        with: {name: it, path: out}
  b:
    runs-on: ubuntu-latest
    steps:
      - run: podman run --rm IMAGE cat /etc/where
      - run: docker run --rm IMAGE sh -c 'exit 3' || echo \"it ended with $?\"
";
    let serve = "'sh -c \"while true; do nc -l -p 8080 < /etc/where; done\"'";
    let said = farm.submit(&jobs.replace("SERVE", serve)).output().unwrap();
    let said = CommandOutput::of(said).assert_exit(0);
    let said = said
        .assert_contains("a | uid=1234(app) gid=1235")
        .assert_contains("a | the source")
        .assert_contains("a | built");
    let said = said
        .assert_contains("a | served from the image")
        .assert_contains("b | the image")
        .assert_contains("b | it ended with 3")
        .assert_contains("`it`: 1 file,")
        .assert_contains("a | Cache saved with key: it");
    // The container must not have the host's identity UID mapping, so root in the container is not
    // root on the host.
    assert!(!said.out.contains("4294967295"), "{said}");
    assert!(farm.left().is_empty(), "{:?}", farm.left());
}

#[test]
fn default_agent_detects_podman_and_jobs_publish_the_same_ports() {
    let Some(farm) = Farm::with_options(&[]) else { return };
    farm.place.write("src/a", "");
    let jobs = format!(
        "  a:
    runs-on: ubuntu-latest
    strategy: {{matrix: {{n: [1, 2]}}}}
    services:
      web: {{image: 'IMAGE', ports: ['81:80'], command: busybox httpd -f -h /etc}}
    steps:
      - run: docker run --rm --network host IMAGE busybox wget -Y off -O - http://127.0.0.1:81/where
      {}
",
        docker_in_steps::step("IMAGE", 80)
    );
    let output = CommandOutput::of(farm.submit(&jobs).output().unwrap());
    assert!(!output.out.contains("Waiting for port"), "{output}");
    docker_in_steps::assert_step_succeeded(output, 2);
}

#[test]
fn private_engine_grants_no_extra_privileges() {
    let Some(farm) = Farm::new() else { return };
    farm.place.write("src/a", "");
    let lock = farm.place.path().join("agent/work/LOCK");
    let tries = format!(
        "cat /all/etc/shadow; touch /all/root/mine; ls /all/root; test -e /all{} || echo hidden",
        lock.display()
    );
    let jobs = format!(
        "  a:
    runs-on: ubuntu-latest
    steps:
      - run: podman run --rm --privileged --pid host -v /:/all IMAGE sh -c '{tries}; true'
      - run: podman run --rm --privileged IMAGE sh -c 'busybox mknod /disk b 8 0; cat /disk; true'
      - run: |
          podman run --rm -u \"$(id -u):$(id -g)\" -v \"$PWD:/w\" IMAGE touch /w/mine
          rm mine; test -S /var/run/docker.sock
"
    );
    let said = CommandOutput::of(farm.submit(&jobs).output().unwrap()).assert_exit(0);
    assert!(!said.out.contains("root:") && !Path::new("/root/mine").exists(), "{said}");
    let denied = said.out.lines().filter(|line| {
        let line = line.to_lowercase();
        line.contains("permission denied") || line.contains("not permitted")
    });
    assert!(denied.count() >= 4 && said.out.contains("a | hidden"), "{said}");
    assert!(lock.exists());
}

#[test]
fn an_engine_ends_with_its_agent() {
    let Some(mut farm) = Farm::new() else { return };
    farm.place.write("src/a", "");
    let jobs = "  a:
    runs-on: ubuntu-latest
    container: {image: 'IMAGE', options: --user app}
    steps:
      - run: echo begun; sleep 1000
";
    let submit = farm.submit(jobs).stdout(Stdio::piped()).spawn().unwrap();
    let waits = Pid::from_raw(i32::try_from(submit.id()).unwrap());
    wait_for(submit, &["a | begun"], || {
        assert!(!farm.left().is_empty());
        farm.agent.kill().unwrap();
        let until = Instant::now() + ENGINE_TIMEOUT;
        while !farm.left().is_empty() {
            assert!(Instant::now() < until, "this stays: {:?}", farm.left());
        }
        // Kill the client, because the job would wait for another agent.
        kill(waits, Signal::SIGKILL).unwrap();
    });
}

#[test]
fn a_container_has_the_memory_of_its_job() {
    let Some(farm) = Farm::new() else { return };
    let doctor = farm.place.run(&["doctor"]).out;
    if !doctor.contains("found    control groups  memory, CPU") {
        return skip("cgroup", "cgroups are not available");
    }
    farm.place.write("src/a", "");
    let jobs = "  a:
    runs-on: ubuntu-latest
    container: IMAGE
    x-steading: {resources: {memory: 512MiB}}
    steps:
      - run: busybox tail /dev/zero
";
    let said = CommandOutput::of(farm.submit(jobs).output().unwrap()).assert_exit(1);
    said.assert_contains("out of memory: the job exceeded its limit of 512 MiB");
}
