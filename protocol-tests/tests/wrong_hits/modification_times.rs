//! Tests that the modification times of a cached step's inputs and outputs lead tools such as make
//! to the same decisions as without a cache.

use steading_protocol_tests::isolated_machine::{CacheScenario, Machine, Then};

use super::DEFAULT_SCENARIO;
use crate::STEAD;

#[test]
fn make_sees_what_was_edited_since_it_ran() {
    let steps = "
- run: make
- run: sed -i s/one/two/ v.txt
- run: make
  x-steading: {cache: true}
- run: sed 's/^/= /' app";
    make(&steps.replacen("make\n", "make\n  x-steading: {cache: true}\n", 1));
    make(steps);
}

fn make(steps: &str) {
    let Some(machine) = Machine::new(STEAD, &["make"]) else { return };
    machine.run_scenario(&CacheScenario {
        before: "echo one > src/v.txt; printf 'app: v.txt\\n\\tcp v.txt app\\n' > src/Makefile",
        steps,
        between: "true",
        then: Then::Hit,
    });
}

/// `tar` and `zip` round modification times down to a whole second, which can precede the start of
/// the step.
#[test]
fn make_sees_what_was_dated_to_the_second() {
    make(
        "
- run: make; until [ $(date +%s) -gt $(stat -c %Y app) ]; do sleep 0.05; done
- run: echo two > v.txt; touch -d @$(date +%s) v.txt
  x-steading: {cache: true}
- run: make; sed 's/^/= /' app",
    );
}

/// The edit waits for the next second, because Python compares modification times in whole seconds.
#[test]
fn python_sees_an_edit_of_the_same_size() {
    let Some(machine) = Machine::new(STEAD, &["python"]) else { return };
    machine.run_scenario(&CacheScenario {
        before: "echo 'value = \"one\"' > src/module.py; echo 'import module; print(module.value)' > src/main.py",
        steps: "
- run: python3 main.py
  x-steading: {cache: true}
- run: |
    until [ $(date +%s) -gt $(stat -c %Y module.py) ]; do sleep 0.1; done
    sed -i s/one/two/ module.py
- run: python3 main.py > out.txt
  x-steading: {cache: true}
- run: sed 's/^/= /' out.txt",
        between: "true",
        then: Then::Hit,
    });
}

/// Creates a Makefile with many inputs, so that the order of modification times matters. Restored
/// outputs must look as up to date as built outputs.
const MANY: &str = "for it in $(seq 200); do echo $it > src/$it.in; done
printf 'app: $(patsubst %%.in,%%.o,$(wildcard *.in))\\n\\tcat $^ > app\\n%%.o: %%.in\\n\\tcp $< $@\\n' > src/Makefile";

#[test]
fn make_has_nothing_to_do_after_a_cached_make() {
    let Some(machine) = Machine::new(STEAD, &["make"]) else { return };
    for cache in ["true", "{inputs: [Makefile, '*.in'], outputs: ['*.o', app]}"] {
        machine.run_scenario(&CacheScenario {
            before: MANY,
            steps: &format!(
                "
- run: make -j4 >/dev/null
  x-steading: {{cache: {cache}}}
- run: make | sed 's/^/= /'"
            ),
            between: "true",
            then: Then::Hit,
        });
    }
}

#[test]
fn outputs_keep_the_dates_that_a_step_gave_them() {
    let Some(machine) = Machine::new(STEAD, &[]) else { return };
    machine.run_scenario(&CacheScenario {
        steps: "
- run: |
    echo 1 > old; echo 2 > new; touch -d '2001-01-01 UTC' old; mkdir -p d; echo 3 > d/x; touch -d '2002-01-01 UTC' d
  x-steading: {cache: true}
- run: |
    for it in old/new new/old old/d/x in.txt/new d/new; do
      [ ${it%/*} -nt ${it##*/} ] && echo \"= $it\" || echo \"= not $it\"
    done",
        ..DEFAULT_SCENARIO
    });
}

/// Two versions of an output have the same size and modification time but different contents.
/// Reproducible archives, `SOURCE_DATE_EPOCH` and `touch -r` all cause this.
#[test]
fn an_output_of_the_date_that_another_had_before() {
    let tar = "mkdir -p src/lib; for it in 1 2; do
  echo 1.0.$it > src/lib/version; tar -C src -cf v$it.tar --mtime=@499162500 lib
done; mv v?.tar src; rm -r src/lib";
    for (before, first, second, file) in [
        (tar, "tar xf v1.tar", "tar xf v2.tar", "lib/version"),
        (
            "true",
            "echo v1 > out; touch -d @1000000000 out",
            "echo v2 > out; touch -d @1000000000 out",
            "out",
        ),
        ("true", "echo v1 > out", "cp -p out t; echo v2 > out; touch -r t out; rm t", "out"),
    ] {
        let Some(machine) = Machine::new(STEAD, &["tar"]) else { return };
        machine.run_scenario(&CacheScenario {
            before,
            steps: &format!(
                "
- run: {first}
  x-steading: {{cache: true}}
- run: {second}
  x-steading: {{cache: true}}
- run: echo \"= $(cat {file})\""
            ),
            ..DEFAULT_SCENARIO
        });
    }
}

/// In the second run every step is a cache hit, and the sources come from a new checkout with new
/// timestamps.
#[test]
fn a_copy_that_is_as_old_as_what_it_was_copied_from() {
    let Some(machine) = Machine::new(STEAD, &["make"]) else { return };
    machine.run_scenario(&CacheScenario {
        before: "printf 'copy: in.txt\\n\\t@echo made again\\n' > src/Makefile",
        steps: "
- run: cp -p in.txt copy
  x-steading: {cache: {inputs: [in.txt], outputs: [copy]}}
- run: make > said
  x-steading: {cache: {inputs: [in.txt, copy, Makefile], outputs: [said]}}
- run: |
    sed 's/^/= /' said; make | sed 's/^/= /'
    [ copy -ot in.txt ] && echo '= older' || echo '= not older'",
        ..DEFAULT_SCENARIO
    });
}

#[test]
fn an_output_of_a_date_to_come() {
    let Some(machine) = Machine::new(STEAD, &[]) else { return };
    machine.run_scenario(&CacheScenario {
        steps: "
- run: echo 1 > hour; touch -d '+1 hour' hour; echo 2 > year; touch -d '2090-01-01 UTC' year
  x-steading: {cache: {inputs: [in.txt], outputs: [hour, year]}}
- run: |
    touch now; [ hour -nt now ] && echo '= newer' || echo '= older'
    stat -c '= %Y' year",
        ..DEFAULT_SCENARIO
    });
}
