#!/usr/bin/env bash
# One would expect a task runner that is told to stop in the middle of a build to end with a failure.
# turbo stops the build, leaves out the tests that need it, and ends with 0, after SIGINT as
# after SIGTERM: the script that called them goes on to publish. Whoever sends the signal has to
# remember that, for the status does not tell. vercel/turborepo#12620 wanted it for development servers.
set -euo pipefail

version=2.11.19
folder=$(mktemp -d)
trap 'rm -rf "$folder"' EXIT
cd "$folder"
npm install --silent --no-audit --no-fund --prefix . "turbo@$version"
export TURBO_TELEMETRY_DISABLED=1
mkfifo begun
mkdir project
cd project
printf 'echo >../begun\nexec sleep 100\n' >build.sh
cat >package.json <<'END'
{
  "name": "example",
  "packageManager": "npm@10.8.2",
  "scripts": {"build": "exec sh build.sh", "test": "touch ../tested; false"}
}
END
echo '{"tasks": {"build": {}, "test": {"dependsOn": ["build"]}}}' >turbo.json
stopped() {
  local signal code
  for signal in INT TERM; do
    env --default-signal "$@" >../log 2>&1 &
    timeout 60 cat ../begun >/dev/null || { kill $!; tail ../log >&2; exit 1; }
    kill "-$signal" $!
    code=0
    wait $! || code=$?
    echo "$code"
  done | paste --serial --delimiters ' '
}
# The program itself, without the launcher that npm puts before it.
statuses=$(stopped ../node_modules/@turbo/linux-*/bin/turbo run test)

echo "turbo $version"
echo "expected: no 0 after SIGINT or SIGTERM"
echo "seen:     $statuses"
[ ! -e ../tested ]
[ "$statuses" = "0 0" ]
