#!/usr/bin/env bash
# One would expect Task to note the checksum of `sources` when the commands have passed. It notes it
# before they start, and takes it back if they fail. Nor does it hand SIGINT or SIGTERM on to them, so
# a runner that sends these two to the step's process, and then kills all, leaves the note in place:
# the next job in that folder finds half an output "up to date". Signal the whole group.
# go-task/task#1178 tells of the like on Windows.
set -euo pipefail

version=3.55.0
folder=$(mktemp -d)
trap 'rm -rf "$folder"' EXIT
cd "$folder"
python3 -m venv python
python/bin/pip install --quiet "go-task-bin==$version"
mkfifo begun
cat >build.sh <<'END'
echo first >output
if [ -n "$SLOW" ]; then echo >begun; exec sleep 100; fi
echo second >>output
END
cat >Taskfile.yml <<'END'
version: '3'
tasks:
  default: {sources: [build.sh], generates: [output], cmds: [sh build.sh]}
END
to_the_group() { kill -TERM -- "-$1"; }
to_the_process() {
  kill -INT "$1"
  timeout 60 sh -c 'until grep -q interrupt log; do sleep 0.1; done'
  kill -TERM "$1"
  timeout 60 sh -c 'until grep -q terminated log; do sleep 0.1; done'
  kill -KILL -- "-$1"
}
next_build() {
  rm -rf .task output
  SLOW=yes env --default-signal setsid python/bin/task >log 2>&1 &
  timeout 60 cat begun >/dev/null || { kill -KILL -- "-$!"; tail log >&2; exit 1; }
  "$1" $!
  wait $! || true
  SLOW='' python/bin/task >log 2>&1
  echo "status $?, $(grep -o 'up to date' log || echo built): $(xargs <output)"
}
group=$(next_build to_the_group)
process=$(next_build to_the_process)

echo "Task $version"
echo "expected of the next build, and seen after SIGTERM to the group: $group"
echo "seen after SIGINT and SIGTERM to Task, then SIGKILL: $process"
[ "$group" = "status 0, built: first second" ]
[ "$process" = "status 0, up to date: first" ]
