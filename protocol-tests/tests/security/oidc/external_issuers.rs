//! Tests that jobs of another CI system can authenticate to the farm with that system's OIDC
//! tokens, without a stored key.

use std::io::{BufRead as _, BufReader, Write as _};
use std::net::{TcpListener, TcpStream};
use std::process::{Command, Stdio};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::SystemTime;

use aws_lc_rs::rand::SystemRandom;
use aws_lc_rs::rsa::{KeyPair, KeySize};
use aws_lc_rs::signature::{KeyPair as _, RSA_PKCS1_SHA256};
use base64::Engine as _;
use base64::prelude::BASE64_URL_SAFE_NO_PAD as BASE64;
use serde_json::{Value, json};
use steading_proto::v1::join_client::JoinClient;
use steading_proto::{tls, v1};
use steading_protocol_tests::test_cluster::Cluster;
use steading_protocol_tests::test_farm::wait_for;

use super::{combined_output, expect_success};
use crate::STEAD;

const REFUSED: &str = "the identity token was not accepted";

#[test]
fn only_a_valid_token_with_matching_claims_authenticates() {
    let (farm, system) = (Cluster::without_agents(STEAD, 1), FakeIssuer::start());
    let add = ["issuer", "add", "ci", "--url", &system.url, "--claim"];
    let for_all = farm.output(&[&add[..], &["ref=refs/heads/main"]].concat());
    assert!(
        combined_output(&for_all).contains("any account at the issuer"),
        "{}",
        combined_output(&for_all)
    );
    let pin = system.add_to(&farm, &[]);
    let with = |token: String| {
        job(&farm, &pin, &["runs"]).env("STEADING_ID_TOKEN", token).output().unwrap()
    };
    let audience = format!("steading:{pin}");
    let good = || system.token(&audience, json!({}));

    // Token logins coexist with each other and with a regular client of the same name.
    let token = farm.token(&["--role", "client", "--name", "ci"]);
    let login = ["login", "--token", &token, "--coordinator", &farm.endpoints()];
    expect_success(&farm.farm().stead(&[&login[..], &["--context", "ci.json"]].concat()));
    expect_success(&with(good()));
    expect_success(&with(good()));
    expect_success(&farm.farm().stead(&["runs", "--context", "ci.json"]));

    let other_key = FakeIssuer { url: system.url.clone(), ..FakeIssuer::start() };
    let mut answers = Vec::new();
    for (token, logged) in [
        (system.token("a cloud", json!({})), "claim `aud` is"),
        (system.token(&audience, json!({"exp": now_s() - 1})), "the token has expired"),
        (system.token(&audience, json!({"repository_id": "8"})), "claim `repository_id` is"),
        (other_key.token(&audience, json!({})), "not signed by a known key of issuer `ci`"),
    ] {
        answers.push(combined_output(&with(token)));
        assert!(farm.logs().contains(logged), "{}", farm.logs());
    }
    assert!(answers.iter().all(|it| *it == answers[0] && it.contains(REFUSED)), "{answers:?}");
    let mut elsewhere = job(&farm, &"0".repeat(64), &["runs"]);
    let elsewhere = combined_output(&elsewhere.env("STEADING_ID_TOKEN", good()).output().unwrap());
    assert!(elsewhere.contains("not a coordinator of this farm"), "{elsewhere}");
    assert_certificate_lasts_15_minutes_without_renewal(&farm, &pin, good());

    // The issuer rotates its key.
    std::fs::write(farm.farm().dir().join("jwks"), other_key.jwks().to_string()).unwrap();
    let refreshed = farm.stead(&["issuer", "refresh", &system.url, "--keys", "jwks", "--json"]);
    assert_eq!(refreshed.trim(), json!({"url": system.url, "key_ids": ["1"]}).to_string());
    assert!(combined_output(&with(good())).contains(REFUSED));
    let good = || other_key.token(&audience, json!({}));
    expect_success(&with(good()));

    expect_success(&farm.output(&["deny", "client/ci"]));
    assert!(combined_output(&with(good())).contains(REFUSED));
    expect_success(&farm.output(&["allow", "client/ci"]));
    expect_success(&with(good()));
    let removed = farm.stead(&["issuer", "remove", "ci", "--json"]);
    assert_eq!(removed.trim(), json!({"name": "ci", "done": "removed"}).to_string());
    (0..11).for_each(|_| assert!(combined_output(&with(good())).contains(REFUSED)));
    // A job with a valid token is accepted however often other jobs on the same runner have failed
    // to authenticate.
    system.add_to(&farm, &[]);
    expect_success(&with(system.token(&audience, json!({}))));
}

#[test]
fn a_key_that_the_issuer_withdraws_is_rejected_without_a_manual_refresh() {
    let (mut farm, system) = (Cluster::without_agents(STEAD, 1), FakeIssuer::start());
    let pin = system.add_to(&farm, &[]);
    std::fs::write(farm.farm().dir().join("jwks"), system.jwks().to_string()).unwrap();
    let pinned = ["--url", &system.url, "--claim", "repository_id=8", "--keys", "jwks"];
    expect_success(&farm.output(&[&["issuer", "add", "pinned"][..], &pinned].concat()));
    let accepts = |farm: &Cluster, repository: &str| {
        let token = system.token(&format!("steading:{pin}"), json!({"repository_id": repository}));
        job(farm, &pin, &["runs"])
            .env("STEADING_ID_TOKEN", token)
            .output()
            .unwrap()
            .status
            .success()
    };
    assert!(accepts(&farm, "7"));

    system.is_withdrawn.store(true, Ordering::Relaxed);
    // A new leader refreshes the issuer's keys immediately, without waiting for the hourly refresh.
    farm.restart_with(&[]);
    wait_for("the refresh", || {
        farm.stead(&["issuer", "list", "--json"]).contains(r#""key_ids":[]"#)
    });
    assert!(!accepts(&farm, "7"));
    assert!(accepts(&farm, "8"));
}

#[test]
fn a_submit_that_outlasts_its_certificate_asks_for_tokens_as_on_github_and_goes_on() {
    let (farm, system) = (Cluster::start(STEAD, 1, 1, 1), FakeIssuer::start());
    let pin = system.add_to(&farm, &["--ttl", "3s"]);
    let go = farm.farm().dir().join("go");
    let script =
        format!("echo begun; until test -e {}; do sleep 0.1; done; echo ended", go.display());
    let pipeline = format!("on: push\njobs: {{a: {{runs-on: linux, steps: [run: '{script}']}}}}");
    let source = farm.farm().project("web", &pipeline, &[]).display().to_string();
    let mut submit = job(&farm, &pin, &["submit", &source, "--wait", "--verbose"]);
    submit.env("ACTIONS_ID_TOKEN_REQUEST_URL", format!("{}/token?api-version=2.0", system.url));
    submit.env("ACTIONS_ID_TOKEN_REQUEST_TOKEN", "for-this-job");
    let mut submit = submit.stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap();
    wait_for("a third token", || {
        system.given.load(Ordering::Relaxed) >= 3 || submit.try_wait().unwrap().is_some()
    });
    std::fs::write(go, "").unwrap();
    let log = expect_success(&submit.wait_with_output().unwrap());
    assert_eq!([log.matches("| begun").count(), log.matches("| ended").count()], [1, 1], "{log}");
}

fn assert_certificate_lasts_15_minutes_without_renewal(farm: &Cluster, pin: &str, token: String) {
    tokio::runtime::Runtime::new().unwrap().block_on(async {
        let (endpoint, before_s) = (farm.endpoint(0), now_s());
        let endpoints = std::slice::from_ref(&endpoint);
        let identity = tls::exchange(endpoints, pin.parse().unwrap(), token).await.unwrap();
        let ends_s = identity.current().certified.not_after.as_ms() / 1_000;
        assert!((before_s + 900..=now_s() + 900).contains(&ends_s));
        let mut join = JoinClient::new(tls::channel(&endpoint, identity).unwrap());
        let refusal = join.renew(v1::RenewRequest::default()).await.unwrap_err();
        assert_eq!(
            refusal.message(),
            "a certificate obtained with an identity token cannot be renewed"
        );
    });
}

/// Returns a `stead` command with the environment that a job of the external CI system would have.
fn job(farm: &Cluster, pin: &str, words: &[&str]) -> Command {
    let mut command = farm.farm().command("client", farm.farm().program(), words);
    command.env("STEADING_COORDINATOR", farm.endpoints()).env("STEADING_PIN", pin);
    command
}

/// A fake external CI system that publishes its signing key and issues tokens to the jobs of
/// repository 7.
#[derive(Clone)]
struct FakeIssuer {
    url: String,
    key: Arc<KeyPair>,
    given: Arc<AtomicUsize>,
    /// Whether the system has stopped publishing its key.
    is_withdrawn: Arc<AtomicBool>,
}

impl FakeIssuer {
    fn start() -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let url = format!("http://{}", listener.local_addr().unwrap());
        let key = Arc::new(KeyPair::generate(KeySize::Rsa2048).unwrap());
        let system = Self { url, key, given: Arc::default(), is_withdrawn: Arc::default() };
        let serves = system.clone();
        // The thread runs until the test process exits.
        std::thread::spawn(move || listener.incoming().for_each(|it| serves.answer(&it.unwrap())));
        system
    }

    /// Registers this system as an issuer whose jobs authenticate as `ci`. Returns the farm's
    /// certificate pin.
    fn add_to(&self, farm: &Cluster, more: &[&str]) -> String {
        let add = ["issuer", "add", "ci", "--url", &self.url, "--claim", "repository_id=7"];
        let added = expect_success(&farm.output(&[&add[..], more].concat()));
        added.lines().find_map(|line| line.strip_prefix("STEADING_PIN=")).unwrap().to_owned()
    }

    fn answer(&self, mut stream: &TcpStream) {
        let lines = BufReader::new(stream).lines().map(Result::unwrap);
        let head: Vec<String> = lines.take_while(|line| !line.is_empty()).collect();
        let body = match head[0].split(' ').nth(1).unwrap() {
            "/.well-known/openid-configuration" => {
                json!({"issuer": self.url, "jwks_uri": format!("{}/keys", self.url)})
            }
            "/keys" if self.is_withdrawn.load(Ordering::Relaxed) => json!({"keys": []}),
            "/keys" => self.jwks(),
            path => {
                let mut headers = head.iter().filter_map(|line| line.split_once(": "));
                let found = headers.find(|(name, _)| name.eq_ignore_ascii_case("authorization"));
                assert_eq!(found.map(|(_, value)| value), Some("Bearer for-this-job"));
                let audience = path.strip_prefix("/token?api-version=2.0&audience=").unwrap();
                let audience = percent_encoding::percent_decode_str(audience).decode_utf8_lossy();
                self.given.fetch_add(1, Ordering::Relaxed);
                json!({"value": self.token(&audience, json!({}))})
            }
        };
        let body = body.to_string();
        write!(stream, "HTTP/1.0 200 OK\r\nContent-Length: {}\r\n\r\n{body}", body.len()).unwrap();
    }

    fn jwks(&self) -> Value {
        // In the PKCS #1 encoding of a 2,048-bit key, two DER headers and a zero byte precede the
        // modulus.
        let modulus = &self.key.public_key().as_ref()[9..265];
        json!({"keys": [{"kty": "RSA", "kid": "1", "n": BASE64.encode(modulus), "e": "AQAB"}]})
    }

    /// Returns a signed token. The claims in `other` override the defaults.
    fn token(&self, audience: &str, other: Value) -> String {
        let mut claims =
            json!({"iss": self.url, "aud": audience, "exp": now_s() + 300, "repository_id": "7"});
        claims.as_object_mut().unwrap().extend(other.as_object().unwrap().clone());
        let parts = [json!({"alg": "RS256", "kid": "1"}), claims];
        let signed = parts.map(|part| BASE64.encode(part.to_string())).join(".");
        let (random, mut signature) = (SystemRandom::new(), [0; 256]);
        self.key.sign(&RSA_PKCS1_SHA256, &random, signed.as_bytes(), &mut signature).unwrap();
        format!("{signed}.{}", BASE64.encode(signature))
    }
}

fn now_s() -> u64 {
    SystemTime::UNIX_EPOCH.elapsed().unwrap().as_secs()
}
