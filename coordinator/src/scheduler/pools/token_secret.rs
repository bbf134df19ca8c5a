//! Keeps a fresh join token in the Kubernetes Secret that agent pods read.
//!
//! Tokens are valid across the farm, so a token written late or by a previous leader still works. A
//! replaced token is not revoked, because a pod may have just read it. If a pod's token expires
//! anyway, the agent exits, and the kubelet restarts it with the new token.

use anyhow::Context as _;
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use serde_json::{Value, json};
use steading_core::{State, Token};
use steading_model::limits::TOKEN_USES_MAX;
use steading_model::{Role, Timestamp};
use steading_proto::tls::JoinToken;
use steading_raft::Replica;

use super::kubernetes::Kubernetes;
use crate::auth::identity::{Credentials, TokenRequest, token_time};

const SECRET: &str = "agent-token";

/// Token lifetime. The token is replaced after `RENEWED_MS`.
const TOKEN_MS: u64 = 7 * RENEWED_MS;
const RENEWED_MS: u64 = 24 * 3_600_000;

#[derive(Default)]
pub(super) struct TokenSecret {
    /// The token that the Secret held at the last check.
    written: Option<String>,
    /// The last token that this leader created. It is reused if writing the Secret fails.
    made: Option<String>,
}

impl TokenSecret {
    /// Whether the token last seen in the Secret needs replacing.
    pub(super) fn is_due(&self, state: &State) -> bool {
        self.written.as_ref().is_some_and(|token| !is_fresh(state, token))
    }

    /// Ensures that the Secret holds a fresh token. `namespace` is the namespace's API path.
    ///
    /// # Errors
    ///
    /// The Secret cannot be read or written, or this replica is not the leader.
    pub(super) async fn refresh(
        &mut self,
        (kubernetes, namespace): (&Kubernetes, &str),
        (credentials, replica): (&Credentials, &Replica),
    ) -> anyhow::Result<()> {
        let path = format!("{namespace}/secrets/{SECRET}");
        self.written = None;
        let secret = kubernetes
            .call("GET", &path, None)
            .await
            .context("cannot read the Secret with the agents' join token")?;
        let secret: Value = serde_json::from_slice(&secret)?;
        let there = secret["data"]["token"].as_str().and_then(|it| STANDARD.decode(it).ok());
        let is_fresh = |token: &String| is_fresh(&replica.view(), token);
        self.written = there.and_then(|it| String::from_utf8(it).ok()).filter(is_fresh);
        if self.written.is_some() {
            return Ok(());
        }
        if !self.made.as_ref().is_some_and(is_fresh) {
            let wanted = TokenRequest {
                role: Role::Agent,
                pool: String::new(),
                name: String::new(),
                uses: TOKEN_USES_MAX,
                ttl_ms: TOKEN_MS,
                by: "coordinator:pools".parse()?,
            };
            let made = credentials.make_token(replica, wanted).await;
            self.made = Some(made.context("cannot create a join token for agents")?.to_string());
        }
        let patch = json!({"stringData": {"token": self.made}});
        kubernetes
            .call("PATCH", &path, Some(&patch))
            .await
            .context("cannot update the Secret with the agents' join token")?;
        self.written.clone_from(&self.made);
        Ok(())
    }
}

fn is_fresh(state: &State, token: &str) -> bool {
    let row = token.parse::<JoinToken>().ok().and_then(|token| state.token(&token.id));
    row.is_some_and(|row| lasts(row, token_time(state)))
}

fn lasts(token: &Token, now: Timestamp) -> bool {
    token.definition.role == Role::Agent
        && token.uses_left() > TOKEN_USES_MAX / 2
        && token.expires.since_ms(now) > TOKEN_MS - RENEWED_MS
}

#[cfg(test)]
mod tests {
    use steading_core::NewToken;

    use super::*;

    #[test]
    fn a_token_is_replaced_after_a_day_or_half_of_its_uses() {
        for (hours, used, want) in [(0, 0, true), (23, 249, true), (24, 0, false), (0, 250, false)]
        {
            let definition = NewToken {
                id: "t".into(),
                secret: [0; 32],
                role: Role::Agent,
                pool: String::new(),
                name: String::new(),
                uses: TOKEN_USES_MAX,
                ttl_ms: TOKEN_MS,
                by: "me".parse().unwrap(),
            };
            let redeemed = (0..used).map(|key: u8| ([key; 32], String::new())).collect();
            let (created, expires) = (Timestamp::default(), Timestamp::from_ms(TOKEN_MS));
            let token = Token { definition, created, expires, redeemed };
            assert_eq!(
                lasts(&token, Timestamp::from_ms(hours * 3_600_000)),
                want,
                "{hours} {used}"
            );
        }
    }
}
