//! Tests that a hit repeats all of a step's changes, or none of them.

use std::process::Command;

use super::cases::Expect::NotCached;
use super::cases::{CASE, Case, check};
use super::{run, write};
use crate::support::TestDir;

/// Creates the same files in the workspace, the home directory and both temporary directories.
/// The files get equal times, because a pause between two writes could cause a miss.
const SETUP: &str = "for top in . ~ /tmp $RUNNER_TEMP; do
    mkdir -p $top/t/dir/sub; (cd $top/t; for it in a b dir/c dir/sub/d; do echo $it > $it; done)
done; find {.,~,/tmp,$RUNNER_TEMP}/t -exec touch -r t/a {} +";

/// Prints the type, mode, link count, target and content of everything below the directories of
/// [`SETUP`].
const LIST: &str = r"for top in . ~ /tmp $RUNNER_TEMP; do (
    cd $top/t; find . -type f -printf '%p %m %n\n' -o -printf '%p %y %m %l\n' | sort; grep -r . | sort
) | xargs; done";

/// Builds a case that runs a script in each directory of [`SETUP`].
macro_rules! everywhere {
    ($name:literal, $script:literal) => {
        Case {
            name: $name,
            setup: SETUP,
            step: concat!("for top in . ~ /tmp $RUNNER_TEMP; do (cd $top/t; ", $script, ") done"),
            check: LIST,
            ..CASE
        }
    };
}

#[test]
fn hit_repeats_changes_inside_and_outside_the_workspace() {
    check(&[
        everywhere!("create", "mkdir -p new/empty; echo x > new/x; ln -s ../a new/link"),
        everywhere!("append", "echo more >> a; truncate -s 1 dir/c"),
        everywhere!("chmod", "chmod 600 a; chmod 755 b; chmod 700 dir"),
        everywhere!("delete", "rm a; rm -r dir"),
        everywhere!("rename", "mv dir moved; echo x > moved/sub/x; mv a b"),
        everywhere!("stage", "mkdir -p s/sub; echo x > s/sub/x; mv dir old; mv s dir; rm -r old"),
        everywhere!("swap", "mv a tmp; mv dir a; mv tmp dir"),
        everywhere!("hard-link", "echo x > x; ln x dir/y; ln a also-a; echo more >> dir/y"),
        Case {
            name: "write-through-hard-link",
            setup: "echo first > out",
            step: "ln out other; echo more >> other",
            expect: NotCached(""),
            ..CASE
        },
        everywhere!("transient", "echo x > x; rm x; mkdir y; rmdir y"),
        everywhere!("through-link", "ln -s dir/sub link; echo x > link/x; rm link"),
        Case {
            name: "write-through-existing-hard-link",
            setup: "echo first > out; ln out other",
            step: "echo more >> other",
            expect: NotCached("hard links"),
            ..CASE
        },
        Case {
            name: "private",
            setup: "umask 077; echo token=abc > ~/.toolrc",
            step: "echo color=on >> ~/.toolrc",
            check: "cat ~/.toolrc",
            expect: NotCached("`~/.toolrc`"),
            ..CASE
        },
        // A package manager fills a store in the home directory and links it into the workspace.
        Case {
            name: "store",
            step: "store=$(cd; pwd)/.$(echo cache)/store; mkdir -p $store modules
                echo package > $store/1a2b; ln $store/1a2b modules/index.js",
            check: "cat ~/.cache/store/*; test modules/index.js -ef ~/.cache/store/1a2b",
            ..CASE
        },
        // A package manager installs into a toolchain that a `setup-*` action has unpacked.
        Case {
            name: "install",
            setup: "mkdir -p $RUNNER_TOOL_CACHE/lang/bin; echo $RUNNER_TOOL_CACHE/lang/bin >> $GITHUB_PATH
                cd $RUNNER_TOOL_CACHE/lang/bin
                echo 'cd $(dirname $0); echo echo $1 ran > $1; chmod +x $1' > add; chmod +x add",
            step: "add linter",
            cache: r#"{"network": true}"#,
            check: "linter; rm -r $RUNNER_TOOL_CACHE/lang",
            ..CASE
        },
        Case {
            name: "times",
            setup: "touch source",
            step: "for it in c a b; do sleep 0.02; echo > $it; done; touch -d 2001-01-01 old",
            check: "ls -tr a b c old source; date -r old +%F",
            ..CASE
        },
    ]);
}

#[test]
fn ignored_path_is_not_restored() {
    let place = TestDir::empty();
    write(
        &place,
        "- run: mkdir logs; echo > logs/debug; echo > ~/.history; echo > out
        x-steading: {cache: {ignore: [logs/debug, '~/.history']}}
      - run: echo found $(ls logs/debug out 2> /dev/null) $(ls -A ~ | grep history).",
    );
    run(&place).assert_exit(0).assert_contains("a | found logs/debug out .history.");
    run(&place).assert_exit(0).assert_contains("1 cached").assert_contains("a | found out .");
}

/// A partial hit would append a second line to `log`, or make `rm` fail.
#[test]
fn step_executes_on_unchanged_files_if_its_hit_is_corrupt() {
    let place = TestDir::empty();
    write(
        &place,
        "- run: echo first > log; echo > old
      - run: echo second >> log; rm old; mkdir new; echo payload-$((6 * 7)) > new/z
        x-steading: {cache: true}
      - run: echo $(cat log) $(tr a-z A-Z < new/z)",
    );
    let run = || run(&place).assert_exit(0).assert_contains("a | first second PAYLOAD-42\n");
    run();
    let corrupt = "for it in $(grep -rlx payload-42 data); do
        chmod u+w $it; printf X | dd of=$it conv=notrunc status=none; echo $it; done";
    let corrupted = Command::new("sh").args(["-ec", corrupt]).current_dir(place.path()).output();
    assert!(!corrupted.unwrap().stdout.is_empty());
    run().assert_contains("steps: 4 executed");
    run().assert_contains("1 cached");
}
