//! Tests that knowing a digest gives no access to another project's blob and does not reveal
//! whether the blob exists.

use bytes::Bytes;
use prost::Message as _;
use steading_proto::bytestream::byte_stream_client::ByteStreamClient;
use steading_proto::bytestream::{QueryWriteStatusRequest, ReadRequest, WriteRequest};
use steading_proto::reapi::content_addressable_storage_client::ContentAddressableStorageClient;
use steading_proto::reapi_digest_function;
use steading_workflow::job::JobResult;

use super::*;

const SECRET: &[u8] = b"the source of web";

#[tokio::test]
async fn uploading_a_blob_changes_no_response_to_other_projects() {
    for farm in [Farm::start().await, Farm::start_group().await] {
        let (ada, eve) = (farm.client("ada").await, farm.client("eve").await);
        farm.grant("eve", "shop", v1::Right::Run, false).await;
        farm.remove_wildcard_grant().await;
        let mut worker = farm.start_job(&eve, request("shop"), "a").await;
        let result = serde_json::to_vec(&JobResult::default()).unwrap();
        let named = [digest(SECRET), digest(&folder("file")), digest(&result)];
        // Eve uploads a directory that refers to a file from another project.
        let own = blobs(&eve, "shop").put(folder("stolen")).await.unwrap();
        let mut told = async || {
            let mut told = Vec::new();
            for (who, instance) in
                [(&eve, "shop"), (&eve, "web"), (&eve, "@2"), (&eve, "@0"), (&eve, "")]
            {
                told.extend(probe_blob(who, instance, named[1]).await);
            }
            for instance in ["@1", "@2", "web", "@0", ""] {
                told.extend(probe_blob(&worker.channel, instance, named[1]).await);
            }
            for source in [named[1], own] {
                let request =
                    v1::SubmitRequest { source_digest: source.to_string(), ..request("shop") };
                told.push(refusal(PipelinesClient::new(eve.clone()).submit(request).await));
            }
            told.extend(refer_to_blobs(&mut worker, named).await);
            told
        };
        let before = told().await;

        farm.grant("ada", "web", v1::Right::Run, false).await;
        let all = vec![SECRET.into(), folder("file"), result.clone().into()];
        assert_eq!(blobs(&ada, "web").put_many(all).await.unwrap(), named);
        let source = v1::SubmitRequest { source_digest: named[1].to_string(), ..request("web") };
        let mut hers = farm.start_job(&ada, source, "b").await;
        hers.agent.complete(hers.lease, named[2].to_string()).await.unwrap();

        assert_eq!(told().await, before);
        for instance in ["web", "@2", "web/trusted/ccache"] {
            assert_eq!(blobs(&ada, instance).get(&named[0]).await.unwrap().unwrap(), SECRET);
        }
        // An agent loses access to a project when its last lease in the project ends.
        assert_eq!(code(hers.blobs().get(&named[0]).await), Code::NotFound);
        // A result refers to logs by digest. The digest is resolved only within the result's own
        // project.
        let logs = [(0, named[0].to_string())].into();
        let result = serde_json::to_vec(&JobResult { logs, ..Default::default() }).unwrap();
        let result = worker.blobs().put(result.into()).await.unwrap();
        worker.agent.complete(worker.lease, result.to_string()).await.unwrap();
        assert_eq!(log(&eve, &worker.offer).await, b"");
        let (hex, origin) = (named[0].hash_hex(), farm.dir.path().join("origin"));
        let place = format!("cas/@2/blake3/{}/{hex}-{}", &hex[..2], SECRET.len());
        assert_eq!(origin.join(place).exists(), origin.exists());
        farm.stop().await;
    }
}

#[tokio::test]
async fn a_reader_puts_no_blob() {
    let farm = Farm::start().await;
    let bob = farm.client("bob").await;
    farm.grant("bob", "web", v1::Right::Read, false).await;
    farm.remove_wildcard_grant().await;
    let there = blobs(&farm.local_channel(), "web").put(SECRET.into()).await.unwrap();
    assert_eq!(blobs(&bob, "web").get(&there).await.unwrap().unwrap(), SECRET);
    assert_eq!(code(blobs(&bob, "web").put("new".into()).await), Code::PermissionDenied);
    farm.stop().await;
}

#[tokio::test]
async fn clients_that_name_no_project_keep_working_where_safe() {
    let farm = Farm::start_group().await;
    let ada = farm.client("ada").await;
    // Simulate old clients on an upgraded farm. Such a farm grants every client `run` in every
    // project.
    farm.grant("*", "*", v1::Right::Run, false).await;
    let root = blobs(&ada, "").put_many(vec![folder("file"), SECRET.into()]).await.unwrap()[0];
    let source = v1::SubmitRequest { source_digest: root.to_string(), ..request("web") };
    let mut worker = farm.start_job(&ada, source, "old").await;
    // The old agent runs jobs from two projects, and its requests do not name a project.
    let cordon = v1::CordonAgentRequest { name: "old".into(), cordoned: false };
    v1::fleet_client::FleetClient::new(farm.local_channel()).cordon_agent(cordon).await.unwrap();
    PipelinesClient::new(ada.clone()).submit(request("shop")).await.unwrap();
    let second = worker.agent.offer().await;
    let old = blobs(&worker.channel, "");
    assert_eq!(old.get(&digest(SECRET)).await.unwrap().unwrap(), SECRET);
    let file = farm.dir.path().join("log");
    std::fs::write(&file, "its log").unwrap();
    let logs = [(0, old.put_file(&file).await.unwrap().to_string())].into();
    let result = serde_json::to_vec(&JobResult { logs, ..Default::default() }).unwrap();
    let result = old.put(result.into()).await.unwrap();
    for offer in [&worker.offer, &second] {
        worker.agent.complete(offer.lease.unwrap(), result.to_string()).await.unwrap();
        assert_eq!(log(&ada, offer).await, b"its log");
    }

    farm.grant("ada", "web", v1::Right::Run, false).await;
    farm.remove_wildcard_grant().await;
    assert!(blobs(&ada, "").get(&result).await.unwrap().is_some());
    let refused = blobs(&ada, "").put("more".into()).await.unwrap_err();
    assert!(refused.to_string().contains("upgrade `stead`"), "{refused}");
    farm.stop().await;
}

#[tokio::test]
async fn legacy_runs_keep_their_blobs_and_write_no_trusted_results() {
    let farm = Farm::start_with(|config, _| config.feature_level = 2).await;
    let (ada, eve) =
        (farm.member(v1::Role::Client, "ada").await, farm.member(v1::Role::Client, "eve").await);
    let before = farm.channel(&ada);
    let root =
        blobs(&before, "any").put_many(vec![folder("file"), SECRET.into()]).await.unwrap()[0];
    let source =
        |project| v1::SubmitRequest { source_digest: root.to_string(), ..request(project) };
    let mut old = farm.start_job(&before, source("a/b"), "old").await;
    let mut alike = farm.start_job(&before, source("@1"), "alike").await;
    assert_eq!((old.offer.project.as_str(), old.offer.project_number), ("a/b", 0));
    for worker in [&mut old, &mut alike] {
        worker.agent.close();
    }
    let farm = farm.restart_with(|config, _| config.upgrade_grace_ms = 0).await;
    let (mut projects, list) =
        (ProjectsClient::new(farm.local_channel()), v1::OpenProjectRequest { name: "a/b".into() });
    soon("the level", async { while projects.open_project(list.clone()).await.is_err() {} }).await;
    for worker in [&mut old, &mut alike] {
        let identity = steading_proto::tls::Identity::load(&farm.member_dir(&worker.agent.name));
        worker.channel = farm.channel(&identity.unwrap());
        worker.agent.connect(worker.channel.clone(), &[worker.lease]).await;
    }
    let (ada, eve) = (farm.channel(&ada), farm.channel(&eve));
    farm.grant("ada", "a/b", v1::Right::Run, true).await;
    farm.grant("eve", "shop", v1::Right::Run, false).await;
    farm.remove_wildcard_grant().await;

    // `a/b` becomes project 1, so its trusted cache scope is `@1`. A run from before the upgrade
    // has a project that is literally named `@1`, and must not share that scope.
    let main = farm.start_job(&ada, request("a/b"), "new").await;
    assert_eq!((main.offer.project.as_str(), alike.offer.project.as_str()), ("@1", "@1"));
    let action = digest(b"an action");
    for worker in [&old, &alike] {
        assert_eq!(worker.claim("", action).await.as_deref(), Ok(BUILD));
        worker.write(&worker.offer.project, action).await.unwrap();
        assert!(worker.read(&worker.offer.project, action).await.is_some());
    }
    assert_eq!(main.read("@1", action).await, None);
    assert_eq!(main.claim("", action).await.as_deref(), Ok(BUILD));

    let logs = [(0, digest(SECRET).to_string())].into();
    let result = serde_json::to_vec(&JobResult { logs, ..Default::default() }).unwrap();
    let result = old.blobs().put(result.into()).await.unwrap();
    old.agent.complete(old.lease, result.to_string()).await.unwrap();
    assert_eq!(log(&ada, &old.offer).await, SECRET);
    assert!(blobs(&ada, "@0").get(&result).await.unwrap().is_some());
    assert_eq!(blobs(&ada, "a/b").get(&result).await.unwrap(), None);
    // A caller with no run from before the upgrade cannot read the legacy namespace `@0`.
    for who in [&eve, &main.channel] {
        assert_eq!(code(blobs(who, "@0").get(&result).await), Code::NotFound);
    }
    let refused = PipelinesClient::new(eve).submit(source("shop")).await.unwrap_err();
    assert_eq!(refused.code(), Code::FailedPrecondition);
    farm.stop().await;
}

/// Queries `blob` through the CAS and ByteStream methods without uploading it, and returns the
/// formatted responses.
async fn probe_blob(who: &Channel, instance: &str, blob: Digest) -> Vec<String> {
    let mut cas = ContentAddressableStorageClient::new(who.clone());
    let mut streams = ByteStreamClient::new(who.clone());
    let (instance_name, wire) = (instance.to_owned(), reapi_digest(&blob));
    let digest_function = reapi_digest_function(DigestFunction::Blake3);
    let resource =
        |kind| format!("{instance}/{kind}/blake3/{blob}").trim_start_matches('/').to_owned();
    let find = reapi::FindMissingBlobsRequest {
        instance_name: instance_name.clone(),
        blob_digests: vec![wire.clone()],
        digest_function,
    };
    let batch = reapi::BatchReadBlobsRequest {
        instance_name: instance_name.clone(),
        digests: vec![wire.clone()],
        digest_function,
        ..Default::default()
    };
    let tree = reapi::GetTreeRequest {
        instance_name,
        root_digest: Some(wire),
        digest_function,
        ..Default::default()
    };
    let read = ReadRequest { resource_name: resource("blobs"), ..Default::default() };
    // An empty write can reveal existence: the server reports an existing blob as complete before
    // receiving any data.
    let write = WriteRequest { resource_name: resource("uploads/u/blobs"), ..Default::default() };
    let query = QueryWriteStatusRequest { resource_name: resource("uploads/u/blobs") };
    vec![
        answer(cas.find_missing_blobs(find).await),
        answer(cas.batch_read_blobs(batch).await),
        refusal(cas.get_tree(tree).await),
        refusal(streams.read(read).await),
        answer(streams.write(tokio_stream::iter([write])).await),
        answer(streams.query_write_status(query).await),
    ]
}

/// Makes an agent refer to a file, a directory and a job result as its own outputs, and returns the
/// formatted errors.
async fn refer_to_blobs(worker: &mut Worker, [file, folder, result]: [Digest; 3]) -> Vec<String> {
    let artifact =
        v1::Artifact { name: "a".into(), root_digest: folder.to_string(), files: 1, bytes: 1 };
    let artifact = v1::RecordArtifactRequest {
        lease: Some(worker.lease),
        artifact: Some(artifact),
        overwrite: None,
    };
    let gave =
        reapi::ActionResult { stdout_digest: Some(reapi_digest(&file)), ..Default::default() };
    worker.claim("", digest(b"an action")).await.unwrap();
    vec![
        refusal(worker.agent.client.record_artifact(artifact).await),
        refusal(worker.save("key", file).await),
        refusal(write(&worker.channel, &worker.offer.project, digest(b"an action"), gave).await),
        refusal(worker.agent.complete(worker.lease, result.to_string()).await),
    ]
}

fn answer<T: std::fmt::Debug>(answer: Result<tonic::Response<T>, Status>) -> String {
    match answer {
        Ok(answer) => format!("{:?}", answer.into_inner()),
        refused => refusal(refused),
    }
}

fn refusal<T: std::fmt::Debug>(answer: Result<T, Status>) -> String {
    let status = answer.unwrap_err();
    format!("{}: {} {:?}", status.code(), status.message(), status.details())
}

fn code<T: std::fmt::Debug>(answer: Result<T, BlobsError>) -> Code {
    match answer {
        Err(BlobsError::Remote(status)) => status.code(),
        other => panic!("want a refusal, got {other:?}"),
    }
}

/// Encodes a directory that contains `SECRET` as a file called `name`.
fn folder(name: &str) -> Bytes {
    let digest = Some(reapi_digest(&digest(SECRET)));
    let file = reapi::FileNode { name: name.into(), digest, ..Default::default() };
    reapi::Directory { files: vec![file], ..Default::default() }.encode_to_vec().into()
}

async fn log(who: &Channel, of: &v1::Offer) -> Vec<u8> {
    let (run_id, job_id) = (of.run_id, of.lease.unwrap().job_id);
    let request = v1::ReadLogRequest { run_id, job_id, ..Default::default() };
    let mut chunks =
        PipelinesClient::new(who.clone()).read_log(request).await.unwrap().into_inner();
    let mut log = Vec::new();
    while let Some(chunk) = soon("the log", chunks.message()).await.unwrap() {
        log.extend(chunk.data);
    }
    log
}
