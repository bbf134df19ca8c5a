//! Glob patterns for the branch, tag and path filters of `on:`.

/// Maximum pattern length in characters, enforced by the workflow parser. Matching time grows with
/// the length, and no real branch name is this long.
pub(crate) const PATTERN_CHARS_MAX: usize = 1_000;

/// A filter pattern in GitHub's syntax:
///
/// - `*` matches any characters except `/`.
/// - `**` matches any characters.
/// - `?` makes the preceding character optional, and `+` repeats it.
/// - `[a-z0-9]` matches one character from the class.
/// - `\` escapes the next character.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Pattern {
    /// True if the pattern starts with `!`, which excludes the names that it matches.
    pub(crate) excludes: bool,
    parts: Vec<Part>,
    /// The longest literal substring that every match contains. Checking for this substring rejects
    /// most paths of a push cheaply.
    required_literal: String,
}

#[derive(Clone, Debug, PartialEq, Eq)]
enum Part {
    One(One, Repetition),
    /// `*`: any characters except `/`.
    Segment,
    /// `**`: any characters.
    Anything,
    /// `**/`: zero or more directories.
    Directories,
}

#[derive(Clone, Debug, PartialEq, Eq)]
enum One {
    Char(char),
    Of(Vec<(char, char)>),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Repetition {
    Once,
    AtMostOnce,
    OnceOrMore,
}

impl One {
    fn is(&self, c: char) -> bool {
        match self {
            Self::Char(own) => *own == c,
            Self::Of(ranges) => ranges.iter().any(|(first, last)| (*first..=*last).contains(&c)),
        }
    }
}

impl Pattern {
    /// Parses a pattern. Parsing cannot fail: an unclosed `[` is a literal character.
    pub(crate) fn new(text: &str) -> Self {
        let (excludes, text) = match text.strip_prefix('!') {
            Some(rest) => (true, rest),
            None => (false, text),
        };
        let chars: Vec<char> = text.chars().take(PATTERN_CHARS_MAX).collect();
        let mut parts = Vec::new();
        let mut at = 0;
        while let Some(&c) = chars.get(at) {
            at += 1;
            let part = match c {
                '*' if chars[at..].starts_with(&['*', '/']) => {
                    at += 2;
                    Part::Directories
                }
                '*' if chars.get(at) == Some(&'*') => {
                    at += 1;
                    Part::Anything
                }
                '*' => Part::Segment,
                '?' | '+' => match parts.last_mut() {
                    Some(Part::One(_, times @ Repetition::Once)) => {
                        *times =
                            if c == '?' { Repetition::AtMostOnce } else { Repetition::OnceOrMore };
                        continue;
                    }
                    _ => Part::One(One::Char(c), Repetition::Once),
                },
                '[' => match class(&chars[at..]) {
                    Some((ranges, length)) => {
                        at += length;
                        Part::One(One::Of(ranges), Repetition::Once)
                    }
                    None => Part::One(One::Char(c), Repetition::Once),
                },
                '\\' if at < chars.len() => {
                    at += 1;
                    Part::One(One::Char(chars[at - 1]), Repetition::Once)
                }
                _ => Part::One(One::Char(c), Repetition::Once),
            };
            parts.push(part);
        }
        let texts = parts.split(|part| part.plain().is_none());
        let longest = texts.max_by_key(|text| text.len()).unwrap_or_default();
        Self { excludes, required_literal: longest.iter().filter_map(Part::plain).collect(), parts }
    }

    /// Whether the pattern matches all of `name`. Takes O(name length × pattern length) time.
    pub(crate) fn is_match(&self, name: &str) -> bool {
        if !name.contains(&self.required_literal) {
            return false;
        }
        let name: Vec<char> = name.chars().collect();
        // `reached[i]` is true if the parts so far can match the first `i` characters of the name.
        let mut reached = vec![false; name.len() + 1];
        reached[0] = true;
        for part in &self.parts {
            reached = part.advance(&reached, &name);
            if !reached.contains(&true) {
                return false;
            }
        }
        reached[name.len()]
    }
}

impl Part {
    fn plain(&self) -> Option<char> {
        if let Self::One(One::Char(char), Repetition::Once) = self { Some(*char) } else { None }
    }

    fn advance(&self, from: &[bool], name: &[char]) -> Vec<bool> {
        let mut to = vec![false; from.len()];
        let mut before = false;
        for at in 0..from.len() {
            let last = at.checked_sub(1);
            let char = last.map(|last| name[last]);
            let goes_on = last.is_some_and(|last| to[last]);
            let starts = last.is_some_and(|last| from[last]);
            to[at] = match self {
                Self::Segment => from[at] || (goes_on && char != Some('/')),
                Self::Anything => from[at] || goes_on,
                Self::Directories => from[at] || (before && char == Some('/')),
                Self::One(one, times) => {
                    let fits = char.is_some_and(|char| one.is(char));
                    match times {
                        Repetition::Once => starts && fits,
                        Repetition::AtMostOnce => from[at] || (starts && fits),
                        Repetition::OnceOrMore => (starts || goes_on) && fits,
                    }
                }
            };
            before |= from[at];
        }
        to
    }
}

/// Parses a character class up to `]`. Returns its ranges and the number of characters consumed,
/// including the `]`.
fn class(chars: &[char]) -> Option<(Vec<(char, char)>, usize)> {
    let end = chars.iter().position(|c| *c == ']').filter(|end| *end > 0)?;
    let mut ranges = Vec::new();
    let mut rest = &chars[..end];
    while let [first, after @ ..] = rest {
        rest = match after {
            ['-', last, after @ ..] => {
                ranges.push((*first, *last));
                after
            }
            _ => {
                ranges.push((*first, *first));
                after
            }
        };
    }
    Some((ranges, end + 1))
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn patterns_match_like_githubs_filter_cheat_sheet() {
        for (pattern, fits, others) in [
            ("feature/*", "feature/my feature/your", "feature feature/a/b"),
            ("feature/**", "feature/a feature/a/b", "feature features/a"),
            ("main", "main", "main2 a/main Main"),
            ("*", "main a.b", "a/b"),
            ("**", "main a/b", ""),
            ("*feature", "feature my-feature", "a/feature"),
            ("v2*", "v2 v2.0", "v1"),
            ("v[12].[0-9]+.[0-9]+", "v1.10.1 v2.0.0", "v3.0.0 v1..0 v1.0"),
            ("*.jsx?", "page.js page.jsx", "page.jsxx a/page.js"),
            ("**.js", "index.js js/index.js src/js/app.js", "index.jsx"),
            ("docs/**/*.md", "docs/a.md docs/a/b.md docs/a/b/c.md", "a.md docs/a.txt"),
            ("**/docs/**", "docs/a dir/docs/a/b", "docs mydocs/a"),
            ("**/README.md", "README.md js/README.md", "js/NOREADME.md"),
            ("**/*src/**", "a/src/app.js my-src/code/js/app.js", "src2/a"),
            ("**/*-post.md", "my-post.md path/their-post.md", "post.md"),
            ("a\\*b", "a*b", "axb"),
            ("a[b", "a[b", "ab"),
            ("a[]b", "a[]b", "ab"),
            ("+a?", "+ +a", "a"),
            ("äö?", "ä äö", "ö"),
            ("", "", "a"),
        ] {
            let parsed = Pattern::new(pattern);
            for name in fits.split(' ').filter(|name| !name.is_empty() || pattern.is_empty()) {
                assert!(parsed.is_match(name), "`{pattern}` wants `{name}`");
            }
            for name in others.split(' ').filter(|name| !name.is_empty()) {
                assert!(!parsed.is_match(name), "`{pattern}` does not want `{name}`");
            }
        }
    }

    #[test]
    fn a_pathological_pattern_matches_quickly() {
        let pattern = Pattern::new(&"*a".repeat(PATTERN_CHARS_MAX / 2));
        assert!(!pattern.is_match(&format!("{}b", "a".repeat(4_000))));
    }

    proptest! {
        #[test]
        fn a_literal_pattern_matches_itself(name in "[a-z/._-]{0,20}") {
            prop_assert!(Pattern::new(&name).is_match(&name));
            prop_assert!(Pattern::new("**").is_match(&name));
        }

        #[test]
        fn the_literal_prefilter_never_changes_the_result(pattern in "[ab/*?+]{0,5}", name in "[ab/]{0,3}") {
            let pattern = Pattern::new(&pattern);
            prop_assert_eq!(pattern.is_match(&name), Pattern { required_literal: String::new(), ..pattern.clone() }.is_match(&name));
        }

        #[test]
        fn every_text_is_a_pattern(pattern in ".{0,30}", name in ".{0,30}") {
            Pattern::new(&pattern).is_match(&name);
        }
    }
}
