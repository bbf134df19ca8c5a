//! In front of every service: who calls, and whether they may.

use std::sync::Arc;

use steading_base::now_ms;
use steading_core::{Authority, Denial, REMOVED, State, serial_subject, subject};
use steading_model::limits::RETURN_MS;
use steading_model::{Role, Timestamp};
use steading_proto::Reason;
use steading_proto::layer::{Answer, Middleware, Next};
use steading_proto::tls::{Certified, Peer, expired};
use tonic::Status;
use tonic::body::Body;
use tonic::codegen::http::Request;

use super::table::{ADMINS, is_of_the_door, who};
use super::{Caller, Connections, ON_BEHALF_OF};
use crate::replica::Replica;

/// How a listener knows who calls.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Trust {
    /// Who can connect at all may do everything: a Unix socket, memory, or a loopback
    /// address that was allowed on purpose.
    Local,
    /// By the certificate of the connection.
    Certificates,
    /// The HTTP door of this process, which has to say in whose name it asks.
    Door,
}

/// Lets through what the table allows.
#[derive(Clone, Debug)]
pub(crate) struct Gate {
    pub(crate) trust: Trust,
    /// Knows who is denied.
    pub(crate) replica: Replica,
    pub(crate) connections: Arc<Connections>,
}

impl Gate {
    fn admit(&self, request: &mut Request<Body>) -> Result<(), Status> {
        let caller = self.caller(request)?;
        let path = request.uri().path();
        let Some(who) = who(path).filter(|_| self.trust != Trust::Door || is_of_the_door(path))
        else {
            return Err(Status::unimplemented(format!("unknown method `{path}`")));
        };
        let role = caller.as_ref().map(|caller| caller.role);
        // Within one machine replicas show no certificates to each other.
        let everything = self.trust == Trust::Local && caller == Some(Caller::local());
        if !everything && !who.includes(role) {
            return Err(match &caller {
                None => Status::unauthenticated("this method requires a client certificate"),
                Some(caller) => {
                    tracing::info!(%caller, path, "call refused");
                    Status::permission_denied(match who == ADMINS {
                        true => format!(
                            "`{caller}` is not allowed to do this: it requires the admin role"
                        ),
                        false => format!("`{caller}` is not allowed to call `{path}`"),
                    })
                }
            });
        }
        let peer = request.extensions().get::<Peer>();
        if OF_BLOBS.iter().any(|it| path.starts_with(it))
            && peer.is_some_and(|it| {
                self.connections.turns_away(it, WRITING.iter().any(|it| path.ends_with(it)))
            })
        {
            return Err(Reason::TryAnotherCoordinator
                .status("this coordinator cannot use the object store: try another coordinator"));
        }
        if let Some(caller) = caller {
            request.extensions_mut().insert(caller);
        }
        Ok(())
    }

    /// Who calls; none: somebody without a certificate.
    fn caller(&self, request: &Request<Body>) -> Result<Option<Caller>, Status> {
        let direct = match self.trust {
            Trust::Door if !request.headers().contains_key(ON_BEHALF_OF) => return Ok(None),
            Trust::Local | Trust::Door => Caller::local(),
            Trust::Certificates => {
                let peer = request.extensions().get::<Peer>();
                match peer.and_then(|peer| peer.certified.as_ref()) {
                    Some(certified) => Caller::certified(certified),
                    None => return Ok(None),
                }
            }
        };
        let state = self.replica.view();
        if let Some(certified) = &direct.certified {
            self.check(&state, certified, request.uri().path())?;
        }
        let Some(behalf) = request.headers().get(ON_BEHALF_OF) else {
            return Ok(Some(direct));
        };
        match (self.trust, direct.role) {
            (Trust::Local | Trust::Door, _) => (),
            (Trust::Certificates, Role::Coordinator) if self.is_member(&state, &direct.id) => (),
            (Trust::Certificates, Role::Coordinator) => return Err(gone()),
            (Trust::Certificates, Role::Agent | Role::Client | Role::Admin) => {
                return Ok(Some(direct));
            }
        }
        let asked = behalf.to_str().ok().and_then(Caller::read);
        let asked = asked.ok_or_else(|| {
            Status::invalid_argument(format!("invalid `{ON_BEHALF_OF}`: expected ROLE/ID"))
        })?;
        match state.denial(&subject(asked.role, &asked.id)) {
            Some(denial) => Err(denied(denial)),
            None => Ok(Some(asked)),
        }
    }

    /// Whether a certificate that is good is to be believed.
    fn check(&self, state: &State, shown: &Certified, path: &str) -> Result<(), Status> {
        let (role, id) = (shown.id.role(), shown.id.id());
        let denial = state.denial(&subject(role, id));
        if let Some(denial) = denial.or_else(|| state.denial(&serial_subject(&shown.serial))) {
            return Err(denied(denial));
        }
        let now = Timestamp::from_ms(now_ms());
        if shown.guest {
            return check_guest(shown, path, now);
        }
        // The leader alone knows when a key was used last, and others say who that is.
        let may_return =
            || !self.replica.standing().borrow().leads || may_return(state, shown, now);
        if shown.not_after <= now && !(path == RENEWS && may_return()) {
            return Err(expired(role, id));
        }
        // Somebody with a token that was bound to the name took it since.
        if state.member(role, id).is_some_and(|member| member.key != shown.key.0) {
            return Err(match self.replica.standing().borrow().leads {
                true => Status::permission_denied(format!(
                    "this name now belongs to a different key: join under another name, or \
                     reclaim this name with a token from `stead token create --role {role} \
                     --name {id}`"
                )),
                false => Status::unavailable(
                    "this name may now belong to a different key: try the leader",
                ),
            });
        }
        // Who was removed is told so, and is of no more use: neither is its certificate
        // renewed, nor does anybody speak through it.
        let left = role == Role::Coordinator && self.has_left(state, id);
        match left && !TOLD_THAT_THEY_LEFT.iter().any(|told| path.starts_with(told)) {
            true => Err(gone()),
            false => Ok(()),
        }
    }

    /// Whether this directory's replica was removed, and Raft needs it no more.
    fn has_left(&self, state: &State, storage_id: &str) -> bool {
        match state.replica_by_storage(storage_id) {
            Some(row) => row.removed && !self.replica.membership().contains(row.id),
            // Its row may be forgotten before its CA is.
            None => state
                .authority(storage_id)
                .is_some_and(|authority| authority.retired != Timestamp::default()),
        }
    }

    fn is_member(&self, state: &State, storage_id: &str) -> bool {
        state.replica_by_storage(storage_id).is_some() && !self.has_left(state, storage_id)
    }
}

/// What needs the object store.
const OF_BLOBS: [&str; 3] =
    ["/build.bazel.remote.", "/google.bytestream.", "/steading.v1.Pipelines/Submit"];

/// Their methods that write to it, or come before one that does.
const WRITING: [&str; 5] =
    ["/Submit", "/FindMissingBlobs", "/BatchUpdateBlobs", "/Write", "/UpdateActionResult"];

/// What a member may still call whose certificate is over.
const RENEWS: &str = "/steading.v1.Join/Renew";

/// For how long a call may be under way while its connection ends with the certificate, milliseconds.
const UNDER_WAY_MS: u64 = 2_000;

/// A guest has its name beside whoever else has it, and for no longer than its certificate says.
fn check_guest(shown: &Certified, path: &str, now: Timestamp) -> Result<(), Status> {
    const OVER: &str = "the certificate has expired: log in again with a new identity token";
    if path == RENEWS {
        Err(Status::permission_denied(
            "a certificate obtained with an identity token cannot be renewed",
        ))
    } else if path == "/steading.v1.Visits/Invite" {
        Err(Status::permission_denied(
            "a certificate obtained with an identity token cannot start a web session, because \
             the session would outlive the certificate",
        ))
    } else if shown.not_after.plus_ms(UNDER_WAY_MS) <= now {
        Err(Status::unauthenticated(OVER))
    } else if shown.not_after <= now {
        Err(Status::unavailable(OVER))
    } else {
        Ok(())
    }
}

/// Whether a key was used lately enough to get another certificate: people are away for a weekend, and
/// some keep the first one for ever, where nobody can write. Its coordinator may have left, but not have been denied.
pub(crate) fn may_return(state: &State, shown: &Certified, now: Timestamp) -> bool {
    let member = state.member(shown.id.role(), shown.id.id());
    let is_denied = |it: &Authority| state.is_denied(&subject(Role::Coordinator, &it.storage_id));
    !state.is_denied(&serial_subject(&shown.serial))
        && state.authorities().any(|it| !is_denied(it) && shown.is_by(&it.certificate))
        && member.is_some_and(|it| it.key == shown.key.0 && now < it.until.plus_ms(RETURN_MS))
}

/// What coordinators are told that were removed; each of these looks at that itself.
const TOLD_THAT_THEY_LEFT: [&str; 2] =
    ["/steading.v1.Replication/", "/steading.v1.Cluster/AdmitReplica"];

fn denied(denial: &Denial) -> Status {
    let why = match denial.reason.as_str() {
        REMOVED => {
            "the agent was removed, and can rejoin only under a different name with a new join \
             token"
        }
        _ => "an admin can restore it with `stead allow`",
    };
    Status::permission_denied(format!("access for this identity was revoked: {why}"))
}

fn gone() -> Status {
    Reason::TryAnotherCoordinator
        .status("this coordinator is not a member of the cluster: try another coordinator")
}

impl Middleware for Gate {
    fn call(&self, mut request: Request<Body>, next: &mut impl Next) -> Answer {
        match self.admit(&mut request) {
            Ok(()) => Box::pin(next.call(request)),
            Err(status) => Box::pin(async { Ok(status.into_http()) }),
        }
    }
}
