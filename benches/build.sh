#!/usr/bin/env bash
# CPU time of `cargo build -p stead` from nothing, of HEAD beside an earlier commit, one after the other: one JSON line.
# `libraries_s` is what HEAD takes without any crate of ours. Further arguments are cargo's.
#
#   benches/build.sh 21bb38f [--release]
set -euo pipefail
before=$1
shift
scratch=$(mktemp -d)
trap 'rm -rf "$scratch"' EXIT
export TIMEFORMAT='%U %S' LC_ALL=C

cat >"$scratch/timed" <<'END' && chmod +x "$scratch/timed"
#!/usr/bin/env bash
{ time "$@" 2>&3; } 3>&2 2>>"$OURS"
END
seconds() { awk '{ sum += $1 + $2 } END { printf "%.0f", sum }' "$1"; }

# build NAME COMMIT [ARGUMENT…]
build() {
  local folder=$scratch/$1
  mkdir "$folder"
  git archive "$2" | tar -x -C "$folder"
  shift 2
  (
    cd "$folder"
    export CARGO_TARGET_DIR=target OURS=$folder.ours RUSTC_WORKSPACE_WRAPPER=$scratch/timed
    cargo fetch --quiet --locked
    { time cargo build --quiet --locked -p stead "$@" 2>"$folder.log"; } 2>"$folder.all"
  ) || { tail -n 40 "$folder.log" >&2 && exit 1; }
  rm -rf "$folder"
}
cd "$(dirname "$0")/.."
build before "$before" "$@"
build now HEAD "$@"

awk -v how="$*" -v before="$(seconds "$scratch/before.all")" -v now="$(seconds "$scratch/now.all")" \
  -v ours="$(seconds "$scratch/now.ours")" 'BEGIN {
  printf "{\"measure\":\"build_cpu\",\"arguments\":\"%s\",\"before_s\":%d,\"now_s\":%d,\"ratio\":%.2f,", how, before, now, now / before
  printf "\"libraries_s\":%d,\"ratio_of_libraries\":%.2f,\"budget_ratio\":0.7}\n", now - ours, (now - ours) / before
}'
