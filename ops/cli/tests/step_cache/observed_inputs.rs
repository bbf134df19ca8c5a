//! Tests that a step misses if something that it used has changed, and hits otherwise.

use super::cases::Expect::Miss;
use super::cases::{CASE, Case, check};
use super::{run, write};
use crate::support::TestDir;

#[test]
fn step_misses_if_a_path_that_it_used_changes() {
    check(&[
        Case {
            name: "read",
            setup: "echo $V > main.c",
            step: "cat main.c > out",
            expect: Miss("`main.c` changed"),
            ..CASE
        },
        Case {
            name: "appears",
            setup: "[ $V = 1 ] || touch local.conf",
            step: "if [ -e local.conf ]; then echo local; else echo default; fi > out",
            expect: Miss("`local.conf` was added"),
            ..CASE
        },
        Case {
            name: "disappears",
            setup: "[ $V = 2 ] || echo local > local.conf",
            step: "cat local.conf > out 2> /dev/null || echo default > out",
            expect: Miss("`local.conf` was removed"),
            ..CASE
        },
        Case {
            name: "listed",
            setup: "mkdir tests; touch tests/a; [ $V = 1 ] || touch tests/b",
            step: "echo tests/* > out",
            expect: Miss("the entries of `tests` changed"),
            ..CASE
        },
        Case {
            name: "symlink",
            setup: "mkdir v1 v2; echo 1 > v1/f; echo 2 > v2/f; ln -s v$V next; ln -s next current",
            step: "cat current/f > out",
            expect: Miss("`next`"),
            ..CASE
        },
        Case {
            name: "mode",
            setup: "touch tool; [ $V = 1 ] || chmod +x tool",
            step: "if [ -x tool ]; then echo yes; else echo no; fi > out",
            expect: Miss("`tool`"),
            ..CASE
        },
        Case {
            name: "size",
            setup: "head -c $V /dev/zero > data",
            step: "stat -c %s data > out",
            expect: Miss("`data`"),
            ..CASE
        },
        // The kernel opens the interpreter, so no system call of the step names it.
        Case {
            name: "interpreter",
            setup: r#"if [ $V = 1 ]; then cp /bin/cat ~/lang; else cp /usr/bin/tac ~/lang; fi
                printf '#!%s/lang\nbody\n' $HOME > script; chmod +x script"#,
            step: "./script > out",
            expect: Miss("`~/lang`"),
            ..CASE
        },
        Case {
            name: "shadowed",
            setup: "mkdir ~/bin; echo ~/bin >> $GITHUB_PATH
                [ $V = 1 ] || { echo 'echo shadowed' > ~/bin/seq; chmod +x ~/bin/seq; }",
            step: "seq 1 > out",
            expect: Miss("`~/bin/seq` was added"),
            ..CASE
        },
        Case {
            name: "computed",
            setup: "mkdir -p ~/.cache/audit; echo rule $V > ~/.cache/audit/rules",
            step: "cat \"$(cd; pwd)/.$(echo cache)/audit/rules\" > out",
            expect: Miss("`~/.cache/audit/rules` changed"),
            ..CASE
        },
        Case {
            name: "temporary",
            setup: "echo $V > /tmp/version",
            step: "cd /tmp; cat version > $GITHUB_WORKSPACE/out",
            expect: Miss("`/tmp/version` changed"),
            ..CASE
        },
        Case {
            name: "tool-cache",
            setup: "mkdir $RUNNER_TOOL_CACHE/sdk; echo $V > $RUNNER_TOOL_CACHE/sdk/version",
            step: "cat $RUNNER_TOOL_CACHE/sdk/version > out; rm -r $RUNNER_TOOL_CACHE/sdk",
            expect: Miss("sdk/version` changed"),
            ..CASE
        },
        Case {
            name: "renamed",
            setup: "mkdir -p old/deep; echo $V > old/deep/f",
            step: "mv old new",
            check: "cat new/deep/f",
            expect: Miss("old/deep/f`"),
            ..CASE
        },
        Case {
            name: "linked",
            setup: "echo $V > original",
            step: "ln original out",
            expect: Miss("`original`"),
            ..CASE
        },
        Case {
            name: "appended",
            setup: "echo $V > out",
            step: "echo more >> out",
            expect: Miss("`out`"),
            ..CASE
        },
        Case {
            name: "dated",
            setup: "echo text > doc; touch -d \"202$V-02-03 UTC\" doc",
            step: "tar cf out.tar doc",
            check: "tar tvf out.tar --utc",
            expect: Miss("the modification time of `doc` changed"),
            ..CASE
        },
        Case {
            name: "ordered",
            setup: "touch f1 f2; sleep 0.02; touch f$V",
            step: "if [ f1 -nt f2 ]; then echo current; else echo stale; fi > out",
            expect: Miss("the earlier step that wrote `f1` wrote its files in another order"),
            ..CASE
        },
        Case {
            name: "touched-again",
            setup: "touch f1; touch -r f1 f2; [ $V = 1 ] || { sleep 0.02; touch f1; }",
            step: "if [ f1 -nt f2 ]; then echo current; else echo stale; fi > out",
            expect: Miss("in another order"),
            ..CASE
        },
        Case {
            name: "not-utf8",
            setup: r"mkdir $'caf\xe9'; echo $V > $'caf\xe9/th\xe9'",
            step: r"cp $'caf\xe9/th\xe9' $'caf\xe9/out\xe9'",
            check: r"cat $'caf\xe9/out\xe9'",
            expect: Miss("changed"),
            ..CASE
        },
    ]);
}

#[test]
fn step_hits_if_only_unused_paths_change() {
    check(&[
        Case {
            name: "same-order",
            setup: "echo $V > README; touch f1; sleep 0.02; touch f2",
            step: "if [ f1 -nt f2 ]; then echo current; else echo stale; fi > out",
            ..CASE
        },
        Case {
            name: "unread",
            setup: "echo code > code; echo $V > README; touch new$V ~/.unrelated$V /tmp/other$V",
            step: "cat code > out",
            ..CASE
        },
        Case {
            name: "only-listed",
            setup: "mkdir docs; echo $V > docs/a",
            step: "echo docs/* > out",
            ..CASE
        },
        Case { name: "overwritten", setup: "echo $V > out", step: "echo new > out", ..CASE },
        Case {
            name: "moved-into",
            setup: "echo code > file; mkdir dir; echo $V | tee dir/other > dir/new$V",
            step: "mv file dir/",
            check: "grep -r . dir | sort",
            ..CASE
        },
        // An installer writes a timestamp to a file next to the tool. The tool does not read that
        // file, so the step still hits.
        Case {
            name: "installer",
            setup: "mkdir ~/sdk; date +%N > ~/sdk/installed-at; echo ~/sdk >> $GITHUB_PATH
                echo 'echo 4.2' > ~/sdk/sdk; chmod +x ~/sdk/sdk",
            step: "sdk > out",
            ..CASE
        },
        Case {
            name: "ignored",
            setup: "echo code > code; echo $V | tee build.stamp ~/.stamp > /tmp/stamp",
            step: "cat build.stamp ~/.stamp /tmp/stamp > /dev/null; cat code > out",
            cache: r#"{"ignore": ["*.stamp", "~/.stamp", "/tmp/stamp"]}"#,
            ..CASE
        },
    ]);
}

#[test]
fn readme_edit_is_a_hit_and_an_earlier_version_hits_again() {
    let place = TestDir::empty();
    write(&place, "- {run: cat $(cat choice), x-steading: {cache: true}}");
    place.write("src/one", "first\n");
    place.write("src/two", "second\n");
    for (file, text, printed, is_hit) in [
        ("choice", "one", "first", false),
        ("README.md", "new", "first", true),
        ("choice", "two", "second", false),
        ("choice", "one", "first", true),
        ("two", "edited", "first", true),
    ] {
        place.write(&format!("src/{file}"), text);
        let output = run(&place).assert_exit(0).assert_contains(&format!("a | {printed}\n"));
        assert_eq!(output.out.contains("1 cached"), is_hit, "{file}: {output}");
    }
}

#[test]
fn step_misses_if_its_definition_changes() {
    let place = TestDir::empty();
    place.write("src/d/a.c", "");
    for (step, cache, reason) in [
        ("run: cat a.c", "true", "no stored result"),
        ("run: cat ./a.c", "true", "the script changed"),
        ("run: cat ./a.c, shell: sh", "true", "shell"),
        ("run: cat ./a.c, shell: sh, working-directory: d", "true", "working directory"),
        ("run: cat ./a.c, shell: sh, working-directory: d", "{inputs: [d]}", "`cache` setting"),
    ] {
        write(&place, &format!("- {{name: Build, {step}, x-steading: {{cache: {cache}}}}}"));
        let output = run(&place).assert_exit(0).assert_contains("steps: 2 executed");
        let found = output.out.lines().find_map(|line| line.split_once("cache miss: "));
        assert!(found.is_some_and(|(_, found)| found.contains(reason)), "{output}");
    }
}
