//! Tests third-party actions and reusable workflows, using small fixtures published to local Git
//! repositories.

use std::os::unix::fs::PermissionsExt as _;

use crate::support::forge::{Forge, check_order};
use crate::support::{CommandOutput, TestDir, reserve_port};

/// A Node.js action that prints its identity and inputs from its `pre`, `main` and `post` scripts.
const GREET: &[(&str, &str)] = &[
    (
        "action.yml",
        "name: Greet\ninputs:\n  who to greet: {description: x, default: '${{ github.actor }}'}\n  \
         loud: {default: false}\noutputs: {said: {description: x}}\nruns:\n  using: node20\n  \
         pre: pre.js\n  main: dist/main.js\n  post: post.js\n  post-if: success()\n",
    ),
    ("pre.js", "console.log(`pre for ${process.env['INPUT_WHO_TO_GREET']}`)\n"),
    (
        "dist/main.js",
        "const fs = require('fs'); const env = process.env;\n\
         const said = `hello ${env['INPUT_WHO_TO_GREET']} loud=${env['INPUT_LOUD']}`;\n\
         fs.appendFileSync(env.GITHUB_OUTPUT, `said=${said}\\n`);\n\
         fs.appendFileSync(env.GITHUB_STATE, `who=${env['INPUT_WHO_TO_GREET']}\\n`);\n\
         console.log(`main of ${env.GITHUB_ACTION_REPOSITORY}@${env.GITHUB_ACTION_REF}`);\n\
         console.log(`in the workspace: ${process.cwd() === env.GITHUB_WORKSPACE}`);\n\
         console.log(`path: ${env.GITHUB_ACTION_PATH}`);\n",
    ),
    ("post.js", "console.log(`post for ${process.env.STATE_who}`)\n"),
];

#[test]
fn pre_and_post_scripts_run_around_the_steps() {
    let Some(forge) = Forge::new() else { return };
    forge.publish("me/greet", "v1", GREET);
    let said = forge
        .run(
            "      - run: echo first\n      - {id: g, uses: me/greet@v1, with: {Who to greet: you}}\n      \
             - {uses: Me/Greet@v1, with: {who to greet: them, volume: 11}}\n      \
             - run: echo \"said ${{ steps.g.outputs.said }}\"\n",
        )
        .assert_exit(0)
        .assert_contains("said hello you loud=false")
        .assert_contains("main of me/greet@v1")
        .assert_contains("in the workspace: true")
        .assert_contains("path: undefined")
        .assert_contains("Unexpected input(s) 'volume'");
    let order =
        ["pre for you", "pre for them", "first", "said hello", "post for them", "post for you"];
    check_order(&said, &order);
    assert!(!said.out.contains("step 1001") && !said.out.contains("step 2001"), "{said}");
    for late in [&["logs"][..], &["watch", "--verbose"]] {
        let said = forge.place.run(&[late, &["run-1", "--data-dir", "data"]].concat());
        check_order(&said.assert_exit(0), &order);
    }
    // The `post` script has `post-if: success()`, so a failed job skips it.
    let said = forge.run("      - uses: me/greet@v1\n      - run: exit 3\n").assert_exit(1);
    assert!(!said.out.contains("post for"), "{said}");
}

#[test]
fn composite_action_has_its_own_step_state() {
    let Some(forge) = Forge::new() else { return };
    forge.publish("me/greet", "v1", GREET);
    forge.publish(
        "me/tools",
        "v2",
        &[
            (
                "outer/action.yml",
                "name: Outer\ninputs: {flag: {default: 'no'}}\n\
                 outputs: {inner: {value: '${{ steps.i.outputs.found }}'}}\nruns:\n  using: composite\n  steps:\n    \
                 - {id: i, uses: $/inner, with: {name: '${{ inputs.flag }}'}, env: {LAYER: step}}\n    \
                 - {uses: me/greet@v1, with: {who to greet: nested}}\n    \
                 - {run: 'exit 9', shell: bash}\n    \
                 - {run: echo not reached, shell: bash}\n    \
                 - {if: failure(), run: 'echo \"after a failure, LAYER=$LAYER\"', shell: bash}\n",
            ),
            (
                "inner/action.yml",
                "name: Inner\ninputs: {name: {}}\noutputs: {found: {value: '${{ steps.x.outputs.v }}'}}\n\
                 runs:\n  using: composite\n  steps:\n    \
                 - {id: x, shell: bash, run: 'echo \"v=$(cat $GITHUB_ACTION_PATH/name)-${{ inputs.name }}-$LAYER\" >> $GITHUB_OUTPUT'}\n    \
                 - {shell: bash, run: 'echo \"LATER=1\" >> $GITHUB_ENV'}\n",
            ),
            ("inner/name", "file"),
        ],
    );
    let said = forge.run(
        "      - {id: o, uses: me/tools/outer@v2, with: {flag: 'yes'}, continue-on-error: true, env: {LAYER: job}}\n      \
         - run: echo \"outcome ${{ steps.o.outcome }}, inner ${{ steps.o.outputs.inner }}, later $LATER\"\n",
    );
    let said = said
        .assert_exit(0)
        .assert_contains("outcome failure, inner file-yes-step, later 1")
        .assert_contains("after a failure, LAYER=job");
    assert!(!said.out.contains("not reached\n"), "{said}");
    let said = forge.place.run(&["logs", "run-1", "--data-dir", "data"]).assert_exit(0);
    check_order(&said, &["pre for nested", "main of me/greet@v1", "outcome failure"]);
}

#[test]
fn local_action_is_read_when_its_step_runs() {
    let Some(forge) = Forge::new() else { return };
    let local = "name: Local\nruns:\n  using: composite\n  steps:\n    - {run: 'echo \"here: ${{ github.action_path }}\"', shell: sh}\n";
    forge.place.write("src/.github/actions/here/action.yaml", local);
    let said = forge.run("      - uses: ./.github/actions/here\n").assert_exit(1);
    said.assert_contains("cannot find `action.yml`")
        .assert_contains("did you forget to run actions/checkout first?");
    let steps = "      - uses: actions/checkout@v4\n      - uses: ./.github/actions/here\n";
    forge.run(steps).assert_exit(0).assert_contains("/.github/actions/here");
}

#[test]
fn links_lead_to_an_action_within_its_repository_and_never_out_of_it() {
    let Some(forge) = Forge::new() else { return };
    let action = "runs: {using: composite, steps: [{shell: sh, run: 'test ! -L $GITHUB_ACTION_PATH/action.yml && echo found-it'}]}";
    let outside = forge.place.write("forge/me/outside.yml", action);
    for (link, target) in [
        ("action.yml", "deep/er/real.yml"),
        ("short", "deep/er"),
        ("deep/er/action.yml", "../../short/../er/./real.yml"),
        ("up/action.yml", "../../outside.yml"),
        ("top/action.yml", outside.to_str().unwrap()),
        ("round/action.yml", "action.yml"),
        ("behind", "round"),
    ] {
        let link = forge.place.path().join("forge/me/linked").join(link);
        std::fs::create_dir_all(link.parent().unwrap()).unwrap();
        std::os::unix::fs::symlink(target, link).unwrap();
    }
    forge.publish("me/linked", "v1", &[("deep/er/real.yml", action), ("round/Dockerfile", "")]);
    let said =
        forge.run("      - uses: me/linked@v1\n      - uses: me/linked/short@v1\n").assert_exit(0);
    assert_eq!(said.out.matches("| found-it").count(), 2, "{said}");
    for path in ["up", "top", "round", "behind"] {
        forge
            .run(&format!("      - uses: me/linked/{path}@v1\n"))
            .assert_exit(1)
            .assert_contains("action.yml");
    }
}

#[test]
fn a_tag_that_moves_is_one_commit_for_the_whole_run() {
    let Some(forge) = Forge::new() else { return };
    let says = |text: &str| {
        format!(
            "name: x\nruns:\n  using: composite\n  steps:\n    - {{run: echo it is {text}, shell: sh}}\n"
        )
    };
    forge.publish("me/say", "v1", &[("action.yml", &says("old"))]);
    let moved = says("new").replace('\n', "\\n");
    let repository = forge.place.path().join("forge/me/say");
    let pipeline = format!(
        "on: push\njobs:\n  a:\n    runs-on: ubuntu-latest\n    steps:\n      - uses: me/say@v1\n      \
         - run: |\n          cd '{}'\n          printf '{moved}' > action.yml\n          \
         git -c user.name=a -c user.email=a@b.example commit -qam new\n          git tag -f v1\n  \
         b:\n    needs: a\n    runs-on: ubuntu-latest\n    steps: [{{uses: me/say@v1}}]\n",
        repository.display()
    );
    let said = forge.run_with_host_env(&pipeline).assert_exit(0);
    assert_eq!(said.out.matches("| it is old\n").count(), 2, "{said}");
    forge.run("      - uses: me/say@v1\n").assert_exit(0).assert_contains("it is new");
}

#[test]
fn a_lock_file_decides_which_commit_an_action_is() {
    let Some(forge) = Forge::new() else { return };
    let says = |text: &str| {
        format!(
            "name: x\nruns:\n  using: composite\n  steps: [{{run: echo it is {text}, shell: sh}}]\n"
        )
    };
    forge.publish("me/say", "v1", &[("action.yml", &says("old"))]);
    let commit = forge.commit_of("me/say", "v1");
    forge.publish("me/say", "v1", &[("action.yml", &says("new"))]);
    let inner = "name: x\nruns: {using: composite, steps: [{uses: me/say@v2}]}\n";
    forge.publish("me/outer", "v1", &[("action.yml", inner)]);
    let outer = forge.commit_of("me/outer", "v1");

    let file = ".github/workflows/ci.yml";
    let lock = format!(
        "version: v0.0.3\nworkflows:\n  {file}: [me/say@v1]\ndependencies:\n  \
         me/say@v1: {{commit: sha1-{commit}}}\n  me/outer@v1: {{commit: sha1-{outer}}}\n"
    );
    forge.place.write("src/.github/workflows/actions.lock", &lock);
    let run = |uses: &str| {
        let head = "on: push\njobs: {a: {runs-on: ubuntu-latest, steps: [{uses: ";
        forge.run_file(file, &format!("{head}{uses}}}]}}}}\n"))
    };
    run("me/say@v1").assert_exit(0).assert_contains("it is old");
    run("me/say@v3")
        .assert_exit(2)
        .assert_contains("`me/say@v3` is not in .github/workflows/actions.lock");
    // Nested actions must also be in the lock file, even if the file lists no dependencies.
    run("me/outer@v1")
        .assert_exit(1)
        .assert_contains("`me/say@v2` is missing from .github/workflows/actions.lock");
    let (head, _) = lock.split_once("dependencies").unwrap();
    forge.place.write("src/.github/workflows/actions.lock", format!("{head}dependencies: {{}}\n"));
    forge.place.write("src/here/action.yml", inner);
    let steps = "actions/checkout@v4}, {uses: ./here";
    run(steps)
        .assert_exit(1)
        .assert_contains("`me/say@v2` is missing from .github/workflows/actions.lock");
}

#[test]
fn missing_action_fails_before_the_first_step() {
    let Some(forge) = Forge::new() else { return };
    forge.publish("me/greet", "v1", GREET);
    for (uses, why) in [
        ("me/greet@v2", "no tag or branch `v2` found"),
        ("me/nothing@v1", "does not appear to be a git repository"),
        (
            "me/greet/sub@v1",
            "cannot find `action.yml`, `action.yaml` or `Dockerfile` in `me/greet/sub@v1`",
        ),
    ] {
        let said = forge.run(&format!("      - run: echo begun\n      - uses: {uses}\n"));
        let said = said.assert_exit(1).assert_contains(why);
        assert!(!said.out.contains("begun\n"), "{said}");
    }
}

#[test]
fn problem_matcher_from_an_action_applies_to_later_steps() {
    let Some(forge) = Forge::new() else { return };
    let matcher = r#"{"problemMatcher": [{"owner": "cc", "pattern": [
        {"regexp": "^(.+):(\\d+): (?!note)(.+)$", "file": 1, "line": 2, "message": 3}]}]}"#;
    let action = "name: x\nruns:\n  using: composite\n  steps:\n    \
                  - {shell: sh, run: 'echo \"##[add-matcher]$GITHUB_ACTION_PATH/cc.json\"'}\n";
    forge.publish("me/cc", "v1", &[("action.yml", action), ("cc.json", matcher)]);
    // Create the files first, because annotations are shown only for files that exist.
    let print = "mkdir src && touch src/a.c b.c; printf '%s\\n' \"$PWD/src/a.c:7: no such thing\" 'b.c:8: note'; \
                 printf '50%%\\rsrc/a.c:9: long, and last %03000d' 0";
    let said = forge.run(&format!("      - uses: me/cc@v1\n      - run: |\n          {print}\n"));
    let said = said.assert_exit(0);
    let said = said
        .assert_contains("a: error: src/a.c:7: no such thing")
        .assert_contains("error: src/a.c:9: long");
    assert!(!said.out.contains("error: b.c"), "{said}");
}

#[test]
fn a_forge_that_does_not_answer_keeps_no_run_from_being_cancelled() {
    let Some(forge) = Forge::new() else { return };
    let place = &forge.place;
    let git = place.write(
        "bin/git",
        format!("#!/bin/sh\necho x > '{}'\nexec sleep 600\n", place.path().join("asked").display()),
    );
    std::fs::set_permissions(&git, std::fs::Permissions::from_mode(0o755)).unwrap();
    place.write(
        "src/p.yml",
        "on: push\njobs:\n  a:\n    runs-on: ubuntu-latest\n    steps: [{uses: me/greet@v1}]\n",
    );
    let path = format!("{}:{}", place.path().join("bin").display(), std::env::var("PATH").unwrap());
    let words = ["run", "src/p.yml", "--source", "src", "--data-dir", "data"];
    let mut child = place.stead(&words).env("PATH", path).spawn().unwrap();
    while !place.path().join("asked").exists() {
        assert!(child.try_wait().unwrap().is_none(), "it ended before it asked");
        std::thread::yield_now();
    }
    let pid = nix::unistd::Pid::from_raw(i32::try_from(child.id()).unwrap());
    nix::sys::signal::kill(pid, nix::sys::signal::Signal::SIGINT).unwrap();
    assert_eq!(child.wait().unwrap().code(), Some(130));
}

#[test]
fn remote_reusable_workflow_resolves_its_nested_calls() {
    let forge = Forge { place: TestDir::empty() };
    let inner = "on: {workflow_call: {outputs: {said: {value: '${{ jobs.b.outputs.said }}'}}}}
jobs:
  b:
    runs-on: ubuntu-latest
    outputs: {said: '${{ steps.s.outputs.said }}'}
    steps: [{id: s, run: 'echo said=inner >> $GITHUB_OUTPUT'}]
";
    let outer = "on: {workflow_call: {inputs: {who: {type: string, required: true}}}}
jobs:
  a: {uses: ./.github/workflows/inner.yml}
  b:
    needs: a
    runs-on: ubuntu-latest
    steps:
      - run: echo ${{ inputs.who }} and ${{ needs.a.outputs.said }}
      - run: echo ${{ job.workflow_file_path }} of ${{ job.workflow_repository }} at ${{ job.workflow_sha }}
";
    let files = [(".github/workflows/outer.yml", outer), (".github/workflows/inner.yml", inner)];
    forge.publish("me/shared", "v1", &files);
    let call = |tag: &str| {
        let uses = format!("uses: me/shared/.github/workflows/outer.yml@{tag}");
        forge.run_pipeline(&format!("on: push\njobs:\n  a:\n    {uses}\n    with: {{who: you}}\n"))
    };
    call("v1")
        .assert_exit(0)
        .assert_contains("| you and inner")
        .assert_contains("| .github/workflows/outer.yml of me/shared at v1");
    let own = "on: push\njobs: {a: {runs-on: ubuntu-latest, steps: [run: 'echo ${{ job.workflow_ref == github.workflow_ref }}']}}";
    forge.run_pipeline(own).assert_exit(0).assert_contains("| true");
    call("v2").assert_exit(2).assert_contains("no tag or branch `v2` found");
    // `stead lint` does not fetch remote workflows, so it needs no network.
    let lint = forge.place.run(&["lint", "src/p.yml"]);
    lint.assert_exit(0)
        .assert_contains("`me/shared/.github/workflows/outer.yml@v2` was not checked");
}

#[test]
fn invalid_action_reference_suggests_a_fix() {
    let Some(forge) = Forge::new() else { return };
    let action = "runs: {using: composite, steps: [{shell: sh, run: 'true'}]}";
    for tag in ["v1.9.0", "v1.10.0", "v1.10.0-rc1"] {
        forge.publish("me/tool", tag, &[("action.yml", action), ("version", tag)]);
    }
    let tool = forge.place.path().join("forge/me/tool");
    let nearest =
        format!("no tag or branch `v1` found in `{}`; did you mean `v1.10.0`?", tool.display());
    for (uses, code, says) in [
        ("me/tool@v1", 1, &*nearest),
        ("me/tool@abc1234", 1, "use its full SHA"),
        ("me/tool/action.yml@v1.10.0", 1, "a step's `uses` must name an action's directory"),
        ("me/other@v1", 1, "for a private repository"),
        ("./tool@v1", 1, "cannot have an `@version`"),
        (".github/actions/tool", 2, "must start with `./`"),
    ] {
        let said =
            forge.run(&format!("      - uses: {uses}\n")).assert_exit(code).assert_contains(says);
        assert_eq!(said.out.contains("--actions"), uses == "me/other@v1", "{said}");
    }
    for (reference, is_odd) in [("mian", true), ("4", true), ("v4.1.7", false), ("main", false)] {
        let job = format!("{{runs-on: host, steps: [uses: actions/checkout@{reference}]}}");
        forge.place.write("p.yml", format!("on: push\njobs: {{a: {job}}}"));
        let said = forge.place.run(&["lint", "p.yml"]);
        assert_eq!(said.to_string().contains("does not refer to a release"), is_odd, "{said}");
    }
}

#[test]
fn offline_run_uses_the_last_known_commit_and_warns() {
    let Some(forge) = Forge::new() else { return };
    let action = "runs: {using: composite, steps: [{shell: sh, run: echo it has run}]}";
    forge.publish("me/tool", "v1", &[("action.yml", action)]);
    let job = "{runs-on: host, steps: [uses: me/tool@v1]}";
    forge.place.write("src/p.yml", format!("on: push\njobs: {{a: {job}}}"));
    let run = |leads_to: &str| {
        let source = "*=https://forge.example";
        let mut stead =
            forge.place.stead(&["run", "src/p.yml", "--source=src", "-v", "--actions", source]);
        stead
            .env("GIT_CONFIG_COUNT", "1")
            .env("GIT_CONFIG_KEY_0", format!("url.{leads_to}.insteadOf"));
        CommandOutput::of(
            stead.env("GIT_CONFIG_VALUE_0", "https://forge.example").output().unwrap(),
        )
    };
    let (there, away) =
        (forge.place.path().join("forge"), format!("git://127.0.0.1:{}", reserve_port()));
    run(&away).assert_exit(3).assert_contains("cannot fetch `me/tool@v1`");
    let explained =
        forge.place.run(&["explain", "--data-dir", "src/.steading/state"]).assert_exit(0);
    explained
        .assert_contains("failure (fetch or upload error)")
        .assert_contains(": fetch or upload error (");
    let said = run(there.to_str().unwrap()).assert_exit(0);
    assert!(!said.to_string().contains("last known commit"), "{said}");
    let commit = forge.commit_of("me/tool", "v1");
    run(&away)
        .assert_exit(0)
        .assert_contains("it has run")
        .assert_contains(&format!("using the last known commit {commit}"));
    // Move the tag to a commit that cannot be fetched. An offline run must still use the previous
    // commit.
    let tag = there.join("me/tool/.git/refs/tags/v1");
    forge.publish("me/tool", "v1", &[("more", "")]);
    let tree = forge.commit_of("me/tool", "v1^{tree}");
    std::fs::remove_file(there.join(format!("me/tool/.git/objects/{}/{}", &tree[..2], &tree[2..])))
        .unwrap();
    run(there.to_str().unwrap()).assert_contains("cannot fetch `https://forge.example/me/tool`");
    run(&away).assert_exit(0).assert_contains(&commit);
    // Once the tag is deleted from the forge, offline runs no longer use its last known commit.
    std::fs::remove_file(tag).unwrap();
    run(there.to_str().unwrap()).assert_exit(1).assert_contains("no tag or branch");
    run(&away).assert_exit(3);
}
