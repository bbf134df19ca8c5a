//! Keeps the keys of external issuers current.
//!
//! The leader fetches the keys when it is elected and then every hour. If an issuer is unreachable,
//! its last keys stay valid until [`steading_core::Issuer::keys_expire`]. Rejecting tokens at once
//! would turn a short outage of the issuer into an outage of CI, and accepting them forever would
//! let anyone who can block the refresh keep a withdrawn key valid.

use std::collections::BTreeSet;
use std::time::Duration;

use anyhow::{Context as _, ensure};
use futures_util::{StreamExt as _, stream};
use serde_json::Value;
use steading_core::{LEVEL_0_3, Proposal};
use steading_proto::forge::{self, Method, Url};

use super::jwt::usable_keys;
use crate::config::check_issuer;
use crate::replica::Replica;

/// Interval between refreshes. A failed refresh is retried after `RETRY`.
const PERIOD: Duration = Duration::from_hours(1);
const RETRY: Duration = Duration::from_mins(5);

/// Most issuers that are contacted concurrently.
const ISSUERS_AT_ONCE: usize = 8;

/// Downloads an issuer's JSON Web Key Set, using OpenID Connect Discovery.
///
/// # Errors
///
/// The issuer is unreachable, or its configuration is invalid.
pub async fn fetch_jwks(url: &str) -> anyhow::Result<String> {
    check_issuer(url)?;
    let at = format!("{}/.well-known/openid-configuration", url.trim_end_matches('/'));
    let configuration: Value = forge::send_json(forge::request(Method::GET, &at)?).await?;
    let issuer = &configuration["issuer"];
    ensure!(issuer == url, "the server reports its issuer as {issuer}; use exactly that URL");
    let keys = configuration["jwks_uri"].as_str().and_then(|it| Url::parse(it).ok());
    let keys = keys.context("the OpenID configuration has no valid `jwks_uri`")?;
    ensure!(
        keys.scheme() == "https" || keys.origin() == Url::parse(url)?.origin(),
        "the OpenID configuration's `jwks_uri` does not use HTTPS"
    );
    let answer =
        forge::send(forge::request(Method::GET, keys.as_str())?).await?.error_for_status()?;
    String::from_utf8(answer.body).context("the key set is not valid UTF-8")
}

/// Refreshes the keys whenever this replica is the leader. Runs until the future is dropped.
///
/// # Errors
///
/// Never fails. A failed refresh is logged and retried.
pub(crate) async fn keep_keys_current(replica: Replica) -> anyhow::Result<()> {
    let mut standing = replica.raft_status();
    loop {
        if standing.wait_for(|it| it.leads).await.is_err() {
            // The replica has stopped, which another task reports.
            return std::future::pending().await;
        }
        let pause = if refresh_all(&replica).await { PERIOD } else { RETRY };
        // Stop sleeping if leadership is lost, so that the keys are refreshed as soon as this
        // replica is elected again.
        let _ = tokio::time::timeout(pause, standing.wait_for(|it| !it.leads)).await;
    }
}

/// Returns whether the keys of every issuer were refreshed.
async fn refresh_all(replica: &Replica) -> bool {
    let Ok(state) = replica.view_after_barrier().await else { return false };
    if state.feature_level() < LEVEL_0_3 {
        return false;
    }
    let urls = state.issuers().filter(|(_, it)| !it.pinned).map(|(_, it)| it.url.clone());
    let urls = BTreeSet::from_iter(urls);
    drop(state);
    let refreshed = stream::iter(urls).map(|url| async move {
        let Err(error) = refresh(replica, &url).await else { return true };
        let error = format!("{error:#}");
        tracing::warn!(
            url,
            error,
            "cannot refresh an issuer's keys: `stead issuer list` shows when they expire"
        );
        false
    });
    refreshed
        .buffer_unordered(ISSUERS_AT_ONCE)
        .fold(true, |all, one| std::future::ready(all && one))
        .await
}

/// A key set without a usable key is stored too, because the issuer has withdrawn every key.
async fn refresh(replica: &Replica, url: &str) -> anyhow::Result<()> {
    let keys = usable_keys(&fetch_jwks(url).await?)?;
    replica.propose(Proposal::RefreshIssuerKeys { url: url.to_owned(), keys }).await?;
    Ok(())
}
