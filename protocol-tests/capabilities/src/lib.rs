//! Decides whether a test may be skipped because the machine lacks a capability.
//!
//! A capability is a tool, such as `gitea`, or a property of the machine, such as `root`. On a
//! developer's machine any capability may be missing. CI sets `STEADING_MAY_SKIP` to the few that it
//! does without, and every other skip fails the test. A new capability is therefore required by
//! default, and a broken installation cannot reduce what CI tests.

use std::fmt::Display;
use std::io::Write as _;
use std::path::PathBuf;

/// The comma-separated capabilities that may be missing. If it is not set, all of them may.
const MAY_SKIP: &str = "STEADING_MAY_SKIP";

/// Reports that the calling test skips all or some of its checks.
///
/// # Panics
///
/// If the capability is required.
#[track_caller]
pub fn skip(capability: &str, why: impl Display) {
    let allowed = std::env::var(MAY_SKIP).ok();
    assert!(may_skip(allowed.as_deref(), capability), "`{capability}` is required: {why}");
    let thread = std::thread::current();
    let line = format!("skipped {} (no {capability}): {why}\n", thread.name().unwrap_or("a test"));
    // Unlike `eprint!`, this is not captured, so the line also appears if the test passes.
    let _ = std::io::stderr().write_all(line.as_bytes());
}

/// The path in an environment variable. If the variable is not set, reports a [`skip`].
#[track_caller]
pub fn tool(variable: &str, capability: &str) -> Option<PathBuf> {
    let path = std::env::var_os(variable).map(PathBuf::from);
    if path.is_none() {
        skip(capability, format_args!("{variable} is not set"));
    }
    path
}

fn may_skip(allowed: Option<&str>, capability: &str) -> bool {
    allowed.is_none_or(|allowed| allowed.split(',').any(|name| name == capability))
}

#[cfg(test)]
mod tests {
    use super::may_skip;

    #[test]
    fn a_list_allows_only_the_capabilities_that_it_names() {
        assert!(may_skip(None, "gitea"));
        assert!(may_skip(Some("root,gitea"), "gitea"));
        assert!(!may_skip(Some("root,gitea-runner"), "gitea"));
        assert!(!may_skip(Some(""), "gitea"));
    }
}
