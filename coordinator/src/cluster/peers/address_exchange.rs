//! Lets replicas whose addresses have changed find each other through the object store.
//!
//! Only a leader can record a new address in the state, but no leader can be elected while the
//! replicas cannot reach each other. A replica that was offline also misses the address changes
//! made in the meantime.
//!
//! - Each replica writes its address to the object store shortly after startup.
//! - While a replica has no leader, it reads the addresses of unreachable peers, and tries them in
//!   addition to the addresses in the state.
//! - A stale address is harmless, because the responding process must prove that it is the intended
//!   replica.
//! - Reads and writes pause while a peer reports this replica as a duplicate. Otherwise copies of
//!   all data directories of a running farm would find each other and form a second farm. Copies
//!   that cannot reach the original farm can still do so.

use std::sync::Arc;
use std::time::Duration;

use anyhow::Context as _;
use steading_base::Backoff;
use steading_cas::{DurableStore, DurableStoreError};
use steading_proto::endpoint::Endpoint;

use super::Peers;
use super::link::PeerAddress;
use crate::util::controller::{Controller, Next, Scope};

/// Initial delay, which gives peers at unchanged addresses time to respond.
const INITIAL_DELAY: Duration = Duration::from_secs(3);

/// Interval between address lookups.
const PERIOD: Duration = Duration::from_secs(1);

/// Backoff after an object store error.
const FAILED_PAUSE: Duration = Duration::from_secs(10);

pub(crate) const ADDRESSES_DIR: &str = "addresses";

/// Publishes this replica's address and looks up its peers' addresses.
#[derive(Debug)]
pub(crate) struct AddressExchange {
    peers: Arc<Peers>,
    origin: DurableStore,
    is_written: bool,
}

impl AddressExchange {
    pub(crate) fn new(peers: Arc<Peers>, origin: DurableStore) -> Self {
        Self { peers, origin, is_written: false }
    }
}

impl Controller for AddressExchange {
    const NAME: &'static str = "address-exchange";
    const SCOPE: Scope = Scope::EveryReplica;
    const FIRST_DELAY: Duration = INITIAL_DELAY;

    async fn reconcile(&mut self) -> anyhow::Result<Next> {
        let Self { peers, origin, is_written } = self;
        if peers.links.lock().values().any(|link| link.reports_duplicate()) {
            return Ok(Next::After(PERIOD));
        }
        let is_lost = peers.replica.raft_status().borrow().leader.is_none();
        // Read independently of writing, because a full store can still be read.
        let mut done = if is_lost { look_up_peers(peers, origin).await } else { Ok(()) };
        // A single replica has no peers that need its address.
        if !*is_written && !peers.replica.membership().is_alone(peers.me.id) {
            let (name, address) =
                ([ADDRESSES_DIR, &peers.me.storage_id], peers.me.endpoint.clone());
            let written = origin.put_object(&name, address.into()).await;
            *is_written = written.is_ok();
            done = done.and(written);
        }
        done.context(
            "cannot exchange addresses through the object store: coordinators with new addresses \
             may not find each other",
        )?;
        Ok(Next::After(PERIOD))
    }

    fn backoff(&self) -> Backoff {
        Backoff::new(FAILED_PAUSE, FAILED_PAUSE)
    }
}

async fn look_up_peers(peers: &Peers, origin: &DurableStore) -> Result<(), DurableStoreError> {
    let (me, state) = (peers.me(), peers.replica.view());
    for row in state.replicas().filter(|row| row.id != me.id && !row.removed) {
        let link = peers.link(row.id);
        if link.reached().is_some() {
            continue;
        }
        let Some(said) = origin.get_object(&[ADDRESSES_DIR, &row.storage_id]).await? else {
            continue;
        };
        let said = String::from_utf8_lossy(&said).into_owned();
        // Accept only the same kind of endpoint, so that a connection cannot be downgraded.
        let ways = said.parse::<Endpoint>().ok().zip(row.endpoint.parse().ok());
        if ways.is_some_and(|(new, old)| new.has_same_transport(&old)) {
            link.set_reported_address(PeerAddress {
                endpoint: said,
                storage_id: row.storage_id.clone(),
            });
        }
    }
    Ok(())
}
