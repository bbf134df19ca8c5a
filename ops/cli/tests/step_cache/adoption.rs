//! Tests the ways to turn the step cache on for many steps at once.

use super::run_with;
use crate::support::TestDir;

const WORKFLOW: &str = "on: push
#workflow x-steading: {cache: true}
jobs:
  a:
    runs-on: host
    #job x-steading: {cache: true}
    steps:
      - uses: actions/checkout@v6
      - run: cp a.c built
      - run: cat built
      - {run: echo opted out, x-steading: {cache: false}}
      - run: test -n '${{ secrets.S }}'
  b:
    runs-on: host
    steps: [{run: echo other job}]
";

#[test]
fn cache_setting_applies_to_all_run_steps_without_secrets() {
    for (level, flag, hits) in
        [("#job ", None, 2), ("#workflow ", None, 3), ("#none ", Some("--cache"), 3)]
    {
        let place = TestDir::empty();
        place.write("src/a.c", "source\n");
        place.write("ci.yml", WORKFLOW.replace(level, ""));
        let options = Vec::from_iter(["--secret", "S=hunter22"].into_iter().chain(flag));
        run_with(&place, &options).assert_exit(0);
        run_with(&place, &options)
            .assert_exit(0)
            .assert_contains("a | source\n")
            .assert_contains(&format!("{hits} cached"));
    }
}
