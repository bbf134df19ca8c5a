//! Looks up time zones by IANA name. The database is built into the binary, so all coordinators of
//! one version agree.

use jiff::tz::TimeZone;

/// Returns the named time zone, or UTC for an empty name.
///
/// # Errors
///
/// A message for the user if the name is unknown.
pub(crate) fn named(name: &str) -> Result<TimeZone, String> {
    if name.is_empty() {
        return Ok(TimeZone::UTC);
    }
    let known = TimeZone::get(name).ok().filter(|zone| !zone.is_unknown());
    known.ok_or_else(|| format!("unknown time zone `{name}`: expected a name like `Europe/Paris`"))
}
