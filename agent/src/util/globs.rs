//! The path patterns of `@actions/glob`, for `hashFiles`, artifacts and `actions/cache`.
//!
//! This module parses the patterns, finds the paths at which a search starts, and translates each
//! pattern for the matcher, `steading_cas::tree::Patterns`. `glob_walk` searches the directories.

use std::collections::HashSet;
use std::path::{Component, Path, PathBuf};

/// Characters with a special meaning in a glob pattern.
const SPECIAL: [char; 8] = ['*', '?', '[', ']', '{', '}', '!', '\\'];

/// One line of a list of patterns.
#[derive(Debug)]
pub(crate) struct Glob {
    /// Set by an odd number of leading `!`.
    pub(crate) excludes: bool,
    /// Set by a trailing slash.
    pub(crate) directories_only: bool,
    /// One pattern per path segment, in the matcher's syntax.
    segments: Vec<String>,
}

/// Parses patterns that may match anywhere. The results are relative to `/`.
///
/// # Errors
///
/// A pattern has a `..` segment, or a `.` segment after the first.
pub(crate) fn parse(
    text: &str,
    workspace: &Path,
    home: Option<&Path>,
) -> Result<Vec<Glob>, String> {
    let parse = |(excludes, path): (bool, &str)| {
        check(path)?;
        let tilde = path.strip_prefix('~').filter(|rest| rest.is_empty() || rest.starts_with('/'));
        let (base, rest) = match (tilde, home) {
            (Some(rest), Some(home)) => (home, rest),
            _ if path.starts_with('/') => (Path::new("/"), path),
            _ => (workspace, path),
        };
        let segments = escaped_segments(base).chain(segments(rest)).collect();
        Ok(Glob { excludes, directories_only: path.ends_with('/'), segments })
    };
    lines(text).map(parse).collect()
}

/// Parses patterns that may match only inside `workspace`, and skips absolute patterns that start
/// elsewhere. The results are relative to `workspace`.
pub(crate) fn parse_in_workspace(text: &str, workspace: &Path) -> Vec<Glob> {
    let parse = |(excludes, path): (bool, &str)| {
        let inside = match Path::new(path).strip_prefix(workspace) {
            Ok(relative) => relative.to_str().unwrap_or_default(),
            Err(_) if path.is_empty() || path.starts_with('/') => return None,
            Err(_) => path,
        };
        let segments = Vec::from_iter(segments(inside));
        Some(match segments.is_empty() {
            // The workspace has no name for a pattern to match, so match its entries.
            true => Glob { excludes, directories_only: false, segments: vec!["*".to_owned()] },
            false => Glob { excludes, directories_only: path.ends_with('/'), segments },
        })
    };
    lines(text).filter_map(parse).collect()
}

/// Returns the paths at which a search starts, in the order of their patterns. None is inside
/// another.
pub(crate) fn search_roots(globs: &[Glob]) -> Vec<PathBuf> {
    let included = globs.iter().filter(|glob| !glob.excludes);
    let prefixes = Vec::from_iter(included.map(Glob::literal_prefix));
    let all: HashSet<&Path> = prefixes.iter().map(PathBuf::as_path).collect();
    let mut seen = HashSet::new();
    let outermost = prefixes.iter().filter(|it| !it.ancestors().skip(1).any(|up| all.contains(up)));
    outermost.filter(|root| seen.insert(*root)).cloned().collect()
}

/// Returns the pattern that matches exactly `path`, without a leading `/`.
pub(crate) fn escape(path: &Path) -> String {
    Vec::from_iter(escaped_segments(path)).join("/")
}

impl Glob {
    /// The matcher's pattern for the paths that the line names. It ignores a trailing slash.
    pub(crate) fn pattern(&self) -> String {
        format!("{}{}", if self.excludes { "!" } else { "" }, self.segments.join("/"))
    }

    /// The matcher's pattern for a caller that selects files. A trailing slash matches only
    /// directories, and therefore selects their contents.
    pub(crate) fn file_pattern(&self) -> String {
        self.pattern() + if self.directories_only { "/*" } else { "" }
    }

    /// Whether the last segment is `**`.
    pub(crate) fn is_recursive(&self) -> bool {
        self.segments.last().is_some_and(|segment| segment == "**")
    }

    /// Returns `DIRECTORY` if the pattern is `DIRECTORY/**` and has no other wildcard.
    pub(crate) fn recursive_directory(&self) -> Option<PathBuf> {
        let (_, directory) = self.segments.split_last().filter(|_| self.is_recursive())?;
        directory.iter().map(|segment| literal(segment)).collect()
    }

    /// The segments before the first wildcard.
    fn literal_prefix(&self) -> PathBuf {
        self.segments.iter().map_while(|segment| literal(segment)).collect()
    }
}

/// Returns whether each line excludes, and its path. Skips blank lines and comments.
fn lines(text: &str) -> impl Iterator<Item = (bool, &str)> {
    let lines = text.lines().map(str::trim);
    lines.filter(|line| !line.is_empty() && !line.starts_with('#')).map(|line| {
        let path = line.trim_start_matches('!');
        ((line.len() - path.len()) % 2 == 1, path.trim())
    })
}

/// Rejects the patterns that `@actions/glob` rejects, with a message that suggests an alternative.
fn check(path: &str) -> Result<(), String> {
    let mut parts = path.split('/').enumerate();
    match parts.any(|(at, part)| part == ".." || part == "." && at > 0) {
        true => Err(format!(
            "invalid path `{path}`: GitHub Actions does not allow `.` or `..` segments here; use \
             an absolute path"
        )),
        false => Ok(()),
    }
}

fn segments(path: &str) -> impl Iterator<Item = String> {
    path.split('/').filter(|part| !part.is_empty() && *part != ".").map(pattern_of)
}

fn escaped_segments(path: &Path) -> impl Iterator<Item = String> {
    path.components().filter_map(|part| match part {
        Component::Normal(name) => Some(escaped(&name.to_string_lossy())),
        _ => None,
    })
}

/// Escapes braces and an unclosed `[`, which `@actions/glob` treats as literals.
fn pattern_of(name: &str) -> String {
    let mut out = String::with_capacity(name.len());
    for (at, c) in name.char_indices() {
        if matches!(c, '{' | '}') || c == '[' && !name[at..].contains(']') {
            out.push('\\');
        }
        out.push(c);
    }
    out
}

fn escaped(name: &str) -> String {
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
fn literal(pattern: &str) -> Option<String> {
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

    #[test]
    fn lines_are_translated_for_the_matcher() {
        let (text, workspace) = ("# c\n\n./a/\n! /w/{b}\n!!~/c\n/etc/d\n.", Path::new("/w"));
        let patterns = |globs: Vec<Glob>| Vec::from_iter(globs.iter().map(Glob::file_pattern));
        assert_eq!(
            patterns(parse(text, workspace, Some(Path::new("/h*"))).unwrap()),
            ["w/a/*", r"!w/\{b\}", r"h\*/c", "etc/d", "w"]
        );
        assert_eq!(patterns(parse_in_workspace(text, workspace)), ["a/*", r"!\{b\}", "~/c", "*"]);
    }

    #[test]
    fn search_roots_keep_their_order_and_are_not_nested() {
        let roots = |text| search_roots(&parse_in_workspace(text, Path::new("/w")));
        assert_eq!(roots("z/x\nb/*.o\n!a\nz/**\nb\nbb"), ["b", "z", "bb"].map(PathBuf::from));
        assert_eq!(roots("a\n*.o"), [PathBuf::new()]);
    }
}
