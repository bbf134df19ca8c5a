//! Tests for the output of `stead cluster status` and `stead cluster add`.

use super::*;

#[test]
fn cluster_status_renders_as_table_and_json() {
    let status = group();
    assert_eq!(
        as_text(&status),
        "cluster c0ffee: 3 voters, feature level 1\n\
         ID  ROLE     ENDPOINT            BEHIND  LAST SEEN  CLOCK  DISK                     LEVEL\n\
         1   voter    http://127.0.0.1:1  1       12ms ago   -3ms   nearly full, 3 MiB free  1\n\
         2   leader   http://127.0.0.1:2  -       -          -      ok                       1\n\
         3   removed  http://127.0.0.1:3  -       never      -      ?                        1\n\
         4   voter    http://127.0.0.1:4  ?       never      ?      ?                        1\n"
    );
    let json: serde_json::Value = serde_json::from_str(&as_json(&status)).unwrap();
    assert_eq!(json["members"][1]["role"], "leader");
    for unknown in ["silent_ms", "matched", "lag", "clock_ahead_ms"] {
        assert_eq!(json["members"][3][unknown], serde_json::Value::Null, "{unknown}");
    }
    assert_eq!(json["members"][0]["lag"], 1);
}

#[test]
fn replaced_coordinator_appears_only_in_json() {
    let mut status = group();
    let endpoint = status.members[2].endpoint.clone();
    status.members[3].endpoint = endpoint.clone();
    assert_eq!(as_text(&status).matches(&endpoint).count(), 1, "{}", as_text(&status));
    assert_eq!(as_json(&status).matches(&endpoint).count(), 2);
    // A member that is still leaving the cluster remains in the table.
    status.members[2].role = Role::Voter.into();
    let text = as_text(&status);
    assert_eq!(text.matches(&endpoint).count(), 2);
    assert!(!text.contains("same endpoint"), "{text}");
    status.members[2].removed = false;
    status.members[2].silent_ms = 60_000;
    let said = "\ncoordinator 4 has replaced coordinator 3; run `stead cluster remove 3`\n";
    assert!(as_text(&status).ends_with(said), "{}", as_text(&status));
    status.members[2].silent_ms = 0;
    assert!(
        as_text(&status).ends_with(
            "\ncoordinators 3 and 4 have the same endpoint; each needs its own --data-dir and \
             address\n"
        ),
        "{}",
        as_text(&status)
    );
}

#[test]
fn force_is_suggested_only_if_not_already_passed() {
    let refused = || tonic::Status::failed_precondition("it is the only voter");
    assert_eq!(removal_failure(refused(), true).to_string(), "it is the only voter");
    assert!(removal_failure(refused(), false).to_string().ends_with("or pass --force"));
}

#[test]
fn join_command_lists_leader_first_and_omits_removed_members() {
    assert_eq!(
        join_command(&group()),
        "stead coordinator --data-dir DIR --listen ADDRESS --insecure-loopback \
         --object-store DIR|URL --join http://127.0.0.1:2,http://127.0.0.1:1,http://127.0.0.1:4"
    );
}

#[test]
fn join_command_for_mtls_includes_a_token() {
    let mut group = group();
    for member in &mut group.members {
        member.endpoint = format!("https://c{}:7000", member.replica_id);
    }
    assert_eq!(
        join_command(&group),
        "stead coordinator --data-dir DIR --listen https://HOST:PORT --object-store DIR|URL \
         --join https://c2:7000,https://c1:7000,https://c4:7000 --token TOKEN  \
         # get TOKEN from `stead token create --role coordinator`"
    );
    group.backup = Some(Default::default());
    assert!(join_command(&group).contains("TOKEN --backup-store DIR|URL --recovery-key-file"));
}

fn group() -> v1::ClusterStatus {
    let member = |replica_id: u64| v1::ClusterMember {
        replica_id,
        endpoint: format!("http://127.0.0.1:{replica_id}"),
        role: Role::Voter.into(),
        feature_level: 1,
        ..v1::ClusterMember::default()
    };
    let disk = |room: v1::disk::Room| Some(v1::Disk { free_bytes: 3 << 20, room: room.into() });
    v1::ClusterStatus {
        cluster_id: "c0ffee".to_owned(),
        term: 4,
        commit: 900,
        feature_level: 1,
        members: vec![
            v1::ClusterMember {
                matched: 899,
                lag: 1,
                silent_ms: 12,
                clock_ahead_ms: Some(-3),
                disk: disk(v1::disk::Room::Low),
                ..member(1)
            },
            v1::ClusterMember { leader: true, disk: disk(v1::disk::Room::Enough), ..member(2) },
            v1::ClusterMember {
                removed: true,
                role: Role::None.into(),
                silent_ms: -1,
                ..member(3)
            },
            v1::ClusterMember { lag: 900, silent_ms: -1, ..member(4) },
        ],
        ..v1::ClusterStatus::default()
    }
}
