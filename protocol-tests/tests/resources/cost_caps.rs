//! Tests the monthly cost reports and spending caps that `ops/docs/cost.md` describes.

use crate::STEAD;

use serde_json::Value;
use steading_protocol_tests::test_farm::{Farm, wait_for};

const ONE_JOB: &str = "on: push\njobs: {a: {runs-on: ubuntu-latest, steps: [{run: sleep 0.2}]}}\n";

/// Prices a slot at 1 per millisecond. The cap of the project `capped` is below the cost of one
/// job.
const SETTINGS: &str = r#"{"data_dir": "coordinator", "slot_hour_prices": {"default": 3600000},
    "monthly_caps": {"capped": 199.5, "free": 1e12}}"#;

#[test]
fn a_project_that_has_spent_its_cap_is_refused_with_the_reason_and_others_are_not() {
    let farm = Farm::new(STEAD);
    std::fs::write(farm.dir().join("farm.json"), SETTINGS).unwrap();
    let at = farm.endpoint();
    let start =
        || farm.spawn("c", &["coordinator", "--config", "farm.json", "--listen", &at], false);
    let (coordinator, _agent) = (start(), farm.agent("a"));
    let source = farm.project("one", ONE_JOB, &[]).display().to_string();
    let submit = |project: &str| {
        let words = ["submit", &source, "--wait", "--project", project];
        let out = farm.stead(&[&words[..], &["--coordinator", &at]].concat());
        (out.status.code(), String::from_utf8(out.stderr).unwrap())
    };
    let cost = |month: &[&str]| {
        let out = farm.stead(&[&["cost", "--json", "--coordinator", &at], month].concat());
        serde_json::from_slice::<Value>(&out.stdout).unwrap_or_default()
    };
    wait_for("idle slots", || cost(&[])["idle"][0]["cost"].as_f64().is_some_and(|cost| cost > 0.0));
    assert_eq!(submit("capped").0, Some(0));
    let jobs = cost(&[])["jobs"].clone();
    assert_eq!((&jobs[0]["project"], &jobs[0]["pool"]), (&"capped".into(), &"default".into()));
    assert!(jobs[0]["slot_ms"].as_u64().unwrap() >= 200, "{jobs}");
    assert_eq!(jobs[0]["cost"].as_f64(), jobs[0]["slot_ms"].as_f64());

    coordinator.kill_9();
    let mut coordinator = start();
    wait_for("the same rows", || cost(&[])["jobs"] == jobs);
    let (code, said) = submit("capped");
    assert!(code == Some(2) && said.contains("reached its monthly cap of 199.5"), "{said}");
    assert_eq!(submit("free").0, Some(0));

    assert_eq!(cost(&[])["caps"][0]["spent"], jobs[0]["cost"]);
    let then = cost(&["2001-2"]);
    assert!(then["month"] == "2001-02" && then["jobs"] == serde_json::json!([]), "{then}");
    assert_eq!((&then["idle"], &then["caps"][0]["spent"]), (&then["jobs"], &0.0.into()));
    assert_eq!(farm.stead(&["cost", "May", "--coordinator", &at]).status.code(), Some(2));

    let spent = jobs[0]["cost"].as_f64().unwrap();
    let near = SETTINGS.replace("199.5", &(spent + 1.0).to_string());
    let unpriced = SETTINGS.replace("default", "other");
    for (settings, want) in
        [(near, "new runs are rejected once"), (unpriced, "the pool has no price")]
    {
        coordinator.kill_9();
        std::fs::write(farm.dir().join("farm.json"), settings).unwrap();
        coordinator = start();
        wait_for("the coordinator", || !cost(&[]).is_null());
        let (code, said) = submit("capped");
        assert!(code == Some(0) && said.contains(want), "{said}");
    }
}
