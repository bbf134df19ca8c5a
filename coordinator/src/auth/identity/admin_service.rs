//! The `Identities` gRPC service, with which admins manage join tokens and the deny list.

use steading_core::{Denial, Proposal, Rejection, Token, serial_subject, subject};
use steading_model::limits::{TOKEN_MS_MAX, TOKEN_USES_MAX};
use steading_model::{Role, SpiffeId};
use steading_proto::v1;
use steading_proto::v1::identities_server::Identities;
use steading_raft::{ProposeError, Replica};
use tonic::{Request, Response, Status};

use super::{SharedCredentials, TokenRequest, token_time};
use crate::auth;
use crate::util::rpc::{RpcResult, invalid, refused};

/// Prefix of a subject that identifies a certificate by its serial number.
const SERIAL: &str = "serial:";

/// Implements the `Identities` gRPC service.
#[derive(Debug)]
pub(crate) struct IdentitiesService {
    pub(crate) replica: Replica,
    pub(crate) secured: SharedCredentials,
}

impl Identities for IdentitiesService {
    #[tracing::instrument(name = "token.create", skip_all)]
    async fn create_token(
        &self,
        request: Request<v1::CreateTokenRequest>,
    ) -> RpcResult<v1::CreateTokenResponse> {
        let by = auth::principal(&request)?;
        let credentials = self.secured.required()?;
        let request = request.into_inner();
        let role = request.role().to_model().ok_or_else(|| invalid("`role` is missing"))?;
        let within = |what: &str, given: u64, max: u64| match (1..=max).contains(&given) {
            true => Ok(()),
            false => Err(invalid(format!("invalid `{what}`: expected 1 to {max}, found {given}"))),
        };
        within("uses", request.uses.into(), TOKEN_USES_MAX.into())?;
        within("ttl_ms", request.ttl_ms, TOKEN_MS_MAX)?;
        if auth::is_reserved(&request.name) {
            return Err(invalid("the name `local` is reserved"));
        }
        let wanted = TokenRequest {
            role,
            pool: request.pool,
            name: request.name,
            uses: request.uses,
            ttl_ms: request.ttl_ms,
            by,
        };
        let token = credentials.make_token(&self.replica, wanted).await?;
        let state = self.replica.view();
        let expires = state.token(&token.id).map(|token| token.expires.as_ms());
        Ok(Response::new(v1::CreateTokenResponse {
            token: token.to_string(),
            expires_ms: expires.unwrap_or_default(),
        }))
    }

    async fn list_tokens(
        &self,
        _: Request<v1::ListTokensRequest>,
    ) -> RpcResult<v1::ListTokensResponse> {
        let state = self.replica.view_after_barrier().await?;
        let now = token_time(&state);
        let live = state.tokens().filter(|token| token.expires > now);
        Ok(Response::new(v1::ListTokensResponse { tokens: live.map(wire_token).collect() }))
    }

    async fn revoke_token(
        &self,
        request: Request<v1::RevokeTokenRequest>,
    ) -> RpcResult<v1::RevokeTokenResponse> {
        let (by, id) = (auth::principal(&request)?, request.into_inner().id);
        match self.replica.propose(Proposal::RevokeToken { id: id.clone() }).await {
            Err(ProposeError::Rejected(Rejection::TokenUnknown)) => {
                return Err(Status::not_found(format!("join token `{id}` not found")));
            }
            proposed => drop(proposed?),
        }
        tracing::info!(token = id, %by, "join token revoked");
        Ok(Response::new(v1::RevokeTokenResponse {}))
    }

    async fn deny(&self, request: Request<v1::DenyRequest>) -> RpcResult<v1::DenyResponse> {
        let (by, caller) = (auth::principal(&request)?, auth::caller(&request)?);
        let v1::DenyRequest { subject, reason, force } = request.into_inner();
        let unknown = || {
            refused(format!(
                "`{subject}` not found: run `stead cluster status` to see the coordinator ids"
            ))
        };
        let certified = self.resolve_subject(&subject).await?.ok_or_else(unknown)?;
        let key = self.denial_key(&certified)?;
        if !force {
            self.replica.read_barrier().await?;
            self.check_denial(&subject, &certified)?;
            let serial = caller.certified.as_ref().map(|it| serial_subject(&it.serial));
            if key == steading_core::subject(caller.role, &caller.id)
                || serial.as_ref() == Some(&key)
            {
                return Err(refused(format!(
                    "`{subject}` is your own identity, so you could not undo this: pass --force \
                     to deny it anyway. Undoing it requires another admin to run `stead allow`, \
                     or running that on a coordinator's machine with `--coordinator \
                     unix:DIR/admin.sock`"
                )));
            }
        }
        tracing::info!(subject, %by, reason, "identity denied");
        self.replica.propose(Proposal::Deny { subject: key, reason, by }).await?;
        Ok(Response::new(v1::DenyResponse {}))
    }

    async fn allow(&self, request: Request<v1::AllowRequest>) -> RpcResult<v1::AllowResponse> {
        let (by, subject) = (auth::principal(&request)?, request.into_inner().subject);
        let key =
            self.denial_key(self.resolve_subject(&subject).await?.as_ref().unwrap_or(&subject))?;
        self.replica.read_barrier().await?;
        let is_it = |name: &str| steading_core::subject(Role::Agent, name) == key;
        if self.replica.view().agents().any(|it| it.removed && is_it(&it.definition.name)) {
            return Err(refused(format!(
                "`{subject}` was removed, and can rejoin only under a different name with a new \
                 join token"
            )));
        }
        tracing::info!(subject, %by, "denial lifted");
        self.replica.propose(Proposal::Allow { subject: key }).await?;
        Ok(Response::new(v1::AllowResponse {}))
    }

    async fn list_denials(
        &self,
        _: Request<v1::ListDenialsRequest>,
    ) -> RpcResult<v1::ListDenialsResponse> {
        let state = self.replica.view_after_barrier().await?;
        let denials = state.denials().map(|(key, denial)| self.wire_denial(key, denial));
        Ok(Response::new(v1::ListDenialsResponse { denials: denials.collect() }))
    }
}

impl IdentitiesService {
    fn cluster(&self) -> Option<String> {
        let credentials = self.secured.get()?;
        Some(credentials.identity.current().certified.id.cluster().to_owned())
    }

    /// Translates `coordinator/NUMBER`, which users type, to the `coordinator/STORAGE_ID` in the
    /// certificate. Other subjects are returned unchanged. Returns `None` if no coordinator has
    /// that number.
    async fn resolve_subject(&self, text: &str) -> Result<Option<String>, Status> {
        let role = Role::Coordinator;
        let number = text.strip_prefix(&format!("{role}/")).and_then(|it| it.parse().ok());
        let Some(number) = number else { return Ok(Some(text.to_owned())) };
        let state = self.replica.view_after_barrier().await?;
        Ok(state.replica(number).map(|row| format!("{role}/{}", row.storage_id)))
    }

    /// Rejects a denial that is probably a mistake: an active coordinator, a wrong role or an
    /// unknown name.
    fn check_denial(&self, text: &str, certified: &str) -> Result<(), Status> {
        // Serial numbers cannot be checked, because issued certificates are not recorded.
        if text.starts_with(SERIAL) {
            return Ok(());
        }
        let id = self.parse_member(certified)?;
        let state = self.replica.view();
        let credentials = self.secured.get();
        let is_me = credentials.is_some_and(|it| it.identity.current().certified.id == id);
        let votes = is_me || state.replica_by_storage(id.id()).is_some_and(|row| !row.removed);
        if id.role() == Role::Coordinator && votes {
            return Err(refused(format!(
                "`{text}` is a coordinator of this cluster: denying it also locks out every \
                 agent, user and admin whose certificate it signed. Remove it with `stead \
                 cluster remove` first, or pass --force to deny it immediately. To undo a \
                 denial, run `stead allow` on another coordinator's machine with `--coordinator \
                 unix:DIR/admin.sock`"
            )));
        }
        let is_known = state.member(id.role(), id.id()).is_some()
            || state.replica_by_storage(id.id()).is_some()
            || id.role() == Role::Client && state.has_issuer(id.id());
        let roles = [Role::Admin, Role::Client, Role::Agent];
        match roles.into_iter().find(|role| state.member(*role, id.id()).is_some()) {
            _ if is_known => Ok(()),
            Some(role) => Err(refused(format!(
                "`{name}` does not have the {} role, so this denial would not block it: use \
                 `{role}/{name}`, or pass --force if you mean a different identity",
                id.role(),
                name = id.id()
            ))),
            None => Err(refused(format!(
                "no {} named `{}` has a certificate: check the name, or pass --force to deny it \
                 anyway, for example for clients of a removed issuer",
                id.role(),
                id.id()
            ))),
        }
    }

    /// Converts a subject to its key in the state's deny list.
    fn denial_key(&self, text: &str) -> Result<String, Status> {
        if let Some(serial) = text.strip_prefix(SERIAL) {
            let digits = !serial.is_empty() && serial.bytes().all(|byte| byte.is_ascii_hexdigit());
            return match digits {
                true => Ok(serial_subject(&serial.to_ascii_lowercase())),
                false => {
                    Err(invalid(format!("invalid serial number `{text}`: expected serial:HEX")))
                }
            };
        }
        self.parse_member(text).map(|id| subject(id.role(), id.id()))
    }

    /// Parses a full SPIFFE ID, or `ROLE/NAME` as a member of this cluster.
    fn parse_member(&self, text: &str) -> Result<SpiffeId, Status> {
        // Without TLS the cluster has no name, so use a placeholder.
        let own = format!("spiffe://{}/{text}", self.cluster().as_deref().unwrap_or("any"));
        let whole = if text.contains("://") { text } else { &own };
        let id: SpiffeId = whole.parse().map_err(|error| {
            if !text.contains('/') {
                return invalid(format!(
                    "`{text}` is missing a role: use `client/{text}`, `admin/{text}` or \
                     `agent/{text}`"
                ));
            }
            invalid(format!(
                "invalid identity `{text}`: {error}; expected `agent/NAME`, `client/NAME` or \
                 `admin/NAME`"
            ))
        })?;
        if self.cluster().is_some_and(|cluster| cluster != id.cluster()) {
            return Err(invalid(format!("`{text}` belongs to a different cluster")));
        }
        if auth::is_reserved(id.id()) {
            return Err(invalid(
                "the identity of local users on the coordinator's machine cannot be denied",
            ));
        }
        Ok(id)
    }

    fn wire_denial(&self, key: &str, denial: &Denial) -> v1::Denial {
        let subject = match (key.strip_prefix("serial/"), self.cluster()) {
            (Some(serial), _) => format!("{SERIAL}{serial}"),
            (None, Some(cluster)) => format!("spiffe://{cluster}/{key}"),
            (None, None) => key.to_owned(),
        };
        v1::Denial {
            subject,
            reason: denial.reason.clone(),
            by: denial.by.to_string(),
            at_ms: denial.at.as_ms(),
        }
    }
}

fn wire_token(token: &Token) -> v1::Token {
    let definition = &token.definition;
    v1::Token {
        id: definition.id.clone(),
        role: v1::Role::from(definition.role).into(),
        pool: definition.pool.clone(),
        name: definition.name.clone(),
        uses_left: token.uses_left(),
        expires_ms: token.expires.as_ms(),
        created_ms: token.created.as_ms(),
        created_by: definition.by.to_string(),
        joined: token.redeemed.values().cloned().collect(),
    }
}
