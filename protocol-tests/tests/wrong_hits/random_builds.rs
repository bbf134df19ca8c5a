//! Builds random source trees, with random edits between the build steps. Files, modes, exit codes
//! and output must be the same with and without the cache.
//!
//! `STEADING_TREES_SEED` sets the first seed (default 1), and every seed is printed.
//! `STEADING_TREES_SECONDS` sets the test's duration.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use steading_protocol_tests::isolated_machine::{Machine, RunResult, pipeline, without_cache};
use steading_protocol_tests::job_workloads::number;
use steading_raft::simulation::faulty_file_system::Dice;

use crate::STEAD;

/// Default number of seconds during which new trees are started.
const SECONDS: usize = 12;

/// Maximum number of edit and build steps in a workflow.
const STEPS_MAX: u64 = 9;

/// Words used in source files. They have equal lengths, so that an edit can leave a file's size
/// unchanged.
const WORDS: [&str; 4] = ["one", "two", "six", "ten"];

/// A script that creates the source tree. The test replaces `HOW` with compiler options.
const SOURCE: &str = r##"rm -rf src; mkdir -p src/src/deep src/inc/v1 src/inc/v2 src/pkg/sub; cd src
for it in a b deep/c; do
  printf '#include "h.h"\n#include "v.h"\nconst char *%s = "one" H V;\n' ${it#*/} > src/$it.c
done
echo '#define H "one"' > inc/h.h; ln -s v1 inc/now
echo '#define V "one"' > inc/v1/v.h; echo '#define V "two"' > inc/v2/v.h
echo one > config
printf '#!/bin/sh\nmkdir -p build; echo "#define GEN \\"$(cat config)\\"" > build/new.h\n' > gen.sh
echo 'cmp -s build/new.h build/gen.h || cp build/new.h build/gen.h' >> gen.sh; chmod +x gen.sh
echo 'value = "one"' > pkg/leaf.py; echo 'value = "one"' > pkg/sub/leaf.py
echo 'echo "$WORD$OTHER" > build/said' > tell.inc
touch pkg/__init__.py pkg/sub/__init__.py
echo 'from pkg.sub.leaf import value as sub; from . import leaf; text = leaf.value + sub' > pkg/top.py
echo 'from pkg import top; print(top.text)' > main.py
cat > Makefile <<'END'
SOURCES := $(sort $(wildcard src/*.c src/*/*.c))
OBJECTS := $(SOURCES:src/%.c=build/%.o)
build/app: $(OBJECTS) config
	cat $^ > $@; chmod +x $@
build/%.o: src/%.c build/gen.h | build/folder
	@mkdir -p $(@D)
	cc -Iinc -Iinc/now -Ibuild -include gen.h -MMD -MF $(@:.o=.d) HOW $< -o $@
build/gen.h: build/stamp ;
build/stamp: config gen.sh | build/folder
	./gen.sh; touch $@
build/folder:
	mkdir -p build; touch $@
-include $(wildcard build/*.d build/*/*.d)
END
"##;

/// The alternative compiler options for producing object files.
const HOW: [&str; 3] = ["-E -P", "-c", "-E"];

/// A final step that prints the workspace's file types, modes, symlink targets and content hashes.
const PRINT_WORKSPACE: &str = r#"
- run: |
    find . -mindepth 1 -name __pycache__ -prune -o -print0 | sort -z | xargs -0 stat -c '= %A %N'
    find . -name __pycache__ -prune -o -type f -print0 | sort -z | xargs -0 sha256sum | sed 's/^/= /'
    for it in $(find build/copies -type f | sort); do
      from=$(find src inc pkg config gen.sh -name $(basename $it) -type f | sort | head -n 1)
      [ -n "$from" ] || continue
      if [ $it -nt $from ]; then echo "= $it is newer"; fi
      if [ $it -ot $from ]; then echo "= $it is older"; fi
    done
    echo '= OUTCOMES'"#;

/// The edited source files that Python compiles to bytecode.
const PYTHON: [&str; 2] = ["pkg/leaf.py", "pkg/sub/leaf.py"];

/// Scripts that rename or swap files and directories. The paths do not have to exist.
const SWAPS: [&str; 4] = [
    "mv inc/v1 t; mv inc/v2 inc/v1; mv t inc/v2",
    "mv src/deep src/other || mv src/other src/deep",
    "mv src/a.c t; mv src/b.c src/a.c; mv t src/b.c; true",
    "mv build/a.o build/b.o; mv src src2 && mkdir src && mv src2/* src && rmdir src2",
];

/// The files that steps edit and copy.
const FILES: [&str; 10] = [
    "src/a.c",
    "src/b.c",
    "src/deep/c.c",
    "inc/h.h",
    "inc/v1/v.h",
    "inc/v2/v.h",
    "config",
    "gen.sh",
    "pkg/leaf.py",
    "pkg/sub/leaf.py",
];

/// A step's script and its `cache` setting.
#[derive(Clone, Debug)]
struct Step {
    script: String,
    cache: Option<&'static str>,
}

#[test]
fn random_trees_are_built_alike_with_and_without_a_cache() {
    let Some(machine) = Machine::new(STEAD, &["cc", "make", "python", "tar"]) else { return };
    let first = number("STEADING_TREES_SEED", 1);
    let until =
        Instant::now() + Duration::from_secs(number("STEADING_TREES_SECONDS", SECONDS) as u64);
    let mut seed = first as u64;
    while Instant::now() < until {
        println!("seed {seed}");
        let mut dice = Dice::new(seed);
        machine.sh(&SOURCE.replace("HOW", one_of(&mut dice, &HOW)));
        let steps: Vec<Step> =
            (0..=dice.below(STEPS_MAX)).map(|index| step(&mut dice, index)).collect();
        // Also generate a second workflow that starts with the same steps.
        let shared = dice.below(steps.len() as u64 + 1) as usize;
        let mut others = steps[..shared].to_vec();
        others.extend((0..3).map(|index| step(&mut dice, STEPS_MAX + 1 + index)));
        for steps in [steps, others] {
            if let Err(why) = compare(&machine, &steps) {
                panic!("seed {seed}: {}", shrink(&machine, steps, why));
            }
        }
        machine.sh("rm -rf cached plain");
        seed += 1;
    }
    println!("{} trees", seed - first as u64);
}

/// Runs the steps once without the cache and twice with it. Returns an error that describes any
/// difference.
fn compare(machine: &Machine, steps: &[Step]) -> Result<(), String> {
    let pipeline = pipeline(&text(steps));
    let plain = machine.run("plain", &without_cache(&pipeline));
    for when in ["executed", "again"] {
        let cached = machine.run("cached", &pipeline);
        if (cached.code, &cached.step_output) != (plain.code, &plain.step_output) {
            return Err(format!("{when}: {}", difference(&cached, &plain)));
        }
        // Failed steps are not cached, so they execute again. If Python runs uncached, later steps
        // may miss too, because bytecode contains its source's modification time.
        let failed =
            plain.step_output.lines().last().map_or(0, |last| last.matches("failure").count());
        let python =
            |step: &Step| (step.cache.is_none() || failed > 0) && step.script.contains("python3");
        // A time in the future is part of the key, and differs in every run.
        let postdates = |step: &Step| step.script.contains("-d '+");
        let may = if steps.iter().any(|step| python(step) || postdates(step)) {
            steps.len()
        } else {
            failed
        };
        if when == "again" && cached.executed > may as u64 {
            return Err(format!("{} steps were executed again\n{}", cached.executed, cached.log));
        }
    }
    Ok(())
}

/// Shrinks a failing workflow by trying to remove each step once. Returns the failure and the
/// remaining steps.
fn shrink(machine: &Machine, mut steps: Vec<Step>, mut why: String) -> String {
    for index in (0..steps.len()).rev() {
        let mut fewer = steps.clone();
        fewer.remove(index);
        machine.sh("rm -rf cached plain");
        if let Err(still) = compare(machine, &fewer) {
            (steps, why) = (fewer, still);
        }
    }
    format!("{why}\n{}", text(&steps))
}

fn text(steps: &[Step]) -> String {
    let mut text = String::new();
    let mut outcomes = String::new();
    for (index, step) in steps.iter().enumerate() {
        text.push_str(&format!(
            "
- id: s{index}
  continue-on-error: true
  run: |
    {}",
            step.script.replace('\n', "\n    ")
        ));
        if let Some(cache) = step.cache {
            text.push_str(&format!("\n  x-steading: {{cache: {cache}}}"));
        }
        outcomes.push_str(&format!("${{{{ steps.s{index}.outcome }}}} "));
    }
    text + &PRINT_WORKSPACE.replace("OUTCOMES", &outcomes)
}

fn step(dice: &mut Dice, index: u64) -> Step {
    match dice.chance(1, 2) {
        true => build(dice),
        false => Step { script: of_another_second(edit(dice), index), cache: None },
    }
}

fn build(dice: &mut Dice) -> Step {
    if dice.chance(1, 12) {
        // Rename existing files and directories, which preserves their modification times.
        let script = one_of(dice, &SWAPS).to_owned();
        return Step { script, cache: Some("true") };
    }
    // Sort the output, and drop the lines about timestamps and up-to-date targets.
    let said = "2>&1 | grep -v -e 'in the future' -e 'Clock skew' -e 'up to date' | sort | sed \"s,$PWD/,,; s/Makefile:[0-9]*/Makefile/; s/^/= /\"; exit ${PIPESTATUS[0]}";
    let (file, word) = (one_of(dice, &FILES), one_of(dice, &WORDS));
    let script = match dice.below(14) {
        0 => format!("python3 main.py {said}"),
        // The next cases set modification times that do not reflect when the content changed.
        4 => format!("mkdir -p build/copies; cp -p {file} build/copies || true"),
        // The POSIX format keeps nanoseconds. With whole seconds, the files' order would vary
        // between runs.
        5 => "mkdir -p build/copies; tar cf - --format=posix inc config | tar xf - -C build/copies"
            .to_owned(),
        6 => format!("mkdir -p build; echo {word} > build/small; touch -d @1000000000 build/small"),
        7 => format!(
            "mkdir -p build; echo {word} > build/t; touch -r {file} build/t || true; mv build/t build/small"
        ),
        8 => format!("mkdir -p build; echo {word} > build/later; touch -d '+2 hours' build/later"),
        // Read environment variables, either in the script itself or in a file that the script does
        // not name.
        9 => "mkdir -p build; echo $WORD > build/word".to_owned(),
        10 => "mkdir -p build; for it in *.inc; do . ./$it; done".to_owned(),
        1 => "mkdir -p build; python3 main.py > build/python.txt".to_owned(),
        2 => format!("make build/a.o {said}"),
        3 => format!("make {said}"),
        // Use `-k`, so that a failing target does not affect which other targets are built.
        _ => format!("make -k -j3 --output-sync {said}"),
    };
    let cache = match dice.below(4) {
        0 => None,
        1 => Some("{inputs: ['**'], outputs: ['?build']}"),
        _ => Some("true"),
    };
    Step { script, cache }
}

/// Gives each edit of a Python file a modification time in a different second. Otherwise Python
/// would reuse stale bytecode after an edit that keeps the file's size, even without the step
/// cache.
fn of_another_second(edit: String, index: u64) -> String {
    let edited = PYTHON.iter().filter(|file| edit.contains(*file));
    let touched =
        edited.map(|file| format!("\ntouch -c -d '+{} seconds' {file}", 20 * (index + 1)));
    touched.fold(edit.clone(), |all, touch| all + &touch)
}

/// Returns a script for one random change that a developer or tool might make between builds.
fn edit(dice: &mut Dice) -> String {
    let file = one_of(dice, &FILES);
    let other = one_of(dice, &FILES);
    let (old, new) = (one_of(dice, &WORDS), one_of(dice, &WORDS));
    match dice.below(22) {
        0..=5 => format!("sed -i 's/\"one\"/\"{new}\"/; s/^{old}$/{new}/' {file}"),
        6 => format!("echo >> {file}"),
        7 => format!("touch {file}"),
        8 => format!("touch -d '2001-01-01 UTC' {file}"),
        9 => format!("touch -d '+1 hour' {file}"),
        // Back up a file with its modification time and edit the original. The next case restores
        // the backup.
        10 => format!(
            "mkdir -p old; cp -p {file} old/$(basename {file}); sed -i 's/one/{new}/' {file}"
        ),
        11 => {
            format!("if [ -e old/$(basename {file}) ]; then mv old/$(basename {file}) {file}; fi")
        }
        12 => "cp -p src/a.c t; mv src/b.c src/a.c; mv t src/b.c".to_owned(),
        13 => format!("rm -f {file}"),
        14 => format!("printf 'const char *{new} = \"{old}\";\\n' > src/{new}.c"),
        15 => "ln -sfn v2 inc/now".to_owned(),
        16 => one_of(
            dice,
            &["rm -rf build", "rm -f build/a.o", "rm -f build/gen.h", "touch build/app"],
        )
        .to_owned(),
        17 => format!("chmod $(({}00 + 44)) {file}", one_of(dice, &["6", "7"])),
        19 => "mkdir -p empty/folder; mv pkg/sub/leaf.py t; cp t pkg/sub/leaf.py; rm t".to_owned(),
        18 => format!("echo {}={new} >> $GITHUB_ENV", one_of(dice, &["WORD", "OTHER"])),
        // Replace only the files whose content differs, as a checkout of another commit does.
        _ => format!(
            "for it in {file} {other}; do
  [ -e $it ] || continue
  sed 's/one/{new}/' $it > t; chmod --reference=$it t
  if cmp -s $it t; then rm t; else rm $it; mv t $it; fi
done"
        ),
    }
}

fn one_of<'a>(dice: &mut Dice, all: &[&'a str]) -> &'a str {
    all[dice.below(all.len() as u64) as usize]
}

/// Describes the lines whose counts differ between the two runs. If only the order differs, returns
/// both complete outputs.
fn difference(cached: &RunResult, plain: &RunResult) -> String {
    let mut lines: BTreeMap<&str, i32> = BTreeMap::new();
    cached.step_output.lines().for_each(|line| *lines.entry(line).or_default() += 1);
    plain.step_output.lines().for_each(|line| *lines.entry(line).or_default() -= 1);
    lines.retain(|_, more| *more != 0);
    let codes = format!("exit code {:?}, {:?} without a cache", cached.code, plain.code);
    if lines.is_empty() {
        return format!(
            "{codes}; another order\n{}--- without a cache\n{}",
            cached.step_output, plain.step_output
        );
    }
    let sign = |more: i32| if more > 0 { "+" } else { "without a cache:" };
    let lines = lines.iter().map(|(line, more)| format!("{} {line}\n", sign(*more)));
    format!("{codes}\n{}", lines.collect::<String>())
}
