//! Checks the parser against `workflows.txt`, a table of workflow snippets that GitHub is believed
//! to accept or reject.

use steading_workflow::parse;

#[test]
fn every_case_is_accepted_or_rejected_as_expected() {
    let (mut passed, mut failures) = (0, Vec::new());
    for (number, line) in include_str!("workflows.txt").lines().enumerate() {
        if line.trim().is_empty() || line.starts_with('#') {
            continue;
        }
        let actual = match check(line) {
            Ok(()) => {
                passed += 1;
                continue;
            }
            Err(actual) => actual,
        };
        failures.push(format!("line {}: {line}\n    {actual}", number + 1));
    }
    println!("{passed} cases pass, {} fail", failures.len());
    assert!(failures.is_empty(), "{}", failures.join("\n"));
}

fn check(line: &str) -> Result<(), String> {
    let (place, rest) = line.split_once('|').expect("a case says where it stands");
    // Split at the last `|`, because an expression may contain one but the expected result never
    // does.
    let (text, wanted) = rest.rsplit_once('|').expect("a case says what is wanted");
    let (text, wanted) = (text.trim(), wanted.trim());
    let file = match place.trim() {
        "file" => text.replace('~', "\n"),
        "on" => format!("on: {text}\njobs: {{a: {{runs-on: x, steps: []}}}}\n"),
        "job" => format!("on: push\njobs:\n  a:\n    runs-on: x\n    steps: []\n    {text}\n"),
        "step" => {
            format!("on: push\njobs:\n  a:\n    runs-on: x\n    steps:\n      - {text}\n")
        }
        other => panic!("`{other}` is no place for a case"),
    };
    let actual = match parse("ci.yml", file.as_bytes(), None) {
        Ok(_) => "good".to_owned(),
        Err(errors) => errors[0].to_string(),
    };
    let same = if wanted == "good" { actual == wanted } else { actual.contains(wanted) };
    if same { Ok(()) } else { Err(actual) }
}
