//! Integration with GitHub, Gitea and Forgejo. `events` starts runs for a repository's pushes and
//! pull requests, and `bridges` supplies self-hosted runners to a forge's own CI system.

pub(crate) mod bridges;
pub(crate) mod events;
