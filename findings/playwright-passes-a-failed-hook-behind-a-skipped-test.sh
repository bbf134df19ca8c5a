#!/usr/bin/env bash
# An `afterAll` of Playwright Test fails each time it runs. One would expect the run to fail however many retries it has,
# and so it does, until the file's last test is skipped. That test is blamed and tried again; alone, it needs no hooks,
# so nothing fails: "1 flaky", status 0. The hook never ran a second time. JUnit shows no failure and no skip, and so has
# a test as passed that never ran. `--fail-on-flaky-tests` mends the status. No browser is needed.
set -euo pipefail

version=1.66.1
folder=$(mktemp -d)
trap 'rm -rf "$folder"' EXIT
cd "$folder"
echo '{}' >package.json
npm install --no-audit --no-fund "@playwright/test@$version" >log 2>&1 || { tail log; exit 1; }
export PATH=$folder/node_modules/.bin:$PATH PWTEST_CACHE_DIR=$folder/cache PLAYWRIGHT_JUNIT_OUTPUT_FILE=junit.xml
# How the last test is declared, then options.
run() {
  cat >example.spec.js <<END
const { test } = require('@playwright/test')
test.afterAll(() => {
  require('fs').appendFileSync('calls', 'called\n')
  throw new Error('rows were left behind')
})
test('first', () => {})
$1('last', () => {})
END
  local code=0
  rm -f calls junit.xml
  playwright test --reporter=dot,junit "${@:2}" >log 2>&1 || code=$?
  echo "status $code, calls of the hook $(wc -l <calls), faults or skips in JUnit $(grep -cE '<(failure|error|skipped)' junit.xml)"
}
plain=$(run test --retries=2)
once=$(run test.skip --retries=0)
strict=$(run test.skip --retries=2 --fail-on-flaky-tests)
hidden=$(run test.skip --retries=2)

echo "Playwright Test $version"
echo "expected, and seen where no test is skipped: $plain"
echo "seen where the last one is: $hidden"
echo "  without retries: $once"
echo "  with --fail-on-flaky-tests: $strict"
[ "$plain" = "status 1, calls of the hook 3, faults or skips in JUnit 1" ]
[ "$hidden" = "status 0, calls of the hook 1, faults or skips in JUnit 0" ]
[ "$once" = "status 1, calls of the hook 1, faults or skips in JUnit 1" ]
[ "$strict" = "status 1, calls of the hook 1, faults or skips in JUnit 0" ]
grep -q '1 flaky' log
grep -q '<testcase name="last"' junit.xml
