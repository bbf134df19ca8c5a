//! `stead issuer`: configures which OIDC tokens from other systems can authenticate as a client.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use anyhow::Context as _;
use clap::{Args, Subcommand};
use serde_json::json;
use steading_proto::tls::default_audience;
use steading_proto::v1;
use steading_proto::v1::oidc_client::OidcClient;

use super::{client, send_with_retries};
use crate::args::Farm;
use crate::args::examples::examples;
use crate::args::{key_value, values};
use crate::client::errors_and_retries::ambiguous_failure;
use crate::ui::exit::Failure;
use crate::ui::output;
use crate::ui::text::{self, clean, row};

#[derive(Args, Debug)]
pub struct Issuer {
    #[command(subcommand)]
    verb: IssuerCommand,
    #[command(flatten)]
    farm: Farm,
    /// Print one JSON object per line
    #[arg(long, global = true, display_order = 100)]
    json: bool,
}

#[derive(Debug, Subcommand)]
enum IssuerCommand {
    /// Add an issuer, so that another CI system's jobs can authenticate with OIDC tokens that have
    /// the given claims
    ///
    /// An existing issuer with the same name is replaced.
    #[command(after_help = examples![
        "# Let the GitHub Actions jobs of one repository authenticate as `web-ci`",
        "stead issuer add web-ci --url https://token.actions.githubusercontent.com \\",
        "    --claim repository_id=123456",
    ])]
    Add(Add),
    /// List the OIDC issuers that the farm accepts, and print the farm's certificate fingerprint
    ///
    /// The fingerprint identifies the farm's certificate authority. Set it as the environment
    /// variable STEADING_PIN in the other CI system's jobs, so that the jobs send their OIDC
    /// tokens only to this farm.
    #[command(after_help = examples!["stead issuer list"])]
    List,
    /// Update the farm's copy of a CI system's public signing keys, for all issuers that have the
    /// given URL
    ///
    /// The farm does this every hour, except for issuers that were added with --keys.
    #[command(after_help = examples![
        "stead issuer refresh https://token.actions.githubusercontent.com",
    ])]
    Refresh {
        /// Issuer URL, as passed to `stead issuer add --url`
        url: String,
        /// JWKS file with the signing keys [default: fetched from the issuer URL]
        #[arg(long, value_name = "FILE")]
        keys: Option<PathBuf>,
    },
    /// Remove an issuer, so that its tokens are no longer accepted
    ///
    /// Clients that have already authenticated keep their access for up to 15 minutes. To revoke it
    /// immediately, run `stead deny --force client/NAME`.
    #[command(after_help = examples!["stead issuer remove web-ci"])]
    Remove {
        /// Issuer name
        name: String,
    },
}

#[derive(Args, Debug)]
struct Add {
    /// Name for the issuer
    name: String,
    /// Value of the tokens' `iss` claim, such as https://token.actions.githubusercontent.com
    #[arg(long, value_name = "URL")]
    url: String,
    /// Claim that a token must match exactly (repeatable)
    ///
    /// Include at least one claim, such as `repository_id`, `project_id` or `sub`, that
    /// distinguishes your jobs from the jobs of the CI system's other users.
    #[arg(long = "claim", value_name = "KEY=VALUE", required = true)]
    claims: Vec<String>,
    /// Client name that the jobs get on the farm; give this name permissions with `stead grant add`
    /// [default: the issuer's name]
    #[arg(long, value_name = "NAME")]
    client: Option<String>,
    /// Required value of the `aud` claim [default: `steading:` followed by the STEADING_PIN value
    /// that `stead issuer list` prints]
    #[arg(long, value_name = "TEXT")]
    audience: Option<String>,
    /// JWKS file with the signing keys, which the farm then never refreshes [default: fetched from
    /// the issuer URL, now and every hour]
    #[arg(long, value_name = "FILE")]
    keys: Option<PathBuf>,
    /// How long access lasts after authenticating with a token; at most 15m
    #[arg(long, value_name = "DURATION", default_value = "15m")]
    ttl: String,
}

/// Adds, lists, refreshes or removes issuers.
///
/// # Errors
///
/// [`Failure`] if the issuer's keys cannot be loaded or the farm rejects the request.
pub(crate) async fn run(Issuer { verb, farm, json }: Issuer) -> Result<(), Failure> {
    match verb {
        IssuerCommand::Add(args) => add(args, &farm, json).await,
        IssuerCommand::List => {
            let request = v1::ListIssuersRequest {};
            list(
                send_with_retries(&farm, "list the issuers", &request, OidcClient::list_issuers)
                    .await?,
                json,
            )
        }
        IssuerCommand::Refresh { url, keys } => {
            let jwks = jwks(&url, keys.as_deref()).await.map_err(Failure::Usage)?;
            let request = v1::SetIssuerKeysRequest { url: url.clone(), jwks };
            let all =
                send_with_retries(&farm, "update the keys", &request, OidcClient::set_issuer_keys)
                    .await?
                    .issuers;
            let ids = all.into_values().find(|it| it.url == url).unwrap_or_default().key_ids;
            let message = format!("{url} now has {}", text::count(ids.len() as u64, "key"));
            output::result(json, json!({ "url": url, "key_ids": ids }), message)
        }
        IssuerCommand::Remove { name } => {
            let request = v1::SetIssuerRequest { name: name.clone(), ..Default::default() };
            let removed = client(&farm)?.set_issuer(request).await;
            removed.map_err(|status| {
                ambiguous_failure("remove the issuer", status, "stead issuer list")
            })?;
            output::done(json, &name, "removed", format!("removed issuer {name}"))
        }
    }
}

async fn add(args: Add, farm: &Farm, json: bool) -> Result<(), Failure> {
    let claims = key_value::parse_pairs("claim", &args.claims)?;
    if claims.len() < args.claims.len() {
        return Err(Failure::usage(
            "the same claim is given more than once\n  hint: add a separate issuer for each value",
        ));
    }
    let ttl_ms = values::duration_ms(&args.ttl, 0, "90s or 5m")?;
    let jwks = jwks(&args.url, args.keys.as_deref()).await.map_err(Failure::Usage)?;
    let (name, audience) = (args.name, args.audience.unwrap_or_default());
    let stands_for = args.client.unwrap_or_else(|| name.clone());
    let issuer = v1::Issuer {
        url: args.url,
        audience: audience.clone(),
        claims,
        client: stands_for.clone(),
        ttl_ms,
        keys_pinned: args.keys.is_some(),
        ..Default::default()
    };
    let request = v1::SetIssuerRequest { name, issuer: Some(issuer), jwks };
    let mut all =
        send_with_retries(farm, "add the issuer", &request, OidcClient::set_issuer).await?;
    if json {
        all.issuers.retain(|name, _| *name == request.name);
        return list(all, json);
    }
    let pin = all.pin;
    eprintln!(
        "matching tokens now authenticate as `{stands_for}`; in the CI jobs, set \
         STEADING_COORDINATOR and:"
    );
    output::line(format_args!("STEADING_PIN={}", clean(&pin)))?;
    if !audience.is_empty() && pin.parse().map(default_audience).as_ref() != Ok(&audience) {
        output::line(format_args!("STEADING_AUDIENCE={audience}"))?;
    }
    Ok(())
}

fn list(v1::Issuers { issuers, pin }: v1::Issuers, json: bool) -> Result<(), Failure> {
    let mut rows = vec![row(["NAME", "CLIENT", "URL", "CLAIMS", "AUDIENCE", "KEYS"])];
    for (name, it) in issuers.into_iter().collect::<BTreeMap<_, _>>() {
        let claims: BTreeMap<_, _> = it.claims.into_iter().collect();
        if json {
            output::line(json!({
                "name": name, "client": it.client, "url": it.url, "claims": claims, "pin": pin,
                "audience": it.audience, "ttl_ms": it.ttl_ms, "key_ids": it.key_ids, "by": it.by,
                "keys_pinned": it.keys_pinned, "keys_expire_ms": it.keys_expire_ms,
            }))?;
        }
        let claims: Vec<String> = claims.iter().map(|(key, it)| format!("{key}={it}")).collect();
        let keys = match it.keys_expire_ms {
            Some(ms) => format!("valid until {} UTC", text::date(ms)),
            None if it.keys_pinned => "pinned".to_owned(),
            None => "no expiry".to_owned(),
        };
        rows.push(row([&name, &it.client, &it.url, &claims.join(" "), &it.audience, &keys]));
    }
    let all = match rows.len() {
        _ if json => return Ok(()),
        1 => "no issuers yet; see `stead issuer add --help`\n".to_owned(),
        _ => text::table(&rows),
    };
    output::line(format_args!("{all}STEADING_PIN={}", clean(&pin)))
}

/// Loads the issuer's JSON Web Key Set from `file`, or fetches the set through OpenID Connect
/// Discovery.
async fn jwks(url: &str, file: Option<&Path>) -> anyhow::Result<String> {
    if let Some(file) = file {
        let read = steading_base::read_text_file(file);
        return read.with_context(|| format!("cannot read `{}`", file.display()));
    }
    steading_coordinator::fetch_jwks(url).await.with_context(|| {
        format!("cannot fetch the keys of `{url}` (pass --keys FILE to read them from a file)")
    })
}
