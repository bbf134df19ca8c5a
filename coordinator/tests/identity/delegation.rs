//! Tests that only current cluster members can make requests on behalf of others, and what a
//! removed or denied coordinator loses.

use std::sync::Arc;

use steading_proto::tls::{Identity, IdentityFiles, create_csr};
use steading_proto::v1;
use steading_proto::v1::cluster_client::ClusterClient;
use steading_proto::v1::identities_client::IdentitiesClient;
use steading_proto::v1::join_client::JoinClient;
use tonic::{Code, Request, Status};

use super::support::Farm;

#[tokio::test]
async fn only_coordinators_can_act_on_behalf_of_others() {
    let farm = Farm::start().await;
    for role in [v1::Role::Agent, v1::Role::Client] {
        let member = farm.member(role, "x").await;
        for name in ["admin/local", "admin/root", "coordinator/x", ""] {
            let refused = tokens_on_behalf(&farm, &member, name).await.unwrap_err();
            assert_eq!(refused.code(), Code::PermissionDenied, "as `{name}`: {refused}");
        }
    }
    farm.stop().await;
}

#[tokio::test]
async fn removed_coordinator_loses_delegation_and_renewal() {
    let farm = Farm::start_group().await;
    let token = farm.token_for(v1::Role::Coordinator).await;
    let (dir, storage_id) = (farm.member_dir("second"), "2".repeat(32));
    let endpoints = [farm.endpoint.clone()];
    let joined = steading_coordinator::join_cluster(&dir, &storage_id, &endpoints, &token);
    let second = joined.await.unwrap();
    let refused = tokens_on_behalf(&farm, &second, "admin/local").await.unwrap_err();
    assert_eq!(refused.code(), Code::Unavailable, "before it is admitted: {refused}");

    let admit = || {
        let request = v1::AdmitReplicaRequest {
            storage_id: storage_id.clone(),
            endpoint: "https://127.0.0.1:1".into(),
            feature_level: steading_core::FEATURE_LEVEL,
            ..Default::default()
        };
        let mut client = ClusterClient::new(farm.channel(&second));
        async move { client.admit_replica(request).await.map(|answer| answer.into_inner()) }
    };
    let origin = steading_cas::DurableStore::directory(&farm.member_dir("origin")).unwrap();
    origin.write_probe(&storage_id).await.unwrap();
    let replica_id = admit().await.unwrap().replica_id;
    tokens_on_behalf(&farm, &second, "admin/local").await.unwrap();
    let refused = tokens_on_behalf(&farm, &second, "client/ada").await.unwrap_err();
    assert_eq!(refused.code(), Code::PermissionDenied, "a client asks, not the coordinator");
    for name in ["", "admin", "root/x", "admin/..", "admin/a/b"] {
        let refused = tokens_on_behalf(&farm, &second, name).await.unwrap_err();
        assert_eq!(refused.code(), Code::InvalidArgument, "as `{name}`");
    }
    renew(&farm, &second).await.unwrap();

    let request = v1::RemoveReplicaRequest { replica_id, force: true };
    ClusterClient::new(farm.local_channel()).remove_replica(request).await.unwrap();
    let refused = tokens_on_behalf(&farm, &second, "admin/local").await.unwrap_err();
    assert_eq!(refused.code(), Code::Unavailable, "{refused}");
    let refused = renew(&farm, &second).await.unwrap_err();
    assert_eq!(refused.code(), Code::Unavailable, "{refused}");
    // A removed coordinator that tries to rejoin receives a specific error instead of
    // `Unavailable`.
    let refused = admit().await.unwrap_err();
    assert_eq!(refused.code(), Code::FailedPrecondition, "{refused}");
    farm.stop().await;
}

#[tokio::test]
async fn expired_certificate_is_renewable_unless_its_issuer_is_denied() {
    let farm = Farm::start_group().await;
    let token = farm.token_for(v1::Role::Coordinator).await;
    let (dir, storage_id) = (farm.member_dir("second"), "2".repeat(32));
    let endpoints = [farm.endpoint.clone()];
    steading_coordinator::join_cluster(&dir, &storage_id, &endpoints, &token).await.unwrap();
    let ada = farm.expired_by(&dir, &*farm.member(v1::Role::Client, "ada").await);
    // Retry until the leader has loaded the second coordinator's CA.
    let comes_back = async { while renew(&farm, &ada).await.is_err() {} };
    tokio::time::timeout(std::time::Duration::from_secs(60), comes_back).await.unwrap();
    super::deny(&farm, &format!("coordinator/{storage_id}")).await;
    assert_eq!(renew(&farm, &ada).await.unwrap_err().code(), Code::Unauthenticated);
    farm.stop().await;
}

/// Calls the admin-only `ListTokens` method on behalf of `name`.
async fn tokens_on_behalf(farm: &Farm, who: &Arc<Identity>, name: &str) -> Result<(), Status> {
    let mut request = Request::new(v1::ListTokensRequest {});
    request.metadata_mut().insert("steading-on-behalf-of", name.parse().unwrap());
    IdentitiesClient::new(farm.channel(who)).list_tokens(request).await.map(|_| ())
}

async fn renew(farm: &Farm, who: &Arc<Identity>) -> Result<(), Status> {
    let key = IdentityFiles::read(who.dir()).unwrap().key;
    let csr = create_csr(&rcgen::KeyPair::from_pem(&key).unwrap()).unwrap();
    JoinClient::new(farm.channel(who)).renew(v1::RenewRequest { csr: csr.into() }).await.map(|_| ())
}
