//! Creates the join tokens with which a trial farm's processes and its user get their certificates.
//!
//! Tokens are created through a coordinator's admin socket, which requires no certificate.
//! Enrollment therefore still works if the farm was stopped for so long that all certificates have
//! expired.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use anyhow::Context as _;
use steading_proto::endpoint::Endpoint;
use steading_proto::tls::{self, Identity, IdentityFiles, JoinToken};
use steading_proto::v1;
use steading_proto::v1::identities_client::IdentitiesClient;
use steading_raft::is_member;

use crate::client::coordinators::Coordinators;

/// Lifetime of a join token. Each token is used immediately, and a retry creates a new token.
const TOKEN_TTL: Duration = Duration::from_secs(300);

/// How long token creation waits for the cluster to have a leader.
const TOKEN_REQUEST_TIMEOUT: Duration = Duration::from_secs(60);

/// The name in the user's certificate.
const USER: &str = "dev";

/// Creates join tokens through the coordinators' admin sockets.
#[derive(Clone, Debug)]
pub struct TokenIssuer {
    sockets: Coordinators,
}

/// How a process joins the farm if it has not joined yet.
#[derive(Clone, Debug)]
pub enum Admission {
    /// The first coordinator, which creates the cluster and needs no token.
    Founder,
    /// An additional coordinator. Its data directory shows whether it has already joined.
    Coordinator {
        data_dir: PathBuf,
    },
    Agent {
        name: String,
        identity: PathBuf,
    },
}

impl TokenIssuer {
    /// Creates an issuer that can use any of the given admin sockets.
    pub fn new(sockets: impl Iterator<Item = PathBuf>) -> Self {
        let sockets = sockets.map(Endpoint::Unix).collect();
        Self { sockets: Coordinators::new(sockets, None) }
    }

    /// Creates a single-use token. If `name` is not empty, the token's holder takes over that name
    /// from any previous owner.
    ///
    /// # Errors
    ///
    /// Fails if no coordinator creates the token.
    async fn token(&self, role: v1::Role, name: &str) -> anyhow::Result<String> {
        let request = v1::CreateTokenRequest {
            role: role.into(),
            pool: String::new(),
            name: name.to_owned(),
            uses: 1,
            ttl_ms: u64::try_from(TOKEN_TTL.as_millis())?,
        };
        let made =
            self.sockets.call(TOKEN_REQUEST_TIMEOUT, &request, IdentitiesClient::create_token);
        let made = made.await.map_err(|status| anyhow::anyhow!("{}", status.message()));
        Ok(made.context("cannot create a join token")?.token)
    }

    /// Creates a join token for a process, or returns `None` if the process has already joined and
    /// has a valid certificate.
    ///
    /// # Errors
    ///
    /// As for [`TokenIssuer::token`].
    pub async fn token_for(&self, admission: &Admission) -> anyhow::Result<Option<String>> {
        match admission {
            Admission::Coordinator { data_dir } if !is_member(data_dir) => {
                self.token(v1::Role::Coordinator, "").await.map(Some)
            }
            Admission::Agent { name, identity }
                if !IdentityFiles::exist(identity) || admission.is_expired() =>
            {
                self.token(v1::Role::Agent, name).await.map(Some)
            }
            Admission::Founder | Admission::Coordinator { .. } | Admission::Agent { .. } => {
                Ok(None)
            }
        }
    }

    /// Gets a new admin certificate for the user. Replaces any certificate in `dir`, which may have
    /// expired or may belong to an earlier farm.
    ///
    /// # Errors
    ///
    /// Fails if no coordinator issues the certificate or the certificate cannot be saved.
    pub async fn admit_user(&self, at: &[String], dir: &Path) -> anyhow::Result<Arc<Identity>> {
        let token: JoinToken = self.token(v1::Role::Admin, USER).await?.parse()?;
        Ok(tls::join(at, &token, USER, dir, Vec::new()).await?.identity)
    }
}

impl Admission {
    /// Whether the process's certificate has expired, so that the process cannot renew it. Always
    /// false for a coordinator, which can renew an expired certificate.
    pub fn is_expired(&self) -> bool {
        match self {
            Self::Founder | Self::Coordinator { .. } => false,
            Self::Agent { identity, .. } => {
                Identity::load(identity).is_ok_and(|identity| tls::has_expired(&identity))
            }
        }
    }
}
