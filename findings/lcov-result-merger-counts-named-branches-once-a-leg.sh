#!/usr/bin/env bash
# Two legs take one way each of an `if`, and coverage.py writes LCOV in both. One would expect lcov-result-merger to make
# "2 of 2 branches" of that, as `coverage combine` does. coverage.py names a branch in words, as LCOV 2 allows; the merger
# makes `NaN` of the name and never finds it again. So each leg adds all branches anew: 2 of 4, and 2 of 8 with two more
# legs that only import the file. The more a suite is split, the less it seems to cover. Lines are right, and nothing warns.
set -euo pipefail

version=6.0.0 coverage=7.19.0
folder=$(mktemp -d)
trap 'rm -rf "$folder"' EXIT
cd "$folder"
python3 -m venv tools
tools/bin/pip install --quiet "coverage==$coverage" >log 2>&1 || { tail log; exit 1; }
echo '{}' >package.json
npm install --no-audit --no-fund "lcov-result-merger@$version" >log 2>&1 || { tail log; exit 1; }
PATH=$folder/tools/bin:$folder/node_modules/.bin:$PATH
cat >sign.py <<'END'
def sign(number):
    if number < 0:
        return "-"
    return "+"
END
leg() {
  echo "from sign import sign; $2" >leg.py
  coverage run --data-file=".coverage.$1" --branch --include=sign.py leg.py
  coverage lcov --data-file=".coverage.$1" --quiet -o "leg-$1.info"
}
counted() { awk -F: '{ n[$1] = $2 } END { print n["BRH"] " of " n["BRF"] " branches, " n["LH"] " of " n["LF"] " lines" }' "$1"; }
leg 1 'sign(-1)'
leg 2 'sign(1)'
lcov-result-merger 'leg-*.info' two.info 2>said
leg 3 pass
leg 4 pass
lcov-result-merger 'leg-*.info' four.info 2>>said
coverage combine --quiet
coverage lcov --quiet -o combined.info

echo "lcov-result-merger $version, coverage.py $coverage"
echo "expected, and seen of coverage combine: $(counted combined.info)"
echo "seen of two legs: $(counted two.info); of four: $(counted four.info)"
echo "  $(grep -m1 BRDA leg-1.info) has become $(grep -m1 BRDA two.info)"
[ "$(counted combined.info)" = "2 of 2 branches, 4 of 4 lines" ]
[ "$(counted two.info)" = "2 of 4 branches, 4 of 4 lines" ]
[ "$(counted four.info)" = "2 of 8 branches, 4 of 4 lines" ]
grep -q '^BRDA:2,0,NaN,' two.info
[ ! -s said ]
