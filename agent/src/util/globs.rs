//! Parses path patterns with the semantics of `@actions/glob`.

use std::path::{Component, Path};

/// Characters with a special meaning in a glob pattern.
const SPECIAL: [char; 8] = ['*', '?', '[', ']', '{', '}', '!', '\\'];

/// Rejects the patterns that `@actions/glob` rejects: any `..` segment, and a `.` segment after the
/// first.
///
/// # Errors
///
/// A message that suggests an alternative.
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

/// Makes `path` absolute and splits it into one glob pattern per segment. `.` and `..` are resolved
/// lexically.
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

/// Escapes braces and an unclosed `[`, which `@actions/glob` treats as literals.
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

/// Returns the literal name if `pattern` can match only one name.
pub(crate) fn literal(pattern: &str) -> Option<String> {
    let mut name = String::with_capacity(pattern.len());
    let mut chars = pattern.chars();
    while let Some(c) = chars.next() {
        match c {
            '*' | '?' => return None,
            '[' => {
                // A character class with a single member is a literal.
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
    fn relative_segments_are_rejected_as_on_github() {
        for path in ["../x", "a/./b", "a/b/../c", "a/b/.", "../../x"] {
            assert!(check(path).unwrap_err().contains(path), "{path}");
        }
        for path in ["./a", "a//b", "/etc/x", "~/x", "a..b/.c", "."] {
            check(path).unwrap();
        }
    }
}
