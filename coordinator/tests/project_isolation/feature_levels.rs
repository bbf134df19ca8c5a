//! Tests coordinators whose stored feature level differs from the level that the binary supports.

use steading_coordinator::{Config, Coordinator};
use steading_core::{FEATURE_LEVEL, LEVEL_TENTH};

use super::*;

#[tokio::test]
async fn partial_runs_are_rejected_below_their_feature_level() {
    let farm = Farm::start_with(|config, _| config.feature_level = LEVEL_TENTH - 1).await;
    let part = v1::SubmitRequest { jobs: vec!["a".into()], ..request("web") };
    let refused = PipelinesClient::new(farm.local_channel()).submit(part).await.unwrap_err();
    assert!(refused.message().contains("does not support partial runs yet"), "{refused}");
    farm.stop().await;
}

#[tokio::test]
async fn a_laptops_state_of_a_later_version_is_refused_at_the_start() {
    let dir = tempfile::tempdir().unwrap();
    let start = |feature_level| {
        let mut config = Config::new(dir.path().to_owned());
        (config.alone, config.feature_level) = (Some(Default::default()), feature_level);
        Coordinator::start(config)
    };
    let later = start(FEATURE_LEVEL + 1).await.unwrap();
    let replica = later.replica();
    let mut changes = replica.changes();
    changes.wait_for(|_| replica.view().feature_level() > FEATURE_LEVEL).await.unwrap();
    later.stop().await.unwrap();
    drop((changes, replica));
    let refused = format!("{:#}", start(FEATURE_LEVEL).await.unwrap_err());
    assert!(refused.contains("this version supports only level"), "{refused}");
}
