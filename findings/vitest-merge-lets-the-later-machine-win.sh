#!/usr/bin/env bash
# Two legs of a matrix run the same test file, each writes a blob, and `vitest --merge-reports` joins them. The test
# fails in one leg. One would expect "1 failed, 1 passed", or a refusal. It counts two tests and gives both the result
# of the leg that ran later, however the blobs are named: "2 passed" and status 0, or "2 failed". With another
# `VITEST_BLOB_LABEL` in each leg it is right; nothing warns where that is missing.
set -euo pipefail

version=5.1.2
folder=$(mktemp -d)
trap 'rm -rf "$folder"' EXIT
cd "$folder"
micromamba create --quiet --yes --prefix "$folder/tools" --channel conda-forge nodejs=24.16.0 >log 2>&1 ||
  { tail log; exit 1; }
PATH=$folder/tools/bin:$folder/work/node_modules/.bin:$PATH
export NO_COLOR=1
mkdir work
cd work
echo '{"type": "module"}' >package.json
npm install --no-audit --no-fund "vitest@$version" >log 2>&1 || { tail log; exit 1; }
cat >example.test.js <<'END'
import { expect, test } from 'vitest'
test('works here', () => expect(process.env.LEG).toBe('good'))
END
leg() { LEG=$1 vitest run --reporter=blob --outputFile="blobs/$2.json" >log 2>&1 || [ "$1" = bad ]; }
merge() {
  local code=0
  vitest --merge-reports=blobs --reporter=dot >log 2>&1 || code=$?
  rm -r blobs
  echo "$(sed -n 's/^ *Tests  *//p' log), status $code"
}
hidden=$(leg bad 1 && leg good 2 && merge)
if grep -iE 'warn|label|duplicate' log; then exit 1; fi
renamed=$(leg bad 2 && leg good 1 && merge)
doubled=$(leg good 1 && leg bad 2 && merge)
labelled=$(VITEST_BLOB_LABEL=one leg bad 1 && VITEST_BLOB_LABEL=two leg good 2 && merge)

echo "vitest $version"
echo "expected: 1 failed | 1 passed (2), status 1"
echo "seen:     the bad leg first: $hidden; with the blobs' names exchanged: $renamed"
echo "          the bad leg last: $doubled; with labels: $labelled"
for one in "$hidden" "$renamed"; do [ "$one" = "2 passed (2), status 0" ]; done
[ "$doubled" = "2 failed (2), status 1" ]
[ "$labelled" = "1 failed | 1 passed (2), status 1" ]
