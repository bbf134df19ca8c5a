#!/usr/bin/env bash
# To Catch2 a test has failed if it does for one value of a generator, whichever others it skips. One would expect its
# JUnit report to say so too. That has only the first skip or failure of a test: where a skipped value comes before the
# one that fails, the test is skipped there, and only the count of its suite tells. The other way round it has failed.
set -euo pipefail

version=3.16.0
folder=$(mktemp -d)
trap 'rm -rf "$folder"' EXIT
cd "$folder"
micromamba create --quiet --yes --prefix "$folder/tools" --channel conda-forge "catch2=$version" >log 2>&1 ||
  { tail log; exit 1; }
cat >a.cc <<'END'
#include <catch2/catch_test_macros.hpp>
#include <catch2/generators/catch_generators.hpp>
static void check(int size) {
  if (size == 0) SKIP("not here");
  CHECK(size == 2);
}
TEST_CASE("skip-first") { check(GENERATE(0, 1)); }
TEST_CASE("skip-last") { check(GENERATE(1, 0)); }
END
g++ -std=c++17 a.cc -Itools/include -Ltools/lib -Wl,-rpath,"$folder/tools/lib" -lCatch2Main -lCatch2 -o tests
try() {
  local code=0
  ./tests "$1" --reporter junit --out junit.xml || code=$?
  echo "exit code $code, $(grep --only-matching --extended-regexp '<(failure|error|skipped)' junit.xml | tr -d '<' | xargs)"
}
first=$(try skip-first) last=$(try skip-last)

echo "Catch2 $version"
echo "expected: exit code 42 and a failure in the report, in either order"
echo "seen: with the skip first $first; with the skip last $last"
[ "$first; $last" = "exit code 42, skipped; exit code 42, failure" ]
