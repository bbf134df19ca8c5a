#!/usr/bin/env bash
# A test with `should_fail` that does fail is a success to meson, and one that passes is a failure. One would expect
# its JUnit report to agree. It does for a test that is judged by its exit code. With `protocol: 'tap'` the report has
# the program's own lines, not turned round: a failure where the run is green, and none where it is red.
set -euo pipefail

version=1.12.0
folder=$(mktemp -d)
trap 'rm -rf "$folder"' EXIT
cd "$folder"
micromamba create --quiet --yes --prefix "$folder/tools" --channel conda-forge "meson=$version" ninja >log 2>&1 ||
  { tail log; exit 1; }
PATH=$folder/tools/bin:$PATH
cat >meson.build <<'END'
project('example')
sh = find_program('sh')
test('plain-broken', sh, args: ['-c', 'exit 1'], should_fail: true)
test('plain-mended', sh, args: ['-c', 'exit 0'], should_fail: true)
test('tap-broken', sh, args: ['-c', 'echo 1..1; echo not ok 1 adds'], should_fail: true, protocol: 'tap')
test('tap-mended', sh, args: ['-c', 'echo 1..1; echo ok 1 adds'], should_fail: true, protocol: 'tap')
END
meson setup build >log
try() {
  local code=0
  meson test -C build "$1" >log 2>&1 || code=$?
  grep --quiet '<testcase' build/meson-logs/testlog.junit.xml || echo "no case"
  grep --quiet -E '<(failure|error)' build/meson-logs/testlog.junit.xml && echo "$code failed" || echo "$code passed"
}
plain="$(try plain-broken), $(try plain-mended)"
tap="$(try tap-broken), $(try tap-mended)"

echo "meson $version; the status and what the report says, of a program that fails and of one that passes"
echo "expected: 0 passed, 1 failed"
echo "seen:     by exit code: $plain; by TAP: $tap"
[ "$plain" = "0 passed, 1 failed" ]
[ "$tap" = "0 failed, 1 passed" ]
