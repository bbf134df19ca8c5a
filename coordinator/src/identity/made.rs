//! How join tokens are made.

use steading_base::now_ms;
use steading_core::{NewToken, Proposal, State};
use steading_model::{Principal, Role, Timestamp};
use steading_proto::tls::JoinToken;
use tonic::Status;

use super::Credentials;
use super::join::{hash, internal};
use crate::replica::Replica;

/// Bytes of a token's name, and of its secret.
const ID_BYTES: usize = 6;
const SECRET_BYTES: usize = 24;

/// What a token shall be good for.
#[derive(Debug)]
pub(crate) struct Wanted {
    pub(crate) role: Role,
    pub(crate) pool: String,
    pub(crate) name: String,
    pub(crate) uses: u32,
    pub(crate) ttl_ms: u64,
    /// Who wants it.
    pub(crate) by: Principal,
}

impl Credentials {
    /// Makes one, which the farm knows when this returns.
    ///
    /// # Errors
    ///
    /// This replica does not lead, or there is no room for more.
    pub(crate) async fn make_token(
        &self,
        replica: &Replica,
        wanted: Wanted,
    ) -> Result<JoinToken, Status> {
        replica.read_barrier().await?;
        let pin = self.pin(&replica.view()).map_err(internal)?;
        let token = JoinToken { id: random::<ID_BYTES>()?, secret: random::<SECRET_BYTES>()?, pin };
        let Wanted { role, pool, name, uses, ttl_ms, by } = wanted;
        tracing::info!(token = token.id, %role, %by, "token made");
        let (id, secret) = (token.id.clone(), hash(token.secret.as_bytes()));
        let new = NewToken { id, secret, role, pool, name, uses, ttl_ms, by };
        replica.propose(Proposal::CreateToken { token: new }).await?;
        Ok(token)
    }
}

/// When a token would be redeemed that is shown now. The state's own time stands still on an idle farm,
/// and stays ahead after a clock that was.
pub(crate) fn token_time(state: &State) -> Timestamp {
    state.now().max(Timestamp::from_ms(now_ms()))
}

fn random<const N: usize>() -> Result<String, Status> {
    steading_base::random_bytes::<N>().map(hex::encode).map_err(internal)
}
