#!/usr/bin/env bash
# Runs three shell commands through Pants.
set -euo pipefail
source "$LINES"

cat >pants.toml <<EOF
[GLOBAL]
backend_packages = ["pants.backend.shell"]
pantsd = false
process_execution_local_parallelism = 3
[anonymous-telemetry]
enabled = false
[stats]
log = true
EOF
# Pants races the cache against a local run: the sleep lets the cache win.
for unit in a b c; do
  echo "$unit-$SALT" >$unit.txt
  cat >>BUILD <<EOF
file(name="$unit-in", source="$unit.txt")
shell_command(name="$unit", command="sleep 2; cp $unit.txt $unit.out", tools=["cp", "sleep"],
    execution_dependencies=[":$unit-in"], output_files=["$unit.out"])
EOF
done

pants export-codegen :: 2>&1 | tee log
for unit in a b c; do
  test "$(cat dist/codegen/$unit.out)" = "$unit-$SALT"
done

# pants --version takes as long as the build: ask the Python that runs it.
python=$(sed -n '1s/^#!//p' "$(command -v pants)")
echo "version: $($python -c 'from importlib.metadata import version; print(version("pantsbuild.pants"))')"
echo "hits: $(awk '$1 == "remote_cache_requests_cached:" { print $2 }' log)"
