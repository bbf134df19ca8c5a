//! Tests coordinators whose stored feature level differs from the level that the binary supports.

use steading_coordinator::{Config, Coordinator};
use steading_core::{FEATURE_LEVEL, LEVEL_0_1};

use super::*;

#[tokio::test]
async fn a_farm_at_the_level_of_the_first_release_admits_no_run() {
    let farm = Farm::start_with(|config, _| config.feature_level = LEVEL_0_1).await;
    let mut pipelines = PipelinesClient::new(farm.local_channel());
    let refused = pipelines.submit(request("web")).await.unwrap_err();
    assert_eq!(refused.code(), Code::Unavailable);
    assert!(refused.message().contains("still runs release 0.1.0"), "{refused}");
    let farm = farm.restart_with(|_, _| ()).await;
    PipelinesClient::new(farm.local_channel()).submit(request("web")).await.unwrap();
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
