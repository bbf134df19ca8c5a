//! `stead cluster commit-upgrade`, and the status line for an upgrade that can still be rolled
//! back.

use steading_proto::v1;
use steading_proto::v1::cluster_client::ClusterClient;

use crate::client::errors_and_retries::{FIRST_RESPONSE_TIMEOUT, precondition_failure};
use crate::farm_handle::FarmHandle;
use crate::ui::exit::Failure;
use crate::ui::output;
use crate::ui::text::date;

/// Enables the new version's features by raising the cluster's feature level to the highest that
/// all coordinators support.
///
/// # Errors
///
/// [`Failure`] if the farm is unreachable or a coordinator still runs the older version.
pub(crate) async fn commit(farm: &FarmHandle, json: bool) -> Result<(), Failure> {
    let request = v1::CommitUpgradeRequest {};
    let committed = farm
        .coordinators
        .call(FIRST_RESPONSE_TIMEOUT, &request, ClusterClient::commit_upgrade)
        .await;
    let level = committed
        .map_err(|status| precondition_failure("commit the upgrade", status))?
        .feature_level;
    let message = format!(
        "the farm is at feature level {level}; versions that do not support this level can no \
         longer start"
    );
    output::result(json, serde_json::json!({ "feature_level": level }), message)
}

/// Describes a pending upgrade in one line, without a trailing newline.
pub fn describe(upgrade: &v1::PendingUpgrade) -> String {
    format!(
        "the upgrade to feature level {} can be rolled back until {} UTC, or until you run `stead \
         cluster commit-upgrade`",
        upgrade.feature_level,
        date(upgrade.commit_ms)
    )
}
