#!/usr/bin/env bash
# Runs three tasks through moon.
set -euo pipefail
source "$LINES"
export MOON_TOOLCHAIN_FORCE_GLOBALS=true NO_COLOR=1

mkdir .moon tiny
printf '%s\n' 'projects: [tiny]' 'telemetry: false' >.moon/workspace.yml
printf '%s\n' .moon/cache '*.out' log >.gitignore
echo 'tasks:' >tiny/moon.yml
for unit in a b c; do
  echo "$unit-$SALT" >tiny/$unit.txt
  echo "  $unit: {command: cp $unit.txt $unit.out, inputs: [$unit.txt], outputs: [$unit.out]}" >>tiny/moon.yml
done
# moon hashes its inputs through git.
git init -q -b master
git add .
git -c user.name=test -c user.email=test@example.com commit -qm tiny

moon run tiny:a tiny:b tiny:c | tee log
for unit in a b c; do
  test "$(cat tiny/$unit.out)" = "$unit-$SALT"
done

echo "version: $(moon --version | awk '{ print $2 }')"
echo "hits: $(grep -c 'cached from remote' log)"
