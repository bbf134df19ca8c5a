//! Paths as `@actions/glob` reads them: names that are patterns.

use std::path::{Component, Path};

/// What has a meaning in a pattern.
const SPECIAL: [char; 8] = ['*', '?', '[', ']', '{', '}', '!', '\\'];

/// Refuses what GitHub's client refuses: a way up, or a step that is none behind the first.
///
/// # Errors
///
/// What to write instead.
pub(crate) fn check(path: &str) -> Result<(), String> {
    let mut parts = path.split('/').enumerate();
    match parts.any(|(at, part)| part == ".." || part == "." && at > 0) {
        true => Err(format!(
            "invalid path `{path}`: GitHub Actions does not allow `.` or `..` segments here; use \
             an absolute path"
        )),
        false => Ok(()),
    }
}

/// The names of an absolute path as patterns, `.` and `..` gone by the words alone.
pub(crate) fn parts_of(path: &str, workspace: &Path, home: Option<&Path>) -> Vec<String> {
    let tilde = path.strip_prefix('~').filter(|rest| rest.is_empty() || rest.starts_with('/'));
    let (from, rest) = match (tilde, home) {
        (Some(rest), Some(home)) => (home, rest),
        _ if path.starts_with('/') => (Path::new("/"), path),
        _ => (workspace, path),
    };
    let names = from.components().filter_map(|part| match part {
        Component::Normal(name) => Some(escaped(&name.to_string_lossy())),
        _ => None,
    });
    let mut parts: Vec<String> = names.collect();
    for part in rest.split('/').filter(|part| !part.is_empty() && *part != ".") {
        match part {
            ".." => drop(parts.pop()),
            part => parts.push(pattern_of(part)),
        }
    }
    parts
}

/// Braces and what is not closed stand for themselves.
pub(crate) fn pattern_of(name: &str) -> String {
    let mut out = String::with_capacity(name.len());
    for (at, c) in name.char_indices() {
        if matches!(c, '{' | '}') || c == '[' && !name[at..].contains(']') {
            out.push('\\');
        }
        out.push(c);
    }
    out
}

pub(crate) fn escaped(name: &str) -> String {
    let mut out = String::with_capacity(name.len());
    for c in name.chars() {
        if SPECIAL.contains(&c) {
            out.push('\\');
        }
        out.push(c);
    }
    out
}

/// The one name that a pattern matches, if it is one.
pub(crate) fn literal(pattern: &str) -> Option<String> {
    let mut name = String::with_capacity(pattern.len());
    let mut chars = pattern.chars();
    while let Some(c) = chars.next() {
        match c {
            '*' | '?' => return None,
            '[' => {
                // A set of one.
                name.push(chars.next().filter(|c| *c != '!' && *c != '^')?);
                chars.next().filter(|c| *c == ']')?;
            }
            '\\' => name.push(chars.next()?),
            c => name.push(c),
        }
    }
    Some(name)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_way_up_is_refused_as_on_github() {
        for path in ["../x", "a/./b", "a/b/../c", "a/b/.", "../../x"] {
            assert!(check(path).unwrap_err().contains(path), "{path}");
        }
        for path in ["./a", "a//b", "/etc/x", "~/x", "a..b/.c", "."] {
            check(path).unwrap();
        }
    }
}
