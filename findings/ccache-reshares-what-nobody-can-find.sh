#!/usr/bin/env bash
# With `reshare`, ccache writes its local hits to the remote storage, which is how a warm machine fills a shared cache.
# One would expect a new machine to hit on them. It does not where the remote already knows that source file with
# another state of a header: the object is written, but the manifest that leads to it stays as it was. In depend mode
# the new machine compiles again; otherwise it finds the object only after running the preprocessor.
set -euo pipefail

version=4.14
folder=$(mktemp -d)
trap 'rm -rf "$folder"' EXIT
cd "$folder"
micromamba create --quiet --yes --prefix "$folder/tools" --channel conda-forge "ccache=$version" >log 2>&1 ||
  { tail log; exit 1; }
PATH=$folder/tools/bin:$PATH
unset "${!CCACHE_@}"
printf '#include "number.h"\nint number(void) { return NUMBER; }\n' >number.c
shared=CCACHE_REMOTE_STORAGE=file:$folder/remote
# The machine, what the header says, and settings.
build() {
  echo "#define NUMBER $2" >number.h
  # A file that has just changed is not trusted.
  sleep 2
  rm -f counted
  env CCACHE_DIR="$folder/machines/$1" CCACHE_STATSLOG=counted "${@:3}" ccache cc -MD -c number.c
}
files() { find remote -mindepth 2 -type f | wc -l; }
try() {
  rm -rf machines remote
  mkdir remote
  build warm 1 "$1"
  [ "$2" = empty ] || build other 2 "$1" "$shared"
  local before
  before=$(files)
  build warm 1 "$1" "$shared" CCACHE_RESHARE=1
  echo -n "$(($(files) - before)) written, "
  build new 1 "$1" "$shared"
  grep -xE 'cache_miss|(direct|preprocessed)_cache_hit' counted
}
empty=$(try CCACHE_DEPEND=1 empty)
depend=$(try CCACHE_DEPEND=1 known)
plain=$(try CCACHE_NODEPEND=1 known)

echo "ccache $version; the files that resharing adds, and what a new machine then has"
echo "expected: direct_cache_hit"
echo "seen:     with an empty remote, in depend mode: $empty"
echo "          with one that knows another header, in depend mode: $depend; otherwise: $plain"
[ "$empty" = "2 written, direct_cache_hit" ]
[ "$depend" = "1 written, cache_miss" ]
[ "$plain" = "1 written, preprocessed_cache_hit" ]
