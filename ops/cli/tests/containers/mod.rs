//! Tests job containers, service containers and Docker actions on the container engine that CI
//! provides.

mod docker_in_steps;
mod engine_crash;
mod farm_failures;
mod mounts_and_services;
mod per_job_engine;
mod startup_check;

use std::io::{BufRead as _, BufReader, Write as _};
use std::net::{TcpListener, TcpStream};
use std::path::Path;
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;

use steading_capabilities::skip;

use crate::support::forge::Forge;
use crate::support::{CommandOutput, TestDir, tool, wait_for};

/// Name of the test image. The image contains busybox and a marker file, `/etc/where`, that shows
/// whether a step runs inside the image.
pub(crate) const IMAGE: &str = "steading-test/busybox:1";

/// Timeout for a container engine operation, such as removing a container.
pub(crate) const ENGINE_TIMEOUT: Duration = Duration::from_secs(30);

/// Returns the shared container engine with the test image imported, or `None` if no engine is
/// available.
pub(crate) fn engine() -> Option<Engine> {
    let socket = tool("STEADING_ENGINE", "engine")?;
    Some(Engine::with_image(&socket))
}

/// Builds the root file system of the test image.
pub(crate) fn root() -> TestDir {
    let root = TestDir::empty();
    let path = std::env::var_os("PATH").unwrap();
    let busybox =
        std::env::split_paths(&path).map(|folder| folder.join("busybox")).find(|it| it.exists());
    std::fs::create_dir(root.path().join("bin")).unwrap();
    std::fs::copy(busybox.expect("busybox is installed"), root.path().join("bin/busybox")).unwrap();
    for name in
        ["sh", "cat", "env", "sleep", "ls", "test", "nc", "touch", "id", "mkdir", "tar", "true"]
    {
        std::os::unix::fs::symlink("busybox", root.path().join("bin").join(name)).unwrap();
    }
    root.write("etc/where", "the image\n");
    root.write("etc/passwd", "root:x:0:0::/:/bin/sh\napp:x:1234:1235::/:/bin/sh\n");
    root.write("etc/group", "wheel:x:10:app\n");
    root
}

pub(crate) struct Engine {
    pub(crate) host: String,
}

impl Engine {
    pub(crate) fn with_image(socket: &Path) -> Self {
        let engine = Self { host: format!("unix://{}", socket.display()) };
        let root = root();
        let tar = Command::new("tar")
            .args(["-C", root.path().to_str().unwrap(), "-c", "."])
            .output()
            .unwrap();
        let mut import = engine.command(&["import", "-c", "ENV OF_IMAGE=yes", "-", IMAGE]);
        let mut import = import.stdin(Stdio::piped()).stdout(Stdio::null()).spawn().unwrap();
        import.stdin.take().unwrap().write_all(&tar.stdout).unwrap();
        assert!(import.wait().unwrap().success());
        engine
    }

    pub(crate) fn command(&self, words: &[&str]) -> Command {
        let mut command = Command::new("docker");
        command.args(words).env("DOCKER_HOST", &self.host);
        command
    }

    /// Builds a `stead run` command for a job that runs `steps` in a container.
    pub(crate) fn run(&self, place: &TestDir, steps: &str) -> Command {
        let container = format!("container: {{image: '{IMAGE}', env: {{GREETING: hello}}}}");
        self.run_with(place, &container, steps)
    }

    /// Builds a `stead run` command for a job with `steps` and the additional YAML keys in `with`.
    pub(crate) fn run_with(&self, place: &TestDir, with: &str, steps: &str) -> Command {
        place.write("src/a.c", "the source\n");
        let job = format!("runs-on: ubuntu-latest\n    {with}\n    steps:\n      {steps}\n");
        place.write("ci.yml", format!("on: push\njobs:\n  a:\n    {job}"));
        let mut stead =
            place.stead(&["run", "ci.yml", "--source", "src", "--data-dir", "data", "--verbose"]);
        stead.env("DOCKER_HOST", &self.host);
        stead
    }

    /// Lists the IDs of the containers created by runs in `place`.
    fn left(&self, place: &TestDir) -> String {
        self.listed(place, &["ps", "-aq"])
    }

    /// Asserts that runs in `place` left no containers, and waits for their networks to be removed.
    /// Networks may be removed after `stead` has exited.
    fn assert_cleaned_up(&self, place: &TestDir) {
        assert_eq!(self.left(place), "");
        let until = Instant::now() + ENGINE_TIMEOUT;
        while !self.listed(place, &["network", "ls", "-q"]).is_empty() {
            assert!(Instant::now() < until, "a network stays");
        }
    }

    fn listed(&self, place: &TestDir, list: &[&str]) -> String {
        let data = place.path().join("data/agent").canonicalize().unwrap();
        let label = format!("label=steading.agent={}", data.display());
        let listed = self.command(&[list, &["--filter", &label]].concat()).output().unwrap();
        String::from_utf8(listed.stdout).unwrap()
    }
}

#[test]
fn the_steps_of_a_job_run_in_its_container() {
    let Some(engine) = engine() else { return };
    let place = TestDir::empty();
    let steps = "- uses: actions/checkout@v6
      - id: made
        run: |
          echo \"$GREETING from $(cat /etc/where), $OF_IMAGE, $(cat a.c)\"
          cd; echo in $(ls -d .); cd \"$GITHUB_WORKSPACE\"
          echo made > out; echo v=1 >> \"$GITHUB_OUTPUT\"; sleep 1000 &
      - run: test ${{ steps.made.outputs.v }} = 1
      - uses: actions/upload-artifact@v4
        with: {name: it, path: out}
      - if: always()
        run: exit 3";
    let said = CommandOutput::of(engine.run(&place, steps).output().unwrap()).assert_exit(1);
    said.assert_contains("a | hello from the image, yes, the source")
        .assert_contains("exit code 3");
    assert_eq!(engine.left(&place), "");
}

#[test]
fn a_container_ends_with_its_job() {
    let Some(engine) = engine() else { return };
    for signal in [Signal::SIGINT, Signal::SIGKILL] {
        let place = TestDir::empty();
        let mut stead = engine.run(&place, "- run: echo begun; sleep 1000");
        let child = stead.stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap();
        let pid = Pid::from_raw(i32::try_from(child.id()).unwrap());
        wait_for(child, &["a | begun"], || {
            assert_ne!(engine.left(&place), "");
            kill(pid, signal).unwrap();
        });
        // Poll, because a killed `stead` process cannot wait for the container to be removed.
        let until = Instant::now() + ENGINE_TIMEOUT;
        while !engine.left(&place).is_empty() {
            assert!(Instant::now() < until, "the container stays after {signal}");
        }
    }
}

#[test]
fn an_image_that_nobody_has_is_the_pipelines_fault() {
    let Some(engine) = engine() else { return };
    let registry = TcpListener::bind("127.0.0.1:0").unwrap();
    let image = format!("127.0.0.1:{}/none:1", registry.local_addr().unwrap().port());
    // This thread runs until the test process exits.
    std::thread::spawn(move || {
        registry.incoming().for_each(|asked| serve_empty_registry(asked.unwrap()))
    });
    let place = TestDir::empty();
    let mut stead = engine.run(&place, "- run: 'true'");
    place.replace("ci.yml", IMAGE, &image);
    let said = CommandOutput::of(stead.output().unwrap()).assert_exit(1);
    said.assert_contains(&format!("cannot pull image `{image}`"));
}

#[test]
fn services_are_ports_of_the_machine_or_names_in_the_jobs_network() {
    let Some(engine) = engine() else { return };
    let service = |port: &str| {
        format!(
            "services:
      db:
        image: {IMAGE}
        env: {{SAYS: hello}}
        ports: ['{port}']
        options: --health-cmd \"test -f /ready\" --health-interval 10s
        command: sh -c \"sleep 1; touch /ready; while true; do echo $SAYS | nc -l -p 80; done\""
        )
    };
    let place = TestDir::empty();
    let steps = "- run: exec 3<>/dev/tcp/127.0.0.1/${{ job.services.db.ports['80'] }}; cat <&3";
    let said = CommandOutput::of(engine.run_with(&place, &service("80"), steps).output().unwrap());
    said.assert_exit(0).assert_contains("a | hello");
    engine.assert_cleaned_up(&place);

    // Occupy the host port. A container job does not publish service ports, so only the job on the
    // host fails.
    let taken = TcpListener::bind("0.0.0.0:0").unwrap();
    let port = format!("{}:80", taken.local_addr().unwrap().port());
    let with = format!("container: '{IMAGE}'\n    {}", service(&port));
    let said =
        CommandOutput::of(engine.run_with(&place, &with, "- run: nc db 80").output().unwrap());
    said.assert_exit(0).assert_contains("a | hello");
    let said = CommandOutput::of(engine.run_with(&place, &service(&port), steps).output().unwrap());
    said.assert_exit(1).assert_contains("service `db`: cannot start a container from image");
    engine.assert_cleaned_up(&place);
}

#[test]
fn runner_label_can_map_to_an_image() {
    let Some(engine) = engine() else { return };
    let place = TestDir::empty();
    let with = format!(
        "services:
      db:
        image: {IMAGE}
        ports: ['8080:80']
        command: sh -c \"while true; do echo db | nc -l -p 80; done\""
    );
    let steps = "- run: cat /etc/where; sleep 1; nc localhost ${{ job.services.db.ports['80'] }}
      - run: |
          sudo -E env A=1 sh -c 'echo \"as root: $A\"'
          test -S /var/run/docker.sock";
    let label = format!("ubuntu-latest=docker://{IMAGE}");
    let mut stead = engine.run_with(&place, &with, steps);
    let said = CommandOutput::of(stead.args(["--labels", &label]).output().unwrap()).assert_exit(0);
    said.assert_contains("a | the image")
        .assert_contains("a | db")
        .assert_contains("a | as root: 1");
}

/// Set `STEADING_CONTAINER_JOBS` to change the number of jobs, which defaults to 4.
#[test]
fn jobs_that_want_one_port_take_turns_at_it_unless_each_has_a_machine_of_its_own() {
    let Some(engine) = engine() else { return };
    let jobs = std::env::var("STEADING_CONTAINER_JOBS").map_or(4, |jobs| jobs.parse().unwrap());
    let port = crate::support::reserve_port();
    let legs = (0..jobs).map(|leg| leg.to_string()).collect::<Vec<_>>().join(", ");
    let with = format!(
        "strategy: {{matrix: {{n: [{legs}]}}}}
    services:
      db:
        image: {IMAGE}
        ports: ['{port}:80']
        options: --health-cmd true
        command: sh -c \"while true; do echo db | nc -l -p 80; done\""
    );
    let place = TestDir::empty();
    let run = |steps: &str, more: &[&str]| {
        let mut stead = engine.run_with(&place, &with, steps);
        let slots = jobs.to_string();
        CommandOutput::of(stead.args(["--slots", &slots]).args(more).output().unwrap())
            .assert_exit(0)
    };
    let ask = format!("- run: exec 3<>/dev/tcp/127.0.0.1/{port}; cat <&3");
    let said =
        run(&ask, &[]).assert_contains(&format!("Waiting for port {port}, which is in use by job"));
    assert_eq!(said.out.matches(" | db\n").count(), jobs, "{said}");

    // This listener is a barrier that responds only after all jobs have connected.
    let listener = TcpListener::bind("0.0.0.0:0").unwrap();
    let gate = listener.local_addr().unwrap().port();
    let all = std::thread::spawn(move || {
        let inside: Vec<TcpStream> = listener.incoming().take(jobs).map(Result::unwrap).collect();
        inside.into_iter().for_each(|mut one| one.write_all(b"all are here\n").unwrap());
    });
    let ask = format!(
        "- run: |
          nc localhost {port}
          set -- $(busybox ip route); nc $3 {gate}"
    );
    let said = run(&ask, &["--labels", &format!("ubuntu-latest=docker://{IMAGE}")]);
    all.join().unwrap();
    assert_eq!(said.out.matches(" | all are here\n").count(), jobs, "{said}");
}

#[test]
fn a_service_that_ends_fails_its_job_and_shows_why() {
    let Some(engine) = engine() else { return };
    let place = TestDir::empty();
    let db = format!(
        r#"{{"db":{{"image":"{IMAGE}","options":"--health-cmd false","command":"cat /none"}}}}"#
    );
    // Define the services with an expression, as workflows do when only some matrix jobs need a
    // service.
    let with = format!("services: ${{{{ fromJSON('{db}') }}}}");
    let steps = "- run: echo it never runs\n      - {if: failure(), run: echo it is told}";
    let said = CommandOutput::of(engine.run_with(&place, &with, steps).output().unwrap());
    let said = said
        .assert_exit(1)
        .assert_contains("Initialize containers … failed")
        .assert_contains("service `db` is not ready: the container exited with code 1")
        .assert_contains("can't open '/none'")
        .assert_contains("a | it is told");
    assert!(!said.out.contains("a | it never runs"), "{said}");
}

/// Steps can control a service's container with `docker`, as on GitHub. Some workflows rely on this
/// to configure a database.
#[test]
fn steps_may_do_with_a_service_what_they_like() {
    let Some(engine) = engine() else { return };
    let (place, name) = (TestDir::empty(), format!("db-{}", std::process::id()));
    let with = format!(
        "services:
      db:
        image: {IMAGE}
        options: --name {name}
        command: sh -c \"echo as process $$; exec sleep 1000\""
    );
    let steps = format!(
        "- run: |
          docker restart -t 0 {name} >/dev/null
          docker exec {name} cat /etc/where
          docker logs ${{{{ job.services.db.id }}}}
          docker run -d --name {name}-too --network ${{{{ job.container.network }}}} {IMAGE} sleep 1000 >/dev/null"
    );
    let said =
        CommandOutput::of(engine.run_with(&place, &with, &steps).output().unwrap()).assert_exit(0);
    // The service starts twice. Each start appears in the step's `docker logs` output and in the
    // service log after the job.
    assert_eq!(said.out.matches("a | as process 1").count(), 4, "{said}");
    said.assert_contains("a | the image");
    engine.assert_cleaned_up(&place);
    let left = engine.command(&["ps", "-aq", "--filter", &format!("name={name}")]).output();
    assert_eq!(String::from_utf8(left.unwrap().stdout).unwrap(), "");
}

#[test]
fn a_container_s_steps_run_side_by_side_and_may_write_to_its_first_process() {
    let Some(engine) = engine() else { return };
    let steps = "- run: echo to nobody > /proc/1/fd/1; echo > /proc/1/fd/2
      - id: one
        background: true
        run: until test -e /go; do true; done; echo \"one sees it\"; kill -9 $$
      - run: touch /go
      - {wait: one}
      - {if: failure(), run: echo it knows}";
    let said =
        CommandOutput::of(engine.run(&TestDir::empty(), steps).output().unwrap()).assert_exit(1);
    said.assert_contains("a | one sees it")
        .assert_contains("a | it knows")
        .assert_contains("killed by SIGKILL");
}

#[test]
fn actions_may_be_images() {
    let Some(engine) = engine() else { return };
    let place = TestDir::empty();
    place.write(
        "src/act/action.yml",
        "inputs: {who: {default: me}}
runs:
  using: docker
  image: Dockerfile
  args: ['${{ inputs.who }}', 'a  b', '']
  env: {MORE: '${{ inputs.who }}!', WHO: image}
  post-entrypoint: /post
",
    );
    let file = format!("FROM {IMAGE}\nCOPY main post /\nENTRYPOINT [\"sh\", \"/main\"]\n");
    place.write("src/act/Dockerfile", file);
    let main = "#!/bin/sh
echo \"$# of $1 and $2, $MORE $WHO $INPUT_WHO in $PWD and $HOME\"
cat a.c; test -s \"$GITHUB_EVENT_PATH\"; echo \"said=$1\" >> \"$GITHUB_OUTPUT\"
echo kept=it >> \"$GITHUB_STATE\"
";
    place.write("src/act/main", main);
    place.write("src/act/post", "#!/bin/sh\necho at the end $STATE_kept\n");
    let status = Command::new("chmod").arg("+x").arg(place.path().join("src/act/post")).status();
    assert!(status.unwrap().success());
    let steps = format!(
        "- uses: actions/checkout@v6
      - {{id: act, uses: ./act, with: {{who: you}}, env: {{WHO: step}}}}
      - run: echo 'it said ${{{{ steps.act.outputs.said }}}}'
      - {{uses: 'docker://{IMAGE}', with: {{entrypoint: /bin/cat, args: /etc/where a.c}}}}"
    );
    let said = CommandOutput::of(engine.run_with(&place, "env: {}", &steps).output().unwrap())
        .assert_exit(0);
    said.assert_contains(
        "a | 3 of you and a  b, you! step you in /github/workspace and /github/home",
    )
    .assert_contains("a | the source")
    .assert_contains("a | it said you")
    .assert_contains("a | the image")
    .assert_contains("a | at the end it");
}

#[test]
fn actions_in_javascript_run_in_containers_that_have_no_node() {
    let (Some(engine), Some(_)) = (engine(), Forge::new()) else { return };
    let place = TestDir::empty();
    place.write("src/js/action.yml", "runs: {using: node24, main: main.js}\n");
    let main = "const {execFileSync} = require('child_process');
console.log(require('fs').readFileSync('/etc/where', 'utf8').trim(), 'has no node');
console.log(execFileSync(process.execPath, ['-p', '40 + 2']).toString());
";
    place.write("src/js/main.js", main);
    let steps = "- uses: actions/checkout@v6
      - uses: ./js
      - {uses: actions/cache@v4, with: {path: /kept, key: k}}
      - run: test -f /kept/it && echo it was kept; mkdir -p /kept; touch /kept/it";
    let run = || CommandOutput::of(engine.run(&place, steps).output().unwrap()).assert_exit(0);
    run().assert_contains("a | the image has no node").assert_contains("a | 42");
    run().assert_contains("a | it was kept");
}

#[test]
fn steps_run_as_the_container_user() {
    let Some(engine) = engine() else { return };
    if !nix::unistd::geteuid().is_root() {
        return skip("root", "only root can change the owner of a file");
    }
    let place = TestDir::empty();
    let with = format!("container: {{image: '{IMAGE}', options: --user app --group-add 999}}");
    let steps =
        "- uses: actions/checkout@v6\n      - run: id; touch made; echo of app >> a.c; cat a.c";
    let said =
        CommandOutput::of(engine.run_with(&place, &with, steps).output().unwrap()).assert_exit(0);
    said.assert_contains("uid=1234(app) gid=1235 groups=10(wheel),999").assert_contains("of app");
}

#[test]
fn next_agent_cleans_up_after_a_killed_agent() {
    let Some(engine) = engine() else { return };
    let place = TestDir::empty();
    let kill_when_begun = |mut stead: Command| {
        let child = stead.stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap();
        let pid = Pid::from_raw(i32::try_from(child.id()).unwrap());
        wait_for(child, &["a | begun"], || kill(pid, Signal::SIGKILL).unwrap());
    };
    let steps = "- run: echo begun; sleep 1000";
    kill_when_begun(engine.run(&place, steps));
    let networks = || engine.listed(&place, &["network", "ls", "-q"]);
    assert_ne!(networks(), "", "nobody was there to remove it");
    // The next agent removes the leftover network. First check an agent that reuses the data
    // directory and runs no container job. Then check an agent with a different data directory.
    let label = place.path().join("data/agent").canonicalize().unwrap();
    let wait = format!(
        "- run: while docker network ls -q --filter label=steading.agent={} | grep .; do :; done",
        label.display()
    );
    CommandOutput::of(engine.run_with(&place, "env: {}", &wait).output().unwrap()).assert_exit(0);
    assert_eq!(networks(), "");
    kill_when_begun(engine.run(&place, steps));
    assert_ne!(networks(), "", "nobody was there to remove it");
    let other = TestDir::empty();
    CommandOutput::of(engine.run(&other, "- run: 'true'").output().unwrap()).assert_exit(0);
    engine.assert_cleaned_up(&place);
}

/// The step labels its container with the Compose project name, as `docker compose` does.
#[test]
fn compose_containers_are_removed_with_their_job() {
    let Some(engine) = engine() else { return };
    let other = engine.command(&["run", "-d", "--rm", IMAGE, "sleep", "1000"]).output().unwrap();
    let other = String::from_utf8(other.stdout).unwrap().trim().to_owned();
    let place = TestDir::empty();
    let with = format!(
        "services:
      flaky:
        image: {IMAGE}
        options: --restart on-failure --health-cmd \"test -f /ready\"
        command: sh -c \"test -f /was || touch /was /gone || exit; test -f /twice || exit 1$(touch /twice); touch /ready; exec sleep 1000\""
    );
    let steps = format!(
        "- run: |
          docker run -d --label com.docker.compose.project=$COMPOSE_PROJECT_NAME \\
            --name $COMPOSE_PROJECT_NAME-db {IMAGE} sleep 1000 >/dev/null
          docker network connect ${{{{ job.container.network }}}} {other}
      - {{uses: 'docker://{IMAGE}', with: {{entrypoint: /bin/sh, args: -c \"echo of $COMPOSE_PROJECT_NAME\"}}}}
      - run: docker exec $COMPOSE_PROJECT_NAME-db cat /etc/where; echo it was $COMPOSE_PROJECT_NAME"
    );
    let said =
        CommandOutput::of(engine.run_with(&place, &with, &steps).output().unwrap()).assert_exit(0);
    let said = said.assert_contains("a | the image").assert_contains("a | of job-");
    let name = said.out.split("it was ").nth(1).unwrap().split_whitespace().next().unwrap();
    let listed = engine.command(&["ps", "-aq", "--filter", &format!("name={name}")]).output();
    assert_eq!(String::from_utf8(listed.unwrap().stdout).unwrap(), "");
    engine.assert_cleaned_up(&place);
    let ended = engine.command(&["rm", "-f", &other]).output().unwrap();
    assert_eq!(String::from_utf8(ended.stdout).unwrap().trim(), other, "it was somebody else's");
}

#[test]
fn a_job_may_mount_the_engine_s_socket_itself() {
    let Some(engine) = engine() else { return };
    let socket = engine.host.strip_prefix("unix://").unwrap();
    let with =
        format!("container: {{image: '{IMAGE}', volumes: ['{socket}:/var/run/docker.sock']}}");
    let steps = "- run: test -S /var/run/docker.sock && echo it is there";
    let said =
        CommandOutput::of(engine.run_with(&TestDir::empty(), &with, steps).output().unwrap());
    said.assert_exit(0).assert_contains("a | it is there");
}

#[test]
fn docker_action_runs_as_the_image_user() {
    let Some(engine) = engine() else { return };
    let place = TestDir::empty();
    place.write("src/act/action.yml", "runs: {using: docker, image: Dockerfile}\n");
    let command = r#"["sh", "-c", "id; test -s $GITHUB_EVENT_PATH && cat a.c"]"#;
    place.write("src/act/Dockerfile", format!("FROM {IMAGE}\nUSER app\nENTRYPOINT {command}\n"));
    let steps = "- uses: actions/checkout@v6\n      - uses: ./act";
    let said = CommandOutput::of(engine.run_with(&place, "env: {}", steps).output().unwrap())
        .assert_exit(0);
    said.assert_contains("uid=1234(app) gid=1235").assert_contains("a | the source");
}

/// Responds to one request as a registry that has no images.
fn serve_empty_registry(mut asked: TcpStream) {
    let mut request = String::new();
    if BufReader::new(&asked).read_line(&mut request).is_err() {
        // The engine tries TLS first, and the handshake is not valid UTF-8.
        let _ = asked.write_all(b"HTTP/1.1 400 Bad Request\r\nConnection: close\r\n\r\n");
        return;
    }
    let (status, body) = match request.split(' ').nth(1) {
        Some("/v2/") => ("200 OK", "{}"),
        _ => ("404 Not Found", r#"{"errors": [{"code": "MANIFEST_UNKNOWN", "message": "none"}]}"#),
    };
    let length = body.len();
    let _ = write!(
        asked,
        "HTTP/1.1 {status}\r\nContent-Type: application/json\r\nContent-Length: {length}\r\n\
         Connection: close\r\n\r\n{body}"
    );
}
