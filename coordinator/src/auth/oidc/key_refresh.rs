//! Keeps the keys of external issuers current.
//!
//! The leader fetches the keys when it is elected and then every hour. If an issuer is unreachable,
//! its last keys stay valid until [`steading_core::Issuer::keys_expire`]. Rejecting tokens at once
//! would turn a short outage of the issuer into an outage of CI, and accepting them forever would
//! let anyone who can block the refresh keep a withdrawn key valid.

use std::collections::{BTreeMap, BTreeSet};
use std::future::ready;
use std::time::Duration;

use anyhow::{Context as _, bail, ensure};
use futures_util::{StreamExt as _, stream};
use serde_json::Value;
use steading_base::Backoff;
use steading_core::{LEVEL_0_3, Proposal};
use steading_proto::forge::{self, Method, Url};
use steading_raft::Replica;

use super::jwt::usable_keys;
use crate::config::check_issuer;
use crate::util::controller::{Controller, Next, Scope};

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

/// Refreshes the keys of every issuer that is not pinned. An issuer that fails does not affect the
/// other issuers.
#[derive(Debug)]
pub(crate) struct IssuerKeyRefresh(pub(crate) Replica);

impl Controller for IssuerKeyRefresh {
    const NAME: &'static str = "issuer-keys";
    const SCOPE: Scope = Scope::Leader;

    async fn reconcile(&mut self) -> anyhow::Result<Next> {
        let replica = &self.0;
        let state = replica.view_after_barrier().await?;
        if state.feature_level() < LEVEL_0_3 {
            return Ok(Next::After(RETRY));
        }
        let urls = state.issuers().filter(|(_, it)| !it.pinned).map(|(_, it)| it.url.clone());
        let urls = BTreeSet::from_iter(urls);
        drop(state);
        let failures = stream::iter(urls).map(|url| async move {
            let error = format!("{:#}", refresh(replica, &url).await.err()?);
            tracing::warn!(
                url,
                error,
                "cannot refresh an issuer's keys: `stead issuer list` shows when they expire"
            );
            Some((url, error))
        });
        let failures: BTreeMap<_, _> =
            failures.buffer_unordered(ISSUERS_AT_ONCE).filter_map(ready).collect().await;
        let Some((url, error)) = failures.first_key_value() else { return Ok(Next::After(PERIOD)) };
        match failures.len() {
            1 => bail!("cannot refresh the keys of `{url}`: {error}"),
            count => bail!("cannot refresh the keys of {count} issuers, such as `{url}`: {error}"),
        }
    }

    fn backoff(&self) -> Backoff {
        Backoff::new(RETRY, RETRY)
    }
}

/// A key set without a usable key is stored too, because the issuer has withdrawn every key.
async fn refresh(replica: &Replica, url: &str) -> anyhow::Result<()> {
    let keys = usable_keys(&fetch_jwks(url).await?)?;
    replica.propose(Proposal::RefreshIssuerKeys { url: url.to_owned(), keys }).await?;
    Ok(())
}

#[cfg(test)]
mod tests {
    use steading_core::Issuer;
    use steading_model::Principal;

    use super::*;
    use steading_raft::{Options, StartedReplica};

    #[tokio::test]
    async fn pass_reports_every_failed_issuer_and_skips_pinned_issuers() {
        let dir = tempfile::tempdir().unwrap();
        let StartedReplica { replica, thread, .. } =
            Replica::start(Options::embedded(dir.path().join("replica"))).unwrap();
        while replica.view_after_barrier().await.unwrap().feature_level() < LEVEL_0_3 {}
        // These URLs are invalid, so a refresh fails without sending a request.
        let add = |name: &str, pinned| {
            let issuer = Issuer {
                url: name.into(),
                audience: "farm".into(),
                claims: BTreeMap::new(),
                keys: Vec::new(),
                client: name.into(),
                ttl_ms: 0,
                by: Principal::farm(),
                pinned,
                refreshed: None,
            };
            replica.propose(Proposal::SetIssuer { name: name.into(), issuer: Some(issuer) })
        };
        let mut controller = IssuerKeyRefresh(replica.clone());

        add("a", true).await.unwrap();
        assert!(matches!(controller.reconcile().await, Ok(Next::After(PERIOD))));

        add("b", false).await.unwrap();
        let error = controller.reconcile().await.unwrap_err().to_string();
        assert!(error.starts_with("cannot refresh the keys of `b`: invalid issuer URL"), "{error}");

        add("c", false).await.unwrap();
        let error = controller.reconcile().await.unwrap_err().to_string();
        assert!(error.starts_with("cannot refresh the keys of 2 issuers, such as `b`"), "{error}");
        replica.stop();
        thread.join().unwrap();
    }
}
