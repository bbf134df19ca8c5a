//! Tests join tokens, certificates and context files with real coordinator, agent and client
//! processes.

use std::io::{BufRead as _, BufReader};
use std::path::{Path, PathBuf};
use std::process::{Child, Stdio};
use std::time::{Duration, Instant, SystemTime};

use crate::support::{Place, Said};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use rcgen::{CertificateParams, ExtendedKeyUsagePurpose, Issuer, KeyPair, SanType};
use steading_proto::tls::{Identity, is_over};

#[test]
fn a_farm_over_mtls_is_joined_by_tokens_and_left_by_denial() {
    let farm = Farm::start();
    let place = &farm.place;
    place
        .run(&["runs", "--coordinator", &farm.endpoint])
        .ended(2)
        .said("no client certificate for");

    // Create the first admin through the coordinator's local admin socket.
    let token = farm.token(&["--role", "admin", "--name", "root"]);
    let login = ["login", "--token", &token, "--coordinator", &farm.endpoint];
    place.run(&[&login[..], &["--context", "admin.json"]].concat()).ended(0).said("/admin/root");
    place
        .run(&[&login[..], &["--context", "other.json"]].concat())
        .ended(2)
        .said("has no uses left");
    place
        .run(&["token", "list", "--context", "admin.json"])
        .ended(0)
        .said("USES LEFT")
        .said("root");
    // After a login to the default context file, later commands need no `--context`.
    place.run(&["status"]).ended(2).said("`stead login`");
    let token = farm.token(&["--role", "admin", "--name", "eve"]);
    place.run(&["login", "--token", &token, "--coordinator", &farm.endpoint]).ended(0);
    let of_ci = farm.token(&["--role", "client", "--name", "tried"]);
    let tried = ["login", "--token", &of_ci, "--coordinator", &farm.endpoint];
    place.run(&tried).ended(2).said("would replace your login as admin `eve`").said("--name eve");
    place.run(&[&tried[..], &["--name", "tried"]].concat()).ended(2).said("hint: keep both");
    place.run(&[&tried[..], &["--context", "tried.json"]].concat()).ended(0);
    place.run(&["status"]).ended(3).said("1 coordinator; 0 agents").said("the farm has no agents");
    place.run(&["runs"]).ended(0);
    place.run(&["runs", "--coordinator", &farm.endpoint]).ended(0);

    // An agent needs the token only for its first start.
    let token = farm.token(&["--role", "agent"]);
    let slip = ["login", "--token", &token, "--coordinator", &farm.endpoint, "--name", "eve"];
    place.run(&slip).ended(2).said("this join token is for `stead agent --join`");
    place.run(&["runs"]).ended(0);
    let words = ["agent", "--coordinator", &farm.endpoint, "--data-dir", "agent", "--user", "self"];
    let named = [&words[..], &["--name", "a"]].concat();
    place.run(&named).ended(2).said("stead token create --role agent");
    let of_admin = farm.token(&["--role", "admin"]);
    place.run(&[&named[..], &["--join", &of_admin]].concat()).ended(2).said("is for `stead login`");
    let first = Running(place.stead(&[&named[..], &["--join", &token]].concat()).spawn().unwrap());
    place.write(
        "work/ci.yml",
        "on: push\njobs:\n  a:\n    runs-on: self-hosted\n    steps:\n      - run: echo it ran\n",
    );
    let submit = ["submit", "work/ci.yml", "--source", "work", "--wait", "--context"];
    place.run(&[&submit[..], &["admin.json"]].concat()).ended(0).said("a | it ran");
    place.run(&["status"]).ended(0).said("no problems found");
    let another = farm.token(&["--role", "agent"]);
    let twin = ["agent", "--coordinator", &farm.endpoint, "--data-dir", "twin", "--user", "self"];
    place.run(&[&twin[..], &["--name", "a", "--join", &another]].concat()).ended(2).said("--name");
    place.write("work/gpu.yml", "on: push\njobs: {b: {runs-on: gpu, steps: [{run: 'true'}]}}");
    place.run(&["submit", "work/gpu.yml", "--project", "other"]).ended(0).said("has no runs yet");
    place
        .run(&["status"])
        .ended(3)
        .said("1 job cannot run on any agent; `b` of run-2 is waiting: no agent has label `gpu`");
    place
        .run(&["runs"])
        .ended(0)
        .said("PROJECT")
        .said(" other ")
        .said("admin:eve")
        .said("admin:root");
    place.run(&["cancel", "run-2"]).ended(0);
    // A different endpoint may belong to a farm with other runs of the same numbers, so the CLI
    // notes where the latest run went.
    place.run(&["submit", "work/ci.yml", "--wait", "--coordinator", &farm.socket]).ended(0);
    let runs = place.stead(&["runs"]).current_dir(place.path().join("work")).output().unwrap();
    Said::of(runs).ended(0).said("the latest run was submitted to unix:");
    place.run(&["submit", "work/ci.yml", "--wait"]).ended(0);
    place.run(&["run", "work/ci.yml"]).ended(0);
    let runs = place.stead(&["runs"]).current_dir(place.path().join("work")).output().unwrap();
    Said::of(runs).ended(0).said("for the farm, pass `--context ");
    drop(first);
    place.run(&["deny", "agent/a", "--context", "admin.json"]).ended(0);
    place.run(&named).ended(2).said("access for this identity was revoked");
    place.run(&["allow", "agent/a", "--context", "admin.json"]).ended(0).said("restart the agent");
    let _second = Running(place.stead(&named).spawn().unwrap());
    place.run(&[&submit[..], &["admin.json"]].concat()).ended(0).said("a | it ran");

    // A client may submit runs but may not use admin commands.
    let token = farm.token(&["--role", "client"]);
    let login = ["login", "--token", &token, "--coordinator", &farm.endpoint];
    let login = [&login[..], &["--context", "ada.json"]].concat();
    place.run(&login).ended(2).said("--name");
    let said = place.run(&[&login[..], &["--name", "ada"]].concat()).ended(0);
    let ada = said.out.trim().to_owned();
    place.run(&[&submit[..], &["ada.json"]].concat()).ended(0);
    place
        .run(&["token", "list", "--context", "ada.json"])
        .ended(2)
        .said("it requires the admin role");

    // Eve is an admin, so denying `client/eve` would not revoke her access.
    place.run(&["deny", "client/eve"]).ended(2).said("--force");
    place.run(&["allow", "client/eve"]).ended(2);
    place.run(&["token", "revoke", "none"]).ended(2).said("join token `none` not found");
    let leaked = farm.token(&["--role", "admin", "--name", "mallory"]);
    let said = place.run(&["token", "revoke", &leaked]).ended(0).said("revoked token");
    assert!(!said.out.contains(&leaked), "{said}");
    let login = ["login", "--token", &leaked, "--coordinator", &farm.endpoint];
    place.run(&[&login[..], &["--context", "mallory.json"]].concat()).ended(2);

    let mut waits =
        place.stead(&["submit", "work/gpu.yml", "--wait", "--json", "--context", "ada.json"]);
    let mut waits = waits.stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap();
    let mut told = BufReader::new(waits.stderr.take().unwrap()).lines().map(Result::unwrap);
    told.find(|line| line.contains("waiting: ")).unwrap();
    place.run(&["deny", &ada, "--context", "admin.json"]).ended(0);
    assert!(told.any(|line| line.contains("which may still be in progress")));
    let left = Said::of(waits.wait_with_output().unwrap()).ended(2).json();
    assert_eq!(left["result"], "unknown");
    place.run(&["cancel", left["run"].as_str().unwrap(), "--context", "admin.json"]).ended(0);
    place
        .run(&["runs", "--context", "ada.json"])
        .ended(2)
        .said("access for this identity was revoked");
    place
        .run(&["bridge", "list", "--context", "ada.json"])
        .ended(2)
        .said("access for this identity was revoked");
    place.run(&["allow", &ada, "--context", "admin.json"]).ended(0);
    place.run(&["runs", "--context", "ada.json"]).ended(0).said("run-1");

    // An invalid file or object store is a usage error (exit code 2).
    place
        .run(&[&login[..5], &["--context", "ada.json/x.json"]].concat())
        .ended(2)
        .said("ada.json/");
    place.run(&["backup", "nowhere/b"]).ended(2);
    place.write("value", "hush");
    place.run(&["secret", "set", "KEY", "--project", "other", "--from-file", "value"]).ended(0);
    place.run(&["backup", "b"]).ended(0);
    let restore = ["restore", "b", "--data-dir", "restored"];
    place
        .run(&[&restore[..], &["--keys", "ada.json"]].concat())
        .ended(2)
        .said("is not a secrets encryption key");
    place.write("of-another", [7; 32]);
    place
        .run(&[&restore[..], &["--keys", "of-another"]].concat())
        .ended(2)
        .said("cannot decrypt any secret");
    place
        .run(&[&restore[..], &["--object-store", "work"]].concat())
        .ended(2)
        .said("has no record of cluster");
    place.run(&restore).ended(0).said("must be set again");
}

#[test]
fn a_login_goes_where_the_environment_says_and_leaves_the_one_beside_it_alone() {
    let farm = Farm::start();
    let (place, token) = (&farm.place, farm.token(&["--role", "admin", "--uses", "3"]));
    let login = |name: &str, context: &str| {
        let words = ["login", "--token", &token, "--name", name, "--coordinator", &farm.endpoint];
        Said::of(place.stead(&words).env("STEADING_CONTEXT", context).output().unwrap())
    };
    // A rejected login writes nothing and does not use up the token.
    login("ada", "first").ended(2).said("is a directory");
    login("ada", "farm.ada").ended(0);
    assert!(!login("eve", "farm.eve").ended(0).to_string().contains("replaced"));
    login("eve", "farm.ada.json").ended(2).said("may belong to another context file");
    login("ada", "farm.ada").ended(2).said("points to an existing context file");
    let again = ["login", "--token", &token, "--name", "ada", "--coordinator", &farm.endpoint];
    // Delete the context file to simulate an interrupted login.
    std::fs::remove_file(place.path().join("farm.ada")).unwrap();
    let said = place.run(&[&again[..], &["--context", "farm.ada"]].concat()).ended(0);
    said.said("replaced the login of `ada` but reused its private key");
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
    login(&farm.token(&["--role", "admin"]), "eve").ended(0);
    let kept = place.run(&["token", "create", "--role", "admin", "--context", "eve"]).ended(0).out;
    place.run(&["token", "list", "--context", "eve"]).ended(0).said("admin:eve");
    place.run(&["deny", "admin/eve", "--context", "eve"]).ended(2).said("is your own identity");
    place.run(&["deny", "admin/eve", "--coordinator", &farm.socket]).ended(0);
    login(kept.trim(), "other")
        .ended(2)
        .said("the admin who created this join token has since been denied");
    place.run(&["allow", "admin/eve", "--coordinator", &farm.socket]).ended(0);
    login(kept.trim(), "other").ended(0);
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
        .said("start with an empty data directory");
}

#[test]
fn who_was_away_for_a_weekend_is_let_in_again() {
    let farm = Farm::start();
    let place = &farm.place;
    let token = farm.token(&["--role", "client", "--name", "ada"]);
    let login = ["login", "--token", &token, "--coordinator", &farm.endpoint];
    let ada = place.run(&login).ended(0).out.trim().to_owned();
    let identity = place.path().join("config/steading/context.identity");
    farm.let_end(&identity);
    place.run(&["runs"]).ended(0);
    assert!(!is_over(&Identity::load(&identity).unwrap()), "it has a new one");

    // An expired certificate is not renewed if the identity is denied or its name now belongs to
    // another key.
    farm.let_end(&identity);
    place.run(&["deny", &ada, "--coordinator", &farm.socket]).ended(0);
    place.run(&["runs"]).ended(2).said("access for this identity was revoked");
    place.run(&["allow", &ada, "--coordinator", &farm.socket]).ended(0);
    let token = farm.token(&["--role", "client", "--name", "ada"]);
    let login = ["login", "--token", &token, "--coordinator", &farm.endpoint];
    place.run(&[&login[..], &["--context", "new.json"]].concat()).ended(0);
    let said = place.run(&["runs"]).ended(2).said("stead token create --role client --name ada");
    assert_eq!(said.err.matches("stead token create").count(), 1, "{said}");
}

#[test]
fn an_agent_that_was_off_for_days_comes_back_by_a_coordinator_that_it_remembers() {
    let farm = Farm::start();
    let (place, token) = (&farm.place, farm.token(&["--role", "agent"]));
    let connect = |told: &str| {
        let words =
            ["agent", "--coordinator", told, "--data-dir", "a", "--user", "self", "--join", &token];
        let mut agent = Running(place.stead(&words).stdout(Stdio::piped()).spawn().unwrap());
        let said = BufReader::new(agent.0.stdout.take().unwrap()).lines().next();
        assert!(said.expect("it connects").unwrap().starts_with("connected as"));
    };
    connect(&farm.endpoint);
    let (identity, gone) = (place.path().join("a/identity"), "https://127.0.0.1:1");
    let cluster = Identity::load(&identity).unwrap().current().certified.id.cluster().to_owned();
    place.write("a/coordinators", format!("{cluster} {gone}\n{}\n", farm.endpoint));
    farm.let_end(&identity);
    connect(gone);
}

#[test]
fn an_expired_certificate_is_not_blamed_while_the_farm_is_down() {
    let mut farm = Farm::start();
    let token = farm.token(&["--role", "admin", "--name", "ada"]);
    farm.place.run(&["login", "--token", &token, "--coordinator", &farm.endpoint]).ended(0);
    farm.let_end(&farm.place.path().join("config/steading/context.identity"));
    farm.coordinators.clear();
    // Use a command that the CLI does not retry.
    let said = farm
        .place
        .run(&["issuer", "remove", "ci"])
        .ended(3)
        .said("the coordinator is not responding");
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
    let deadline = Instant::now() + PATIENCE;
    while !voters().contains(": 3 voters") {
        assert!(Instant::now() < deadline, "{}", voters());
    }
    // Log in through the two followers, which forward the request or redirect to the leader.
    let token = farm.token(&["--role", "admin", "--name", "root"]);
    let others = joined.join(",");
    let login = ["login", "--token", &token, "--coordinator", &others, "--context", "c.json"];
    farm.place.run(&login).ended(0).said("logged in as `root` to a farm with 3 coordinators");
    let context = std::fs::read_to_string(farm.place.path().join("c.json")).unwrap();
    assert!(context.contains(&format!("{first:?}")), "it learns of the third: {context}");
    farm.place.run(&["token", "list", "--context", "c.json"]).ended(0).said("root");
    farm.place.run(&["cluster", "status", "--context", "c.json"]).ended(0).said("3 voters");

    farm.place
        .write("c.json", format!(r#"{{"coordinators": ["{first}"], "identity": "c.identity"}}"#));
    farm.place.run(&["status", "--context", "c.json"]).said("3 coordinators");
    let context = std::fs::read_to_string(farm.place.path().join("c.json")).unwrap();
    assert!(joined.iter().all(|it| context.contains(it)), "it learns by asking: {context}");

    // Renewing the certificate updates the context file with added and removed coordinators. Other
    // addresses, such as a load balancer, are kept.
    let (path, balancer) = (farm.place.path().join("c.json"), "https://127.0.0.1:1");
    let old =
        serde_json::json!({"coordinators": [joined[1], first, balancer], "identity": "c.identity"});
    std::fs::write(&path, old.to_string()).unwrap();
    farm.place.run(&["cluster", "remove", "3", "--force", "--coordinator", &farm.socket]).ended(0);
    farm.let_end(&farm.place.path().join("c.identity"));
    farm.place.run(&["runs", "--context", "c.json"]).ended(0);
    let new: serde_json::Value = serde_json::from_slice(&std::fs::read(&path).unwrap()).unwrap();
    assert_eq!(new["coordinators"], serde_json::json!([first, balancer, joined[0]]));
}

#[test]
fn a_coordinator_that_waits_for_others_stops_when_it_is_told_to() {
    let place = Place::empty();
    let words = ["coordinator", "--data-dir", "d", "--listen", "unix:s", "--object-store", "blobs"];
    let mut process = place
        .stead(&[&words[..], &["--join", "unix:/nobody/listens"]].concat())
        .env("STEADING_LOG", "steading_coordinator=debug")
        .stderr(Stdio::piped())
        .spawn()
        .unwrap();
    let mut lines = BufReader::new(process.stderr.take().unwrap()).lines().map_while(Result::ok);
    let process = Running(process);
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
const PATIENCE: Duration = Duration::from_secs(60);

/// A child process that is terminated on drop.
pub(crate) struct Running(pub(crate) Child);

impl Running {
    /// Waits for the process to exit and returns its exit code.
    fn status(mut self) -> Option<i32> {
        self.0.wait().unwrap().code()
    }
}

impl Drop for Running {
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
    pub(crate) coordinators: Vec<Running>,
    pub(crate) place: Place,
    pub(crate) endpoint: String,
    pub(crate) socket: String,
}

impl Farm {
    pub(crate) fn start() -> Self {
        let (place, none) = (Place::empty(), String::new());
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
        self.coordinators.push(Running(child));
        (endpoint, socket)
    }

    /// Replaces the certificate in `dir` with a certificate that expired two days ago.
    fn let_end(&self, dir: &Path) {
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
        assert!(is_over(&Identity::load(dir).unwrap()));
    }

    /// Creates a join token through the admin socket.
    pub(crate) fn token(&self, words: &[&str]) -> String {
        let create = [&["token", "create", "--coordinator", &self.socket][..], words].concat();
        self.place.run(&create).ended(0).out.trim().to_owned()
    }
}

/// The coordinators have identical options, as in a StatefulSet, an instance group or a systemd
/// template unit.
#[test]
fn coordinators_that_all_start_alike_become_one_farm_and_one_that_lost_its_data_comes_back() {
    let place = Place::empty();
    std::fs::create_dir(place.path().join("store")).unwrap();
    let listen = |name: &str, address: &str| {
        let words = ["coordinator", "--discover", "--object-store", "store", "--data-dir", name];
        let mut command = place.stead(&[&words[..], &["--listen", address]].concat());
        Running(command.stdout(Stdio::piped()).spawn().unwrap())
    };
    let names = ["0", "1", "2"];
    let mut all = names
        .map(|name| listen(name, &format!("https://127.0.0.1:{}", crate::support::kept_port())));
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
            // Wait for the membership change to finish. Until then, the cluster needs both the old
            // and the new majority, and the old majority is the founder alone.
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
    place.run(&[&token[..], &[&at]].concat()).ended(0);
}
