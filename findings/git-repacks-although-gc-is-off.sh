#!/usr/bin/env bash
# CI systems set `gc.auto` to 0 in a checkout, so that no git goes on working in it when a step has ended. One would
# expect that to hold for every git. It holds for 2.53 and 2.55. 2.54 repacks after a commit all the same, by default in
# the background, while the next step copies, archives or removes the folder. `maintenance.auto=false` stops all three.
set -euo pipefail

folder=$(mktemp -d)
trap 'rm -rf "$folder"' EXIT
cd "$folder"
export GIT_CONFIG_GLOBAL=/dev/null GIT_CONFIG_NOSYSTEM=1

# packs GIT KEY VALUE: how many there are after one commit of 3,000 files.
packs() (
  cd "$(mktemp -d -p "$folder")"
  "$1" init --quiet --initial-branch main
  "$1" config "$2" "$3"
  for n in $(seq 3000); do echo "$n" >"file$n"; done
  "$1" add .
  # In the foreground, so that there is nothing to wait for.
  "$1" -c user.name=a -c user.email=a@example.org -c maintenance.autoDetach=false commit --quiet -m many
  "$1" count-objects -v | sed -n 's/^packs: //p'
)

echo "expected: no pack, with either setting"
seen=
for version in 2.53.0 2.54.0 2.55.0; do
  micromamba create --quiet --yes --prefix "$folder/$version" --channel conda-forge "git=$version" >log 2>&1 ||
    { tail log; exit 1; }
  git=$folder/$version/bin/git
  by_gc=$(packs "$git" gc.auto 0) by_maintenance=$(packs "$git" maintenance.auto false)
  echo "seen: $("$git" --version): $by_gc with gc.auto=0, $by_maintenance with maintenance.auto=false"
  seen+="$by_gc$by_maintenance "
done
[ "$seen" = "00 10 00 " ]
