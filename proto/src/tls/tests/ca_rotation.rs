//! Tests certificate verification for members that were offline while coordinators were added and
//! retired.

use std::time::{Duration, SystemTime};

use super::*;

/// Creates an intermediate CA, signed by the farm's CA, whose validity started `days` days ago.
fn made_ago(farm: &Farm, days: u32) -> Farm {
    made_in(CLUSTER, farm, days)
}

fn made_in(cluster: &str, farm: &Farm, days: u32) -> Farm {
    let mut params = ca_params();
    params.distinguished_name.push(rcgen::DnType::OrganizationName, organisation_of(cluster));
    params.not_before = (SystemTime::now() - Duration::from_secs(86_400) * days).into();
    Farm { ca: CertifiedIssuer::signed_by(params, KeyPair::generate().unwrap(), &farm.ca).unwrap() }
}

#[tokio::test]
async fn a_coordinator_trusts_newer_cas_but_not_retired_or_forgotten_ones() {
    let farm = Farm::new();
    let [forgotten, known, later, retired] = [9, 5, 1, 1].map(|days| made_ago(&farm, days));
    let mut server = farm.files(farm.leaf("spiffe://c0ffee/coordinator/1", DAY));
    server.bundle += &known.ca.pem();
    server.retired = retired.ca.pem();
    let server = stored(&server);
    let below = |by: &Farm, above: &[&Farm], id: &str| {
        let mut files = farm.files(by.leaf(&format!("spiffe://c0ffee/{id}"), DAY));
        files.certificates.extend([by].iter().chain(above).map(|it| it.ca.pem()));
        stored(&files)
    };
    handshake(&server, &below(&later, &[], "coordinator/4")).await.unwrap();
    refused(&server, &below(&later, &[], "admin/a")).await;
    for gone in [&forgotten, &retired, &made_in("beef", &farm, 1)] {
        refused(&server, &below(gone, &[], "coordinator/2")).await;
        refused(&server, &below(&made_ago(gone, 0), &[gone], "coordinator/2")).await;
    }
}

#[tokio::test]
async fn a_retired_cas_certificate_is_accepted_only_after_it_expires() {
    let (farm, retired) = (Farm::new(), Farm::new());
    let mut server = farm.files(farm.leaf("spiffe://c0ffee/coordinator/1", DAY));
    server.retired = retired.ca.pem();
    let (server, ada) = (stored(&server), "spiffe://c0ffee/client/ada");
    let peer = handshake(&server, &farm.identity(retired.leaf(ada, (-48, -24)))).await.unwrap();
    let shown = peer.certified.unwrap();
    assert!(shown.is_issued_by(retired.ca.der()) && !shown.is_issued_by(farm.ca.der()));
    assert_eq!(shown.not_after.as_ms(), 0, "no clock that is put back makes it good");
    refused(&server, &farm.identity(retired.leaf(ada, DAY))).await;
}
