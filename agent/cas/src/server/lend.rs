//! What an agent serves to other agents: the blobs of its store, to be read, by ticket.
//!
//! 1. The holder makes up a key when it starts, and tells it to the leader alone.
//! 2. The leader gives who asks a ticket, `@7/END/HASH`: a keyed hash of project, end and the asker's name.
//! 3. The ticket is the instance name of the asker's requests, and its certificate says the name.
//!
//! Attacked. *Stolen*: it is of no use with another certificate. *Late*: it ends after ten minutes, by the holder's clock,
//! and with the holder's process. *Old leader*: its tickets are for who had a lease in the project, as all are.

use std::convert::Infallible;
use std::sync::Arc;

use http_body_util::BodyExt as _;
use steading_base::now_ms;
use steading_model::{Digest, Role, Space};
use steading_proto::tls::Peer;
use tokio::sync::Semaphore;
use tonic::body::Body;
use tonic::codegen::http::{Request, Response};
use tonic::service::Routes;
use tonic::{Extensions, Status};
use tower::ServiceExt as _;
use tower::util::BoxCloneService;

use super::{Access, Scope, Wish, Writing, services};
use crate::actions::{ActionCache, ActionEntry};
use crate::front::Front;

/// For how long a ticket is good, milliseconds.
const TICKET_MS: u64 = 600_000;

/// Requests that are answered at once. Who comes then is refused, and asks somebody else.
const READS_MAX: usize = 8;

/// How long one may hold its turn before its answer begins.
const REQUEST_MAX: std::time::Duration = std::time::Duration::from_secs(3);

/// What lets the agent `asker` read the blobs of a space at the holder that has this key.
pub fn ticket(key: &[u8; 32], space: Space, asker: &str, now_ms: u64) -> String {
    let end_ms = now_ms.saturating_add(TICKET_MS);
    format!("{space}/{end_ms}/{}", seal(key, space, end_ms, asker).to_hex())
}

fn seal(key: &[u8; 32], space: Space, end_ms: u64, asker: &str) -> blake3::Hash {
    blake3::keyed_hash(key, format!("{space}/{end_ms}/{asker}").as_bytes())
}

/// The service over the store of this cache, for connections that [`steading_proto::tls::accept`] took.
pub fn lend(
    cache: &ActionCache,
    key: [u8; 32],
) -> BoxCloneService<Request<Body>, Response<Body>, Infallible> {
    let front = Front::new(cache.store().clone(), cache.clone(), None).lent();
    let served = services(front, Arc::new(Tickets(key)));
    let routes = Routes::new(served.cas).add_service(served.streams).prepare();
    let turns = Arc::new(Semaphore::new(READS_MAX));
    BoxCloneService::new(tower::service_fn(move |request: Request<Body>| {
        let (routes, turns) = (routes.clone(), Arc::clone(&turns));
        async move {
            if agent(request.extensions()).is_none() {
                return Ok(refusal().into_http());
            }
            let Ok(turn) = turns.try_acquire_owned() else {
                return Ok(Status::resource_exhausted("this agent serves others").into_http());
            };
            // Until the last byte is sent.
            let hold = move |frame| {
                let _turn = &turn;
                frame
            };
            let Ok(answer) = tokio::time::timeout(REQUEST_MAX, routes.oneshot(request)).await
            else {
                return Ok(Status::deadline_exceeded("the request does not end").into_http());
            };
            Ok(answer?.map(|body| Body::new(body.map_frame(hold))))
        }
    }))
}

#[derive(Debug)]
struct Tickets([u8; 32]);

#[tonic::async_trait]
impl Access for Tickets {
    async fn spaces(
        &self,
        sender: &Extensions,
        instance: &str,
        wish: Wish,
    ) -> Result<Vec<Space>, Status> {
        let opened = || {
            let mut parts = instance.splitn(3, '/');
            let (space, end_ms) = (Space::parse(parts.next()?)?, parts.next()?.parse().ok()?);
            let shown = blake3::Hash::from_hex(parts.next()?).ok()?;
            let is_right = shown == seal(&self.0, space, end_ms, agent(sender)?);
            (is_right && now_ms() < end_ms && wish == Wish::Read).then_some(vec![space])
        };
        opened().ok_or_else(refusal)
    }

    async fn reads(&self, _: &Extensions, _: &str) -> Result<Vec<Scope>, Status> {
        Err(refusal())
    }

    async fn writes(&self, _: &Extensions, _: &str, _: &Digest) -> Result<Writing, Status> {
        Err(refusal())
    }

    fn believes(&self, _: &ActionEntry) -> bool {
        false
    }
}

/// The name of the agent at the other end.
fn agent(sender: &Extensions) -> Option<&str> {
    let id = &sender.get::<Peer>()?.certified.as_ref()?.id;
    (id.role() == Role::Agent).then(|| id.id())
}

fn refusal() -> Status {
    Status::permission_denied(
        "an agent lets other agents read its blobs, by a ticket of the leader's",
    )
}
