#!/usr/bin/env bash
# pytest writes its JUnit report after SIGINT too. One would expect the test that was running to be an
# error there, or to be left out. It is a `testcase` without `name`, `classname` or any child, which
# is how a pass is written, and the head counts one test fewer than are listed. A reader that
# requires names refuses the report; one that does not sees only passes.
set -euo pipefail

version=9.2.0
folder=$(mktemp -d)
trap 'rm -rf "$folder"' EXIT
cd "$folder"
python3 -m venv python
python/bin/pip install --quiet "pytest==$version"
mkfifo begun
cat >test_example.py <<'END'
import os
import time

def test_quick():
    pass

def test_slow():
    os.write(os.open("begun", os.O_WRONLY), b"\n")
    for _ in range(1000):
        time.sleep(0.1)
END
env --default-signal python/bin/pytest --junitxml junit.xml test_example.py >log 2>&1 &
timeout 60 head -n 1 begun >/dev/null || { kill $!; tail log; exit 1; }
kill -INT $!
code=0
wait $! || code=$?
reported=$(python3 - <<'END'
from xml.etree.ElementTree import parse

(suite,) = parse("junit.xml").getroot()
counts = (f"{it}={suite.get(it)}" for it in ("tests", "errors", "failures", "skipped"))
print(*counts, *(f"<{' '.join([*sorted(it.keys()), *(child.tag for child in it)])}>" for it in suite))
END
)

echo "pytest $version"
echo "expected: each testcase has a name, and there are as many as the head says"
echo "seen:     status $code, $reported"
[ "$code" = 2 ]
[ "$reported" = "tests=1 errors=0 failures=0 skipped=0 <classname name time> <time>" ]
