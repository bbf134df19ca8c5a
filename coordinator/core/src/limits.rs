//! Bounds of the replicated tables, small under test, where full tables are part of
//! the story.

use steading_model::limits;

use crate::effect::Rejection;

/// Expired request ids that one remembered request clears away. More than one, so that
/// the table shrinks faster than it grows.
pub(crate) const REQUESTS_FORGOTTEN_MAX: usize = if cfg!(test) { 2 } else { 64 };

pub(crate) const REQUEST_IDS_MAX: usize = if cfg!(test) { 16 } else { limits::REQUEST_IDS_MAX };

/// Jobs, earlier attempts and artifacts beyond which no run begins: what goes on needs room.
pub(crate) const ROWS_ADMITTED_MAX: usize = JOBS_MAX / 10 * 9;

/// And beyond which ended runs give way, so that nobody is refused for their sake.
pub(crate) const ROWS_KEPT_MAX: usize = JOBS_MAX / 4 * 3;

/// The same for runs that have just ended: somebody may still wait to hear how.
pub(crate) const ROWS_NEW_MAX: usize = JOBS_MAX / 20 * 17;
pub(crate) const RUN_NEW_MS: u64 = 60_000;

/// Of these, how many one proposal forgets, and with the last run its jobs: the replica does
/// nothing else meanwhile, for some 3 microseconds each.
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

/// Rows of one month that say who held slots for how long.
pub(crate) const USAGE_PER_MONTH_MAX: usize = if cfg!(test) { 5 } else { 10_000 };

pub(crate) const PROJECTS_MAX: usize = if cfg!(test) { 12 } else { 10_000 };

pub(crate) const GRANTS_MAX: usize = if cfg!(test) { 8 } else { 20_000 };

pub(crate) const GRANTS_PER_PROJECT_MAX: usize = if cfg!(test) { 3 } else { 1_000 };

/// Secrets of a project, and as many variables: GitHub's limit.
pub(crate) const VALUES_PER_PROJECT_MAX: usize = if cfg!(test) { 3 } else { 100 };

/// Secrets and variables of all projects, bytes.
pub(crate) const VALUES_BYTES_MAX: usize = 128 << 20;

/// What a job deploys, encoded, bytes.
pub(crate) const DEPLOY_BYTES_MAX: usize = 4 << 10;

/// Whether something is within its bound.
pub(crate) fn at_most(what: &'static str, given: usize, max: usize) -> Result<(), Rejection> {
    if given <= max {
        return Ok(());
    }
    Err(Rejection::Limit { what, given: given as u64, max: max as u64 })
}

/// Whether there is room for one more of what is nobody's own.
pub(crate) fn one_more(what: &'static str, there: usize, max: usize) -> Result<(), Rejection> {
    if there < max { Ok(()) } else { Err(Rejection::Full { what, max: max as u64 }) }
}

/// The same of what stays until somebody removes it: to ask again is of no use.
pub(crate) fn one_more_kept(what: &'static str, there: usize, max: usize) -> Result<(), Rejection> {
    one_more(what, there, max).map_err(|_| Rejection::Crowded { what, max: max as u64 })
}

/// Agents whose results are not believed.
pub(crate) const QUARANTINES_MAX: usize = 1_000;
