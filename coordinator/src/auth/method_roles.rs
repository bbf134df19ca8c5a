//! The table of roles that may call each gRPC method. A method that is not listed cannot be called.

use steading_model::Role;

/// The callers that may call a method.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum AllowedCallers {
    /// Includes callers without a certificate.
    Anybody,
    Roles(&'static [Role]),
}

impl AllowedCallers {
    pub(super) fn includes(self, role: Option<Role>) -> bool {
        match self {
            Self::Anybody => true,
            Self::Roles(roles) => role.is_some_and(|role| roles.contains(&role)),
        }
    }
}

/// Any caller with a certificate.
const MEMBERS: AllowedCallers =
    AllowedCallers::Roles(&[Role::Coordinator, Role::Agent, Role::Client, Role::Admin]);
/// Callers that submit and view runs.
const CLIENTS: AllowedCallers = AllowedCallers::Roles(&[Role::Client, Role::Admin]);
/// Callers that watch runs. Coordinators do so on behalf of their own clients.
const WATCHERS: AllowedCallers =
    AllowedCallers::Roles(&[Role::Client, Role::Admin, Role::Coordinator]);
pub(super) const ADMINS: AllowedCallers = AllowedCallers::Roles(&[Role::Admin]);
/// Callers that run jobs. Admins are included so that an agent can run locally without a
/// certificate.
const AGENTS: AllowedCallers = AllowedCallers::Roles(&[Role::Agent, Role::Admin]);
/// Callers that run jobs or their own build tools.
const BUILDERS: AllowedCallers = AllowedCallers::Roles(&[Role::Agent, Role::Client, Role::Admin]);
/// Coordinators only, for calls between replicas.
const REPLICAS: AllowedCallers = AllowedCallers::Roles(&[Role::Coordinator]);
/// A joining coordinator. Admins are included for a coordinator that joins over a local connection.
const JOINERS: AllowedCallers = AllowedCallers::Roles(&[Role::Coordinator, Role::Admin]);

/// The allowed callers for each gRPC method path.
const TABLE: &[(&str, AllowedCallers)] = &[
    ("/steading.v1.Pipelines/Submit", CLIENTS),
    ("/steading.v1.Pipelines/FetchWorkflow", CLIENTS),
    ("/steading.v1.Pipelines/GetRun", CLIENTS),
    ("/steading.v1.Pipelines/ListRuns", CLIENTS),
    ("/steading.v1.Pipelines/WatchRun", WATCHERS),
    ("/steading.v1.Pipelines/CancelRun", CLIENTS),
    ("/steading.v1.Pipelines/DeleteRun", CLIENTS),
    ("/steading.v1.Pipelines/ExplainJob", CLIENTS),
    ("/steading.v1.Pipelines/RetryRun", CLIENTS),
    ("/steading.v1.Pipelines/ReadLog", CLIENTS),
    ("/steading.v1.Pipelines/GetAttempt", CLIENTS),
    ("/steading.v1.Pipelines/ReadLines", CLIENTS),
    ("/steading.v1.Pipelines/ListArtifacts", CLIENTS),
    ("/steading.v1.Insights/GetTimeline", CLIENTS),
    ("/steading.v1.Insights/ListAnnotations", CLIENTS),
    ("/steading.v1.Insights/ReadArtifact", CLIENTS),
    ("/steading.v1.Insights/SearchLogs", CLIENTS),
    ("/steading.v1.Insights/ListTests", CLIENTS),
    ("/steading.v1.Insights/ListCached", CLIENTS),
    ("/steading.v1.Insights/ListQueue", CLIENTS),
    ("/steading.v1.Projects/OpenProject", CLIENTS),
    ("/steading.v1.Projects/ListProjects", CLIENTS),
    ("/steading.v1.Projects/ChangeProject", CLIENTS),
    ("/steading.v1.Projects/RemoveProject", ADMINS),
    ("/steading.v1.Projects/ListGrants", CLIENTS),
    ("/steading.v1.Projects/SetGrant", CLIENTS),
    ("/steading.v1.Projects/ListValues", CLIENTS),
    ("/steading.v1.Projects/SetValue", CLIENTS),
    ("/steading.v1.Agents/Register", AGENTS),
    ("/steading.v1.Agents/Session", AGENTS),
    ("/steading.v1.Agents/CompleteAttempt", AGENTS),
    ("/steading.v1.Agents/ReleaseLease", AGENTS),
    ("/steading.v1.Agents/BeginSideEffects", AGENTS),
    ("/steading.v1.Agents/ClaimAction", AGENTS),
    ("/steading.v1.Agents/ResolveClaim", AGENTS),
    ("/steading.v1.Agents/RecordArtifact", AGENTS),
    ("/steading.v1.Agents/ListRunArtifacts", AGENTS),
    ("/steading.v1.Agents/FindTests", AGENTS),
    ("/steading.v1.Agents/PinAction", AGENTS),
    ("/steading.v1.Agents/FindCache", AGENTS),
    ("/steading.v1.Agents/SaveCache", AGENTS),
    ("/steading.v1.Agents/ShareTree", AGENTS),
    ("/steading.v1.Agents/AppendLog", AGENTS),
    ("/steading.v1.Agents/WatchLeader", AGENTS),
    ("/steading.v1.Agents/HandBack", AGENTS),
    // These two methods need no certificate. Their handlers check a token instead.
    ("/steading.v1.Join/Join", AllowedCallers::Anybody),
    ("/steading.v1.Join/Exchange", AllowedCallers::Anybody),
    ("/steading.v1.Join/Renew", MEMBERS),
    ("/steading.v1.Join/GetBundle", MEMBERS),
    ("/steading.v1.Identities/CreateToken", ADMINS),
    ("/steading.v1.Identities/ListTokens", ADMINS),
    ("/steading.v1.Identities/RevokeToken", ADMINS),
    ("/steading.v1.Identities/Deny", ADMINS),
    ("/steading.v1.Identities/Allow", ADMINS),
    ("/steading.v1.Identities/ListDenials", ADMINS),
    ("/steading.v1.Oidc/IssueIdToken", AGENTS),
    ("/steading.v1.Oidc/GetKeys", ADMINS),
    ("/steading.v1.Oidc/RotateKeys", ADMINS),
    ("/steading.v1.Oidc/SetIssuer", ADMINS),
    ("/steading.v1.Oidc/SetIssuerKeys", ADMINS),
    ("/steading.v1.Oidc/ListIssuers", ADMINS),
    ("/steading.v1.Bridges/SetBridge", ADMINS),
    ("/steading.v1.Bridges/SetRunner", ADMINS),
    ("/steading.v1.Bridges/RemoveBridge", ADMINS),
    ("/steading.v1.Bridges/ListBridges", CLIENTS),
    ("/steading.v1.Bridges/Enlist", AGENTS),
    ("/steading.v1.Bridges/BeginJob", AGENTS),
    ("/steading.v1.Bridges/Dismiss", AGENTS),
    ("/steading.v1.Events/SetForge", ADMINS),
    ("/steading.v1.Events/RemoveForge", ADMINS),
    ("/steading.v1.Events/ListForges", ADMINS),
    ("/steading.v1.Events/AddRepository", ADMINS),
    ("/steading.v1.Events/CheckProject", CLIENTS),
    ("/steading.v1.Events/ListEvents", CLIENTS),
    ("/steading.v1.Events/ApproveEvent", CLIENTS),
    ("/steading.v1.Events/ListWorkflows", CLIENTS),
    ("/steading.v1.Events/Dispatch", CLIENTS),
    ("/steading.v1.Events/SetWebhook", CLIENTS),
    ("/steading.v1.Events/ListWebhooks", CLIENTS),
    ("/steading.v1.Events/Deliver", REPLICAS),
    ("/steading.v1.Promotion/ApplyEnvironment", CLIENTS),
    ("/steading.v1.Promotion/ListEnvironments", CLIENTS),
    ("/steading.v1.Promotion/Vote", CLIENTS),
    ("/steading.v1.Promotion/Promote", CLIENTS),
    ("/steading.v1.Promotion/ListReleases", CLIENTS),
    ("/steading.v1.Promotion/SetPerson", ADMINS),
    ("/steading.v1.Promotion/GetReleaseKeys", CLIENTS),
    ("/steading.v1.Promotion/RotateReleaseKey", ADMINS),
    ("/steading.v1.Promotion/ReadAudit", CLIENTS),
    ("/steading.v1.Promotion/MakeRelease", AGENTS),
    ("/steading.v1.Promotion/FindRelease", AGENTS),
    ("/steading.v1.Promotion/RecordPhase", AGENTS),
    ("/steading.v1.Visits/Invite", CLIENTS),
    ("/steading.v1.Visits/EndVisit", REPLICAS),
    ("/steading.v1.Cache/Survey", ADMINS),
    ("/steading.v1.Cache/Forget", ADMINS),
    ("/steading.v1.Costs/GetCost", CLIENTS),
    ("/steading.v1.Backups/Backup", ADMINS),
    ("/steading.v1.Fleet/ListAgents", CLIENTS),
    ("/steading.v1.Fleet/Resume", ADMINS),
    ("/steading.v1.Fleet/CordonAgent", ADMINS),
    ("/steading.v1.Fleet/DrainAgent", ADMINS),
    ("/steading.v1.Fleet/RemoveAgent", ADMINS),
    ("/steading.v1.Fleet/SetQuarantine", ADMINS),
    ("/steading.v1.Fleet/ListQuarantines", ADMINS),
    ("/steading.v1.Cluster/GetClusterStatus", CLIENTS),
    ("/steading.v1.Cluster/AdmitReplica", JOINERS),
    ("/steading.v1.Cluster/RemoveReplica", ADMINS),
    ("/steading.v1.Cluster/TransferLeadership", ADMINS),
    ("/steading.v1.Cluster/CommitUpgrade", ADMINS),
    ("/steading.v1.Replication/Send", REPLICAS),
    ("/steading.v1.Replication/Snapshot", REPLICAS),
    ("/steading.v1.Replication/Ping", REPLICAS),
    ("/steading.v1.Results/FindResults", MEMBERS),
    ("/build.bazel.remote.execution.v2.Capabilities/GetCapabilities", MEMBERS),
    ("/build.bazel.remote.execution.v2.ContentAddressableStorage/FindMissingBlobs", MEMBERS),
    ("/build.bazel.remote.execution.v2.ContentAddressableStorage/BatchUpdateBlobs", MEMBERS),
    ("/build.bazel.remote.execution.v2.ContentAddressableStorage/BatchReadBlobs", MEMBERS),
    ("/build.bazel.remote.execution.v2.ContentAddressableStorage/GetTree", MEMBERS),
    ("/build.bazel.remote.execution.v2.ActionCache/GetActionResult", MEMBERS),
    // Only a caller that executes actions may store their results.
    ("/build.bazel.remote.execution.v2.ActionCache/UpdateActionResult", BUILDERS),
    ("/google.bytestream.ByteStream/Read", MEMBERS),
    ("/google.bytestream.ByteStream/Write", MEMBERS),
    ("/google.bytestream.ByteStream/QueryWriteStatus", MEMBERS),
    ("/grpc.health.v1.Health/Check", MEMBERS),
    ("/grpc.health.v1.Health/Watch", MEMBERS),
    ("/grpc.reflection.v1.ServerReflection/ServerReflectionInfo", CLIENTS),
];

/// The only methods that the web server may call, for any user. A web session can neither
/// administer the farm nor create another session.
const WEB_SERVER_METHODS: &[&str] = &[
    "Insights/GetTimeline",
    "Insights/ListAnnotations",
    "Insights/ReadArtifact",
    "Insights/SearchLogs",
    "Insights/ListTests",
    "Insights/ListCached",
    "Insights/ListQueue",
    "Promotion/ListEnvironments",
    "Promotion/ListReleases",
    "Promotion/Vote",
    "Fleet/ListAgents",
    "Events/ListWebhooks",
    "Pipelines/GetRun",
    "Pipelines/ListRuns",
    "Pipelines/CancelRun",
    "Pipelines/RetryRun",
    "Pipelines/ReadLog",
    "Pipelines/GetAttempt",
    "Pipelines/ReadLines",
    "Pipelines/ListArtifacts",
    "Projects/ListProjects",
    "Events/ListEvents",
    "Events/ApproveEvent",
    "Events/ListWorkflows",
    "Events/Dispatch",
    "Events/Deliver",
    "Visits/EndVisit",
];

pub(super) fn is_web_server_method(path: &str) -> bool {
    path.strip_prefix("/steading.v1.").is_some_and(|method| WEB_SERVER_METHODS.contains(&method))
}

/// Returns the allowed callers of the method at `path`, or `None` if the method is not listed.
pub(super) fn allowed_callers(path: &str) -> Option<AllowedCallers> {
    TABLE.iter().find(|(known, _)| *known == path).map(|(_, allowed_callers)| *allowed_callers)
}

/// Returns the paths of all callable methods.
pub fn methods() -> impl Iterator<Item = &'static str> {
    TABLE.iter().map(|(path, _)| *path)
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use prost::Message as _;
    use prost_types::FileDescriptorSet;

    use super::*;

    #[test]
    fn table_lists_every_method_of_our_services() {
        let files = FileDescriptorSet::decode(steading_proto::FILE_DESCRIPTOR_SET).unwrap();
        let mut ours = BTreeSet::new();
        for file in &files.file {
            for service in &file.service {
                for method in &service.method {
                    let (package, service) = (file.package(), service.name());
                    ours.insert(format!("/{package}.{service}/{}", method.name()));
                }
            }
        }
        assert!(ours.len() > 20, "only {} methods were found", ours.len());
        for path in &ours {
            assert!(allowed_callers(path).is_some(), "say in the table who may call `{path}`");
        }
        let gone = TABLE.iter().map(|(path, _)| *path);
        let gone: Vec<&str> =
            gone.filter(|path| path.starts_with("/steading.") && !ours.contains(*path)).collect();
        assert!(gone.is_empty(), "the table has methods that are no more: {gone:?}");
    }

    #[test]
    fn only_join_and_exchange_allow_anonymous_callers() {
        let open = TABLE.iter().filter(|(_, allowed_callers)| allowed_callers.includes(None));
        let open: Vec<&str> = open.map(|(path, _)| *path).collect();
        assert_eq!(open, ["/steading.v1.Join/Join", "/steading.v1.Join/Exchange"]);
        assert_eq!(allowed_callers("/steading.v1.Join/join"), None);
        let paths: BTreeSet<&str> = TABLE.iter().map(|(path, _)| *path).collect();
        assert_eq!(paths.len(), TABLE.len(), "a method stands there twice");
    }
}
