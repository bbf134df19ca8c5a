//! Lets coordinators that start with identical arguments find each other in the object store.
//!
//! Coordinators share the object store anyway. Unlike Kubernetes Secrets, the object store also
//! works outside Kubernetes and requires no Kubernetes permissions.
//!
//! # Protocol
//!
//! 1. Each coordinator first generates a permanent name for itself, and stores the name in its data
//!    directory.
//! 2. If no farm exists, each coordinator tries to create the object `founder`, containing its
//!    name. The coordinator that succeeds creates the farm. If that coordinator crashes, it finds
//!    its name in `founder` when it restarts, and resumes.
//! 3. The other coordinators wait for the object `way-in`, which holds the coordinators' addresses
//!    and a join token. They keep rereading `way-in` until they have joined, because the addresses
//!    and the token may be stale.
//! 4. The leader rewrites `way-in` if it is missing or outdated, or if half of the token's lifetime
//!    or uses are spent.
//! 5. A `way-in` written by an old leader still works. Tokens are valid across the farm, and
//!    unreachable addresses are skipped.
//!
//! Anyone who can read the object store can therefore join as a coordinator.

use std::path::Path;
use std::time::Duration;

use anyhow::{Context as _, bail};
use serde::{Deserialize, Serialize};
use steading_base::Backoff;
use steading_cas::DurableStore;
use steading_core::State;
use steading_model::Role;
use steading_proto::tls::JoinToken;
use steading_raft::Replica;
use tokio::time::Instant;

use crate::auth::identity::{SharedCredentials, TokenRequest, token_time};
use crate::cluster::join::storage_id;
use crate::cluster::restore_takeover;
use crate::util::controller::{Controller, Next, Scope};

const FOUNDER: [&str; 2] = ["discovery", "founder"];
const RECORD_OBJECT: [&str; 2] = ["discovery", "way-in"];

/// How long to wait for a new farm's discovery record. On timeout, the coordinator exits with an
/// explanation and is expected to be restarted.
const DISCOVERY_TIMEOUT: Duration = Duration::from_secs(60);
const POLL_INTERVAL: Duration = Duration::from_millis(200);

/// How often the leader checks that the discovery record is up to date.
const PERIOD: Duration = Duration::from_secs(2);

/// How long a joining coordinator tries one discovery record before reading the record again.
const REREAD_INTERVAL: Duration = Duration::from_secs(5);
pub(crate) const RECORDS_TRIED_MAX: usize = 16;

/// Lifetime of the join token in the discovery record.
const TOKEN_MS: u64 = 24 * 3_600_000;
const TOKEN_USES: u32 = 64;

/// The content of the `way-in` object: everything that a coordinator needs to join the farm.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct DiscoveryRecord {
    pub(crate) endpoints: Vec<String>,
    /// `None` if the farm does not use TLS.
    pub(crate) token: Option<String>,
}

/// Finds the farm for a coordinator with an empty data directory. Returns `None` if this
/// coordinator must create the farm.
///
/// # Errors
///
/// The object store is unreachable, or no discovery record appears in time.
pub(crate) async fn find_farm(
    origin: &DurableStore,
    data_dir: &Path,
) -> anyhow::Result<Option<DiscoveryRecord>> {
    let name = storage_id(data_dir).context("cannot assign an id to the data directory")?;
    if origin.list_objects(&["clusters"]).await?.is_empty() {
        let create = || origin.create_object(&FOUNDER, name.clone().into());
        if create().await? && create().await? {
            origin.remove_object(&FOUNDER).await?;
            bail!(
                "`{}` ignores `If-None-Match`, so several coordinators could each create a \
                 separate farm: start the first coordinator without --discover, then start all \
                 of them with it",
                origin.location()
            );
        }
        if origin.get_object(&FOUNDER).await?.is_some_and(|founder| founder == name) {
            return Ok(None);
        }
    }
    let until = Instant::now() + DISCOVERY_TIMEOUT;
    while Instant::now() < until {
        if let Some(way_in) = origin.get_object(&RECORD_OBJECT).await? {
            return Ok(Some(
                serde_json::from_slice(&way_in)
                    .context("cannot parse the farm's discovery record in the object store")?,
            ));
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
    bail!(
        "`{}` belongs to an existing farm but has no discovery record: start one of that farm's \
         coordinators with --discover. If that farm is permanently gone, use a different object \
         store or prefix",
        origin.location(),
    )
}

/// Waits until the discovery record lists an endpoint that is not in `tried`. The caller must apply
/// a timeout.
pub(crate) async fn wait_for_new_endpoints(
    origin: &DurableStore,
    tried: &[String],
) -> DiscoveryRecord {
    loop {
        tokio::time::sleep(REREAD_INTERVAL).await;
        if let Ok(Some(there)) = origin.get_object(&RECORD_OBJECT).await
            && let Ok(there) = serde_json::from_slice::<DiscoveryRecord>(&there)
            && there.endpoints.iter().any(|it| !tried.contains(it))
        {
            return there;
        }
    }
}

/// Writes the `founder` object for an existing farm, so that no other coordinator creates a second
/// farm in the same object store.
///
/// # Errors
///
/// The object store is unreachable.
pub(crate) async fn claim(origin: &DurableStore, data_dir: &Path) -> anyhow::Result<()> {
    let name = storage_id(data_dir).context("cannot assign an id to the data directory")?;
    // Read before writing, so that a full object store does not prevent a member from starting. The
    // `object_store_health` module checks whether the store belongs to another farm.
    if origin.get_object(&FOUNDER).await?.is_none() {
        origin.create_object(&FOUNDER, name.into()).await?;
    }
    Ok(())
}

/// Deletes the discovery record, so that new coordinators wait for the next farm instead of joining
/// the old one.
///
/// # Errors
///
/// The object store is unreachable.
pub(crate) async fn remove_record(origin: &DurableStore) -> anyhow::Result<()> {
    Ok(origin.remove_object(&RECORD_OBJECT).await?)
}

/// Keeps the discovery record up to date.
#[derive(Debug)]
pub(crate) struct DiscoveryPublisher {
    origin: DurableStore,
    secured: SharedCredentials,
    replica: Replica,
    last_token: Option<String>,
}

impl DiscoveryPublisher {
    pub(crate) fn new(origin: DurableStore, secured: SharedCredentials, replica: Replica) -> Self {
        Self { origin, secured, replica, last_token: None }
    }
}

impl Controller for DiscoveryPublisher {
    const NAME: &'static str = "discovery";
    const SCOPE: Scope = Scope::Leader;

    async fn reconcile(&mut self) -> anyhow::Result<Next> {
        let Self { origin, secured, replica, last_token } = self;
        // Wait until this replica's address is in the state. The discovery record lists the
        // addresses from there, and the replica has no certificate before that.
        if replica.view().replica(replica.id()).is_some() {
            renew(origin, secured, replica, last_token).await.context(
                "cannot update the discovery record: new coordinators may be unable to join",
            )?;
        }
        Ok(Next::After(PERIOD))
    }

    fn backoff(&self) -> Backoff {
        Backoff::new(PERIOD, PERIOD)
    }
}

/// Rewrites the discovery record if it is outdated. `made` caches the last token that this
/// coordinator created, so that failing writes do not create a new token on every attempt.
async fn renew(
    origin: &DurableStore,
    secured: &SharedCredentials,
    replica: &Replica,
    made: &mut Option<String>,
) -> anyhow::Result<()> {
    let there = origin.get_object(&RECORD_OBJECT).await?;
    let there = there.and_then(|there| serde_json::from_slice::<DiscoveryRecord>(&there).ok());
    let state = replica.view();
    let replicas = state.replicas().filter(|row| !row.removed);
    let endpoints: Vec<String> = replicas.map(|row| row.endpoint.clone()).collect();
    let is_tls = endpoints.iter().any(|endpoint| endpoint.starts_with("https://"));
    let tokens = [there.as_ref().and_then(|there| there.token.clone()), made.clone()];
    let token = match tokens.into_iter().flatten().find(|token| is_token_fresh(&state, token)) {
        Some(token) => Some(token),
        None if is_tls => {
            let credentials = secured.get().context("the coordinator has no certificate yet")?;
            let wanted = TokenRequest {
                role: Role::Coordinator,
                pool: String::new(),
                name: String::new(),
                uses: TOKEN_USES,
                ttl_ms: TOKEN_MS,
                by: "coordinator:discovery".parse()?,
            };
            *made = Some(credentials.make_token(replica, wanted).await?.to_string());
            made.clone()
        }
        None => None,
    };
    let new = DiscoveryRecord { endpoints, token };
    if there.as_ref() != Some(&new) {
        // If a farm restored from a backup has replaced this farm, this farm is about to stop and
        // must not attract new members.
        restore_takeover::check(origin, replica.cluster_id()).await?;
        origin.put_object(&RECORD_OBJECT, serde_json::to_vec(&new)?.into()).await?;
    }
    Ok(())
}

/// Whether the token has more than half of its lifetime and uses left.
fn is_token_fresh(state: &State, token: &str) -> bool {
    let Ok(token) = token.parse::<JoinToken>() else { return false };
    let row = state.token(&token.id);
    row.is_some_and(|row| {
        row.uses_left() > TOKEN_USES / 2 && row.expires.since_ms(token_time(state)) > TOKEN_MS / 2
    })
}

#[cfg(test)]
mod tests {
    use steading_core::{NewToken, Proposal};
    use steading_model::Timestamp;

    use super::*;

    #[test]
    fn token_ages_on_idle_farm_and_after_clock_was_ahead() {
        // Each case is the token's creation time and the time of the last applied proposal, both in
        // hours from now, and whether the token is fresh.
        for (made, last, want) in [(-11, -11, true), (-13, -13, false), (0, 13, false)] {
            let mut state = State::default();
            for (id, hours) in [("way", made), ("other", last)] {
                let token = NewToken {
                    id: id.into(),
                    secret: [0; 32],
                    role: Role::Coordinator,
                    pool: String::new(),
                    name: String::new(),
                    uses: TOKEN_USES,
                    ttl_ms: TOKEN_MS,
                    by: "me".parse().unwrap(),
                };
                let ms = steading_base::now_ms().saturating_add_signed(hours * 3_600_000);
                state.apply(Timestamp::from_ms(ms), Proposal::CreateToken { token }).unwrap();
            }
            let token = format!("way.secret.{}", "0".repeat(64));
            assert_eq!(is_token_fresh(&state, &token), want, "{made} {last}");
        }
    }
}
