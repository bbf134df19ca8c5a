//! One JUnit file.
//!
//! There is no specification. This reads what Ant's schema and its descendants have in common, and the
//! reruns of Maven's Surefire.

use quick_xml::Reader;
use quick_xml::events::{BytesStart, Event};
use steading_pipeline::job::TestCase;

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

/// What stands before a fault counts: a runner that was killed leaves half a file. `found` hears whether a test is the
/// first of its suite.
pub(super) fn read(
    text: &str,
    found: &mut dyn FnMut(TestCase, bool),
) -> Result<(), quick_xml::Error> {
    let mut reader = Reader::from_str(text);
    reader.config_mut().expand_empty_elements = true;
    reader.config_mut().allow_dangling_amp = true;
    // Each suite that is open with its name, and the last file that one named: Cypress has it on an empty one alone.
    let (mut suites, mut file) = (Vec::<String>::new(), String::new());
    let (mut case, mut in_failure, mut is_skipped) = (None::<TestCase>, false, false);
    let mut is_first = true;
    loop {
        let event = reader.read_event()?;
        let said = match (&event, &mut case) {
            (Event::Eof, _) => return Ok(()),
            (Event::Start(tag), None) if tag.name().as_ref() == b"testsuite" => {
                // Each of its tests gets them.
                let [name, own] = ["name", "file"].map(|name| {
                    Some(attribute(tag, name))
                        .filter(|it| (1..=2 * NAME_BYTES_MAX).contains(&it.len()))
                });
                file = own.unwrap_or(file);
                suites.push(name.unwrap_or_default());
                is_first = true;
                continue;
            }
            (Event::End(tag), None) if tag.name().as_ref() == b"testsuite" => {
                suites.pop();
                is_first = true;
                continue;
            }
            (Event::Start(tag), None) if tag.name().as_ref() == b"testcase" => {
                let time = attribute(tag, "time");
                let us = (time
                    .replace(',', if time.contains('.') { "" } else { "." })
                    .parse()
                    .unwrap_or(0.0)
                    * 1e6_f64)
                    .round() as u64;
                let file = Some(attribute(tag, "file"))
                    .filter(|it| !it.is_empty())
                    .unwrap_or_else(|| file.clone());
                // Node calls every class `test`.
                let suite = Some(attribute(tag, "classname"))
                    .filter(|it| !matches!(it.as_str(), "" | "test"));
                let suite = suite
                    .unwrap_or_else(|| suites[suites.len().saturating_sub(NESTED_MAX)..].join(" "));
                (case, is_skipped) = (
                    Some(TestCase {
                        suite,
                        name: attribute(tag, "name"),
                        file,
                        us,
                        ..TestCase::default()
                    }),
                    // As googletest and CTest say it.
                    matches!(attribute(tag, "status").as_str(), "notrun" | "disabled"),
                );
                continue;
            }
            (Event::Start(tag), Some(it)) => {
                match tag.name().as_ref() {
                    // To pytest a test that is skipped can still fail in its teardown; node's `todo` may fail.
                    b"error" => (it.failed, in_failure, is_skipped) = (true, true, false),
                    b"failure" => (it.failed, in_failure) = (true, true),
                    b"flakyFailure" | b"flakyError" => (it.rerun, in_failure) = (true, true),
                    // Its `status` has said so before.
                    b"skipped" if is_skipped && NOT_RUN.contains(&&*attribute(tag, "message")) => {
                        (it.failed, is_skipped) = (true, false);
                    }
                    b"skipped" => is_skipped = !it.failed,
                    // Elsewhere CTest says a word at most.
                    b"system-out" => {
                        in_failure = it.failed && it.message.split_whitespace().nth(1).is_none()
                    }
                    _ => (),
                }
                attribute(tag, "message") + "\n"
            }
            (Event::End(tag), Some(_)) => {
                in_failure = false;
                case.take_if(|_| tag.name().as_ref() == b"testcase")
                    .filter(|_| !is_skipped)
                    .into_iter()
                    .for_each(|it| found(it, std::mem::take(&mut is_first)));
                continue;
            }
            (Event::Text(text), _) if in_failure => String::from_utf8_lossy(text).into_owned(),
            (Event::CData(text), _) if in_failure => String::from_utf8_lossy(text).into_owned(),
            (Event::GeneralRef(name), _) if in_failure => {
                unescaped(&format!("&{};", String::from_utf8_lossy(name)))
            }
            _ => continue,
        };
        // All of it: it is masked before it is cut.
        case.iter_mut().filter(|_| in_failure).for_each(|it| it.message.push_str(&said));
    }
}

/// Node escapes `"` twice, and so a secret would not be known.
fn attribute(tag: &BytesStart<'_>, name: &str) -> String {
    let found = tag.try_get_attribute(name).ok().flatten();
    found
        .map(|it| unescaped(&String::from_utf8_lossy(&it.value)).replace("&quot;", "\""))
        .unwrap_or_default()
}

fn unescaped(text: &str) -> String {
    quick_xml::escape::unescape(text).map_or_else(|_| text.to_owned(), Into::into)
}
