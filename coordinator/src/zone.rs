//! Time zones by their names, of IANA's database as this program has it: all coordinators of a version agree.

use jiff::tz::TimeZone;

/// UTC for no name.
///
/// # Errors
///
/// That there is none of the name, for people.
pub(crate) fn named(name: &str) -> Result<TimeZone, String> {
    if name.is_empty() {
        return Ok(TimeZone::UTC);
    }
    let known = TimeZone::get(name).ok().filter(|zone| !zone.is_unknown());
    known.ok_or_else(|| format!("unknown time zone `{name}`: expected a name like `Europe/Paris`"))
}
