//! `stead keys`: manages the keys that sign the OIDC tokens of jobs, and the keys that sign
//! releases.

use std::path::{Path, PathBuf};

use anyhow::Context as _;
use clap::{Args, Subcommand};
use serde_json::json;
use steading_proto::v1;
use steading_proto::v1::oidc_client::OidcClient;

use super::{client, send_with_retries};
use crate::args::Farm;
use crate::args::examples::examples;
use crate::client::errors_and_retries::ambiguous_failure;
use crate::ui::exit::Failure;
use crate::ui::output;
use crate::ui::output::eprintln_wrapped;
use crate::ui::text::{self, clean, row};

#[derive(Args, Debug)]
pub struct Keys {
    #[command(subcommand)]
    verb: KeysCommand,
    #[command(flatten)]
    farm: Farm,
    /// Print one JSON object per line
    #[arg(long, global = true, display_order = 100)]
    json: bool,
}

#[derive(Debug, Subcommand)]
enum KeysCommand {
    /// Write the OIDC discovery document and public keys to a directory, which you then serve at
    /// the URL from `stead coordinator --issuer`
    #[command(after_help = examples![
        "# Then serve site/.well-known at the issuer URL",
        "stead keys publish site",
    ])]
    Publish {
        /// Directory that is served at the issuer URL; the files are written to DIR/.well-known
        dir: PathBuf,
    },
    /// List the keys that sign OIDC tokens, and when each becomes active
    #[command(after_help = examples!["stead keys list"])]
    List,
    /// Print the public keys that verify the releases of a project's trusted runs, in PEM format and
    /// newest first, for use with `stead verify --key` or cosign
    #[command(after_help = examples!["stead keys export --project web > web.pem"])]
    Export(crate::commands::deploy::ExportKeys),
    /// Rotate the key that signs OIDC tokens, or the keys that sign releases
    ///
    /// With DIR, create and publish a new OIDC key, which starts signing tomorrow. With --releases
    /// or --stolen-since, replace the release keys of all projects immediately.
    #[command(after_help = examples![
        "stead keys rotate site",
        "# Rotate the release keys",
        "stead keys rotate --releases",
        "# Replace a release key that may have been stolen two days ago",
        "stead keys rotate --stolen-since 2d",
    ])]
    Rotate {
        /// Directory that is served at the issuer URL; the public OIDC keys are written to
        /// DIR/.well-known
        #[arg(required_unless_present_any = ["releases", "stolen_since"])]
        dir: Option<PathBuf>,
        /// Rotate the release keys; this also happens automatically once a year
        #[arg(long, conflicts_with_all = ["dir", "now"])]
        releases: bool,
        /// Rotate the release keys, and mark every release key that has been in use since TIME as
        /// compromised; TIME is a duration ago (12h, 7d) or a UTC time
        #[arg(long, value_name = "TIME", value_parser = text::since_ms, conflicts_with_all = ["dir", "now"])]
        stolen_since: Option<u64>,
        /// Activate the new OIDC key immediately and withdraw all others, for example after a leak
        ///
        /// Until a cloud provider has fetched the new public key, it rejects your jobs' OIDC
        /// tokens.
        #[arg(long)]
        now: bool,
    },
}

/// Publishes, lists, exports or rotates keys.
///
/// # Errors
///
/// [`Failure`] if the farm rejects the request or the files cannot be written.
pub(crate) async fn run(Keys { verb, farm, json }: Keys) -> Result<(), Failure> {
    let get =
        || send_with_retries(&farm, "read the keys", &v1::GetKeysRequest {}, OidcClient::get_keys);
    match &verb {
        KeysCommand::Publish { dir } => publish(&get().await?, dir, json),
        KeysCommand::List => list(&get().await?, json),
        KeysCommand::Export(args) => crate::commands::deploy::export_keys(&farm, args, json).await,
        KeysCommand::Rotate { dir: None, stolen_since, .. } => {
            crate::commands::deploy::rotate_key(&farm, *stolen_since, json).await
        }
        KeysCommand::Rotate { dir: Some(dir), now, .. } => {
            // Publish the current keys first to check that `dir` is writable. A key that cannot be
            // published must never sign tokens.
            write_documents(&get().await?, dir)?;
            let keys = client(&farm)?.rotate_keys(v1::RotateKeysRequest { now: *now }).await;
            let keys =
                keys.map_err(|it| ambiguous_failure("rotate the keys", it, "stead keys list"))?;
            publish(keys.get_ref(), dir, json)
        }
    }
}

fn publish(keys: &v1::Keys, dir: &Path, json: bool) -> Result<(), Failure> {
    write_documents(keys, dir)?;
    list(keys, json)?;
    let (dir, issuer) = (dir.display(), clean(&keys.issuer));
    eprintln_wrapped!(
        "serve `{dir}/.well-known` at {issuer}/.well-known with the content type application/json"
    );
    Ok(())
}

fn write_documents(keys: &v1::Keys, dir: &Path) -> Result<(), Failure> {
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
            output::line(json!({"id": key.id, "state": state, "from_ms": key.from_ms}))?;
        }
        rows.push(row([&key.id, state, &text::date(key.from_ms)]));
    }
    if json { Ok(()) } else { output::print(text::table(&rows)) }
}
