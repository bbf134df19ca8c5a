//! Tests real build tools that are configured only with the settings that `stead door` prints.
//!
//! For each tool, `protocol-tests/clients/NAME.sh` builds three targets and prints how many of them
//! the tool counts as cache hits.
//!
//! The tests look for the build tools in the directories that `STEADING_CLIENTS` lists, in the same
//! format as `PATH`. With `--nocapture`, each test prints its tool's row for the table in
//! `ops/docs/build-tools.md`.

use std::convert::Infallible;
use std::path::PathBuf;
use std::process::Command;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

use steading_capabilities::skip;
use steading_protocol_tests::test_cluster::Cluster;
use steading_protocol_tests::test_farm::{Farm, Process, wait_for};
use tokio_stream::wrappers::UnixListenerStream;
use tokio_util::sync::CancellationToken;
use tonic::Status;
use tonic::body::Body;
use tonic::codegen::http::Request;
use tower::ServiceExt as _;

use crate::STEAD;

macro_rules! clients {
    ($($name:ident: $program:literal),*) => {$(
        #[test]
        fn $name() {
            builds_whatever_the_cache_does(stringify!($name), $program);
        }
    )*};
}

clients!(bazel: "bazel", buildgrid: "bgd", buildstream: "bst", ccache: "ccache", gradle: "gradle", moon: "moon",
    nx: "nx", pants: "pants", recc: "recc", sccache: "sccache", turbo: "turbo");

#[test]
fn settings_printed_with_a_token_work_on_its_users_proxies() {
    if !super::has_program("curl") {
        return;
    }
    let cluster = Cluster::without_agents(STEAD, 1);
    let farm = cluster.farm();
    cluster.stead(&["project", "add", "web"]);
    let made = cluster.output(&["token", "create", "--name", "ada", "--for-cache", "web"]);
    cluster.stead(&["grant", "add", "ada", "run", "--project", "web"]);
    let [token, lines] = [&made.stdout, &made.stderr].map(|it| String::from_utf8_lossy(it));
    let of_turbo = Vec::from_iter(lines.lines().filter(|it| it.starts_with("export TURBO_")));
    let login =
        format!("login --context ada.json --token {token} --coordinator {}", cluster.endpoints());
    assert!(farm.stead(&Vec::from_iter(login.split_whitespace())).status.success());
    for (name, how, want) in [("one", "-X PUT -d built -o /dev/null", ""), ("other", "", "built")] {
        let words =
            format!("door --context ada.json --project web --listen 127.0.0.1:0 --data-dir {name}");
        let door = farm.spawn(name, &Vec::from_iter(words.split(' ')), false);
        let script = format!(
            "{}; curl -fsS {how} -H \"authorization: Bearer $TURBO_TOKEN\" $TURBO_API/v8/artifacts/a",
            of_turbo.join(";").replace("127.0.0.1:7007", &address_of(farm, name))
        );
        let out = Command::new("sh").args(["-c", &script]).output().expect("sh");
        assert!(out.status.success() && out.stdout == want.as_bytes(), "{out:?}");
        door.terminate();
    }
}

#[test]
fn trusted_proxy_accepts_only_its_token_and_jobs_get_their_own() {
    if !super::has_program("curl") {
        return;
    }
    let cluster = Cluster::without_agents(STEAD, 1);
    let farm = cluster.farm();
    cluster.stead(&["project", "add", "web"]);
    cluster.stead(&["grant", "add", "local", "run", "--vouch", "--project", "web"]);
    let socket = format!("unix:{}", cluster.data_dir(0).join("admin.sock").display());
    let stead = |name: &str, words: &str| {
        let mut command = farm.command(name, farm.program(), &Vec::from_iter(words.split(' ')));
        command
            .env("HOME", cluster.data_dir(0).with_file_name("home"))
            .env_remove("XDG_CONFIG_HOME")
            .env_remove("XDG_CACHE_HOME");
        command
    };
    let words = format!("door --trusted --project web --listen 127.0.0.1:0 --coordinator {socket}");
    let _door = farm.start_command("door", stead("door", &words), false);
    let address = address_of(farm, "door");
    let answer = |mut lines: Command| {
        let lines = String::from_utf8(lines.output().expect("it runs").stdout).expect("text");
        let script = format!(
            "{lines}curl -so /dev/null -w '%{{http_code}}' -H \"authorization: Bearer $TURBO_TOKEN\" $TURBO_API/v8/artifacts/a"
        );
        String::from_utf8(Command::new("sh").args(["-c", &script]).output().expect("sh").stdout)
            .expect("text")
    };
    for (more, want) in [
        ("--trusted --project web", "404"),
        ("--project web", "401"),
        ("--trusted --project api", "401"),
    ] {
        assert_eq!(
            answer(stead("lines", &format!("door --listen {address} {more} --lines turbo"))),
            want,
            "{more}"
        );
    }
    // A user who has only the regular tokens cannot derive a token for the trusted proxy.
    let (home, other) =
        (cluster.data_dir(0).with_file_name("home"), tempfile::tempdir().expect("a home"));
    let tokens = ".config/steading/context.door";
    std::fs::create_dir_all(other.path().join(".config/steading")).expect("its folder");
    std::fs::copy(home.join(tokens), other.path().join(tokens)).expect("the ordinary tokens");
    let mut lines =
        stead("lines", &format!("door --listen {address} --trusted --project web --lines turbo"));
    lines.env("HOME", other.path());
    assert_eq!(answer(lines), "401");
    let mut of_job = stead("lines", "door --lines turbo");
    of_job.env("STEADING_CACHE_URL", "http://127.0.0.1:1").env("STEADING_CACHE_TOKEN", "its-own");
    let lines = String::from_utf8(of_job.output().expect("it runs").stdout).expect("text");
    assert!(lines.contains("127.0.0.1:1'") && lines.contains("'its-own'"), "{lines}");
}

#[test]
fn the_settings_for_recc_put_the_compiler_into_its_key() {
    let mut lines = Command::new(STEAD);
    lines.args(["door", "--lines", "recc"]);
    lines.env("STEADING_CACHE_URL", "http://127.0.0.1:1").env("STEADING_CACHE_TOKEN", "token");
    let lines = String::from_utf8(lines.output().expect("it runs").stdout).expect("text");
    let [old, same, new] = ["echo 15", "echo 15", "echo 16"].map(|compiler| {
        let script = format!("{lines}printenv RECC_REMOTE_PLATFORM_compiler");
        let out =
            Command::new("sh").args(["-ec", &script]).env("CC", compiler).output().expect("sh");
        assert!(out.status.success(), "{out:?}");
        out.stdout
    });
    assert!(old == same && old != new);
}

/// Waits until the named cache proxy is listening, and returns its address.
fn address_of(farm: &Farm, door: &str) -> String {
    wait_for("the door", || farm.log(door).contains("--lines"));
    let log = farm.log(door);
    let address = log.lines().find_map(|it| it.strip_prefix("listening on http://"));
    address.expect("it says where").to_owned()
}

/// The simulated condition of the connection between the cache proxy and the farm.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum CacheCondition {
    Fine,
    /// Each request is delayed by two seconds.
    Slow,
    Full,
    ReadOnly,
    /// The connection is cut during the third request.
    Killed,
}

fn builds_whatever_the_cache_does(tool: &str, program: &str) {
    let folders = std::env::var("STEADING_CLIENTS").unwrap_or_default();
    if !folders.split(':').any(|it| !it.is_empty() && PathBuf::from(it).join(program).exists()) {
        return skip(&format!("client-{tool}"), format!("no `{program}` in STEADING_CLIENTS"));
    }
    let farm = Farm::new(STEAD);
    let _coordinator = farm.coordinator();
    assert!(
        farm.stead(&["project", "add", "default", "--coordinator", &farm.endpoint()])
            .status
            .success()
    );
    let path = format!("{folders}:{}", std::env::var("PATH").unwrap_or_default());
    let client = Client { farm, tool, path, builds: AtomicU32::new(0) };
    let (version, clean) = client.build(CacheCondition::Fine, "a");
    let [again, slow, killed, read_only] = [
        CacheCondition::Fine,
        CacheCondition::Slow,
        CacheCondition::Killed,
        CacheCondition::ReadOnly,
    ]
    .map(|way| client.build(way, "a").1);
    let new = [
        (CacheCondition::Killed, "b"),
        (CacheCondition::Full, "c"),
        (CacheCondition::ReadOnly, "c"),
        (CacheCondition::Slow, "c"),
        (CacheCondition::Fine, "c"),
    ];
    let new = new.map(|(way, salt)| client.build(way, salt).1);
    println!("| {tool} | {version} | {clean} | {again} | {slow} | {killed} | {read_only} |");
    assert_eq!((clean, again, read_only), (0, 3, 3));
    assert!(slow == 3 || tool == "pants", "only Pants runs what it does not find in a moment");
    assert!(killed < 3 || tool == "buildgrid", "only BuildGrid has all by the third request");
    assert_eq!(
        new,
        [0, 0, 0, 0, 3],
        "what a slow cache is given it keeps, and a full one does not"
    );
}

struct Client<'a> {
    farm: Farm,
    tool: &'a str,
    path: String,
    builds: AtomicU32,
}

impl Client<'_> {
    /// Builds with an empty source directory, home directory and proxy store. Returns the tool's
    /// version and its number of cache hits.
    fn build(&self, way: CacheCondition, salt: &str) -> (String, u32) {
        let name = format!("b{}", self.builds.fetch_add(1, Ordering::Relaxed));
        let dir = self.farm.dir().join(&name);
        ["home", "source"]
            .iter()
            .for_each(|it| std::fs::create_dir_all(dir.join(it)).expect("make it"));
        let _between = start_fault_proxy(&self.farm, dir.join("s"), way).drop_guard();
        let stead = |args: &[&str]| {
            let mut command = self.farm.command(&name, self.farm.program(), args);
            command.env("HOME", &dir).env_remove("XDG_CONFIG_HOME").env_remove("XDG_CACHE_HOME");
            command
        };
        let endpoint = format!("unix:{}", dir.join("s").display());
        let door = stead(&["door", "--listen", "127.0.0.1:0", "--coordinator", &endpoint]);
        let door: Process = self.farm.start_command(&name, door, false);
        let address = &address_of(&self.farm, &name);
        let lines =
            stead(&["door", "--listen", address, "--lines", self.tool]).output().expect("it runs");
        std::fs::write(dir.join("lines"), lines.stdout).expect("write them");
        let driver = format!("{}/clients/{}.sh", env!("CARGO_MANIFEST_DIR"), self.tool);
        let mut build = Command::new("bash");
        build.arg(driver).current_dir(dir.join("source")).env_clear().env("PATH", &self.path);
        build.env("HOME", dir.join("home")).env("LINES", dir.join("lines")).env("SALT", salt);
        let out = build.env("LANG", "C.UTF-8").output().expect("there is bash");
        let [said, warned] = [&out.stdout, &out.stderr].map(|it| String::from_utf8_lossy(it));
        assert!(out.status.success(), "{way:?} {salt}: {said}\n{warned}\n{}", self.farm.log(&name));
        if matches!(way, CacheCondition::Fine | CacheCondition::Slow | CacheCondition::ReadOnly) {
            door.terminate();
        }
        let told =
            |what| said.lines().rev().find_map(|it| it.strip_prefix(what)).expect("it says so");
        (told("version: ").to_owned(), told("hits: ").parse().expect("a number"))
    }
}

/// Forwards requests from `socket` to the farm, injecting the given fault, until the returned token
/// is cancelled.
fn start_fault_proxy(farm: &Farm, socket: PathBuf, way: CacheCondition) -> CancellationToken {
    let listener = std::os::unix::net::UnixListener::bind(socket).expect("listen");
    listener.set_nonblocking(true).expect("for tokio");
    let (end, endpoint, requests) =
        (CancellationToken::new(), farm.endpoint(), Arc::new(AtomicU32::new(0)));
    let (kill, ended) = (end.clone(), end.clone());
    let serve = async move {
        let channel = steading_agent::connect(&endpoint, false).expect("an endpoint");
        let pass_on = tower::service_fn(move |request: Request<Body>| {
            let (channel, kill, requests) = (channel.clone(), kill.clone(), Arc::clone(&requests));
            async move {
                let writes =
                    ["Update", "/Write"].iter().any(|it| request.uri().path().contains(it));
                match way {
                    CacheCondition::Slow => tokio::time::sleep(Duration::from_secs(2)).await,
                    CacheCondition::Full if writes => {
                        return Ok(Status::resource_exhausted("full").into_http());
                    }
                    CacheCondition::ReadOnly if writes => {
                        return Ok(Status::permission_denied("no").into_http());
                    }
                    CacheCondition::Killed if requests.fetch_add(1, Ordering::Relaxed) >= 2 => {
                        kill.cancel();
                        std::future::pending::<()>().await;
                    }
                    _ => (),
                }
                let answer = channel.oneshot(request).await;
                Ok::<_, Infallible>(
                    answer.unwrap_or_else(|_| Status::unavailable("away").into_http()),
                )
            }
        });
        let incoming =
            UnixListenerStream::new(tokio::net::UnixListener::from_std(listener).expect("listen"));
        ended
            .run_until_cancelled(
                tonic::transport::Server::builder().serve_with_incoming(pass_on, incoming),
            )
            .await;
    };
    std::thread::spawn(move || {
        tokio::runtime::Builder::new_current_thread()
            .enable_all()
            .build()
            .expect("a runtime")
            .block_on(serve);
    });
    end
}
