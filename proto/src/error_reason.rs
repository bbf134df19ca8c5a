//! Machine-readable reasons on gRPC errors.
//!
//! A status code alone does not always tell a client what to do next. In those cases, the status
//! also carries a [`Reason`] in its metadata, so that no client depends on the wording of a
//! message.

use tonic::metadata::MetadataValue;
use tonic::{Code, Status};

/// Metadata key that holds the reason.
const KEY: &str = "steading-reason";

/// The reason why a coordinator rejected a call.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Reason {
    /// This coordinator cannot serve the call, but another one can.
    TryAnotherCoordinator,
}

impl Reason {
    /// Creates a status with this reason and a human-readable message.
    pub fn status(self, message: impl Into<String>) -> Status {
        let (code, name) = self.on_the_wire();
        let mut status = Status::new(code, message);
        status.metadata_mut().insert(KEY, MetadataValue::from_static(name));
        status
    }

    /// Whether `status` carries this reason.
    pub fn explains(self, status: &Status) -> bool {
        let (code, name) = self.on_the_wire();
        status.code() == code && status.metadata().get(KEY).is_some_and(|value| value == name)
    }

    const fn on_the_wire(self) -> (Code, &'static str) {
        match self {
            Self::TryAnotherCoordinator => (Code::Unavailable, "try-another-coordinator"),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_reason_does_not_depend_on_the_message() {
        let status = Reason::TryAnotherCoordinator.status("any wording");
        assert!(Reason::TryAnotherCoordinator.explains(&status));
        assert!(!Reason::TryAnotherCoordinator.explains(&Status::unavailable("any wording")));
    }
}
