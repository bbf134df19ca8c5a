//! gRPC statuses that redirect a client from a follower to the leader, and detection of broken
//! connections.
//!
//! The leader's address is sent as metadata on an `UNAVAILABLE` status. It is only a hint: a client
//! that follows it may be redirected again, and a client without a hint tries its other endpoints.

use tonic::{Code, Status};

/// Metadata key that holds the leader's advertised endpoint.
pub const LEADER: &str = "steading-leader";

/// Metadata key that marks a response from a non-leader, even if no leader is known.
const NOT_LEADER: &str = "steading-not-leader";

/// Builds the status that a non-leader returns. `leader` is the leader's endpoint, if known.
pub fn not_leader(leader: Option<&str>) -> Status {
    let Some(endpoint) = leader else {
        return leaderless("the cluster has no leader at the moment; try again");
    };
    let mut status =
        leaderless(&format!("this coordinator is not the leader; retry at `{endpoint}`"));
    if let Ok(value) = endpoint.parse() {
        status.metadata_mut().insert(LEADER, value);
    }
    status
}

/// Builds the status that a non-leader returns if no leader is known, with `why` as the message.
pub fn leaderless(why: &str) -> Status {
    let mut status = Status::unavailable(why);
    status.metadata_mut().insert(NOT_LEADER, tonic::metadata::MetadataValue::from_static("1"));
    status
}

/// Whether the status came from a replica that is not the leader.
pub fn is_not_leader(status: &Status) -> bool {
    status.code() == Code::Unavailable && status.metadata().contains_key(NOT_LEADER)
}

/// Whether tonic generated the status for a failed or broken connection, rather than receiving it
/// from a server.
pub fn is_transport_error(status: &Status) -> bool {
    std::error::Error::source(status).is_some() || status.message().contains("h2 protocol")
}

/// The leader's endpoint from a [`not_leader`] status.
pub fn leader_of(status: &Status) -> Option<&str> {
    match status.code() {
        Code::Unavailable => status.metadata().get(LEADER)?.to_str().ok(),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_refusal_names_the_leader_where_one_is_known() {
        let refused = not_leader(Some("https://10.0.0.7:7000"));
        assert_eq!(leader_of(&refused), Some("https://10.0.0.7:7000"));
        assert_eq!(refused.code(), Code::Unavailable);
        assert_eq!(leader_of(&not_leader(None)), None);
        assert!(is_not_leader(&not_leader(None)) && !is_not_leader(&Status::unavailable("busy")));
        // An endpoint that is invalid as metadata appears only in the message.
        let odd = not_leader(Some("https://\n"));
        assert_eq!(leader_of(&odd), None);
    }

    #[test]
    fn only_an_unavailable_replica_names_a_leader() {
        let mut other = Status::internal("broken");
        other.metadata_mut().insert(LEADER, "https://10.0.0.7:7000".parse().unwrap());
        assert_eq!(leader_of(&other), None);
    }
}
