//! Tests which files an action runs from. In particular, `uses: $/PATH` resolves to the repository
//! and commit that contain the workflow.

use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt as _;

use crate::checkout::git;
use crate::support::TestDir;
use crate::support::forge::{Forge, check_order};

#[test]
fn self_reference_needs_no_checkout_and_ignores_workspace_edits() {
    let forge = Forge { place: TestDir::empty() };
    forge.place.write("src/greet/action.yml", says("the source", ", uses: $/early"));
    forge.place.write("src/early/action.yml", "runs: {using: node20, pre: pre, main: main}");
    forge.place.write("src/early/pre", "echo before all");
    forge.place.write("src/early/main", "echo in its turn");
    forge.place.write("src/outer/action.yml", says("outer", ", uses: $/greet"));
    let said = forge.run_job(
        "steps:
      - run: echo \"first [$(ls)]\"
      - uses: $/greet
      - uses: actions/checkout@v6
      - run: sed -i 's/the source/a stranger/' greet/action.yml
      - uses: ./greet
      - uses: ./outer
      - run: echo last",
    );
    let lines = [
        "before all",
        "first []",
        "I am the source",
        "in its turn",
        "I am a stranger",
        "I am outer",
    ];
    let said = said.assert_exit(0);
    check_order(&said, &lines.map(|it| format!("| {it}\n")).each_ref().map(String::as_str));
    assert_eq!(said.out.matches("| I am the source\n").count(), 2, "{said}");

    forge
        .run_job("steps: [uses: $/greeet]")
        .assert_exit(1)
        .assert_contains("cannot find `action.yml`, `action.yaml` or `Dockerfile` in `$/greeet`");
}

#[test]
fn self_reference_in_a_remote_workflow_uses_that_repository() {
    let forge = Forge { place: TestDir::empty() };
    let steps = "[uses: actions/checkout@v6, uses: $/greet, uses: ./greet]";
    let called = format!("on: workflow_call\njobs: {{b: {{runs-on: host, steps: {steps}}}}}");
    let files = [
        (".github/workflows/shared.yml", &*called),
        ("greet/action.yml", &says("the library", "")),
    ];
    forge.publish("me/library", "v1", &files);
    forge.place.write("src/greet/action.yml", says("the caller", ""));
    let calling = "on: push\njobs: {a: {uses: me/library/.github/workflows/shared.yml@v1}}";
    check_order(
        &forge.run_pipeline(calling).assert_exit(0),
        &["| I am the library\n", "| I am the caller\n"],
    );
}

#[test]
fn self_reference_has_a_stable_path_distinct_from_pinned_commits() {
    let forge = Forge { place: TestDir::empty() };
    let path = ", {shell: sh, run: 'echo in $GITHUB_ACTION_PATH'}";
    forge.publish("me/web", "v1", &[("greet/action.yml", &says("committed", ""))]);
    let commit = forge.commit_of("me/web", "v1");
    forge.place.write("src/greet/action.yml", says("the source", path));
    let steps = format!("[uses: $/greet, uses: me/web/greet@{commit}]");
    forge
        .place
        .write("src/p.yml", format!("on: push\njobs: {{a: {{runs-on: host, steps: {steps}}}}}"));
    for words in [
        &["init", "-q", "src"][..],
        &["-C", "src", "remote", "add", "origin", "https://forge.example/me/web"],
    ] {
        git(&forge.place, words);
    }
    let actions = format!("*={}", forge.place.path().join("forge").display());
    let said = forge.place.run(&[
        "run",
        "src/p.yml",
        "--verbose",
        "--sha",
        &commit,
        "--actions",
        &actions,
    ]);
    check_order(
        &said.assert_exit(0),
        &["| I am the source\n", "/_source/greet\n", "| I am committed\n"],
    );
}

#[test]
fn export_subst_gives_an_action_its_release_tag() {
    let forge = Forge { place: TestDir::empty() };
    let action = says("here", ", {shell: sh, run: 'cat $GITHUB_ACTION_PATH/release'}");
    let files = [
        ("action.yml", &*action),
        (".gitattributes", "release export-subst\n"),
        ("release", "of $Format:%(describe:tags)$.\n"),
    ];
    forge.publish("me/lint", "26.5.1", &files);
    forge.publish("me/lint", "later", &[("more", "")]);
    let later = forge.commit_of("me/lint", "later");
    git(&forge.place, &["-C", "forge/me/lint", "tag", "--delete", "later"]);
    let said = forge.run_job(&format!("steps: [uses: me/lint@26.5.1, uses: me/lint@{later}]"));
    check_order(&said.assert_exit(0), &["| of 26.5.1.\n", "| of 26.5.1-1-g"]);
    // Tag a commit that an earlier job has already fetched. Later, add the tag `26,7`, whose name
    // is unsafe to substitute into an action's files.
    let tag = |name| git(&forge.place, &["-C", "forge/me/lint", "tag", name]);
    tag("26.6.0");
    forge.run_job("steps: [uses: me/lint@26.6.0]").assert_exit(0).assert_contains("| of 26.6.0.\n");
    forge
        .run_job(&format!("steps: [uses: me/lint@{later}]"))
        .assert_exit(0)
        .assert_contains("| of 26.6.0.\n");
    let _ = ["26,7", "26.7.0"].map(tag);
    // Git would describe the commit by the tag that sorts first, which is the unsafe `26,7`.
    forge
        .run_job("steps: [uses: me/lint@26.7.0]")
        .assert_exit(0)
        .assert_contains(", downloaded")
        .assert_contains("| of 26.6.0.\n");
    // A tag name that is not valid UTF-8 is also ignored, and does not affect other tags.
    let tags = forge.place.path().join("forge/me/lint/.git/refs/tags");
    std::fs::write(tags.join(OsStr::from_bytes(b"26\xff8")), format!("{later}\n")).unwrap();
    tag("26.8.0");
    forge.run_job("steps: [uses: me/lint@26.8.0]").assert_exit(0).assert_contains("| of 26.6.0.\n");
    // An action that was fetched by tag can later run by commit without access to the forge.
    let first = forge.commit_of("me/lint", "26.5.1").to_uppercase();
    std::fs::remove_dir_all(forge.place.path().join("forge/me/lint")).unwrap();
    forge
        .run_job(&format!("steps: [uses: me/lint@{first}]"))
        .assert_exit(0)
        .assert_contains("| of 26.5.1.\n");
}

#[test]
fn actions_are_pointed_at_the_forge_that_origin_is_on() {
    let place = crate::checkout::repository();
    let workflow = crate::checkout::pipeline("- run: echo $GITHUB_SERVER_URL $GITHUB_API_URL");
    for (origin, file, want) in [
        ("git@github.com-work:o/r", "ci.yml", "https://github.com https://api.github.com"),
        (
            "git@github.example:o/r",
            "ci.yml",
            "https://github.example https://github.example/api/v3",
        ),
        ("git@intranet:o/r", "ci.yml", "https://intranet https://intranet/api/v3"),
        ("https://a.ghe.com/o/r", "ci.yml", "https://a.ghe.com https://api.a.ghe.com"),
        (
            "http://me:key@f.example:3000/git/o/r.git",
            ".gitea/workflows/ci.yml",
            "http://f.example:3000/git http://f.example:3000/git/api/v1",
        ),
    ] {
        place.write(file, &workflow);
        git(&place, &["config", "remote.origin.url", origin]);
        place
            .run(&["run", file, "--verbose"])
            .assert_exit(0)
            .assert_contains(&format!("| {want}\n"));
    }

    place.write("bin/ssh", "#!/bin/sh\necho hostname github.com\n");
    let bin = place.path().join("bin");
    let mode = std::os::unix::fs::PermissionsExt::from_mode(0o755);
    std::fs::set_permissions(bin.join("ssh"), mode).unwrap();
    git(&place, &["config", "remote.origin.url", "git@github.example:o/r"]);
    let mut run = place.stead(&["run", "ci.yml", "--verbose"]);
    run.env("PATH", format!("{}:{}", bin.display(), std::env::var("PATH").unwrap()));
    crate::support::CommandOutput::of(run.output().unwrap())
        .assert_exit(0)
        .assert_contains("| https://github.com ");
}

#[test]
fn tag_cannot_inject_content_into_a_pinned_action() {
    let forge = Forge { place: TestDir::empty() };
    let action = says("here", ", {shell: sh, run: 'cat $GITHUB_ACTION_PATH/by'}");
    let files = [
        ("action.yml", &*action),
        (".gitattributes", "by export-subst\n"),
        ("by", "by $Format:%aN$.\n"),
    ];
    forge.publish("me/lint", "v1", &files);
    let git = |words: &[&str]| git(&forge.place, &[&["-C", "forge/me/lint"], words].concat());
    let author = |part: &str| git(&["log", "-1", &format!("--format={part}")]);
    let (name, address) = (author("%an"), author("%ae"));
    forge.publish("me/lint", "v2", &[(".mailmap", &format!("Another <{address}>\n"))]);
    git(&["update-ref", "refs/tags/HEAD", "v2"]);
    let pinned = format!("steps: [uses: me/lint@{}]", forge.commit_of("me/lint", "v1"));
    forge.run_job(&pinned).assert_exit(0).assert_contains(&format!("| by {name}.\n"));
}

#[test]
fn remote_workflow_uses_its_own_lock_file() {
    let forge = Forge { place: TestDir::empty() };
    let [tool, own] = ["tool", "library"].map(|name| {
        let repository = format!("me/{name}");
        forge.publish(
            &repository,
            "v1",
            &[("action.yml", &says(&format!("the locked {name}"), ""))],
        );
        let commit = forge.commit_of(&repository, "v1");
        forge.publish(
            &repository,
            "v1",
            &[("action.yml", &says(&format!("the moved {name}"), ""))],
        );
        format!("{repository}@v1: {{commit: sha1-{commit}}}")
    });
    let (file, calling) = (
        ".github/workflows/shared.yml",
        "on: push\njobs: {a: {uses: me/library/.github/workflows/shared.yml@v1}}",
    );
    let steps = "[uses: me/tool@v1, uses: me/library@v1, uses: $/]";
    let called = format!("on: workflow_call\njobs: {{b: {{runs-on: host, steps: {steps}}}}}");
    let run = |lock: &str| {
        forge.publish(
            "me/library",
            "v1",
            &[(file, &called), (".github/workflows/actions.lock", lock)],
        );
        forge.run_pipeline(calling)
    };
    let said =
        run(&format!("workflows: {{{file}: []}}\ndependencies: {{{tool}, {own}}}")).assert_exit(0);
    check_order(
        &said,
        &["| I am the locked tool\n", "| I am the locked library\n", "| I am the moved library\n"],
    );
    // The lock file's text is a path, which is what Git returns when the file is a symlink.
    run("../../elsewhere.lock").assert_exit(2).assert_contains("the lock file must be a mapping");
}

fn says(who: &str, more: &str) -> String {
    format!("runs: {{using: composite, steps: [{{shell: sh, run: echo I am {who}}}{more}]}}")
}
