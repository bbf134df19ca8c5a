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
use steading_cas::Origin;
use steading_core::State;
use steading_model::Role;
use steading_proto::tls::JoinToken;
use tokio::time::{Instant, MissedTickBehavior, interval};

use crate::identity::{Secured, Wanted, token_time};
use crate::join::storage_id;
use crate::replica::Replica;
use crate::takeover;

const FOUNDER: [&str; 2] = ["discovery", "founder"];
const WAY_IN: [&str; 2] = ["discovery", "way-in"];

/// How long a new farm may take to be there. Who gives up says why, and is started again.
const FOUNDED_MAX: Duration = Duration::from_secs(60);
const LOOK: Duration = Duration::from_millis(200);

/// How often the leader looks whether others still get in.
const PERIOD: Duration = Duration::from_secs(2);

/// How long a way in is tried before it is read again, and how many are tried.
const TRIED: Duration = Duration::from_secs(5);
pub(crate) const WAYS_MAX: usize = 16;

/// How long a token is good, and for how many coordinators.
const TOKEN_MS: u64 = 24 * 3_600_000;
const TOKEN_USES: u32 = 64;

/// How a coordinator joins the others.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct WayIn {
    pub(crate) endpoints: Vec<String>,
    /// None where the farm knows its members without certificates.
    pub(crate) token: Option<String>,
}

/// How an empty directory joins the farm that is there; none: it founds the farm.
///
/// # Errors
///
/// The object store does not answer, or the farm never came.
pub(crate) async fn look(origin: &Origin, data_dir: &Path) -> anyhow::Result<Option<WayIn>> {
    let name = storage_id(data_dir).context("cannot assign an id to the data directory")?;
    if origin.list_objects(&["clusters"]).await?.is_empty() {
        let create = || origin.create_object(&FOUNDER, name.clone().into());
        if create().await? && create().await? {
            origin.remove_object(&FOUNDER).await?;
            bail!(
                "`{}` ignores `If-None-Match`, so several coordinators could each create a \
                 separate farm: start the first coordinator without --discover, then start all \
                 of them with it",
                origin.place()
            );
        }
        if origin.object(&FOUNDER).await?.is_some_and(|founder| founder == name) {
            return Ok(None);
        }
    }
    let until = Instant::now() + FOUNDED_MAX;
    while Instant::now() < until {
        if let Some(way_in) = origin.object(&WAY_IN).await? {
            return Ok(Some(
                serde_json::from_slice(&way_in)
                    .context("cannot parse the farm's discovery record in the object store")?,
            ));
        }
        tokio::time::sleep(LOOK).await;
    }
    bail!(
        "`{}` belongs to an existing farm but has no discovery record: start one of that farm's \
         coordinators with --discover. If that farm is permanently gone, use a different object \
         store or prefix",
        origin.place(),
    )
}

/// The way in, once it names others than these. The caller bounds the wait.
pub(crate) async fn beyond(origin: &Origin, tried: &[String]) -> WayIn {
    loop {
        tokio::time::sleep(TRIED).await;
        if let Ok(Some(there)) = origin.object(&WAY_IN).await
            && let Ok(there) = serde_json::from_slice::<WayIn>(&there)
            && there.endpoints.iter().any(|it| !tried.contains(it))
        {
            return there;
        }
    }
}

/// A coordinator that has a farm already founds none, and no other one does where its blobs will be.
///
/// # Errors
///
/// The object store does not answer.
pub(crate) async fn claim(origin: &Origin, data_dir: &Path) -> anyhow::Result<()> {
    let name = storage_id(data_dir).context("cannot assign an id to the data directory")?;
    // Whether it is another's, is found out where the farm's origin is looked at. It is read first: a
    // store that is full keeps no member from starting.
    if origin.object(&FOUNDER).await?.is_none() {
        origin.create_object(&FOUNDER, name.into()).await?;
    }
    Ok(())
}

/// Nobody finds the farm that was there: who looks waits for the next one.
///
/// # Errors
///
/// The object store does not answer.
pub(crate) async fn close(origin: &Origin) -> anyhow::Result<()> {
    Ok(origin.remove_object(&WAY_IN).await?)
}

/// As long as this replica leads, others find their way in. Until it is dropped.
///
/// # Errors
///
/// None: what fails is tried again.
pub(crate) async fn keep(origin: Origin, secured: Secured, replica: Replica) -> anyhow::Result<()> {
    let (mut ticks, mut made) = (interval(PERIOD), None);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    loop {
        ticks.tick().await;
        // Until it has said where it is, it has no certificate either.
        let is_known = replica.view().replica(replica.id()).is_some();
        let leads = replica.standing().borrow().leads;
        if leads
            && is_known
            && let Err(error) = renew(&origin, &secured, &replica, &mut made).await
        {
            let error = format!("{error:#}");
            tracing::warn!(
                error,
                "cannot update the discovery record: new coordinators may be unable to join"
            );
        }
    }
}

/// Makes true what is in the object store. `made`: the last token of this coordinator, so that a store
/// that takes nothing does not cost a token each time.
async fn renew(
    origin: &Origin,
    secured: &Secured,
    replica: &Replica,
    made: &mut Option<String>,
) -> anyhow::Result<()> {
    let there = origin.object(&WAY_IN).await?;
    let there = there.and_then(|there| serde_json::from_slice::<WayIn>(&there).ok());
    let state = replica.view();
    let replicas = state.replicas().filter(|row| !row.removed);
    let endpoints: Vec<String> = replicas.map(|row| row.endpoint.clone()).collect();
    let is_tls = endpoints.iter().any(|endpoint| endpoint.starts_with("https://"));
    let tokens = [there.as_ref().and_then(|there| there.token.clone()), made.clone()];
    let token = match tokens.into_iter().flatten().find(|token| is_good(&state, token)) {
        Some(token) => Some(token),
        None if is_tls => {
            let credentials = secured.get().context("the coordinator has no certificate yet")?;
            let wanted = Wanted {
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
    let new = WayIn { endpoints, token };
    if there.as_ref() != Some(&new) {
        // If so it is about to end: nobody is to join it instead of the restored farm.
        takeover::check(origin, replica.cluster_id()).await?;
        origin.put_object(&WAY_IN, serde_json::to_vec(&new)?.into()).await?;
    }
    Ok(())
}

/// Whether a token lasts for a while yet.
fn is_good(state: &State, token: &str) -> bool {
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
    fn a_token_ages_on_an_idle_farm_and_by_a_clock_that_was_ahead() {
        // Hours from now: when it was made, and when something last happened.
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
            assert_eq!(is_good(&state, &token), want, "{made} {last}");
        }
    }
}
