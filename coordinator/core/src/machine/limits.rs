//! Size limits of the replicated tables. Most limits are much smaller in unit tests, so that
//! scenarios can fill the tables.

use steading_model::limits;

use crate::machine::effect::Rejection;

/// Maximum number of expired request IDs that are removed each time a new ID is stored. It exceeds
/// one so that the table can shrink faster than it grows.
pub(crate) const REQUESTS_FORGOTTEN_MAX: usize = if cfg!(test) { 2 } else { 64 };

pub(crate) const REQUEST_IDS_MAX: usize = if cfg!(test) { 16 } else { limits::REQUEST_IDS_MAX };

/// No new run is admitted beyond this number of job, attempt and artifact rows. The remaining
/// capacity is for runs in progress.
pub(crate) const ROWS_ADMITTED_MAX: usize = JOBS_MAX / 10 * 9;

/// Finished runs are removed beyond this number of job, attempt and artifact rows, so that they
/// never cause a new run to be rejected.
pub(crate) const ROWS_KEPT_MAX: usize = JOBS_MAX / 4 * 3;

/// Like `ROWS_KEPT_MAX`, but for runs that have just finished. The limit is higher because a client
/// may still be waiting for the result.
pub(crate) const ROWS_NEW_MAX: usize = JOBS_MAX / 20 * 17;
pub(crate) const RUN_NEW_MS: u64 = 60_000;

/// A proposal that deletes runs stops after this many job, attempt and artifact rows. The last
/// run's jobs may exceed the limit. Deleting one row blocks the replica for about 3 microseconds.
pub(crate) const ROWS_PER_RETIREMENT_MAX: usize = if cfg!(test) { 5 } else { 10_000 };

pub(crate) const JOBS_MAX: usize = if cfg!(test) { 120 } else { limits::JOBS_MAX };

pub(crate) const AUTHORITIES_MAX: usize = if cfg!(test) { 4 } else { limits::AUTHORITIES_MAX };

pub(crate) const TOKENS_MAX: usize = if cfg!(test) { 3 } else { limits::TOKENS_MAX };

pub(crate) const DENIED_MAX: usize = if cfg!(test) { 3 } else { limits::DENIED_MAX };

pub(crate) const MEMBERS_MAX: usize = if cfg!(test) { 3 } else { limits::MEMBERS_MAX };

pub(crate) const REPLICAS_MAX: usize = if cfg!(test) { 4 } else { limits::REPLICAS_MAX };

pub(crate) const AGENTS_MAX: usize = if cfg!(test) { 4 } else { limits::AGENTS_MAX };

pub(crate) const CLAIM_WAITERS_MAX: usize = if cfg!(test) { 3 } else { limits::CLAIM_WAITERS_MAX };

pub(crate) const ARTIFACTS_PER_RUN_MAX: usize =
    if cfg!(test) { 3 } else { limits::ARTIFACTS_PER_RUN_MAX };

pub(crate) const GROUP_PENDING_MAX: usize = if cfg!(test) { 3 } else { limits::GROUP_PENDING_MAX };

pub(crate) const ATTEMPTS_KEPT_MAX: u64 = if cfg!(test) { 3 } else { limits::ATTEMPTS_KEPT_MAX };

pub(crate) const JOBS_PER_RUN_MAX: usize = if cfg!(test) { 24 } else { limits::JOBS_PER_RUN_MAX };

/// Maximum number of slot usage rows per month.
pub(crate) const USAGE_PER_MONTH_MAX: usize = if cfg!(test) { 5 } else { 10_000 };

pub(crate) const PROJECTS_MAX: usize = if cfg!(test) { 12 } else { 10_000 };

pub(crate) const GRANTS_MAX: usize = if cfg!(test) { 8 } else { 20_000 };

pub(crate) const GRANTS_PER_PROJECT_MAX: usize = if cfg!(test) { 3 } else { 1_000 };

/// Maximum number of secrets per project, and also of variables. This matches GitHub's limit.
pub(crate) const VALUES_PER_PROJECT_MAX: usize = if cfg!(test) { 3 } else { 100 };

/// Maximum total size of the secrets and variables of all projects, in bytes.
pub(crate) const VALUES_BYTES_MAX: usize = 128 << 20;

/// Maximum encoded size of a job's deployment settings, in bytes.
pub(crate) const DEPLOY_BYTES_MAX: usize = 4 << 10;

/// Rejects a value that exceeds `max`.
pub(crate) fn at_most(what: &'static str, given: usize, max: usize) -> Result<(), Rejection> {
    if given <= max {
        return Ok(());
    }
    Err(Rejection::Limit { what, given: given as u64, max: max as u64 })
}

/// Rejects the addition of an entry to a farm-wide table that already has `max` entries.
pub(crate) fn check_capacity(
    what: &'static str,
    count: usize,
    max: usize,
) -> Result<(), Rejection> {
    if count < max { Ok(()) } else { Err(Rejection::Full { what, max: max as u64 }) }
}

/// Like `check_capacity`, for entries that stay until a user removes them. The rejection indicates
/// that retrying will not help.
pub(crate) fn check_permanent_capacity(
    what: &'static str,
    count: usize,
    max: usize,
) -> Result<(), Rejection> {
    check_capacity(what, count, max)
        .map_err(|_| Rejection::FullUntilRemoval { what, max: max as u64 })
}

/// Maximum number of quarantined agents.
pub(crate) const QUARANTINES_MAX: usize = 1_000;
