//! Problem matchers: regular expressions that turn compiler and linter messages into annotations.
//!
//! The format and semantics are GitHub's. See "problem-matchers" in the Actions toolkit
//! documentation.

mod scanner;

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;

use fancy_regex::{Captures, Regex, RegexBuilder};
use parking_lot::Mutex;
use serde::Deserialize;
use serde_json::Value;
use steading_workflow::expression::read_json;
use steading_workflow::job::Annotation;

pub(crate) use scanner::ProblemScanner;

/// Maximum number of active matchers per job.
const MATCHERS_MAX: usize = 100;

/// Maximum number of patterns per matcher.
const PATTERNS_MAX: usize = 20;

/// Backtracking limit for one pattern on one line. A matcher that exceeds it on `STRIKES_MAX` lines
/// is removed.
const BACKTRACKS_MAX: usize = 100_000;
const STRIKES_MAX: u32 = 3;

/// Number of leading characters of a line that are matched. Long lines such as compiler commands
/// are common, so they are penalized less: it takes `TRUNCATED_LINES_PER_STRIKE` of them exceeding
/// the backtracking limit to count once towards `STRIKES_MAX`.
const LINE_CHARS_MAX: usize = 2 << 10;
const TRUNCATED_LINES_PER_STRIKE: u32 = 1_000;

/// The problem matchers of a job. A matcher that one step adds also applies to later steps.
#[derive(Clone, Debug, Default)]
pub(crate) struct Matchers(Arc<Mutex<Vec<Matcher>>>);

#[derive(Clone, Debug)]
pub(crate) struct Matcher {
    owner: String,
    severity: Option<String>,
    /// The default `fromPath`, used if no pattern captures one.
    from_path: Option<String>,
    patterns: Vec<Pattern>,
    /// Penalty for exceeding the backtracking limit. A truncated line adds 1, and any other line
    /// adds `TRUNCATED_LINES_PER_STRIKE`.
    strikes: u32,
}

#[derive(Clone, Debug)]
struct Pattern {
    regex: Regex,
    groups: Groups,
}

#[derive(Debug, Deserialize)]
struct Document {
    #[serde(rename = "problemmatcher")]
    matchers: Vec<MatcherDefinition>,
}

#[derive(Debug, Deserialize)]
struct MatcherDefinition {
    owner: String,
    severity: Option<String>,
    #[serde(rename = "frompath")]
    from_path: Option<String>,
    pattern: Vec<PatternDefinition>,
}

#[derive(Debug, Deserialize)]
struct PatternDefinition {
    regexp: String,
    #[serde(flatten)]
    groups: Groups,
}

/// The capture group number of each field of a problem.
#[derive(Clone, Copy, Debug, Default, Deserialize)]
struct Groups {
    file: Option<usize>,
    line: Option<usize>,
    column: Option<usize>,
    severity: Option<usize>,
    code: Option<usize>,
    message: Option<usize>,
    /// The group that captures `fromPath`, a file path. A relative `file` is resolved against that
    /// file's directory.
    #[serde(rename = "frompath")]
    from_path: Option<usize>,
    #[serde(default, rename = "loop")]
    again: bool,
}

#[derive(Clone, Debug, Default)]
struct CapturedFields {
    file: Option<String>,
    line: Option<String>,
    column: Option<String>,
    severity: Option<String>,
    code: Option<String>,
    message: Option<String>,
    from_path: Option<String>,
}

/// Progress of multi-line matchers, keyed by the matcher's `owner`. Each value holds the fields
/// captured so far by each pattern except the last.
type PartialMatches = BTreeMap<String, Vec<Option<CapturedFields>>>;

impl Matchers {
    /// Whether the job has no matchers.
    pub(crate) fn is_empty(&self) -> bool {
        self.0.lock().is_empty()
    }

    /// Adds the matchers from a JSON document, replacing any with the same owner.
    ///
    /// # Errors
    ///
    /// Fails if the document is invalid or the job has too many matchers.
    pub(crate) fn add(&self, text: &str) -> Result<(), String> {
        for written in Document::read(text)?.matchers.into_iter().rev() {
            let matcher = Matcher::new(written)?;
            let mut all = self.0.lock();
            all.retain(|known| !known.owner.eq_ignore_ascii_case(&matcher.owner));
            if all.len() >= MATCHERS_MAX {
                return Err(format!("a job can have at most {MATCHERS_MAX} problem matchers"));
            }
            // Matchers from the newest file are tried first, in file order.
            all.insert(0, matcher);
        }
        Ok(())
    }

    pub(crate) fn remove(&self, owner: &str) {
        self.0.lock().retain(|known| !known.owner.eq_ignore_ascii_case(owner));
    }

    /// Removes the matchers whose owners appear in a JSON document.
    pub(crate) fn remove_all(&self, text: &str) -> Result<(), String> {
        Document::read(text)?.matchers.iter().for_each(|it| self.remove(&it.owner));
        Ok(())
    }

    /// Returns the problem that `line` completes, from the first matcher that reports one.
    fn read(&self, line: &str, found: &mut PartialMatches) -> Option<Annotation> {
        let cut = line.char_indices().nth(LINE_CHARS_MAX).map(|(at, _)| &line[..at]);
        let line = plain(cut.unwrap_or(line));
        let mut all = self.0.lock();
        let mut problem = None;
        all.retain_mut(|matcher| {
            let found = found.entry(matcher.owner.clone()).or_default();
            found.resize(matcher.patterns.len() - 1, None);
            if problem.is_some() {
                found.fill(None);
                return true;
            }
            match matcher.read(&line, found) {
                Ok(completed) => (problem = completed, true).1,
                Err(()) => {
                    found.fill(None);
                    matcher.strikes += if cut.is_some() { 1 } else { TRUNCATED_LINES_PER_STRIKE };
                    matcher.strikes < STRIKES_MAX * TRUNCATED_LINES_PER_STRIKE
                }
            }
        });
        problem
    }
}

impl Document {
    /// Parses a matcher file. As on GitHub's runner, keys are case-insensitive.
    fn read(text: &str) -> Result<Self, String> {
        fn folded(value: Value) -> Value {
            match value {
                Value::Object(all) => {
                    all.into_iter().map(|(key, it)| (key.to_lowercase(), folded(it))).collect()
                }
                Value::Array(all) => all.into_iter().map(folded).collect(),
                other => other,
            }
        }
        let text = text.strip_prefix('\u{feff}').unwrap_or(text);
        read_json(text).map(folded).and_then(Self::deserialize).map_err(|it| it.to_string())
    }
}

impl Matcher {
    fn new(written: MatcherDefinition) -> Result<Self, String> {
        let MatcherDefinition { owner, severity, from_path, pattern } = written;
        if pattern.is_empty() || pattern.len() > PATTERNS_MAX {
            return Err(format!(
                "problem matcher `{owner}` has {} patterns; expected 1 to {PATTERNS_MAX}",
                pattern.len()
            ));
        }
        let compile = |written: PatternDefinition| {
            let mut builder = RegexBuilder::new(&from_dotnet(&written.regexp));
            let regex = builder.backtrack_limit(BACKTRACKS_MAX).build();
            let regex = regex.map_err(|error| {
                format!("invalid regular expression `{}`: {error}", written.regexp)
            })?;
            Ok::<_, String>(Pattern { regex, groups: written.groups })
        };
        let patterns = pattern.into_iter().map(compile).collect::<Result<Vec<_>, _>>()?;
        let severity = severity.filter(|it| !it.is_empty());
        Ok(Self { owner, severity, from_path, patterns, strikes: 0 })
    }

    /// Feeds one line to this matcher. Returns an error if a pattern exceeds the backtracking
    /// limit.
    fn read(
        &self,
        line: &str,
        all: &mut [Option<CapturedFields>],
    ) -> Result<Option<Annotation>, ()> {
        let last = self.patterns.len() - 1;
        // Go through the patterns in reverse, so that one line advances a multi-line match by only
        // one pattern.
        for at in (0..=last).rev() {
            let before = match at.checked_sub(1).map(|before| all[before].clone()) {
                Some(None) => continue,
                Some(Some(before)) => before,
                None => CapturedFields::default(),
            };
            let Pattern { regex, groups } = &self.patterns[at];
            let captures = regex.captures(line).map_err(|_| ())?;
            let found = captures.map(|captures| before.clone().with(regex, &captures, *groups));
            match found {
                Some(found) if at == last => {
                    let again = groups.again;
                    all.fill(None);
                    if let Some(at) = at.checked_sub(1).filter(|_| again) {
                        all[at] = Some(before);
                    }
                    return Ok(found.problem(self));
                }
                None if at == last => {
                    if let Some(before) = at.checked_sub(1) {
                        all[before] = None;
                    }
                }
                found => all[at] = found,
            }
        }
        Ok(None)
    }
}

impl CapturedFields {
    fn with(mut self, regex: &Regex, captures: &Captures<'_, str>, groups: Groups) -> Self {
        // .NET numbers named groups after all unnamed groups.
        let mut order = Vec::from_iter(regex.capture_names().enumerate());
        order.sort_by_key(|(_, name)| name.is_some());
        let Groups { file, line, column, severity, code, message, from_path, .. } = groups;
        for (field, group) in [
            (&mut self.file, file),
            (&mut self.line, line),
            (&mut self.column, column),
            (&mut self.severity, severity),
            (&mut self.code, code),
            (&mut self.message, message),
            (&mut self.from_path, from_path),
        ] {
            let text = group
                .and_then(|group| captures.get(order.get(group)?.0))
                .map(|text| text.as_str().trim());
            if let Some(text) = text.filter(|text| !text.is_empty()) {
                *field = Some(text.to_owned());
            }
        }
        self
    }

    fn problem(self, of: &Matcher) -> Option<Annotation> {
        let severity = self.severity.as_deref().or(of.severity.as_deref()).unwrap_or("error");
        let level = severity.to_ascii_lowercase();
        if !["error", "warning", "notice"].contains(&level.as_str()) {
            return None;
        }
        let message = match (self.code, self.message?) {
            (Some(code), message) => format!("{code}: {message}"),
            (None, message) => message,
        };
        let number = |text: Option<String>| text.and_then(|text| text.parse().ok());
        let (line, column) = (number(self.line), number(self.column));
        let beside = self
            .from_path
            .as_ref()
            .or(of.from_path.as_ref())
            .and_then(|path| Path::new(path).parent());
        let file = self.file.map(|file| match beside {
            Some(folder) => folder.join(file).to_string_lossy().into_owned(),
            None => file,
        });
        Some(Annotation { level, message, file, line, column, ..Annotation::default() })
    }
}

/// Translates a pattern from the .NET regular expression syntax that GitHub's runner uses.
///
/// In .NET, the hyphen in `[\s->]`, the inner bracket in `[^[]`, `\<` and `\>` are literals, and
/// `\033` is ESC.
fn from_dotnet(pattern: &str) -> String {
    let mut plain = String::with_capacity(pattern.len());
    let (mut in_class, mut after_class, mut escaped) = (false, false, false);
    let mut chars = pattern.chars();
    while let Some(mut c) = chars.next() {
        if escaped && c == '0' && chars.as_str().starts_with("33") {
            chars.nth(1);
            c = '\u{1b}';
        }
        if escaped && "<>\u{1b}".contains(c) {
            plain.pop();
        }
        if in_class && (c == '-' && after_class || c == '[' && !escaped) {
            plain.push('\\');
        }
        after_class = escaped && "sSdDwW".contains(c);
        match c {
            _ if escaped => escaped = false,
            '\\' => escaped = true,
            '[' => in_class = true,
            ']' => in_class = false,
            _ => (),
        }
        plain.push(c);
    }
    plain
}

/// Removes ANSI color codes from a line. GitHub's runner 2.324.0 fails to strip them before
/// matching.
fn plain(line: &str) -> String {
    let mut plain = String::with_capacity(line.len());
    let mut rest = line.trim_end_matches(['\r', '\n']);
    while let Some(at) = rest.find("\u{1b}[") {
        plain.push_str(&rest[..at]);
        let code = &rest[at + 2..];
        let end = code.find(|c: char| !(c.is_ascii_digit() || c == ';'));
        rest = end.map_or("", |end| code[end..].get(1..).unwrap_or_default());
    }
    plain + rest
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn single_and_multi_line_matchers_produce_annotations() {
        let one = r#"{"problemMatcher": [{"owner": "gcc", "pattern": [{
            "regexp": "^(.*?):(\\d+):(\\d+): (?!note)(\\w+): (.*)$",
            "file": 1, "line": 2, "column": 3, "severity": 4, "message": 5}]}]}"#;
        check(
            one,
            &[
                "a.c:3:5: \u{1b}[1;31merror: \u{1b}[mbad",
                "a.c:4:1: note: here",
                "b.c:1:2: Warning: odd\r",
            ],
            &["error a.c:3:5 bad", "warning b.c:1:2 odd"],
        );
        let rows = r#"{"problemMatcher": [{"owner": "lint", "severity": "notice", "pattern": [
            {"regexp": "^(\\S+\\.js)$", "file": 1},
            {"regexp": "^  (\\d+) (.*) (\\S+)$", "line": 1, "message": 2, "code": 3, "loop": true}]}]}"#;
        check(
            rows,
            &[
                "  1 before x",
                "a.js",
                "  2 one x",
                "  3 two y",
                "",
                "  4 after z",
                "b.js",
                "  5 three z",
            ],
            &["notice a.js:2:0 x: one", "notice a.js:3:0 y: two", "notice b.js:5:0 z: three"],
        );
    }

    /// This pattern appears in many published matchers for Rust.
    #[test]
    fn hyphen_after_a_character_class_is_a_literal() {
        let rustc = r#"{"problemMatcher": [{"owner": "rustc", "pattern": [
            {"regexp": "^(warning|error)(\\[(.*)\\])?: (.*)$", "severity": 1, "code": 3, "message": 4},
            {"regexp": "^([\\s->=]*(.*):(\\d*):(\\d*)|.*)$", "file": 2, "line": 3, "column": 4}]}]}"#;
        check(
            rustc,
            &["error[E0425]: no `x`", " --> src/a.rs:3:5"],
            &["error src/a.rs:3:5 E0425: no `x`"],
        );
    }

    /// The expected results match GitHub's runner 2.324.0.
    #[test]
    fn matcher_file_allows_comments_and_dotnet_syntax() {
        let file = r#"{"problemMatcher": [ // two
            {"owner": "a", "severity": "warning", "pattern": [{"regexp": "^\\033?\\<W\\> (.*)", "message": 1}]},
            {"owner": "b", "severity": "", "pattern": [{"regexp": "^(?<kind>...) (.*)", "message": 1}]},
        ]}"#;
        check(file, &["<W> odd", "<E> bad"], &["warning :0:0 odd", "error :0:0 bad"]);
    }

    #[test]
    fn from_path_sets_the_base_directory() {
        let file = r#"{"problemMatcher": [{"owner": "o", "fromPath": "web/package.json",
            "pattern": [{"regexp": "^(\\S+) (\\S+) ?(.*)", "File": 1, "message": 2, "fromPath": 3}]}]}"#;
        check(
            file,
            &["a.ts bad", "a.ts bad api/p"],
            &["error web/a.ts:0:0 bad", "error api/a.ts:0:0 bad"],
        );
    }

    #[test]
    fn slow_matcher_is_removed() {
        let matchers = Matchers::default();
        let slow = r#"{"problemMatcher": [{"owner": "slow", "pattern": [{"regexp": "^(a|b|ab)*(?=c)$", "message": 1}]}]}"#;
        matchers.add(slow).unwrap();
        assert!(matchers.read(&"ab".repeat(LINE_CHARS_MAX), &mut BTreeMap::new()).is_none());
        for _ in 0..STRIKES_MAX {
            assert!(!matchers.is_empty());
            assert!(matchers.read(&"ab".repeat(200), &mut BTreeMap::new()).is_none());
        }
        assert!(matchers.is_empty());
    }

    #[test]
    fn matcher_replaces_one_with_the_same_owner() {
        let matchers = Matchers::default();
        let says = |text: &str| {
            format!(
                r#"{{"problemMatcher": [{{"owner": "o", "pattern": [{{"regexp": "({text})", "message": 1}}]}}]}}"#
            )
        };
        matchers.add(&says("one")).unwrap();
        matchers.add(&says("two")).unwrap();
        assert!(matchers.read("one", &mut PartialMatches::new()).is_none());
        assert!(matchers.read("two", &mut PartialMatches::new()).is_some());
        matchers.remove("O");
        assert!(matchers.is_empty());
        assert!(matchers.add("{}").is_err() && matchers.add(&says("(")).is_err());
    }

    fn check(file: &str, lines: &[&str], want: &[&str]) {
        let matchers = Matchers::default();
        matchers.add(file).unwrap();
        let mut found = BTreeMap::new();
        let problems = lines.iter().filter_map(|line| matchers.read(line, &mut found));
        let problems: Vec<String> = problems
            .map(|problem| {
                let Annotation { level, message, file, line, column, .. } = problem;
                let (file, line) = (file.unwrap_or_default(), line.unwrap_or_default());
                format!("{level} {file}:{line}:{} {message}", column.unwrap_or_default())
            })
            .collect();
        assert_eq!(problems, want);
    }
}
