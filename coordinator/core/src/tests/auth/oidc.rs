//! Tests of rotating OIDC signing keys and refreshing the keys of external issuers.

use std::collections::BTreeMap;

use steading_model::{Principal, Role, Timestamp};

use crate::testkit::Stage;
use crate::{Issuer, LEVEL_0_2, LEVEL_0_3, NewToken, Proposal, PublicKey, Rejection, Rotation};

const HOUR_MS: u64 = 3_600_000;

#[test]
fn a_key_is_published_a_day_before_it_signs_and_for_as_long_as_its_tokens_last() {
    let mut stage = Stage::at_level(LEVEL_0_2);
    for (hour, added, published, signs) in [
        (1, Some(("b", Rotation::First)), "b", "b"),
        (1, Some(("late", Rotation::First)), "b", "b"),
        (2, Some(("a", Rotation::Planned)), "b a", "b"),
        (3, Some(("again", Rotation::Planned)), "b a", "b"),
        (25, None, "b a", "b"),
        (26, None, "b a", "a"),
        (27, None, "a", "a"),
        (28, Some(("c", Rotation::Planned)), "a c", "a"),
        (29, Some(("d", Rotation::Now)), "d", "d"),
    ] {
        let now = Timestamp::from_ms(hour * HOUR_MS);
        if let Some((id, rotation)) = added {
            let add = Proposal::AddSigningKey { public: key(id), sealed: vec![1], rotation };
            stage.apply(now, add).unwrap();
        }
        let ids: Vec<&str> =
            stage.state.signing_keys(now).iter().map(|key| key.public.id.as_str()).collect();
        assert_eq!(ids.join(" "), published, "in hour {hour}");
        assert_eq!(stage.state.signing_key(now).unwrap().public.id, signs, "in hour {hour}");
        assert!(stage.state.keys.len() <= 2, "keys that are over go");
    }
}

#[test]
fn issuer_reserves_its_client_name_and_a_restore_removes_issuers() {
    let (mut stage, now) = (Stage::at_level(LEVEL_0_2), Timestamp::from_ms(HOUR_MS));
    for (name, url) in [("one", "https://a"), ("other", "https://b")] {
        let issuer = Some(issuer(url));
        stage.apply(now, Proposal::SetIssuer { name: name.into(), issuer }).unwrap();
    }
    let keys = vec![key("new")];
    stage.apply(now, Proposal::SetIssuerKeys { url: "https://a".into(), keys }).unwrap();
    let ids: Vec<&str> = stage.state.issuers().map(|(_, it)| it.keys[0].id.as_str()).collect();
    assert_eq!(ids, ["new", "old"]);

    let token = NewToken {
        id: "t".into(),
        secret: [1; 32],
        role: Role::Client,
        pool: String::new(),
        name: String::new(),
        uses: 1,
        ttl_ms: HOUR_MS,
        by: Principal::farm(),
    };
    stage.apply(now, Proposal::CreateToken { token }).unwrap();
    let join =
        Proposal::RedeemToken { id: "t".into(), secret: [1; 32], key: [2; 32], name: "ci".into() };
    assert_eq!(stage.apply(now, join), Err(Rejection::NameGranted));

    stage
        .state
        .apply(now, Proposal::RestoreCluster { cluster_id: "new".into(), held: false, age_ms: 0 })
        .unwrap();
    assert_eq!(stage.state.issuers().count(), 0);
}

#[test]
fn a_refresh_renews_keys_for_a_day_and_leaves_pinned_keys_alone() {
    let (mut stage, now) = (Stage::at_level(LEVEL_0_3), Timestamp::from_ms(HOUR_MS));
    for (name, pinned) in [("fetched", false), ("pinned", true)] {
        let issuer = Some(Issuer { pinned, ..issuer("https://a") });
        stage.apply(now, Proposal::SetIssuer { name: name.into(), issuer }).unwrap();
    }
    for hour in [2, 3] {
        let refresh =
            Proposal::RefreshIssuerKeys { url: "https://a".into(), keys: vec![key("new")] };
        stage.apply(Timestamp::from_ms(hour * HOUR_MS), refresh).unwrap();
        let keys = stage.state.issuers().map(|(_, it)| (&*it.keys[0].id, it.keys_expire()));
        let expiry = Timestamp::from_ms((hour + 24) * HOUR_MS);
        assert_eq!(Vec::from_iter(keys), [("new", Some(expiry)), ("old", None)]);
    }
}

#[test]
fn a_manual_refresh_extends_an_expiry_but_does_not_create_one() {
    let (mut stage, now) = (Stage::at_level(LEVEL_0_3), Timestamp::from_ms(HOUR_MS));
    for (name, refreshed) in [("expiring", Some(now)), ("upgraded", None)] {
        let issuer = Some(Issuer { refreshed, ..issuer("https://a") });
        stage.apply(now, Proposal::SetIssuer { name: name.into(), issuer }).unwrap();
    }
    let refresh = Proposal::SetIssuerKeys { url: "https://a".into(), keys: vec![key("new")] };
    stage.apply(Timestamp::from_ms(2 * HOUR_MS), refresh).unwrap();
    let keys = stage.state.issuers().map(|(_, it)| (&*it.keys[0].id, it.keys_expire()));
    let expiry = Timestamp::from_ms(26 * HOUR_MS);
    assert_eq!(Vec::from_iter(keys), [("new", Some(expiry)), ("new", None)]);
}

fn key(id: &str) -> PublicKey {
    PublicKey { id: id.into(), modulus: vec![1], exponent: vec![3] }
}

fn issuer(url: &str) -> Issuer {
    Issuer {
        url: url.into(),
        audience: "farm".into(),
        claims: BTreeMap::new(),
        keys: vec![key("old")],
        client: "ci".into(),
        ttl_ms: 1,
        by: Principal::farm(),
        pinned: false,
        refreshed: None,
    }
}
