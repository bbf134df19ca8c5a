//! Collects test results from the JUnit XML files that a job leaves in its workspace. The files are
//! discovered automatically, so workflows need no configuration.

mod parser;

use std::borrow::Cow;
use std::collections::{BTreeMap, HashSet, VecDeque};
use std::io::Read as _;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use steading_cas::hash::digest_of;
use steading_cas::tree;
use steading_cas::{Blobs, Dir, Kind, Store};
use steading_model::limits::{JOB_LOG_STREAM, truncate_utf8};
use steading_model::{Conclusion, Digest, DigestFunction};
use steading_workflow::job::{StepResult, TestCase, TestSummary};

use crate::logs::JobLogs;
use crate::mask::Secrets;
use crate::runner::command_files::json_escaped_len;
use crate::runner::state::JobState;
use parser::{NAME_BYTES_MAX, SuiteInfo, read};

/// Maximum number of directory entries searched, breadth first. After `NON_REPORTS_MAX` XML files
/// in one directory turn out not to be reports, only files whose names contain one of
/// `REPORT_NAME_HINTS` are opened.
const ENTRIES_MAX: usize = 50_000;
const NON_REPORTS_MAX: usize = 20;
const REPORT_NAME_HINTS: [&str; 4] = ["unit", "test", "result", "report"];
/// Directories that are not searched, because they hold third-party code or tool state.
const SKIPPED_DIRECTORIES: [&str; 9] = [
    ".git",
    "node_modules",
    ".venv",
    "venv",
    "site-packages",
    ".tox",
    "vendor",
    "incremental",
    ".fingerprint",
];
/// A file counts as a report only if `<testsuite` appears within this many leading bytes.
/// `BYTES_MAX` limits the total size of a job's reports.
const SNIFF_BYTES: u64 = 8 << 10;
const BYTES_MAX: u64 = 256 << 20;
/// Maximum number of unreadable reports mentioned in the job's log.
const NOTES_MAX: usize = 10;
/// How far a file's modification time may lag behind the clock because of the kernel's tick. The
/// coarse value applies to timestamps in whole seconds, such as those that `tar` restores.
const MTIME_TOLERANCE: Duration = Duration::from_millis(20);
const COARSE_MTIME_TOLERANCE: Duration = Duration::from_secs(2);
/// Maximum number of test cases per job. At most `MESSAGES_MAX` of them keep their failure message.
const CASES_MAX: usize = 100_000;
const MESSAGES_MAX: usize = 200;
/// Number of failed tests that are still accepted after `CASES_MAX` is reached. They displace
/// passed tests.
const LATE_FAILURES_MAX: usize = 1_000;
/// Approximate size limit of the serialized test list, in bytes.
const LIST_BYTES_MAX: usize = 12 << 20;
const MESSAGE_BYTES_MAX: usize = 2 << 10;
/// Replaces the middle of a message that is too long.
const ELISION: &str = "\n…\n";

/// Finds, parses and stores the job's test results. Returns `None` if there are none or if they
/// cannot be stored, which does not fail the job.
pub(crate) async fn collect(
    state: &JobState<'_>,
    (began_ms, steps): (u64, &[StepResult]),
    blobs: &Blobs,
    logs: &JobLogs,
) -> Option<TestSummary> {
    // Avoid waking a blocking thread if the workspace is empty.
    let root = state.workspace.open().ok().filter(|it| !it.has_only(""))?;
    let (workspace, secrets) = (state.workspace, state.secrets.clone());
    let trees = Vec::from_iter(
        state.spec.source.parse().into_iter().chain(state.downloaded.iter().copied()),
    );
    let source = (blobs.local().cloned(), trees, UNIX_EPOCH + Duration::from_millis(began_ms));
    let seen = format!("{}/", workspace.step_paths().workspace.display());
    let good = [Conclusion::Success, Conclusion::Skipped].map(Conclusion::as_str);
    let is_green = steps.iter().all(|it| good.contains(&it.outcome.as_str()));
    let cases = Cases { root: seen, is_green, ..Cases::default() };
    let (cases, notes) =
        state.blocking(move || find(&root, (cases, source), &secrets)).await.ok()?;
    for note in notes {
        logs.append(
            JOB_LOG_STREAM,
            format!("[steading] {}\n", state.secrets.mask(&note)).as_bytes(),
        );
    }
    if cases.is_empty() {
        return None;
    }
    let failed = cases.iter().filter(|it| it.failed).count() as u32;
    let put = blobs.put(serde_json::to_vec(&cases).ok()?.into()).await;
    let digest = put
        .inspect_err(|error| tracing::warn!(%error, "cannot store a job's test results"))
        .ok()?;
    Some(TestSummary { cases: digest.to_string(), passed: cases.len() as u32 - failed, failed })
}

/// Reads all reports. Returns their test cases and notes for the job's log. Performs blocking I/O.
fn find(
    root: &Dir,
    (mut cases, (store, trees, since)): (Cases, (Option<Store>, Vec<Digest>, SystemTime)),
    secrets: &Secrets,
) -> (Vec<TestCase>, Vec<String>) {
    let (mut notes, mut known_digests, mut left) = (Vec::new(), None, BYTES_MAX);
    // Ignore files older than the job. Files restored from a cache keep their original modification
    // time.
    let is_new = |path: &PathBuf| {
        root.file(path).and_then(|it| it.metadata()).is_ok_and(|meta| {
            let off = if meta.mtime_nsec() == 0 { COARSE_MTIME_TOLERANCE } else { MTIME_TOLERANCE };
            meta.modified().is_ok_and(|at| at >= since.checked_sub(off).unwrap_or(since))
        })
    };
    let size_of =
        |path: &PathBuf| root.file(path).and_then(|it| it.metadata()).map_or(0, |it| it.len());
    let mut paths = Vec::from_iter(reports(root).into_iter().filter(is_new));
    // Oversized reports go last, so that they cannot crowd out the others.
    paths.sort_by_cached_key(|path| size_of(path) > BYTES_MAX);
    for path in paths {
        let mut note = |why: String| {
            let note = format!("cannot read all test results from `{}`: {why}", path.display());
            notes.extend((notes.len() < NOTES_MAX).then_some(note));
        };
        let is_cut = size_of(&path) > left;
        if is_cut {
            note(format!("the job's reports exceed the limit of {} MiB", BYTES_MAX >> 20));
        }
        let mut bytes = Vec::new();
        match root.file(&path).and_then(|file| file.take(left).read_to_end(&mut bytes)) {
            Ok(length) => left -= length as u64,
            Err(error) => note(error.to_string()),
        }
        // Skip reports that this job did not produce: samples in the source snapshot, and other
        // jobs' results in downloaded artifacts. Count identical copies once.
        if !known_digests
            .get_or_insert_with(|| files_of(store.as_ref(), &trees))
            .insert(digest_of(DigestFunction::Blake3, &bytes))
        {
            continue;
        }
        let read = read(&decode(&bytes), &mut |case, around| cases.add(case, around, secrets));
        if !is_cut && let Err(error) = read {
            note(error.to_string());
        }
    }
    notes.extend(
        (cases.all.len() >= CASES_MAX)
            .then(|| format!("test results truncated to the limit of {CASES_MAX} tests per job")),
    );
    let mut cases: Vec<TestCase> = cases.all.into_values().collect();
    cases
        .iter_mut()
        .filter(|it| !it.message.is_empty())
        .skip(MESSAGES_MAX)
        .for_each(|it| it.message.clear());
    // Sort failed tests first so that they survive truncation.
    cases.sort_by_key(|it| !it.failed);
    cases.truncate(CASES_MAX);
    let (count, mut bytes) = (cases.len(), 0);
    cases.retain(|it| {
        bytes += 40
            + [&it.suite, &it.name, &it.file, &it.message]
                .map(|it| json_escaped_len(it))
                .iter()
                .sum::<usize>();
        bytes <= LIST_BYTES_MAX
    });
    notes.extend((cases.len() < count).then(|| {
        format!(
            "test results truncated to {} of {count} tests because their names exceed the total \
             size limit",
            cases.len()
        )
    }));
    (cases, notes)
}

fn reports(root: &Dir) -> Vec<PathBuf> {
    let (mut folders, mut reports, mut seen) =
        (VecDeque::from([PathBuf::from(".")]), Vec::new(), 0);
    while let Some(folder) = folders.pop_front().filter(|_| seen < ENTRIES_MAX) {
        let entries = root.beneath(&folder).and_then(|it| it.entries()).unwrap_or_default();
        let mut others = 0;
        seen += entries.len();
        for (name, kind) in entries {
            let path = folder.join(&name);
            let has_report_name = || {
                REPORT_NAME_HINTS
                    .iter()
                    .any(|it| name.to_string_lossy().to_lowercase().contains(it))
            };
            match kind {
                Kind::Directory if SKIPPED_DIRECTORIES.iter().all(|it| name != *it) => {
                    folders.push_back(path)
                }
                Kind::File
                    if path.extension().is_some_and(|it| it == "xml")
                        && (others < NON_REPORTS_MAX || has_report_name()) =>
                {
                    match is_report(root, &path) {
                        true => reports.push(path),
                        false => others += 1,
                    }
                }
                _ => (),
            }
        }
    }
    reports
}

fn is_report(root: &Dir, path: &Path) -> bool {
    let mut beginning = Vec::new();
    let read = root.file(path).and_then(|file| file.take(SNIFF_BYTES).read_to_end(&mut beginning));
    read.is_ok() && decode(&beginning).contains("<testsuite")
}

/// Decodes UTF-8 or UTF-16. XML identifies UTF-16 by a byte order mark or by the first `<`.
fn decode(bytes: &[u8]) -> Cow<'_, str> {
    match bytes {
        [0xff, 0xfe, ..] | [b'<', 0, ..] => String::from_utf16le_lossy(bytes).into(),
        [0xfe, 0xff, ..] | [0, b'<', ..] => String::from_utf16be_lossy(bytes).into(),
        _ => String::from_utf8_lossy(bytes),
    }
}

fn files_of(store: Option<&Store>, trees: &[Digest]) -> HashSet<Digest> {
    let trees = trees.iter().filter_map(|root| tree::load(store?, root).ok());
    let mut files = HashSet::new();
    for tree in trees {
        tree.visit(&mut |_, entry| {
            if let tree::Entry::File(file) = entry {
                files.insert(file.digest);
            }
        });
    }
    files
}

/// The test cases collected so far, keyed by suite, name and file.
#[derive(Default)]
struct Cases {
    all: BTreeMap<[String; 3], TestCase>,
    /// The workspace path with a trailing `/`, which is stripped from file names.
    root: String,
    /// True if no step failed, not even one with `continue-on-error`.
    is_green: bool,
    /// Tests whose first failure was in the suite that is being read.
    failed_here: HashSet<[String; 3]>,
}

impl Cases {
    /// Adds a test case, merging it with any earlier case of the same name.
    ///
    /// A pass overrides an earlier failure only if it must be a retry, such as `gotestsum`
    /// performs, and not a different test with the same name. That requires that no step failed,
    /// that both cases are in the same suite, and that test names in that suite are unique.
    fn add(&mut self, mut case: TestCase, around: SuiteInfo, secrets: &Secrets) {
        if around.is_first_of_suite {
            self.failed_here = HashSet::new();
        }
        let TestCase { suite, name, file, message, .. } = &mut case;
        // Linters use the file path as the suite name.
        for path in [&mut *file, &mut *suite] {
            *path = path.strip_prefix(&self.root).unwrap_or(path).to_owned();
        }
        for text in [suite, name, file] {
            let all = secrets.mask(text);
            *text = truncate_utf8(all.trim(), NAME_BYTES_MAX).to_owned();
            if all.trim().len() > NAME_BYTES_MAX {
                // Append a hash, because the names of parameterized tests often differ only at the
                // end.
                text.extend(["…", &blake3::hash(all.as_bytes()).to_hex()[..8]]);
            }
            text.retain(|c| !c.is_control());
        }
        *message = truncate_middle(&secrets.mask(message));
        let key = [&case.suite, &case.name, &case.file].map(String::clone);
        let has_room = self.all.len() < CASES_MAX + if case.failed { LATE_FAILURES_MAX } else { 0 };
        if case.failed && around.is_unique && self.all.get(&key).map_or(has_room, |it| !it.failed) {
            self.failed_here.insert(key.clone());
        }
        match self.all.get_mut(&key) {
            Some(known) => {
                let us = known.us.saturating_add(case.us);
                if case.failed && !known.failed {
                    *known = case;
                } else if case.failed && !known.message.ends_with(&case.message) {
                    known.message =
                        truncate_middle(&format!("{}\n{}", known.message, case.message));
                } else if !case.failed && self.is_green && self.failed_here.remove(&key) {
                    (known.failed, known.rerun) = (false, true);
                }
                known.us = us;
            }
            None if has_room => drop(self.all.insert(key, case)),
            None => (),
        }
    }
}

/// Truncates a long message by removing its middle. The end is kept because it often has the cause
/// of the failure.
fn truncate_middle(message: &str) -> String {
    let (all, half) = (message.trim(), MESSAGE_BYTES_MAX / 2 - ELISION.len());
    if all.len() <= MESSAGE_BYTES_MAX {
        return all.to_owned();
    }
    let end = (all.len() - half..all.len()).find_map(|from| all.get(from..));
    [truncate_utf8(all, half), ELISION, end.unwrap_or_default()].concat()
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The samples follow the formats of pytest 9.2, gotestsum 1.13, node 20.20, Surefire 3.5,
    /// CTest 4.4, googletest 1.18, nextest 0.9, Gradle 9.3, doctest 2.5, TAP::Formatter::JUnit
    /// 0.11, unittest-xml-reporting 4.0, ruff 0.17, vitest 5.1 and mocha-junit-reporter 2.2.
    #[test]
    fn reports_of_common_test_runners_are_parsed_even_if_truncated() {
        let (fails, passes) = (
            r#"<testcase classname="A" name="x" time="1,200.5"><failure message="no"/></testcase>"#,
            r#"<testcase classname="A" name="x" time="1,000"/>"#,
        );
        let go = r#"<properties><property name="go.version" value="go1.26"/></properties>"#;
        for (text, is_green, want) in [
            (&*format!("{go}{fails}{passes}"), false, "A|x||1201500000|failed|no"),
            (&format!("{fails}<testcase time='0.000'/>"), false, "A|x||1200500000|failed|no"),
            (
                &format!(
                    "{fails}<testcase name='y'><error>Test was interrupted by user.</error></testcase>"
                ),
                false,
                "A|x||1200500000|failed|no",
            ),
            (&format!("{fails}{passes}"), true, "A|x||1201500000|failed|no"),
            (&format!("{go}{fails}{passes}"), true, "A|x||1201500000|rerun|no"),
            (
                &format!("{fails}{passes}").replace("\"x\"", "\"x()\""),
                true,
                "A|x()||1201500000|rerun|no",
            ),
            (
                &format!("{fails}{fails}{}", fails.replace("\"no", "\"nor")),
                false,
                "A|x||3601500000|failed|no\nnor",
            ),
            (
                r#"<testcase name="a" result="completed"><skipped/><failure message="a.cc:4">a.cc:4 why</failure></testcase>
                   <testcase name="b" result="skipped"><skipped/></testcase>"#,
                false,
                "|a||0|failed|a.cc:4 why",
            ),
            (
                r#"<testsuite name="b_t"><testcase name="a"/><failure type="WARN"/><error message="it died"/></testsuite>"#,
                false,
                "b_t|||0|failed|it died; b_t|a||0|passed|",
            ),
            (
                r#"<testsuite name="Holder-20270104125624"><testcase name="a"/><testcase classname="/w/a.py" name="b"><failure type="WARN"/></testcase></testsuite>"#,
                true,
                "Holder|a||0|passed|; a.py|b||0|passed|",
            ),
            (
                r#"<testcase name="a"><failure type="test timeout"/><rerunFailure><system-out>again</system-out></rerunFailure><system-out>out</system-out><system-err>why</system-err></testcase>"#,
                false,
                "|a||0|failed|test timeout\nout\nwhy",
            ),
            (
                &format!("<testsuite>{go}{fails}</testsuite><testsuite>{go}{passes}</testsuite>"),
                true,
                "A|x||1201500000|failed|no",
            ),
            (
                r#"<testcase name="a" status="notrun"/><testcase name="b" status="disabled"/>"#,
                true,
                "",
            ),
            (
                r#"<testcase name="a" status="notrun"><skipped message="Required Files Missing"/><system-out>no file</system-out></testcase>
                   <testcase name="b" status="notrun"><skipped message="SKIP_RETURN_CODE=77"/><system-out/></testcase>
                   <testcase name="c" status="fail"><failure message="Subprocess aborted"/><system-out>1 != 2</system-out></testcase>
                   <testcase name="d" status="run"><system-out>fine</system-out></testcase>
                   <testcase name="e"><skipped message="Insufficient resources"/></testcase>"#,
                false,
                "|a||0|failed|no file; |c||0|failed|Subprocess aborted\n1 != 2; |d||0|passed|",
            ),
            (
                r#"<testcase name="x" time="NaN"><flakyFailure message="a"><stackTrace>b</stackTrace></flakyFailure></testcase>"#,
                true,
                "|x||0|rerun|a\nb",
            ),
            (
                r#"<testcase name="a"><skipped/></testcase><testcase name="b"><skipped type="todo"/><failure/></testcase>"#,
                true,
                "",
            ),
            (
                r#"<testcase name="a"><skipped type="pytest.skip"/><failure message="a subtest"/></testcase>
                   <testcase name="b"><skipped type="pytest.skip"/></testcase>"#,
                false,
                "|a||0|failed|a subtest",
            ),
            (
                r#"<testcase name="a"><skipped/><error message="teardown"/></testcase>"#,
                false,
                "|a||0|failed|teardown",
            ),
            (
                r#"<testsuite name="a"><testsuite name="b"><testcase classname="test" name="x"/></testsuite><testcase classname="test" name="x"/></testsuite>"#,
                true,
                "a|x||0|passed|; a b|x||0|passed|",
            ),
            (
                r#"<testsuites name="vitest tests"><testcase name="ran" time="0.000004"/><testcase name="left" time="0"/>
                   <testcase name="unread" time="0"><failure message="no"/></testcase></testsuites>"#,
                false,
                "|ran||4|passed|; |unread||0|failed|no",
            ),
            (
                r#"<testsuite name="Root Suite" file="/w/a.js"/><testsuite name="s"><testcase name="x"/></testsuite>"#,
                true,
                "s|x|a.js|0|passed|",
            ),
            (
                r#"<testcase name="x"><failure message="hun&amp;quot;ter22">&lt;3 hun"ter22<![CDATA[ <b>]]></failure><system-out>out</system-out></testcase><testcase name="cut"#,
                false,
                "|x||0|failed|***\n<3 *** <b>",
            ),
        ] {
            let secrets = Secrets::of(&[("KEY".to_owned(), "hun\"ter22".to_owned())].into());
            let mut cases = Cases { root: "/w/".to_owned(), is_green, ..Cases::default() };
            assert_eq!(
                read(text, &mut |case, around| cases.add(case, around, &secrets)).is_err(),
                text.ends_with("cut")
            );
            let end = |it: &TestCase| {
                if it.failed {
                    "failed"
                } else if it.rerun {
                    "rerun"
                } else {
                    "passed"
                }
            };
            let said = cases.all.values().map(|it| {
                format!("{}|{}|{}|{}|{}|{}", it.suite, it.name, it.file, it.us, end(it), it.message)
            });
            assert_eq!(Vec::from_iter(said).join("; "), want, "{text}");
        }
    }

    #[test]
    fn a_long_message_keeps_both_its_ends() {
        let (long, outputs) = ("é".repeat(500_000), "<system-out/>".repeat(20_000));
        let text = format!("<testcase><failure>first {long} last</failure>{outputs}</testcase>");
        let mut cases = Cases::default();
        read(&text, &mut |case, around| cases.add(case, around, &Secrets::default())).unwrap();
        let message = cases.all.pop_first().unwrap().1.message;
        assert!(message.starts_with("first é") && message.ends_with("é last"), "{message}");
        assert!(message.len() <= MESSAGE_BYTES_MAX);
    }

    #[test]
    fn failure_is_kept_after_the_test_limit_is_reached() {
        let dir = tempfile::tempdir().unwrap();
        let report = r#"<testsuite><testcase name="z"><failure/></testcase></testsuite>"#;
        std::fs::write(dir.path().join("junit.xml"), report).unwrap();
        let passed = |it| ([format!("{it:06}"), String::new(), String::new()], TestCase::default());
        let before = Cases { all: (0..CASES_MAX).map(passed).collect(), ..Cases::default() };
        let (root, source) = (Dir::open(dir.path()).unwrap(), (None, Vec::new(), UNIX_EPOCH));
        let (cases, notes) = find(&root, (before, source), &Secrets::default());
        assert_eq!((cases.len(), cases.iter().filter(|it| it.failed).count()), (CASES_MAX, 1));
        assert_eq!(notes, ["test results truncated to the limit of 100000 tests per job"]);
    }
}
