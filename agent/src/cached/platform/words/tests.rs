//! What steps are taken to say.

use std::fs;

use super::*;
use steading_cas::tree::{FileEntry, Patterns, snapshot_dir};

#[test]
fn a_step_says_what_its_inputs_say() {
    let dir = tempfile::tempdir().unwrap();
    let inputs = inputs(
        dir.path(),
        &[("Makefile", "all:\n\t./tools/gen.sh > x\n"), ("tools/gen.sh", "env python3\n")],
    );
    fs::write(dir.path().join("notes"), "pip").unwrap();
    let found = words_in("make -j2 && cargo +nightly build notes", dir.path(), "", &inputs);
    for word in ["make", "cargo", "nightly", "build", "python3", "gen.sh"] {
        assert!(found.contains(word), "{word} of {found:?}");
    }
    assert!(!found.contains("pip"), "what is not declared says nothing");
}

#[test]
fn what_a_build_asks_the_machine_counts_wherever_it_is_written() {
    let dir = tempfile::tempdir().unwrap();
    let files = [
        ("lib/sub/Makefile", "KERNEL := $(shell uname -r)\n"),
        (".cargo/config.toml", "rustflags = [\"-Ctarget-cpu=native\"]\n"),
        ("notes", "lscpu"),
    ];
    let inputs = inputs(dir.path(), &files);
    let found = words_in("make -C lib", dir.path(), "", &inputs);
    assert!(found.contains("uname") && found.contains("native"), "{found:?}");
    assert!(!found.contains("lscpu") && !found.contains("cpuid"), "{found:?}");
}

#[test]
fn only_the_source_itself_asks_git_and_its_data_asks_for_variables() {
    let dir = tempfile::tempdir().unwrap();
    let files = [
        (".venv/lib/site-packages/numpy/version.py", "run('git describe')"),
        (".github/workflows/ci.yml", "GITHUB_REF"),
        ("k8s/app.yaml", "image: app:$GITHUB_SHA"),
    ];
    let inputs = inputs(dir.path(), &files);
    let script = "cat k8s/*.yaml | envsubst";
    let found = words_in(script, dir.path(), "", &inputs);
    assert!(!asks_git(script, &found), "{found:?}");
    assert!(found.contains("GITHUB_SHA") && !found.contains("GITHUB_REF"), "{found:?}");
}

#[test]
fn files_are_found_from_the_working_directory() {
    let dir = tempfile::tempdir().unwrap();
    let inputs = inputs(dir.path(), &[("sub/run", "cargo"), ("run", "npm")]);
    let found = words_in("./run", dir.path(), "sub", &inputs);
    assert!(found.contains("cargo") && !found.contains("npm"), "{found:?}");
}

#[test]
fn a_script_is_followed_however_it_is_called() {
    let dir = tempfile::tempdir().unwrap();
    let sources = Vec::from_iter((0..=FILES_MAX).map(|number| format!("{number}.c")));
    let many = format!("cc {}; ci/v.sh", sources.join(" "));
    let large = format!("{}ci/v.sh", "\n".repeat(FILE_BYTES_MAX as usize));
    let mut files = vec![
        ("ci/v.sh", "git describe; git-version; kill 1; ls /tmp; echo $GITHUB_RUN_ID"),
        ("ci/beside.sh", "\"$(dirname \"$0\")/v.sh\""),
        ("lib/Makefile", "all:\n\t@../ci/v.sh"),
        ("apps/web/package.json", "$GITHUB_RUN_ID"),
        ("other/v.sh", ""),
        ("other/node_modules/a/package.json", "$GITHUB_RUN_ID"),
        ("large.sh", &large),
    ];
    files.extend(sources.iter().map(|name| (name.as_str(), "")));
    let inputs = inputs(dir.path(), &files);
    for (inside, script, is_followed) in [
        ("", "cd ci && ./v.sh", true),
        ("", "$GITHUB_WORKSPACE/ci/v.sh", true),
        ("", "ci/beside.sh", true),
        ("", "make -C lib", true),
        ("", "make -sC lib", true),
        ("", "pnpm -r build", true),
        ("", &many, true),
        ("./lib/", "../large.sh", true),
        ("", "npm test # make sure of lib", false),
        ("", "make; other/v.sh", false),
        ("other", "npm test; ./large.sh", false),
    ] {
        let found = words_in(script, dir.path(), inside, &inputs);
        assert_eq!(found.contains("GITHUB_RUN_ID"), is_followed, "{script}");
        assert!(!asks_git(script, &found), "who does is noticed: {script}");
        assert!(!found.contains("kill") && !found.contains(&whole_word("/tmp")), "{script}");
    }
}

#[test]
fn a_step_says_where_its_programs_go_unasked() {
    let dir = tempfile::tempdir().unwrap();
    let files = [
        ("a/CMakeCache.txt", "CMAKE_INSTALL_PREFIX:PATH=/tmp/inst\nGIT:FILEPATH=/usr/bin/git\n"),
        ("b/config.status", "S[\"prefix\"]=\"/tmp/root-1.0/usr\"\n"),
        ("c/meson-private/cmd_line.txt", "[options]\nprefix = /tmp/stage\n"),
        ("meson.build", "find_program('cargo', required: false)"),
    ];
    let inputs = inputs(dir.path(), &files);
    for (script, word, is_said) in [
        ("cmake --install a", "inst", true),
        ("cmake --install a", "git", false),
        ("make -C b install", "root-1.0", true),
        ("meson install -C c", "stage", true),
        ("wc -l *.c", "inst", false),
        ("meson setup c", "cargo", true),
        ("tox", "python3", true),
        ("python3 -m build", "pip", true),
        ("uv sync", "python3", true),
        ("make", "python3", false),
    ] {
        let found = words_in(script, dir.path(), "", &inputs);
        assert_eq!(found.contains(word), is_said, "`{word}` of `{script}`");
    }
}

#[test]
fn files_outside_and_loops_are_no_trouble() {
    let dir = tempfile::tempdir().unwrap();
    let inputs = inputs(dir.path(), &[("a", "./a /etc/passwd ../x")]);
    assert!(words_in("./a", dir.path(), "", &inputs).contains("passwd"));
}

/// A virtual environment, or a monorepo. These once were taken to ask for git and for each commit.
#[test]
fn many_files_and_large_ones_ask_for_what_they_say_and_no_more() {
    let dir = tempfile::tempdir().unwrap();
    let large = format!("{}GITHUB_REF", "x\n".repeat(5 << 20));
    let mut inputs = inputs(dir.path(), &[("a.py", ""), ("b.py", &large), ("z.py", "uname")]);
    for name in (0..20_001).map(|number| format!("{number}.py")) {
        inputs.insert(&name, inputs.entries["a.py"].clone()).unwrap();
    }
    let found = Vec::from_iter(words_in("pytest", dir.path(), "", &inputs));
    assert_eq!(found, ["GITHUB_REF", "pytest", "uname"]);
}

/// The job's next step has to find the same.
fn words_in(script: &str, dir: &Path, inside: &str, inputs: &Directory) -> BTreeSet<String> {
    let (place, all) = (tempfile::tempdir().unwrap(), Patterns::all());
    let options = steading_cas::StoreOptions { bytes_max: 1 << 30, durable: false };
    let (store, heard) = (Store::open(place.path(), options).unwrap(), Heard::default());
    snapshot_dir(&store, dir, &all, None).unwrap();
    let step = || words(script, &Dir::open(dir).unwrap(), inside, inputs, (&store, &heard));
    let found = step();
    assert_eq!(step(), found);
    found
}

fn inputs(dir: &Path, files: &[(&str, &str)]) -> Directory {
    let mut inputs = Directory::default();
    for (path, text) in files {
        fs::create_dir_all(dir.join(path).parent().unwrap()).unwrap();
        fs::write(dir.join(path), text).unwrap();
        let digest = crate::cached::action::digest(text.as_bytes());
        let entry = Entry::File(FileEntry::with_mode(digest, 0o644));
        inputs.insert(path, entry).unwrap();
    }
    inputs
}

#[test]
fn an_installation_wants_python_where_node_gyp_builds_something() {
    for (script, file, text, wants) in [
        ("npm ci", "binding.gyp", "{}", true),
        ("npm ci", "web/package-lock.json", r#""node-gyp": "10""#, true),
        ("npm ci", "package-lock.json", r#""node-gyp-build": "4""#, false),
        ("npm test", "binding.gyp", "{}", false),
    ] {
        let dir = tempfile::tempdir().unwrap();
        let inputs = inputs(dir.path(), &[(file, text)]);
        assert_eq!(
            words_in(script, dir.path(), "", &inputs).contains("python3"),
            wants,
            "{script} {file}"
        );
    }
}
