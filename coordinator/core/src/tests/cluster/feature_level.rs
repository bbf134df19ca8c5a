//! Tests of raising the feature level, and of comparing hash chains during an upgrade.

use crate::testkit::Stage;
use crate::{
    LEVEL_0_1, LEVEL_0_2, LEVEL_0_3, Proposal, Rejection, UnsupportedLevel, check_level_supported,
};
use steading_model::Timestamp;

const NOW: Timestamp = Timestamp::from_ms(1000);

/// The feature levels before and after the upgrade.
const OLD: u32 = LEVEL_0_2;
const NEW: u32 = LEVEL_0_3;

#[test]
fn levels_of_releases_are_supported() {
    for level in [LEVEL_0_1, LEVEL_0_2, LEVEL_0_3] {
        assert_eq!(check_level_supported(level, LEVEL_0_3), Ok(()));
    }
}

#[test]
fn level_of_a_later_version_is_refused() {
    let message = check_level_supported(NEW, OLD).unwrap_err().to_string();
    let documented = "the cluster is at feature level 14, but this version supports only level 13";
    assert!(message.starts_with(documented), "{message}");
}

#[test]
fn levels_of_unreleased_builds_are_refused() {
    for level in 2..=12 {
        let error = check_level_supported(level, NEW).unwrap_err();
        assert_eq!(error, UnsupportedLevel::Unreleased { level });
        assert!(error.to_string().contains("open the data with release 0.2.0"), "{error}");
    }
}

#[test]
fn proposal_is_rejected_below_its_level() {
    let refresh = || Proposal::RefreshIssuerKeys { url: "https://a".into(), keys: Vec::new() };
    for (current, proposal, level) in
        [(LEVEL_0_1, Proposal::Resume, OLD), (LEVEL_0_1, refresh(), NEW), (OLD, refresh(), NEW)]
    {
        let outcome = Stage::at_level(current).apply(NOW, proposal);
        assert_eq!(outcome, Err(Rejection::FeatureLevel { level, current }));
    }
    assert_eq!(Stage::at_level(OLD).apply(NOW, Proposal::Resume), Ok(Vec::new()));
}

#[test]
fn held_restore_of_release_0_1_is_accepted_without_a_pause() {
    let mut stage = Stage::at_level(LEVEL_0_1);
    let restore = Proposal::RestoreCluster { cluster_id: "b".repeat(32), held: true, age_ms: 0 };
    stage.apply(NOW, restore).unwrap();
    assert!(!stage.state.is_paused());
}

#[test]
fn the_level_is_raised_once_all_replicas_know_it_and_never_lowered() {
    let mut stage = Stage::at_level(OLD);
    let refused = |level| Err(Rejection::FeatureLevel { level, current: OLD });
    stage.apply(NOW, update(1, NEW)).unwrap();
    stage.apply(NOW, admit("b", OLD)).unwrap();
    assert_eq!(stage.apply(NOW, Proposal::SetFeatureLevel { level: NEW }), refused(NEW));
    assert_eq!(stage.apply(NOW, probe()), refused(crate::FEATURE_LEVEL + 1));
    assert!(!stage.state.is_chain_comparable(1, NEW));

    stage.apply(NOW, admit("b", NEW)).unwrap();
    stage.apply(NOW, Proposal::SetFeatureLevel { level: NEW }).unwrap();
    assert_eq!(stage.state.feature_level(), NEW);
    assert!(stage.state.is_chain_comparable(1, NEW));
    assert!(stage.apply(NOW, probe()).is_err(), "of the level after that");
    let refused = |level| Err(Rejection::FeatureLevel { level, current: NEW });
    for level in [0, LEVEL_0_1, OLD, NEW, NEW + 1] {
        assert_eq!(stage.apply(NOW, Proposal::SetFeatureLevel { level }), refused(level));
    }
    // A replica of an older version is refused, because it could not read the log.
    assert_eq!(stage.apply(NOW, admit("c", OLD)), refused(OLD));
}

#[test]
fn rollback_window_starts_when_the_last_replica_is_upgraded() {
    let mut stage = Stage::at_level(OLD);
    let remove = |replica| Proposal::RemoveReplica { replica, force: false };
    for (ms, proposal, since_ms, what) in [
        (1, update(1, OLD), None, "the founder"),
        (2, admit("b", OLD), None, "another one"),
        (3, update(1, NEW), None, "one is upgraded"),
        (4, admit("b", NEW), Some(4), "all are"),
        (5, admit("c", NEW), Some(4), "one more of the new version"),
        (6, admit("b", OLD), None, "one goes back"),
        (7, admit("b", NEW), Some(7), "and forth: the time begins anew"),
        (8, admit("b", OLD), None, "back again"),
        (9, remove(2), Some(9), "the last old one leaves"),
        (10, Proposal::SetFeatureLevel { level: NEW }, None, "committed"),
    ] {
        let at = |ms| NOW.plus_ms(ms);
        stage.apply(at(ms), proposal).unwrap();
        assert_eq!(stage.state.pending_upgrade(), since_ms.map(|ms| (NEW, at(ms))), "{what}");
    }
    let mut new = Stage::at_level(OLD);
    new.apply(NOW, update(1, NEW)).unwrap();
    assert_eq!(new.state.pending_upgrade(), None, "a new group has nothing to go back to");
}

#[test]
fn standalone_replica_without_an_address_can_raise_the_level() {
    let mut stage = Stage::at_level(OLD);
    stage.apply(NOW, Proposal::SetFeatureLevel { level: NEW }).unwrap();
    assert_eq!(stage.state.feature_level(), NEW);
}

#[test]
fn upgraded_replica_skips_chain_comparison_before_updating_its_row() {
    let mut stage = Stage::at_level(OLD);
    stage.apply(NOW, update(1, OLD)).unwrap();
    stage.apply(NOW, admit("b", OLD)).unwrap();
    assert!(stage.state.is_chain_comparable(1, OLD));
    // Replica 1 has just restarted with a newer version, whose hashes may differ.
    assert!(!stage.state.is_chain_comparable(1, NEW));
}

#[test]
fn chain_restarts_when_the_last_newer_replica_is_gone() {
    let mut stage = Stage::at_level(OLD);
    stage.apply(NOW, update(1, OLD)).unwrap();
    stage.apply(NOW, admit("b", OLD)).unwrap();
    assert_eq!(stage.state.chain_from(), 0);
    // From here on, the upgraded replica's hashes may differ from the other replicas' hashes.
    stage.apply(NOW, admit("b", NEW)).unwrap();
    assert_eq!(stage.state.chain_from(), 0, "nothing is compared yet");
    stage.apply(NOW, admit("b", OLD)).unwrap();
    assert_eq!(stage.state.chain_from(), 3, "it went back");
    stage.apply(NOW, admit("b", OLD)).unwrap();
    stage.apply(NOW, admit("c", NEW)).unwrap();
    stage.apply(NOW, Proposal::RemoveReplica { replica: 3, force: false }).unwrap();
    assert_eq!(stage.state.chain_from(), 6, "it left");
    assert!(stage.state.is_chain_comparable(1, OLD));
}

fn update(replica: u64, level: u32) -> Proposal {
    Proposal::UpdateReplica {
        replica,
        storage_id: "a".repeat(32),
        endpoint: "https://a:1".into(),
        level,
    }
}

fn admit(name: &str, level: u32) -> Proposal {
    Proposal::AdmitReplica { storage_id: name.repeat(32), endpoint: "https://b:1".into(), level }
}

fn probe() -> Proposal {
    Proposal::Probe { note: "new".into() }
}
