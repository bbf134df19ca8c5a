//! Creates join tokens, and revokes them when they expire.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use steading_base::now_ms;
use steading_core::{NewToken, Proposal, State};
use steading_model::{Principal, Role, Timestamp};
use steading_proto::tls::JoinToken;
use steading_raft::Replica;
use tonic::Status;

use super::Credentials;
use super::join_service::{hash, internal};

/// Number of random bytes in a token ID.
const ID_BYTES: usize = 6;

/// Extra time before the leader revokes an expired token. With a correct clock, the state machine
/// expires the token first, and a late caller gets a specific "expired" error.
const GRACE: Duration = Duration::from_secs(5);

/// The parameters of a new join token.
#[derive(Debug)]
pub(crate) struct TokenRequest {
    pub(crate) role: Role,
    pub(crate) pool: String,
    pub(crate) name: String,
    pub(crate) uses: u32,
    pub(crate) ttl_ms: u64,
    /// The principal that creates the token.
    pub(crate) by: Principal,
}

impl Credentials {
    /// Creates a join token and commits it to the state.
    ///
    /// # Errors
    ///
    /// This replica is not the leader, or the farm has too many tokens.
    pub(crate) async fn make_token(
        &self,
        replica: &Replica,
        wanted: TokenRequest,
    ) -> Result<JoinToken, Status> {
        replica.read_barrier().await?;
        let pin = self.pin(&replica.view()).map_err(internal)?;
        let token = JoinToken {
            id: random::<ID_BYTES>()?,
            secret: random::<{ JoinToken::SECRET_BYTES }>()?,
            pin,
        };
        let TokenRequest { role, pool, name, uses, ttl_ms, by } = wanted;
        tracing::info!(token = token.id, %role, %by, "join token created");
        let (id, secret) = (token.id.clone(), hash(token.secret.as_bytes()));
        let new = NewToken { id, secret, role, pool, name, uses, ttl_ms, by };
        replica.propose(Proposal::CreateToken { token: new }).await?;
        Ok(token)
    }
}

/// Returns the time that the state machine would use to check a token's expiry now: the later of
/// the wall clock and the state's clock. The state's clock lags on an idle farm, and is ahead if an
/// earlier leader's clock was too fast.
pub(crate) fn token_time(state: &State) -> Timestamp {
    state.now().max(Timestamp::from_ms(now_ms()))
}

/// Token deadlines on the leader's monotonic clock.
///
/// If an earlier leader's clock was ahead, the state's clock stands still until real time catches
/// up, and the state machine expires no tokens. This leader therefore measures each token's
/// remaining lifetime itself, starting when it first sees the token.
#[derive(Debug, Default)]
pub(super) struct TokenDeadlines(BTreeMap<String, Instant>);

impl TokenDeadlines {
    /// Revokes the tokens whose deadline has passed. A failed revocation is retried on the next
    /// call.
    pub(super) async fn revoke_expired(&mut self, replica: &Replica) {
        if !replica.raft_status().borrow().leads {
            return self.0.clear();
        }
        let state = replica.view();
        for id in self.expired(&state, token_time(&state), Instant::now()) {
            tracing::info!(
                token = id,
                "revoking a join token that expired by the leader's clock; the time in the Raft \
                 log is ahead"
            );
            if replica.propose(Proposal::RevokeToken { id }).await.is_err() {
                return;
            }
        }
    }

    /// Returns the IDs of the tokens that are past their monotonic deadline, but that the state
    /// machine still considers valid. `log` is the state's current time.
    fn expired(&mut self, state: &State, log: Timestamp, now: Instant) -> Vec<String> {
        let live = state.tokens().filter(|token| token.expires > log).map(|token| {
            let left = Duration::from_millis(token.expires.since_ms(log));
            let id = &token.definition.id;
            (id.clone(), self.0.get(id).copied().unwrap_or(now + left + GRACE))
        });
        self.0 = live.collect();
        self.0.iter().filter(|(_, ends)| **ends <= now).map(|(id, _)| id.clone()).collect()
    }
}

fn random<const N: usize>() -> Result<String, Status> {
    steading_base::random_bytes::<N>().map(hex::encode).map_err(internal)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn token_expires_even_if_state_clock_stands_still() {
        let (mut state, made, began) = (State::default(), Timestamp::from_ms(1), Instant::now());
        let token = NewToken {
            id: "t".to_owned(),
            secret: [0; 32],
            role: Role::Agent,
            pool: String::new(),
            name: String::new(),
            uses: 1,
            ttl_ms: 60_000,
            by: Principal::farm(),
        };
        state.apply(made, Proposal::CreateToken { token }).unwrap();
        let (mut still, mut going) = (TokenDeadlines::default(), TokenDeadlines::default());
        for (seconds, over) in [(0, 0), (59, 0), (66, 1)] {
            let now = began + Duration::from_secs(seconds);
            assert_eq!(still.expired(&state, made, now).len(), over, "after {seconds} s");
            assert!(going.expired(&state, made.plus_ms(seconds * 1000), now).is_empty());
        }
    }
}
