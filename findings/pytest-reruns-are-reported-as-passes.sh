#!/usr/bin/env bash
# With pytest-rerunfailures, `--reruns 2` tries a test that fails twice more. One would expect the JUnit
# report to have the last try alone, or to mark those before it. Each of them is a `testcase` with
# nothing in it, which is how the format says "passed": to a reader that counts the cases, as
# junitparser does when it merges, a test that never passed has passed twice. Take the last case of a name.
set -euo pipefail

pytest=9.2.0 plugin=16.7 parser=5.0.3
folder=$(mktemp -d)
trap 'rm -rf "$folder"' EXIT
cd "$folder"
python3 -m venv tools
tools/bin/pip install --quiet --disable-pip-version-check \
  "pytest==$pytest" "pytest-rerunfailures==$plugin" "junitparser==$parser"
printf 'def test_sum():\n    assert 1 + 1 == 3\n' >test_sum.py
cat >read.py <<'PYTHON'
import sys
from junitparser import JUnitXml

(suite,) = JUnitXml.fromfile(sys.argv[1])
print(f"tests={suite.tests}", *("passed" if case.is_passed else "failed" for case in suite))
PYTHON
status=0
tools/bin/pytest --quiet --reruns 2 --junitxml report.xml test_sum.py >log || status=$?
tools/bin/junitparser merge report.xml merged.xml
written=$(tools/bin/python read.py report.xml)
merged=$(tools/bin/python read.py merged.xml)

echo "pytest $pytest, pytest-rerunfailures $plugin, junitparser $parser"
echo "expected: no case that passed, for pytest says: $(tail -n 1 log)"
echo "seen:     $written"
echo "merged:   $merged"
[ "$status" = 1 ]
grep -q '1 failed, 2 rerun' log
[ "$written" = "tests=1 passed passed failed" ]
[ "$merged" = "tests=3 passed passed failed" ]
