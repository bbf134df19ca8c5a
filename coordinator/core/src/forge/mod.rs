//! Integration with forges: connected repositories, events, commit statuses, runner bridges and
//! outgoing webhooks.

pub(crate) mod bridge_rows;
mod bridges;
mod events;
mod outgoing_webhooks;
pub(crate) mod rows;
