//! One JUnit file.
//!
//! There is no specification. This reads what Ant's schema and its descendants have in common, and the
//! reruns of Maven's Surefire.

use quick_xml::Reader;
use quick_xml::events::{BytesStart, Event};
use steading_pipeline::job::TestCase;

/// The error of a test that meson has stopped, as for another one's failure under `--maxfail`.
const STOPPED_BY_MESON: &str = "Test was interrupted by user.";

/// Why CTest did not run a test that it counts as failed, and writes down as skipped.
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
/// Of suites within suites, so many name a test.
const NESTED_MAX: usize = 3;

/// Of one test, so many are told.
const FAILURES_MAX: usize = 20;
/// How `unittest-xml-reporting` dates the names of its suites: `-20270104125624`.
const STAMP_DIGITS: usize = 14;

/// What a report says around a test.
#[derive(Clone, Copy)]
pub(super) struct Around {
    pub(super) is_first_of_suite: bool,
    /// No other test of the suite can have its name: who meets that again meets another try.
    pub(super) is_unique: bool,
}

/// What stands before a fault counts: a runner that was killed leaves half a file.
pub(super) fn read(
    text: &str,
    found: &mut dyn FnMut(TestCase, Around),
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
                    // A method of JUnit 5 or of Swift. With parameters, those of two methods are called alike.
                    let is_unique = suites.is_of_gotestsum || test.name.ends_with("()");
                    let is_first_of_suite = !std::mem::replace(&mut suites.has_tests, true);
                    found(test, Around { is_first_of_suite, is_unique });
                }
            }
            (Event::Text(text), Some(case)) => case.hear(&text),
            (Event::CData(text), Some(case)) => case.hear(&text),
            (Event::GeneralRef(name), Some(case)) => {
                case.hear(&unescaped(&format!("&{};", &*name)));
            }
            _ => (),
        }
    }
}

/// Those that are open.
#[derive(Default)]
struct Suites {
    names: Vec<String>,
    /// The last one that a suite named: Cypress has it on an empty one alone.
    file: String,
    /// Since one began or ended.
    has_tests: bool,
    is_of_gotestsum: bool,
    is_of_vitest: bool,
}

impl Suites {
    /// Of an element outside tests. The test, where it is one.
    fn begin(&mut self, tag: &BytesStart<'_>) -> Option<Case> {
        match tag.name().as_ref() {
            "testsuites" => self.is_of_vitest = attribute(tag, "name") == "vitest tests",
            "testsuite" => {
                // Each of its tests gets them.
                let [name, file] = ["name", "file"].map(|name| {
                    Some(attribute(tag, name))
                        .filter(|it| (1..=2 * NAME_BYTES_MAX).contains(&it.len()))
                });
                self.file = file.unwrap_or(std::mem::take(&mut self.file));
                self.names.push(undated(&name.unwrap_or_default()).to_owned());
                (self.has_tests, self.is_of_gotestsum) = (false, false);
            }
            "property" => self.is_of_gotestsum |= attribute(tag, "name") == "go.version",
            "testcase" => {
                let (test, depth) = (self.test(tag), 1);
                // As googletest and CTest say it.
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
            // Of a whole file that has died, as under `prove`.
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
        // Node calls every class `test`.
        let suite = Some(attribute(tag, "classname")).filter(|it| !matches!(&**it, "" | "test"));
        let inner = &self.names[self.names.len().saturating_sub(NESTED_MAX)..];
        let suite = suite.unwrap_or_else(|| inner.join(" "));
        TestCase { suite, name: attribute(tag, "name"), file, us, ..TestCase::default() }
    }
}

fn undated(name: &str) -> &str {
    let is_stamp = |it: &str| it.len() == STAMP_DIGITS && it.bytes().all(|it| it.is_ascii_digit());
    name.rsplit_once('-').filter(|(_, end)| is_stamp(end)).map_or(name, |(name, _)| name)
}

/// A test that is being read.
#[derive(Default)]
struct Case {
    test: TestCase,
    /// Of the elements that are open.
    depth: usize,
    is_skipped: bool,
    /// Whether Vitest reported `time="0"`. Vitest 5.1.2 reports the tests that `--bail` left out as
    /// passes, and only the zero duration identifies them. A failed test is counted even if its
    /// duration is zero.
    is_left_out: bool,
    /// To its end, whatever it says of skipping: with googletest that ends only a part.
    has_run: bool,
    /// pytest tells of all subtests in one case, and of each that is skipped as if it were the whole.
    may_go_on: bool,
    /// Its message only says how the program ended.
    is_of_ctest: bool,
    failures: Vec<Failure>,
    /// Behind a failure.
    output: String,
    /// Where text goes, until the element of that depth ends.
    heard: Option<(Heard, usize)>,
}

#[derive(Clone, Copy)]
enum Heard {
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
            // Of doctest, which lets the test pass.
            "failure" if kind == "WARN" || kind.starts_with("WARN_") => return,
            // To pytest a test that is skipped can still fail in its teardown; node's `todo` may fail.
            "error" => (self.test.failed, self.is_skipped) = (true, false),
            "failure" => self.test.failed = true,
            "flakyFailure" | "flakyError" => self.test.rerun = true,
            // Its `status` has said so before.
            "skipped" if self.is_skipped && NOT_RUN.contains(&&*attribute(tag, "message")) => {
                (self.test.failed, self.is_skipped) = (true, false);
                return;
            }
            "skipped" => {
                self.may_go_on = matches!(&*kind, "pytest.skip" | "pytest.xfail");
                return self.is_skipped = !self.test.failed;
            }
            "system-out" | "system-err" if self.test.failed && self.depth == 2 => {
                self.output.push('\n');
                return self.heard = Some((Heard::Output, self.depth));
            }
            _ => return,
        }
        if self.failures.len() < FAILURES_MAX {
            self.failures.push(Failure {
                kind,
                message: attribute(tag, "message"),
                text: String::new(),
            });
            self.heard = Some((Heard::Failure, self.depth));
        }
    }

    fn hear(&mut self, text: &str) {
        let into = match (self.heard, self.failures.last_mut()) {
            (Some((Heard::Failure, _)), Some(failure)) => &mut failure.text,
            (Some((Heard::Output, _)), _) => &mut self.output,
            _ => return,
        };
        into.push_str(text);
    }

    fn end(&mut self) {
        self.heard.take_if(|(_, depth)| *depth == self.depth);
        self.depth -= 1;
    }

    /// None where it was skipped. Its message is whole: that is masked before it is cut.
    fn finish(self) -> Option<TestCase> {
        if self.is_skipped && !((self.has_run || self.may_go_on) && self.test.failed) {
            return None;
        }
        // pytest 9.2.0 reports an interrupted test as a passing case without a name.
        if (self.is_left_out || self.test.name.is_empty()) && !self.test.failed {
            return None;
        }
        if matches!(&self.failures[..], [it] if it.text.trim() == STOPPED_BY_MESON) {
            return None;
        }
        let (mut parts, mut is_mute) = (Vec::new(), true);
        for Failure { kind, message, text } in &self.failures {
            let (message, text) = (message.trim(), text.trim());
            is_mute &= text.is_empty() && !message.contains(char::is_whitespace);
            match (message, text) {
                ("", "") => parts.push(kind.trim()),
                _ if text.starts_with(message) => parts.push(text),
                _ => parts.extend([message, text]),
            }
        }
        // CTest, meson and nextest say why nowhere else.
        parts.extend((is_mute || self.is_of_ctest).then(|| self.output.trim()));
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
