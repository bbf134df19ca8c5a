//! Tests of admitting, updating and removing coordinators.

use steading_model::Timestamp;

use crate::testkit::Stage;
use crate::{FEATURE_LEVEL, Proposal, Rejection};

#[test]
fn each_storage_id_maps_to_exactly_one_replica() {
    check(&[
        ("update 1 a unix:/a", "1:a@unix:/a"),
        ("admit b unix:/b", "1:a@unix:/a 2:b@unix:/b"),
        ("admit b unix:/b", "1:a@unix:/a 2:b@unix:/b"),
        ("admit c unix:/b", "1:a@unix:/a 2:b@unix:/b 3:c@unix:/b"),
        ("admit b unix:/elsewhere", "1:a@unix:/a 2:b@unix:/elsewhere 3:c@unix:/b"),
        ("update 2 c unix:/b", "! the data directory belongs to a different coordinator"),
        ("update 2 d unix:/b", "! the data directory belongs to a different coordinator"),
        ("admit xyz unix:/b", "! the data directory belongs to a different coordinator"),
    ]);
}

#[test]
fn replica_id_that_was_never_issued_is_rejected() {
    check(&[
        ("update 0 a unix:/a", "! coordinator not found"),
        ("update 2 a unix:/a", "! coordinator not found"),
        ("update 18446744073709551615 a unix:/a", "! coordinator not found"),
        ("admit b unix:/b", "2:b@unix:/b"),
    ]);
}

#[test]
fn the_founder_keeps_its_id_though_others_were_admitted_first() {
    check(&[
        ("admit b unix:/b", "2:b@unix:/b"),
        ("update 1 a unix:/a", "1:a@unix:/a 2:b@unix:/b"),
        ("admit c unix:/c", "1:a@unix:/a 2:b@unix:/b 3:c@unix:/c"),
    ]);
}

#[test]
fn removed_replica_cannot_rejoin_and_the_last_cannot_be_removed() {
    check(&[
        ("update 1 a unix:/a", "1:a@unix:/a"),
        ("remove 1", "! this is the cluster's last coordinator"),
        ("admit b unix:/b", "1:a@unix:/a 2:b@unix:/b"),
        ("remove 2", "1:a@unix:/a 2:b@unix:/b(removed)"),
        ("remove 2", "1:a@unix:/a 2:b@unix:/b(removed)"),
        ("remove 1", "! this is the cluster's last coordinator"),
        ("remove 9", "! coordinator not found"),
        (
            "admit b unix:/b",
            "! this coordinator was removed from the cluster; start it with an empty data directory",
        ),
        (
            "update 2 b unix:/b",
            "! this coordinator was removed from the cluster; start it with an empty data directory",
        ),
        ("admit c unix:/b", "1:a@unix:/a 2:b@unix:/b(removed) 3:c@unix:/b"),
    ]);
}

#[test]
fn full_table_evicts_the_replica_that_was_removed_first() {
    check(&[
        ("update 1 a unix:/a", "1:a@unix:/a"),
        ("admit b unix:/b", "1:a@unix:/a 2:b@unix:/b"),
        ("admit c unix:/c", "1:a@unix:/a 2:b@unix:/b 3:c@unix:/c"),
        ("admit d unix:/d", "1:a@unix:/a 2:b@unix:/b 3:c@unix:/c 4:d@unix:/d"),
        (
            "admit e unix:/e",
            "! too many coordinators (the limit is 4); remove some or wait until some finish",
        ),
        ("remove 3", "1:a@unix:/a 2:b@unix:/b 3:c@unix:/c(removed) 4:d@unix:/d"),
        ("admit e unix:/e", "1:a@unix:/a 2:b@unix:/b 4:d@unix:/d 5:e@unix:/e"),
    ]);
}

/// Runs a scenario. Each entry holds a proposal, and either the resulting replicas or the
/// rejection. A single letter stands for a storage ID that repeats that hexadecimal digit.
fn check(scenario: &[(&str, &str)]) {
    let mut stage = Stage::default();
    for (line, want) in scenario {
        let words: Vec<&str> = line.split(' ').collect();
        let directory = |word: &str| match word {
            letter if letter.len() == 1 => letter.repeat(32),
            other => other.to_owned(),
        };
        let id = |word: &str| word.parse().expect("an id is a number");
        let proposal = match words[..] {
            ["admit", storage, endpoint] => Proposal::AdmitReplica {
                storage_id: directory(storage),
                endpoint: endpoint.into(),
                level: FEATURE_LEVEL,
            },
            ["update", replica, storage, endpoint] => Proposal::UpdateReplica {
                replica: id(replica),
                storage_id: directory(storage),
                endpoint: endpoint.into(),
                level: FEATURE_LEVEL,
            },
            ["remove", replica] => Proposal::RemoveReplica { replica: id(replica), force: false },
            _ => panic!("no proposal `{line}`"),
        };
        let got = match stage.apply(Timestamp::from_ms(1_000_000), proposal) {
            Ok(_) => show(&stage),
            Err(rejection) => refused(&rejection),
        };
        assert_eq!(got, *want, "after `{line}`");
    }
}

fn show(stage: &Stage) -> String {
    let replicas = stage.state.replicas().map(|replica| {
        let removed = if replica.removed { "(removed)" } else { "" };
        format!("{}:{}@{}{removed}", replica.id, &replica.storage_id[..1], replica.endpoint)
    });
    replicas.collect::<Vec<_>>().join(" ")
}

fn refused(rejection: &Rejection) -> String {
    format!("! {rejection}")
}
