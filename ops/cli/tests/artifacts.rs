//! Tests that the built-in artifact actions handle their inputs as GitHub's do, and that
//! `stead artifacts` downloads safely.

use crate::checkout::{commit, git, repository};
use crate::support::{Place, Said};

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
fn what_is_fetched_into_a_checkout_is_no_part_of_its_source_unless_it_was_named() {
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
        place.run(&["run", "p.yml", "--var", &format!("NAME={name}")]).ended(0);
        get(&["--dir", "."]).ended(2).said(why);
        get(&["--dir", "absent/.."]).ended(2).said(why);
        get(&["--dir", "new/artifacts"]).ended(0);
        assert_eq!(git(&place, &["status", "--porcelain"]), "");
    }
    let around = tempfile::tempdir().unwrap();
    std::fs::create_dir_all(around.path().join("src/.git")).unwrap();
    get(&["--dir", around.path().to_str().unwrap()]).ended(2).said("is a Git repository");
    assert!(!around.path().join("src/f").exists());
    get(&["--dir", "absent2/."]).ended(0);
    get(&["src", "--dir", "."]).ended(0);
    assert_eq!(std::fs::read_to_string(place.path().join("src/f")).unwrap(), "theirs");
}

#[test]
fn an_artifact_alone_has_no_folder_of_its_own_since_release_5() {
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
        run(&steps).ended(0).said(&format!("| found {found}\n"));
    }
}

#[test]
fn old_releases_take_hidden_files_and_a_file_as_it_is_has_its_sha256() {
    let steps = "- run: echo 1 | tee f .coverage
      - {uses: actions/upload-artifact@v4.3.6, with: {name: old, path: .coverage}}
      - {uses: actions/upload-artifact@v4, with: {name: new, path: .coverage}}
      - {uses: actions/upload-artifact@v7, id: f, with: {path: f, archive: false}}
      - run: echo '${{ steps.f.outputs.artifact-digest }}  f' | sha256sum -c";
    let said = run(steps)
        .ended(0)
        .said("artifact `old`: 1 file")
        .said("Artifact `new` will not be uploaded");
    said.said("\ndownload 2 artifacts: stead artifacts get run-1 --dir artifacts\n");
}

#[test]
fn artifacts_are_listed_and_got_and_offered_without_the_number_of_the_run() {
    let place = Place::empty();
    let upload =
        |name| format!("{{uses: actions/upload-artifact@v7, with: {{name: {name}, path: f}}}}");
    let steps = format!("[{{run: 'echo 1 >f'}}, {}, {}]", upload("dist"), upload("docs"));
    place.write(
        "ci.yml",
        format!("on: push\njobs: {{a: {{runs-on: ubuntu-latest, steps: {steps}}}}}"),
    );
    let fetched = place.run(&["run", "ci.yml", "--artifacts", "all"]).ended(0);
    assert!(!fetched.out.contains("artifacts get"), "{fetched}");
    place
        .run(&["watch"])
        .ended(0)
        .said("download 2 artifacts: stead artifacts get run-1 --dir artifacts");
    let listed = place.run(&["artifacts", "list"]).ended(0);
    assert_eq!(listed.out, "NAME  FILES  SIZE\ndist  1      2 B\ndocs  1      2 B\n");
    place.run(&["artifacts", "get", "docs", "--dir", "got"]).ended(0);
    assert!(place.path().join("got/docs/f").exists() && !place.path().join("got/dist").exists());
    place.run(&["artifacts", "list", "7"]).ended(2).said("run-7 not found");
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
            .ended(1)
            .said(told);
    }
    let unknown =
        format!("- run: echo x > a\n      - {{uses: {upload}, with: {{path: a, exclude: b}}}}");
    run(&unknown)
        .ended(0)
        .said("Unexpected input(s) 'exclude' for `actions/upload-artifact`")
        .said(", valid inputs are ['archive', ");
}

#[test]
fn an_upload_says_how_its_artifact_is_found() {
    let said = run("- run: echo x > a
      - {uses: actions/upload-artifact@v7, id: up, with: {path: a}}
      - run: echo 'id ${{ steps.up.outputs.artifact-id }} at ${{ steps.up.outputs.artifact-url }}'
      - {uses: actions/download-artifact@v8, with: {artifact-ids: '${{ steps.up.outputs.artifact-id }}, 7', path: got}}
      - run: cat got/a");
    let said = said
        .ended(0)
        .said("| x\n")
        .said("artifact `7` not found in this run; downloading the other artifacts");
    let line = said.out.lines().find_map(|line| line.strip_prefix("a | id ")).unwrap();
    let (id, url) = line.split_once(" at ").unwrap();
    assert!(id.parse::<u32>().is_ok() && url.ends_with(&format!("/artifacts/{id}")), "{line}");
}

/// In each matrix job, a cached step masks values from source and artifact files that the other
/// jobs also use.
#[test]
fn what_a_cached_step_masks_stays_in_artifacts_and_in_the_source() {
    let place = Place::empty();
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
        place.run(&run).ended(0).said("| 2\n");
    }
}

fn run(steps: &str) -> Said {
    let place = Place::empty();
    let job = format!("runs-on: ubuntu-latest\n    steps:\n      {steps}\n");
    place.write("ci.yml", format!("on: push\njobs:\n  a:\n    {job}"));
    place.run(&["run", "ci.yml", "--verbose"])
}

#[test]
fn a_retry_fetches_again_and_no_folder_of_a_person_gives_way_to_a_file() {
    let place = Place::empty();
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
    place.run(&["run", "p.yml", "--artifacts", "out"]).ended(1);
    place.run(&["retry"]).ended(0);
    assert_eq!(std::fs::read_to_string(place.path().join("out/app/app")).unwrap(), "2\n");
    for (own, dir, named) in [("a/app/app/main.py", "a", "a/app/app"), ("b/app", "b", "b/app")] {
        let own = place.write(own, "mine");
        let said = place.run(&["artifacts", "get", "--dir", dir]).ended(2);
        said.said(&format!("`{named}` already exists and cannot be replaced"));
        assert_eq!(std::fs::read_to_string(own).unwrap(), "mine");
    }
}

#[test]
fn what_an_earlier_attempt_has_merged_gives_way_to_what_is_new() {
    let place = Place::empty();
    let steps = [
        "run: echo $GITHUB_RUN_ATTEMPT | tee f f$GITHUB_RUN_ATTEMPT",
        "{uses: actions/upload-artifact@v4, with: {name: coverage, path: 'f*'}}",
        "uses: actions/upload-artifact/merge@v4",
        "run: test $GITHUB_RUN_ATTEMPT = 2",
    ];
    let job = format!("{{runs-on: host, steps: [{}]}}", steps.join(", "));
    place.write("p.yml", format!("on: push\njobs: {{a: {job}}}"));
    place.run(&["run", "p.yml", "--artifacts", "out"]).ended(1);
    place.run(&["retry"]).ended(0);
    let merged = std::fs::read_to_string(place.path().join("out/merged-artifacts/f"));
    assert_eq!(merged.unwrap(), "2\n");
    place.run(&["artifacts", "list"]).said("merged-artifacts  2 ");
}

#[test]
fn a_log_that_is_still_growing_is_uploaded() {
    let place = Place::empty();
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
    place.run(&["run", "p.yml", "--artifacts", "out"]).ended(0);
    for name in ["file", "directory"] {
        let log = std::fs::read(place.path().join("out").join(name).join("server")).unwrap();
        assert!(log.len() >= 30_000_000 && log == b"line\n".repeat(log.len() / 5), "{name}");
    }
}
