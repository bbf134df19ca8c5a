#!/usr/bin/env bash
# Runs three tasks through Nx.
set -euo pipefail
source "$LINES"
export NX_DAEMON=false NX_TUI=false NX_ISOLATE_PLUGINS=false NO_COLOR=1 FORCE_COLOR=0

# Nx runs only from the workspace's own node_modules.
package=$(dirname "$(readlink -f "$(command -v nx)")")
until [ -f "$package/package.json" ] || [ "$package" = / ]; do package=$(dirname "$package"); done
mkdir node_modules
ln -s "$package" node_modules/nx

echo '{"name": "root"}' >package.json
echo '{"analytics": false}' >nx.json
printf '%s\n' node_modules .nx out.txt log >.gitignore
for unit in a b c; do
  mkdir $unit
  echo "$unit-$SALT" >$unit/in.txt
  cat >$unit/project.json <<EOF
{"name": "$unit", "targets": {"build": {
  "command": "cp $unit/in.txt $unit/out.txt", "cache": true,
  "inputs": ["{projectRoot}/in.txt"], "outputs": ["{projectRoot}/out.txt"]}}}
EOF
done

nx run-many --target build --output-style static | tee log
for unit in a b c; do
  test "$(cat $unit/out.txt)" = "$unit-$SALT"
done

echo "version: $(node -p 'require("nx/package.json").version')"
echo "hits: $(grep -cF '[remote cache]' log)"
