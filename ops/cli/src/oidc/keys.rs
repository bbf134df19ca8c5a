//! `stead keys`: what clouds check the identity tokens of jobs with.

use std::path::{Path, PathBuf};

use anyhow::Context as _;
use clap::{Args, Subcommand};
use serde_json::json;
use steading_proto::v1;
use steading_proto::v1::oidc_client::OidcClient;

use super::{ask, client};
use crate::args::Farm;
use crate::connect::in_doubt;
use crate::exit::Failure;
use crate::out;
use crate::out::tell_line;
use crate::text::{self, clean, row};

#[derive(Args, Debug)]
pub struct Keys {
    #[command(subcommand)]
    verb: Verb,
    #[command(flatten)]
    farm: Farm,
    /// One JSON object per line
    #[arg(long, global = true, display_order = 100)]
    json: bool,
}

#[derive(Debug, Subcommand)]
enum Verb {
    /// Write what has to be served at the farm's --issuer: its public keys, and what names them
    Publish {
        /// What is served at that URL; `.well-known` is made in it
        dir: PathBuf,
    },
    /// List the keys, and when each signs
    List,
    /// Print the public keys that sign releases, as PEM, the newest first: for `stead verify --key` and cosign
    Export,
    /// Make a key that signs identity tokens from tomorrow on, and publish it; or one that signs releases from now on
    Rotate {
        /// As for `publish`
        #[arg(required_unless_present_any = ["releases", "stolen_since"])]
        dir: Option<PathBuf>,
        /// The key of releases, as happens each year by itself
        #[arg(long, conflicts_with_all = ["dir", "now"])]
        releases: bool,
        /// The key of releases, which others may have had since then: how long ago (12h, 7d), or a time in UTC
        #[arg(long, value_name = "WHEN", value_parser = text::since_ms, conflicts_with_all = ["dir", "now"])]
        stolen_since: Option<u64>,
        /// Sign with it at once and withdraw all others, for one may be known to strangers. Clouds
        /// refuse jobs until they have fetched it
        #[arg(long)]
        now: bool,
    },
}

/// Publishes, lists or rotates the keys.
///
/// # Errors
///
/// [`Failure`] where the farm refuses, or nothing can be written.
pub(crate) async fn run(Keys { verb, farm, json }: Keys) -> Result<(), Failure> {
    let get = || ask(&farm, "read the keys", &v1::GetKeysRequest {}, OidcClient::get_keys);
    match &verb {
        Verb::Publish { dir } => publish(&get().await?, dir, json),
        Verb::List => list(&get().await?, json),
        Verb::Export => crate::promotion::export_keys(&farm, json).await,
        Verb::Rotate { dir: None, stolen_since, .. } => {
            crate::promotion::rotate_key(&farm, *stolen_since, json).await
        }
        Verb::Rotate { dir: Some(dir), now, .. } => {
            // First: no key is to sign that could not be published.
            publish_quietly(&get().await?, dir)?;
            let keys = client(&farm)?.rotate_keys(v1::RotateKeysRequest { now: *now }).await;
            let keys = keys.map_err(|it| in_doubt("rotate the keys", it, "stead keys list"))?;
            publish(keys.get_ref(), dir, json)
        }
    }
}

fn publish(keys: &v1::Keys, dir: &Path, json: bool) -> Result<(), Failure> {
    publish_quietly(keys, dir)?;
    list(keys, json)?;
    let (dir, issuer) = (dir.display(), clean(&keys.issuer));
    tell_line!("serve `{dir}/.well-known` as {issuer}/.well-known, with the type application/json");
    Ok(())
}

fn publish_quietly(keys: &v1::Keys, dir: &Path) -> Result<(), Failure> {
    let folder = dir.join(".well-known");
    for document in &keys.documents {
        let path = folder.join(Path::new(&document.path).file_name().unwrap_or_default());
        std::fs::create_dir_all(&folder)
            .and_then(|()| steading_base::replace_durably(&path, document.text.as_bytes(), 0o644))
            .with_context(|| format!("cannot write `{}`", path.display()))
            .map_err(Failure::Usage)?;
    }
    Ok(())
}

fn list(keys: &v1::Keys, json: bool) -> Result<(), Failure> {
    let mut rows = vec![row(["KEY", "STATE", "SIGNS FROM"])];
    let signs = keys.keys.iter().position(|key| key.signs).unwrap_or_default();
    for (place, key) in keys.keys.iter().enumerate() {
        let state = match place.cmp(&signs) {
            std::cmp::Ordering::Less => "retired",
            std::cmp::Ordering::Equal => "signs",
            std::cmp::Ordering::Greater => "next",
        };
        if json {
            out::line(json!({"id": key.id, "state": state, "from_ms": key.from_ms}))?;
        }
        rows.push(row([&key.id, state, &text::date(key.from_ms)]));
    }
    if json { Ok(()) } else { out::print(text::table(&rows)) }
}
