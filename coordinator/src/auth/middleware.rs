//! Middleware in front of every gRPC service that authenticates the caller and checks that the
//! caller's role may call the method.

use std::sync::Arc;

use steading_base::now_ms;
use steading_core::{Authority, Denial, REMOVED, State, serial_subject, subject};
use steading_model::limits::RENEWAL_GRACE_MS;
use steading_model::{Role, Timestamp};
use steading_proto::Reason;
use steading_proto::middleware::{Middleware, Next, ResponseFuture};
use steading_proto::tls::{CertificateInfo, Peer, expired_status};
use steading_raft::Replica;
use tonic::Status;
use tonic::body::Body;
use tonic::codegen::http::Request;

use super::method_roles::{ADMINS, allowed_callers, is_web_server_method};
use super::{Caller, Connections, ON_BEHALF_OF};

/// How a listener authenticates its callers.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Trust {
    /// Any caller that can connect has full access. Used for Unix sockets, in-memory streams and
    /// explicitly allowed loopback addresses.
    Local,
    /// Callers are identified by their TLS client certificate.
    Certificates,
    /// Requests come from this process's web server, which must name the user in the `ON_BEHALF_OF`
    /// header.
    WebServer,
}

/// Middleware that admits only the calls allowed by the `method_roles` table.
#[derive(Clone, Debug)]
pub(crate) struct Gate {
    pub(crate) trust: Trust,
    /// Provides the state, which lists denied identities.
    pub(crate) replica: Replica,
    pub(crate) connections: Arc<Connections>,
}

impl Gate {
    fn admit(&self, request: &mut Request<Body>) -> Result<(), Status> {
        let caller = self.caller(request)?;
        let path = request.uri().path();
        let Some(who) = allowed_callers(path)
            .filter(|_| self.trust != Trust::WebServer || is_web_server_method(path))
        else {
            return Err(Status::unimplemented(format!("unknown method `{path}`")));
        };
        let role = caller.as_ref().map(|caller| caller.role);
        // Replicas on the same machine connect without certificates, so local callers may call
        // every method.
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
        if BLOB_METHODS.iter().any(|it| path.starts_with(it))
            && peer.is_some_and(|it| {
                self.connections
                    .should_redirect(it, BLOB_WRITE_METHODS.iter().any(|it| path.ends_with(it)))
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

    /// Identifies the caller. Returns `None` for an anonymous caller.
    fn caller(&self, request: &Request<Body>) -> Result<Option<Caller>, Status> {
        let direct = match self.trust {
            Trust::WebServer if !request.headers().contains_key(ON_BEHALF_OF) => return Ok(None),
            Trust::Local | Trust::WebServer => Caller::local(),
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
            (Trust::Local | Trust::WebServer, _) => (),
            (Trust::Certificates, Role::Coordinator) if self.is_member(&state, &direct.id) => (),
            (Trust::Certificates, Role::Coordinator) => return Err(not_a_member()),
            (Trust::Certificates, Role::Agent | Role::Client | Role::Admin) => {
                return Ok(Some(direct));
            }
        }
        let asked = behalf.to_str().ok().and_then(Caller::parse);
        let asked = asked.ok_or_else(|| {
            Status::invalid_argument(format!("invalid `{ON_BEHALF_OF}`: expected ROLE/ID"))
        })?;
        match state.denial(&subject(asked.role, &asked.id)) {
            Some(denial) => Err(denied(denial)),
            None => Ok(Some(asked)),
        }
    }

    /// Checks a certificate that passed the TLS handshake for denial, expiry, key replacement and
    /// removal from the cluster.
    fn check(
        &self,
        state: &State,
        certificate: &CertificateInfo,
        path: &str,
    ) -> Result<(), Status> {
        let (role, id) = (certificate.id.role(), certificate.id.id());
        let denial = state.denial(&subject(role, id));
        if let Some(denial) = denial.or_else(|| state.denial(&serial_subject(&certificate.serial)))
        {
            return Err(denied(denial));
        }
        let now = Timestamp::from_ms(now_ms());
        if certificate.guest {
            return check_guest(certificate, path, now);
        }
        // Only the leader has an up-to-date record of the key's last use. Followers let the request
        // through, so that it reaches the leader.
        let may_renew_expired = || {
            !self.replica.raft_status().borrow().leads || may_renew_expired(state, certificate, now)
        };
        if certificate.not_after <= now && !(path == RENEW_METHOD && may_renew_expired()) {
            return Err(expired_status(role, id));
        }
        // A different key has since taken over this name, using a join token bound to the name.
        if state.member(role, id).is_some_and(|member| member.key != certificate.key.0) {
            return Err(match self.replica.raft_status().borrow().leads {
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
        // A removed coordinator may call only the methods that notify it of its removal. It cannot
        // renew its certificate or forward requests.
        let left = role == Role::Coordinator && self.has_left(state, id);
        match left && !ALLOWED_AFTER_REMOVAL.iter().any(|told| path.starts_with(told)) {
            true => Err(not_a_member()),
            false => Ok(()),
        }
    }

    /// Whether the replica with this storage ID was removed and is no longer in the Raft
    /// configuration.
    fn has_left(&self, state: &State, storage_id: &str) -> bool {
        match state.replica_by_storage(storage_id) {
            Some(row) => row.removed && !self.replica.membership().contains(row.id),
            // The replica's row may be deleted before its certificate authority is.
            None => state
                .authority(storage_id)
                .is_some_and(|authority| authority.retired != Timestamp::default()),
        }
    }

    fn is_member(&self, state: &State, storage_id: &str) -> bool {
        state.replica_by_storage(storage_id).is_some() && !self.has_left(state, storage_id)
    }
}

/// Path prefixes of the methods that need the object store.
const BLOB_METHODS: [&str; 3] =
    ["/build.bazel.remote.", "/google.bytestream.", "/steading.v1.Pipelines/Submit"];

/// Path suffixes of the methods that write to the object store or prepare a write.
const BLOB_WRITE_METHODS: [&str; 5] =
    ["/Submit", "/FindMissingBlobs", "/BatchUpdateBlobs", "/Write", "/UpdateActionResult"];

/// The only method that a member with an expired certificate may call.
const RENEW_METHOD: &str = "/steading.v1.Join/Renew";

/// Grace period after a guest certificate expires, in milliseconds. A call in flight during this
/// period gets a retryable error.
const IN_FLIGHT_GRACE_MS: u64 = 2_000;

/// Checks a guest certificate, which a client obtains with an OIDC token. Several guests may share
/// a name, and a guest must not extend its access beyond the certificate's lifetime.
fn check_guest(certificate: &CertificateInfo, path: &str, now: Timestamp) -> Result<(), Status> {
    const OVER: &str = "the certificate has expired: log in again with a new identity token";
    if path == RENEW_METHOD {
        Err(Status::permission_denied(
            "a certificate obtained with an identity token cannot be renewed",
        ))
    } else if path == "/steading.v1.Visits/Invite" {
        Err(Status::permission_denied(
            "a certificate obtained with an identity token cannot start a web session, because \
             the session would outlive the certificate",
        ))
    } else if certificate.not_after.plus_ms(IN_FLIGHT_GRACE_MS) <= now {
        Err(Status::unauthenticated(OVER))
    } else if certificate.not_after <= now {
        Err(Status::unavailable(OVER))
    } else {
        Ok(())
    }
}

/// Whether an expired certificate may still be renewed, which requires that its key was used
/// recently. This supports users who were away for a few days, and clients whose credentials are on
/// a read-only volume and cannot store a renewed certificate. The issuing coordinator may have left
/// the cluster, but must not be denied.
pub(crate) fn may_renew_expired(
    state: &State,
    certificate: &CertificateInfo,
    now: Timestamp,
) -> bool {
    let member = state.member(certificate.id.role(), certificate.id.id());
    let is_denied = |it: &Authority| state.is_denied(&subject(Role::Coordinator, &it.storage_id));
    !state.is_denied(&serial_subject(&certificate.serial))
        && state.authorities().any(|it| !is_denied(it) && certificate.is_issued_by(&it.certificate))
        && member.is_some_and(|it| {
            it.key == certificate.key.0 && now < it.until.plus_ms(RENEWAL_GRACE_MS)
        })
}

/// Methods that a removed coordinator may still call. Each handler checks for removal itself and
/// reports it to the caller.
const ALLOWED_AFTER_REMOVAL: [&str; 2] =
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

fn not_a_member() -> Status {
    Reason::TryAnotherCoordinator
        .status("this coordinator is not a member of the cluster: try another coordinator")
}

impl Middleware for Gate {
    fn call(&self, mut request: Request<Body>, next: &mut impl Next) -> ResponseFuture {
        match self.admit(&mut request) {
            Ok(()) => Box::pin(next.call(request)),
            Err(status) => Box::pin(async { Ok(status.into_http()) }),
        }
    }
}
