//! The `Oidc` gRPC service. It issues identity tokens to jobs, and manages the farm's signing keys
//! and the external issuers that the farm trusts.

use std::sync::Arc;

use steading_base::now_ms;
use steading_core::{Issuer, Proposal, Rotation, State};
use steading_model::limits::GUEST_MS_MAX;
use steading_model::{Principal, Timestamp, Trust};
use steading_proto::tls::{SpkiHash, default_audience};
use steading_proto::v1;
use steading_proto::v1::oidc_server::Oidc;
use steading_raft::Replica;
use tonic::{Request, Response, Status};

use super::errors::lease_stale;
use super::{RpcResult, convert};
use crate::auth::identity::{SharedCredentials, token_time};
use crate::auth::oidc::{self, Subject};
use crate::auth::{self, access};
use crate::config::check_issuer;
use crate::runs::intake::documents::Documents;
use crate::util::blocking::blocking;
use crate::util::rpc::invalid;

/// Maximum length of a token's audience, in bytes.
const AUDIENCE_BYTES_MAX: usize = 1_024;

#[derive(Debug)]
pub(crate) struct OidcService {
    pub(crate) replica: Replica,
    pub(crate) documents: Arc<Documents>,
    pub(crate) secured: SharedCredentials,
    /// The issuer URL under which the farm's public keys are published.
    pub(crate) issuer: Option<String>,
}

impl Oidc for OidcService {
    #[tracing::instrument(name = "id_token.issue", skip_all)]
    async fn issue_id_token(
        &self,
        request: Request<v1::IssueIdTokenRequest>,
    ) -> RpcResult<v1::IssueIdTokenResponse> {
        let caller = auth::caller(&request)?;
        let v1::IssueIdTokenRequest { lease, audience } = request.into_inner();
        if audience.len() > AUDIENCE_BYTES_MAX {
            return Err(invalid(format!(
                "the audience is too long: the limit is {AUDIENCE_BYTES_MAX} bytes"
            )));
        }
        // Without the barrier, a deposed leader could accept an expired lease or sign with a
        // revoked key.
        self.replica.read_barrier().await?;
        let (lease, state) = (convert::lease(lease)?, self.replica.view());
        caller.check_holds_lease(&state, lease)?;
        let job = state.leased_job(lease).ok_or_else(lease_stale)?;
        let (spec, run) =
            (job.definition.spec, state.run(job.run).ok_or_else(lease_stale)?.clone());
        let tenancy = match run.definition.tenancy.clone() {
            Some(_) if run.definition.is_ephemeral_runner() => {
                return Err(token_denied("the job belongs to a forge's own CI"));
            }
            Some(tenancy) if tenancy.trust != Trust::Foreign => tenancy,
            Some(_) => return Err(token_denied("the run is untrusted")),
            None => {
                return Err(token_denied(
                    "the run was submitted to release 0.1.0; submit it again",
                ));
            }
        };
        let has_no_request = state.request_of(job.id).is_none();
        let project = state.project(&run.definition.request.project);
        let project = project.filter(|it| it.id == tenancy.project).cloned();
        let project = project.ok_or_else(|| token_denied("the project was removed"))?;
        let (issuer, state) = self.signer().await?;
        let key = state.signing_key(Timestamp::from_ms(now_ms())).cloned();
        let key = key.ok_or_else(|| {
            Status::unavailable("the farm has no signing key for identity tokens yet")
        })?;
        let documents = self.documents.of(run.definition.space());
        let sign = move || {
            let spec = documents.whole_spec(&spec)?;
            if !spec.has_identity() {
                return Err(token_denied(
                    "the job's `permissions` do not include `id-token: write`",
                ));
            }
            // Without a deployment request, nobody approved the job for its environment.
            if has_no_request && spec.environment.is_some() {
                return Err(token_denied(
                    "the run started before the farm supported environments; submit it again",
                ));
            }
            let parsed = documents.submission(&run.definition.submission)?;
            let subject = Subject {
                project: &project,
                tenancy: &tenancy,
                submitted_by: &run.definition.request.principal,
                run: (run.id.counter(), run.retries + 1),
                submission: &parsed.submission,
                workflow: parsed.pipeline.title(),
                spec: &spec,
            };
            let id = hex::encode(steading_base::random_bytes::<16>().map_err(internal)?);
            let audience = if audience.is_empty() { &issuer } else { &audience };
            let claims = subject.claims(&issuer, audience, &id, now_ms() / 1_000);
            let token = oidc::sign(documents.all().sealer(), &key, &claims).map_err(internal)?;
            let (work, sub) = (lease.work, claims["sub"].as_str());
            tracing::info!(%work, jti = id, sub, audience, "identity token issued");
            Ok(token)
        };
        Ok(Response::new(v1::IssueIdTokenResponse { token: blocking(sign).await?? }))
    }

    async fn get_keys(&self, _: Request<v1::GetKeysRequest>) -> RpcResult<v1::Keys> {
        access::current(&self.replica).await?;
        self.keys().await
    }

    async fn rotate_keys(&self, request: Request<v1::RotateKeysRequest>) -> RpcResult<v1::Keys> {
        let (by, now) = (auth::principal(&request)?, request.get_ref().now);
        self.issuer()?;
        access::current(&self.replica).await?;
        self.add_key(if now { Rotation::Now } else { Rotation::Planned }).await?;
        tracing::info!(%by, now, "keys rotated");
        self.keys().await
    }

    async fn set_issuer(&self, request: Request<v1::SetIssuerRequest>) -> RpcResult<v1::Issuers> {
        let by = auth::principal(&request)?;
        let v1::SetIssuerRequest { name, issuer, jwks } = request.into_inner();
        let state = access::current(&self.replica).await?;
        let pin = self.secured.pin(&state)?;
        let issuer = issuer.map(|wire| issuer_of(wire, &jwks, pin, by.clone(), &state));
        let issuer = issuer.transpose()?;
        if issuer.is_none() && !state.issuers().any(|(known, _)| known == name) {
            return Err(Status::not_found(format!("issuer `{name}` not found")));
        }
        let client = issuer.as_ref().map(|issuer| issuer.client.clone());
        self.replica.propose(Proposal::SetIssuer { name: name.clone(), issuer }).await?;
        tracing::info!(name, client, %by, "issuer configured");
        self.issuers()
    }

    async fn set_issuer_keys(
        &self,
        request: Request<v1::SetIssuerKeysRequest>,
    ) -> RpcResult<v1::Issuers> {
        let by = auth::principal(&request)?;
        let v1::SetIssuerKeysRequest { url, jwks } = request.into_inner();
        if !access::current(&self.replica).await?.issuers().any(|(_, issuer)| issuer.url == url) {
            return Err(Status::not_found(format!("no issuer has the URL `{url}`")));
        }
        let keys = oidc::read_jwks(&jwks).map_err(invalid)?;
        self.replica.propose(Proposal::SetIssuerKeys { url: url.clone(), keys }).await?;
        tracing::info!(url, %by, "issuer keys updated");
        self.issuers()
    }

    async fn list_issuers(&self, _: Request<v1::ListIssuersRequest>) -> RpcResult<v1::Issuers> {
        access::current(&self.replica).await?;
        self.issuers()
    }
}

impl OidcService {
    fn issuer(&self) -> Result<String, Status> {
        self.issuer.clone().ok_or_else(|| {
            Status::failed_precondition(
                "identity tokens are not enabled on this farm: start the coordinators with \
                 `--issuer URL`, then run `stead keys publish`",
            )
        })
    }

    /// Returns the issuer URL and a state that has a signing key. The key is generated on first
    /// use, so farms that do not use OIDC never wait for key generation.
    async fn signer(&self) -> Result<(String, Arc<State>), Status> {
        let (issuer, state) = (self.issuer()?, self.replica.view());
        if state.signing_key(token_time(&state)).is_none() {
            self.add_key(Rotation::First).await?;
        }
        Ok((issuer, self.replica.view()))
    }

    async fn add_key(&self, rotation: Rotation) -> Result<(), Status> {
        let documents = Arc::clone(&self.documents);
        let made = blocking(move || oidc::new_key(documents.sealer())).await?;
        let (public, sealed) = made.map_err(internal)?;
        self.replica.propose(Proposal::AddSigningKey { public, sealed, rotation }).await?;
        Ok(())
    }

    async fn keys(&self) -> RpcResult<v1::Keys> {
        let (issuer, state) = self.signer().await?;
        let now = token_time(&state);
        let (published, signs) = (state.signing_keys(now), state.signing_key(now));
        let documents = oidc::documents(&issuer, &published).map(|(path, json)| {
            v1::keys::Document { path: path.to_owned(), text: format!("{json:#}\n") }
        });
        let keys = published.into_iter().map(|key| v1::keys::Key {
            id: key.public.id.clone(),
            from_ms: key.from.as_ms(),
            signs: signs == Some(key),
        });
        Ok(Response::new(v1::Keys { issuer, keys: keys.collect(), documents: documents.into() }))
    }

    fn issuers(&self) -> RpcResult<v1::Issuers> {
        let state = self.replica.view();
        let wire = |issuer: &Issuer| v1::Issuer {
            url: issuer.url.clone(),
            audience: issuer.audience.clone(),
            claims: issuer.claims.clone().into_iter().collect(),
            client: issuer.client.clone(),
            ttl_ms: issuer.ttl_ms,
            key_ids: issuer.keys.iter().map(|key| key.id.clone()).collect(),
            by: issuer.by.to_string(),
            keys_pinned: issuer.pinned,
            keys_expire_ms: issuer.keys_expire().map(Timestamp::as_ms),
        };
        let issuers = state.issuers().map(|(name, it)| (name.to_owned(), wire(it))).collect();
        Ok(Response::new(v1::Issuers { issuers, pin: self.secured.pin(&state)?.to_string() }))
    }
}

fn issuer_of(
    wire: v1::Issuer,
    jwks: &str,
    pin: SpkiHash,
    by: Principal,
    state: &State,
) -> Result<Issuer, Status> {
    let v1::Issuer { url, audience, claims, client, ttl_ms, keys_pinned, .. } = wire;
    let claims = claims.into_iter().collect();
    check_issuer(&url).and_then(|()| oidc::check_claims(&claims)).map_err(invalid)?;
    if auth::is_reserved(&client) {
        return Err(invalid("the name `local` is reserved"));
    }
    if !(1_000..=GUEST_MS_MAX).contains(&ttl_ms) {
        return Err(invalid(
            "the lifetime of the issuer's certificates must be between 1 second and 15 minutes",
        ));
    }
    let keys = oidc::read_jwks(jwks).map_err(invalid)?;
    let audience = if audience.is_empty() { default_audience(pin) } else { audience };
    // Set `pinned` and `refreshed` only from feature level 14, because older coordinators would
    // drop both fields.
    let refreshes = state.feature_level() >= steading_core::LEVEL_0_3;
    let (pinned, refreshed) =
        (refreshes && keys_pinned, (refreshes && !keys_pinned).then(|| token_time(state)));
    Ok(Issuer { url, audience, claims, keys, client, ttl_ms, by, pinned, refreshed })
}

fn token_denied(why: &str) -> Status {
    Status::permission_denied(format!("cannot issue an identity token for this job: {why}"))
}

fn internal(error: impl std::fmt::Display) -> Status {
    tracing::error!(%error, "cannot sign an identity token");
    Status::internal(error.to_string())
}
