//! Obtains the agent's client certificate with a join token, and renews it automatically.

use std::path::Path;
use std::sync::Arc;

use anyhow::{Context as _, bail};
use steading_proto::tls::{self, Identity, IdentityFiles, JoinToken};

use crate::cluster::Cluster;

/// Loads the agent's certificate from `dir`, or obtains one with the join token `token`. Returns
/// `None` if no endpoint uses TLS.
///
/// The token is needed only in these cases:
///
/// - The agent starts for the first time.
/// - The agent has been offline for a month.
/// - The token belongs to a different farm than the certificate, for example because the farm was
///   restored from a backup.
///
/// # Errors
///
/// There is neither a certificate nor a token, the token is rejected, or the certificate belongs to
/// another agent.
pub async fn identity(
    (dir, data_dir): (&Path, &Path),
    name: &str,
    endpoints: &[String],
    token: Option<&str>,
) -> anyhow::Result<Option<Arc<Identity>>> {
    let mut secure: Vec<String> = endpoints.iter().filter(|one| is_secure(one)).cloned().collect();
    if secure.is_empty() {
        return Ok(None);
    }
    let known = match IdentityFiles::exist(dir) {
        true => Some(Identity::load(dir).context("cannot read the agent's certificate")?),
        false => None,
    };
    if let Some(over) = known.as_ref().filter(|it| tls::has_expired(it)) {
        // Also try the saved endpoints. The configured coordinators may have been replaced while
        // the agent was offline.
        let all = Cluster::new(
            endpoints.to_vec(),
            crate::cluster::connect::dial(Some(Arc::clone(over)), true),
        )?;
        drop(all.persist_endpoints(data_dir, over.current().certified.id.cluster()));
        secure = all.known_endpoints().into_iter().filter(|one| is_secure(one)).collect();
    }
    let token = token.map(str::parse::<JoinToken>).transpose().context("invalid join token")?;
    let join = async |token: &JoinToken| {
        let joined = tls::join_as_agent(&secure, token, name, dir).await;
        Ok::<_, tls::EnrollError>(joined?.identity)
    };
    let (known, over) = match known {
        Some(known) if tls::has_expired(&known) => (None, Some(known)),
        known => (known, None),
    };
    let identity = match (known, token) {
        (Some(identity), Some(token)) if !IdentityFiles::read(dir)?.trusts_key(token.pin) => {
            match join(&token).await {
                Ok(joined) => joined,
                // Keep the current certificate. The token may be left over from the agent's first
                // start, and its issuing coordinator may have been removed since.
                Err(error) => {
                    tracing::warn!(
                        %error,
                        "cannot join with the token; keeping the current certificate"
                    );
                    identity
                }
            }
        }
        (Some(identity), _) => identity,
        // If joining fails, try to renew the expired certificate. The token is usually left over
        // from the agent's first start and may no longer be valid.
        (None, Some(token)) => match (join(&token).await, over) {
            (Ok(joined), _) => joined,
            (Err(refused), None) => return Err(refused).context("cannot join the farm"),
            (Err(refused), Some(over)) => {
                let back = renew_expired(over, &secure).await;
                // Put the certificate error last, because users read the last line and that error
                // names the fix.
                back.map_err(|error| match error.is_expired() {
                    true => not_renewed(&error).context(format!("cannot join the farm: {refused}")),
                    false => {
                        tracing::warn!(%error, "cannot renew the expired certificate");
                        anyhow::Error::from(refused).context("cannot join the farm")
                    }
                })?
            }
        },
        (None, None) => match over {
            Some(over) => {
                renew_expired(over, &secure).await.map_err(|error| not_renewed(&error))?
            }
            None => {
                return Err(needs_token_error(&format!(
                    "no certificate found in `{}`",
                    dir.display()
                )));
            }
        },
    };
    let id = identity.current().certified.id.clone();
    if id.role() != steading_model::Role::Agent {
        let dir = dir.display();
        bail!(
            "the certificate in `{dir}` belongs to `{id}`, which is not an agent; give the agent \
             its own `--data-dir`"
        );
    }
    if id.id() != name {
        bail!(
            "the certificate in `{}` belongs to `{id}`, not to agent `{name}`; pass the matching \
             `--name`, or remove that directory and join with a new token",
            dir.display()
        );
    }
    Ok(Some(identity))
}

/// The farm has denied or removed this agent. Restarting the agent does not help.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
pub struct AgentRejected(pub(crate) String);

fn not_renewed(error: &tls::EnrollError) -> anyhow::Error {
    match error.is_expired() {
        // The coordinator's message already specifies which kind of token is required.
        true => anyhow::anyhow!("{error} (pass `--join TOKEN`)"),
        false => needs_token_error(&format!(
            "the certificate has expired and could not be renewed: {error}"
        )),
    }
}

fn needs_token_error(why: &str) -> anyhow::Error {
    anyhow::anyhow!(
        "{why}; ask an admin for a join token (`stead token create --role agent`) and start the \
         agent with `--join TOKEN`"
    )
}

/// Renews an expired certificate. If no coordinator is available, returns the expired identity so
/// that renewal can be retried later.
async fn renew_expired(
    over: Arc<Identity>,
    endpoints: &[String],
) -> Result<Arc<Identity>, tls::EnrollError> {
    match tls::renew(&over, endpoints).await {
        Err(tls::EnrollError::Refused(status)) if status.code() == tonic::Code::Unavailable => {
            tracing::warn!(
                why = status.message(),
                "the certificate has expired and no coordinator is available to renew it; will \
                 retry"
            );
            Ok(over)
        }
        renewed => renewed.map(|()| over),
    }
}

/// Renews the certificate whenever renewal is due. The future never completes.
pub async fn renew_identity_forever(identity: Option<Arc<Identity>>, cluster: Cluster) {
    match identity {
        Some(identity) => {
            tls::keep_renewed(identity, || {
                cluster.known_endpoints().into_iter().filter(|one| is_secure(one)).collect()
            })
            .await;
        }
        None => std::future::pending().await,
    }
}

fn is_secure(endpoint: &str) -> bool {
    endpoint.starts_with("https://")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn renewal_error_suggests_the_fix_exactly_once() {
        let expired = tls::expired_status(steading_model::Role::Agent, "a");
        for why in [expired, tonic::Status::permission_denied("it was denied")] {
            let said = not_renewed(&tls::EnrollError::Refused(why)).to_string();
            for once in ["has expired", "stead token create", "--join TOKEN"] {
                assert_eq!(said.matches(once).count(), 1, "{said}");
            }
        }
    }
}
