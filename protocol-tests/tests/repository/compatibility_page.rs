//! Checks that each row of the compatibility page names a test that exists, or gives the reason why
//! the row has no test.

use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};

/// The name and directory of each crate that is searched for tests.
const CRATES: &[(&str, &str)] = &[
    ("stead", "ops/cli"),
    ("steading-agent", "agent"),
    ("steading-cas", "proto/cas"),
    ("steading-coordinator", "coordinator"),
    ("steading-core", "coordinator/core"),
    ("steading-planner", "coordinator/planner"),
    ("steading-protocol-tests", "protocol-tests"),
    ("steading-workflow", "proto/workflow"),
];

/// Marks a row that has no test because the behavior is not implemented.
const UNSUPPORTED: &str = "Not supported: ";

/// Expected number of rows in each table of the compatibility page, in page order.
const ROWS: &[usize] = &[70, 24];

#[test]
fn what_workflows_rely_on_has_a_test_or_a_reason() {
    let text = read(&root().join("ops/docs/compatibility.md"));
    let (mut tables, tests) = (Vec::new(), tests());
    let mut faults = Vec::new();
    for row in text.lines().filter_map(Row::parse) {
        match tables.last_mut() {
            Some(last) if row.number == *last + 1 => *last = row.number,
            _ => tables.push(row.number),
        }
        faults.extend(row.fault(&tests).map(|why| format!("row {}: {why}", row.number)));
    }
    assert!(faults.is_empty(), "{faults:#?}");
    assert_eq!(tables, ROWS, "no row is left out");
}

#[test]
fn a_row_without_proof_is_noticed() {
    let tests = BTreeSet::from(["stead runs::it_works".to_owned()]);
    for (line, wanted) in [
        ("| 1 | x | `stead runs::it_works` |", None),
        ("| 1 | x | Not supported: Windows |", None),
        ("| 1 | x | `stead runs::it_works` (files only) |", None),
        ("| 1 | x | |", Some("neither a test nor a reason")),
        ("| 1 | x | `it works` |", Some("neither a test nor a reason")),
        ("| 1 | x | planned |", Some("neither a test nor a reason")),
        ("| 1 | x | `stead runs::it_worked` |", Some("there is no test `stead runs::it_worked`")),
    ] {
        let fault = Row::parse(line).expect("a row").fault(&tests);
        assert_eq!(fault.as_deref(), wanted, "{line}");
    }
}

/// A numbered table row. Its last cell names the tests.
struct Row<'a> {
    number: usize,
    proof: &'a str,
}

impl<'a> Row<'a> {
    fn parse(line: &'a str) -> Option<Self> {
        let (number, rest) = line.strip_prefix("| ")?.split_once(" | ")?;
        let (_, proof) = rest.strip_suffix('|')?.rsplit_once("| ")?;
        Some(Self { number: number.parse().ok()?, proof })
    }

    fn fault(&self, tests: &BTreeSet<String>) -> Option<String> {
        let quoted = self.proof.split('`').skip(1).step_by(2);
        let named: Vec<&str> = quoted.filter(|text| text.contains("::")).collect();
        if let Some(unknown) = named.iter().find(|name| !tests.contains(**name)) {
            return Some(format!("there is no test `{unknown}`"));
        }
        let has_proof = !named.is_empty() || self.proof.contains(UNSUPPORTED);
        (!has_proof).then(|| "neither a test nor a reason".to_owned())
    }
}

/// Returns the name of every test in the form
/// `steading-agent runner::shell::tests::shells_follow_a_table`: the crate, then Cargo's name for
/// the test. If a file is its own test binary, the file's name precedes the test's name.
fn tests() -> BTreeSet<String> {
    let mut found = BTreeSet::new();
    for (name, folder) in CRATES {
        for part in ["src", "tests"] {
            let top = root().join(folder).join(part);
            let mut files = Vec::new();
            walk(&top, &mut files);
            for file in files {
                let module = file.strip_prefix(&top).expect("it lies in there").with_extension("");
                let module = module.to_string_lossy().replace('/', "::");
                let module = module.trim_end_matches("::mod").trim_end_matches("::main");
                found.extend(tests_of(&read(&file)).map(|test| format!("{name} {module}::{test}")));
            }
        }
    }
    found
}

/// Returns the tests in a source file. A test in an inline module is prefixed with that module's
/// name.
fn tests_of(text: &str) -> impl Iterator<Item = String> {
    let (mut module, mut is_test) = ("", false);
    text.lines().filter_map(move |line| {
        if let Some(name) = line.strip_prefix("mod ").and_then(|rest| rest.strip_suffix(" {")) {
            module = name;
        }
        let line = line.trim_start();
        is_test |= line.starts_with("#[test]") || line.starts_with("#[tokio::test");
        let line = line.strip_prefix("async ").unwrap_or(line);
        let name = line.strip_prefix("fn ").filter(|_| is_test)?.split('(').next()?;
        is_test = false;
        Some(if module.is_empty() { name.to_owned() } else { format!("{module}::{name}") })
    })
}

fn walk(folder: &Path, files: &mut Vec<PathBuf>) {
    for entry in fs::read_dir(folder).into_iter().flatten() {
        let path = entry.expect("a folder of sources can be listed").path();
        if path.is_dir() {
            walk(&path, files);
        } else if path.extension().is_some_and(|extension| extension == "rs") {
            files.push(path);
        }
    }
}

fn read(path: &Path) -> String {
    fs::read_to_string(path).unwrap_or_else(|error| panic!("{}: {error}", path.display()))
}

fn root() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("..")
}
