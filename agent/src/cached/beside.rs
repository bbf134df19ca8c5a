//! What a cached step leaves around its workspace (see [`crate::cached::around`]), which goes with its
//! sandbox. Without a cache later steps would find it.

use std::collections::BTreeSet;
use std::fs::{self, Metadata};
use std::io::ErrorKind;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

use steading_cas::fs::name_encoding::to_os_name;
use steading_cas::tree::{Directory, Entry, Patterns};

use super::home::OWN;
use super::key::{Key, shown};
use super::platform::IN_TMP;
use crate::exec::workspace::StepPaths;
use crate::sandbox::HOME;

/// Of these, what only saves time, also where a step names it.
const SPARE: [&str; 5] =
    [".cache/ccache", ".cache/go-build", ".cache/golangci-lint", ".cache/pip", ".cache/sccache"];

/// What a program also writes by itself, unless the step says this word.
const UNLESS_SAID: [(&str, &str); 6] = [
    ("corepack", "!.cache/node/corepack/lastKnownGood.json"),
    ("dotnet", "!.nuget/packages"),
    ("nuget", "!.nuget/NuGet"),
    ("certutil", "!.pki"),
    // `cargo fetch`, `go mod download`: for later steps.
    ("fetch", "!.cargo/registry"),
    ("download", "!go/pkg"),
];

/// The first thing that later steps would miss, as people call it. `desk`: where the step's `home`
/// and `temp` are. It began at `began_ns`, after all that it was given was written.
pub(super) fn left_beside(
    desk: &Path,
    key: &Key,
    seen: &StepPaths,
    began_ns: i64,
) -> Option<String> {
    let mut shown = shown(&key.tools, &key.tools_of_job);
    shown.extend([seen.workspace.as_path(), &seen.temp]);
    let own = own(&key.words);
    let given = key.around.iter().find_map(|it| {
        // Packages that it was given, where their program notes that they were used.
        let is_own = |path: &str| it.place == "home" && own.matches(path);
        let path = changed(&desk.join(it.place), &it.folder, &is_own, began_ns)?;
        Some(it.seen.join(to_os_name(&path)).display().to_string())
    });
    given.or_else(|| missed(desk, seen, (&shown, &own), &key.words, began_ns))
}

/// What is a program's own in a home, for a step that says these words.
fn own(words: &BTreeSet<String>) -> Patterns {
    let meant = UNLESS_SAID.iter().filter(|(word, _)| words.contains(*word));
    let own: Vec<&str> = OWN.iter().copied().chain(meant.map(|(_, pattern)| *pattern)).collect();
    Patterns::parse(&own).expect("all are globs")
}

/// The first path of what the step was given that it removed or wrote to.
fn changed(
    dir: &Path,
    given: &Directory,
    is_own: &dyn Fn(&str) -> bool,
    began_ns: i64,
) -> Option<String> {
    let mut found = None;
    given.visit(&mut |path, entry| {
        if found.is_none() && !is_own(path) {
            let is_folder = matches!(entry, Entry::Directory(_));
            let is_same = fs::symlink_metadata(dir.join(to_os_name(path))).is_ok_and(|about| {
                about.is_dir() == is_folder && (is_folder || !is_written(&about, began_ns))
            });
            found = (!is_same).then(|| path.to_owned());
        }
    });
    found
}

fn is_written(about: &Metadata, began_ns: i64) -> bool {
    let changed_ns = about.ctime().saturating_mul(1_000_000_000).saturating_add(about.ctime_nsec());
    changed_ns >= began_ns
}

/// `shown`: what the sandbox showed, for which it made places. `words`: what the step says.
fn missed(
    desk: &Path,
    seen: &StepPaths,
    (shown, own): (&[&Path], &Patterns),
    words: &BTreeSet<String>,
    began_ns: i64,
) -> Option<String> {
    // What is below a folder that it names is meant: `tar -C ~/.cache/deps`.
    let named: Vec<&str> = words.iter().filter_map(|word| word.strip_prefix("~/")).collect();
    let is_named = |path: &Path| {
        named.iter().any(|named| {
            let holds_own = OWN.iter().any(|own| Path::new(own).starts_with(named));
            let is_spare = SPARE.iter().any(|spare| Path::new(named).starts_with(spare));
            !named.is_empty() && !holds_own && !is_spare && path.starts_with(named)
        })
    };
    let is_own = |path: &Path| own.matches(&path.to_string_lossy()) && !is_named(path);
    let first = |place: &str, above: &Path, is_own: &dyn Fn(&Path) -> bool| {
        let is_shown = |path: &Path| shown.contains(&above.join(path).as_path());
        let is_named = |path: &Path| place == "home" && is_named(path);
        first_in(&desk.join(place), began_ns, (&is_shown, &is_named), is_own)
    };
    let at_home = first("home", Path::new(HOME), &is_own);
    let at_home = at_home.map(|path| format!("~/{}", path.display()));
    let in_temp = || {
        let path = first("temp", &seen.temp, &|_| false)?;
        Some(format!("$RUNNER_TEMP/{}", path.display()))
    };
    let above = || {
        let path = first("above", seen.workspace.parent()?, &|_| false)?;
        Some(format!("../{}", path.display()))
    };
    at_home.or_else(in_temp).or_else(above).or_else(|| {
        // Compilers leave much there, under names that nobody knows.
        let entries = |name: &str| fs::read_dir(desk.join(name)).into_iter().flatten().flatten();
        let told = entries("commands").filter_map(|file| fs::read_to_string(file.path()).ok());
        let told: String = told.collect();
        let names = entries("tmp").filter_map(|entry| entry.file_name().into_string().ok());
        let begins = Vec::from_iter(words.iter().filter_map(|word| word.strip_prefix(IN_TMP)));
        let is_known = |name: &String| {
            words.contains(name.trim_start_matches('.'))
                || begins.iter().any(|begin| name.starts_with(begin))
                || told.contains(&format!("/tmp/{name}"))
        };
        let is_new = |name: &String| {
            let path = desk.join("tmp").join(name);
            let about = fs::symlink_metadata(&path);
            about.is_ok_and(|about| is_written(&about, began_ns))
                || first_in(&path, began_ns, (&|_| false, &|_| false), &|_| false).is_some()
        };
        let left = names.filter(|name| is_known(name) && is_new(name));
        left.min().map(|name| format!("/tmp/{name}"))
    })
}

type Test<'a> = &'a dyn Fn(&Path) -> bool;

/// The first new file that is found, or the first empty folder that is named or not hidden. Among what is a
/// program's own something else may be.
fn first_in(
    dir: &Path,
    began_ns: i64,
    (is_shown, is_named): (Test<'_>, Test<'_>),
    is_own: Test<'_>,
) -> Option<PathBuf> {
    let mut open = vec![PathBuf::new()];
    while let Some(folder) = open.pop() {
        let listing = match fs::read_dir(dir.join(&folder)) {
            Ok(listing) => listing,
            Err(error) if error.kind() == ErrorKind::NotADirectory => return None,
            // What is closed holds something.
            Err(_) => return Some(folder),
        };
        let mut entries: Vec<_> = listing.flatten().collect();
        entries.sort_by_key(fs::DirEntry::file_name);
        let is_hidden = folder.iter().any(|name| name.as_encoded_bytes().starts_with(b"."));
        let is_new = |path: &Path| {
            fs::symlink_metadata(dir.join(path)).is_ok_and(|about| is_written(&about, began_ns))
        };
        if entries.is_empty()
            && (!is_hidden || is_named(&folder))
            && folder != Path::new("")
            && !is_own(&folder)
            && is_new(&folder)
        {
            return Some(folder);
        }
        for entry in entries {
            let path = folder.join(entry.file_name());
            if is_shown(&path) || path.ends_with("__pycache__") {
                continue;
            }
            if entry.file_type().is_ok_and(|kind| kind.is_dir()) {
                open.push(path);
            } else if !is_own(&path) && is_new(&path) {
                return Some(path);
            }
        }
    }
    None
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_was_installed_is_missed_and_what_programs_keep_for_themselves_is_not() {
        let shown = ["/home/runner/.cargo/bin", "/runner/_temp/sdk/bin"].map(Path::new);
        let seen = StepPaths {
            workspace: "/runner/work/workspace/workspace".into(),
            temp: "/runner/_temp".into(),
            home: HOME.into(),
            files: "/runner/files".into(),
            tools: "/runner/_tool".into(),
        };
        let words: BTreeSet<String> = [
            "tmp",
            "state",
            "certutil",
            "corepack",
            "dotnet",
            "~/.cache/deps",
            "~/.cache",
            "~/.cache/pip",
        ]
        .into_iter()
        .map(str::to_owned)
        .collect();
        for (files, wanted) in [
            ("", ""),
            ("tmp/cc4711.o tmp/hsperfdata_me/1", ""),
            ("tmp/state", "/tmp/state"),
            ("tmp/tmp.k3x9 commands/output=d=/tmp/tmp.k3x9", "/tmp/tmp.k3x9"),
            ("home/.nuget/NuGet/NuGet.Config home/.cmake/packages/x", ""),
            ("home/.pki/nssdb/cert9.db", "~/.pki/nssdb/cert9.db"),
            ("home/.cache/deps/x", "~/.cache/deps/x"),
            ("home/.nuget/packages/x", "~/.nuget/packages/x"),
            ("home/.cache/node/corepack/v1/x", ""),
            (
                "home/.cache/node/corepack/lastKnownGood.json",
                "~/.cache/node/corepack/lastKnownGood.json",
            ),
            ("above/data", "../data"),
            ("home/.cache/pip/x home/.npm/_logs/x home/go/pkg/mod/x home/.wget-hsts", ""),
            ("home/.cargo/registry/x home/.cargo/.package-cache-mutate home/.rustup/tmp/x", ""),
            ("home/.cargo/bin/ home/.config/ temp/sdk/bin/", ""),
            ("home/.config/next-nodejs/config.json home/.config/go/telemetry/x", ""),
            ("home/.gradle/caches/x home/.gradle/daemon/8/x", ""),
            ("home/.gradle/gradle.properties", "~/.gradle/gradle.properties"),
            ("home/.local/bin/tool", "~/.local/bin/tool"),
            ("home/.npmrc", "~/.npmrc"),
            ("home/.cargo/config.toml", "~/.cargo/config.toml"),
            ("home/.config/go/env", "~/.config/go/env"),
            ("home/.rustup/toolchains/own/bin/rustc", "~/.rustup/toolchains/own/bin/rustc"),
            ("home/go/pkg/x home/go/bin/tool", "~/go/bin/tool"),
            ("home/out/", "~/out"),
            ("temp/a", "$RUNNER_TEMP/a"),
            ("temp/.cache/x", "$RUNNER_TEMP/.cache/x"),
        ] {
            let dir = tempfile::tempdir().unwrap();
            for file in
                ["home/", "temp/", "tmp/", "above/"].into_iter().chain(files.split_whitespace())
            {
                let (file, text) = file.split_once('=').unwrap_or((file, ""));
                let path = dir.path().join(file);
                fs::create_dir_all(path.parent().unwrap()).unwrap();
                match file.ends_with('/') {
                    true => fs::create_dir_all(path).unwrap(),
                    false => fs::write(path, text).unwrap(),
                }
            }
            let found = missed(dir.path(), &seen, (&shown, &own(&words)), &words, 0);
            assert_eq!(found.unwrap_or_default(), wanted, "{files}");
        }
    }
}
