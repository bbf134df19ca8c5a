#!/usr/bin/env bash
# One would expect one release of virtualenv to write the same RECORD for the same pip in the same place.
# The lines come in another order for each fresh app-data folder, as on each new CI machine, so a cache
# that goes by content misses. They come from a set of absolute paths, written unsorted. With
# PYTHONHASHSEED=0 and app-data at the same path the order is the same, as it is where app-data is kept.
set -euo pipefail

version=21.19.0
folder=$(mktemp -d)
trap 'rm -rf "$folder"' EXIT
cd "$folder"
python3 -m pip install --quiet --root-user-action ignore --target tool "virtualenv==$version"
export PYTHONPATH=$folder/tool LC_ALL=C
unset PYTHONHASHSEED
# Makes the environment three times, always with the same paths, after removing the folders named.
records() {
  for run in 1 2 3; do
    rm -rf "${@:2}"
    python3 -m virtualenv --quiet --no-periodic-update --app-data "$folder/data" env
    cp env/lib/*/site-packages/pip-*.dist-info/RECORD "$1.$run"
    sort "$1.$run" >"sorted.$1.$run"
  done
}
kinds() { sha256sum "$1".* | cut -d' ' -f1 | sort -u | wc -l; }
records fresh env data
PYTHONHASHSEED=0 records seeded env data
records kept env

echo "virtualenv $version, $(python3 --version)"
echo "expected: three runs give 1 RECORD"
echo "seen:     fresh app-data: $(kinds fresh); with PYTHONHASHSEED=0: $(kinds seeded);" \
  "kept app-data: $(kinds kept); all nine, sorted: $(kinds sorted)"
[ "$(kinds fresh) $(kinds seeded) $(kinds kept) $(kinds sorted)" = "3 1 1 1" ]
