#!/usr/bin/env bash
# `junitparser verify` is to end with 1 where a test has failed, as the gate behind several legs. One would expect that of
# any report with a `<failure>`. It ends with 0 for two that runners write. pytest puts all subtests into one case, and one
# that is skipped makes the case a skipped one to junitparser, whatever the others did. Node puts a test that is in no
# `describe` into no `<testsuite>`: junitparser does not see it, and its `merge` leaves it out without a word.
set -euo pipefail

version=5.0.3 pytest=9.2.0 node=24.16.0
folder=$(mktemp -d)
trap 'rm -rf "$folder"' EXIT
cd "$folder"
python3 -m venv python
python/bin/pip install --quiet "junitparser==$version" "pytest==$pytest" >log 2>&1 || { tail log; exit 1; }
micromamba create --quiet --yes --prefix "$folder/tools" --channel conda-forge "nodejs=$node" >log 2>&1 ||
  { tail log; exit 1; }
PATH=$folder/python/bin:$folder/tools/bin:$PATH
cat >test_formats.py <<'END'
import os, pytest

def test_formats(subtests):
    for name in os.environ["FORMATS"].split():
        with subtests.test(name):
            if name == "absent":
                pytest.skip("not installed")
            assert name != "broken"
END
cat >example.test.mjs <<'END'
import { describe, test } from 'node:test'
const broken = () => test('broken', () => { throw new Error('no') })
describe('others', () => { test('good', () => {}) })
if (process.env.PLACE === 'inside') describe('group', () => { broken() })
else broken()
END
status() { "$@" >log 2>&1 && echo 0 || echo $?; }
# The runner's status, the gate's, and whether the merged report has a failure.
judged() {
  rm -f junit.xml
  local runner merged=lost
  runner=$(status "$@")
  grep -q '<failure' junit.xml || return
  junitparser merge junit.xml merged.xml || return
  if grep -q '<failure' merged.xml; then merged=kept; fi
  echo "runner $runner, verify $(status junitparser verify junit.xml), failure $merged by merge"
}
python() { FORMATS=$1 judged pytest --junitxml=junit.xml test_formats.py; }
script() { PLACE=$1 judged node --test --test-reporter=junit --test-reporter-destination=junit.xml example.test.mjs; }
plain=$(python "good broken")
before=$(python "absent broken")
after=$(python "broken absent")
inside=$(script inside)
outside=$(script outside)

echo "junitparser $version, pytest $pytest, Node $node"
echo "expected, and seen without a skip or inside a describe: $plain"
echo "seen with a subtest skipped before: $before; after: $after"
echo "seen outside any describe: $outside"
for one in "$plain" "$inside"; do [ "$one" = "runner 1, verify 1, failure kept by merge" ]; done
for one in "$before" "$after"; do [ "$one" = "runner 1, verify 0, failure kept by merge" ]; done
[ "$outside" = "runner 1, verify 0, failure lost by merge" ]
