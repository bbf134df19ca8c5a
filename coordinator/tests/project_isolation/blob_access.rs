//! Tests that knowing a digest gives no access to another project's blob and does not reveal
//! whether the blob exists.

use bytes::Bytes;
use prost::Message as _;
use steading_core::{LEVEL_0_1, NewJob, NewRun, Proposal};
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
async fn a_blob_request_that_names_no_project_is_refused() {
    let farm = Farm::start().await;
    let refused = blobs(&farm.local_channel(), "").put(SECRET.into()).await.unwrap_err();
    assert!(refused.to_string().contains("too old for this farm"), "{refused}");
    farm.stop().await;
}

/// Starts a farm as release 0.1.0 would have left it, with one queued run in each of `projects`,
/// and upgrades it.
async fn upgraded_farm(projects: &[&str], source: Digest) -> Farm {
    // Let another farm plan a run, to get a valid submission and job specification.
    let planner = Farm::start().await;
    let planned = blobs(&planner.local_channel(), "web");
    planner.grant("ada", "web", v1::Right::Run, false).await;
    let mut documents = vec![folder("file"), SECRET.into()];
    planned.put_many(documents.clone()).await.unwrap();
    let request = v1::SubmitRequest { source_digest: source.to_string(), ..request("web") };
    PipelinesClient::new(planner.local_channel()).submit(request).await.unwrap();
    let state = planner.served.coordinator.replica().view();
    let run = state.runs_newest_first().next().unwrap();
    let job = NewJob::clone(&state.jobs_of(run.id).next().unwrap().definition);
    for document in [run.definition.submission, job.spec] {
        documents.push(planned.get(&document).await.unwrap().unwrap());
    }
    planner.stop().await;

    let farm = Farm::start_with(|config, _| config.feature_level = LEVEL_0_1).await;
    for project in projects {
        let mut run = NewRun { tenancy: None, ..NewRun::clone(&run.definition) };
        run.request.project = project.parse().unwrap();
        let jobs = vec![job.clone()];
        let admit = Proposal::AdmitRun { run, jobs, sealed: true, complete: true };
        farm.served.coordinator.replica().propose(admit).await.unwrap();
    }
    let farm = farm.restart_with(|_, _| ()).await;
    blobs(&farm.local_channel(), "@0").put_many(documents).await.unwrap();
    farm
}

#[tokio::test]
async fn legacy_runs_keep_their_blobs_and_write_no_trusted_results() {
    let root = digest(&folder("file"));
    let source =
        |project| v1::SubmitRequest { source_digest: root.to_string(), ..request(project) };
    let farm = upgraded_farm(&["a/b", "@1"], root).await;
    let channel = farm.channel(&farm.member(v1::Role::Agent, "old").await);
    let mut agent = Agent::join(channel.clone(), "old").await;
    let mut offers = [agent.offer().await, agent.offer().await];
    offers.sort_by_key(|offer| offer.project != "a/b");
    let [offer, alike] = offers;
    assert_eq!((offer.project.as_str(), offer.project_number), ("a/b", 0));
    let leases = [agent.accept(&offer).await, agent.accept(&alike).await];
    farm.cordon("old").await;
    let mut old = Worker { agent, channel, offer, lease: leases[0] };
    let (ada, eve) = (farm.client("ada").await, farm.client("eve").await);
    farm.grant("ada", "a/b", v1::Right::Run, true).await;
    farm.grant("eve", "shop", v1::Right::Run, false).await;
    farm.remove_wildcard_grant().await;

    // `a/b` becomes project 1, so its trusted cache scope is `@1`. A run from before the upgrade
    // has a project that is literally named `@1`, and must not share that scope.
    let main = farm.start_job(&ada, request("a/b"), "new").await;
    assert_eq!((main.offer.project.as_str(), alike.project.as_str()), ("@1", "@1"));
    let action = digest(b"an action");
    for (lease, scope) in [(leases[1], "@1"), (leases[0], "a/b")] {
        old.lease = lease;
        assert_eq!(old.claim("", action).await.as_deref(), Ok(BUILD));
        old.write(scope, action).await.unwrap();
        assert!(old.read(scope, action).await.is_some());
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
