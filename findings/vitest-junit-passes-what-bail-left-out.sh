#!/usr/bin/env bash
# With `--bail=1` vitest stops at the first test that fails. One would expect its JUnit report to call the rest of that
# file skipped, or to leave it out. It has them as passes, also one that cannot pass: cases with nothing in them, and
# `skipped="0"` above. Only their time, a bare `0`, tells them from a test that ran.
set -euo pipefail

version=5.1.2
folder=$(mktemp -d)
trap 'rm -rf "$folder"' EXIT
cd "$folder"
micromamba create --quiet --yes --prefix "$folder/tools" --channel conda-forge nodejs=24.16.0 >log 2>&1 ||
  { tail log; exit 1; }
PATH=$folder/tools/bin:$folder/work/node_modules/.bin:$PATH
mkdir work
cd work
echo '{"type": "module"}' >package.json
npm install --no-audit --no-fund "vitest@$version" >log 2>&1 || { tail log; exit 1; }
cat >example.test.js <<'END'
import { appendFileSync } from 'node:fs'
import { expect, test } from 'vitest'
for (const [name, sum] of [['a', 2], ['b', 3], ['c', 3]])
  test(name, () => {
    appendFileSync('ran', name)
    expect(1 + 1).toBe(sum)
  })
END
cat >verdicts.py <<'END'
from xml.etree import ElementTree
for case in ElementTree.parse("junit.xml").iter("testcase"):
    print(case.get("name"), case[0].tag if len(case) else "pass", *["(time 0)"] * (case.get("time") == "0"))
END
try() {
  rm -f ran junit.xml
  vitest run --reporter=junit --outputFile=junit.xml "$@" >log 2>&1 || true
  echo "ran $(cat ran), reported $(python3 verdicts.py | xargs)"
}
whole=$(try)
bailed=$(try --bail=1)

echo "vitest $version; a passes, b and c fail"
echo "expected: with --bail=1, c is skipped or missing"
echo "seen:     without: $whole; with: $bailed"
[ "$whole" = "ran abc, reported a pass b failure c failure" ]
[ "$bailed" = "ran ab, reported a pass b failure c pass (time 0)" ]
grep --quiet 'skipped="0"' junit.xml
