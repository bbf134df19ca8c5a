//! Tests that caching a step does not change how the step reads and writes files outside the
//! workspace.

use super::{run_with, write};
use crate::support::{CommandOutput, TestDir};

/// Named scenarios with three scripts each: the setup, the step under test, and a final step that
/// prints the outcome.
const SCENARIOS: [(&str, [&str; 3]); 60] = [
    ("closed", ["mkdir d; echo a > d/a; chmod 555 d", "chmod 755 d; rm d/a", "ls d; echo end"]),
    (
        "path",
        [
            "mkdir /tmp/t; echo 'echo job' > /tmp/t/foo; chmod +x /tmp/t/foo; echo /tmp/t >> $GITHUB_PATH",
            "foo > out",
            "cat out",
        ],
    ),
    (
        "link",
        [
            "mkdir -p $RUNNER_TEMP/v1/bin; echo 'echo job' > $RUNNER_TEMP/v1/bin/foo; \
             chmod +x $RUNNER_TEMP/v1/bin/foo; ln -s $RUNNER_TEMP/v1 ~/current; \
             echo ~/current/bin >> $GITHUB_PATH",
            "foo > out",
            "cat out",
        ],
    ),
    ("cargo", ["echo", "sh ask.sh > out 2> /dev/null", "cat out"]),
    ("temp", ["echo d > $RUNNER_TEMP/f", "ls \"$RUNNER_TEMP\" > out", "cat out"]),
    ("make", ["echo s > /tmp/stamp", "make > out", "cat out"]),
    (
        "above",
        ["echo x > ../data", "[ -f ../data ] && cat ../data > out || echo none > out", "cat out"],
    ),
    ("home", ["echo x > ~/.settings", "sh settings.sh > out", "cat out; rm ~/.settings"]),
    ("letters", ["echo", "printf 'ä' | LANG=C wc -m > out", "cat out"]),
    ("tools", ["echo", "for t in tools/*; do sh $t; done > out", "cat out"]),
    // Without root, `PATH` has an entry that depends on the data directory, so `sed` removes it.
    (
        "env",
        [
            "echo",
            "echo \"PATH=$PWD/bin:$PATH\" >> $GITHUB_ENV",
            "echo $PATH | tr -d ' ' | sed 's,:[^:]*agent.refused,,'",
        ],
    ),
    ("cache", ["echo", "mkdir -p ~/.cache/deps; echo d > ~/.cache/deps/d", "cat ~/.cache/deps/d"]),
    (
        "tmpdir",
        [
            "mkdir $RUNNER_TEMP/big; echo \"TMPDIR=$RUNNER_TEMP/big\" >> $GITHUB_ENV",
            "dirname $(mktemp -d) > out",
            "cat out",
        ],
    ),
    ("beside", ["echo", "mkdir ../kept 2> /dev/null || true", "ls .."]),
    ("write", ["echo 1 > /tmp/count", "echo 2 >> /tmp/count", "cat /tmp/count"]),
    (
        "remove",
        ["echo 1 > $RUNNER_TEMP/count", "rm $RUNNER_TEMP/count", "ls $RUNNER_TEMP; echo end"],
    ),
    (
        "itself",
        [
            "echo 'echo job' > $RUNNER_TEMP/t1; chmod +x $RUNNER_TEMP/t1; echo $RUNNER_TEMP >> $GITHUB_PATH",
            "t1 > out",
            "cat out",
        ],
    ),
    (
        "repository",
        [
            "git init -q ~/dep; echo 'git -C ~/dep rev-parse --is-inside-work-tree 2> /dev/null || echo no' > ~/dep/v",
            "sh ~/dep/v > out",
            "cat out",
        ],
    ),
    (
        "notes",
        [
            "mkdir -p b/CMakeFiles; echo e > b/CMakeFiles/CMakeError.log",
            "cat b/CMakeFiles/CMakeError.log > out",
            "cat out",
        ],
    ),
    (
        "settings",
        [
            "mkdir -p ~/.config; printf 'password=1234567\\nflavour=ci\\n' > ~/.config/greet",
            "grep -h flav $HOME/.config/g* > out",
            "cat out",
        ],
    ),
    ("login", ["mkdir -p ~/.aws; echo token > ~/.aws/t", "cat ~/.aws/t > out", "cat out"]),
    ("spaces", ["touch ~/' y '; rm -rf ~/.local", "ls ~ > out", "cat out"]),
    ("docker", ["echo x > ~/f; echo \"F=$HOME/f\" >> $GITHUB_ENV", "cat $F > out", "cat out"]),
    (
        "packages",
        [
            "mkdir -p ~/.cargo/registry/a; echo package > ~/.cargo/registry/a/b",
            "it=registry; cat \"$HOME\"/.cargo/$it/a/b > out",
            "cat out",
        ],
    ),
    (
        "browser",
        [
            "mkdir -p ~/.cache/ms-playwright; truncate -s 200M ~/.cache/ms-playwright/it",
            "it=ms-playwright; (cd; cd .cache/$it && ls) > out 2> /dev/null",
            "cat out",
        ],
    ),
    (
        "large",
        [
            "mkdir -p ~/.local/lib; truncate -s 200M ~/.local/lib/it; touch ~/.local/lib/small",
            "it=small; [ -f \"$(cd; pwd)/.local/lib/$it\" ] && echo there > out || echo none > out",
            "cat out",
        ],
    ),
    (
        "shown",
        [
            "mkdir -p ~/.local/bin ~/.local/lib; truncate -s 200M ~/.local/lib/it; \
             echo 'cd; [ -f .local/lib/it ] && echo there || echo none' > ~/.local/bin/foo; \
             chmod +x ~/.local/bin/foo; echo ~/.local/bin >> $GITHUB_PATH",
            "foo > out",
            "cat out",
        ],
    ),
    (
        "keys",
        [
            "mkdir ~/.ssh; touch ~/.ssh/known_hosts",
            "it=ssh; cd; [ -d .$it ] && f=there || f=none; cd - > /dev/null; echo $f > out",
            "cat out",
        ],
    ),
    (
        "names",
        [
            "echo ::add-mask::abcd1234efgh; touch ~/abcd1234efgh ~/other",
            "h=$HOME; ls $h | wc -l > out",
            "cat out",
        ],
    ),
    (
        "one",
        [
            "echo 'echo hi' > ~/tool.sh; chmod +x ~/tool.sh; mkdir ~/bin; ln -s ~/tool.sh ~/bin/hi; \
             echo ~/bin >> $GITHUB_PATH",
            "hi > out",
            "cat out",
        ],
    ),
    (
        "sdk",
        [
            "mkdir -p ~/sdk-1/bin; truncate -s 200M ~/sdk-1/it; ln -s sdk-1 ~/sdk; \
             echo 'echo hi' > ~/sdk/bin/hi; chmod +x ~/sdk/bin/hi; echo ~/sdk/bin >> $GITHUB_PATH",
            "hi > out",
            "cat out",
        ],
    ),
    (
        "masked",
        [
            "echo ::add-mask::hunter2hunter2; mkdir ~/keys; echo hunter2hunter2 > ~/keys/deploy",
            "echo 2 > out",
            "cat out",
        ],
    ),
    (
        "neighbour",
        [
            "mkdir ../tb; echo 'echo mine' > ../tb/date; chmod +x ../tb/date; \
             echo $(realpath ../tb) >> $GITHUB_PATH",
            "date > out",
            "cat out",
        ],
    ),
    ("beside-ci", ["echo", "sh .github/workflows/name.sh > out", "cat out"]),
    (
        "generated",
        ["echo 'echo on ${GITHUB_REF_NAME-none}' > ~/gen.sh", "sh ~/gen.sh > out", "cat out"],
    ),
    (
        "bytecode",
        ["echo", "mkdir __pycache__; echo of compileall > __pycache__/a", "cat __pycache__/a"],
    ),
    (
        "no-bytecode",
        [
            "mkdir __pycache__; touch __pycache__/a.pyc",
            "rm -r __pycache__",
            "[ -e __pycache__ ] || echo gone",
        ],
    ),
    (
        "deep",
        [
            "mkdir -p ../kit/bin ../kit/lib/sh; \
             echo '. \"$(dirname \"$0\")/../lib/sh/version.sh\"' > ../kit/bin/build; \
             echo 'echo on ${GITHUB_REF_NAME-none}' > ../kit/lib/sh/version.sh",
            "sh ../kit/bin/build > out",
            "cat out",
        ],
    ),
    (
        "spelled",
        [
            "echo",
            "echo $RUNNER_OS-$RUNNER_ARCH app-$GITHUB_REF_NAME.tgz ${GITHUB_JOB-none} > out",
            "cat out",
        ],
    ),
    ("dot", ["echo x > /tmp/dep.1.2", "make dep > out || echo none > out", "cat out"]),
    (
        "wrapper",
        [
            "mkdir -p $RUNNER_TEMP/w/bin $RUNNER_TEMP/w/lib; echo 1 > $RUNNER_TEMP/number.txt; \
             echo 'cat $RUNNER_TEMP/number.txt 2> /dev/null || echo none' > $RUNNER_TEMP/w/bin/show; \
             chmod +x $RUNNER_TEMP/w/bin/show; echo $RUNNER_TEMP/w/bin >> $GITHUB_PATH; \
             echo 2 > $RUNNER_TEMP/other.txt; sed s/number/other/ $RUNNER_TEMP/w/bin/show > $RUNNER_TEMP/w/lib/it; \
             chmod +x $RUNNER_TEMP/w/lib/it; ln -s ../lib/it $RUNNER_TEMP/w/bin/linked",
            "show > out; linked >> out",
            "cat out",
        ],
    ),
    (
        "short",
        [
            "echo V=1 > $RUNNER_TEMP/set; echo W=2 > /tmp/cfg; \
             echo '. ${RUNNER_TEMP}/set; . /tmp/cfg; echo $V $W' > $RUNNER_TEMP/both.sh",
            "sh $RUNNER_TEMP/both.sh > out || echo none > out",
            "cat out",
        ],
    ),
    (
        "event",
        [
            "echo 'wc -c < $GITHUB_EVENT_PATH' > size.of",
            "for t in size.*; do sh $t; done > out",
            "cat out",
        ],
    ),
    ("hook", ["echo", "sh hook.sh 2> /dev/null; echo made > out", "cat out .git/hooks/mine"]),
    ("lint", ["echo", "n=$(find . -type f -empty | wc -l); echo $n > out", "cat out"]),
    ("index", ["echo", "make -s guarded > out 2> /dev/null", "cat out"]),
    ("guarded-cargo", ["echo", "sh guarded.sh > out 2> /dev/null", "cat out"]),
    ("computed", ["echo", "echo made > /tmp/app-$(echo 1.2).tgz", "cat /tmp/app-*"]),
    ("dotted", ["echo", "echo made > /tmp/.built", "cat /tmp/.built"]),
    ("link-to-tmp", ["echo", "d=$(mktemp -d); echo made > $d/f; ln -s $d out", "cat out/f"]),
    (
        "braces",
        [
            "echo",
            "mkdir -p \"${HOME}/.cache/deps\"; echo made > \"${HOME}\"/.cache/deps/x",
            "cat ~/.cache/deps/x",
        ],
    ),
    (
        "called",
        [
            "echo 1.2 > /tmp/version; mkdir ci; echo 'cat /tmp/version || true' > ci/v.sh",
            "cd ci && sh v.sh > out",
            "cat ci/out",
        ],
    ),
    ("empty", ["echo", "mkdir -p ~/.tool/bin", "ls ~/.tool"]),
    (
        "template",
        [
            "mkdir t; echo 'echo on ${GITHUB_REF_NAME-none}' > t/a.txt",
            "cat t/* | sh > out",
            "cat out",
        ],
    ),
    (
        "tool-cache",
        ["echo 1 > $RUNNER_TOOL_CACHE/v", "cat $RUNNER_TOOL_CACHE/v > out || true", "cat out"],
    ),
    (
        "tool-cache-called",
        [
            "echo 2 > $RUNNER_TOOL_CACHE/w; echo 'cd ${RUNNER_TOOL_CACHE} && cat w' > w.sh",
            "sh w.sh > out || true",
            "cat out",
        ],
    ),
    (
        "tool-cache-made",
        [
            "echo 3 > $RUNNER_TOOL_CACHE/x; printf 'a:\\n\\t@-cat $(RUNNER_TOOL_CACHE)/x\\n' > Makefile",
            "make -s > out",
            "cat out",
        ],
    ),
    ("event-path", ["echo", "echo AT=$GITHUB_EVENT_PATH >> $GITHUB_ENV", "grep -c ref $AT"]),
    ("heavy", ["truncate -s 12G disk.img", "ls disk.* > out", "cat out"]),
    ("machine", ["echo", "[ -f /etc/hostname ] && echo there > out || echo none > out", "cat out"]),
];

#[test]
fn cached_step_behaves_like_an_uncached_step() {
    let says = |cache: &str| {
        let place = TestDir::empty();
        place.write(
            "src/Makefile",
            "all:\n\t@test -f /tmp/stamp && echo stamped || echo none\n\
             V = 1.2\ndep:\n\t@cat /tmp/dep.$(V)\n\
             guarded:\n\t@[ -f .git/index ] && git log -1 --format=%s || echo none\n",
        );
        place.write("src/guarded.sh", "[ -f .git/HEAD ] && git log -1 --format=%s || echo none\n");
        place.write(
            "src/hook.sh",
            "[ ! -d .git ] || { mkdir -p .git/hooks; echo mine > .git/hooks/mine; }\n",
        );
        place.write("src/ask.sh", "program=gi; ${program}t log -1 --format=%s\n");
        place.write("src/settings.sh", "cat $HOME/.set* || echo none\n");
        place.write("src/.github/workflows/name.sh", "echo on ${GITHUB_REF_NAME-none}\n");
        place.write("src/tools/one", "echo on ${GITHUB_REF_NAME-none}\n");
        let mut jobs = String::new();
        for (name, [before, step, after]) in SCENARIOS {
            jobs.push_str(&format!(
                "  {name}:\n    runs-on: ubuntu-latest\n    steps:\n      - uses: actions/checkout@v6\n"
            ));
            for (script, cache) in [(before, "{}"), (step, cache), (after, "{}")] {
                let script = script.replace('\n', "\n          ");
                jobs.push_str(&format!(
                    "      - run: |\n          {script}\n        x-steading: {cache}\n"
                ));
            }
        }
        place.write("ci.yml", format!("on: push\njobs:\n{jobs}"));
        let git = |words: &[&str]| {
            let mut git = std::process::Command::new("git");
            git.arg("-C").arg(place.path().join("src")).args(words);
            assert!(git.output().unwrap().status.success(), "git {words:?}");
        };
        git(&["init", "-q", "-b", "main"]);
        git(&["add", "."]);
        git(&["-c", "user.name=a", "-c", "user.email=a@b", "commit", "-qm", "first"]);
        [(); 2].map(|()| {
            let run = ["run", "ci.yml", "--source", "src", "--data-dir", "data", "--verbose"];
            let said = CommandOutput::of(place.stead(&run).output().unwrap()).assert_exit(0);
            let lines = |name: &str| {
                let (begin, told) = (format!("{name} | "), format!("{name} | [steading]"));
                let of_job = said.out.lines().filter(|line| line.starts_with(&begin));
                let own = of_job.filter(|line| !line.starts_with(&told));
                own.map(str::to_owned).collect::<Vec<_>>()
            };
            SCENARIOS.map(|(name, _)| (name, lines(name)))
        })
    };
    let [wanted, _] = says("{}");
    assert!(wanted.iter().all(|(_, lines)| !lines.is_empty()), "{wanted:?}");
    for (at, found) in says("{cache: true}").into_iter().enumerate() {
        let different: Vec<_> = wanted.iter().zip(&found).filter(|(a, b)| a != b).collect();
        assert!(different.is_empty(), "run {at}: {different:#?}");
    }
}

#[test]
fn event_payload_is_an_input_like_any_other_file() {
    let place = TestDir::empty();
    write(
        &place,
        "- {run: grep -c heads/main $GITHUB_EVENT_PATH || true, x-steading: {cache: true}}",
    );
    let run = |git_ref| run_with(&place, &["--ref", git_ref]).assert_exit(0);
    run("main").assert_contains("a | 1");
    run("main").assert_contains("a | 1").assert_contains("1 cached");
    run("topic").assert_contains("a | 0");
}

#[test]
fn expressions_for_the_event_and_output_files_work_in_cached_steps() {
    let place = TestDir::empty();
    for cache in ["true", "{inputs: [none], outputs: ['?out']}"] {
        let job = format!(
            "on: push
jobs:
  a:
    runs-on: host
    steps:
      - {{id: s, run: 'echo v=7 >>${{{{ github.output }}}}', x-steading: {{cache: {cache}}}}}
      - run: if grep -q heads/bad $AT; then exit ${{{{ steps.s.outputs.v }}}}; fi
        env: {{AT: '${{{{ github.event_path }}}}'}}
        x-steading: {{cache: {cache}}}"
        );
        place.write("ci.yml", job);
        place.run(&["run", "ci.yml"]).assert_exit(0);
        place.run(&["run", "ci.yml", "--ref", "bad"]).assert_exit(1).assert_contains("exit code 7");
    }
    // A variable that changes on every run does not affect the cache key of a step that never
    // refers to it.
    let job = "{runs-on: host, steps: [{run: 'echo >out', x-steading: {cache: {inputs: [none], outputs: [out]}}}]}";
    place.write(
        "ci.yml",
        format!("on: push\nenv: {{ALL: '${{{{ toJSON(github) }}}}'}}\njobs: {{a: {job}}}"),
    );
    place.run(&["run", "ci.yml"]).assert_exit(0);
    place.run(&["run", "ci.yml"]).assert_exit(0).assert_contains("1 cached");
}

/// Two steps write the same file more than a second apart. Cache hits must preserve that gap,
/// because mypy and `cmake --install` compare modification times in whole seconds.
#[test]
fn cache_hit_keeps_a_one_second_gap_between_rewrites() {
    let place = TestDir::empty();
    place.write("src/a", "");
    let cache = "x-steading: {cache: {inputs: [a], outputs: [out]}}";
    let steps = [
        "{uses: actions/checkout@v6}",
        &format!("{{run: echo 1 > out, {cache}}}"),
        "{run: date -r out +%s%N > noted}",
        // The sleep simulates a command that takes more than a second.
        &format!("{{run: sleep 1.1; echo 2 > out, {cache}}}"),
        "{run: test $(($(date -r out +%s%N) - $(cat noted))) -ge 1000000000}",
    ]
    .join(", ");
    place.write("ci.yml", format!("on: push\njobs: {{a: {{runs-on: host, steps: [{steps}]}}}}"));
    let run =
        || place.run(&["run", "ci.yml", "--source", "src", "--data-dir", "data"]).assert_exit(0);
    run();
    run().assert_contains("2 cached");
}
