//! Tests of the step cache, from key computation to restored outputs, with a real store, supervisor
//! and sandbox.

mod claims;
mod coordinator_outage;
mod fake_coordinator;
mod harness;
mod key_coverage;
mod low_disk_space;

use std::fs;
use std::os::unix::fs::PermissionsExt as _;
use std::sync::Arc;
use std::time::Duration;

use steading_agent::cached::CachedError;
use steading_agent::cached::platform::Platform;
use steading_agent::sandbox::Support;
use steading_proto::v1::claim_action_response::Decision;
use steading_workflow::job::CacheSpec;
use tokio_util::sync::CancellationToken;

use harness::{Farm, Step, open, path_env, text, tree};

#[tokio::test]
async fn second_run_is_a_hit_with_identical_results() {
    let Some(mut farm) = Farm::new().await else { return };
    let step = Step::new("cat a.txt >out.txt; chmod 750 out.txt; echo said; echo k=v >>$GITHUB_OUTPUT
        echo X=$GITHUB_WORKSPACE/x >>$GITHUB_ENV; echo $PWD/bin >>$GITHUB_PATH; echo sum >>$GITHUB_STEP_SUMMARY");
    let first = farm.run(&step).await;
    assert!(!first.ran.cached && first.ran.succeeded(), "{first:?}");
    assert_eq!(first.log, "said\n");
    let made = tree(&first.workspace);
    assert_eq!(made["out.txt"], (0o750, "a".to_owned()));

    let second = farm.run(&step).await;
    assert!(second.ran.cached, "{second:?}");
    assert_eq!(second.log, first.log);
    assert_eq!(tree(&second.workspace), made);
    assert_eq!(second.ran.effects.output, b"k=v\n");
    assert_eq!(second.ran.effects.summary, first.ran.effects.summary);
    for farm_run in [&first, &second] {
        assert_eq!(text(&farm_run.ran.effects.env), "X=/runner/work/workspace/workspace/x\n");
        assert_eq!(text(&farm_run.ran.effects.path), "/runner/work/workspace/workspace/bin\n");
    }
    assert_eq!(second.ran.isolation, Support::Enforced);
}

#[tokio::test]
async fn tools_expose_nothing_that_the_job_user_cannot_access() {
    let Some(mut farm) = Farm::new().await else { return };
    let Some(dir) = harness::public_tempdir() else { return };
    let root = dir.path().to_owned();
    // A world-readable tool inside a private directory, like a tool in root's or another job's
    // home.
    for folder in ["private/closed", "h"] {
        fs::create_dir_all(root.join(folder)).unwrap();
        fs::write(root.join(folder).join("hi"), "#!/bin/sh\necho hi from there\n").unwrap();
        open(&root.join(folder).join("hi"));
    }
    std::os::unix::fs::symlink(root.join("private/closed/hi"), root.join("h/link")).unwrap();
    fs::set_permissions(root.join("private"), fs::Permissions::from_mode(0o700)).unwrap();
    let path = |folder: &str| format!("{}:/usr/bin:/bin", root.join(folder).display());
    let step = |script: &str, folder: &str| {
        Step::new(script).with(|step| {
            step.owner = Some((nix::unistd::geteuid().as_raw(), nix::unistd::getegid().as_raw()));
            step.env("PATH", &path(folder));
        })
    };
    let ran = farm.run(&step("hi >out.txt", "private/closed")).await;
    assert_eq!(ran.ran.exit.code, Some(127), "{ran:?}");
    let ran = farm.run(&step("link >out.txt", "h")).await;
    assert!(!ran.ran.succeeded(), "{ran:?}");
    let ran = farm.run(&step("hi >out.txt", "h")).await;
    assert!(ran.ran.succeeded(), "the job's own home is shown: {ran:?}");

    let tool = step("true >out.txt", "h")
        .with(|step| step.spec.tools = vec![root.join("private/closed").display().to_string()]);
    let error = farm.try_run(&tool).await.unwrap_err();
    assert!(error.to_string().contains("the job's user cannot access"), "{error}");
    // Declaring a symlink as a tool must not expose host paths that are private to each job.
    for (link, target) in [(root.join("limits"), "/proc/self/limits"), (root.join("all"), "/")] {
        std::os::unix::fs::symlink(target, &link).unwrap();
        let linked = step("true >out.txt", "h")
            .with(|step| step.spec.tools = vec![link.display().to_string()]);
        let error = farm.try_run(&linked).await.unwrap_err();
        assert!(error.to_string().contains("the job's user cannot access"), "{error}");
    }
    // A job that runs as the developer can access everything that the developer can.
    let ran = farm.run(&tool.with(|step| step.owner = None)).await;
    assert!(ran.ran.succeeded(), "{ran:?}");
}

#[tokio::test]
async fn the_key_depends_on_what_the_step_sees_and_on_nothing_else() {
    let Some(mut farm) = Farm::new().await else { return };
    let base = Step::new("true >out.txt").with(|step| {
        step.env("FLAGS", "-O1");
        step.env("GITHUB_SHA", "1");
    });
    let key = farm.run(&base).await.ran.action;
    type Change = (&'static str, fn(&mut Step), bool);
    let changes: [Change; 16] = [
        ("a time", |_| (), true),
        ("another agent's home", |step| step.env("RUNNER_NAME", "other"), true),
        ("an undeclared variable of the run", |step| step.env("GITHUB_SHA", "2"), true),
        ("a file outside of the inputs", |step| step.file("other.md", "x"), true),
        ("a secret that it does not use", |step| step.secret("TOKEN", "hunter22"), true),
        ("how long it is believed", |step| step.spec.network_max_age_s = None, true),
        ("an input", |step| step.file("a.txt", "b"), false),
        ("one more input", |step| step.file("b.txt", "b"), false),
        ("no input", |step| drop(step.files.remove("a.txt")), false),
        ("an executable bit", |step| step.executable.push("a.txt"), false),
        ("a variable", |step| step.env("FLAGS", "-O2"), false),
        ("the script", |step| step.script.push_str("\n#"), false),
        ("the shell", |step| step.shell.insert(1, "-x".into()), false),
        ("an output pattern", |step| step.spec.outputs.push("?more".into()), false),
        (
            "the working directory",
            |step| {
                step.file("d/x.txt", "");
                step.script = "true >out.txt".into();
                step.working_directory = "d".into();
            },
            false,
        ),
        ("the network", |step| step.spec.network_max_age_s = Some(60), false),
    ];
    for (what, change, same) in changes {
        let mut step = base.clone();
        change(&mut step);
        let other = farm.run(&step).await.ran;
        assert_eq!(other.action == key, same, "{what}");
        assert_eq!(other.cached, same, "{what}");
    }
    let mut declared = base.clone();
    declared.spec.env.push("GITHUB_SHA".into());
    let one = farm.run(&declared).await.ran.action;
    declared.env("GITHUB_SHA", "2");
    assert_ne!(farm.run(&declared).await.ran.action, one, "a declared variable of the run");
}

#[tokio::test]
async fn a_step_sees_its_inputs_and_nothing_else_of_the_workspace() {
    let Some(mut farm) = Farm::new().await else { return };
    let step = Step::new("find . -type f | sort; stat -c '%U %a' a.txt; pwd; id -un; >out.txt")
        .with(|step| step.file("secret.md", "x"));
    let done = farm.run(&step).await;
    assert_eq!(done.log, "./a.txt\nrunner 644\n/runner/work/workspace/workspace\nrunner\n");
}

#[tokio::test]
async fn changes_to_inputs_stay_inside_the_sandbox() {
    let Some(mut farm) = Farm::new().await else { return };
    let step = Step::new("echo more >>a.txt; rm -f a.txt.bak; cp a.txt out.txt; chmod 600 a.txt");
    let first = farm.run(&step).await;
    assert!(first.ran.succeeded(), "{first:?}");
    assert_eq!(first.ran.dropped, ["a.txt"]);
    assert_eq!(tree(&first.workspace)["a.txt"], (0o644, "a".to_owned()));
    assert_eq!(tree(&first.workspace)["out.txt"].1, "amore\n");
    let again = farm.run(&Step::new("cat a.txt >out.txt")).await;
    assert_eq!(tree(&again.workspace)["out.txt"].1, "a");
}

#[tokio::test]
async fn outputs_are_merged_with_existing_files() {
    let Some(mut farm) = Farm::new().await else { return };
    let step = Step::new("mkdir -p build; echo new >build/new").with(|step| {
        step.spec.outputs = vec!["build".into()];
        step.file("build/old", "old");
        step.file("kept", "kept");
    });
    for cached in [false, true] {
        let done = farm.run(&step).await;
        assert_eq!(done.ran.cached, cached);
        let names: Vec<_> = tree(&done.workspace).into_keys().collect();
        assert_eq!(names, ["a.txt", "build/new", "build/old", "kept"]);
    }
}

#[tokio::test]
async fn the_whole_workspace_is_input_and_output() {
    let Some(mut farm) = Farm::new().await else { return };
    let step = Step::new("rm a.txt; rm -r d; mkdir d; echo n >d/n; ls -a >list").with(|step| {
        step.spec = CacheSpec { whole: true, ..CacheSpec::default() };
        step.file("d/o", "o");
        step.file(".git/HEAD", "ref");
        step.file("e/kept", "kept");
    });
    for cached in [false, true] {
        let done = farm.run(&step).await;
        assert_eq!(done.ran.cached, cached, "{done:?}");
        let names: Vec<_> = tree(&done.workspace).into_keys().collect();
        assert_eq!(names, [".git/HEAD", "d/n", "e/kept", "list"]);
        assert_eq!(tree(&done.workspace)["list"].1, ".\n..\n.git\nd\ne\nlist\n");
    }
}

#[tokio::test]
async fn a_missing_output_fails_the_step_unless_it_may_be_missing() {
    let Some(mut farm) = Farm::new().await else { return };
    let mut step = Step::new("true");
    let done = farm.run(&step).await;
    assert!(!done.ran.succeeded());
    assert!(done.ran.failure.as_ref().unwrap().contains("out.txt`"), "{done:?}");
    assert!(!farm.run(&step).await.ran.cached);

    step.spec.outputs = vec!["?out.txt".into()];
    assert!(farm.run(&step).await.ran.succeeded());
    assert!(farm.run(&step).await.ran.cached);
}

#[tokio::test]
async fn writes_outside_outputs_are_dropped_and_reported() {
    let Some(mut farm) = Farm::new().await else { return };
    let mut step = Step::new(">out.txt; mkdir d; >d/stray; rm a.txt");
    let done = farm.run(&step).await;
    assert!(done.ran.succeeded());
    assert_eq!(done.ran.dropped, ["a.txt", "d/stray"]);
    assert_eq!(tree(&done.workspace).into_keys().collect::<Vec<_>>(), ["a.txt", "out.txt"]);

    step.spec.strict = true;
    let strict = farm.run(&step).await;
    assert!(strict.ran.failure.unwrap().contains("`a.txt`, `d/stray`"));
}

#[tokio::test]
async fn failure_is_not_cached_and_lists_undeclared_inputs() {
    let Some(mut farm) = Farm::new().await else { return };
    let step = Step::new("cat include/b.h || exit 3").with(|step| step.file("include/b.h", "b"));
    for _ in 0..2 {
        let done = farm.run(&step).await;
        assert!(!done.ran.cached);
        assert_eq!(done.ran.exit.code, Some(3));
        assert_eq!(done.ran.undeclared, ["include/b.h"]);
    }
}

#[tokio::test]
async fn step_that_saves_state_or_masks_is_not_cached() {
    let Some(mut farm) = Farm::new().await else { return };
    for (script, why) in [
        (">out.txt; echo a=b >>$GITHUB_STATE", "not cached: the step wrote to `GITHUB_STATE`"),
        (">out.txt; echo ::add-mask::abc", "not cached: the step masked a value"),
    ] {
        for _ in 0..2 {
            let done = farm.run(&Step::new(script)).await;
            assert!(!done.ran.cached && done.ran.succeeded(), "{done:?}");
            assert!(done.ran.notes[0].starts_with(why), "{done:?}");
        }
    }
}

#[tokio::test]
async fn a_variable_with_a_secret_is_left_out_unless_the_step_names_it() {
    let Some(mut farm) = Farm::new().await else { return };
    // As with `::add-mask::` and `GITHUB_ENV`, the secret has a value but no name.
    let mut step = Step::new("env | grep -c 'hunter[2]2' >out.txt || true").with(|step| {
        step.secret("", "hunter22");
        step.env("T", "Bearer hunter22");
    });
    let first = farm.run(&step).await;
    assert!(first.ran.succeeded(), "{first:?}");
    assert_eq!(tree(&first.workspace)["out.txt"].1, "0\n");
    assert!(farm.run(&step).await.ran.cached, "what it does not see keeps nothing from being kept");
    step.env("T", "Bearer of other things");
    step.secret("", "other things");
    assert!(farm.run(&step).await.ran.cached, "nor is it in the key");

    type Naming = fn(&mut Step);
    let named: [(&str, Naming); 4] = [
        ("its script", |step| step.script = "wc -c <<<\"$T\" >out.txt".into()),
        ("its `env`", |step| step.spec.env.push("T".into())),
        ("its `secrets`", |step| {
            step.secret("TOKEN", "hunter22");
            step.spec.secrets.push("token".into());
        }),
        ("the network", |step| step.spec.network_max_age_s = Some(60)),
    ];
    for (how, name) in named {
        let mut step = Step::new("printenv T | wc -c >out.txt").with(|step| {
            step.script = "printenv | grep -c 'hunter[2]2' >out.txt".into();
            step.secret("", "hunter22");
            step.env("T", "Bearer hunter22");
        });
        name(&mut step);
        for _ in 0..2 {
            let done = farm.run(&step).await;
            assert!(done.ran.succeeded() && !done.ran.cached, "{how}: {done:?}");
            assert_ne!(tree(&done.workspace)["out.txt"].1, "0\n", "{how}");
            assert!(
                done.ran.notes[0].contains(
                    "not cached: one of the step's environment variables contains a secret"
                ),
                "{how}: {done:?}"
            );
        }
    }
    farm.assert_stores_lack("hunter22");
}

#[tokio::test]
async fn result_that_contains_a_secret_is_not_cached() {
    let Some(mut farm) = Farm::new().await else { return };
    let base = Step::new("").with(|step| {
        step.secret("", "hunter22-hunter22");
        step.env("HALF", "hunter22");
    });
    for leak in [
        "echo $HALF-$HALF; >out.txt",
        "echo x$HALF-$HALF >out.txt",
        "echo $HALF-$HALF | base64 >out.txt",
        ">out.txt; echo t=$HALF-$HALF >>$GITHUB_OUTPUT",
        ">out.txt; echo ::add-mask::$HALF-$HALF >&2",
    ] {
        let step = base.clone().with(|step| step.script = leak.into());
        for _ in 0..2 {
            let done = farm.run(&step).await;
            assert!(done.ran.succeeded() && !done.ran.cached, "{leak}: {done:?}");
            assert!(tree(&done.workspace).contains_key("out.txt"), "{leak}");
        }
    }
    farm.assert_stores_lack("hunter22-hunter22");

    let step = base.clone().with(|step| step.script = "echo hunter22-hunter22".into());
    assert!(matches!(farm.try_run(&step).await, Err(CachedError::Masked(_))));
    let step = base.with(|step| step.file("a.txt", "password=hunter22-hunter22"));
    assert!(matches!(farm.try_run(&step).await, Err(CachedError::Masked(_))));
    farm.assert_stores_lack("hunter22-hunter22");
}

#[tokio::test]
async fn an_output_that_is_still_being_written_is_waited_for() {
    let Some(mut farm) = Farm::new().await else { return };
    let step = Step::new("seq 5 > >(while read n; do sleep 0.1; echo $n; done >out.txt)");
    let done = farm.run(&step).await;
    assert_eq!(tree(&done.workspace)["out.txt"].1, "1\n2\n3\n4\n5\n");
}

#[tokio::test]
async fn network_result_expires_after_max_age() {
    let Some(mut farm) = Farm::new().await else { return };
    let mut step = Step::new(">out.txt");
    step.spec.network_max_age_s = Some(3600);
    assert!(!farm.run(&step).await.ran.cached);
    assert!(farm.run(&step).await.ran.cached);
    step.spec.network_max_age_s = Some(0);
    let ran = farm.run(&step).await.ran;
    assert!(!ran.cached && ran.again.iter().any(|it| it.contains("older than `max-age`")));
}

#[tokio::test]
async fn a_lost_blob_is_a_slower_step_and_never_a_failed_one() {
    let Some(mut farm) = Farm::new().await else { return };
    let step = Step::new("echo unique-content-of-this-test >out.txt");
    farm.run(&step).await;
    farm.lose_blob(b"unique-content-of-this-test\n");
    let again = farm.run(&step).await;
    assert!(!again.ran.cached && again.ran.succeeded(), "{again:?}");
    assert!(farm.run(&step).await.ran.cached);
}

#[tokio::test]
async fn a_cancelled_step_leaves_nothing() {
    let Some(mut farm) = Farm::new().await else { return };
    farm.cancel.cancel();
    let done = farm.run(&Step::new(">out.txt")).await;
    assert!(done.ran.exit.cancelled);
    farm.cancel = CancellationToken::new();
    assert!(!farm.run(&Step::new(">out.txt")).await.ran.cached);
}

#[tokio::test]
async fn cancelling_reaches_the_command_in_its_sandbox() {
    let Some(mut farm) = Farm::new().await else { return };
    farm.cancel_on = Some("up");
    let mut coordinator = farm.coordinator(vec![Decision::Build(Default::default())]);
    let step = Step::new(
        "trap 'echo tidied; exit 0' INT; mkfifo never
        echo up; while :; do read -t 0.05 <> never || :; done",
    );
    let done = farm.run(&step).await;
    assert!(done.ran.exit.cancelled, "{done:?}");
    assert_eq!(done.log, "up\ntidied\n");
    assert_eq!(coordinator.resolved().await, "abandoned");
}

#[tokio::test]
async fn timeout_kills_the_step_and_its_descendants() {
    let Some(mut farm) = Farm::new().await else { return };
    farm.timeout = Some(Duration::from_secs(8));
    let done = farm.run(&Step::new("echo up; (sleep 600 &) ; sleep 600")).await;
    assert!(done.ran.exit.timed_out && !done.ran.succeeded(), "{done:?}");
    assert_eq!(done.log, "up\n");
}

#[tokio::test]
async fn ancestors_of_home_are_owned_but_read_only() {
    let Some(mut farm) = Farm::new().await else { return };
    let script = ">out.txt; for it in ~/.. ~/../..; do test -O $it; test ! -w $it; done";
    let done = farm.run(&Step::new(&format!("set -e; {script}"))).await;
    assert!(done.ran.succeeded(), "{done:?}");
}

#[tokio::test]
async fn a_tool_that_a_step_does_not_see_is_named() {
    let Some(mut farm) = Farm::new().await else { return };
    let home = farm.dir.path().join("home/.cargo/bin");
    fs::create_dir_all(&home).unwrap();
    open(farm.dir.path());
    for program in ["cargo", "rustc", "tool"] {
        fs::write(home.join(program), format!("#!/bin/sh\necho {program} ran\n")).unwrap();
        fs::set_permissions(home.join(program), fs::Permissions::from_mode(0o755)).unwrap();
    }
    farm.platform(&format!("{}:/usr/bin:/bin", home.display()));
    // Assemble the tool's name at run time, so that the script does not contain it.
    let mut step = Step::new(">out.txt; t=to; ${t}ol");
    let done = farm.run(&step).await;
    assert_eq!(done.ran.exit.code, Some(127));
    assert!(done.ran.warnings[0].contains("`tool` from rustup"), "{done:?}");
    step.spec.tools = vec!["rustup".into()];
    let done = farm.run(&step).await;
    assert_eq!(done.log, "tool ran\n");

    let pip = Step::new(">out.txt; pip() { r=rus; ${r}tc || true; }; pip list");
    assert_eq!(farm.run(&pip).await.log, "rustc ran\n");
    assert!(farm.run(&pip).await.ran.cached);

    let plain = Step::new("cc --version >out.txt || true");
    let before = farm.run(&plain).await.ran.action;
    let named = farm.run(&Step::new("tool; >out.txt")).await;
    assert_eq!(named.log, "tool ran\n");
    fs::write(home.join("tool"), "#!/bin/sh\necho other\n").unwrap();
    farm.platform.distrust();
    assert_eq!(farm.run(&plain).await.ran.action, before, "whose home it is does not matter");
    let changed = farm.run(&Step::new("tool; >out.txt")).await;
    assert_eq!((changed.ran.cached, changed.log.as_str()), (false, "other\n"));
}

#[tokio::test]
async fn without_namespaces_step_is_cached_only_on_request() {
    let Some(mut farm) = Farm::new().await else { return };
    let step =
        Step::new("cat a.txt >out.txt; ls; rm a.txt; echo W=$GITHUB_WORKSPACE >>$GITHUB_ENV")
            .with(|step| step.file("hidden.md", "x"));
    let enforced = farm.run(&step).await;
    // Use a binary that cannot create a sandbox, whatever the kernel supports.
    farm.program = vec!["/bin/false".into()];
    // Copy the cached tool digests, but not the cached results of kernel probes.
    let own = farm.dir.path().join("fp");
    fs::create_dir(&own).unwrap();
    for memo in fs::read_dir(harness::memos()).unwrap().flatten() {
        if memo.path().extension().is_some_and(|it| it == "sum") {
            let _ = fs::copy(memo.path(), own.join(memo.file_name()));
        }
    }
    farm.platform = Arc::new(Platform::new(own, path_env("/usr/bin:/bin")));
    let optional = step.clone().with(|step| step.spec.isolation_optional = true);
    for (step, cached) in [(&step, false), (&step, false), (&optional, false), (&optional, true)] {
        let done = farm.run(step).await;
        assert_eq!((done.ran.cached, done.log.as_str()), (cached, "a.txt\nout.txt\n"), "{done:?}");
        assert!(matches!(done.ran.isolation, Support::Missing(_)));
        assert_ne!(done.ran.action, enforced.ran.action);
        assert_eq!(text(&done.ran.effects.env), "W=/runner/work/workspace/workspace\n");
        assert_eq!(tree(&done.workspace)["out.txt"].1, "a");
        assert_eq!(done.ran.dropped, if cached { vec![] } else { vec!["a.txt"] });
    }
}

#[tokio::test]
async fn another_compiler_is_another_key() {
    let Some(mut farm) = Farm::new().await else { return };
    let bin = farm.dir.path().join("bin");
    fs::create_dir(&bin).unwrap();
    open(farm.dir.path());
    let compiler = |says: &str| {
        fs::write(bin.join("cc"), format!("#!/bin/sh\necho {says}\n")).unwrap();
        fs::set_permissions(bin.join("cc"), fs::Permissions::from_mode(0o755)).unwrap();
    };
    compiler("one");
    farm.platform(&format!("{}:/usr/bin:/bin", bin.display()));
    let step = Step::new("cc >out.txt");
    assert_eq!(tree(&farm.run(&step).await.workspace)["out.txt"].1, "one\n");
    compiler("two");
    farm.platform.distrust();
    let done = farm.run(&step).await;
    assert!(!done.ran.cached);
    assert_eq!(tree(&done.workspace)["out.txt"].1, "two\n");
}
