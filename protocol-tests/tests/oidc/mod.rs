//! Identity tokens of jobs, read as a cloud reads them: by what was published, with code of its own.
#![allow(clippy::unwrap_used, reason = "a test that cannot go on says where")]

mod way_in;

use std::path::{Path, PathBuf};
use std::process::{Command, Output};

use aws_lc_rs::rsa::PublicKeyComponents;
use aws_lc_rs::signature::RSA_PKCS1_2048_8192_SHA256;
use base64::Engine as _;
use base64::prelude::BASE64_URL_SAFE_NO_PAD as BASE64;
use serde_json::Value;
use steading_protocol_tests::cluster::Cluster;
use steading_protocol_tests::farm::Farm;

use crate::STEAD;

const ISSUER: &str = "https://farm.example/ci";

/// Asks as GitHub's documentation has it, keeps the answer for the test, and is careless with it.
const ASKS: &str = r#"on: [push, pull_request]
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
fn only_a_run_that_is_vouched_for_gets_a_token_that_a_cloud_takes_for_mains() {
    let farm = with_issuer(Cluster::without_agents(STEAD, 1));
    let _agent = farm.start_agent("a", 1, &["--foreign", "also"]);
    well(&farm.output(&["keys", "publish", "site"]));
    let source = source(&farm);
    let ask = |more: &[&str]| ask(&farm, &source, more);

    // Anybody can say `--ref main`, and call their remote what they like.
    let (answer, log) = ask(&["--ref", "main"]);
    well(&farm.output(&["project", "set", "default", "--repository", "acme/web"]));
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
    well(&farm.farm().stead(&[&login[..], &["--context", "bridge.json"]].concat()));
    well(&farm.output(&["grant", "add", "bridge", "run", "--vouch", "--project", "default"]));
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

    // A fork's run gets no identity, whoever vouches; with an environment its job would not begin.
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
    well(&farm.output(&["keys", "publish", "site"]));
    farm.add_coordinator();
    farm.add_coordinator();
    farm.wait_until_whole();
    farm.log_in();
    farm.add_agents(1, 1);
    let source = source(&farm);
    let signer = |farm: &Cluster, source: &Path| verified(farm, &ask(farm, source, &[]).0).0;
    let first = signer(&farm, &source);

    // The next key is out a day before it signs. Who joined later than the first was made has it.
    let rotated = farm.stead(&["keys", "rotate", "site", "--json"]);
    assert_eq!(rotated, farm.stead(&["keys", "list", "--json"]));
    assert_eq!(published(&farm).len(), 2);
    farm.terminate(0);
    assert_eq!(signer(&farm, &source), first);

    well(&farm.output(&["keys", "rotate", "site", "--now"]));
    let second = signer(&farm, &source);
    assert!(second != first && published(&farm).len() == 1, "{:?}", published(&farm));

    let dir = farm.farm().dir().to_owned();
    let path = |name: &str| dir.join(name).display().to_string();
    let (backup, keys, origin) = (path("backup"), path("backup.keys"), path("origin"));
    well(&farm.output(&["backup", &backup, "--include-keys"]));
    (1..3).for_each(|number| farm.kill_9(number));
    let new = Farm::new(STEAD);
    std::os::unix::fs::symlink(path("site"), new.dir().join("site")).unwrap();
    let restore =
        ["restore", &backup, "--data-dir", "c0", "--object-store", &origin, "--keys", &keys];
    well(&new.stead(&restore));
    let new = Cluster::found(new, origin.into());
    new.log_in();
    let mut new = with_issuer(new);
    well(&new.output(&["cluster", "resume", "--keep-old-farm"]));
    new.add_agents(1, 1);
    let source = self::source(&new);
    assert_eq!(signer(&new, &source), second);
}

fn with_issuer(mut farm: Cluster) -> Cluster {
    farm.restart_with(&["--issuer", ISSUER]);
    well(&farm.output(&["environment", "add", "live"]));
    farm
}

/// A clean checkout of `acme/web` whose job asks for a token.
fn source(farm: &Cluster) -> PathBuf {
    let farm = farm.farm();
    farm.shared_file("answer");
    let dir = farm.project("web", &ASKS.replace("DIR", &farm.dir().display().to_string()), &[]);
    for words in [
        "init -q",
        "remote add origin https://forge.example/acme/web",
        "add .",
        "-c user.name=a -c user.email=a@example.org commit -qm first",
    ] {
        well(&Command::new("git").args(words.split(' ')).current_dir(&dir).output().unwrap());
    }
    dir
}

/// What the job was answered, and its log.
fn ask(farm: &Cluster, source: &Path, more: &[&str]) -> (Value, String) {
    let source = source.display().to_string();
    let words = [&["submit", &source, "--wait", "--verbose"], more].concat();
    let log = match more.contains(&"--context") {
        true => well(&farm.farm().stead(&words)),
        false => well(&farm.output(&words)),
    };
    (json(farm, "answer"), log)
}

/// The key's name and the claims, if a published key signed them.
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

/// All that a command said.
fn said(output: &Output) -> String {
    String::from_utf8_lossy(&[&output.stdout[..], &output.stderr].concat()).into_owned()
}

/// The same of one that has to end well.
#[track_caller]
fn well(output: &Output) -> String {
    assert!(output.status.success(), "{}", said(output));
    said(output)
}
