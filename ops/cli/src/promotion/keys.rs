//! The keys that sign releases, for `stead keys`.

use steading_coordinator::signing::pem;
use steading_proto::v1;
use steading_proto::v1::promotion_client::PromotionClient;

use crate::args::Farm;
use crate::exit::Failure;
use crate::out::tell_line;
use crate::reach::Reach;
use crate::text::date;
use crate::{context, out};

/// Prints those that were not stolen, the newest first: some verifiers read only one.
pub(crate) async fn export_keys(farm: &Farm, json: bool) -> Result<(), Failure> {
    print(&keys(&Reach::from(context::require(farm)?)).await?, json)
}

/// Makes a key that signs from now on, and prints the same.
pub(crate) async fn rotate_key(
    farm: &Farm,
    stolen_since_ms: Option<u64>,
    json: bool,
) -> Result<(), Failure> {
    let farm = Reach::from(context::require(farm)?);
    let request = v1::RotateReleaseKeyRequest { stolen_since_ms };
    let all = farm.ask("rotate the key", &request, PromotionClient::rotate_release_key).await?.keys;
    tell_line!(
        "distribute these public keys to everyone who verifies releases; `stead release get` now \
         signs provenance with the new key, and `stead release attach` updates the provenance in \
         image registries"
    );
    print(&all, json)
}

pub(super) async fn keys(farm: &Reach) -> Result<Vec<v1::release_keys::Key>, Failure> {
    let request = v1::GetReleaseKeysRequest {};
    let all = farm.ask("read the keys", &request, PromotionClient::get_release_keys);
    Ok(all.await?.keys)
}

fn print(all: &[v1::release_keys::Key], json: bool) -> Result<(), Failure> {
    for key in all.iter().rev() {
        match key.stolen_since_ms {
            Some(ms) => tell_line!(
                "omitted key {:.12}, which may have been compromised since {} UTC",
                key.id,
                date(ms)
            ),
            None if json => {
                out::line(serde_json::json!({ "id": key.id, "pem": pem(&key.public) }))?
            }
            None => out::print(pem(&key.public))?,
        }
    }
    Ok(())
}
