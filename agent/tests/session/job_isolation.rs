//! Tests of what jobs can see of the machine and of earlier jobs.

use std::fs::Permissions;
use std::os::unix::fs::PermissionsExt as _;

use steading_capabilities::skip;
use steading_workflow::job::CacheSpec;

use super::*;

#[tokio::test]
async fn a_job_finds_nothing_that_another_left_outside_of_its_workspace() {
    if !is_root() {
        return;
    }
    let mut farm = Farm::start_as(RunAs::PerSlotUid { base: 62_000 }).await;
    farm.hello(&[]).await;
    let name = format!("steading-test-{}", std::process::id());
    let leave = format!(
        "umask 077; for at in /tmp /var/tmp /dev/shm; do echo mine > $at/{name}; cat $at/{name}; done
        ipcmk -M 4096 > /dev/null; ipcs -m | grep -c runner"
    );
    farm.run(1, &[&leave]).await;
    assert_eq!(farm.completed().await.conclusion(), v1::Conclusion::Success, "{}", farm.log(1));
    assert_eq!(farm.log(1), "mine\nmine\nmine\n1\n");
    for at in ["/tmp", "/var/tmp", "/dev/shm"] {
        assert!(!PathBuf::from(at).join(&name).exists(), "{at} is the machine's");
    }
    // The second job runs in the same slot, and therefore as the same user.
    let look = "ls -A /dev/shm /var/tmp; ls -A /tmp | grep steading-test || true; ipcs -m | grep runner || id -u";
    farm.run(2, &[look]).await;
    assert_eq!(farm.completed().await.conclusion(), v1::Conclusion::Success, "{}", farm.log(2));
    assert_eq!(farm.log(2), "/dev/shm:\n\n/var/tmp:\n62000\n");
    farm.stop().await;
}

#[tokio::test]
async fn a_step_may_remove_or_replace_the_files_that_it_writes_and_no_others() {
    if !is_root() {
        return;
    }
    let mut farm = Farm::start_as(RunAs::PerSlotUid { base: 69_000 }).await;
    farm.hello(&[]).await;
    let replaces = "echo draft >>$GITHUB_STEP_SUMMARY; rm $GITHUB_STEP_SUMMARY
        echo V=1 >>$GITHUB_ENV; sed -i s/1/2/ $GITHUB_ENV; echo /new >p; mv p $GITHUB_PATH
        rm $GITHUB_EVENT_PATH 2>/dev/null || mv ${GITHUB_ENV%/*}{,.old} 2>/dev/null || echo kept";
    farm.run(1, &[replaces, "chown $USER:$USER .; echo $V ${PATH%%:*} $(id -gn)"]).await;
    assert_eq!(farm.completed().await.conclusion(), v1::Conclusion::Success, "{}", farm.log(1));
    assert_eq!([farm.log(1), farm.log_of(1, 1)], ["kept\n", "2 /new runner\n"]);

    // The agent does not follow a symlink that replaces a command file.
    let links = run_step("echo V=3 >v; ln -sf $PWD/v $GITHUB_ENV");
    let next =
        StepSpec { condition: Some(text("always()")), ..run_step("echo $V ${GITHUB_ENV##*/}") };
    farm.run_steps(2, vec![links, next]).await;
    let report = farm.completed().await;
    assert!(report.message.contains("with something other than a regular file"), "{report:?}");
    assert_eq!(farm.log_of(2, 1), "set_env_1\n");

    // The agent does not delete a directory tree that blocks a command file, because that could
    // delay other jobs.
    let last = StepSpec { condition: Some(text("always()")), ..run_step("echo tidied") };
    farm.run_steps(3, vec![run_step("mkdir -p ${GITHUB_ENV%0}1/tree"), run_step("true"), last])
        .await;
    assert_eq!(farm.completed().await.conclusion(), v1::Conclusion::Failure);
    assert_eq!(farm.log_of(3, 2), "tidied\n");
    farm.stop().await;
}

#[tokio::test]
async fn a_job_with_a_cached_step_sees_the_same_paths_everywhere() {
    if !nix::unistd::geteuid().is_root() && !has_user_namespaces() {
        return;
    }
    let others = is_root().then_some(RunAs::PerSlotUid { base: 63_000 });
    for user in others.into_iter().chain([RunAs::SelfUser]) {
        let mut farm = Farm::start_as(user).await;
        farm.hello(&[]).await;
        let own = user != RunAs::SelfUser;
        let home = if own { "/home/runner" } else { "~" };
        let script = format!(
            "pwd; echo ${{{{ github.workspace }}}} $RUNNER_TEMP ${{{{ runner.temp }}}} $RUNNER_TOOL_CACHE
            case $GITHUB_ENV in /runner/files/*) echo files;; esac
            [ {home} = \"$HOME\" ] && echo home
            touch $RUNNER_TEMP/t $RUNNER_TOOL_CACHE/t; mkdir -p sub dist; echo x > sub/f
            echo ${{{{ hashFiles('nothing') }}}}; ls / | grep -c usr"
        );
        let script = script.replace("= \"$HOME\"", "= $HOME");
        let workspace = "/runner/work/workspace/workspace";
        let hash = "test -n \"${{ hashFiles('FILE') }}\" && cat FILE"
            .replace("FILE", &format!("{workspace}/sub/f"));
        farm.run_steps(1, vec![run_step(&script), run_step(&hash), never_cached()]).await;
        let report = farm.completed().await;
        assert_eq!(report.conclusion(), v1::Conclusion::Success, "{report:?} {}", farm.log(1));
        let want = format!(
            "{workspace}\n{workspace} /runner/_temp /runner/_temp /runner/_tool\nfiles\nhome\n\n1\n"
        );
        assert_eq!(farm.log(1), want);
        assert_eq!(farm.log_of(1, 1), "x\n");
        assert!(!PathBuf::from("/runner/work").exists() && !PathBuf::from("/runner").exists());

        // A job sees the machine's real paths only if it has neither a cached step nor isolation.
        farm.run(2, &["pwd"]).await;
        farm.completed().await;
        let above = if own { Path::new("/runner") } else { farm.dir.path() };
        assert!(Path::new(&farm.log(2)).starts_with(above), "{}", farm.log(2));
        farm.stop().await;
    }
}

#[tokio::test]
async fn a_job_may_remove_its_workspace_and_make_it_again() {
    let others = is_root().then_some(RunAs::PerSlotUid { base: 65_000 });
    for user in others.into_iter().chain([RunAs::SelfUser]) {
        // Avoid `/tmp` if possible, because some jobs have a private one.
        let place = if is_root() { "/var/lib" } else { "/tmp" };
        let other = tempfile::Builder::new().prefix("other").tempdir_in(place).unwrap();
        std::fs::set_permissions(other.path(), Permissions::from_mode(0o755)).unwrap();
        for (name, mode) in [("key", 0o600), ("open", 0o644)] {
            std::fs::write(other.path().join(name), name).unwrap();
            std::fs::set_permissions(other.path().join(name), Permissions::from_mode(mode))
                .unwrap();
        }
        let mut farm = Farm::start_with_mounts(user, &[other.path()]).await;
        farm.hello(&[]).await;
        let steps = [
            "touch old; cd /; rm -rf \"$GITHUB_WORKSPACE\" && mkdir -p \"$GITHUB_WORKSPACE\"",
            "ls -A; mkdir -p $RUNNER_TOOL_CACHE/tool/1.0 && touch new $RUNNER_TOOL_CACHE/tool/1.0/x",
            "ls -A; cd ..; rm -r \"$GITHUB_WORKSPACE\"",
        ];
        farm.run(1, &steps).await;
        let report = farm.completed().await;
        assert_eq!(report.conclusion(), v1::Conclusion::Success, "{}", report.message);
        assert_eq!(farm.log_of(1, 1) + &farm.log_of(1, 2), "new\n");

        // Replacing the workspace with a symlink must not make the agent upload files that the job
        // cannot read.
        let other = other.path();
        let link =
            format!("cd /; rm -r $GITHUB_WORKSPACE; ln -s {} $GITHUB_WORKSPACE", other.display());
        let upload = |path| StepSpec {
            condition: Some(text("always()")),
            ..uses("actions/upload-artifact@v4", &[("name", path), ("path", path)])
        };
        farm.run_steps(2, vec![run_step(&link), upload("key"), upload("open")]).await;
        farm.completed().await;
        let taken = farm.state.lock().unwrap().artifacts.len();
        assert_eq!(taken, 1 + usize::from(user == RunAs::SelfUser), "{}", farm.log_of(2, 1));
        farm.run(3, &["ls -A; pwd -P | grep -c /workspace$"]).await;
        assert_eq!(farm.completed().await.conclusion(), v1::Conclusion::Success);
        assert_eq!(farm.log(3), "1\n");
        assert!(other.join("key").exists());

        let elsewhere = "touch x; cd ..; mv workspace real; ln -s real workspace";
        farm.run(4, &[elsewhere, "echo ${{ hashFiles('x') != '' }}"]).await;
        let report = farm.completed().await;
        assert_eq!(report.conclusion(), v1::Conclusion::Success, "{}", report.message);
        assert_eq!(farm.log_of(4, 1), "true\n");
        farm.stop().await;
    }
}

#[tokio::test]
async fn files_above_the_workspace_are_cleaned_after_a_builtin_only_job() {
    let others = is_root().then_some(RunAs::PerSlotUid { base: 67_000 });
    for user in others.into_iter().chain([RunAs::SelfUser]) {
        let mut farm = Farm::start_as(user).await;
        farm.hello(&[]).await;
        let upload = uses("actions/upload-artifact@v4", &[("path", "out")]);
        farm.run_steps(1, vec![run_step("mkdir out; touch out/f"), upload]).await;
        assert_eq!(farm.completed().await.conclusion(), v1::Conclusion::Success);
        let download = uses("actions/download-artifact@v4", &[("path", "../shared")]);
        farm.run_steps(2, vec![download]).await;
        assert_eq!(farm.completed().await.conclusion(), v1::Conclusion::Success);
        farm.run(3, &["ls -A ..; find .. -name f"]).await;
        assert_eq!(farm.completed().await.conclusion(), v1::Conclusion::Success);
        assert_eq!(farm.log(3), "workspace\n");
        farm.stop().await;
    }
}

#[tokio::test]
async fn an_artifact_has_nothing_that_its_job_may_not_read() {
    if !is_root() {
        return;
    }
    // Use `/var/lib`, because jobs have a private `/tmp`.
    let machine = tempfile::Builder::new().prefix("theirs").tempdir_in("/var/lib").unwrap();
    let theirs = machine.path().to_owned();
    std::fs::set_permissions(&theirs, Permissions::from_mode(0o755)).unwrap();
    for (name, mode) in [("open", 0o644), ("secret", 0o600)] {
        std::fs::write(theirs.join(name), name).unwrap();
        std::fs::set_permissions(theirs.join(name), Permissions::from_mode(mode)).unwrap();
    }
    // A directory that other users can list but not traverse.
    std::fs::create_dir(theirs.join("listed")).unwrap();
    std::fs::write(theirs.join("listed/f"), "").unwrap();
    std::fs::set_permissions(theirs.join("listed"), Permissions::from_mode(0o744)).unwrap();
    let shared = tempfile::Builder::new().prefix("theirs").tempdir_in("/var/tmp").unwrap();
    std::fs::set_permissions(shared.path(), Permissions::from_mode(0o755)).unwrap();
    std::fs::write(shared.path().join("f"), "").unwrap();
    let mut farm = Farm::start_with_mounts(RunAs::PerSlotUid { base: 66_000 }, &[&theirs]).await;
    farm.hello(&[]).await;
    let theirs = theirs.display().to_string();
    for (job, path, taken) in [
        (1, format!("{theirs}/secre?"), 0),
        (2, "out/secret".to_owned(), 0),
        (3, "out/".to_owned(), 0),
        (4, format!("{theirs}/listed/*"), 0),
        (5, "/var/t?p/theirs*".to_owned(), 0),
        (6, "/var/t?p/mine*".to_owned(), 1),
        (7, format!("{theirs}/ope?"), 2),
    ] {
        let upload = uses("actions/upload-artifact@v4", &[("path", &path)]);
        let make = format!("ln -s {theirs} out; touch /var/tmp/mine");
        farm.run_steps(job, vec![run_step(&make), upload]).await;
        farm.completed().await;
        assert_eq!(farm.state.lock().unwrap().artifacts.len(), taken, "{path}");
    }
    farm.stop().await;
}

#[tokio::test]
async fn artifacts_are_found_where_the_job_says_that_they_are() {
    if !is_root() {
        return;
    }
    let mut farm = Farm::start_as(RunAs::PerSlotUid { base: 68_000 }).await;
    farm.hello(&[]).await;
    let make =
        "for at in /tmp/out ~/out $GITHUB_WORKSPACE/out; do mkdir $at; echo $at > $at/f; done";
    let upload = |name, path| uses("actions/upload-artifact@v4", &[("name", name), ("path", path)]);
    let uploads = || {
        vec![
            upload("tmp", "/tmp/out"),
            upload("home", "~/out/"),
            upload("own", "${{ github.workspace }}/out/*"),
        ]
    };
    let download =
        |name, path| uses("actions/download-artifact@v4", &[("name", name), ("path", path)]);
    for (job, cached) in [(1, false), (2, true)] {
        let mut steps = vec![run_step(make)];
        steps.extend(uploads());
        steps.extend([
            download("tmp", "~/in"),
            download("home", "/tmp/in"),
            run_step("sed s,$HOME,HOME, ~/in/f /tmp/in/f"),
        ]);
        steps.extend(cached.then(never_cached));
        farm.run_steps(job, steps).await;
        let report = farm.completed().await;
        assert_eq!(report.conclusion(), v1::Conclusion::Success, "{report:?}");
        assert_eq!(farm.log_of(job, 6), "/tmp/out\nHOME/out\n", "cached: {cached}");
        farm.state.lock().unwrap().artifacts.clear();
    }
    farm.stop().await;
}

#[tokio::test]
async fn background_process_cannot_write_a_later_steps_command_files() {
    let mut farm = Farm::start().await;
    farm.hello(&[]).await;
    let server = "exec 3>>$GITHUB_ENV
        (while [ ! -e GO ]; do sleep 0.01; done; echo A=path >> $GITHUB_ENV; echo A=open >&3; echo on >> MARK) &";
    let later = "touch GO; while [ ! -e MARK ]; do sleep 0.01; done; echo B=mine >> $GITHUB_ENV";
    farm.run(1, &[server, later, "echo A=$A B=$B"]).await;
    assert_eq!(farm.completed().await.conclusion(), v1::Conclusion::Success);
    assert_eq!(farm.log_of(1, 2), "A= B=mine\n");
    farm.stop().await;
}

#[tokio::test]
async fn secrets_in_commands_do_not_remain_on_disk() {
    let mut farm = Farm::start().await;
    farm.hello(&[]).await;
    let told = "echo ::add-mask::hunter2-$GITHUB_JOB; echo T=hunter2-$GITHUB_JOB >> $GITHUB_ENV";
    farm.run(1, &[told, "echo ${{ env.T }}"]).await;
    assert_eq!(farm.completed().await.conclusion(), v1::Conclusion::Success);
    farm.shutdown.cancel();
    farm.ended().await;
    let work = farm.dir.path().join("agent/work");
    let found = std::process::Command::new("grep").arg("-rl").arg("hunter2-job").arg(work).output();
    assert_eq!(String::from_utf8(found.unwrap().stdout).unwrap(), "");
}

#[tokio::test]
async fn a_slot_that_cannot_be_cleared_is_replaced() {
    if !is_root() {
        return;
    }
    let mut farm = Farm::start().await;
    farm.hello(&[]).await;
    farm.run(1, &["touch stays && chattr +i stays && pwd >> MARK || echo none >> MARK"]).await;
    let report = farm.completed().await;
    let place = farm.until_marked().await;
    if place == "none" {
        skip("file-flags", "cannot make a file immutable");
        return farm.stop().await;
    }
    let _free = Free(PathBuf::from(place).join("stays"));
    assert_eq!(report.conclusion(), v1::Conclusion::Success, "the job itself is as good as any");
    for job in 2..4 {
        farm.run(job, &["basename ${PWD%/job/work/*}; ls"]).await;
        let report = farm.completed().await;
        assert_eq!(report.conclusion(), v1::Conclusion::Success, "{}", report.message);
        assert_eq!(farm.log(job), "1\n");
    }
    farm.stop().await;
}

#[tokio::test]
async fn job_mounts_are_detached_without_deleting_their_contents() {
    if !is_root() {
        return;
    }
    let mut farm = Farm::start().await;
    farm.hello(&[]).await;
    let behind = tempfile::tempdir().unwrap();
    std::fs::write(behind.path().join("precious"), "").unwrap();
    let mount = format!("mkdir in && mount --bind '{}' in && ls in", behind.path().display());
    for (job, script, said) in [(1, &*mount, "precious\n"), (2, "ls", "")] {
        farm.run(job, &[script]).await;
        assert_eq!(farm.completed().await.conclusion(), v1::Conclusion::Success);
        assert_eq!(farm.log(job), said);
        assert!(behind.path().join("precious").exists());
    }
    farm.stop().await;
}

#[tokio::test]
async fn an_attempt_that_panics_gives_back_its_lease_and_its_slot() {
    let mut farm = Farm::start().await;
    farm.hello(&[]).await;
    // A thread-local subscriber is enough, because the whole test runs on one thread.
    let panics = tracing::subscriber::set_default(Panics);
    farm.run(1, &["(sleep 1000 >/dev/null 2>&1 & echo $! >> MARK)"]).await;
    let released = farm.released().await;
    drop(panics);
    assert_eq!(
        (released.lease, released.failure_class()),
        (Some(lease(1)), v1::FailureClass::AgentLost)
    );
    let pid = farm.until_marked().await;
    assert!(!PathBuf::from(format!("/proc/{pid}")).exists());
    farm.run(2, &["true"]).await;
    assert_eq!(farm.completed().await.lease, Some(lease(2)));
    farm.stop().await;
}

/// A tracing subscriber that panics when an attempt logs the processes that it killed.
struct Panics;

impl tracing::Subscriber for Panics {
    fn enabled(&self, metadata: &tracing::Metadata<'_>) -> bool {
        metadata.fields().field("killed").is_some()
    }
    fn new_span(&self, _: &tracing::span::Attributes<'_>) -> tracing::span::Id {
        tracing::span::Id::from_u64(1)
    }
    fn record(&self, _: &tracing::span::Id, _: &tracing::span::Record<'_>) {}
    fn record_follows_from(&self, _: &tracing::span::Id, _: &tracing::span::Id) {}
    fn event(&self, _: &tracing::Event<'_>) {
        panic!("as the story wants");
    }
    fn enter(&self, _: &tracing::span::Id) {}
    fn exit(&self, _: &tracing::span::Id) {}
}

struct Free(PathBuf);

impl Drop for Free {
    fn drop(&mut self) {
        let _ = std::process::Command::new("chattr").arg("-i").arg(&self.0).status();
    }
}

/// Returns a cached step that is always skipped. Its presence makes the job see its directories at
/// fixed, machine-independent paths.
fn never_cached() -> StepSpec {
    let cache = Some(CacheSpec::default());
    StepSpec { cache, condition: Some(text("false")), ..run_step("true") }
}

fn has_user_namespaces() -> bool {
    let tried = std::process::Command::new("unshare").args(["--user", "--mount", "true"]).status();
    let has = tried.is_ok_and(|status| status.success());
    if !has {
        skip("namespaces", "users cannot create namespaces");
    }
    has
}

pub(super) fn is_root() -> bool {
    let root = nix::unistd::geteuid().is_root();
    if !root {
        skip("root", "only root can run a job as another user, or mount");
    }
    root
}
