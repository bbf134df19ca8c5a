#!/usr/bin/env bash
# Builds three elements with BuildStream. Import elements need no sandbox.
set -euo pipefail
unset XDG_CONFIG_HOME XDG_CACHE_HOME
mkdir -p "$HOME/.config"
cat "$LINES" >>"$HOME/.config/buildstream.conf"

printf '%s\n' 'name: tiny' 'min-version: 2.0' >project.conf
for unit in a b c; do
  echo "$unit-$SALT" >$unit.txt
  printf '%s\n' 'kind: import' 'sources:' '- kind: local' "  path: $unit.txt" >$unit.bst
done

bst --no-interactive --no-colors build a.bst b.bst c.bst 2>&1 | tee log
for unit in a b c; do
  bst --no-interactive artifact checkout --deps none --no-integrate --directory out-$unit $unit.bst 2>checkout.log ||
    { cat checkout.log; exit 1; }
  test "$(cat out-$unit/$unit.txt)" = "$unit-$SALT"
done

hits=$(sed -n 's/^ *Pull Queue: *processed \([0-9]*\),.*/\1/p' log)
echo "version: $(awk '/BuildStream Version/ { print $3; exit }' log)"
echo "hits: ${hits:-0}"
