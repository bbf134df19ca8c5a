//! Parses one JUnit XML file.
//!
//! The format has no specification. The parser supports what Ant's schema and its descendants have
//! in common, plus the rerun elements of Maven Surefire.

use quick_xml::Reader;
use quick_xml::events::{BytesStart, Event};
use steading_workflow::job::TestCase;

/// The error text of a test that Meson interrupted, for example under `--maxfail` after another
/// test failed.
const STOPPED_BY_MESON: &str = "Test was interrupted by user.";

/// Messages that CTest gives for tests that could not run. CTest reports these tests as skipped,
/// but counts them as failed.
const NOT_RUN: [&str; 7] = [
    "Unable to find executable",
    "Required Files Missing",
    "Fixture dependency failed",
    "Failed to change working directory",
    "Failed to start",
    "Insufficient resources",
    "Missing Configuration",
];
pub(super) const NAME_BYTES_MAX: usize = 250;
/// Maximum number of nested suite names that are joined to form a test's suite name.
const NESTED_MAX: usize = 3;

/// Maximum number of failures recorded for one test.
const FAILURES_MAX: usize = 20;
/// Length of the timestamp that `unittest-xml-reporting` appends to suite names, as in
/// `-20270104125624`.
const STAMP_DIGITS: usize = 14;

/// Information about the suite that contains a test case.
#[derive(Clone, Copy)]
pub(super) struct SuiteInfo {
    pub(super) is_first_of_suite: bool,
    /// True if test names are unique within the suite, so that a repeated name is a retry.
    pub(super) is_unique: bool,
}

/// Parses a report and calls `found` for each test case. Cases before a syntax error are still
/// reported, because a killed test runner leaves a truncated file.
pub(super) fn read(
    text: &str,
    found: &mut dyn FnMut(TestCase, SuiteInfo),
) -> Result<(), quick_xml::Error> {
    let mut reader = Reader::from_str(text);
    reader.config_mut().expand_empty_elements = true;
    reader.config_mut().allow_dangling_amp = true;
    let (mut suites, mut open) = (Suites::default(), None::<Case>);
    loop {
        match (reader.read_event()?, &mut open) {
            (Event::Eof, _) => return Ok(()),
            (Event::Start(tag), None) => open = suites.begin(&tag),
            (Event::End(tag), None) if tag.name().as_ref() == "testsuite" => suites.end(),
            (Event::Start(tag), Some(case)) => case.begin(&tag),
            (Event::End(_), Some(case)) => {
                case.end();
                if let Some(test) = open.take_if(|it| it.depth == 0).and_then(Case::finish) {
                    // Trust names to be unique only for gotestsum, and for JUnit 5 or Swift
                    // methods, whose names end in `()`. Elsewhere, parameterized tests of different
                    // methods can share a name.
                    let is_unique = suites.is_of_gotestsum || test.name.ends_with("()");
                    let is_first_of_suite = !std::mem::replace(&mut suites.has_tests, true);
                    found(test, SuiteInfo { is_first_of_suite, is_unique });
                }
            }
            (Event::Text(text), Some(case)) => case.push_text(&text),
            (Event::CData(text), Some(case)) => case.push_text(&text),
            (Event::GeneralRef(name), Some(case)) => {
                case.push_text(&unescaped(&format!("&{};", &*name)));
            }
            _ => (),
        }
    }
}

/// The stack of currently open `testsuite` elements.
#[derive(Default)]
struct Suites {
    names: Vec<String>,
    /// The most recent `file` attribute of a suite. Cypress sets it only on an empty suite.
    file: String,
    /// True if a test has been reported since a suite last started or ended.
    has_tests: bool,
    is_of_gotestsum: bool,
    is_of_vitest: bool,
}

impl Suites {
    /// Handles a start tag outside any test case. Returns a new case if the tag starts one.
    fn begin(&mut self, tag: &BytesStart<'_>) -> Option<Case> {
        match tag.name().as_ref() {
            "testsuites" => self.is_of_vitest = attribute(tag, "name") == "vitest tests",
            "testsuite" => {
                // Limit the length, because these values are copied into every test of the suite.
                let [name, file] = ["name", "file"].map(|name| {
                    Some(attribute(tag, name))
                        .filter(|it| (1..=2 * NAME_BYTES_MAX).contains(&it.len()))
                });
                self.file = file.unwrap_or(std::mem::take(&mut self.file));
                self.names.push(strip_timestamp(&name.unwrap_or_default()).to_owned());
                (self.has_tests, self.is_of_gotestsum) = (false, false);
            }
            "property" => self.is_of_gotestsum |= attribute(tag, "name") == "go.version",
            "testcase" => {
                let (test, depth) = (self.test(tag), 1);
                // googletest and CTest report the result in attributes.
                let status = attribute(tag, "status");
                let (is_skipped, is_of_ctest) =
                    (matches!(&*status, "notrun" | "disabled"), status == "fail");
                let has_run = attribute(tag, "result") == "completed";
                let is_left_out = self.is_of_vitest && attribute(tag, "time") == "0";
                return Some(Case {
                    test,
                    is_left_out,
                    depth,
                    is_skipped,
                    is_of_ctest,
                    has_run,
                    ..Case::default()
                });
            }
            // A failure outside any test case means that the whole test file crashed, as reported
            // by `prove`.
            "error" | "failure" if !self.names.is_empty() => {
                let mut case = Case { test: self.test(tag), ..Case::default() };
                case.begin(tag);
                return case.test.failed.then_some(case);
            }
            _ => (),
        }
        None
    }

    fn end(&mut self) {
        self.names.pop();
        (self.has_tests, self.is_of_gotestsum) = (false, false);
    }

    fn test(&self, tag: &BytesStart<'_>) -> TestCase {
        let time = attribute(tag, "time");
        let time = time.replace(',', if time.contains('.') { "" } else { "." });
        let us = (time.parse().unwrap_or(0.0) * 1e6_f64).round() as u64;
        let file = Some(attribute(tag, "file")).filter(|it| !it.is_empty());
        let file = file.unwrap_or_else(|| self.file.clone());
        // Node.js sets every class name to `test`.
        let suite = Some(attribute(tag, "classname")).filter(|it| !matches!(&**it, "" | "test"));
        let inner = &self.names[self.names.len().saturating_sub(NESTED_MAX)..];
        let suite = suite.unwrap_or_else(|| inner.join(" "));
        TestCase { suite, name: attribute(tag, "name"), file, us, ..TestCase::default() }
    }
}

fn strip_timestamp(name: &str) -> &str {
    let is_stamp = |it: &str| it.len() == STAMP_DIGITS && it.bytes().all(|it| it.is_ascii_digit());
    name.rsplit_once('-').filter(|(_, end)| is_stamp(end)).map_or(name, |(name, _)| name)
}

/// Parser state for the current test case.
#[derive(Default)]
struct Case {
    test: TestCase,
    /// Number of open elements.
    depth: usize,
    is_skipped: bool,
    /// Whether Vitest reported `time="0"`. Vitest 5.1.2 reports tests that `--bail` prevented from
    /// running as passed, and only the zero duration identifies them. A failed test is counted even
    /// if its duration is zero.
    is_left_out: bool,
    /// True if the test ran to completion. In googletest, a skip may end only part of a test.
    has_run: bool,
    /// True if the skip may apply to only one subtest. pytest reports all subtests in one case, and
    /// reports a skipped subtest like a skipped test.
    may_be_subtest_skip: bool,
    /// True for a CTest failure, whose message describes only how the process exited.
    is_of_ctest: bool,
    failures: Vec<Failure>,
    /// Captured stdout and stderr that follow a failure.
    output: String,
    /// The buffer that receives text, and the depth of the element that is being captured.
    text_target: Option<(TextTarget, usize)>,
}

#[derive(Clone, Copy)]
enum TextTarget {
    Failure,
    Output,
}

struct Failure {
    kind: String,
    message: String,
    text: String,
}

impl Case {
    fn begin(&mut self, tag: &BytesStart<'_>) {
        self.depth += 1;
        let kind = attribute(tag, "type");
        match tag.name().as_ref() {
            // A doctest warning does not fail the test.
            "failure" if kind == "WARN" || kind.starts_with("WARN_") => return,
            // An `error` overrides a skip, because a skipped pytest test can still fail in
            // teardown. A `failure` does not, because Node.js `todo` tests may fail.
            "error" => (self.test.failed, self.is_skipped) = (true, false),
            "failure" => self.test.failed = true,
            "flakyFailure" | "flakyError" => self.test.rerun = true,
            // CTest could not run this test, which counts as a failure. The case's `status`
            // attribute has already set `is_skipped`.
            "skipped" if self.is_skipped && NOT_RUN.contains(&&*attribute(tag, "message")) => {
                (self.test.failed, self.is_skipped) = (true, false);
                return;
            }
            "skipped" => {
                self.may_be_subtest_skip = matches!(&*kind, "pytest.skip" | "pytest.xfail");
                return self.is_skipped = !self.test.failed;
            }
            "system-out" | "system-err" if self.test.failed && self.depth == 2 => {
                self.output.push('\n');
                return self.text_target = Some((TextTarget::Output, self.depth));
            }
            _ => return,
        }
        if self.failures.len() < FAILURES_MAX {
            self.failures.push(Failure {
                kind,
                message: attribute(tag, "message"),
                text: String::new(),
            });
            self.text_target = Some((TextTarget::Failure, self.depth));
        }
    }

    fn push_text(&mut self, text: &str) {
        let into = match (self.text_target, self.failures.last_mut()) {
            (Some((TextTarget::Failure, _)), Some(failure)) => &mut failure.text,
            (Some((TextTarget::Output, _)), _) => &mut self.output,
            _ => return,
        };
        into.push_str(text);
    }

    fn end(&mut self) {
        self.text_target.take_if(|(_, depth)| *depth == self.depth);
        self.depth -= 1;
    }

    /// Returns the test case, or `None` if it was skipped. The message is not truncated here,
    /// because it must be masked first.
    fn finish(self) -> Option<TestCase> {
        if self.is_skipped && !((self.has_run || self.may_be_subtest_skip) && self.test.failed) {
            return None;
        }
        // pytest 9.2.0 reports an interrupted test as a passing case without a name.
        if (self.is_left_out || self.test.name.is_empty()) && !self.test.failed {
            return None;
        }
        if matches!(&self.failures[..], [it] if it.text.trim() == STOPPED_BY_MESON) {
            return None;
        }
        let (mut parts, mut lacks_details) = (Vec::new(), true);
        for Failure { kind, message, text } in &self.failures {
            let (message, text) = (message.trim(), text.trim());
            lacks_details &= text.is_empty() && !message.contains(char::is_whitespace);
            match (message, text) {
                ("", "") => parts.push(kind.trim()),
                _ if text.starts_with(message) => parts.push(text),
                _ => parts.extend([message, text]),
            }
        }
        // CTest, Meson and nextest give the cause of a failure only in the captured output.
        parts.extend((lacks_details || self.is_of_ctest).then(|| self.output.trim()));
        parts.retain(|it| !it.is_empty());
        Some(TestCase { message: parts.join("\n"), ..self.test })
    }
}

/// The JUnit reporter of Node.js 24.19.0 escapes `"` twice, which would hide a secret from masking.
fn attribute(tag: &BytesStart<'_>, name: &str) -> String {
    let found = tag.try_get_attribute(name).ok().flatten();
    found.map(|it| unescaped(&it.value).replace("&quot;", "\"")).unwrap_or_default()
}

fn unescaped(text: &str) -> String {
    quick_xml::escape::unescape(text).map_or_else(|_| text.to_owned(), Into::into)
}
