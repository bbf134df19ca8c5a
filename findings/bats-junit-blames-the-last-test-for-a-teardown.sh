#!/usr/bin/env bash
# Where `teardown_file` fails, bats prints that as a result of its own, after the tests that passed. One would expect the
# same of its JUnit report. That counts one test more than it lists, and gives the failure to the file's last test,
# which has passed: whoever keeps a history by names sees a sound test fail, and another one when a test is added.
set -euo pipefail

version=1.13.0
folder=$(mktemp -d)
trap 'rm -rf "$folder"' EXIT
cd "$folder"
micromamba create --quiet --yes --prefix "$folder/tools" --channel conda-forge "bats-core=$version" >log 2>&1 ||
  { tail log; exit 1; }
printf 'teardown_file() {\n  false\n}\n' >a.bats
printf '@test "%s" {\n  true\n}\n' first last >>a.bats
tools/bin/bats --formatter tap a.bats >tap || true
tools/bin/bats --formatter junit a.bats >junit.xml || true
printed=$(grep --extended-regexp '^(not )?ok' tap | paste --serial --delimiters ,)
reported=$(python3 - <<'END'
from xml.etree.ElementTree import parse

(suite,) = parse("junit.xml").getroot()
ends = (f"{it.get('name')}={'passed' if it.find('failure') is None else 'failed'}" for it in suite.iter("testcase"))
print(f"tests={suite.get('tests')}", *ends)
END
)

tools/bin/bats --version
echo "expected: both tests passed in the report, as in TAP: $printed"
echo "seen: $reported"
[ "$printed" = "ok 1 first,ok 2 last,not ok 3 teardown_file failed" ]
[ "$reported" = "tests=3 first=passed last=failed" ]
