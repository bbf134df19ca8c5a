#!/usr/bin/env bash
# One would expect `pnpm run` of a script that only prints to read nothing of the CI run that it is part
# of. Under GitHub Actions release 9 reads the file of the run's event each time, because a library of
# Yarn's that it brings along does so when it is loaded. That file is another one for each push, so a cache
# that goes by what a command has read never hits. Release 10 does not; with 9, unset GITHUB_EVENT_PATH.
set -euo pipefail

old=9.15.9 new=10.18.3
folder=$(mktemp -d)
trap 'rm -rf "$folder"' EXIT
cd "$folder"
for version in $old $new; do
  npm install --silent --no-audit --no-fund --prefix "$version" "pnpm@$version"
done
export HOME=$folder CI=true GITHUB_ACTIONS=true GITHUB_EVENT_PATH=$folder/event.json
echo '{"ref": "refs/heads/main", "repository": {"private": true}}' >event.json
echo '{"name": "example", "scripts": {"hello": "echo hello"}}' >package.json
# By the time of its last use, which Linux notes where that is older than the last change.
reads() {
  touch -a -d 2001-01-01 event.json
  "$@" >log || return
  if [[ $(stat -c %x event.json) == 2001-* ]]; then echo no; else echo yes; fi
}
[ "$(reads cat event.json)" = yes ] || { echo "this file system notes no uses: set TMPDIR" && exit 2; }
by_old=$(reads $old/node_modules/.bin/pnpm run hello)
by_new=$(reads $new/node_modules/.bin/pnpm run hello)

echo "pnpm $old and $new, node $(node --version)"
echo "expected: neither reads the event"
echo "seen:     $old: $by_old; $new: $by_new"
[ "$by_old $by_new" = "yes no" ]
