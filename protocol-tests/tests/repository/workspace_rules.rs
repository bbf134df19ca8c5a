//! Checks repository rules that Cargo and Clippy do not enforce. For example, each crate may import
//! only certain other crates, and every dependency needs a comment that says why it is used.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::process::Command;

/// For each workspace crate, the workspace crates that it may depend on.
const IMPORTS: &[(&str, &[&str])] = &[
    ("steading-base", &[]),
    ("steading-capabilities", &[]),
    ("steading-model", &[]),
    ("steading-observe", &[]),
    ("steading-core", &["steading-model"]),
    ("steading-raft", &["steading-core", "steading-proto", "steading-model", "steading-base"]),
    ("steading-workflow", &["steading-model"]),
    ("steading-planner", &["steading-model", "steading-workflow"]),
    ("steading-proto", &["steading-model", "steading-base"]),
    ("steading-cas", &["steading-model", "steading-proto", "steading-base"]),
    (
        "steading-coordinator",
        &[
            "steading-core",
            "steading-planner",
            "steading-raft",
            "steading-workflow",
            "steading-cas",
            "steading-proto",
            "steading-model",
            "steading-base",
        ],
    ),
    (
        "steading-agent",
        &[
            "steading-observe",
            "steading-workflow",
            "steading-cas",
            "steading-proto",
            "steading-model",
            "steading-base",
        ],
    ),
    ("stead", ANY),
    ("steading-sim", &["steading-coordinator", "steading-raft", "steading-core", "steading-model"]),
    ("steading-protocol-tests", ANY),
    ("steading-benches", ANY),
];

const ANY: &[&str] = &["*"];

/// Dependencies that are banned in the crates that perform no I/O.
const PURE: &[(&str, &[&str])] = &[
    ("steading-model", &["tokio", "prost", "serde", "tracing", "rand"]),
    ("steading-core", &["tokio", "prost", "serde", "tracing", "rand"]),
    ("steading-workflow", &["tokio", "prost", "tonic", "rand"]),
    ("steading-planner", &["tokio", "prost", "tonic", "rand"]),
];

#[test]
fn crates_import_only_what_the_table_allows() {
    let packages = packages();
    let ours: BTreeSet<&str> = packages.keys().map(String::as_str).collect();
    let table: BTreeMap<&str, &[&str]> = IMPORTS.iter().copied().collect();
    assert_eq!(ours, table.keys().copied().collect(), "every crate has its line in the table");
    for (name, package) in &packages {
        let allowed = table[name.as_str()];
        for dependency in package.dependencies.iter().filter(|d| ours.contains(d.as_str())) {
            assert!(
                allowed == ANY || allowed.contains(&dependency.as_str()),
                "{name} must not import {dependency}"
            );
            assert!(
                !["steading-protocol-tests", "steading-benches"].contains(&dependency.as_str()),
                "nothing imports {dependency}"
            );
        }
    }
}

#[test]
fn pure_crates_name_nothing_impure() {
    let packages = packages();
    for (name, banned) in PURE {
        for dependency in &packages[*name].dependencies {
            assert!(!banned.contains(&dependency.as_str()), "{name} must not import {dependency}");
        }
    }
}

#[test]
fn every_dependency_has_its_line_of_reason() {
    let manifest = read(&root().join("Cargo.toml"));
    let lines = Vec::from_iter(manifest.lines());
    for package in packages().values() {
        for dependency in package.dependencies.iter().filter(|d| !d.starts_with("stead")) {
            let declaration = format!("{dependency} = ");
            assert!(
                lines
                    .windows(2)
                    .any(|it| it[0].starts_with("# ") && it[1].starts_with(&declaration)),
                "Cargo.toml needs a comment above `{dependency}` that says why it is used"
            );
        }
    }
}

#[test]
fn the_architecture_page_stays_a_short_map() {
    let bytes = read(&root().join("ARCHITECTURE.md")).len();
    assert!(bytes <= 20_000, "it has {bytes} bytes; move reasons into module doc comments");
}

#[test]
fn the_map_names_what_is_there_and_each_folder() {
    let text = read(&root().join("ARCHITECTURE.md"));
    let map =
        text.split("\n## ").find(|part| part.starts_with("Code map")).expect("there is a map");
    let mut named = 0;
    for part in map.split("\n### `").skip(1) {
        let (folder, part) = part.split_once('`').expect("a heading names a folder");
        let quoted = part.split('`').skip(1).step_by(2);
        let is_path = |it: &&str| ["/", ".rs", ".md"].iter().any(|end| it.ends_with(end));
        let paths = Vec::from_iter(quoted.filter(is_path));
        for path in &paths {
            assert!(root().join(folder).join(path).exists(), "the map has `{path}` in `{folder}`");
        }
        named += paths.len();
        let inside = std::fs::read_dir(root().join(folder)).expect("it is there").flatten();
        for module in inside.filter(|it| it.path().join("mod.rs").exists()) {
            let name = format!("{}/", module.file_name().display());
            assert!(
                name == "tests/" || paths.contains(&&*name),
                "the map lacks `{name}` in `{folder}`"
            );
        }
    }
    assert!(named > 100, "only {named} paths were found in the map");
}

/// Cargo silently ignores a file that no `mod` item names, so its tests would never run.
#[test]
fn every_source_file_is_declared_by_its_parent_module() {
    for file in sources() {
        let module =
            if file.ends_with("mod.rs") { file.parent().expect("a directory") } else { &file };
        let name = module.file_stem().expect("a name").to_string_lossy();
        let directory = module.parent().expect("a directory");
        let is_crate_root =
            ["lib", "main", "build"].contains(&&*name) || directory.ends_with("src/bin");
        if is_crate_root || file.starts_with(root().join("ops/examples")) {
            continue;
        }
        let parents = ["mod.rs", "lib.rs", "main.rs"].map(|parent| directory.join(parent));
        let declaration = format!("mod {name};\n");
        assert!(
            parents.iter().any(|parent| parent.exists() && read(parent).contains(&declaration)),
            "{} is never compiled",
            file.display()
        );
    }
}

#[test]
fn unsafe_code_stays_in_its_one_module() {
    let allowed: Vec<PathBuf> = sources()
        .into_iter()
        .filter(|path| read(path).contains(concat!("allow(", "unsafe_code)")))
        .collect();
    assert!(allowed.len() <= 1, "unsafe code in more than one module: {allowed:?}");
}

/// Forbids free `pub async fn` items in the CLI crate. rustc 1.95 compiles such a function and
/// everything that it calls into the unit test binary, even if no test uses it.
#[test]
fn cli_unit_tests_do_not_compile_every_subcommand() {
    for path in sources().into_iter().filter(|it| it.starts_with(root().join("ops/cli/src"))) {
        assert!(!read(&path).contains("\npub async fn"), "{}: say `pub(crate)`", path.display());
    }
}

#[derive(Debug)]
struct Package {
    dependencies: BTreeSet<String>,
}

fn packages() -> BTreeMap<String, Package> {
    let cargo = std::env::var("CARGO").unwrap_or_else(|_| "cargo".into());
    let out = Command::new(cargo)
        .args(["metadata", "--format-version", "1", "--no-deps", "--offline"])
        .current_dir(root())
        .output()
        .expect("cargo runs, for it runs this test");
    assert!(out.status.success(), "{}", String::from_utf8_lossy(&out.stderr));
    let metadata: serde_json::Value =
        serde_json::from_slice(&out.stdout).expect("metadata is JSON");
    let strings = |value: &serde_json::Value| value.as_str().expect("a string").to_owned();
    metadata["packages"]
        .as_array()
        .expect("a list")
        .iter()
        .map(|package| {
            let dependencies = package["dependencies"]
                .as_array()
                .expect("a list")
                .iter()
                // Every crate may have `steading-capabilities` as a dev-dependency.
                .filter(|it| it["kind"] != "dev" || it["name"] != "steading-capabilities")
                .map(|dependency| strings(&dependency["name"]))
                .filter(|name| *name != strings(&package["name"]))
                .collect();
            (strings(&package["name"]), Package { dependencies })
        })
        .collect()
}

/// Every Rust file that git tracks or would track.
pub(crate) fn sources() -> Vec<PathBuf> {
    files("rs")
}

/// Every file with this extension that git tracks or would track.
pub(crate) fn files(extension: &str) -> Vec<PathBuf> {
    // Walk the directory if there is no `.git`. A source snapshot has none, and may lie in a
    // directory that another repository ignores.
    if !root().join(".git").exists() {
        let mut files = Vec::new();
        walk(&root(), extension, &mut files);
        return files;
    }
    let out = Command::new("git")
        .args(["ls-files", "--cached", "--others", "--exclude-standard", "-z"])
        .arg(format!("*.{extension}"))
        .current_dir(root())
        .output()
        .expect("git runs");
    assert!(out.status.success(), "{}", String::from_utf8_lossy(&out.stderr));
    String::from_utf8(out.stdout)
        .expect("paths are UTF-8")
        .split_terminator('\0')
        .map(|path| root().join(path))
        .filter(|path| path.exists())
        .collect()
}

fn walk(dir: &Path, extension: &str, files: &mut Vec<PathBuf>) {
    for entry in std::fs::read_dir(dir).expect("the folder is readable") {
        let entry = entry.expect("the entry is readable");
        let name = entry.file_name();
        let path = entry.path();
        if entry.file_type().expect("the entry has a type").is_dir() {
            if !["target", ".git", ".steading"].contains(&name.to_string_lossy().as_ref()) {
                walk(&path, extension, files);
            }
        } else if path.extension().is_some_and(|it| it == extension) {
            files.push(path);
        }
    }
}

pub(crate) fn root() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).parent().expect("the crate is in the workspace").into()
}

pub(crate) fn read(path: &Path) -> String {
    std::fs::read_to_string(path).unwrap_or_else(|error| panic!("{}: {error}", path.display()))
}
