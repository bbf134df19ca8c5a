//! Tests that a masked value appears in nothing that a job leaves behind: the stores, the logs and
//! the slot's files.

use steading_protocol_tests::isolated_machine::{Machine, cached, pipeline};
use steading_protocol_tests::leak_search::find_leaks;

use crate::STEAD;

/// The secret value. Steps read it from a file on the machine, so that it does not appear in the
/// workflow's text.
const TOKEN: &str = "Vq8Rk3Jz0Wm5Tb7Yc2Nd";

/// A step that masks the token and exports it to later steps as `T`.
const MASK: &str = "
- run: |
    T=$(cat /srv/token); echo \"::add-mask::$T\"; echo \"T=$T\" >> \"$GITHUB_ENV\"
";

#[test]
fn unmasked_value_is_found_by_the_leak_search() {
    let Some(machine) = Machine::new(STEAD, &[]) else { return };
    machine.sh("echo x > src/in.txt");
    machine.start(&format!("WITH='--env T={TOKEN}'"));
    machine.run("cached", &format!("name: {TOKEN}\n{}", pipeline(&cached("echo $T > out.txt"))));
    let all = find_leaks(&machine.dir().join("cached"), TOKEN).join("\n");
    for place in ["/cas/", "the log in", "/replica/wal/"] {
        assert!(all.contains(place), "nothing in {place}: {all}");
    }
}

#[test]
fn cached_step_that_does_not_use_the_token() {
    check(&cached("echo hi > out.txt"));
    check(&cached("echo hi > out.txt").replace("{inputs: [in.txt], outputs: [out.txt]}", "true"));
}

#[test]
fn job_that_ends_with_the_token_in_its_environment() {
    check(
        "- run: echo \"U=$T\" >> \"$GITHUB_ENV\"; echo $T > \"$RUNNER_TEMP/t\"; echo $T > ~/.netrc",
    );
}

#[test]
fn cached_step_that_prints_and_writes_the_encoded_token() {
    let script =
        "echo $T; echo \"{\\\"auth\\\": \\\"$(echo -n user:$T | base64 -w0)\\\"}\" | tee out.txt";
    check(&cached(script));
    check(&cached("echo -n $T | od -An -tx1 | tr -d ' \\n' > out.txt"));
    check(&cached(
        "echo \"::warning::$T\"; echo \"out=$T\" >> $GITHUB_OUTPUT; echo \"$T\" >> $GITHUB_STEP_SUMMARY; echo > out.txt",
    ));
}

#[test]
fn cached_step_that_masks_its_input_in_an_unterminated_last_line() {
    let mask = "printf '::add-mask::%s' \"$(cat token)\"";
    for script in [mask.to_owned(), format!("touch ~/left; {mask}")] {
        let Some(machine) = Machine::new(STEAD, &[]) else { return };
        machine.sh(&format!("echo x > src/in.txt; echo {TOKEN} > /srv/token"));
        let job = format!(
            "- run: cp /srv/token token\n- run: |\n    {script}\n  x-steading: {{cache: true}}\n"
        );
        machine.run("cached", &pipeline(&job));
        let all = find_leaks(&machine.dir().join("cached"), TOKEN);
        assert!(all.is_empty(), "{script}: {all:?}");
    }
}

#[test]
fn input_file_that_contains_the_token() {
    let file = "- run: echo \"//registry.example/:_authToken=$T\" > .npmrc\n";
    for cache in ["true", "{inputs: [in.txt, .npmrc], outputs: [out.txt]}"] {
        check(&format!(
            "{file}- run: wc -c < .npmrc > out.txt
  x-steading: {{cache: {cache}}}
- run: rm .npmrc; sed 's/^/= /' out.txt"
        ));
    }
}

#[test]
fn step_that_prints_the_token_in_many_ways() {
    check(
        "- run: |
    printf 'downloading 100%%' >&2; echo $T; printf 'half of a line: %s' $T
    printf 'redrawn\\r%s\\r\\n' $T; printf '\\377 %s \\376\\n' $T; echo -n \"$T\" | base64
    echo \"::error file=$T::$T\"; echo \"::group::$T\"; echo \"::set-output name=out::$T\"
    echo \"= $T\"
- run: exit ${{ env.T }}
  continue-on-error: true
- run: \"true\"
  name: named ${{ env.T }}",
    );
}

#[test]
fn cached_step_that_masks_its_output() {
    let Some(machine) = Machine::new(STEAD, &[]) else { return };
    machine.sh("echo x > src/in.txt");
    let made = machine.sh("echo made of x | sha256sum | head -c 24");
    let steps = "- id: made
  run: |
    T=$(echo made of $(cat in.txt) | sha256sum | head -c 24)
    echo \"::add-mask::$T\"; echo \"t=$T\" >> \"$GITHUB_OUTPUT\"; echo > out.txt
  x-steading: {cache: {inputs: [in.txt], outputs: [out.txt]}}
- run: 'echo \"= it is ${{ steps.made.outputs.t }}\"'";
    for when in ["the first run", "the second run"] {
        let ran = machine.run("cached", &pipeline(steps));
        assert_eq!(ran.step_output, "it is ***\n", "{when}: {}", ran.log);
        assert_eq!(
            find_leaks(&machine.dir().join("cached"), &made),
            Vec::<String>::new(),
            "{when}"
        );
    }
}

/// The value is not yet known to be secret when the first cached step receives it as an input.
#[test]
fn an_input_that_a_cached_step_masks() {
    let Some(machine) = Machine::new(STEAD, &[]) else { return };
    machine.sh(&format!("echo x > src/in.txt; echo {TOKEN} > /srv/token"));
    let steps = "- run: cat /srv/token > creds; mkdir names; touch names/$(cat creds)
- run: echo \"::add-mask::$(cat creds)\"; echo > first.txt
  x-steading: {cache: {inputs: [creds, names], outputs: [first.txt]}}
- run: wc -c < creds > out.txt
  x-steading: {cache: {inputs: [creds], outputs: [out.txt]}}
- run: rm -r creds names; sed 's/^/= /' out.txt";
    for when in ["the first run", "the second run"] {
        let ran = machine.run("cached", &pipeline(steps));
        assert_eq!(ran.step_output, format!("{}\n", TOKEN.len() + 1), "{when}: {}", ran.log);
        let all = find_leaks(&machine.dir().join("cached"), TOKEN);
        assert!(all.is_empty(), "after {when} it is there: {all:#?}\n{}", ran.log);
    }
}

#[test]
fn input_names_and_symlinks_that_contain_the_token() {
    for made in ["touch \"a/$T.lock\"", "mkdir \"a/$T\"", "ln -s \"$T\" a/link"] {
        check(&format!(
            "- run: mkdir a; {made}
- run: ls a | wc -l > out.txt
  x-steading: {{cache: true}}
- run: rm -r a; sed 's/^/= /' out.txt"
        ));
    }
}

/// Runs `MASK` followed by `steps` twice, and asserts that the token is neither printed nor stored
/// anywhere.
fn check(steps: &str) {
    let Some(machine) = Machine::new(STEAD, &[]) else { return };
    machine.sh(&format!("echo x > src/in.txt; echo {TOKEN} > /srv/token"));
    for when in ["the first run", "the second run"] {
        let ran = machine.run("cached", &pipeline(&format!("{MASK}{}", steps.trim_start())));
        assert!(!ran.log.contains(TOKEN), "{when} prints it: {}", ran.log);
        let all = find_leaks(&machine.dir().join("cached"), TOKEN);
        assert!(all.is_empty(), "after {when} it is there: {all:#?}\n{}", ran.log);
    }
}
