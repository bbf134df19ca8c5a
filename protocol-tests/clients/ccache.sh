#!/usr/bin/env bash
# Compiles three C files through ccache.
set -euo pipefail
source "$LINES"

for unit in a b c; do
  echo "const char *$unit(void) { return \"$unit-$SALT\"; }" >$unit.c
  ccache gcc -c $unit.c -o $unit.o
  grep -qaF "$unit-$SALT" $unit.o
done

ccache --print-stats >stats
grep '^remote_' stats
echo "version: $(ccache --version | awk 'NR == 1 { print $3 }')"
echo "hits: $(awk '$1 == "remote_storage_hit" { print $2 }' stats)"
