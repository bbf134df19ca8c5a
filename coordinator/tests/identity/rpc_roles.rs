//! Lists every gRPC method with the roles that may call it. The list deliberately duplicates the
//! coordinator's authorization table, so a permission change must be made in two places.

use bytes::Bytes;
use prost::Message as _;
use prost_types::FileDescriptorSet;
use steading_proto::v1;
use steading_proto::v1::agents_client::AgentsClient;
use tonic::codec::{BufferSettings, Codec, DecodeBuf, Decoder, EncodeBuf, Encoder};
use tonic::codegen::http::uri::PathAndQuery;
use tonic::transport::Channel;
use tonic::{Request, Status};

const MEMBERS: &str = "coordinator agent client admin";

/// Returns the path of each method and a space-separated list of its allowed roles.
pub(crate) fn all() -> Vec<(&'static str, &'static str)> {
    let ours = [
        ("Pipelines", "client admin", &["Submit", "GetRun", "ListRuns", "CancelRun"][..]),
        ("Pipelines", "coordinator client admin", &["WatchRun"]),
        ("Pipelines", "client admin", &["ReadLog", "ListArtifacts", "ExplainJob", "RetryRun"]),
        ("Pipelines", "client admin", &["GetAttempt", "ReadLines", "DeleteRun"]),
        ("Insights", "client admin", &["GetTimeline", "ListAnnotations", "ReadArtifact"]),
        ("Insights", "client admin", &["SearchLogs", "ListTests", "ListCached", "ListQueue"]),
        ("Events", "admin", &["SetForge", "RemoveForge", "ListForges", "AddRepository"]),
        ("Events", "client admin", &["CheckProject", "ListEvents", "ApproveEvent", "Dispatch"]),
        ("Events", "client admin", &["ListWorkflows", "SetWebhook", "ListWebhooks"]),
        ("Events", "coordinator", &["Deliver"]),
        ("Visits", "client admin", &["Invite"]),
        ("Pipelines", "client admin", &["FetchWorkflow"]),
        ("Visits", "coordinator", &["EndVisit"]),
        ("Agents", "agent admin", &["BeginSideEffects"]),
        ("Agents", "agent admin", &["Register", "Session", "CompleteAttempt", "ReleaseLease"]),
        ("Agents", "agent admin", &["ClaimAction", "ResolveClaim", "RecordArtifact", "PinAction"]),
        ("Agents", "agent admin", &["ListRunArtifacts", "AppendLog", "WatchLeader", "HandBack"]),
        ("Agents", "agent admin", &["FindCache", "SaveCache", "ShareTree", "FindTests"]),
        ("Join", "stranger", &["Join", "Exchange"]),
        ("Oidc", "agent admin", &["IssueIdToken"]),
        ("Oidc", "admin", &["GetKeys", "RotateKeys", "SetIssuer", "SetIssuerKeys", "ListIssuers"]),
        ("Join", MEMBERS, &["Renew", "GetBundle"]),
        ("Identities", "admin", &["CreateToken", "ListTokens", "RevokeToken"]),
        ("Identities", "admin", &["Deny", "Allow", "ListDenials"]),
        ("Replication", "coordinator", &["Send", "Snapshot", "Ping"]),
        ("Projects", "client admin", &["OpenProject", "ListProjects", "ChangeProject"]),
        ("Projects", "client admin", &["ListGrants", "SetGrant", "ListValues", "SetValue"]),
        ("Projects", "admin", &["RemoveProject"]),
        ("Bridges", "admin", &["SetBridge", "SetRunner", "RemoveBridge"]),
        ("Bridges", "client admin", &["ListBridges"]),
        ("Bridges", "agent admin", &["Enlist", "BeginJob", "Dismiss"]),
        ("Promotion", "client admin", &["ApplyEnvironment", "ListEnvironments", "Vote", "Promote"]),
        ("Promotion", "client admin", &["ListReleases", "GetReleaseKeys", "ReadAudit"]),
        ("Promotion", "admin", &["SetPerson", "RotateReleaseKey"]),
        ("Promotion", "agent admin", &["MakeRelease", "FindRelease", "RecordPhase"]),
        ("Costs", "client admin", &["GetCost"]),
        ("Cache", "admin", &["Survey", "Forget"]),
        ("Results", MEMBERS, &["FindResults"]),
        ("Backups", "admin", &["Backup"]),
        ("Fleet", "admin", &["Resume"]),
        ("Fleet", "client admin", &["ListAgents"]),
        ("Fleet", "admin", &["CordonAgent", "DrainAgent", "RemoveAgent"]),
        ("Fleet", "admin", &["SetQuarantine", "ListQuarantines"]),
        ("Cluster", "admin", &["RemoveReplica", "TransferLeadership", "CommitUpgrade"]),
        ("Cluster", "coordinator admin", &["AdmitReplica"]),
        ("Cluster", "client admin", &["GetClusterStatus"]),
    ];
    let ours = ours.into_iter().flat_map(|(service, roles, methods)| {
        methods.iter().map(move |method| (format!("/steading.v1.{service}/{method}"), roles))
    });
    let others = [
        ("/build.bazel.remote.execution.v2.Capabilities/GetCapabilities", MEMBERS),
        ("/build.bazel.remote.execution.v2.ContentAddressableStorage/FindMissingBlobs", MEMBERS),
        ("/build.bazel.remote.execution.v2.ContentAddressableStorage/BatchUpdateBlobs", MEMBERS),
        ("/build.bazel.remote.execution.v2.ContentAddressableStorage/BatchReadBlobs", MEMBERS),
        ("/build.bazel.remote.execution.v2.ContentAddressableStorage/GetTree", MEMBERS),
        ("/build.bazel.remote.execution.v2.ActionCache/GetActionResult", MEMBERS),
        ("/build.bazel.remote.execution.v2.ActionCache/UpdateActionResult", "agent client admin"),
        ("/google.bytestream.ByteStream/Read", MEMBERS),
        ("/google.bytestream.ByteStream/Write", MEMBERS),
        ("/google.bytestream.ByteStream/QueryWriteStatus", MEMBERS),
        ("/grpc.health.v1.Health/Check", MEMBERS),
        ("/grpc.reflection.v1.ServerReflection/ServerReflectionInfo", "client admin"),
    ];
    let others = others.into_iter().map(|(path, roles)| (path.to_owned(), roles));
    // Leak the paths, which are needed until the test exits.
    ours.chain(others).map(|(path, roles)| (&*path.leak(), roles)).collect()
}

/// Asserts that `all` lists every method in the API descriptors, so that no method goes untested.
pub(crate) fn assert_all_methods_are_listed() {
    let files = FileDescriptorSet::decode(steading_proto::FILE_DESCRIPTOR_SET).unwrap();
    let called: Vec<&str> = all().into_iter().map(|(path, _)| path).collect();
    for file in &files.file {
        for service in &file.service {
            for method in &service.method {
                let (package, service) = (file.package(), service.name());
                let path = format!("/{package}.{service}/{}", method.name());
                assert!(called.contains(&path.as_str()), "`{path}` is not called");
            }
        }
    }
}

/// Calls a method with an undecodable body. The returned status shows whether the call passed
/// authorization.
pub(crate) async fn call(channel: &Channel, path: &'static str) -> Status {
    let mut client = tonic::client::Grpc::new(channel.clone());
    if let Err(error) = client.ready().await {
        return Status::unavailable(error.to_string());
    }
    let request = Request::new(Bytes::from_static(b"\xff\xff\xff"));
    let path = PathAndQuery::from_static(path);
    let call = client.unary(request, path, RawCodec);
    match super::soon("an answer", call).await {
        Ok(_) => Status::ok(""),
        Err(status) => status,
    }
}

type Call = Box<dyn Fn(Channel) -> Answer>;
type Answer = std::pin::Pin<Box<dyn Future<Output = Result<(), Status>>>>;

/// Returns calls to the agent RPCs that operate on `lease`.
pub(crate) fn lease_calls(lease: v1::Lease) -> Vec<Call> {
    let lease = Some(lease);
    macro_rules! calls {
        ($($method:ident($request:expr)),* $(,)?) => {
            vec![$(Box::new(move |channel| {
                let request = $request;
                Box::pin(async move {
                    AgentsClient::new(channel).$method(request).await.map(|_| ())
                }) as Answer
            }) as Call),*]
        };
    }
    let digest = || format!("{}/1", "0".repeat(64));
    let key = || "k".to_owned();
    let named = |key: String| Some(v1::CacheEntry { version: key.clone(), key, ..<_>::default() });
    calls![
        find_cache(v1::FindCacheRequest {
            lease,
            version: key(),
            key: key(),
            ..Default::default()
        }),
        save_cache(v1::SaveCacheRequest { lease, entry: named(key()) }),
        complete_attempt(v1::CompleteAttemptRequest {
            lease,
            conclusion: v1::Conclusion::Success.into(),
            ..Default::default()
        }),
        begin_side_effects(v1::BeginSideEffectsRequest { lease }),
        release_lease(v1::ReleaseLeaseRequest { lease, ..Default::default() }),
        claim_action(v1::ClaimActionRequest {
            lease,
            action_digest: digest(),
            scope: String::new()
        }),
        resolve_claim(v1::ResolveClaimRequest {
            lease,
            action_digest: digest(),
            resolution: None,
            scope: String::new()
        }),
        record_artifact(v1::RecordArtifactRequest { lease, ..Default::default() }),
        list_run_artifacts(v1::ListRunArtifactsRequest { lease }),
        find_tests(v1::ListRunArtifactsRequest { lease }),
        share_tree(v1::ShareTreeRequest { lease, ..Default::default() }),
        pin_action(v1::PinActionRequest { lease, ..Default::default() }),
    ]
}

/// A gRPC codec that passes message bytes through unchanged.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct RawCodec;

impl Codec for RawCodec {
    type Encode = Bytes;
    type Decode = Bytes;
    type Encoder = Self;
    type Decoder = Self;

    fn encoder(&mut self) -> Self {
        Self
    }

    fn decoder(&mut self) -> Self {
        Self
    }
}

impl Encoder for RawCodec {
    type Item = Bytes;
    type Error = Status;

    fn encode(&mut self, item: Bytes, buffer: &mut EncodeBuf<'_>) -> Result<(), Status> {
        bytes::BufMut::put(buffer, item);
        Ok(())
    }

    fn buffer_settings(&self) -> BufferSettings {
        BufferSettings::default()
    }
}

impl Decoder for RawCodec {
    type Item = Bytes;
    type Error = Status;

    fn decode(&mut self, buffer: &mut DecodeBuf<'_>) -> Result<Option<Bytes>, Status> {
        let length = bytes::Buf::remaining(buffer);
        Ok(Some(bytes::Buf::copy_to_bytes(buffer, length)))
    }

    fn buffer_settings(&self) -> BufferSettings {
        BufferSettings::default()
    }
}
