#!/usr/bin/env bash
# Runs three tasks through Turborepo.
set -euo pipefail
source "$LINES"
export TURBO_TELEMETRY_DISABLED=1 TURBO_NO_UPDATE_NOTIFIER=1 npm_config_update_notifier=false

echo '{"name": "root", "packageManager": "npm@10.0.0", "workspaces": ["packages/*"]}' >package.json
echo '{"name": "root", "lockfileVersion": 3, "packages": {}}' >package-lock.json
echo '{"tasks": {"build": {"inputs": ["in.txt"], "outputs": ["out.txt"]}}}' >turbo.json
for unit in a b c; do
  mkdir -p packages/$unit
  echo "$unit-$SALT" >packages/$unit/in.txt
  echo '{"name": "'$unit'", "scripts": {"build": "cp in.txt out.txt"}}' >packages/$unit/package.json
done

turbo run build --summarize
for unit in a b c; do
  test "$(cat packages/$unit/out.txt)" = "$unit-$SALT"
done

echo "version: $(turbo --version)"
echo "hits: $(grep -c '"source": "REMOTE"' .turbo/runs/*.json)"
