//! Tests the coordinator's web server: sessions and their permissions, webhook delivery through
//! followers, and TLS.

use hyper::Response;

use steading_capabilities::skip;

use crate::events::fake_github::FakeGitHub;
use crate::events::load_balancer::fetch;
use crate::events::{Site, workflow};

#[test]
fn web_session_enforces_grants_same_origin_and_revocation() {
    let site = Site::start(1);
    let hub =
        FakeGitHub::start(&site, &[("ci.yml", &workflow("push", "echo its own words; false"))], "");
    hub.status(&site, &hub.push("main", "Its title", &[]), "ci.yml", "failure");
    let (url, farm) = (&site.front.url, site.farm.farm());
    site.stead("grant remove * --project * --yes");
    let token = site.farm.token(&["--role", "client", "--name", "ada"]);
    assert!(
        farm.stead(&[
            "login",
            "--token",
            &token,
            "--coordinator",
            &site.farm.endpoints(),
            "--context",
            "ada.json"
        ])
        .status
        .success()
    );
    let link = |to: &str| {
        String::from_utf8(farm.stead(&["web", to, "--context", "ada.json"]).stdout)
            .unwrap()
            .trim()
            .replace(url, "")
    };
    let post =
        |path: &str, headers: &[(&str, &str)]| fetch(url, &format!("POST {path}"), headers, "");
    let enter = |link: &str| post(link, &[("origin", url)]);
    let cookie_of = |got: &Response<String>| {
        got.headers()["set-cookie"].to_str().unwrap().split(';').next().unwrap().to_owned()
    };

    let first = link("run-3");
    assert!(fetch(url, &format!("GET {first}"), &[], "").body().contains("Sign in as ada"));
    assert_eq!(post(&first, &[("origin", "https://elsewhere.example")]).status(), 403);
    let as_session = format!("steading={}", &first["/login/".len()..][..64]);
    assert_eq!(fetch(url, "GET /", &[("cookie", &as_session)], "").status(), 401);
    let entered = enter(&first);
    assert!(
        entered.headers()["location"] == "/runs/3"
            && entered.headers()["set-cookie"].to_str().unwrap().contains("HttpOnly; SameSite=Lax")
    );
    assert_eq!(enter(&first).status(), 401, "it is good once");
    assert_eq!(enter(&link("//elsewhere.example")).headers()["location"], "/");

    let cookie = cookie_of(&entered);
    let get = |path: &str| fetch(url, &format!("GET {path}"), &[("cookie", &cookie)], "");
    let views = [
        "/projects/web",
        "/projects/web/events",
        "/projects/web/events/2",
        "/projects/web/workflows",
        "/runs/3",
        "/runs/3/jobs/3",
        "/runs/3/jobs/3/steps/2?raw",
    ];
    for path in views {
        assert_eq!(
            [fetch(url, &format!("GET {path}"), &[], "").status(), get(path).status()],
            [401, 404],
            "{path}"
        );
    }
    assert_eq!(get("/runs/3").body(), &get("/runs/9").body().replace("run-9", "run-3"));
    assert!(!get("/").body().contains("Its title"));

    site.stead("grant add ada read --project web");
    views.iter().for_each(|path| assert_eq!(get(path).status(), 200, "{path}"));
    assert!(
        get("/runs/3/jobs/3/steps/2?raw").body().starts_with("its own words\n")
            && get("/runs/run-3").status() == 200
            && !get("/runs/3").body().contains("Re-run")
    );
    let retry =
        |origin: &str| post("/runs/3/retry", &[("cookie", &cookie), ("origin", origin)]).status();
    assert_eq!(retry(url), 403);
    site.stead("grant add ada run --project web");
    assert!(get("/runs/3").body().contains("Re-run"));
    assert_eq!(
        [
            retry("null"),
            retry("http://127.0.0.1:1"),
            post("/runs/3/retry", &[("cookie", &cookie)]).status(),
            get("/runs/3/retry").status()
        ],
        [403, 403, 403, 404]
    );
    assert_eq!([retry(url), retry(url)], [303, 303]);

    post("/logout", &[("cookie", &cookie), ("origin", url)]);
    assert_eq!(get("/").status(), 401);
    let other = cookie_of(&enter(&link("/")));
    site.stead("deny client/ada");
    site.stead("allow client/ada");
    assert_eq!(fetch(url, "GET /", &[("cookie", &other)], "").status(), 401);
}

#[test]
fn follower_accepts_and_trims_a_large_webhook_but_needs_a_leader() {
    let mut site = Site::start(3);
    let hub = FakeGitHub::start(
        &site,
        &[("ci.yml", &workflow("push", "echo commits: ${{ toJSON(github.event.commits) }}"))],
        "",
    );
    let leader = site.farm.leader();
    let follower = (leader + 1) % 3;
    site.front.replicas.lock().retain(|number, _| *number == follower);
    let mut payload = hub.commit("main", "Many commits", &[]);
    payload["commits"] = vec!["x".repeat(1 << 10); 3 << 10].into();
    assert_eq!(hub.deliver("push", &payload), "202 event 2");
    assert!(
        site.log_of(&site.event(|it| it["number"] == 2 && it["state"] == "done"))
            .contains("commits: []")
    );

    site.farm.kill_9(leader);
    site.farm.kill_9(3 - leader - follower);
    assert!(hub.deliver("push", &hub.commit("main", "Nobody leads", &[])).starts_with("503"));
}

#[test]
fn public_web_ui_requires_tls_and_sets_a_host_cookie() {
    let farm = steading_protocol_tests::test_farm::Farm::new(crate::STEAD);
    let words = ["coordinator", "--data-dir", "c", "--listen", "unix:s", "--http"];
    let refused = farm.stead(&[&words[..], &["0.0.0.0:0"]].concat());
    assert!(String::from_utf8_lossy(&refused.stderr).contains("pass --http-cert"), "{refused:?}");

    let made = rcgen::generate_simple_self_signed(["127.0.0.1".to_owned()]).unwrap();
    std::fs::write(
        farm.dir().join("both.pem"),
        made.cert.pem() + &made.signing_key.serialize_pem(),
    )
    .unwrap();
    let _coordinator =
        farm.spawn("c", &[&words[..], &["127.0.0.1:0", "--http-cert", "both.pem"]].concat(), false);
    steading_protocol_tests::test_farm::wait_for("it to listen", || {
        farm.log("c").contains("listening on")
    });
    let link =
        String::from_utf8(farm.stead(&["web", "--coordinator", &farm.endpoint()]).stdout).unwrap();
    let origin = format!("origin: {}", link.split_once("/login").unwrap().0);
    let mut curl = std::process::Command::new("curl");
    curl.current_dir(farm.dir()).args([
        "-si",
        "--noproxy",
        "*",
        "--cacert",
        "both.pem",
        "-X",
        "POST",
        "-H",
        &origin,
        link.trim(),
    ]);
    let Ok(out) = curl.output() else {
        return skip("curl", "there is no curl");
    };
    let said = String::from_utf8_lossy(&out.stdout);
    assert!(said.contains("set-cookie: __Host-steading=") && said.contains("; Secure"), "{out:?}");
}
