//! `stead cluster`: shows and changes the set of coordinators in a farm.

use std::time::Duration;

use clap::{Args, Subcommand};
use serde_json::json;
use steading_proto::v1;
use steading_proto::v1::cluster_client::ClusterClient;
use steading_proto::v1::cluster_member::Role;
use tonic::Code;

use crate::args::FarmOrLocalArgs;
use crate::args::examples::examples;
use crate::client::coordinators::is_active_member;
use crate::client::errors_and_retries::precondition_failure;
use crate::farm_handle::FarmHandle;
use crate::ui::exit::Failure;
use crate::ui::output;
use crate::ui::output::eprintln_wrapped;
use crate::ui::text::{clean, count, duration, table_with_optional_columns};

/// A coordinator counts as unresponsive if the leader has received nothing from it for this many
/// milliseconds.
const SILENT_MS_MAX: i64 = 10_000;

/// Table cell for an unknown value.
const UNKNOWN: &str = "?";

/// Timeout for a membership or leadership change, which has to wait for another replica's disk.
const CHANGE_TIMEOUT: Duration = Duration::from_secs(60);

#[derive(Args, Debug)]
pub struct Cluster {
    #[command(subcommand)]
    verb: ClusterCommand,
    #[command(flatten)]
    coordinated: FarmOrLocalArgs,
    /// Print the result as one JSON object
    #[arg(long, global = true, display_order = 100)]
    json: bool,
}

#[derive(Debug, Subcommand)]
enum ClusterCommand {
    /// List the coordinators and their health, as seen by the leader
    #[command(after_help = examples!["stead cluster status"])]
    Status,
    /// Print the command that adds a coordinator on another machine
    #[command(after_help = examples!["stead cluster add"])]
    Add,
    /// Remove a coordinator from the cluster
    #[command(after_help = examples!["stead cluster remove 3"])]
    Remove {
        /// Coordinator ID, as listed by `stead cluster status`
        #[arg(value_name = "ID")]
        replica: u64,
        /// Remove the coordinator even if that leaves an even number of voting coordinators,
        /// because no non-voting coordinator is ready to take its place
        #[arg(long)]
        force: bool,
    },
    /// Transfer leadership to another coordinator
    #[command(after_help = examples![
        "stead cluster transfer",
        "# Make coordinator 2 the leader",
        "stead cluster transfer 2",
    ])]
    Transfer {
        /// ID of the new leader, as listed by `stead cluster status` [default: the most up-to-date
        /// coordinator]
        #[arg(value_name = "ID")]
        replica: Option<u64>,
    },
    /// Make an upgrade of the coordinators permanent now, instead of automatically after a day;
    /// this cannot be undone
    ///
    /// Run this command after all coordinators have been upgraded, to enable the new version's
    /// features. Afterward, a coordinator can no longer start with an older version.
    #[command(after_help = examples!["stead cluster commit-upgrade"])]
    CommitUpgrade,
    /// Let jobs start on a farm that is paused after `stead restore`
    ///
    /// This permanently stops the old farm: every old coordinator that can access the object store
    /// shuts down and refuses to start again. For a restore drill, pass --keep-old-farm.
    #[command(after_help = examples!["stead cluster resume"])]
    Resume {
        /// Leave the old farm running, as in a restore drill; both farms may then run the same jobs
        #[arg(long)]
        keep_old_farm: bool,
    },
}

/// Runs a `stead cluster` subcommand.
///
/// # Errors
///
/// [`Failure`] if the farm is unreachable or rejects the request.
pub(crate) async fn run(Cluster { verb, coordinated, json }: Cluster) -> Result<(), Failure> {
    let work = async |farm: &FarmHandle| match verb {
        ClusterCommand::Status => {
            let status = fetch_status(farm).await?;
            if json { output::line(as_json(&status)) } else { output::print(as_text(&status)) }
        }
        ClusterCommand::Add => {
            let line = join_command(&fetch_status(farm).await?);
            eprintln_wrapped!("{}", crate::args::SAME_OPTIONS_NOTE);
            let lead = "run this command on the new machine, filling in its own data directory and \
                 address:";
            output::result(json, json!({ "run": line }), format_args!("{lead}\n{line}"))
        }
        ClusterCommand::Remove { replica, force } => remove(farm, replica, force, json).await,
        ClusterCommand::Transfer { replica } => {
            let moved = transfer_leadership(farm, replica).await;
            let leader =
                moved.map_err(|status| precondition_failure("transfer leadership", status))?;
            output::result(
                json,
                json!({ "leader": leader }),
                format_args!("coordinator {leader} is now the leader"),
            )
        }
        ClusterCommand::CommitUpgrade => upgrade::commit(farm, json).await,
        ClusterCommand::Resume { keep_old_farm } => {
            crate::commands::operate::backup::resume(farm, keep_old_farm, json).await
        }
    };
    FarmHandle::farm(&coordinated).await?.run_and_stop(work).await
}

/// Fetches the leader's view of the cluster.
///
/// # Errors
///
/// [`Failure`] if the farm is unreachable.
pub(crate) async fn fetch_status(farm: &FarmHandle) -> Result<v1::ClusterStatus, Failure> {
    let request = v1::GetClusterStatusRequest {};
    farm.request("get the cluster status", &request, ClusterClient::get_cluster_status).await
}

async fn remove(
    farm: &FarmHandle,
    replica_id: u64,
    force: bool,
    json: bool,
) -> Result<(), Failure> {
    let request = v1::RemoveReplicaRequest { replica_id, force };
    let removed = farm.coordinators.call(CHANGE_TIMEOUT, &request, ClusterClient::remove_replica);
    removed.await.map_err(|status| removal_failure(status, force))?;
    let message = format!("removed coordinator {replica_id} from the cluster");
    output::done(json, &replica_id.to_string(), "removed", message)?;
    eprintln_wrapped!(
        "note: context files that are unused or read-only are not updated with the current \
         coordinator addresses; see ops/runbooks/voter-missing.md"
    );
    Ok(())
}

/// Converts a rejected removal into an error. The hint suggests `--force` only if that option was
/// not passed.
fn removal_failure(status: tonic::Status, forced: bool) -> Failure {
    match (status.code(), forced) {
        (Code::FailedPrecondition, false) => Failure::usage(format!(
            "{}\n  hint: add a replacement with `stead cluster add` first, or pass --force",
            status.message()
        )),
        _ => precondition_failure("remove the coordinator", status),
    }
}

/// Transfers leadership and returns the ID of the new leader.
///
/// The old leader may step down before its response arrives. Each retry therefore first checks
/// whether the leader has changed, so that leadership does not move twice.
async fn transfer_leadership(farm: &FarmHandle, to: Option<u64>) -> Result<u64, tonic::Status> {
    let leads = async |channel| {
        let mut cluster = ClusterClient::new(channel);
        let status = cluster.get_cluster_status(v1::GetClusterStatusRequest {}).await?;
        let members = status.into_inner().members;
        let leader = members.iter().find(|member| member.leader);
        leader
            .map(|member| member.replica_id)
            .ok_or_else(|| tonic::Status::unavailable("no leader"))
    };
    let before = farm.coordinators.call_with_channel(CHANGE_TIMEOUT, async |channel| {
        Ok(tonic::Response::new(leads(channel).await?))
    });
    let before = before.await?;
    let request = v1::TransferLeadershipRequest { replica_id: to.unwrap_or(0) };
    let moved = farm.coordinators.call_with_channel(CHANGE_TIMEOUT, async |channel| {
        let now = leads(channel.clone()).await?;
        if now != before && to.is_none_or(|to| to == now) {
            return Ok(tonic::Response::new(now));
        }
        let moved = ClusterClient::new(channel).transfer_leadership(request).await?;
        Ok(tonic::Response::new(moved.into_inner().replica_id))
    });
    moved.await
}

/// The command line that adds another coordinator to this cluster.
fn join_command(status: &v1::ClusterStatus) -> String {
    let staying = status.members.iter().filter(|member| !member.removed);
    // List the leader first, because endpoints are tried in order.
    let mut members: Vec<&v1::ClusterMember> = staying.collect();
    members.sort_by_key(|member| (!member.leader, member.replica_id));
    let endpoints: Vec<_> = members.iter().map(|member| clean(&member.endpoint)).collect();
    let join = endpoints.join(",");
    // Only the leader takes backups, and any coordinator can become the leader, so every
    // coordinator needs these options.
    let backups = status.backup.as_ref().filter(|_| !status.backups_in_object_store);
    let backups = backups.map_or("", |_| " --backup-store DIR|URL --recovery-key-file FILE");
    if !join.contains("https://") {
        return coordinator_command(&join, None) + backups;
    }
    // Print a placeholder. The user creates the token separately, because it is a single-use
    // secret.
    let line = coordinator_command(&join, Some("TOKEN"));
    format!("{line}{backups}  # get TOKEN from `stead token create --role coordinator`")
}

/// The command line that starts a new coordinator and joins the endpoints in `join`. `token` is
/// required if those endpoints use mTLS.
pub fn coordinator_command(join: &str, token: Option<&str>) -> String {
    let listen = match (token, join.contains("http://")) {
        (Some(_), _) => "https://HOST:PORT",
        (None, true) => "ADDRESS --insecure-loopback",
        (None, false) => "ADDRESS",
    };
    let token = token.map(|token| format!(" --token {token}")).unwrap_or_default();
    format!(
        "stead coordinator --data-dir DIR --listen {listen} --object-store DIR|URL --join {join}{token}"
    )
}

fn as_text(status: &v1::ClusterStatus) -> String {
    let head = ["ID", "ROLE", "ENDPOINT", "BEHIND", "LAST SEEN", "CLOCK", "DISK", "LEVEL"];
    let mut rows = vec![head.map(str::to_owned).to_vec()];
    // Hide a removed coordinator if a newer coordinator has the same endpoint.
    let is_replaced = |left: &v1::ClusterMember| {
        let mut others = status.members.iter().filter(|one| one.replica_id > left.replica_id);
        role(left) == "removed" && others.any(|one| one.endpoint == left.endpoint)
    };
    for member in status.members.iter().filter(|member| !is_replaced(member)) {
        rows.push(vec![
            member.replica_id.to_string(),
            role(member).to_owned(),
            clean(&member.endpoint).into_owned(),
            match lag(member) {
                _ if member.leader || !is_active_member(member) => "-".to_owned(),
                lag => lag.map_or(UNKNOWN.to_owned(), |lag| lag.to_string()),
            },
            match member.silent_ms {
                _ if member.leader => "-".to_owned(),
                ms => u64::try_from(ms)
                    .map_or("never".to_owned(), |ms| format!("{} ago", duration(ms))),
            },
            match member.clock_ahead_ms {
                _ if member.leader || !is_active_member(member) => "-".to_owned(),
                ms => ms.map_or(UNKNOWN.to_owned(), |ms| format!("{ms:+}ms")),
            },
            disk(member),
            member.feature_level.to_string(),
        ]);
    }
    // Report two members with the same endpoint. One of them was started with the other's data
    // directory or has replaced the other.
    let members =
        || status.members.iter().filter(|member| is_active_member(member) && !member.removed);
    let twice = members().find_map(|one| {
        let other = members()
            .find(|other| other.replica_id > one.replica_id && other.endpoint == one.endpoint)?;
        let (old, new) = (one.replica_id, other.replica_id);
        Some(match is_responsive(one) {
            false => {
                format!(
                    "coordinator {new} has replaced coordinator {old}; run `stead cluster remove \
                     {old}`\n"
                )
            }
            true => {
                format!(
                    "coordinators {old} and {new} have the same endpoint; each needs its own \
                     --data-dir and address\n"
                )
            }
        })
    });
    let voters = status.members.iter().filter(|member| member.role() == Role::Voter).count();
    let joint = if status.joint { ", membership is being changed" } else { "" };
    let upgrade = status.upgrade.map(|it| upgrade::describe(&it) + "\n").unwrap_or_default();
    format!(
        "cluster {}: {}, feature level {}{joint}\n{}{}{upgrade}",
        clean(&status.cluster_id),
        count(voters as u64, "voter"),
        status.feature_level,
        table_with_optional_columns(&rows, &["LEVEL", "CLOCK"]),
        twice.unwrap_or_default()
    )
}

fn as_json(status: &v1::ClusterStatus) -> String {
    let members = status.members.iter().map(|member| {
        json!({
            "id": member.replica_id,
            "storage_id": member.storage_id,
            "endpoint": member.endpoint,
            "role": role(member),
            "leader": member.leader,
            "removed": member.removed,
            "matched": Some(member.matched).filter(|matched| *matched > 0),
            "lag": lag(member),
            "active": member.active,
            "silent_ms": u64::try_from(member.silent_ms).ok(),
            "clock_ahead_ms": member.clock_ahead_ms,
            "feature_level": member.feature_level,
            "admitted_ms": member.admitted_ms,
            "stopped": member.stopped,
            "object_store_error": Some(&member.object_store_error).filter(|it| !it.is_empty()),
            "disk": member.disk.map(|disk| json!({
                "room": disk_state(disk.room()),
                "free_bytes": disk.free_bytes,
            })),
        })
    });
    json!({
        "cluster_id": status.cluster_id,
        "term": status.term,
        "commit": status.commit,
        "joint": status.joint,
        "feature_level": status.feature_level,
        "upgrade": status.upgrade.map(|upgrade| json!({
            "feature_level": upgrade.feature_level,
            "commit_ms": upgrade.commit_ms,
        })),
        "members": Vec::from_iter(members),
    })
    .to_string()
}

/// The table cell for a member's disk. Includes the free space unless the disk is healthy.
fn disk(member: &v1::ClusterMember) -> String {
    match member.disk {
        None => UNKNOWN.to_owned(),
        Some(disk) if disk.room() == v1::disk::Room::Enough => "ok".to_owned(),
        Some(disk) => format!("{}, {} MiB free", disk_state(disk.room()), disk.free_bytes >> 20),
    }
}

fn disk_state(disk_state: v1::disk::Room) -> &'static str {
    match disk_state {
        v1::disk::Room::Unspecified => UNKNOWN,
        v1::disk::Room::Enough => "ok",
        v1::disk::Room::Low => "nearly full",
        v1::disk::Room::Critical => "full",
        v1::disk::Room::Unwritable => "unwritable",
    }
}

/// The number of log entries by which the member trails the leader. `None` until the member has
/// replied to a newly elected leader.
fn lag(member: &v1::ClusterMember) -> Option<u64> {
    (member.leader || member.matched > 0).then_some(member.lag)
}

/// Whether the member is the leader or has recently sent a message to the leader.
pub fn is_responsive(member: &v1::ClusterMember) -> bool {
    member.leader || (0..=SILENT_MS_MAX).contains(&member.silent_ms)
}

fn role(member: &v1::ClusterMember) -> &'static str {
    match (member.role(), member.leader, member.removed) {
        (Role::Voter | Role::Learner, _, false) if member.stopped => "stopped for good",
        (Role::Voter, true, _) => "leader",
        (Role::Voter | Role::Learner, _, true) => "leaving",
        (Role::Voter, ..) => "voter",
        (Role::Learner, ..) => "learner",
        (Role::None | Role::Unspecified, _, true) => "removed",
        (Role::None | Role::Unspecified, ..) => "joining",
    }
}

#[cfg(test)]
mod tests;
pub(crate) mod upgrade;
