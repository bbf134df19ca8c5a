//! Tests the backup file format: round trips, corruption, cancellation and newer feature levels.

use steading_core::testkit::corpus::{Corpus, fixed_state};
use steading_core::{NewAgent, Proposal};
use steading_model::codec::{Decode, Encode};
use steading_model::{Provisioning, Resources, Timestamp};

use super::*;

#[test]
fn backup_round_trips_and_corruption_is_detected() {
    let state = state_of(50);
    let manifest = Manifest::of(&state, "ab".repeat(16), 7, true);
    let mut file = packed(&manifest, &state);
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("backup");
    let read_back = |bytes: &[u8]| {
        std::fs::write(&path, bytes).unwrap();
        read(&path)
    };
    assert_eq!(read_back(&file).unwrap(), (manifest, state));

    for at in (0..file.len()).step_by(7) {
        let mut damaged = file.clone();
        damaged[at] ^= 1;
        assert!(read_back(&damaged).is_err(), "byte {at} was changed");
        assert!(read_back(&file[..at]).is_err(), "cut at {at}");
    }
    file.push(0);
    assert!(read_back(&file).is_err(), "something follows");
}

#[test]
fn packing_stops_when_the_consumer_stops() {
    let state = state_of(1);
    let manifest = Manifest::of(&state, String::new(), 1, false);
    let mut parts = 0;
    pack(&manifest, &state, &mut |_| {
        parts += 1;
        false
    })
    .unwrap();
    assert_eq!(parts, 1);
}

#[test]
fn backup_from_newer_feature_level_is_rejected() {
    let mut state = state_of(1);
    let newer = FEATURE_LEVEL + 1;
    let now = Timestamp::from_ms(10_000);
    let storage_id = "a".repeat(32);
    let endpoint = "https://a:1".to_owned();
    let update = Proposal::UpdateReplica { replica: 1, storage_id, endpoint, level: newer };
    for proposal in [update, Proposal::SetFeatureLevel { level: newer }] {
        state.apply(now, proposal).unwrap();
    }
    drop(state.take_writes());
    let manifest = Manifest::of(&state, String::new(), 1, false);
    assert_eq!(manifest.feature_level, newer);
    // The level in the rows is checked even if the manifest claims a lower level.
    for manifest in [Manifest { feature_level: 1, ..manifest.clone() }, manifest] {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("backup");
        std::fs::write(&path, packed(&manifest, &state)).unwrap();
        let refused = read(&path).unwrap_err().to_string();
        assert!(refused.contains(&format!("feature level {newer}")), "{refused}");
        assert!(refused.contains("use the version that wrote the data"), "{refused}");
    }
}

#[test]
fn backups_of_earlier_versions_decode_to_their_original_values() {
    let mut corpus = Corpus::new(include_str!("corpus.txt"));
    corpus.check("Backup", |fill| {
        let ([shared_origin], state) = (fill.flags(), fixed_state());
        BackupFile(Manifest::of(&state, fill.text(), fill.n(), shared_origin), state)
    });
    corpus.verdict().unwrap_or_else(|what| panic!("{what}"));
}

/// Adapts the backup file format to the `Encode` and `Decode` traits.
#[derive(Debug, PartialEq)]
struct BackupFile(Manifest, State);

impl Encode for BackupFile {
    fn encode(&self, out: &mut Vec<u8>) {
        out.extend(packed(&self.0, &self.1));
    }
}

impl Decode for BackupFile {
    fn decode(reader: &mut Reader<'_>) -> Result<Self, DecodeError> {
        let mut bytes = Vec::new();
        while !reader.is_empty() {
            bytes.extend(reader.array::<1>()?);
        }
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("backup");
        std::fs::write(&path, bytes).unwrap();
        let (manifest, state) = read(&path).map_err(|_| DecodeError::Invalid("backup"))?;
        Ok(Self(manifest, state))
    }
}

fn packed(manifest: &Manifest, state: &State) -> Vec<u8> {
    let mut file = Vec::new();
    pack(manifest, state, &mut |part| {
        file.extend_from_slice(&part);
        true
    })
    .unwrap();
    file
}

fn state_of(agents: u32) -> State {
    let mut state = State::default();
    for number in 0..agents {
        let agent = NewAgent {
            name: format!("agent-{number}"),
            pool: "default".to_owned(),
            provisioning: Provisioning::OnDemand,
            labels: vec!["linux".to_owned()],
            slots: 1,
            resources: Resources { cpu_milli: 1_000, memory_mib: 1_000 },
            cache_endpoint: String::new(),
            start: 0,
            properties: Default::default(),
        };
        let now = Timestamp::from_ms(1_000 + u64::from(number));
        state.apply(now, Proposal::RegisterAgent { agent }).unwrap();
    }
    drop(state.take_writes());
    state
}
