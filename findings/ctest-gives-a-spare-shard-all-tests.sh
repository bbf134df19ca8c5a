#!/usr/bin/env bash
# `ctest -I K,,N` runs each Nth test from the Kth on, which is how a suite is dealt to N machines. One would expect a
# shard that begins behind the last test to have none. It runs all of them, without a word, and `--no-tests=error`
# has nothing to object to. `--tests-from-file` with an empty file runs none.
set -euo pipefail

version=4.4.4
folder=$(mktemp -d)
trap 'rm -rf "$folder"' EXIT
cd "$folder"
micromamba create --quiet --yes --prefix "$folder/tools" --channel conda-forge "cmake=$version" >log 2>&1 ||
  { tail log; exit 1; }
PATH=$folder/tools/bin:$PATH
cat >CMakeLists.txt <<'END'
cmake_minimum_required(VERSION 3.29)
project(example NONE)
enable_testing()
foreach(name a b c)
  add_test(NAME ${name} COMMAND sh -c "printf ${name} >>ran")
endforeach()
END
cmake -S . -B build >log
ran() {
  : >build/ran
  ctest --test-dir build "$@" >log 2>&1 || { cat log >&2; echo failed; }
  echo "[$(cat build/ran)]"
}
shards=$(for shard in 1 2 3 4; do ran --no-tests=error -I "$shard,,4"; done | xargs)
: >none
listed=$(ran --tests-from-file "$folder/none")

echo "CTest $version"
echo "expected: four shards of three tests run [a] [b] [c] []"
echo "seen:     $shards; an empty list of names runs $listed"
[ "$shards $listed" = "[a] [b] [c] [abc] []" ]
