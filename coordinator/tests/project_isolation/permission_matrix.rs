//! Calls every gRPC method on one project as four callers: an outsider, a reader, a client that may
//! run workflows, and another project's agent.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use bytes::Bytes;
use prost::Message;
use prost_types::FileDescriptorSet;
use steading_proto::{bytestream, reapi, reapi_digest, reapi_digest_function, v1};
use tonic::codegen::http::uri::PathAndQuery;
use tonic::transport::Channel;
use tonic::{Code, Request};

use super::{BUILD, Farm, blobs, digest, request, soon};
use crate::identity::rpc_roles::RawCodec;

/// The expected response for each method. The columns are the outsider, the reader, the client that
/// may run workflows, and another project's agent.
///
/// - `-`: the caller's role may not call the method
/// - `absent`: NOT_FOUND
/// - `right`: PERMISSION_DENIED, because a permission or claim is missing
/// - `stale`: FAILED_PRECONDITION, as for an expired lease
/// - `bad`: INVALID_ARGUMENT, because a request that names no project is sent empty
const TABLE: &str = "
    Pipelines/GetRun                 absent  ok      ok      -
    Pipelines/ListRuns               ok      ok      ok      -
    Pipelines/WatchRun               absent  ok      ok      -
    Pipelines/ReadLog                absent  ok      ok      -
    Pipelines/ExplainJob             absent  ok      ok      -
    Pipelines/ListArtifacts          absent  ok      ok      -
    Pipelines/GetAttempt             absent  ok      ok      -
    Pipelines/ReadLines              absent  ok      ok      -
    Pipelines/RetryRun               absent  right   stale   -
    Pipelines/CancelRun              absent  right   ok      -
    Pipelines/DeleteRun              absent  right   right   -
    Pipelines/Submit                 absent  right   ok      -
    Pipelines/FetchWorkflow          absent  right   bad     -
    Insights/GetTimeline             absent  ok      ok      -
    Insights/ListAnnotations         absent  ok      ok      -
    Insights/ReadArtifact            absent  absent  absent  -
    Insights/SearchLogs              absent  ok      ok      -
    Insights/ListTests               absent  ok      ok      -
    Insights/ListCached              absent  ok      ok      -
    Insights/ListQueue               ok      ok      ok      -
    Events/SetWebhook                absent  right   right   -
    Events/ListWebhooks              absent  ok      ok      -
    Projects/OpenProject             absent  right   ok      -
    Projects/ListProjects            absent  ok      ok      -
    Projects/ChangeProject           absent  right   right   -
    Projects/RemoveProject           -       -       -       -
    Projects/ListGrants              absent  ok      ok      -
    Projects/SetGrant                absent  right   right   -
    Projects/ListValues              absent  right   ok      -
    Projects/SetValue                absent  right   right   -
    Events/CheckProject              absent  right   right   -
    Events/ListEvents                absent  ok      ok      -
    Events/ListWorkflows             absent  ok      ok      -
    Events/ApproveEvent              absent  right   absent  -
    Events/Dispatch                  absent  right   bad     -
    Promotion/ApplyEnvironment       absent  right   right   -
    Promotion/ListEnvironments       absent  ok      ok      -
    Promotion/Vote                   absent  stale   stale   -
    Promotion/Promote                absent  right   stale   -
    Promotion/ListReleases           absent  ok      ok      -
    Promotion/ReadAudit              absent  right   right   -
    Promotion/MakeRelease            -       -       -       stale
    Promotion/FindRelease            -       -       -       stale
    Promotion/RecordPhase            -       -       -       stale
    Costs/GetCost                    ok      ok      ok      -
    Agents/CompleteAttempt           -       -       -       stale
    Agents/ReleaseLease              -       -       -       stale
    Agents/BeginSideEffects          -       -       -       stale
    Agents/ClaimAction               -       -       -       stale
    Agents/ResolveClaim              -       -       -       stale
    Agents/RecordArtifact            -       -       -       stale
    Agents/ListRunArtifacts          -       -       -       stale
    Agents/FindTests                 -       -       -       stale
    Agents/PinAction                 -       -       -       stale
    Agents/FindCache                 -       -       -       stale
    Agents/SaveCache                 -       -       -       stale
    Agents/ShareTree                 -       -       -       stale
    Agents/AppendLog                 -       -       -       ok
    Agents/HandBack                  -       -       -       ok
    Oidc/IssueIdToken                -       -       -       stale
    Bridges/ListBridges              ok      ok      ok      -
    Bridges/Enlist                   -       -       -       stale
    Bridges/BeginJob                 -       -       -       stale
    Bridges/Dismiss                  -       -       -       stale
    Capabilities/GetCapabilities     ok      ok      ok      ok
    ContentAddressableStorage/FindMissingBlobs  absent  ok     ok  absent
    ContentAddressableStorage/BatchUpdateBlobs  absent  right  ok  absent
    ContentAddressableStorage/BatchReadBlobs    absent  ok     ok  absent
    ContentAddressableStorage/GetTree           absent  ok     ok  absent
    ActionCache/GetActionResult      absent  ok      ok      absent
    Results/FindResults              absent  ok      ok      absent
    ActionCache/UpdateActionResult   absent  right   right   right
    ByteStream/Read                  absent  ok      ok      absent
    ByteStream/Write                 absent  right   ok      absent
    ByteStream/QueryWriteStatus      absent  right   ok      absent

    Agents/Register                  -       -       -       bad
    Agents/Session                   -       -       -       bad
    Agents/WatchLeader               -       -       -       ok
    Promotion/GetReleaseKeys         absent  ok      ok      -
    Visits/Invite                    stale   stale   stale   -
    Fleet/ListAgents                 ok      ok      ok      -
    Cluster/GetClusterStatus         ok      ok      ok      -
    Join/Join                        bad     bad     bad     bad
    Join/Exchange                    right   right   right   right
    Join/Renew                       bad     bad     bad     bad
    Join/GetBundle                   ok      ok      ok      ok
    Health/Check                     ok      ok      ok      ok
    Health/Watch                     ok      ok      ok      ok
    ServerReflection/ServerReflectionInfo  bad  bad  bad     -";

/// Methods that neither clients nor agents may call.
const PRIVILEGED_METHODS: &str = "
    Identities/CreateToken Identities/ListTokens Identities/RevokeToken Identities/Deny Identities/Allow
    Identities/ListDenials Backups/Backup Fleet/CordonAgent Fleet/DrainAgent Fleet/RemoveAgent
    Fleet/Resume Fleet/SetQuarantine Fleet/ListQuarantines Cluster/AdmitReplica Cluster/RemoveReplica
    Cluster/TransferLeadership Cluster/CommitUpgrade Replication/Send Replication/Snapshot
    Replication/Ping Oidc/GetKeys Oidc/RotateKeys Oidc/SetIssuer Oidc/SetIssuerKeys Oidc/ListIssuers
    Bridges/SetBridge Bridges/SetRunner Bridges/RemoveBridge Cache/Survey Cache/Forget Events/SetForge
    Events/RemoveForge Events/ListForges Events/AddRepository Events/Deliver Visits/EndVisit
    Promotion/SetPerson Promotion/RotateReleaseKey";

const BLOB: &[u8] = b"what web built";

/// The project that a request targets. `number` is the project's ID, and also the ID of its run,
/// job and lease. ID 2 exists in the test farm, and ID 9 does not.
#[derive(Clone, Copy)]
struct RequestTarget {
    project: &'static str,
    number: u64,
}

const WEB: RequestTarget = RequestTarget { project: "web", number: 2 };
const NOTHING: RequestTarget = RequestTarget { project: "wet", number: 9 };

/// The first response message, or the error's code, message and details.
type Answer = Result<Bytes, (Code, String, Bytes)>;

/// Set `STEADING_CALLS=1000` to also check that response times do not reveal whether a project
/// exists.
#[tokio::test]
async fn what_is_not_yours_is_not_there() {
    let farm = Farm::start_group().await;
    farm.remove_wildcard_grant().await;
    farm.grant("stranger", "shop", v1::Right::Manage, false).await;
    let stranger = farm.bound_client("stranger").await;
    let mut theirs = farm.start_job(&stranger, request("shop"), "theirs").await;
    let outsiders = [(0, stranger.clone()), (3, theirs.channel.clone())];
    let rows = rows();
    let named = rows.iter().map(|(path, _)| *path).filter(|path| body(path, WEB, 0).is_some());
    let named: Vec<&str> = named.collect();
    let all = async || {
        let mut answers = Vec::new();
        for (path, (who, channel)) in
            named.iter().flat_map(|path| outsiders.iter().map(move |it| (path, it)))
        {
            answers.push((*path, *who, call(channel, path, WEB, *who).await));
        }
        answers
    };
    let not_there = all().await;

    farm.grant("reader", "web", v1::Right::Read, false).await;
    farm.grant("runner", "web", v1::Right::Run, true).await;
    let (reader, runner) = (farm.bound_client("reader").await, farm.bound_client("runner").await);
    blobs(&runner, "web").put(BLOB.into()).await.unwrap();
    let mut ours = farm.start_job(&runner, request("web"), "ours").await;
    assert_eq!((ours.lease, ours.offer.run_id, ours.offer.project_number), (lease(WEB), 2, 2));
    assert_eq!(ours.claim("", digest(BLOB)).await.unwrap(), BUILD);
    ours.write("@2", digest(BLOB)).await.unwrap();

    for (before, now) in not_there.iter().zip(all().await) {
        assert_eq!(*before, now, "it tells that there is something");
    }
    if let Ok(calls) = std::env::var("STEADING_CALLS") {
        for (path, who, _) in not_there.iter().filter(|(.., answer)| response_label(answer) != "-")
        {
            let channel = if *who == 0 { stranger.clone() } else { theirs.channel.clone() };
            compare_times(&channel, path, *who, calls.parse().unwrap()).await;
            for worker in [&mut theirs, &mut ours] {
                assert_eq!(worker.agent.renew(&[worker.lease]).await.leases, [worker.lease]);
            }
        }
    }

    let mut wrong = Vec::new();
    for (path, want) in &rows {
        let mut got = Vec::new();
        for (who, channel) in [&stranger, &reader, &runner, &theirs.channel].into_iter().enumerate()
        {
            got.push(response_label(&call(channel, path, WEB, who).await));
        }
        println!(
            "{:44}{}",
            short(path),
            got.iter().map(|it| format!("{it:8}")).collect::<String>()
        );
        wrong.extend((got != *want).then(|| format!("{}: {got:?}, not {want:?}", short(path))));
    }
    assert!(wrong.is_empty(), "{wrong:#?}");
}

/// Asserts that requests for a forbidden project and a nonexistent project take about equally long.
/// The calls alternate in order, so machine load affects both equally.
async fn compare_times(channel: &Channel, path: &'static str, who: usize, calls: usize) {
    let mut times: [Vec<Duration>; 2] = Default::default();
    for turn in 0..2 * calls {
        let which = (turn + turn / 2) % 2;
        let begun = Instant::now();
        let _ = call(channel, path, [WEB, NOTHING][which], who).await;
        times[which].push(begun.elapsed());
    }
    let [hidden, absent] = times.map(|mut times| *times.select_nth_unstable(calls / 2).1);
    let ratio = hidden.as_secs_f64() / absent.as_secs_f64();
    let who = if who == 0 { "stranger" } else { "agent" };
    println!(
        "{:44}{who:10}not yours {hidden:>9.0?}  not there {absent:>9.0?}  {ratio:.3}",
        short(path)
    );
    assert!((1.0 / 1.1..1.1).contains(&ratio), "{path} tells by its time");
}

/// Parses the expected responses and asserts that every method has a row. Steading's methods come
/// from the protobuf descriptors. The REAPI crate has no descriptors, so its methods come from the
/// coordinator's authorization table.
fn rows() -> Vec<(&'static str, Vec<&'static str>)> {
    let files = FileDescriptorSet::decode(steading_proto::FILE_DESCRIPTOR_SET).unwrap();
    let mut served: BTreeSet<&str> = steading_coordinator::methods().collect();
    for (file, service) in
        files.file.iter().flat_map(|file| file.service.iter().map(move |it| (file, it)))
    {
        let path = |name| &*format!("/{}.{}/{name}", file.package(), service.name()).leak();
        served.extend(service.method.iter().map(|method| path(method.name())));
    }
    let lines = TABLE.lines().filter_map(|line| line.trim().split_once(' '));
    let lines = lines.chain(PRIVILEGED_METHODS.split_whitespace().map(|name| (name, "- - - -")));
    let row = |(name, want): (&str, &'static str)| {
        let path = served.iter().copied().find(|path| short(path) == name);
        (path.unwrap_or_else(|| panic!("`{name}` is no more")), want.split_whitespace().collect())
    };
    let rows: Vec<(&str, Vec<&str>)> = lines.map(row).collect();
    for path in served {
        assert!(rows.iter().any(|(known, _)| *known == path), "`{path}` has no row");
    }
    rows
}

fn short(path: &str) -> &str {
    path.rsplit('.').next().unwrap()
}

fn response_label(answer: &Answer) -> String {
    match answer {
        Ok(_) => "ok".into(),
        Err((Code::PermissionDenied, why, _)) if why.contains("is not allowed to") => "-".into(),
        Err((Code::PermissionDenied, ..)) => "right".into(),
        Err((Code::NotFound, ..)) => "absent".into(),
        Err((Code::FailedPrecondition, ..)) => "stale".into(),
        Err((Code::InvalidArgument, ..)) => "bad".into(),
        Err(other) => format!("{other:?}"),
    }
}

async fn call(channel: &Channel, path: &'static str, about: RequestTarget, who: usize) -> Answer {
    let mut client = tonic::client::Grpc::new(channel.clone());
    client.ready().await.unwrap();
    let request = Request::new(body(path, about, who).unwrap_or_default().into());
    let first = async {
        let answers =
            client.server_streaming(request, PathAndQuery::from_static(path), RawCodec).await?;
        answers.into_inner().message().await
    };
    let first = soon(path, first).await.map(Option::unwrap_or_default);
    first.map_err(|it| (it.code(), it.message().to_owned(), it.details().to_vec().into()))
}

fn lease(RequestTarget { number, .. }: RequestTarget) -> v1::Lease {
    v1::Lease { job_id: number, attempt: 1, epoch: number }
}

/// Encodes the method's request for the target project. Returns `None` if the method takes no
/// project.
fn body(path: &str, about: RequestTarget, who: usize) -> Option<Vec<u8>> {
    macro_rules! bodies {
        ($($name:literal => $($kind:ident)::+ { $($field:ident $(: $value:expr)?),* },)*) => {
            match short(path).split_once('/')?.1 {
                $($name => {
                    #[allow(clippy::needless_update, reason = "some have no other field")]
                    let body = $($kind)::+ { $($field $(: $value)?,)* ..Default::default() };
                    Some(body.encode_to_vec())
                })*
                "Submit" => Some(request(about.project).encode_to_vec()),
                _ => None,
            }
        };
    }
    let (run_id, job_id, lease) = (about.number, about.number, Some(lease(about)));
    let (project, name) = (about.project.to_owned(), about.project.to_owned());
    // Agents refer to a project by its number.
    let instance_name = if who == 3 { format!("@{}", about.number) } else { project.clone() };
    let (blob, kind) = (reapi_digest(&digest(BLOB)), v1::ValueKind::Secret.into());
    let (one, action_digest) = (Some(blob.clone()), digest(BLOB).to_string());
    let digest_function = reapi_digest_function(steading_model::DigestFunction::Blake3);
    let read = format!("{instance_name}/blobs/blake3/{action_digest}");
    let resource_name = format!("{instance_name}/uploads/1/blobs/blake3/{action_digest}");
    let put = reapi::batch_update_blobs_request::Request {
        digest: one.clone(),
        data: BLOB.into(),
        compressor: 0,
    };
    let (requests, root_digest) = (vec![put], Some(reapi_digest(&digest(b""))));
    let (conclusion, action_result) = (v1::Conclusion::Success.into(), Some(Default::default()));
    bodies! {
        "GetRun" => v1::GetRunRequest { run_id },
        "ListRuns" => v1::ListRunsRequest { project },
        "FetchWorkflow" => v1::FetchWorkflowRequest { project },
        "WatchRun" => v1::WatchRunRequest { run_id },
        "ReadLog" => v1::ReadLogRequest { run_id, job_id },
        "ExplainJob" => v1::ExplainJobRequest { run_id },
        "ListArtifacts" => v1::ListArtifactsRequest { run_id },
        "GetAttempt" => v1::GetAttemptRequest { run_id, job_id },
        "ReadLines" => v1::ReadLinesRequest { attempt: Some(v1::GetAttemptRequest { run_id, job_id, attempt: 0 }) },
        "GetTimeline" => v1::GetRunRequest { run_id },
        "ListAnnotations" => v1::GetAttemptRequest { run_id },
        "ReadArtifact" => v1::ReadArtifactRequest { run_id },
        "SearchLogs" => v1::SearchLogsRequest { project, query: "word".to_owned() },
        "ListTests" => v1::ListTestsRequest { run_id },
        "GetReleaseKeys" => v1::GetReleaseKeysRequest { project },
        "ListCached" => v1::ListCachedRequest { project },
        "SetWebhook" => v1::SetWebhookRequest { project },
        "ListWebhooks" => v1::ListWorkflowsRequest { project },
        "FindTests" => v1::ListRunArtifactsRequest { lease },
        "CheckProject" => v1::CheckProjectRequest { project },
        "ListEvents" => v1::ListEventsRequest { project },
        "ListWorkflows" => v1::ListWorkflowsRequest { project },
        "ApproveEvent" => v1::ApproveEventRequest { project, number: 1 },
        "Dispatch" => v1::DispatchRequest { project },
        "RetryRun" => v1::RetryRunRequest { run_id },
        "CancelRun" => v1::CancelRunRequest { run_id },
        "DeleteRun" => v1::DeleteRunRequest { run_id },
        "OpenProject" => v1::OpenProjectRequest { name },
        "ListProjects" => v1::ListProjectsRequest { name },
        "ChangeProject" => v1::ChangeProjectRequest { name },
        "RemoveProject" => v1::RemoveProjectRequest { name },
        "ListGrants" => v1::ListGrantsRequest { project },
        "SetGrant" => v1::SetGrantRequest { project, client: "eve".into(), right: 1 },
        "ListValues" => v1::ListValuesRequest { project, kind },
        "SetValue" => v1::SetValueRequest { project, kind, name: "A".into(), value: Some("b".into()) },
        "ApplyEnvironment" => v1::ApplyEnvironmentRequest { project, name },
        "ListEnvironments" => v1::ListEnvironmentsRequest { project },
        "Vote" => v1::VoteRequest { project, request: 1, word: 1 },
        "Promote" => v1::PromoteRequest { project, request_id: name },
        "ListReleases" => v1::ListReleasesRequest { project },
        "ReadAudit" => v1::ReadAuditRequest { project },
        "MakeRelease" => v1::MakeReleaseRequest { lease },
        "FindRelease" => v1::FindReleaseRequest { lease },
        "RecordPhase" => v1::RecordPhaseRequest { lease },
        "GetCost" => v1::GetCostRequest {},
        "CompleteAttempt" => v1::CompleteAttemptRequest { lease, conclusion },
        "BeginSideEffects" => v1::BeginSideEffectsRequest { lease },
        "ReleaseLease" => v1::ReleaseLeaseRequest { lease },
        "ClaimAction" => v1::ClaimActionRequest { lease, action_digest },
        "ResolveClaim" => v1::ResolveClaimRequest { lease, action_digest },
        "RecordArtifact" => v1::RecordArtifactRequest { lease },
        "ListRunArtifacts" => v1::ListRunArtifactsRequest { lease },
        "Enlist" => v1::EnlistRequest { lease },
        "BeginJob" => v1::BeginJobRequest { lease },
        "Dismiss" => v1::DismissRequest { lease },
        "PinAction" => v1::PinActionRequest { lease },
        "ShareTree" => v1::ShareTreeRequest { lease },
        "FindCache" => v1::FindCacheRequest { lease },
        "SaveCache" => v1::SaveCacheRequest { lease },
        "AppendLog" => v1::LogAppend { lease, data: BLOB.into() },
        "HandBack" => v1::HandBackRequest { agent_id: 1, incarnation: 1, unstarted: Vec::from_iter(lease) },
        "IssueIdToken" => v1::IssueIdTokenRequest { lease },
        "GetCapabilities" => reapi::GetCapabilitiesRequest { instance_name },
        "FindMissingBlobs" => reapi::FindMissingBlobsRequest { instance_name, digest_function, blob_digests: vec![blob] },
        "BatchUpdateBlobs" => reapi::BatchUpdateBlobsRequest { instance_name, digest_function, requests },
        "BatchReadBlobs" => reapi::BatchReadBlobsRequest { instance_name, digest_function, digests: vec![blob] },
        "GetTree" => reapi::GetTreeRequest { instance_name, digest_function, root_digest },
        "GetActionResult" => reapi::GetActionResultRequest { instance_name, digest_function, action_digest: one },
        "FindResults" => v1::FindResultsRequest { instance_name, action_digests: vec![action_digest] },
        "UpdateActionResult" => reapi::UpdateActionResultRequest { instance_name, digest_function, action_digest: one, action_result },
        "Read" => bytestream::ReadRequest { resource_name: read },
        "Write" => bytestream::WriteRequest { resource_name, data: BLOB.into(), finish_write: true },
        "QueryWriteStatus" => bytestream::QueryWriteStatusRequest { resource_name },
    }
}

impl Farm {
    /// Enrolls a client with a name-bound token, which is required when the name already has a
    /// grant.
    pub(super) async fn bound_client(&self, name: &str) -> Channel {
        let (role, name) = (v1::Role::Client.into(), name.to_owned());
        let token = self
            .token(v1::CreateTokenRequest { role, name: name.clone(), ..Default::default() })
            .await;
        self.channel(&self.join(&token, &name, &name).await.unwrap())
    }
}
