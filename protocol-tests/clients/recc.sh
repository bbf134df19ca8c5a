#!/usr/bin/env bash
# Compiles three C files through recc. What changes is a header outside of the project, which its keys leave out unless told.
set -euo pipefail
source "$LINES"

outside=$(realpath ../..)
echo "#define SALT \"$SALT\"" >"$outside/salt.h"
for unit in a b c; do
  printf '#include <salt.h>\nconst char *%s(void) { return "%s-" SALT; }\n' $unit $unit >$unit.c
  RECC_ENABLE_METRICS=1 RECC_METRICS_FILE=$unit.metrics recc "$(command -v gcc)" -I"$outside" -c $unit.c -o $unit.o
  grep -qaF "$unit-$SALT" $unit.o
done

echo "version: $(recc --version 2>&1 | awk '{ print $3 }')"
echo "hits: $(cat ./*.metrics | grep -c '^recc.action_cache_hit:1')"
