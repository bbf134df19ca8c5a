//! Tests `stead run --verify-cache`.

use super::{run, run_with, write};
use crate::support::TestDir;

const MATCHES: &str = "[steading] cache verification: the result matches the cached result";
const DIFFERS: &str = "warning: cache verification: the result differs from the cached result: ";

#[test]
fn verification_executes_the_step_and_reports_differing_paths() {
    for (script, report) in [
        ("echo same > out", MATCHES.to_owned()),
        ("echo same > out; date +%N > stamp", format!("{DIFFERS}`stamp`")),
    ] {
        let place = TestDir::empty();
        write(&place, &format!("- {{run: '{script}', x-steading: {{cache: true}}}}"));
        let first = run_with(&place, &["--verify-cache"]).assert_exit(0);
        assert!(!first.out.contains("cache verification"), "there is no hit yet: {first}");
        run_with(&place, &["--verify-cache"])
            .assert_exit(0)
            .assert_contains("steps: 2 executed")
            .assert_contains(&format!("a | {report}\n"));
        run(&place).assert_exit(0).assert_contains("1 cached");
    }
}
