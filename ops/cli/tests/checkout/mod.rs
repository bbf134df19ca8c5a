//! Tests the built-in `actions/checkout` with real repositories and the real `git` binary.

use std::io::{BufRead as _, BufReader, Write as _};
use std::path::{Path, PathBuf};
use std::process::Command;

use crate::support::TestDir;

mod diverged_remote;
mod fetch_depth;
mod ssh_key;

#[test]
fn git_commands_work_in_the_checkout() {
    let place = repository();
    place.write(
        "ci.yml",
        pipeline(
            "- {uses: actions/checkout@v6, id: it, with: {fetch-depth: 0}}
             - run: test \"$(git rev-parse HEAD)\" = \"$GITHUB_SHA\"
             - run: test \"${{ steps.it.outputs.commit }}\" = \"$GITHUB_SHA\"
             - run: git diff --exit-code && git log --oneline && git status
             - run: echo \"described=$(git describe --tags --long)\"
             - {uses: actions/checkout@v6, with: {path: again}}
             - run: echo \"commits=$(git -C again rev-list --count HEAD)\"
             - {run: echo more >>a && git diff --exit-code}",
        ),
    );
    commit(&place, "with a pipeline");
    let said = place.run(&["run", "ci.yml", "--verbose"]).assert_exit(1);
    let said = said
        .assert_contains("On branch main")
        .assert_contains("described=v1.0-1-g")
        .assert_contains("commits=1");
    assert_eq!(said.out.matches("git diff --exit-code: exit code 1").count(), 1, "{said}");
    assert!(!said.out.contains("step `"), "it is told once: {said}");
    said.assert_contains("+more");
}

#[test]
fn cached_step_that_runs_git_indirectly_sees_the_repository() {
    let place = repository();
    place.write("tools/lint", "for file in $(git ls-files); do echo \"looks at $file\"; done\n");
    let steps = "- uses: actions/checkout@v6
             - {run: sh tools/lint, x-steading: {cache: true}}";
    place.write("ci.yml", pipeline(steps));
    commit(&place, "a linter");
    let run = || {
        place
            .run(&["run", "ci.yml", "--verbose"])
            .assert_exit(0)
            .assert_contains("looks at tools/lint")
    };
    run();
    // The step read Git's index, so a commit that adds a file is a miss.
    place.write("b", "");
    commit(&place, "another file");
    run().assert_contains("looks at b");
}

#[test]
fn uncommitted_changes_appear_as_a_clean_checkout() {
    let place = repository();
    let steps = "- uses: actions/checkout@v6\n- run: git diff --exit-code && cat a new";
    place.write("ci.yml", pipeline(steps));
    place.write("a", "changed\n");
    place.write("new", "untracked\n");
    for _ in 0..2 {
        place
            .run(&["run", "ci.yml", "--verbose"])
            .assert_exit(0)
            .assert_contains("changed")
            .assert_contains("untracked");
    }
    // Inside a Git hook, environment variables point every child process at the user's repository
    // and index.
    let mut run = place.stead(&["run", "ci.yml", "--verbose"]);
    run.env("GIT_DIR", ".git").env("GIT_INDEX_FILE", place.path().join(".git/index"));
    let output = run.env("GIT_PREFIX", "").output().unwrap();
    crate::support::CommandOutput::of(output).assert_exit(0).assert_contains("untracked");
    assert_eq!(git(&place, &["diff", "--cached", "--name-only"]), "");
}

#[test]
fn a_checkout_that_does_not_clean_keeps_what_its_repository_made() {
    let place = repository();
    let steps = "- {run: touch strange}
- {uses: actions/checkout@v6, with: {clean: false}}
- {run: test ! -e strange && touch built}
- {uses: actions/checkout@v6, with: {clean: 'no'}}
- {run: test -e built}
- {uses: actions/checkout@v6}
- {run: test ! -e built}";
    place.write("ci.yml", pipeline(steps));
    commit(&place, "with a pipeline");
    place.run(&["run", "ci.yml", "--verbose"]).assert_exit(0);
}

#[test]
fn source_without_a_remote_gets_an_unresolvable_url() {
    let place = repository();
    place.write("ci.yml", pipeline("- uses: actions/checkout@v6\n- run: git ls-remote --get-url"));
    let said = place.run(&["run", "ci.yml", "--verbose"]).assert_exit(0);
    said.assert_contains("| https://the-source-has-no-remote.invalid/");
}

#[test]
fn pointers_to_large_files_stay_pointers() {
    let place = repository();
    let pointer = "version https://git-lfs.github.com/spec/v1\noid sha256:00\nsize 12\n";
    place.write("assets/model.bin", pointer);
    place.write(".gitattributes", "*.bin -text\n");
    place.write(
        "ci.yml",
        pipeline(
            "- uses: actions/checkout@v6\n- run: head -1 assets/model.bin && git diff --exit-code",
        ),
    );
    commit(&place, "with a pointer");
    place
        .run(&["run", "ci.yml", "--verbose"])
        .assert_exit(0)
        .assert_contains("version https://git-lfs");
}

#[test]
fn a_commit_is_no_reason_to_execute_cached_steps_again() {
    let place = repository();
    place.write(
        "ci.yml",
        pipeline(
            "- uses: actions/checkout@v6
             - {run: cat a >built, x-steading: {cache: {inputs: [a], outputs: [built]}}}
             - {run: cat a >>built, x-steading: {cache: {inputs: ['**', '!README'], outputs: [built]}}}
             - {run: 'test ! -e .git', x-steading: {cache: {inputs: ['**', '!README']}}}
             - run: git log --oneline",
        ),
    );
    commit(&place, "with a pipeline");
    let cacheable = |place: &TestDir| {
        place.run(&["run", "ci.yml", "--json"]).assert_exit(0).json()["cacheable"].clone()
    };
    assert_eq!(cacheable(&place), serde_json::json!({"hit": 0, "executed": 3}));
    place.write("README", "what no step reads\n");
    commit(&place, "a README");
    assert_eq!(cacheable(&place), serde_json::json!({"hit": 3, "executed": 0}));
}

#[test]
fn other_repositories_and_refs_come_from_the_forge() {
    let forge = TestDir::empty();
    let library = repository();
    library.write("in/lib.c", "int lib;\n");
    commit(&library, "with a library");
    git(&library, &["tag", "v2"]);
    git(&library, &["tag", "v2.0", "HEAD~"]);
    git(&library, &["checkout", "-q", "-b", "pages"]);
    library.write("index.html", "pages\n");
    commit(&library, "pages");
    git(&library, &["checkout", "-q", "main"]);
    let at = forge.path().join("farm/.library");
    git(&library, &["clone", "-q", "--bare", ".", at.to_str().unwrap()]);

    let place = repository();
    let server = format!("file://{}", forge.path().display());
    let lib = format!("repository: farm/.library, github-server-url: '{server}'");
    let steps = format!(
        "- uses: actions/checkout@v6
         - {{uses: actions/checkout@v6, id: lib, with: {{{lib}, path: lib}}}}
         - run: echo \"ref=${{{{ steps.lib.outputs.ref }}}} subject=$(git -C lib log -1 --format=%s)\"
         - {{uses: actions/checkout@v6, with: {{{lib}, path: pages, ref: pages, fetch-depth: 0}}}}
         - run: cat pages/index.html && git -C pages status && git -C pages describe --tags
         - {{uses: actions/checkout@v6, with: {{{lib}, path: tag, ref: v2, sparse-checkout: in}}}}
         - run: test -f tag/in/lib.c && test ! -e tag/in/a && git -C tag rev-parse v2.0 && git -C tag status --porcelain
         - {{uses: actions/checkout@v6, with: {{{lib}, path: few, sparse-checkout: none}}}}
         - run: test ! -e few/in && touch few/kept && mkdir stray && touch stray/gone
         - {{uses: actions/checkout@v6, with: {{{lib}, path: few, clean: false, fetch-depth: 0}}}}
         - {{uses: actions/checkout@v6, with: {{{lib}, path: stray, clean: false}}}}
         - run: test -f few/in/lib.c && test -f few/kept && test ! -e stray/gone -a ! -e few/.git/shallow
         - {{uses: actions/checkout@v6, with: {{sparse-checkout: in, path: sparse}}}}
         - run: test ! -e sparse/deep && test -f sparse/a && git -C sparse status --porcelain
         - {{uses: actions/checkout@v6, with: {{{lib}, path: none, ref: gone}}}}"
    );
    place.write("deep/b", "b\n");
    place.write("ci.yml", pipeline(&steps));
    commit(&place, "with a pipeline");
    let said = place.run(&["run", "ci.yml", "--verbose", "--host-env"]).assert_exit(1);
    let said = said
        .assert_contains("ref=refs/heads/main subject=with a library")
        .assert_contains("pages\n");
    said.assert_contains("On branch pages")
        .assert_contains("v2-1-g")
        .assert_contains("no branch or tag named `gone`");
}

#[test]
fn git_repacks_no_checkout_behind_the_steps_backs() {
    let (place, library) = (repository(), repository());
    let forge = TestDir::empty();
    let at = forge.path().join("farm/library");
    git(&library, &["clone", "-q", "--bare", ".", at.to_str().unwrap()]);
    let server = format!("github-server-url: 'file://{}'", forge.path().display());
    let commit = "git -c user.name=a -c user.email=a@b commit -q --allow-empty -m more";
    let steps = format!(
        "- uses: actions/checkout@v6
         - {{uses: actions/checkout@v6, with: {{repository: farm/library, {server}, path: lib}}}}
         - run: for it in . lib; do (cd $it && GIT_TRACE=1 {commit}); done 2>&1 | tee trace
         - run: test $(grep -c 'built-in. git commit' trace) = 2 && ! grep maintenance trace"
    );
    place.write("ci.yml", pipeline(&steps));
    place.run(&["run", "ci.yml", "--verbose", "--host-env"]).assert_exit(0);
}

#[test]
fn a_source_without_a_remote_asks_no_forge_for_its_refs() {
    let place = repository();
    let steps = "- {uses: actions/checkout@v6, with: {ref: v1.0}}
                 - {run: 'echo \"token: ${#T}\"', env: {T: '${{ github.token }}'}, if: always()}";
    place.write("ci.yml", pipeline(steps));
    let said = place.run(&["run", "ci.yml", "--verbose", "--secret", "github_token=abcdef"]);
    said.assert_exit(1)
        .assert_contains("cannot fetch `v1.0` because the source repository has no remote")
        .assert_contains("token: 6");
    place.write("ci.yml", pipeline("- uses: actions/checkout@v6\n- uses: ./ci.yml"));
    let said = place.run(&["run", "ci.yml", "--ref", "v1.0"]).assert_exit(1);
    said.assert_contains("for the tag, pass `--ref refs/tags/v1.0`")
        .assert_contains("a reusable workflow must be called from a job's `uses`");
}

#[test]
fn checkout_uses_the_requested_branch_and_omits_nested_worktrees() {
    let place = repository();
    git(&place, &["worktree", "add", "-q", ".trees/old"]);
    place.write("pr.json", r#"{"number": 7, "pull_request": {"head": {"ref": "topic"}}}"#);
    let steps = "- {uses: actions/checkout@v6, with: {ref: '${{ github.head_ref }}'}}
                 - run: test ! -e .trees && echo \"on [$(git branch --show-current)]\"";
    place.write("ci.yml", pipeline(steps).replace("on: push", "on: pull_request"));
    let run = ["run", "ci.yml", "-v", "--event", "pull_request", "--event-payload", "pr.json"];
    place.run(&run).assert_exit(0).assert_contains("on [topic]");
    // The payload names a different head commit. The local commit is then treated as the pull
    // request's merge commit, so `HEAD` is detached.
    place.replace("pr.json", r#""topic""#, &format!(r#""topic", "sha": "{}""#, "1".repeat(40)));
    place.run(&run).assert_exit(0).assert_contains("on []");
}

#[test]
fn branch_ref_uses_the_run_source_only_when_unambiguous() {
    let place = repository();
    let pull = |from: u32| {
        let head = serde_json::json!({"ref": "topic", "repo": {"id": from}});
        serde_json::json!({"number": 7, "repository": {"id": 1}, "pull_request": {"head": head, "base": {"ref": "main"}}})
    };
    let push = serde_json::json!({"ref": "refs/heads/topic", "repository": {"id": 1}});
    for (event, payload, token, is_fetched) in [
        ("pull_request", pull(1), "other", false),
        ("pull_request", pull(2), "other", true),
        ("pull_request_target", pull(1), "other", true),
        ("pull_request", pull(1), "github_token", true),
        ("push", push, "github_token", false),
    ] {
        place.write("event.json", payload.to_string());
        let text = pipeline("- {uses: actions/checkout@v6, with: {ref: topic}}");
        place.write("ci.yml", text.replace("on: push", &format!("on: {event}")));
        let secret = format!("{token}=abcdef");
        let said = place.run(&[
            "run",
            "ci.yml",
            "--event",
            event,
            "--event-payload",
            "event.json",
            "--secret",
            &secret,
        ]);
        // The repository has no remote, so any case that needs a fetch fails.
        let said = said.assert_exit(i32::from(is_fetched));
        assert_eq!(
            said.to_string()
                .contains("cannot fetch `topic` because the source repository has no remote"),
            is_fetched,
            "{said}"
        );
    }
}

#[test]
fn persisted_token_is_visible_to_git_but_not_to_artifacts() {
    let place = repository();
    place.write(
        "ci.yml",
        pipeline(
            "- uses: actions/checkout@v6
             - run: test $(git config --get-regexp extraheader | wc -c) = 103
             - run: '! grep -Ri authorization .git $RUNNER_TEMP'
             - {uses: actions/checkout@v6, with: {persist-credentials: false}}
             - run: '! git config --get-regexp extraheader'",
        ),
    );
    let mut run = place.stead(&["run", "ci.yml", "--verbose", "--secret", "GITHUB_TOKEN"]);
    let output = run.env("GITHUB_TOKEN", "not-a-real-token").output().unwrap();
    crate::support::CommandOutput::of(output).assert_exit(0);
}

#[test]
fn submodules_are_repositories_where_they_are_asked_for_and_else_empty() {
    let (inner, library, place) = (repository(), repository(), repository());
    add_submodule(&library, &inner, "inner");
    add_submodule(&place, &library, "vendor/a lib");
    // Give the submodule an unpushed commit and an uncommitted change.
    git(&place, &["-C", "vendor/a lib", "commit", "-q", "--allow-empty", "-m", "only here"]);
    place.write("vendor/a lib/a", "changed\n");
    let steps = "- {uses: actions/checkout@v6}
         - run: test -d 'vendor/a lib' && test -z \"$(ls -A 'vendor/a lib')\"
         - {uses: actions/checkout@v6, with: {submodules: true}}
         - run: cd 'vendor/a lib' && echo \"one level has $(git log -1 --format=%s), $(cat a), [$(ls -A inner)]\"
         - {uses: actions/checkout@v6, with: {submodules: recursive, fetch-depth: 0}}
         - run: git submodule update --init --recursive && git submodule foreach --recursive git describe --tags
         - run: test -f 'vendor/a lib/.git' && test -f 'vendor/a lib/inner/.git' && touch 'vendor/a lib/built'
         - {uses: actions/checkout@v6, with: {clean: false}}
         - run: git status && test -f 'vendor/a lib/built' && git -C 'vendor/a lib' log -1
         - {uses: actions/checkout@v6, with: {clean: false, submodules: recursive}}
         - run: git -C 'vendor/a lib/inner' config --get-regexp extraheader
         - run: test -f 'vendor/a lib/.git' && test -f 'vendor/a lib/inner/.git'
         - run: cd 'vendor/a lib' && ! git rev-parse --verify -q origin/main
         - run: echo \"inner is from $(git -C 'vendor/a lib/inner' remote get-url origin)\"
         - {uses: actions/checkout@v6, with: {submodules: recursive}}
         - run: cd 'vendor/a lib/inner' && git rev-parse origin/HEAD && git fsck && touch built
         - {uses: actions/checkout@v6, with: {clean: false, submodules: true, persist-credentials: false}}
         - run: cd 'vendor/a lib/inner' && test -f built && git log -1 && ! git config --get-regexp extraheader
         - run: git submodule deinit --force --all
         - {uses: actions/checkout@v6, with: {clean: false, submodules: recursive}}
         - run: git -C 'vendor/a lib/inner' fsck && git rm -qf 'vendor/a lib'";
    place.write("ci.yml", pipeline(steps));
    let from = format!("inner is from {}\n", inner.path().display());
    // Delete the upstream repositories to show that the checkout fetches nothing.
    drop((inner, library));
    let mut run = place.stead(&["run", "ci.yml", "--verbose", "--secret", "GITHUB_TOKEN"]);
    let said = crate::support::CommandOutput::of(
        run.env("GITHUB_TOKEN", "not-a-real-token").output().unwrap(),
    )
    .assert_exit(0);
    said.assert_contains("one level has only here, changed, []")
        .assert_contains("| v1.0-2-g")
        .assert_contains("| v1.0\n")
        .assert_contains(&from);
}

#[test]
fn a_step_can_fetch_submodules_for_itself() {
    let (library, place) = (repository(), repository());
    let from = library.path().to_string_lossy();
    git(&place, &["-c", "protocol.file.allow=always", "submodule", "--quiet", "add", &from, "lib"]);
    let steps = "- {uses: actions/checkout@v6}
         - run: git submodule update --init && test -f lib/a
         - {uses: actions/checkout@v6, with: {submodules: true}}
         - run: git submodule update --remote && test -f lib/newer";
    place.write("ci.yml", pipeline(steps));
    commit(&place, "with a submodule");
    // The runs need `--host-env`, because the library repository is in the host's `/tmp`.
    library.write("newer", "");
    commit(&library, "newer");
    let run = || {
        place
            .run(&["run", "ci.yml", "--host-env", "--env", "GIT_ALLOW_PROTOCOL=file"])
            .assert_exit(0)
    };
    assert!(!run().out.contains("warning"));
    // This action does not exist until a step creates it. The source snapshot is therefore made
    // without the submodule that the action checks out.
    let step = "{uses: actions/checkout@v6, with: {submodules: true}}";
    place.write("later.yml", format!("runs: {{using: composite, steps: [{step}]}}"));
    let steps = "- uses: actions/checkout@v6\n- run: mv later.yml action.yml\n- uses: ./\n- run: test -f lib/a";
    place.write("ci.yml", pipeline(steps));
    run().assert_contains("fetching `lib` from the remote, without local changes");
    // A submodule that Git fetched from its remote survives a later checkout with `clean: false`.
    git(&place, &["submodule", "--quiet", "deinit", "--force", "lib"]);
    let steps = "- {uses: actions/checkout@v6, with: {submodules: true}}
         - {uses: actions/checkout@v6, with: {submodules: true, clean: false}}
         - run: git -C lib log -1 && test -f lib/a";
    place.write("ci.yml", pipeline(steps));
    run();
}

#[test]
fn a_checkout_that_does_not_clean_takes_over_a_submodule_that_a_step_cloned() {
    let (inner, library, place) = (repository(), repository(), repository());
    add_submodule(&library, &inner, "inner");
    add_submodule(&place, &library, "lib");
    let steps = format!(
        "- {{uses: actions/checkout@v6}}
         - run: git clone -q --recursive {} lib
         - {{uses: actions/checkout@v6, with: {{submodules: recursive, clean: false}}}}
         - run: git -C lib/inner log -1 && git submodule deinit --force --all",
        library.path().display()
    );
    place.write("ci.yml", pipeline(&steps));
    place.run(&["run", "ci.yml", "--host-env", "--env", "GIT_ALLOW_PROTOCOL=file"]).assert_exit(0);
}

#[test]
fn sparse_checkout_accepts_files_and_a_sparse_source_warns() {
    let place = repository();
    for path in ["in/b", "in/c", "out/d"] {
        place.write(path, "");
    }
    let steps = "- {uses: actions/checkout@v6, with: {sparse-checkout: \"a\\nin/b\"}}
         - run: test -f a && test -f in/c && test ! -e out";
    place.write("ci.yml", pipeline(steps));
    commit(&place, "with folders");
    assert_eq!(place.run(&["run", "ci.yml"]).assert_exit(0).err, "");
    git(&place, &["sparse-checkout", "set", "in"]);
    place
        .run(&["run", "ci.yml"])
        .assert_exit(0)
        .assert_contains("this is a sparse checkout, so jobs will be missing 1 file");
}

#[test]
fn git_lfs_sees_one_token_and_a_kept_workspace_has_none() {
    let place = repository();
    // A fake `git-lfs` that counts authorization headers. The real `git-lfs` sends every header
    // that it finds.
    place.write("git-lfs", "#!/bin/sh\necho $1 finds $(git config -l | grep -c AUTHORIZATION)\n");
    let steps = "- uses: actions/checkout@v6
                 - run: install git-lfs $RUNNER_TEMP && echo $RUNNER_TEMP >>$GITHUB_PATH
                 - {uses: actions/checkout@v6, with: {lfs: true, token: one-token}}
                 - run: git lfs push && false";
    place.write("ci.yml", pipeline(steps));
    let said = place.run(&["run", "ci.yml", "--verbose", "--keep"]).assert_exit(1);
    said.assert_contains("pull finds 1").assert_contains("push finds 1");
    let kept = place.path().join(".steading/state/agent/kept/job-1");
    let found = Command::new("grep").args(["-r", "AUTHORIZATION: basic"]).arg(kept).status();
    assert_eq!(found.unwrap().code(), Some(1));
}

#[test]
fn private_repository_always_receives_exactly_one_token() {
    let (mirror, place) = (repository(), repository());
    mirror.write("a", "mirror\n");
    commit(&mirror, "ahead");
    git(&mirror, &["update-server-info"]);
    git(&place, &["remote", "add", "origin", "https://forge.invalid/o/r"]);
    let server = serve_privately(mirror.path().join(".git"));
    let (_, port) = server.rsplit_once(':').unwrap();
    let with = format!(
        "github-server-url: '{server}', ref: main, fetch-depth: 0, token: one-token, path: 'r[1]'"
    );
    let env = "GIT_CONFIG_COUNT: 1, GIT_CONFIG_KEY_0: core.autocrlf, GIT_CONFIG_VALUE_0: true";
    let header = format!("cd r* && git config http.{server}/.extraheader");
    let steps = format!(
        "- {{uses: actions/checkout@v4, with: {{{with}}}, env: {{{env}}}}}
         - run: printf 'mirror\\r\\n' | cmp - r*/a
         - run: cd r* && git fetch && git worktree add ../pages && git -C ../pages fetch
         - run: mv $RUNNER_TEMP/git-credentials-*.config $RUNNER_TEMP/hidden
         - run: {header} Authorization:own && git fetch
         - run: {header} Authorization:bad && ! git fetch"
    );
    place.write("ci.yml", pipeline(&steps));
    place
        .run(&["run", "ci.yml", "--verbose", "--forward-port", port])
        .assert_exit(0)
        .assert_contains("Waiting 3 seconds before trying again")
        .assert_contains("403");
    let with = format!("ref: other, github-server-url: '{server}'");
    place.write("ci.yml", pipeline(&format!("- {{uses: actions/checkout@v4, with: {{{with}}}}}")));
    place
        .run(&["run", "ci.yml", "--forward-port", port])
        .assert_exit(1)
        .assert_contains("a private repository requires the `token` input");
}

/// Serves `git_dir` as the private repository `o/r` over Git's dumb HTTP protocol, and returns the
/// server's URL. The first request gets a 503. Like GitHub, the server rejects a request with two
/// authorization headers.
fn serve_privately(git_dir: PathBuf) -> String {
    /// Base64 encoding of `x-access-token:one-token`.
    const BASIC: &str = "eC1hY2Nlc3MtdG9rZW46b25lLXRva2Vu";
    let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let address = format!("http://{}", listener.local_addr().unwrap());
    std::thread::spawn(move || {
        for (number, mut client) in listener.incoming().flatten().enumerate() {
            let lines = BufReader::new(&client).lines().map_while(Result::ok);
            let head = Vec::from_iter(lines.take_while(|it| !it.is_empty()));
            let Some(path) = head.first().and_then(|it| it.split([' ', '?']).nth(1)) else {
                continue;
            };
            let file = std::fs::read(git_dir.join(path.trim_start_matches("/o/r/")));
            let tokens = head.iter().filter(|it| it.to_lowercase().starts_with("authorization:"));
            let status = match Vec::from_iter(tokens)[..] {
                _ if number == 0 => 503,
                [] => 401,
                [_, _, ..] => 400,
                [one] if !one.ends_with(BASIC) && !one.ends_with("own") => 403,
                _ if file.is_err() => 404,
                _ => 200,
            };
            let head = format!("HTTP/1.0 {status} So\r\n\r\n");
            let body = file.ok().filter(|_| status == 200).unwrap_or_default();
            let _ = client.write_all(&[head.into_bytes(), body].concat());
        }
    });
    address
}

pub(crate) fn add_submodule(to: &TestDir, which: &TestDir, path: &str) {
    let submodule = ["-c", "protocol.file.allow=always", "submodule", "--quiet"];
    git(to, &[&submodule[..], &["add", &which.path().to_string_lossy(), path]].concat());
    git(to, &[&submodule[..], &["update", "--init", "--recursive"]].concat());
    commit(to, "with a submodule");
}

pub(crate) fn pipeline(steps: &str) -> String {
    let steps: String = steps.lines().map(|line| format!("      {}\n", line.trim())).collect();
    format!("on: push\njobs:\n  a:\n    runs-on: ubuntu-latest\n    steps:\n{steps}")
}

/// Creates a repository with one commit on `main`, tagged `v1.0`.
pub(crate) fn repository() -> TestDir {
    let place = TestDir::empty();
    git(&place, &["init", "-q", "-b", "main"]);
    place.write("a", "a\n");
    commit(&place, "one");
    git(&place, &["tag", "v1.0"]);
    place
}

pub(crate) fn commit(place: &TestDir, subject: &str) {
    git(place, &["add", "."]);
    git(place, &["commit", "-q", "-m", subject]);
}

pub(crate) fn git(place: &TestDir, words: &[&str]) -> String {
    let path: &Path = place.path();
    let output = Command::new("git")
        .current_dir(path)
        .args(["-c", "user.name=t", "-c", "user.email=t@example.org"])
        // Disable background maintenance, which keeps writing to the repository after Git exits.
        .args(["-c", "maintenance.auto=false"])
        .args(words)
        .output()
        .unwrap();
    assert!(output.status.success(), "{words:?}: {}", String::from_utf8_lossy(&output.stderr));
    String::from_utf8_lossy(&output.stdout).trim().to_owned()
}
