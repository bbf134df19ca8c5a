//! Tests cached steps in jobs that mask values at run time.

use std::process::Stdio;

use super::{is_not_cached, run};
use crate::support::TestDir;

/// These unusual steps must finish and report the same errors in every run, whether or not they are
/// cached.
#[test]
fn unusual_steps_finish_and_replay_the_same_output() {
    let place = TestDir::empty();
    place.write("src/a.c", "");
    place.write(
        "ci.yml",
        r#"on: push
jobs:
  a:
    runs-on: ubuntu-latest
    steps:
      - run: |
          echo ::add-mask::hunter2222
          mkdir ~/x; echo 'echo "it has ${#DEPLOY} letters"' > ~/x/tell.sh
      - name: pipe
        continue-on-error: true
        run: rm $GITHUB_STEP_SUMMARY; mkfifo $GITHUB_STEP_SUMMARY
        x-steading: {cache: {inputs: [], outputs: []}}
      - name: deep
        run: perl -e 'for (1..3000) { mkdir "d"; chdir "d" }'
        x-steading: {cache: {inputs: [], outputs: ['?out']}}
      - run: test -z "$(ls -A)"
      - name: home
        env: {DEPLOY: hunter2222}
        run: sh ~/x/tell.sh
        x-steading: {cache: true}
      - name: stopped
        run: |
          echo ::stop-commands::until-then
          echo ::error::it is none
          echo ::until-then::
        x-steading: {cache: {inputs: [], outputs: []}}
      - name: finds
        run: |
          echo '{"problemMatcher": [{"owner": "x", "pattern": [{
            "regexp": "^E (.*):(\\d+) (.*)$", "file": 1, "line": 2, "message": 3}]}]}' > m.json
          echo > made.c
          echo ::add-matcher::m.json
          echo "E made.c:3 a bad thing"
        x-steading: {cache: {inputs: [], outputs: [m.json, made.c]}}
      - name: drops
        run: |
          echo '{"problemMatcher": [{"owner": "y", "pattern": [{"regexp": "^F (.*)$", "message": 1}]}]}' > n
          echo ::add-matcher::n
          echo "F another one"
        x-steading: {cache: {inputs: [], outputs: []}}
"#,
    );
    for cached in [false, true] {
        let said = run(&place).assert_exit(0);
        let said = said
            .assert_contains("a | it has 10 letters")
            .assert_contains("error: made.c:3: a bad thing");
        let said = said.assert_contains("error: another one");
        // This step fails without a cache too.
        let said = said.assert_contains("with something other than a regular file");
        assert!(!said.out.contains("error: it is none"), "{said}");
        let finds = said.out.lines().find(|line| line.contains(" finds … ok"));
        assert_eq!(finds.map(|line| line.ends_with("(cached)")), Some(cached), "{said}");
    }
}

#[test]
fn uncacheable_reason_does_not_leak_masked_values() {
    let place = TestDir::empty();
    place.write("src/a.c", "");
    place.write(
        "ci.yml",
        "on: push
jobs:
  a:
    runs-on: ubuntu-latest
    steps:
      - run: |
          t=tok-$(cat /proc/sys/kernel/random/uuid)
          echo \"::add-mask::$t\"
          mkdir -p ~/at-$t; echo x > ~/at-$t/x
        x-steading: {cache: true}
",
    );
    for _ in 0..2 {
        let output = run(&place).assert_exit(0).to_string();
        assert!(is_not_cached(&output, "mask") && !output.contains("at-tok-"), "{output}");
    }
}

#[test]
fn script_in_home_receives_per_run_variables() {
    let place = TestDir::empty();
    place.write("src/a.c", "");
    place.write(
        "ci.yml",
        "on: push
jobs:
  a:
    runs-on: ubuntu-latest
    env: {BUILD: 'number ${{ github.run_id }}'}
    steps:
      - run: mkdir ~/x; echo 'echo of $BUILD.' > ~/x/tell.sh
      - run: sh ~/x/tell.sh
        x-steading: {cache: true}
",
    );
    for number in 1..=2 {
        run(&place).assert_exit(0).assert_contains(&format!("a | of number {number}."));
    }
}

/// The step summary is a sparse file with an apparent size of 40 GiB.
#[test]
fn huge_sparse_step_summary_fails_quickly() {
    let place = TestDir::empty();
    place.write("src/a.c", "");
    place.write(
        "ci.yml",
        "on: push
jobs:
  a:
    runs-on: ubuntu-latest
    steps:
      - run: echo ::add-mask::hunter2222
      - run: truncate -s 40G $GITHUB_STEP_SUMMARY; echo x > out
        x-steading: {cache: {inputs: [], outputs: [out]}}
",
    );
    run(&place).assert_exit(1).assert_contains("42949672960 bytes, the limit is");
}

#[test]
fn symlink_named_like_an_excluded_directory_is_searched_for_secrets() {
    let job = "on: push
jobs:
  a:
    runs-on: host
    steps:
      - run: echo ::add-mask::hunter22
      - run: mkdir t; ln -s hunter$((20 + MORE)) t/data.l
        x-steading: {cache: {inputs: [], outputs: [t, '!**/data*/**']}}
";
    for (more, again) in [("1", "1 cached"), ("2", "steps: 2 executed")] {
        let place = TestDir::empty();
        place.write("p.yml", job.replace("MORE", more));
        place.run(&["run", "p.yml"]).assert_exit(0);
        place.run(&["run", "p.yml"]).assert_exit(0).assert_contains(again);
    }
}

#[test]
fn large_secrets_are_masked_in_little_memory() {
    let place = TestDir::empty();
    let lines = (0..3_000_u64).map(|it| format!("{:016x}", it.wrapping_mul(0x9e37_79b9_7f4a_7c15)));
    let lines = Vec::from_iter(lines.map(|it| format!("{it}+{it}/{it}")));
    let peak_kib = |lines: &[String]| {
        let step = "{run: 'echo \"<$A>\"; echo \"$B\" | tail -n 1 | base64', env: {A: '${{ secrets.A }}', B: '${{ secrets.B }}'}}";
        let wait = "{run: 'echo measure; until test -e ${{ vars.GO }}; do sleep 0.05; done'}";
        place.write(
            "ci.yml",
            format!("on: push\njobs: {{a: {{runs-on: host, steps: [{step}, {wait}]}}}}"),
        );
        let shared = crate::support::job_visible_dir();
        let go = shared.path().join("go");
        let (a, b) = lines.split_at(lines.len() / 2);
        let mut stead =
            place.stead(&["run", "ci.yml", "-v", "--var", &format!("GO={}", go.display())]);
        stead
            .args(["--secret", "A", "--secret", "B"])
            .env("A", a.join("\n"))
            .env("B", b.join("\n"));
        let child = stead.stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap();
        let (path, mut status) = (format!("/proc/{}/status", child.id()), String::new());
        let said =
            crate::support::wait_for(child, &["a | <***>", "a | ***", "a | measure"], || {
                status = std::fs::read_to_string(path).unwrap();
                std::fs::write(&go, "").unwrap();
            });
        said.assert_exit(0);
        let peak = status.lines().find_map(|it| it.strip_prefix("VmHWM:")).unwrap();
        peak.trim_end_matches("kB").trim().parse::<u64>().unwrap()
    };
    let (small, large) = (peak_kib(&lines[..2]), peak_kib(&lines));
    assert!(large < small + (30 << 10), "150 KB of secrets took {small} KiB to {large} KiB");
}
