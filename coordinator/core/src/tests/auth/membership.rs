//! Tests of join tokens, name ownership, the deny list and coordinator CAs.

use steading_model::limits::CERTIFICATE_MS;
use steading_model::{Right, Role, Timestamp};

use crate::testkit::Stage;
use crate::{Effect, FEATURE_LEVEL, NewToken, Proposal, Rejection, Rights, State};

/// The start time of each scenario. It is not zero, because a zero timestamp means "unset".
const START_MS: u64 = 1_000_000;

#[test]
fn single_use_token_is_idempotent_for_the_same_key() {
    check(&[
        (0, "token t agent uses=1 ttl=900000", "ok"),
        (1, "redeem t s k1 a", "agent/a"),
        (2, "redeem t s k1 a", "agent/a"),
        (3, "redeem t s k2 b", "! the join token has no uses left"),
        (4, "redeem t s k1 c", "! the join token was created for a different name"),
        (5, "redeem t x k1 a", "! join token not found"),
        (6, "redeem u s k1 a", "! join token not found"),
        (900_000, "redeem t s k1 a", "! the join token has expired"),
    ]);
}

#[test]
fn rejected_redemption_does_not_consume_the_token() {
    check(&[
        (0, "token t agent uses=1 ttl=900000", "ok"),
        (1, "redeem t x k1 a", "! join token not found"),
        (2, "redeem t s k1 a/b", "! a name may contain only letters, digits, `-`, `_` and `.`"),
        (3, "redeem t s k1 a", "agent/a"),
    ]);
}

#[test]
fn a_name_with_a_grant_is_never_free_again() {
    const YEAR: u64 = 365 * CERTIFICATE_MS;
    let granted = "! this name has grants, so logging in under it requires its previous key or a join token created with `--name`";
    check(&[
        (0, "token t client uses=9 ttl=900000", "ok"),
        (1, "redeem t s k1 ada", "client/ada"),
        (1, "redeem t s k2 bo", "client/bo"),
        (1, "redeem t s k3 cy", "client/cy"),
        (2, "grant ada run", "ok"),
        (2, "grant bo run", "ok"),
        (2, "grant new run", "ok"),
        (3, "redeem t s k4 new", granted),
        // The name stays reserved long after its certificate has expired, even though the table is
        // full.
        (YEAR, "token u client uses=9 ttl=900000", "ok"),
        (YEAR, "redeem u s k5 ada", granted),
        (YEAR, "redeem u s k5 cy", "client/cy"),
        (
            YEAR,
            "redeem u s k6 di",
            "! too many members (the limit is 3); remove some or wait until some finish",
        ),
        (YEAR, "deny client/bo", "ok"),
        (YEAR, "restore", "ok"),
        (YEAR, "token v client uses=9 ttl=900000", "ok"),
        (YEAR, "redeem v s k5 ada", granted),
        (YEAR, "redeem v s k1 ada", "client/ada"),
        // The denial survives the restore, but the denied member's key is removed.
        (YEAR, "redeem v s k2 bo", "! access was revoked with `stead deny`"),
        (YEAR, "allow client/bo", "ok"),
        (YEAR, "redeem v s k2 bo", granted),
        (YEAR, "renew client bo k2", granted),
        (YEAR, "token b client uses=1 ttl=900000 name=bo", "ok"),
        (YEAR, "redeem b s k7 -", "client/bo"),
    ]);
}

#[test]
fn only_a_bound_token_reassigns_a_name_in_use() {
    check(&[
        (0, "token t agent uses=9 ttl=900000000", "ok"),
        (1, "redeem t s k1 a", "agent/a"),
        (2, "redeem t s k2 a", "! this name is already in use with a different key"),
        // Each role has its own set of names.
        (3, "token c client uses=9 ttl=900000000", "ok"),
        (4, "redeem c s k2 a", "client/a"),
        // A join token that was created for this name can reassign it.
        (5, "token b agent uses=1 ttl=900000 name=a", "ok"),
        (6, "redeem b s k3 z", "! the join token was created for a different name"),
        (7, "redeem b s k3 -", "agent/a"),
        (8, "redeem t s k1 a", "! this name is already in use with a different key"),
        (9, "renew agent a k1", "! this name is already in use with a different key"),
        (10, "renew agent a k3", "ok"),
        (
            10 + CERTIFICATE_MS - 1,
            "redeem t s k4 a",
            "! this name is already in use with a different key",
        ),
        (10 + CERTIFICATE_MS, "redeem t s k4 a", "agent/a"),
    ]);
}

#[test]
fn a_token_that_was_revoked_is_unknown() {
    check(&[
        (0, "token t client uses=2 ttl=900000", "ok"),
        (1, "redeem t s k1 a", "client/a"),
        (2, "revoke t", "ok"),
        (3, "redeem t s k1 a", "! join token not found"),
        (4, "revoke t", "! join token not found"),
    ]);
}

#[test]
fn denied_member_can_neither_join_nor_renew() {
    check(&[
        (0, "token t agent uses=2 ttl=900000", "ok"),
        (1, "redeem t s k1 a", "agent/a"),
        (2, "deny agent/a", "ok"),
        (3, "redeem t s k1 a", "! access was revoked with `stead deny`"),
        (4, "renew agent a k1", "! access was revoked with `stead deny`"),
        (5, "allow agent/a", "ok"),
        (6, "allow agent/a", "! this identity is not on the deny list"),
        (7, "redeem t s k1 a", "agent/a"),
    ]);
}

#[test]
fn full_tables_evict_expired_entries_and_otherwise_reject() {
    check(&[
        (0, "token a agent uses=9 ttl=10", "ok"),
        (0, "token b agent uses=9 ttl=900000000", "ok"),
        (0, "token c agent uses=9 ttl=900000000", "ok"),
        (
            1,
            "token d agent uses=9 ttl=10",
            "! too many tokens (the limit is 3); remove some or wait until some finish",
        ),
        (10, "token d agent uses=9 ttl=10", "ok"),
        (11, "redeem b s k1 a", "agent/a"),
        (12, "redeem b s k2 b", "agent/b"),
        (13, "redeem b s k3 c", "agent/c"),
        (
            14,
            "redeem b s k4 d",
            "! too many members (the limit is 3); remove some or wait until some finish",
        ),
        (12 + CERTIFICATE_MS, "redeem b s k4 d", "agent/d"),
    ]);
}

#[test]
fn ca_of_a_removed_coordinator_stays_trusted_temporarily_unless_denied() {
    let mut stage = Stage::default();
    let (one, two) = ("1".repeat(32), "2".repeat(32));
    for (replica, storage_id) in [(1, &one), (2, &two)] {
        // The first coordinator registers itself, and then admits the second coordinator.
        let proposal = if replica == 1 { update(1, storage_id) } else { admit(storage_id) };
        play(&mut stage, 0, proposal);
        let certificate = vec![replica as u8];
        let storage_id = storage_id.clone();
        let ancestors = Vec::new();
        play(&mut stage, 0, Proposal::AddAuthority { storage_id, certificate, ancestors });
    }
    assert_eq!(anchors(&stage.state, 0), [1, 2]);
    play(&mut stage, 5, Proposal::RemoveReplica { replica: 1, force: false });
    assert_eq!(anchors(&stage.state, 5 + CERTIFICATE_MS - 1), [1, 2]);
    assert_eq!(anchors(&stage.state, 5 + CERTIFICATE_MS), [2]);
    let subject = format!("coordinator/{one}");
    let by = "root".parse().unwrap();
    play(&mut stage, 6, Proposal::Deny { subject, reason: String::new(), by });
    assert_eq!(anchors(&stage.state, 6), [2]);
}

fn update(replica: u64, storage_id: &str) -> Proposal {
    let (storage_id, endpoint) = (storage_id.to_owned(), "unix:/s".to_owned());
    Proposal::UpdateReplica { replica, storage_id, endpoint, level: FEATURE_LEVEL }
}

fn admit(storage_id: &str) -> Proposal {
    let (storage_id, endpoint) = (storage_id.to_owned(), "unix:/t".to_owned());
    Proposal::AdmitReplica { storage_id, endpoint, level: FEATURE_LEVEL }
}

fn play(stage: &mut Stage, ms: u64, proposal: Proposal) {
    stage.apply(Timestamp::from_ms(START_MS + ms), proposal).unwrap();
}

fn anchors(state: &State, ms: u64) -> Vec<u8> {
    let now = Timestamp::from_ms(START_MS + ms);
    let anchors = state.authorities().filter(|authority| state.is_trust_anchor(authority, now));
    anchors.map(|authority| authority.certificate[0]).collect()
}

/// Runs a scenario. Each entry holds the time in milliseconds, the proposal and the expected
/// result.
fn check(scenario: &[(u64, &str, &str)]) {
    let mut stage = Stage::default();
    for (ms, line, want) in scenario {
        let now = Timestamp::from_ms(START_MS + ms);
        let got = match stage.apply(now, proposal(line)) {
            Ok(effects) => effects.first().map_or_else(|| "ok".to_owned(), show),
            Err(rejection) => format!("! {rejection}"),
        };
        assert_eq!(got, *want, "at {ms} `{line}`");
    }
}

fn proposal(line: &str) -> Proposal {
    let words: Vec<&str> = line.split(' ').collect();
    let by = || "root".parse().unwrap();
    match words[..] {
        ["token", id, role, ref options @ ..] => {
            let option = |name: &str| {
                options.iter().find_map(|option| option.strip_prefix(&format!("{name}=")))
            };
            Proposal::CreateToken {
                token: NewToken {
                    id: id.into(),
                    secret: bytes("s"),
                    role: role.parse().unwrap(),
                    pool: String::new(),
                    name: option("name").unwrap_or_default().into(),
                    uses: option("uses").unwrap().parse().unwrap(),
                    ttl_ms: option("ttl").unwrap().parse().unwrap(),
                    by: by(),
                },
            }
        }
        ["revoke", id] => Proposal::RevokeToken { id: id.into() },
        ["redeem", id, secret, key, name] => Proposal::RedeemToken {
            id: id.into(),
            secret: bytes(secret),
            key: bytes(key),
            name: if name == "-" { String::new() } else { name.into() },
        },
        ["renew", role, name, key] => Proposal::RenewMember {
            role: role.parse::<Role>().unwrap(),
            name: name.into(),
            key: bytes(key),
        },
        ["deny", subject] => {
            Proposal::Deny { subject: subject.into(), reason: "left".into(), by: by() }
        }
        ["grant", name, right] => Proposal::SetGrant {
            client: name.into(),
            project: None,
            rights: (right == "run").then_some(Rights { right: Right::Run, vouch: false }),
            by: "local".parse().unwrap(),
        },
        ["restore"] => {
            Proposal::RestoreCluster { cluster_id: String::new(), held: false, age_ms: 0 }
        }
        ["allow", subject] => Proposal::Allow { subject: subject.into() },
        _ => panic!("no proposal `{line}`"),
    }
}

fn bytes(text: &str) -> [u8; 32] {
    let mut bytes = [0; 32];
    bytes[..text.len()].copy_from_slice(text.as_bytes());
    bytes
}

fn show(effect: &Effect) -> String {
    match effect {
        Effect::Redeemed { role, name } => format!("{role}/{name}"),
        other => format!("{other:?}"),
    }
}

#[test]
fn rejection_displays_a_readable_message() {
    assert_eq!(Rejection::TokenDiffers.to_string(), "another join token has this id");
}
