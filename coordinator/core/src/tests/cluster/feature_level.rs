//! Tests of raising the feature level, and of comparing hash chains during an upgrade.

use crate::testkit::Stage;
use crate::{Proposal, Rejection};
use steading_model::Timestamp;

const NOW: Timestamp = Timestamp::from_ms(1000);

#[test]
fn the_level_is_raised_once_all_replicas_know_it_and_never_lowered() {
    let mut stage = Stage::at_level(1);
    let refused = |level| Err(Rejection::FeatureLevel { level, current: 1 });
    stage.apply(NOW, update(1, 2)).unwrap();
    stage.apply(NOW, admit("b", 1)).unwrap();
    assert_eq!(stage.apply(NOW, Proposal::SetFeatureLevel { level: 2 }), refused(2));
    assert_eq!(stage.apply(NOW, probe()), refused(crate::FEATURE_LEVEL + 1));
    assert!(!stage.state.is_chain_comparable(1, 2));

    stage.apply(NOW, admit("b", 2)).unwrap();
    stage.apply(NOW, Proposal::SetFeatureLevel { level: 2 }).unwrap();
    assert_eq!(stage.state.feature_level(), 2);
    assert!(stage.state.is_chain_comparable(1, 2));
    assert!(stage.apply(NOW, probe()).is_err(), "of the level after that");
    let refused = |level| Err(Rejection::FeatureLevel { level, current: 2 });
    for level in [0, 1, 2, 3] {
        assert_eq!(stage.apply(NOW, Proposal::SetFeatureLevel { level }), refused(level));
    }
    // A replica of an older version is refused, because it could not read the log.
    assert_eq!(stage.apply(NOW, admit("c", 1)), refused(1));
}

#[test]
fn rollback_window_starts_when_the_last_replica_is_upgraded() {
    let mut stage = Stage::at_level(1);
    let remove = |replica| Proposal::RemoveReplica { replica, force: false };
    for (ms, proposal, since_ms, what) in [
        (1, update(1, 1), None, "the founder"),
        (2, admit("b", 1), None, "another one"),
        (3, update(1, 2), None, "one is upgraded"),
        (4, admit("b", 2), Some(4), "all are"),
        (5, admit("c", 2), Some(4), "one more of the new version"),
        (6, admit("b", 1), None, "one goes back"),
        (7, admit("b", 2), Some(7), "and forth: the time begins anew"),
        (8, admit("b", 1), None, "back again"),
        (9, remove(2), Some(9), "the last old one leaves"),
        (10, Proposal::SetFeatureLevel { level: 2 }, None, "committed"),
    ] {
        let at = |ms| NOW.plus_ms(ms);
        stage.apply(at(ms), proposal).unwrap();
        assert_eq!(stage.state.pending_upgrade(), since_ms.map(|ms| (2, at(ms))), "{what}");
    }
    let mut new = Stage::at_level(1);
    new.apply(NOW, update(1, 2)).unwrap();
    assert_eq!(new.state.pending_upgrade(), None, "a new group has nothing to go back to");
}

#[test]
fn standalone_replica_without_an_address_can_raise_the_level() {
    let mut stage = Stage::at_level(1);
    stage.apply(NOW, Proposal::SetFeatureLevel { level: 2 }).unwrap();
    assert_eq!(stage.state.feature_level(), 2);
}

#[test]
fn upgraded_replica_skips_chain_comparison_before_updating_its_row() {
    let mut stage = Stage::at_level(1);
    stage.apply(NOW, update(1, 1)).unwrap();
    stage.apply(NOW, admit("b", 1)).unwrap();
    assert!(stage.state.is_chain_comparable(1, 1));
    // Replica 1 has just restarted with a newer version, whose hashes may differ.
    assert!(!stage.state.is_chain_comparable(1, 2));
}

#[test]
fn chain_restarts_when_the_last_newer_replica_is_gone() {
    let mut stage = Stage::at_level(1);
    stage.apply(NOW, update(1, 1)).unwrap();
    stage.apply(NOW, admit("b", 1)).unwrap();
    assert_eq!(stage.state.chain_from(), 0);
    // From here on, the upgraded replica's hashes may differ from the other replicas' hashes.
    stage.apply(NOW, admit("b", 2)).unwrap();
    assert_eq!(stage.state.chain_from(), 0, "nothing is compared yet");
    stage.apply(NOW, admit("b", 1)).unwrap();
    assert_eq!(stage.state.chain_from(), 3, "it went back");
    stage.apply(NOW, admit("b", 1)).unwrap();
    stage.apply(NOW, admit("c", 2)).unwrap();
    stage.apply(NOW, Proposal::RemoveReplica { replica: 3, force: false }).unwrap();
    assert_eq!(stage.state.chain_from(), 6, "it left");
    assert!(stage.state.is_chain_comparable(1, 1));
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
