//! Tests join tokens, certificates and context files with real coordinator, agent and client
//! processes.

use std::io::{BufRead as _, BufReader};
use std::path::{Path, PathBuf};
use std::process::{Child, Stdio};
use std::time::{Duration, Instant, SystemTime};

use crate::support::{CommandOutput, TestDir};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use rcgen::{CertificateParams, ExtendedKeyUsagePurpose, Issuer, KeyPair, SanType};
use steading_proto::tls::{Identity, has_expired};

#[test]
fn a_farm_over_mtls_is_joined_by_tokens_and_left_by_denial() {
    let farm = Farm::start();
    let place = &farm.place;
    place
        .run(&["runs", "--coordinator", &farm.endpoint])
        .assert_exit(2)
        .assert_contains("no client certificate for");

    // Create the first admin through the coordinator's local admin socket.
    let token = farm.token(&["--role", "admin", "--name", "root"]);
    let login = ["login", "--token", &token, "--coordinator", &farm.endpoint];
    place
        .run(&[&login[..], &["--context", "admin.json"]].concat())
        .assert_exit(0)
        .assert_contains("/admin/root");
    place
        .run(&[&login[..], &["--context", "other.json"]].concat())
        .assert_exit(2)
        .assert_contains("has no uses left");
    place
        .run(&["token", "list", "--context", "admin.json"])
        .assert_exit(0)
        .assert_contains("USES LEFT")
        .assert_contains("root");
    // After a login to the default context file, later commands need no `--context`.
    place.run(&["status"]).assert_exit(2).assert_contains("`stead login`");
    let token = farm.token(&["--role", "admin", "--name", "eve"]);
    place.run(&["login", "--token", &token, "--coordinator", &farm.endpoint]).assert_exit(0);
    let of_ci = farm.token(&["--role", "client", "--name", "tried"]);
    let tried = ["login", "--token", &of_ci, "--coordinator", &farm.endpoint];
    place
        .run(&tried)
        .assert_exit(2)
        .assert_contains("would replace your login as admin `eve`")
        .assert_contains("--name eve");
    place
        .run(&[&tried[..], &["--name", "tried"]].concat())
        .assert_exit(2)
        .assert_contains("hint: keep both");
    place.run(&[&tried[..], &["--context", "tried.json"]].concat()).assert_exit(0);
    place
        .run(&["status"])
        .assert_exit(3)
        .assert_contains("1 coordinator; 0 agents")
        .assert_contains("the farm has no agents");
    place.run(&["runs"]).assert_exit(0);
    place.run(&["runs", "--coordinator", &farm.endpoint]).assert_exit(0);

    // An agent needs the token only for its first start.
    let token = farm.token(&["--role", "agent"]);
    let slip = ["login", "--token", &token, "--coordinator", &farm.endpoint, "--name", "eve"];
    place.run(&slip).assert_exit(2).assert_contains("this join token is for `stead agent --join`");
    place.run(&["runs"]).assert_exit(0);
    let words = ["agent", "--coordinator", &farm.endpoint, "--data-dir", "agent", "--user", "self"];
    let named = [&words[..], &["--name", "a"]].concat();
    place.run(&named).assert_exit(2).assert_contains("stead token create --role agent");
    let of_admin = farm.token(&["--role", "admin"]);
    place
        .run(&[&named[..], &["--join", &of_admin]].concat())
        .assert_exit(2)
        .assert_contains("is for `stead login`");
    let first =
        ChildGuard(place.stead(&[&named[..], &["--join", &token]].concat()).spawn().unwrap());
    place.write(
        "work/ci.yml",
        "on: push\njobs:\n  a:\n    runs-on: self-hosted\n    steps:\n      - run: echo it ran\n",
    );
    let submit = ["submit", "work/ci.yml", "--source", "work", "--wait", "--context"];
    place
        .run(&[&submit[..], &["admin.json"]].concat())
        .assert_exit(0)
        .assert_contains("a | it ran");
    place.run(&["status"]).assert_exit(0).assert_contains("no problems found");
    let another = farm.token(&["--role", "agent"]);
    let twin = ["agent", "--coordinator", &farm.endpoint, "--data-dir", "twin", "--user", "self"];
    place
        .run(&[&twin[..], &["--name", "a", "--join", &another]].concat())
        .assert_exit(2)
        .assert_contains("--name");
    place.write("work/gpu.yml", "on: push\njobs: {b: {runs-on: gpu, steps: [{run: 'true'}]}}");
    place
        .run(&["submit", "work/gpu.yml", "--project", "other"])
        .assert_exit(0)
        .assert_contains("has no runs yet");
    place.run(&["status"]).assert_exit(3).assert_contains(
        "1 job cannot run on any agent; `b` of run-2 is waiting: no agent has label `gpu`",
    );
    place
        .run(&["runs"])
        .assert_exit(0)
        .assert_contains("PROJECT")
        .assert_contains(" other ")
        .assert_contains("admin:eve")
        .assert_contains("admin:root");
    place.run(&["cancel", "run-2"]).assert_exit(0);
    // Submit through a different endpoint. The CLI cannot tell that it is the same farm, so
    // `stead runs` notes where the latest run was submitted.
    place.run(&["submit", "work/ci.yml", "--wait", "--coordinator", &farm.socket]).assert_exit(0);
    let runs = place.stead(&["runs"]).current_dir(place.path().join("work")).output().unwrap();
    CommandOutput::of(runs).assert_exit(0).assert_contains("the latest run was submitted to unix:");
    place.run(&["submit", "work/ci.yml", "--wait"]).assert_exit(0);
    place.run(&["run", "work/ci.yml"]).assert_exit(0);
    let runs = place.stead(&["runs"]).current_dir(place.path().join("work")).output().unwrap();
    CommandOutput::of(runs).assert_exit(0).assert_contains("for the farm, pass `--context ");
    drop(first);
    place.run(&["deny", "agent/a", "--context", "admin.json"]).assert_exit(0);
    place.run(&named).assert_exit(2).assert_contains("access for this identity was revoked");
    place
        .run(&["allow", "agent/a", "--context", "admin.json"])
        .assert_exit(0)
        .assert_contains("restart the agent");
    let _second = ChildGuard(place.stead(&named).spawn().unwrap());
    place
        .run(&[&submit[..], &["admin.json"]].concat())
        .assert_exit(0)
        .assert_contains("a | it ran");

    // A client may submit runs but may not use admin commands.
    let token = farm.token(&["--role", "client"]);
    let login = ["login", "--token", &token, "--coordinator", &farm.endpoint];
    let login = [&login[..], &["--context", "ada.json"]].concat();
    place.run(&login).assert_exit(2).assert_contains("--name");
    let said = place.run(&[&login[..], &["--name", "ada"]].concat()).assert_exit(0);
    let ada = said.out.trim().to_owned();
    place.run(&[&submit[..], &["ada.json"]].concat()).assert_exit(0);
    place
        .run(&["token", "list", "--context", "ada.json"])
        .assert_exit(2)
        .assert_contains("it requires the admin role");

    // Eve is an admin, so denying `client/eve` would not revoke her access.
    place.run(&["deny", "client/eve"]).assert_exit(2).assert_contains("--force");
    place.run(&["allow", "client/eve"]).assert_exit(2);
    place
        .run(&["token", "revoke", "none"])
        .assert_exit(2)
        .assert_contains("join token `none` not found");
    let leaked = farm.token(&["--role", "admin", "--name", "mallory"]);
    let said =
        place.run(&["token", "revoke", &leaked]).assert_exit(0).assert_contains("revoked token");
    assert!(!said.out.contains(&leaked), "{said}");
    let login = ["login", "--token", &leaked, "--coordinator", &farm.endpoint];
    place.run(&[&login[..], &["--context", "mallory.json"]].concat()).assert_exit(2);

    let mut waits =
        place.stead(&["submit", "work/gpu.yml", "--wait", "--json", "--context", "ada.json"]);
    let mut waits = waits.stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap();
    let mut told = BufReader::new(waits.stderr.take().unwrap()).lines().map(Result::unwrap);
    told.find(|line| line.contains("waiting: ")).unwrap();
    place.run(&["deny", &ada, "--context", "admin.json"]).assert_exit(0);
    assert!(told.any(|line| line.contains("which may still be in progress")));
    let left = CommandOutput::of(waits.wait_with_output().unwrap()).assert_exit(2).json();
    assert_eq!(left["result"], "unknown");
    place.run(&["cancel", left["run"].as_str().unwrap(), "--context", "admin.json"]).assert_exit(0);
    place
        .run(&["runs", "--context", "ada.json"])
        .assert_exit(2)
        .assert_contains("access for this identity was revoked");
    place
        .run(&["bridge", "list", "--context", "ada.json"])
        .assert_exit(2)
        .assert_contains("access for this identity was revoked");
    place.run(&["allow", &ada, "--context", "admin.json"]).assert_exit(0);
    place.run(&["runs", "--context", "ada.json"]).assert_exit(0).assert_contains("run-1");

    // An invalid file or object store is a usage error (exit code 2).
    place
        .run(&[&login[..5], &["--context", "ada.json/x.json"]].concat())
        .assert_exit(2)
        .assert_contains("ada.json/");
    place.run(&["backup", "nowhere/b"]).assert_exit(2);
    place.write("value", "hush");
    place
        .run(&["secret", "set", "KEY", "--project", "other", "--from-file", "value"])
        .assert_exit(0);
    place.run(&["backup", "b"]).assert_exit(0);
    let restore = ["restore", "b", "--data-dir", "restored"];
    place
        .run(&[&restore[..], &["--keys", "ada.json"]].concat())
        .assert_exit(2)
        .assert_contains("is not a secrets encryption key");
    place.write("of-another", [7; 32]);
    place
        .run(&[&restore[..], &["--keys", "of-another"]].concat())
        .assert_exit(2)
        .assert_contains("cannot decrypt any secret");
    place
        .run(&[&restore[..], &["--object-store", "work"]].concat())
        .assert_exit(2)
        .assert_contains("has no record of cluster");
    place.run(&restore).assert_exit(0).assert_contains("must be set again");
}

#[test]
fn login_honors_steading_context_and_preserves_other_logins() {
    let farm = Farm::start();
    let (place, token) = (&farm.place, farm.token(&["--role", "admin", "--uses", "3"]));
    let login = |name: &str, context: &str| {
        let words = ["login", "--token", &token, "--name", name, "--coordinator", &farm.endpoint];
        CommandOutput::of(place.stead(&words).env("STEADING_CONTEXT", context).output().unwrap())
    };
    // A rejected login writes nothing and does not use up the token.
    login("ada", "first").assert_exit(2).assert_contains("is a directory");
    login("ada", "farm.ada").assert_exit(0);
    assert!(!login("eve", "farm.eve").assert_exit(0).to_string().contains("replaced"));
    login("eve", "farm.ada.json")
        .assert_exit(2)
        .assert_contains("may belong to another context file");
    login("ada", "farm.ada").assert_exit(2).assert_contains("points to an existing context file");
    let again = ["login", "--token", &token, "--name", "ada", "--coordinator", &farm.endpoint];
    // Delete the context file to simulate an interrupted login.
    std::fs::remove_file(place.path().join("farm.ada")).unwrap();
    let said = place.run(&[&again[..], &["--context", "farm.ada"]].concat()).assert_exit(0);
    said.assert_contains("replaced the login of `ada` but reused its private key");
}

#[test]
fn a_denied_admin_does_not_come_back_by_a_token_of_her_own() {
    let farm = Farm::start();
    let (place, at) = (&farm.place, ["--coordinator", &farm.endpoint]);
    let login = |token: &str, name: &str| {
        place.run(
            &[&["login", "--token", token, "--name", name, "--context", name][..], &at].concat(),
        )
    };
    login(&farm.token(&["--role", "admin"]), "eve").assert_exit(0);
    let kept =
        place.run(&["token", "create", "--role", "admin", "--context", "eve"]).assert_exit(0).out;
    place.run(&["token", "list", "--context", "eve"]).assert_exit(0).assert_contains("admin:eve");
    place
        .run(&["deny", "admin/eve", "--context", "eve"])
        .assert_exit(2)
        .assert_contains("is your own identity");
    place.run(&["deny", "admin/eve", "--coordinator", &farm.socket]).assert_exit(0);
    login(kept.trim(), "other")
        .assert_exit(2)
        .assert_contains("the admin who created this join token has since been denied");
    place.run(&["allow", "admin/eve", "--coordinator", &farm.socket]).assert_exit(0);
    login(kept.trim(), "other").assert_exit(0);
}

#[test]
fn a_coordinator_of_one_farm_says_that_it_does_not_use_the_token_of_another() {
    let (mut old, new) = (Farm::start(), Farm::start());
    old.coordinators.clear();
    let token = new.token(&["--role", "coordinator"]);
    let words = format!(
        "coordinator --data-dir first --listen https://127.0.0.1:0 --object-store blobs --join {} --token {token}",
        new.endpoint
    );
    let mut again = old.place.stead(&Vec::from_iter(words.split(' ')));
    let child = again.stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap();
    let pid = Pid::from_raw(child.id().cast_signed());
    crate::support::wait_for(child, &["listening on"], || kill(pid, Signal::SIGKILL).unwrap())
        .assert_contains("start with an empty data directory");
}

#[test]
fn expired_client_certificate_is_renewed() {
    let farm = Farm::start();
    let place = &farm.place;
    let token = farm.token(&["--role", "client", "--name", "ada"]);
    let login = ["login", "--token", &token, "--coordinator", &farm.endpoint];
    let ada = place.run(&login).assert_exit(0).out.trim().to_owned();
    let identity = place.path().join("config/steading/context.identity");
    farm.expire_certificate(&identity);
    place.run(&["runs"]).assert_exit(0);
    assert!(!has_expired(&Identity::load(&identity).unwrap()), "it has a new one");

    // An expired certificate is not renewed if the identity is denied or its name now belongs to
    // another key.
    farm.expire_certificate(&identity);
    place.run(&["deny", &ada, "--coordinator", &farm.socket]).assert_exit(0);
    place.run(&["runs"]).assert_exit(2).assert_contains("access for this identity was revoked");
    place.run(&["allow", &ada, "--coordinator", &farm.socket]).assert_exit(0);
    let token = farm.token(&["--role", "client", "--name", "ada"]);
    let login = ["login", "--token", &token, "--coordinator", &farm.endpoint];
    place.run(&[&login[..], &["--context", "new.json"]].concat()).assert_exit(0);
    let said = place
        .run(&["runs"])
        .assert_exit(2)
        .assert_contains("stead token create --role client --name ada");
    assert_eq!(said.err.matches("stead token create").count(), 1, "{said}");
}

#[test]
fn an_agent_that_was_off_for_days_comes_back_by_a_coordinator_that_it_remembers() {
    let farm = Farm::start();
    let (place, token) = (&farm.place, farm.token(&["--role", "agent"]));
    let connect = |told: &str| {
        let words =
            ["agent", "--coordinator", told, "--data-dir", "a", "--user", "self", "--join", &token];
        let mut agent = ChildGuard(place.stead(&words).stdout(Stdio::piped()).spawn().unwrap());
        let said = BufReader::new(agent.0.stdout.take().unwrap()).lines().next();
        assert!(said.expect("it connects").unwrap().starts_with("connected as"));
    };
    connect(&farm.endpoint);
    let (identity, gone) = (place.path().join("a/identity"), "https://127.0.0.1:1");
    let cluster = Identity::load(&identity).unwrap().current().certified.id.cluster().to_owned();
    place.write("a/coordinators", format!("{cluster} {gone}\n{}\n", farm.endpoint));
    farm.expire_certificate(&identity);
    connect(gone);
}

#[test]
fn an_expired_certificate_is_not_blamed_while_the_farm_is_down() {
    let mut farm = Farm::start();
    let token = farm.token(&["--role", "admin", "--name", "ada"]);
    farm.place.run(&["login", "--token", &token, "--coordinator", &farm.endpoint]).assert_exit(0);
    farm.expire_certificate(&farm.place.path().join("config/steading/context.identity"));
    farm.coordinators.clear();
    // Use a command that the CLI does not retry.
    let said = farm
        .place
        .run(&["issuer", "remove", "ci"])
        .assert_exit(3)
        .assert_contains("the coordinator is not responding");
    assert!(!said.err.contains("may have been applied"), "{said}");
    assert!(!said.err.contains("certificate") && !said.err.contains("stead login"), "{said}");
}

#[test]
fn coordinators_join_by_token_and_any_of_them_lets_others_in() {
    let mut farm = Farm::start();
    let token = farm.token(&["--role", "coordinator", "--uses", "2"]);
    let first = farm.endpoint.clone();
    let joined = ["second", "third"].map(|name| {
        let join = ["--join", &first, "--token", &token];
        let (endpoint, _) = farm.listen(name, &join);
        endpoint
    });
    let voters = || farm.place.run(&["cluster", "status", "--coordinator", &farm.socket]).out;
    let deadline = Instant::now() + JOIN_TIMEOUT;
    while !voters().contains(": 3 voters") {
        assert!(Instant::now() < deadline, "{}", voters());
    }
    // Log in through the two followers, which forward the request or redirect to the leader.
    let token = farm.token(&["--role", "admin", "--name", "root"]);
    let others = joined.join(",");
    let login = ["login", "--token", &token, "--coordinator", &others, "--context", "c.json"];
    farm.place
        .run(&login)
        .assert_exit(0)
        .assert_contains("logged in as `root` to a farm with 3 coordinators");
    let context = std::fs::read_to_string(farm.place.path().join("c.json")).unwrap();
    assert!(context.contains(&format!("{first:?}")), "it learns of the third: {context}");
    farm.place
        .run(&["token", "list", "--context", "c.json"])
        .assert_exit(0)
        .assert_contains("root");
    farm.place
        .run(&["cluster", "status", "--context", "c.json"])
        .assert_exit(0)
        .assert_contains("3 voters");

    farm.place
        .write("c.json", format!(r#"{{"coordinators": ["{first}"], "identity": "c.identity"}}"#));
    farm.place.run(&["status", "--context", "c.json"]).assert_contains("3 coordinators");
    let context = std::fs::read_to_string(farm.place.path().join("c.json")).unwrap();
    assert!(joined.iter().all(|it| context.contains(it)), "it learns by asking: {context}");

    // Renewing the certificate updates the context file with added and removed coordinators. Other
    // addresses, such as a load balancer, are kept.
    let (path, balancer) = (farm.place.path().join("c.json"), "https://127.0.0.1:1");
    let old =
        serde_json::json!({"coordinators": [joined[1], first, balancer], "identity": "c.identity"});
    std::fs::write(&path, old.to_string()).unwrap();
    farm.place
        .run(&["cluster", "remove", "3", "--force", "--coordinator", &farm.socket])
        .assert_exit(0);
    farm.expire_certificate(&farm.place.path().join("c.identity"));
    farm.place.run(&["runs", "--context", "c.json"]).assert_exit(0);
    let new: serde_json::Value = serde_json::from_slice(&std::fs::read(&path).unwrap()).unwrap();
    assert_eq!(new["coordinators"], serde_json::json!([first, balancer, joined[0]]));
}

#[test]
fn a_coordinator_that_waits_for_others_stops_when_it_is_told_to() {
    let place = TestDir::empty();
    let words = ["coordinator", "--data-dir", "d", "--listen", "unix:s", "--object-store", "blobs"];
    let mut process = place
        .stead(&[&words[..], &["--join", "unix:/nobody/listens"]].concat())
        .env("STEADING_LOG", "steading_coordinator=debug")
        .stderr(Stdio::piped())
        .spawn()
        .unwrap();
    let mut lines = BufReader::new(process.stderr.take().unwrap()).lines().map_while(Result::ok);
    let process = ChildGuard(process);
    assert!(lines.any(|line| line.contains("not admitted to the cluster yet")), "it does not wait");
    let pid = Pid::from_raw(i32::try_from(process.0.id()).unwrap());
    kill(pid, Signal::SIGTERM).unwrap();
    // The coordinator exits immediately, without another message about its peers.
    assert!(
        !lines.any(|line| line.contains("cannot reach any coordinator of the cluster")),
        "it waits on"
    );
    assert_eq!(process.status(), Some(130));
    assert!(!place.path().join("s").exists(), "its socket is left");
}

/// Timeout for new coordinators to become voters.
const JOIN_TIMEOUT: Duration = Duration::from_secs(60);

/// A child process that is terminated on drop.
pub(crate) struct ChildGuard(pub(crate) Child);

impl ChildGuard {
    /// Waits for the process to exit and returns its exit code.
    fn status(mut self) -> Option<i32> {
        self.0.wait().unwrap().code()
    }
}

impl Drop for ChildGuard {
    fn drop(&mut self) {
        // Stop the process even if the test fails.
        if let Ok(None) = self.0.try_wait() {
            let pid = Pid::from_raw(i32::try_from(self.0.id()).unwrap());
            let _ = kill(pid, Signal::SIGTERM);
            let _ = self.0.wait();
        }
    }
}

/// Coordinator processes that listen over mTLS and share a temporary directory.
pub(crate) struct Farm {
    pub(crate) coordinators: Vec<ChildGuard>,
    pub(crate) place: TestDir,
    pub(crate) endpoint: String,
    pub(crate) socket: String,
}

impl Farm {
    pub(crate) fn start() -> Self {
        let (place, none) = (TestDir::empty(), String::new());
        let mut farm =
            Self { coordinators: Vec::new(), place, endpoint: none.clone(), socket: none };
        (farm.endpoint, farm.socket) = farm.listen("first", &[]);
        farm
    }

    /// Starts a coordinator, and returns its mTLS endpoint and its admin socket.
    pub(crate) fn listen(&mut self, name: &str, words: &[&str]) -> (String, String) {
        let listen = ["coordinator", "--data-dir", name, "--listen", "https://127.0.0.1:0"];
        let shared = ["--object-store", "blobs"];
        let mut child = self
            .place
            .stead(&[&listen[..], &shared, words].concat())
            .stdout(Stdio::piped())
            .spawn()
            .unwrap();
        let mut lines = BufReader::new(child.stdout.take().unwrap()).lines();
        let mut listens = || {
            let line = lines.next().unwrap().unwrap();
            line.strip_prefix("listening on ").unwrap().to_owned()
        };
        let (endpoint, socket) = (listens(), listens());
        assert!(endpoint.starts_with("https://127.0.0.1:") && socket.ends_with("/admin.sock"));
        self.coordinators.push(ChildGuard(child));
        (endpoint, socket)
    }

    /// Replaces the certificate in `dir` with a certificate that expired two days ago.
    fn expire_certificate(&self, dir: &Path) {
        let read = |path: PathBuf| std::fs::read_to_string(path).unwrap();
        let ca = self.place.path().join("first/ca");
        let ca_key = KeyPair::from_pem(&read(ca.join("key.pem"))).unwrap();
        let issuer = Issuer::from_ca_cert_pem(&read(ca.join("cert.pem")), ca_key).unwrap();
        let id = Identity::load(dir).unwrap().current().certified.id.to_string();
        let mut params = CertificateParams::default();
        params.subject_alt_names = vec![SanType::URI(id.as_str().try_into().unwrap())];
        params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ClientAuth];
        let day = Duration::from_secs(86_400);
        params.not_before = (SystemTime::now() - 3 * day).into();
        params.not_after = (SystemTime::now() - 2 * day).into();
        let key = KeyPair::from_pem(&read(dir.join("key.pem"))).unwrap();
        let certificate = params.signed_by(&key, &issuer).unwrap();
        std::fs::write(dir.join("cert.pem"), certificate.pem()).unwrap();
        assert!(has_expired(&Identity::load(dir).unwrap()));
    }

    /// Creates a join token through the admin socket.
    pub(crate) fn token(&self, words: &[&str]) -> String {
        let create = [&["token", "create", "--coordinator", &self.socket][..], words].concat();
        self.place.run(&create).assert_exit(0).out.trim().to_owned()
    }
}

/// The coordinators have identical options, as in a StatefulSet, an instance group or a systemd
/// template unit.
#[test]
#[ignore = "slow; `.ci/extended` runs it"]
fn discovery_forms_one_cluster_and_readmits_a_wiped_coordinator() {
    let place = TestDir::empty();
    std::fs::create_dir(place.path().join("store")).unwrap();
    let listen = |name: &str, address: &str| {
        let words = ["coordinator", "--discover", "--object-store", "store", "--data-dir", name];
        let mut command = place.stead(&[&words[..], &["--listen", address]].concat());
        ChildGuard(command.stdout(Stdio::piped()).spawn().unwrap())
    };
    let names = ["0", "1", "2"];
    let mut all = names
        .map(|name| listen(name, &format!("https://127.0.0.1:{}", crate::support::reserve_port())));
    let addresses = all.each_mut().map(|running| {
        let mut lines = BufReader::new(running.0.stdout.take().unwrap()).lines();
        let line = lines.next().unwrap().unwrap();
        line.strip_prefix("listening on ").unwrap().to_owned()
    });
    let ask = |number: usize, is_whole: &dyn Fn(&str) -> bool| {
        let at = format!("unix:{}/{number}/admin.sock", place.path().display());
        let until = Instant::now() + Duration::from_secs(120);
        loop {
            let status = place.run(&["cluster", "status", "--coordinator", &at]);
            // Wait for the membership change to finish. Until then, Raft also needs a majority of
            // the old members, and the only old member is the first coordinator.
            if is_whole(&status.out) && !status.out.contains("being changed") {
                return;
            }
            assert!(Instant::now() < until, "{status}");
        }
    };
    ask(0, &|status| status.contains("3 voters"));
    // Wipe coordinator 1. The others belong to the same farm, regardless of which coordinator
    // founded it.
    all[1].0.kill().unwrap();
    all[1].0.wait().unwrap();
    std::fs::remove_dir_all(place.path().join("1")).unwrap();
    // List only coordinator 1 in the discovery record, as if it had founded the cluster and not yet
    // published the other members.
    let way_in = std::fs::read(place.path().join("store/discovery/way-in")).unwrap();
    let mut way_in: serde_json::Value = serde_json::from_slice(&way_in).unwrap();
    way_in["endpoints"] = serde_json::json!([addresses[1]]);
    let stale = place.write("stale", way_in.to_string());
    std::fs::rename(stale, place.path().join("store/discovery/way-in")).unwrap();
    all[1] = listen("1", &addresses[1]);
    let votes = |line: &str| line.starts_with("4 ") && line.contains(" voter ");
    ask(0, &|status| !status.contains(" leaving ") && status.lines().any(votes));
    // The cluster can tolerate another failure again.
    all[2].0.kill().unwrap();
    let token = ["token", "create", "--role", "agent", "--coordinator"];
    let at = format!("unix:{}/0/admin.sock", place.path().display());
    place.run(&[&token[..], &[&at]].concat()).assert_exit(0);
}
