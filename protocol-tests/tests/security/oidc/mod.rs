//! Tests the OIDC identity tokens that the farm issues to jobs. The tests verify each token as a
//! cloud provider would: with the published keys and an independent implementation.
#![allow(clippy::unwrap_used, reason = "a test that cannot go on says where")]

mod external_issuers;

use std::path::{Path, PathBuf};
use std::process::{Command, Output};

use aws_lc_rs::rsa::PublicKeyComponents;
use aws_lc_rs::signature::RSA_PKCS1_2048_8192_SHA256;
use base64::Engine as _;
use base64::prelude::BASE64_URL_SAFE_NO_PAD as BASE64;
use serde_json::Value;
use steading_protocol_tests::test_cluster::Cluster;
use steading_protocol_tests::test_farm::Farm;

use crate::STEAD;

const ISSUER: &str = "https://farm.example/ci";

/// A workflow that requests a token as GitHub documents, saves the response for the test, and
/// prints both tokens to check that they are masked.
const TOKEN_WORKFLOW: &str = r#"on: [push, pull_request]
permissions: {id-token: write}
jobs:
  deploy:
    runs-on: ubuntu-latest
    environment: live
    steps:
      - run: |
          curl -sS -H "Authorization: bearer $ACTIONS_ID_TOKEN_REQUEST_TOKEN" \
            "$ACTIONS_ID_TOKEN_REQUEST_URL&audience=api%3A%2F%2Fcloud" | tee "DIR/answer"
          echo; echo "asked with $ACTIONS_ID_TOKEN_REQUEST_TOKEN"
"#;

#[test]
fn only_verified_runs_get_tokens_with_repository_and_ref_claims() {
    if !nix::unistd::geteuid().is_root() {
        let why = "only root can run untrusted jobs beside other jobs";
        return steading_capabilities::skip("root", why);
    }
    let farm = with_issuer(Cluster::without_agents(STEAD, 1));
    let _agent = farm.start_agent("a", 1, &["--foreign", "also"]);
    expect_success(&farm.output(&["keys", "publish", "site"]));
    let source = source(&farm);
    let ask = |more: &[&str]| ask(&farm, &source, more);

    // The token has no ref or repository claims unless the farm has verified them, because any
    // submitter can choose `--ref` and the remote's name.
    let (answer, log) = ask(&["--ref", "main"]);
    expect_success(&farm.output(&["project", "set", "default", "--repository", "acme/web"]));
    for answer in [&answer, &ask(&["--ref", "main"]).0] {
        let (_, claims) = verified(&farm, answer);
        assert_eq!(claims["sub"], "submit:default@1:by:admin%3Aroot");
        for claim in ["ref", "sha", "repository", "repository_owner", "workflow_ref", "environment"]
        {
            assert_eq!(claims.get(claim), None, "{claims}");
        }
    }
    let signature = answer["value"].as_str().unwrap().rsplit('.').next().unwrap();
    assert!(
        log.contains("asked with ***") && log.contains("***\"}") && !log.contains(signature),
        "{log}"
    );

    let token = farm.token(&["--role", "client", "--name", "bridge"]);
    let login = ["login", "--token", &token, "--coordinator", &farm.endpoints()];
    expect_success(&farm.farm().stead(&[&login[..], &["--context", "bridge.json"]].concat()));
    expect_success(&farm.output(&[
        "grant",
        "add",
        "bridge",
        "run",
        "--vouch",
        "--project",
        "default",
    ]));
    let vouched = |more: &[&str]| ask(&[&["--context", "bridge.json"], more].concat()).0;
    let (_, claims) = verified(&farm, &vouched(&["--ref", "main"]));
    for (claim, want) in [
        ("iss", ISSUER),
        ("aud", "api://cloud"),
        ("sub", "repo:acme/web:environment:live"),
        ("ref", "refs/heads/main"),
        ("repository_owner", "acme"),
        ("job_workflow_ref", "acme/web/.steading/pipelines/main.yml@refs/heads/main"),
        ("trust", "trusted"),
        ("run_id", "3"),
    ] {
        assert_eq!(claims[claim], want, "{claims}");
    }
    assert_eq!(claims["exp"].as_u64(), claims["iat"].as_u64().map(|iat| iat + 600));
    let (_, claims) = verified(&farm, &vouched(&["--ref", "topic"]));
    assert_eq!(claims["sub"], "repo:acme/web:ref:refs/heads/topic");

    // A fork's run gets no token, even if its ref and commit are verified. Remove the job's
    // `environment` first, because it would keep the job from starting.
    let file = source.join(".steading/pipelines/main.yml");
    let text = std::fs::read_to_string(&file).unwrap();
    std::fs::write(file, text.replace("    environment: live\n", "")).unwrap();
    let event = r#"{"pull_request": {"number": 7, "head": {"repo": {"full_name": "eve/web"}}}}"#;
    std::fs::write(farm.farm().dir().join("event.json"), event).unwrap();
    let answer = vouched(&["--event", "pull_request", "--event-payload", "event.json"]);
    assert_eq!(answer["msg"], "cannot issue an identity token for this job: the run is untrusted");
}

#[test]
fn whoever_leads_signs_with_a_published_key_also_after_a_rotation_and_a_restore() {
    let mut farm = with_issuer(Cluster::without_agents(STEAD, 1));
    expect_success(&farm.output(&["keys", "publish", "site"]));
    farm.add_coordinator();
    farm.add_coordinator();
    farm.wait_until_healthy();
    farm.log_in();
    farm.add_agents(1, 1);
    let source = source(&farm);
    let signer = |farm: &Cluster, source: &Path| verified(farm, &ask(farm, source, &[]).0).0;
    let first = signer(&farm, &source);

    // A new key is published one day before it starts signing, so the first key still signs. Stop
    // coordinator 0 to check that the coordinators that joined later also have that key.
    let rotated = farm.stead(&["keys", "rotate", "site", "--json"]);
    assert_eq!(rotated, farm.stead(&["keys", "list", "--json"]));
    assert_eq!(published(&farm).len(), 2);
    farm.terminate(0);
    assert_eq!(signer(&farm, &source), first);

    expect_success(&farm.output(&["keys", "rotate", "site", "--now"]));
    let second = signer(&farm, &source);
    assert!(second != first && published(&farm).len() == 1, "{:?}", published(&farm));

    let dir = farm.farm().dir().to_owned();
    let path = |name: &str| dir.join(name).display().to_string();
    let (backup, keys, origin) = (path("backup"), path("backup.keys"), path("origin"));
    expect_success(&farm.output(&["backup", &backup, "--include-keys"]));
    (1..3).for_each(|number| farm.kill_9(number));
    let new = Farm::new(STEAD);
    std::os::unix::fs::symlink(path("site"), new.dir().join("site")).unwrap();
    let restore =
        ["restore", &backup, "--data-dir", "c0", "--object-store", &origin, "--keys", &keys];
    expect_success(&new.stead(&restore));
    let new = Cluster::bootstrap(new, origin.into());
    new.log_in();
    let mut new = with_issuer(new);
    expect_success(&new.output(&["cluster", "resume", "--keep-old-farm"]));
    new.add_agents(1, 1);
    let source = self::source(&new);
    assert_eq!(signer(&new, &source), second);
}

fn with_issuer(mut farm: Cluster) -> Cluster {
    farm.restart_with(&["--issuer", ISSUER]);
    expect_success(&farm.output(&["environment", "add", "live"]));
    farm
}

/// Creates a clean checkout of `acme/web` with a workflow that requests a token.
fn source(farm: &Cluster) -> PathBuf {
    let farm = farm.farm();
    farm.shared_file("answer");
    let dir =
        farm.project("web", &TOKEN_WORKFLOW.replace("DIR", &farm.dir().display().to_string()), &[]);
    for words in [
        "init -q",
        "remote add origin https://forge.example/acme/web",
        "add .",
        "-c user.name=a -c user.email=a@example.org commit -qm first",
    ] {
        expect_success(
            &Command::new("git").args(words.split(' ')).current_dir(&dir).output().unwrap(),
        );
    }
    dir
}

/// Runs the workflow and returns the response to the job's token request, and the run's log.
fn ask(farm: &Cluster, source: &Path, more: &[&str]) -> (Value, String) {
    let source = source.display().to_string();
    let words = [&["submit", &source, "--wait", "--verbose"], more].concat();
    let log = match more.contains(&"--context") {
        true => expect_success(&farm.farm().stead(&words)),
        false => expect_success(&farm.output(&words)),
    };
    (json(farm, "answer"), log)
}

/// Verifies a token's signature against the published keys, and returns the key ID and the claims.
fn verified(farm: &Cluster, answer: &Value) -> (Value, Value) {
    let token = answer["value"].as_str().unwrap_or_else(|| panic!("{answer}"));
    let parts: Vec<Vec<u8>> = token.split('.').map(|part| BASE64.decode(part).unwrap()).collect();
    let [header, claims]: [Value; 2] = [0, 1].map(|at| serde_json::from_slice(&parts[at]).unwrap());
    let key = published(farm).into_iter().find(|key| key["kid"] == header["kid"]);
    let key = key.expect("its key is published");
    let [n, e] = ["n", "e"].map(|name| BASE64.decode(key[name].as_str().unwrap()).unwrap());
    let signed = token.rsplit_once('.').unwrap().0.as_bytes();
    PublicKeyComponents { n, e }.verify(&RSA_PKCS1_2048_8192_SHA256, signed, &parts[2]).unwrap();
    (header["kid"].clone(), claims)
}

fn published(farm: &Cluster) -> Vec<Value> {
    let configuration = json(farm, "site/.well-known/openid-configuration");
    assert_eq!(configuration["issuer"], ISSUER);
    let path = configuration["jwks_uri"].as_str().unwrap().replace(ISSUER, "site");
    json(farm, &path)["keys"].as_array().unwrap().clone()
}

fn json(farm: &Cluster, file: &str) -> Value {
    serde_json::from_slice(&std::fs::read(farm.farm().dir().join(file)).unwrap()).unwrap()
}

/// Returns a command's combined stdout and stderr.
fn combined_output(output: &Output) -> String {
    String::from_utf8_lossy(&[&output.stdout[..], &output.stderr].concat()).into_owned()
}

/// Asserts that a command succeeded, and returns its combined stdout and stderr.
#[track_caller]
fn expect_success(output: &Output) -> String {
    assert!(output.status.success(), "{}", combined_output(output));
    combined_output(output)
}
