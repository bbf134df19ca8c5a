#!/usr/bin/env bash
# A cargo, an npm and a Python project, each on a brand-new agent without and with the farm's cache, beside
# the tool's own build of what is built already. One JSON line for each. Fetches their packages by name.
#
#   benches/projects.sh target/release/stead
set -euo pipefail
stead=$(realpath "$1")
scratch=$(mktemp -d)
trap 'kill $(jobs -p) 2>/dev/null; wait; rm -rf "$scratch"' EXIT
cd "$scratch"
export STEADING_COORDINATOR=unix:$scratch/socket

prepare_cargo() {
  cargo init --quiet --vcs none --name search
  cargo add --quiet regex@=1.11.1
  mkdir .cargo && cargo vendor 2>/dev/null >vendor.toml && mv vendor.toml .cargo/config.toml
  build='cargo build --quiet --offline'
}
prepare_npm() {
  npm install --silent --no-audit --no-fund --prefix . rxjs@7.8.1 typescript@5.6.3
  mv node_modules/rxjs/src . && rm -r node_modules/rxjs src/tsconfig*
  build='node node_modules/typescript/bin/tsc --incremental --tsBuildInfoFile dist/info --declaration --outDir dist'
  build+=' --target es2018 --moduleResolution node --lib esnext,dom src/index.ts'
}
prepare_python() {
  python3 -m pip install --quiet --disable-pip-version-check --root-user-action ignore --no-compile --target tools mypy==1.13.0 rich==13.9.4
  mv tools/rich .
  # It finds fault with some lines, and says so by 1.
  build='PYTHONPATH=tools python3 -m mypy --ignore-missing-imports rich >report || [ $? = 1 ]'
}

milliseconds() {
  local began=$(date +%s%N)
  "$@" >"$scratch/said" 2>&1 || { cat "$scratch/said" >&2 && exit 1; }
  echo $((($(date +%s%N) - began) / 1000000))
}

# on_a_new_agent NAME EXECUTED: sets `took`. The machine's tools are hashed once, not by each agent.
on_a_new_agent() {
  "$stead" agent --user self --name "$1" --data-dir "$scratch/$1" >"$scratch/$1.log" 2>&1 &
  local agent=$!
  until grep -qs 'connected as' "$scratch/$1.log"; do kill -0 $agent && sleep 0.05; done
  took=$(milliseconds "$stead" submit --wait --json ci.yml)
  grep -Eq "\"cacheable\": *\{[^}]*\"executed\": *$2" <(tr -d '\n' <"$scratch/said") || { cat "$scratch/said" >&2 && exit 1; }
  kill $agent && wait $agent
}

# workflow SCRIPT
workflow() {
  printf 'on: push\njobs:\n  build:\n    runs-on: ubuntu-latest\n    steps:\n      - uses: actions/checkout@v4\n' >ci.yml
  printf "      - run: '%s'\n        x-steading: {cache: true}\n" "$1" >>ci.yml
}

"$stead" coordinator --data-dir coordinator --listen "$STEADING_COORDINATOR" >coordinator.log 2>&1 &
for tool in cargo npm python; do
  mkdir "$scratch/$tool" && cd "$scratch/$tool"
  "prepare_$tool"
  workflow 'cargo --version; node --version; python3 --version' && on_a_new_agent "$tool-tools" 1
  workflow "$build"
  on_a_new_agent "$tool-without" 1 && without=$took
  on_a_new_agent "$tool-with" 0 && with=$took
  sh -c "$build"
  own=$(milliseconds sh -c "$build")
  echo "{\"measure\":\"new_agent_$tool\",\"without_cache_ms\":$without,\"with_cache_ms\":$with,\"tools_own_rebuild_ms\":$own}"
done
