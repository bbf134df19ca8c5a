//! Tests that a step's cache key covers everything that the step can observe.

use std::fs;
use std::os::unix::fs::{PermissionsExt as _, symlink};
use std::os::unix::net::UnixListener;
use std::path::{Path, PathBuf};

use prost::Message as _;
use steading_cas::fs::name_encoding::to_os_name;
use steading_proto::reapi;
use steading_workflow::job::CacheSpec;

use super::harness::{Farm, Step, open, tree};

/// Paths that are generated for each sandbox and are identical in all sandboxes.
const CONSTANT: [&str; 12] = [
    "/dev/",
    "/etc/group",
    "/etc/hosts",
    "/etc/nsswitch.conf",
    "/etc/passwd",
    "/home/runner",
    "/runner/home/runner/",
    "/steading/",
    "/tmp/",
    "/runner/temp",
    "/runner/tools",
    "/runner/work/w",
];

#[tokio::test]
async fn every_file_in_the_sandbox_is_in_the_key() {
    let Some(mut farm) = Farm::new().await else { return };
    let tools = farm.tools(&[("bin/hello", "echo hello"), ("lib/deep/data", "1")]);
    farm.platform(&format!("{}/bin:/usr/bin:/bin", tools.display()));
    // Do not descend into `/usr`, which is large and is covered as a whole. Ignore unreadable
    // directories.
    let step = Step::new(
        ": hello; find / -path /proc -prune -o -path /usr -print -prune -o ! -type d -print >out.txt 2>/dev/null || :",
    )
    .with(|step| step.spec.tools = vec![tools.join("lib").display().to_string()]);
    let done = farm.run(&step).await;
    let action = farm.blobs.get(&done.ran.action).await.unwrap().unwrap();
    let action = reapi::Action::decode(action).unwrap();
    let names = action.platform.unwrap().properties.into_iter().map(|property| property.name);
    let covered: Vec<PathBuf> =
        names.filter_map(|name| name.strip_prefix("tool:").map(PathBuf::from)).collect();
    let seen = &tree(&done.workspace)["out.txt"].1;
    assert!(seen.contains("/bin/hello") && seen.contains("/lib/deep/data"), "{seen}");
    for file in seen.lines() {
        let constant = CONSTANT.iter().any(|known| file.starts_with(known));
        // For a top-level symlink such as `/bin`, the key covers the target.
        let link = Path::new(file).parent() == Some(Path::new("/")) && Path::new(file).is_symlink();
        let is = covered.iter().any(|path| Path::new(file).starts_with(path));
        assert!(constant || link || is, "`{file}` is seen and in no key: {covered:?}");
    }
}

#[tokio::test]
async fn key_covers_a_tools_nested_files_and_symlink_targets() {
    type Change = (&'static str, fn(&Path), bool);
    let changes: [Change; 7] = [
        ("nothing", |_| (), true),
        ("bytecode", |dir| fs::create_dir(dir.join("sdk/__pycache__")).unwrap(), true),
        ("a log that grows", |dir| fs::write(dir.join("sdk/sdk.log"), "2").unwrap(), true),
        ("content below", |dir| fs::write(dir.join("sdk/lib/data"), "two").unwrap(), false),
        ("a folder that may only be passed", |dir| closed(dir, "sdk/closed/data"), false),
        ("a link to an equal launcher", |dir| link(dir, "v2/launch"), false),
        ("a program of another mode", |dir| mode(&dir.join("sdk/run"), 0o711), false),
    ];
    let Some(mut farm) = Farm::new().await else { return };
    for (what, change, hit) in changes {
        let dir = farm.tools(&[
            ("sdk/run", "cat $(dirname $0)/lib/data"),
            ("sdk/lib/data", "one"),
            ("sdk/closed/data", "one"),
            ("v1/launch", "echo launched"),
            ("v2/launch", "echo launched"),
        ]);
        mode(&dir.join("sdk/closed"), 0o711);
        fs::write(dir.join("sdk/sdk.log"), "").unwrap();
        link(&dir, "v1/launch");
        farm.platform(&format!("{}/sdk:/usr/bin:/bin", dir.display()));
        let step = Step::new("run >out.txt");
        assert!(!farm.run(&step).await.ran.cached, "{what}: the folder is new");
        change(&dir);
        farm.platform.distrust();
        let again = farm.run(&step).await;
        assert_eq!(again.ran.cached, hit, "{what}");
    }
}

fn closed(dir: &Path, file: &str) {
    fs::write(dir.join(file), "two").unwrap();
}

fn link(dir: &Path, target: &str) {
    let _ = fs::remove_file(dir.join("sdk/launch"));
    symlink(dir.join(target), dir.join("sdk/launch")).unwrap();
}

fn mode(path: &Path, mode: u32) {
    fs::set_permissions(path, fs::Permissions::from_mode(mode)).unwrap();
}

#[tokio::test]
async fn sockets_in_tool_directories_are_unusable() {
    let Some(mut farm) = Farm::new().await else { return };
    let dir = farm.tools(&[("tool", "true")]);
    let _daemon = UnixListener::bind(dir.join("daemon")).unwrap();
    mode(&dir.join("daemon"), 0o777);
    farm.platform(&format!("{}:/usr/bin:/bin", dir.display()));
    let script = format!("test -e {0}/daemon; test ! -S {0}/daemon; >out.txt", dir.display());
    let done = farm.run(&Step::new(&script)).await;
    assert!(done.ran.succeeded(), "{done:?}");
}

/// Keyrings belong to the user or the session, so another job could read what this step stores in
/// them.
#[cfg(target_arch = "x86_64")]
#[tokio::test]
async fn a_step_has_no_keyrings() {
    let Some(mut farm) = Farm::new().await else { return };
    // keyctl(KEYCTL_GET_KEYRING_ID, KEY_SPEC_SESSION_KEYRING, 1)
    let done = farm.run(&Step::new("perl -e 'print syscall(250, 0, -3, 1)' >out.txt")).await;
    assert_eq!(tree(&done.workspace)["out.txt"].1, "-1", "{done:?}");
}

#[tokio::test]
async fn result_is_not_cached_if_a_tool_changes_mid_step() {
    let Some(mut farm) = Farm::new().await else { return };
    let dir = farm.tools(&[("tool", "echo one")]);
    farm.platform(&format!("{}:/usr/bin:/bin", dir.display()));
    let step = Step::new("echo started; read -t 60 line <go.txt || true; tool >out.txt")
        .with(|step| step.file("go.txt", ""));
    // Replace the tool as soon as the step starts. Use a rename, as installers do, because the step
    // may be executing the old file.
    let other = farm.tools(&[("tool", "echo two")]);
    let installed = (other.join("tool"), dir.join("tool"));
    farm.when("started", move || fs::rename(&installed.0, &installed.1).unwrap());
    let first = farm.run(&step).await;
    assert!(
        first.ran.notes.iter().any(|note| note.contains("changed while the step ran")),
        "{first:?}"
    );
    fs::write(dir.join("tool"), "#!/bin/sh\necho one\n").unwrap();
    let second = farm.run(&step).await;
    assert!(!second.ran.cached, "{second:?}");
    assert_eq!(tree(&second.workspace)["out.txt"].1, "one\n");
}

#[tokio::test]
async fn a_step_calls_the_first_program_on_path() {
    let Some(mut farm) = Farm::new().await else { return };
    let dir = farm.tools(&[("factor", "echo mine")]);
    for (path, says) in [
        (format!("/usr/local/bin:/usr/bin:/bin:{}", dir.display()), "6: 2 3\n"),
        (format!("/usr/local/bin:{}:/usr/bin:/bin", dir.display()), "mine\n"),
    ] {
        farm.platform(&path);
        let done = farm.run(&Step::new("factor 6 >out.txt")).await;
        assert_eq!(tree(&done.workspace)["out.txt"].1, says, "{path}");
    }
}

#[tokio::test]
async fn programs_that_the_job_put_on_path_are_inputs() {
    let Some(mut farm) = Farm::new().await else { return };
    let step = |says: &str| {
        Step::new("tool >out.txt").with(|step| {
            step.file("tools/bin/tool", "#!/bin/sh\ncat $(dirname $0)/../lib/says\n");
            step.file("tools/lib/says", says);
            step.executable.push("tools/bin/tool");
            step.env("PATH", "tools/bin:/usr/bin:/bin");
        })
    };
    for (says, cached) in [("one", false), ("one", true), ("two", false)] {
        let done = farm.run(&step(says)).await;
        assert_eq!(done.ran.cached, cached, "{done:?}");
        assert_eq!(tree(&done.workspace)["out.txt"].1, says);
    }
}

#[tokio::test]
async fn an_edited_source_is_built_again() {
    let Some(mut farm) = Farm::new().await else { return };
    let step = Step::new("make").with(|step| {
        step.spec = CacheSpec { whole: true, ..CacheSpec::default() };
        step.file("Makefile", "app: v.txt\n\tcp v.txt app\n");
        step.file("v.txt", "two");
        step.file("app", "one");
    });
    let edited = step.clone().with(|step| step.later = vec!["v.txt"]);
    let built = step.with(|step| step.later = vec!["app"]);
    for cached in [false, true] {
        let done = farm.run(&edited).await;
        assert_eq!((done.ran.cached, tree(&done.workspace)["app"].1.as_str()), (cached, "two"));
        let done = farm.run(&built).await;
        assert_eq!((done.ran.cached, tree(&done.workspace)["app"].1.as_str()), (cached, "one"));
    }
}

#[tokio::test]
async fn outputs_keep_the_order_in_which_they_were_written() {
    let Some(mut farm) = Farm::new().await else { return };
    let step =
        Step::new("for n in 3 1 2; do echo $n >$n; sleep 0.02; done; touch -d 2001-01-01 old")
            .with(|step| step.spec = CacheSpec { whole: true, ..CacheSpec::default() });
    for cached in [false, true] {
        let done = farm.run(&step).await;
        assert_eq!(done.ran.cached, cached);
        let written =
            |name: &str| fs::metadata(done.workspace.join(name)).unwrap().modified().unwrap();
        let mut names = ["1", "2", "3", "a.txt", "old"];
        names.sort_by_key(|name| written(name));
        assert_eq!(names, ["old", "a.txt", "3", "1", "2"]);
    }
}

#[tokio::test]
async fn per_run_variable_is_keyed_only_if_used() {
    let Some(mut farm) = Farm::new().await else { return };
    for (script, cached) in [("true >out.txt", true), ("echo $RUN >out.txt", false)] {
        farm.run(&Step::new(script).with(|step| step.env("RUN", "1"))).await;
        let done = farm.run(&Step::new(script).with(|step| step.env("RUN", "2"))).await;
        assert_eq!(done.ran.cached, cached, "{script}");
    }
}

#[tokio::test]
async fn cache_miss_is_explained() {
    let Some(mut farm) = Farm::new().await else { return };
    let step = Step::new("cat a.txt >out.txt");
    assert_eq!(farm.run(&step).await.ran.again, None, "it was never executed");
    let edited = step.clone().with(|step| step.file("a.txt", "b"));
    assert_eq!(farm.run(&edited).await.ran.again.unwrap(), "cache miss: the input `a.txt` changed");
    let flags = edited.with(|step| step.env("FLAGS", "-g"));
    assert_eq!(
        farm.run(&flags).await.ran.again.unwrap(),
        "cache miss: the variable `FLAGS` changed"
    );
}

impl Farm {
    /// Creates a directory of world-readable programs and data files.
    pub(crate) fn tools(&mut self, files: &[(&str, &str)]) -> PathBuf {
        open(self.dir.path());
        self.runs += 1;
        let dir = self.dir.path().join(format!("tools{}", self.runs));
        for (path, text) in files {
            let file = dir.join(path);
            fs::create_dir_all(file.parent().unwrap()).unwrap();
            let program = !text.chars().all(char::is_alphanumeric);
            let text = if program { format!("#!/bin/sh\n{text}\n") } else { (*text).to_owned() };
            fs::write(&file, text).unwrap();
            mode(&file, if program { 0o755 } else { 0o644 });
        }
        dir
    }
}

#[tokio::test]
async fn names_that_are_no_utf8_are_inputs_and_outputs_like_others() {
    let Some(mut farm) = Farm::new().await else { return };
    let script = r"cat $'caf\xe9/th\xe9.txt' > $'caf\xe9/out\xe9'";
    let step = Step::new(script).with(|step| {
        step.spec.outputs = vec!["**/out*".into()];
        step.spec.strict = true;
        step.file("caf\u{10ffe9}/th\u{10ffe9}.txt", "green");
    });
    for cached in [false, true] {
        let done = farm.run(&step).await;
        assert!(done.ran.succeeded() && done.ran.cached == cached, "{done:?}");
        let made = done.workspace.join(to_os_name("caf\u{10ffe9}/out\u{10ffe9}"));
        assert_eq!(fs::read(made).unwrap(), b"green");
    }
}
