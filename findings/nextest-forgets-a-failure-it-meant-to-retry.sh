#!/usr/bin/env bash
# After a failure nextest starts no more tests, waits for those that run, and reports them. One would expect that with
# `--retries` as well. But one that then fails, with tries left, is neither tried again nor counted: it is missing in
# the JUnit report, and the summary has it among those that "were not run". So retries make fewer failures known.
set -euo pipefail

version=0.9.132
folder=$(mktemp -d)
trap 'rm -rf "$folder"' EXIT
cd "$folder"
micromamba create --quiet --yes --prefix "$folder/tools" --channel conda-forge "cargo-nextest=$version" >log 2>&1 ||
  { tail log; exit 1; }
PATH=$folder/tools/bin:$PATH
export CARGO_TARGET_DIR=$folder/target NO_COLOR=1
mkdir src .config
printf '[package]\nname = "example"\nversion = "0.1.0"\nedition = "2021"\n[workspace]\n' >Cargo.toml
printf '[profile.default.junit]\npath = "junit.xml"\n' >.config/nextest.toml
cat >src/lib.rs <<'END'
#[test]
fn quick() {
    assert_eq!(1 + 1, 3);
}

#[test]
fn slow() {
    std::thread::sleep(std::time::Duration::from_secs(8));
    std::fs::write("ended", "").unwrap();
    assert_eq!(2 + 2, 5);
}
END
report=target/nextest/default/junit.xml
try() {
  rm -f ended "$report"
  cargo nextest run --test-threads 2 --retries "$1" >log 2>&1 || true
  [ -e ended ] || { cat log >&2; echo "slow did not end"; }
  echo "[$(sed -n 's/.*<testcase name="\([a-z]*\)".*/\1/p' "$report" | xargs)] $(sed -n 's/.*Summary \[.*\] //p' log)"
}
once=$(try 0)
again=$(try 1)

echo "cargo-nextest $version; two tests run side by side to their ends, and both fail"
echo "expected: both in the report and the summary, with retries or without"
echo "seen:     without: $once"
echo "          with:    $again; $(grep 'not run' log)"
[ "$once" = "[quick slow] 2 tests run: 0 passed, 2 failed, 0 skipped" ]
[ "$again" = "[quick] 1/2 tests run: 0 passed, 1 failed, 0 skipped" ]
grep --quiet 'not run' log
