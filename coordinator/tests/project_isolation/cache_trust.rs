//! Tests how trust levels restrict reading and writing action results and `actions/cache` entries.

use prost::Message as _;
use steading_proto::v1::fleet_client::FleetClient;
use steading_proto::v1::resolve_claim_request::Resolution;

use super::*;

const DENIED: Result<(), Code> = Err(Code::PermissionDenied);

/// A trusted, a regular and an untrusted run in one project. All three claim to be on `main`.
struct Runs {
    farm: Farm,
    ci: Channel,
    main: Worker,
    own: Worker,
    fork: Worker,
}

impl Runs {
    async fn start() -> Self {
        let farm = Farm::start_group().await;
        let (ci, ada) = (farm.client("ci").await, farm.client("ada").await);
        farm.grant("ci", "web", v1::Right::Run, true).await;
        farm.grant("*", "*", v1::Right::Run, false).await;
        let shared = v1::ChangeProjectRequest {
            name: "web".into(),
            own_apart: Some(false),
            ..Default::default()
        };
        ProjectsClient::new(farm.local_channel()).change_project(shared).await.unwrap();
        let main = farm.start_job(&ci, request("web"), "main").await;
        let own = farm.start_job(&ada, request("web"), "own").await;
        let foreign = v1::SubmitRequest { trust_max: v1::Trust::Foreign.into(), ..request("web") };
        let fork = farm.start_job(&ci, foreign, "foreign").await;
        assert_eq!(main.offer.project, "@1");
        Self { farm, ci, main, own, fork }
    }

    /// Sets or clears the quarantine of `agent`, and returns the quarantine's effective start time.
    async fn quarantine(&self, agent: &str, since_ms: Option<u64>) -> Option<u64> {
        let mut fleet = FleetClient::new(self.farm.local_channel());
        fleet
            .set_quarantine(v1::SetQuarantineRequest { agent: agent.into(), since_ms })
            .await
            .unwrap();
        let all = fleet.list_quarantines(v1::ListQuarantinesRequest {}).await.unwrap().into_inner();
        all.quarantines.first().map(|it| it.since_ms)
    }
}

#[tokio::test]
async fn a_fork_writes_nothing_trusted_and_neither_delays_nor_fails_main() {
    let Runs { farm, main, fork, .. } = Runs::start().await;
    let (action, its) = (action(&fork, "enforced", "none").await, fork.offer.project.as_str());
    assert_eq!(fork.claim("@1", action).await, Err(Code::PermissionDenied));
    assert_eq!(fork.claim("", action).await.as_deref(), Ok(BUILD));
    assert_eq!(fork.write("@1", action).await, DENIED);
    fork.write(its, action).await.unwrap();
    assert_eq!((main.read("@1", action).await, main.read(its, action).await), (None, None));
    // The trusted run gets its claim even though the fork holds a claim on the same action.
    assert_eq!(main.claim("", action).await.as_deref(), Ok(BUILD));
    let failed = v1::claim_action_response::Failed { detail_digest: action.to_string() };
    let mut resolve = v1::ResolveClaimRequest {
        lease: Some(fork.lease),
        action_digest: action.to_string(),
        resolution: Some(Resolution::Failed(failed)),
        scope: "@1".into(),
    };
    let refused = fork.agent.client.clone().resolve_claim(resolve.clone()).await.unwrap_err();
    assert_eq!(refused.code(), Code::PermissionDenied);
    resolve.scope.clear();
    fork.agent.client.clone().resolve_claim(resolve).await.unwrap();
    main.write("@1", action).await.unwrap();
    assert_eq!(fork.read("@1", action).await.unwrap().writer, "agent/main");
    farm.stop().await;
}

#[tokio::test]
async fn regular_run_shares_only_hermetic_results_with_main() {
    let Runs { farm, main, own, .. } = Runs::start().await;
    let unknown = digest(b"an action whose message nobody sent");
    for action in
        [action(&own, "enforced", "host").await, action(&own, "none:1", "none").await, unknown]
    {
        own.claim("@1", action).await.unwrap();
        assert_eq!(own.write("@1", action).await, DENIED);
        own.claim("", action).await.unwrap();
        own.write(&own.offer.project, action).await.unwrap();
        assert_eq!(main.read("@1", action).await, None);
    }
    let action = action(&own, "enforced", "none").await;
    own.claim("@1", action).await.unwrap();
    own.write("@1", action).await.unwrap();
    let hit = main.read("@1", action).await.unwrap();
    let run = hit.run.map(steading_model::RunId::counter);
    assert_eq!((hit.writer.as_str(), run), ("agent/own", Some(own.offer.run_id)));
    farm.stop().await;
}

#[tokio::test]
async fn only_the_claim_holder_can_write_an_action_result() {
    let Runs { farm, ci, mut main, .. } = Runs::start().await;
    let other = farm.start_job(&ci, request("web"), "other").await;
    let (action, another) = (digest(b"an action"), digest(b"another"));
    assert_eq!(main.write("@1", action).await, DENIED);
    main.claim("", action).await.unwrap();
    assert_eq!(main.write("@1", another).await, DENIED);
    assert_eq!(main.write("@1/trusted/ccache", action).await, DENIED);
    assert_eq!(other.write("@1", action).await, DENIED);
    main.write("@1", action).await.unwrap();
    main.agent.complete(main.lease, String::new()).await.unwrap();
    assert_eq!(main.write("@1", action).await, DENIED);
    // An admin may write to a build tool's scope, which cached steps never read.
    let admin = farm.channel(&farm.member(v1::Role::Admin, "root").await);
    let refused = write(&admin, "web", another, Default::default()).await.unwrap_err();
    assert_eq!(refused.code(), Code::PermissionDenied);
    write(&admin, "web/trusted/ccache", another, Default::default()).await.unwrap();
    assert_eq!(other.read("@1", another).await, None);
    let found = Actions::remote(ci).get_action_result("web/trusted/ccache", &another).await;
    assert_eq!(found.unwrap().unwrap().writer, "admin/root");
    farm.stop().await;
}

#[tokio::test]
async fn build_tools_need_vouch_to_write_the_shared_cache() {
    let farm = Farm::start().await;
    farm.remove_wildcard_grant().await;
    let mut people = Vec::new();
    for (name, right, vouch) in [
        ("reader", v1::Right::Read, false),
        ("runner", v1::Right::Run, false),
        ("ci", v1::Right::Run, true),
    ] {
        farm.grant(name, "web", right, vouch).await;
        people.push(farm.bound_client(name).await);
    }
    let scopes = ["web/own/nx", "web/trusted/nx", "web", "web/own", "web/own-0/nx", "@1/job-1/nx"];
    let mut told = Vec::new();
    for (number, person) in people.iter().enumerate() {
        let mut line = String::new();
        for scope in scopes {
            let action = digest(format!("{number} {scope}").as_bytes());
            line += if write(person, scope, action, Default::default()).await.is_ok() {
                "w"
            } else {
                "-"
            };
        }
        told.push(line);
    }
    for (person, line) in people.iter().zip(&mut told) {
        line.push(' ');
        for written in ["1 web/own/nx", "2 web/own/nx", "2 web/trusted/nx"] {
            let found = Actions::remote(person.clone())
                .get_action_result(scopes[0], &digest(written.as_bytes()))
                .await;
            line.push(if found.unwrap().is_some() { 'r' } else { '-' });
        }
    }
    assert_eq!(told, ["------ --r", "w----- r-r", "ww---- -rr"]);
    farm.stop().await;
}

#[tokio::test]
async fn unverified_run_cannot_save_caches_for_main() {
    let Runs { farm, main, own, fork, .. } = Runs::start().await;
    let colleague = farm.start_job(&farm.client("bob").await, request("web"), "bob").await;
    for (worker, key) in [(&main, "of main"), (&own, "of own"), (&fork, "of fork")] {
        assert!(saves(worker, key).await.unwrap());
    }
    for (worker, want) in [
        (&main, [true, false, false]),
        (&colleague, [true, true, false]),
        (&fork, [true, false, true]),
    ] {
        let found = [
            finds(worker, "of main").await,
            finds(worker, "of own").await,
            finds(worker, "of fork").await,
        ];
        assert_eq!(found, want, "{}", worker.agent.name);
    }
    // A fork can neither reserve a key against `main` nor invalidate an entry of `main`.
    assert!(saves(&main, "of fork").await.unwrap());
    let gone = v1::FindCacheRequest {
        gone_digest: digest(b"of main").to_string(),
        ..find(&fork, "of main")
    };
    fork.agent.client.clone().find_cache(gone).await.unwrap();
    assert!(finds(&main, "of main").await);
    farm.stop().await;
}

#[tokio::test]
async fn quarantine_hides_results_written_since_its_start() {
    let runs = Runs::start().await;
    let (main, own, action) = (&runs.main, &runs.own, digest(b"an action"));
    assert!(saves(main, "key").await.unwrap());
    main.claim("", action).await.unwrap();
    main.write("@1", action).await.unwrap();
    let written_ms = own.read("@1", action).await.unwrap().written_ms;

    // A quarantine cannot start in the future, so retry until the clock has passed the write.
    while runs.quarantine("main", Some(written_ms + 1)).await != Some(written_ms + 1) {
        runs.quarantine("main", None).await;
    }
    assert!(own.read("@1", action).await.is_some() && finds(own, "key").await);
    assert_eq!(main.write("@1", action).await, DENIED);
    assert_eq!(main.claim("", digest(b"another action")).await, Err(Code::PermissionDenied));
    assert_eq!(saves(main, "more").await.unwrap_err().code(), Code::PermissionDenied);
    runs.quarantine("main", Some(written_ms)).await;
    assert_eq!(own.read("@1", action).await, None);
    runs.quarantine("main", Some(0)).await;
    runs.quarantine("main", Some(u64::MAX)).await;
    assert!(own.read("@1", action).await.is_none() && !finds(own, "key").await);
    // Another agent can now save an entry under the quarantined entry's key.
    assert!(
        saves(&runs.farm.start_job(&runs.ci, request("web"), "other").await, "key").await.unwrap()
    );

    runs.quarantine("main", None).await;
    assert!(own.read("@1", action).await.is_some());
    runs.farm.stop().await;
}

#[tokio::test]
async fn project_can_isolate_the_results_of_regular_runs() {
    let Runs { farm, ci, own, main, .. } = Runs::start().await;
    let action = action(&own, "enforced", "none").await;
    assert_eq!(own.claim("@1", action).await.as_deref(), Ok(BUILD));
    let apart = v1::ChangeProjectRequest {
        name: "web".into(),
        own_apart: Some(true),
        ..Default::default()
    };
    let failed = v1::claim_action_response::Failed { detail_digest: action.to_string() };
    let resolve = v1::ResolveClaimRequest {
        lease: Some(own.lease),
        action_digest: action.to_string(),
        resolution: Some(Resolution::Failed(failed)),
        scope: "@1".into(),
    };
    let meanwhile = async {
        ProjectsClient::new(farm.local_channel()).change_project(apart).await.unwrap();
        assert_eq!(own.claim("@1", action).await, Err(Code::PermissionDenied));
        own.agent.client.clone().resolve_claim(resolve).await.unwrap();
    };
    // The regular run's claim passes to the waiting trusted run, and the regular run's failure is
    // ignored.
    let (decided, ()) = tokio::join!(main.claim("", action), meanwhile);
    assert_eq!(decided.as_deref(), Ok(BUILD));
    let of_topic = v1::SubmitRequest { r#ref: "refs/heads/topic".into(), ..request("web") };
    assert!(
        own.offer.shares_hermetic
            && !farm.start_job(&ci, of_topic, "later").await.offer.shares_hermetic
    );
    farm.stop().await;
}

#[tokio::test]
async fn unverified_tag_run_cannot_save_caches_for_the_release() {
    let Runs { farm, ci, .. } = Runs::start().await;
    let of_tag = || v1::SubmitRequest { r#ref: "refs/tags/v2".into(), ..request("web") };
    let said = farm.start_job(&ci, v1::SubmitRequest { dirty: true, ..of_tag() }, "said").await;
    assert!(saves(&said, "key").await.unwrap());
    let release = farm.start_job(&ci, of_tag(), "release").await;
    assert!(!finds(&release, "key").await && finds(&said, "key").await);
    assert_ne!(said.offer.project, release.offer.project);
    farm.stop().await;
}

#[tokio::test]
async fn unverified_cache_entry_does_not_shadow_an_exact_match_from_main() {
    let Runs { farm, ci, main, .. } = Runs::start().await;
    let tried =
        farm.start_job(&ci, v1::SubmitRequest { dirty: true, ..request("web") }, "tried").await;
    assert!(saves(&tried, "key-old").await.unwrap() && saves(&main, "key").await.unwrap());
    let found = tried.agent.client.clone().find_cache(find(&tried, "key")).await.unwrap();
    assert_eq!(found.into_inner().entry.unwrap().key, "key");
    farm.stop().await;
}

/// Stores an action with the given `isolation` and `network` platform properties, and returns its
/// digest.
async fn action(by: &Worker, isolation: &str, network: &str) -> Digest {
    let properties = [("isolation", isolation), ("network", network)];
    let properties = properties
        .map(|(name, value)| reapi::platform::Property { name: name.into(), value: value.into() });
    let platform = Some(reapi::Platform { properties: properties.into() });
    by.blobs()
        .put(reapi::Action { platform, ..Default::default() }.encode_to_vec().into())
        .await
        .unwrap()
}

async fn saves(worker: &Worker, key: &'static str) -> Result<bool, Status> {
    worker.save(key, worker.blobs().put(key.into()).await.unwrap()).await
}

async fn finds(worker: &Worker, key: &str) -> bool {
    let found = worker.agent.client.clone().find_cache(find(worker, key)).await;
    found.unwrap().into_inner().entry.is_some()
}

fn find(worker: &Worker, key: &str) -> v1::FindCacheRequest {
    let (lease, key) = (Some(worker.lease), key.into());
    v1::FindCacheRequest { lease, key, version: "v".into(), ..Default::default() }
}
