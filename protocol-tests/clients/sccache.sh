#!/usr/bin/env bash
# Compiles three C files through sccache.
set -euo pipefail
source "$LINES"

# A server of its own: one that already runs would keep its old configuration.
export SCCACHE_SERVER_UDS="$HOME/sccache.sock"
trap 'sccache --stop-server >/dev/null 2>&1 || true' EXIT
sccache --start-server

for unit in a b c; do
  echo "const char *$unit(void) { return \"$unit-$SALT\"; }" >$unit.c
  sccache gcc -c $unit.c -o $unit.o
  grep -qaF "$unit-$SALT" $unit.o
done

# Uploads go on after the compiler has returned.
for _ in $(seq 50); do
  ended=$(sccache --show-stats --stats-format json | grep -oE '"cache_write(s|_errors)":[0-9]+' | cut -d: -f2 | paste -sd+)
  sccache --show-stats >stats
  hits=$(awk '/^Cache hits +[0-9]/ { print $3 }' stats)
  ((hits + ended >= 3)) && break
  sleep 0.1
done

grep '^Cache' stats
echo "version: $(sccache --version | awk '{ print $2 }')"
echo "hits: $hits"
