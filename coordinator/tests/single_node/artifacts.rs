//! Tests how agents record artifacts and how clients and jobs list them.

use steading_proto::reapi;

use super::*;
use crate::single_node::support::TWO_JOBS;

#[tokio::test]
async fn artifacts_are_listed_for_clients_and_for_the_runs_jobs() {
    let dir = tempfile::tempdir().unwrap();
    let farm = Farm::start(dir.path()).await;
    let mut agent = Agent::join(&farm, "a").await;
    let run = farm.submit("r1", ONE_JOB).await;
    let offer = agent.offer().await;
    let lease = Some(agent.accept(&offer).await);
    let root = farm.store().put(DigestFunction::Blake3, b"").unwrap();
    let artifact =
        v1::Artifact { name: "binary".into(), root_digest: root.to_string(), files: 1, bytes: 7 };
    let record =
        v1::RecordArtifactRequest { lease, artifact: Some(artifact.clone()), ..Default::default() };
    agent.client.record_artifact(record).await.unwrap();
    let of_run = v1::ListRunArtifactsRequest { lease };
    let of_run = agent.client.list_run_artifacts(of_run).await.unwrap().into_inner();
    let listed = v1::ListArtifactsRequest { run_id: run };
    let listed = farm.pipelines().list_artifacts(listed).await.unwrap().into_inner();
    assert_eq!((&of_run.artifacts, &listed.artifacts), (&vec![artifact.clone()], &vec![artifact]));
    farm.stop().await;
}

#[tokio::test]
async fn artifact_with_a_missing_file_is_rejected() {
    let dir = tempfile::tempdir().unwrap();
    let farm = Farm::start(dir.path()).await;
    let mut agent = Agent::join(&farm, "a").await;
    farm.submit("r1", ONE_JOB).await;
    let offer = agent.offer().await;
    let lease = Some(agent.accept(&offer).await);
    let digest = Some(reapi::Digest { hash: "ab".repeat(32), size_bytes: 7 });
    let files = vec![reapi::FileNode { name: "gone".into(), digest, ..Default::default() }];
    let folder = prost::Message::encode_to_vec(&reapi::Directory { files, ..Default::default() });
    let root = farm.store().put(DigestFunction::Blake3, &folder).unwrap();
    let artifact =
        v1::Artifact { name: "binary".into(), root_digest: root.to_string(), files: 1, bytes: 7 };
    let record = v1::RecordArtifactRequest { lease, artifact: Some(artifact), overwrite: None };
    let refused = agent.client.record_artifact(record).await.unwrap_err();
    assert!(refused.message().contains("evicted 1 of the artifact's blobs"), "{refused}");
    farm.stop().await;
}

#[tokio::test]
async fn artifact_is_replaced_unless_overwrite_is_false() {
    let dir = tempfile::tempdir().unwrap();
    let farm = Farm::start(dir.path()).await;
    let mut agent = Agent::join(&farm, "a").await;
    let run = farm.submit("r1", TWO_JOBS).await;
    let [first, second] = agent.accept_two().await;
    let mut record = async |lease, content: &[u8], overwrite| {
        // Recording an artifact with no files deletes the artifact.
        let files = content.len().min(1) as u32;
        let root = farm.store().put(DigestFunction::Blake3, content).unwrap();
        let name = "dist".into();
        let root_digest = root.to_string();
        let artifact = v1::Artifact { name, root_digest, files, ..Default::default() };
        let (lease, artifact) = (Some(lease), Some(artifact));
        let record = v1::RecordArtifactRequest { lease, artifact, overwrite };
        agent.client.record_artifact(record).await.map_err(|status| status.code())
    };
    record(first, b"one", Some(false)).await.unwrap();
    assert_eq!(record(second, b"other", Some(false)).await.unwrap_err(), Code::AlreadyExists);
    record(second, b"other", None).await.unwrap();
    record(second, b"", Some(true)).await.unwrap();
    let listed = v1::ListArtifactsRequest { run_id: run };
    let listed = farm.pipelines().list_artifacts(listed).await.unwrap().into_inner();
    assert_eq!(listed.artifacts, []);
    record(first, b"again", Some(false)).await.unwrap();
    farm.stop().await;
}
