//! Tests that the built-in artifact actions handle their inputs as GitHub's do, and that
//! `stead artifacts` downloads safely.

use crate::checkout::{commit, git, repository};
use crate::support::{CommandOutput, TestDir};

/// Download cases: the artifacts to upload, the version of `actions/download-artifact`, and its
/// inputs. `FOUND` lists the expected files for each case.
const DOWNLOADS: [(&str, &str, &str); 7] = [
    ("one", "v8", "{}"),
    ("one", "v4", "{}"),
    ("one two", "v8", "{}"),
    ("one two", "v8", "{pattern: 'o*'}"),
    ("one two", "v4", "{pattern: 'o*'}"),
    ("one two", "v8", "{pattern: '!one'}"),
    ("one two", "v8", "{merge-multiple: true}"),
];

const FOUND: [&str; 7] =
    ["f-one", "one/f-one", "one/f-one two/f-two", "f-one", "one/f-one", "f-two", "f-one f-two"];

#[test]
fn download_overwrites_tracked_files_only_for_a_named_artifact() {
    let place = repository();
    place.write("src/f", "mine");
    let upload = "{uses: actions/upload-artifact@v7, with: {name: '${{ vars.NAME }}', path: f}}";
    place.write(
        "p.yml",
        format!(
            "on: push\njobs:\n  a: {{runs-on: host, steps: [run: echo -n theirs > f, {upload}]}}"
        ),
    );
    commit(&place, "two");
    let get = |more: &[&str]| place.run(&[&["artifacts", "get"], more].concat());
    for (name, why) in
        [(".tool", "may read as configuration"), ("src", "overwrite files that Git tracks")]
    {
        place.run(&["run", "p.yml", "--var", &format!("NAME={name}")]).assert_exit(0);
        get(&["--dir", "."]).assert_exit(2).assert_contains(why);
        get(&["--dir", "absent/.."]).assert_exit(2).assert_contains(why);
        get(&["--dir", "new/artifacts"]).assert_exit(0);
        assert_eq!(git(&place, &["status", "--porcelain"]), "");
    }
    let around = tempfile::tempdir().unwrap();
    std::fs::create_dir_all(around.path().join("src/.git")).unwrap();
    get(&["--dir", around.path().to_str().unwrap()])
        .assert_exit(2)
        .assert_contains("is a Git repository");
    assert!(!around.path().join("src/f").exists());
    get(&["--dir", "absent2/."]).assert_exit(0);
    get(&["src", "--dir", "."]).assert_exit(0);
    assert_eq!(std::fs::read_to_string(place.path().join("src/f")).unwrap(), "theirs");
}

#[test]
fn single_artifact_gets_no_subdirectory_since_v5() {
    for ((names, release, with), found) in DOWNLOADS.iter().zip(FOUND) {
        let uploads = names.split(' ').map(|name| {
            format!(
                "- run: echo x > f-{name}
      - {{uses: actions/upload-artifact@v7, with: {{name: {name}, path: f-{name}}}}}
      "
            )
        });
        let with = with.replace('{', "{path: got, ").replace(", }", "}");
        let steps = format!(
            "{}- {{uses: actions/download-artifact@{release}, with: {with}}}
      - run: cd got; echo found $(find * -type f | sort)",
            uploads.collect::<String>()
        );
        run(&steps).assert_exit(0).assert_contains(&format!("| found {found}\n"));
    }
}

#[test]
fn old_versions_upload_hidden_files_and_raw_uploads_report_sha256() {
    let steps = "- run: echo 1 | tee f .coverage
      - {uses: actions/upload-artifact@v4.3.6, with: {name: old, path: .coverage}}
      - {uses: actions/upload-artifact@v4, with: {name: new, path: .coverage}}
      - {uses: actions/upload-artifact@v7, id: f, with: {path: f, archive: false}}
      - run: echo '${{ steps.f.outputs.artifact-digest }}  f' | sha256sum -c";
    let said = run(steps)
        .assert_exit(0)
        .assert_contains("artifact `old`: 1 file")
        .assert_contains("Artifact `new` will not be uploaded");
    said.assert_contains("\ndownload 2 artifacts: stead artifacts get run-1 --dir artifacts\n");
}

#[test]
fn artifact_commands_default_to_the_latest_run() {
    let place = TestDir::empty();
    let upload =
        |name| format!("{{uses: actions/upload-artifact@v7, with: {{name: {name}, path: f}}}}");
    let steps = format!("[{{run: 'echo 1 >f'}}, {}, {}]", upload("dist"), upload("docs"));
    place.write(
        "ci.yml",
        format!("on: push\njobs: {{a: {{runs-on: ubuntu-latest, steps: {steps}}}}}"),
    );
    let fetched = place.run(&["run", "ci.yml", "--artifacts", "all"]).assert_exit(0);
    assert!(!fetched.out.contains("artifacts get"), "{fetched}");
    place
        .run(&["watch"])
        .assert_exit(0)
        .assert_contains("download 2 artifacts: stead artifacts get run-1 --dir artifacts");
    let listed = place.run(&["artifacts", "list"]).assert_exit(0);
    assert_eq!(listed.out, "NAME  FILES  SIZE\ndist  1      2 B\ndocs  1      2 B\n");
    place.run(&["artifacts", "get", "docs", "--dir", "got"]).assert_exit(0);
    assert!(place.path().join("got/docs/f").exists() && !place.path().join("got/dist").exists());
    place.run(&["artifacts", "list", "7"]).assert_exit(2).assert_contains("run-7 not found");
}

#[test]
fn inputs_are_refused_that_github_refuses() {
    let upload = "actions/upload-artifact@v7";
    for (action, with, told) in [
        (
            upload,
            "{path: a, include-hidden-files: ''}",
            "`include-hidden-files`: expected `true` or `false`, found an empty string",
        ),
        (
            upload,
            "{path: a, retention-days: week}",
            "`retention-days`: expected a number of days, found `week`",
        ),
        (
            upload,
            "{path: a, compression-level: 12}",
            "`compression-level`: expected a number from 0 to 9, found `12`",
        ),
        (
            upload,
            "{path: a, if-no-files-found: fail}",
            "`if-no-files-found`: expected `warn`, `error` or `ignore`, found `fail`",
        ),
        (upload, "{path: a, name: '${{ vars.NONE }}'}", "invalid artifact name: `name` is empty"),
        (
            "actions/download-artifact@v8",
            "{artifact-ids: '1, dist'}",
            "`dist` in `artifact-ids`: expected a number",
        ),
        ("actions/download-artifact@v8", "{name: a, artifact-ids: 1}", "cannot be used together"),
    ] {
        run(&format!("- run: echo x > a\n      - {{uses: {action}, with: {with}}}"))
            .assert_exit(1)
            .assert_contains(told);
    }
    let unknown =
        format!("- run: echo x > a\n      - {{uses: {upload}, with: {{path: a, exclude: b}}}}");
    run(&unknown)
        .assert_exit(0)
        .assert_contains("Unexpected input(s) 'exclude' for `actions/upload-artifact`")
        .assert_contains(", valid inputs are ['archive', ");
}

#[test]
fn upload_outputs_the_artifact_id_and_url() {
    let said = run("- run: echo x > a
      - {uses: actions/upload-artifact@v7, id: up, with: {path: a}}
      - run: echo 'id ${{ steps.up.outputs.artifact-id }} at ${{ steps.up.outputs.artifact-url }}'
      - {uses: actions/download-artifact@v8, with: {artifact-ids: '${{ steps.up.outputs.artifact-id }}, 7', path: got}}
      - run: cat got/a");
    let said = said
        .assert_exit(0)
        .assert_contains("| x\n")
        .assert_contains("artifact `7` not found in this run; downloading the other artifacts");
    let line = said.out.lines().find_map(|line| line.strip_prefix("a | id ")).unwrap();
    let (id, url) = line.split_once(" at ").unwrap();
    assert!(id.parse::<u32>().is_ok() && url.ends_with(&format!("/artifacts/{id}")), "{line}");
}

/// A cached step masks values that it reads from a source file and an artifact. Both files must
/// stay intact for the other matrix jobs.
#[test]
fn what_a_cached_step_masks_stays_in_artifacts_and_in_the_source() {
    let place = TestDir::empty();
    place.write("src/test.env", "KEY=tok-4f9a17c2ee");
    place.write(
        "ci.yml",
        "on: push
jobs:
  a:
    runs-on: ubuntu-latest
    steps:
      - run: echo KEY=tok-58d1b0a6f3 > login.env
      - {uses: actions/upload-artifact@v7, with: {name: login, path: login.env}}
  b:
    needs: a
    strategy: {matrix: {leg: [1, 2, 3]}}
    runs-on: ubuntu-latest
    steps:
      - uses: actions/checkout@v6
      - {uses: actions/download-artifact@v8, with: {name: login, path: '~/login'}}
      - run: mv test.env ~/login
      - run: |
          for file in ~/login/*; do echo \"::add-mask::$(cut -d= -f2 $file)\"; done
          sleep 0.2; echo made > made
        x-steading: {cache: true}
      - run: cat made ~/login/login.env | grep -c .
",
    );
    for _ in 0..2 {
        let run = ["run", "ci.yml", "--source", "src", "--slots", "2", "--verbose"];
        place.run(&run).assert_exit(0).assert_contains("| 2\n");
    }
}

fn run(steps: &str) -> CommandOutput {
    let place = TestDir::empty();
    let job = format!("runs-on: ubuntu-latest\n    steps:\n      {steps}\n");
    place.write("ci.yml", format!("on: push\njobs:\n  a:\n    {job}"));
    place.run(&["run", "ci.yml", "--verbose"])
}

#[test]
fn retry_downloads_again_and_never_replaces_a_directory_with_a_file() {
    let place = TestDir::empty();
    place.write(
        "p.yml",
        "on: push
jobs:
  a:
    runs-on: host
    x-steading: {resources: {cpu: 4000}}
    steps:
      - run: echo $GITHUB_RUN_ATTEMPT >app
      - {uses: actions/upload-artifact@v4, with: {name: app, path: app}}
      - run: test $GITHUB_RUN_ATTEMPT = 2",
    );
    place.run(&["run", "p.yml", "--artifacts", "out"]).assert_exit(1);
    place.run(&["retry"]).assert_exit(0);
    assert_eq!(std::fs::read_to_string(place.path().join("out/app/app")).unwrap(), "2\n");
    for (own, dir, named) in [("a/app/app/main.py", "a", "a/app/app"), ("b/app", "b", "b/app")] {
        let own = place.write(own, "mine");
        let said = place.run(&["artifacts", "get", "--dir", dir]).assert_exit(2);
        said.assert_contains(&format!("`{named}` already exists and cannot be replaced"));
        assert_eq!(std::fs::read_to_string(own).unwrap(), "mine");
    }
}

#[test]
fn retry_replaces_the_merged_artifact() {
    let place = TestDir::empty();
    let steps = [
        "run: echo $GITHUB_RUN_ATTEMPT | tee f f$GITHUB_RUN_ATTEMPT",
        "{uses: actions/upload-artifact@v4, with: {name: coverage, path: 'f*'}}",
        "uses: actions/upload-artifact/merge@v4",
        "run: test $GITHUB_RUN_ATTEMPT = 2",
    ];
    let job = format!("{{runs-on: host, steps: [{}]}}", steps.join(", "));
    place.write("p.yml", format!("on: push\njobs: {{a: {job}}}"));
    place.run(&["run", "p.yml", "--artifacts", "out"]).assert_exit(1);
    place.run(&["retry"]).assert_exit(0);
    let merged = std::fs::read_to_string(place.path().join("out/merged-artifacts/f"));
    assert_eq!(merged.unwrap(), "2\n");
    place.run(&["artifacts", "list"]).assert_contains("merged-artifacts  2 ");
}

#[test]
fn a_log_that_is_still_growing_is_uploaded() {
    let place = TestDir::empty();
    place.write(
        "p.yml",
        "on: push
jobs:
  a:
    runs-on: host
    steps:
      - run: |
          mkdir logs; yes line | head -c 30000000 >logs/server
          while :; do echo line; done >>logs/server 2>&1 &
      - {uses: actions/upload-artifact@v4, with: {name: file, path: logs/server}}
      - {uses: actions/upload-artifact@v4, with: {name: directory, path: logs}}
",
    );
    place.run(&["run", "p.yml", "--artifacts", "out"]).assert_exit(0);
    for name in ["file", "directory"] {
        let log = std::fs::read(place.path().join("out").join(name).join("server")).unwrap();
        assert!(log.len() >= 30_000_000 && log == b"line\n".repeat(log.len() / 5), "{name}");
    }
}
