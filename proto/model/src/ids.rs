//! Typed IDs. Each is a counter in the replicated state, so a larger ID is always newer and no ID
//! is ever reused.

use std::fmt;
use std::num::ParseIntError;
use std::str::FromStr;

use crate::codec::{Decode, DecodeError, Encode, Reader};

/// The reason why a string is not a valid ID. This is always a client error.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ParseIdError {
    #[error("expected `{prefix}-NUMBER`")]
    Prefix { prefix: &'static str },
    #[error("expected `{prefix}-NUMBER`")]
    Number {
        prefix: &'static str,
        #[source]
        source: ParseIntError,
    },
}

macro_rules! ids {
    ($($(#[$doc:meta])* $name:ident = $prefix:literal;)*) => {$(
        $(#[$doc])*
        #[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
        pub struct $name(u64);

        impl $name {
            /// Creates an ID from its counter value. Only decoders and ID allocators should call
            /// this.
            pub const fn from_counter(counter: u64) -> Self {
                Self(counter)
            }

            /// The ID's counter value, for encoders.
            pub const fn counter(self) -> u64 {
                self.0
            }

            /// The next ID in sequence. IDs are allocated by the replicated state machine, so they
            /// need no randomness.
            #[must_use]
            pub const fn next(self) -> Self {
                Self(self.0 + 1)
            }
        }

        impl fmt::Display for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                write!(f, concat!($prefix, "-{}"), self.0)
            }
        }

        impl FromStr for $name {
            type Err = ParseIdError;

            /// Parses `PREFIX-NUMBER`, or just `NUMBER` for convenience on the command line.
            fn from_str(text: &str) -> Result<Self, ParseIdError> {
                let digits = text.strip_prefix(concat!($prefix, "-")).unwrap_or(text);
                if digits.is_empty() || !digits.bytes().all(|byte| byte.is_ascii_digit()) {
                    return Err(ParseIdError::Prefix { prefix: $prefix });
                }
                digits
                    .parse()
                    .map(Self)
                    .map_err(|source| ParseIdError::Number { prefix: $prefix, source })
            }
        }

        impl Encode for $name {
            fn encode(&self, out: &mut Vec<u8>) {
                self.0.encode(out);
            }
        }

        impl Decode for $name {
            fn decode(reader: &mut Reader<'_>) -> Result<Self, DecodeError> {
                u64::decode(reader).map(Self)
            }
        }
    )*};
}

ids! {
    /// Identifies a run, which is one accepted submission of a workflow for one source tree.
    RunId = "run";
    /// Identifies a job. Job IDs are unique across the farm, not only within a run.
    JobId = "job";
    /// Identifies a registered agent. The ID stays the same across restarts.
    AgentId = "agent";
    /// Identifies one start of an agent process. A restarted agent first kills the job processes
    /// left from its previous start, and then registers with a new incarnation.
    Incarnation = "incarnation";
    /// A lease's sequence number, used as a fencing token. A report with any epoch other than the
    /// current one is stale and has no effect.
    Epoch = "epoch";
    /// Identifies a project. A later project that reuses the name gets a different ID.
    ProjectId = "project";
    /// Identifies a member of the coordinators' Raft group. The ID is created together with the
    /// replica's on-disk state.
    ReplicaId = "replica";
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_id_parses_with_or_without_its_prefix() {
        let id = RunId::from_counter(7);
        assert_eq!(id.to_string(), "run-7");
        assert_eq!("run-7".parse(), Ok(id));
        assert_eq!("7".parse(), Ok(id));
        for bad in ["", "run-", "job-7", "run--7", "run-+7", "run-99999999999999999999999"] {
            assert!(bad.parse::<RunId>().is_err(), "{bad:?} is no run id");
        }
    }
}
