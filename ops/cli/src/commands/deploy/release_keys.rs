//! Exports and rotates the keys that sign releases, for `stead keys`.

use steading_coordinator::signing::pem;
use steading_proto::v1;
use steading_proto::v1::promotion_client::PromotionClient;

use super::args::ExportKeys;
use crate::args::Farm;
use crate::client::context;
use crate::farm_handle::FarmHandle;
use crate::ui::exit::Failure;
use crate::ui::output;
use crate::ui::output::eprintln_wrapped;
use crate::ui::text::date;

/// Prints the selected keys that are not marked as stolen. The active key is first, because cosign
/// reads only one key.
pub(crate) async fn export_keys(farm: &Farm, args: &ExportKeys, json: bool) -> Result<(), Failure> {
    let project = if args.shared { "" } else { &args.project };
    let mut all = keys(&FarmHandle::from(context::require(farm)?), project).await?;
    // If the project has its own keys, export only its key for trusted runs, or its other key with
    // `--untrusted`. Below feature level 14, only the farm's shared keys exist.
    if all.iter().any(|key| key.trusted.is_some()) {
        all.retain(|key| key.trusted.is_some_and(|trusted| trusted != args.untrusted));
    }
    print(&all, json)
}

/// Replaces the release keys of all projects.
pub(crate) async fn rotate_key(
    farm: &Farm,
    stolen_since_ms: Option<u64>,
    json: bool,
) -> Result<(), Failure> {
    let farm = FarmHandle::from(context::require(farm)?);
    let request = v1::RotateReleaseKeyRequest { stolen_since_ms };
    farm.request("rotate the keys", &request, PromotionClient::rotate_release_key).await?;
    eprintln_wrapped!(
        "send the output of `stead keys export --project NAME` to everyone who verifies a \
         project's releases; `stead release get` now signs provenance with the new key, and \
         `stead release attach` updates the provenance in image registries"
    );
    output::done(
        json,
        "release keys",
        "rotated",
        "rotated the release keys of all projects".to_owned(),
    )
}

/// The farm's shared keys, followed by the keys of `project` unless it is empty.
pub(super) async fn keys(
    farm: &FarmHandle,
    project: &str,
) -> Result<Vec<v1::release_keys::Key>, Failure> {
    let request = v1::GetReleaseKeysRequest { project: project.to_owned() };
    let all = farm.request("read the keys", &request, PromotionClient::get_release_keys);
    Ok(all.await?.keys)
}

fn print(all: &[v1::release_keys::Key], json: bool) -> Result<(), Failure> {
    for key in all.iter().rev() {
        match key.stolen_since_ms {
            Some(ms) => eprintln_wrapped!(
                "omitted key {:.12}, which may have been compromised since {} UTC",
                key.id,
                date(ms)
            ),
            None if json => {
                output::line(serde_json::json!({ "id": key.id, "pem": pem(&key.public) }))?
            }
            None => output::print(pem(&key.public))?,
        }
    }
    Ok(())
}
