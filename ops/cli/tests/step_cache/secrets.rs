//! Tests that the step cache stores no secret.

use super::{is_not_cached, is_stored, run_with, write};
use crate::support::TestDir;

const SECRET: &str = "hunter22-hunter22";

#[test]
fn step_that_handles_a_secret_is_not_cached() {
    // `$HALF-$HALF` is the secret, although no variable of the step contains it.
    for (script, env) in [
        ("test -n \"$T\"", "T: 'Bearer ${{ secrets.S }}'"),
        ("test -n '${{ secrets.S }}'", ""),
        ("wc -c < ~/.netrc", ""),
        ("echo $HALF-$HALF", ""),
        ("echo $HALF-$HALF > out", ""),
        ("echo $HALF-$HALF > /tmp/login", ""),
        ("echo $HALF-$HALF | base64 > ~/.login", ""),
        ("touch $HALF-$HALF", ""),
        ("ln -s $HALF-$HALF link", ""),
        ("echo t=$HALF-$HALF >> $GITHUB_OUTPUT", ""),
    ] {
        let place = TestDir::empty();
        let steps = format!(
            "- run: echo password ${{{{ secrets.S }}}} > ~/.netrc
      - run: {script}
        env: {{HALF: hunter22, {env}}}
        x-steading: {{cache: true}}
      - run: rm -f *"
        );
        write(&place, &steps);
        let output = run_with(&place, &["--secret", &format!("S={SECRET}")]).assert_exit(0);
        assert!(is_not_cached(&output.out, "secret"), "{script}: {output}");
        assert!(!is_stored(&place, SECRET), "{script}");
    }
}

#[test]
fn step_that_does_not_read_a_file_with_a_secret_is_cached() {
    let place = TestDir::empty();
    write(
        &place,
        "- run: echo password ${{ secrets.S }} > ~/.netrc
      - {run: cat a.c > out, x-steading: {cache: true}}",
    );
    let secret = format!("S={SECRET}");
    run_with(&place, &["--secret", &secret]).assert_exit(0);
    run_with(&place, &["--secret", &secret]).assert_exit(0).assert_contains("1 cached");
    assert!(!is_stored(&place, SECRET));
}
