#!/usr/bin/env bash
# Two workflows that GitHub runs: one has an expression as a step's `continue-on-error`, the other a script that begins
# with an empty line. One would expect Gitea to run them, or to tell their author why not. It makes no run and sets no
# status on the commit, so that nothing is red: only the server's own log has an error.
set -euo pipefail

version=1.25.5
folder=$(mktemp -d)
server=
trap '[ -z "$server" ] || { kill "$server"; wait "$server" || true; }; rm -rf "$folder"' EXIT
cd "$folder"
micromamba create --quiet --yes --prefix "$folder/tools" --channel conda-forge "gitea=$version" curl jq
export PATH=$folder/tools/bin:$PATH GITEA_WORK_DIR=$folder HOME=$folder
port=$((20000 + RANDOM % 10000))
url=http://127.0.0.1:$port
mkdir -p custom/conf
cat >custom/conf/app.ini <<END
I_AM_BEING_UNSAFE_RUNNING_AS_ROOT = true
[server]
HTTP_ADDR = 127.0.0.1
HTTP_PORT = $port
ROOT_URL = $url/
DISABLE_SSH = true
[database]
DB_TYPE = sqlite3
[security]
INSTALL_LOCK = true
END
gitea migrate >log
gitea admin user create --admin --username ada --password example-only --email ada@example.com --must-change-password=false >>log
gitea web >>log 2>&1 &
server=$!
await() { for _ in $(seq 150); do "$@" >/dev/null && return; sleep 0.2; done; return 1; }
api() { curl --silent --fail --user ada:example-only "$url/api/v1/$1" ${2:+--json "$2"}; }
commit() { api "repos/ada/$1/contents/.gitea/workflows/ci.yml" "$(jq --raw-input --slurp '{content: @base64}')" >/dev/null; }
await api version
runs() { api "repos/ada/$1/actions/runs" | jq .total_count; }
statuses() { api "repos/ada/$1/commits/main/statuses" | jq length; }
has_run() { [ "$(runs "$1")" = 1 ]; }
push() {
  api user/repos "{\"name\": \"$1\", \"auto_init\": true, \"default_branch\": \"main\"}" >/dev/null
  printf 'on: push\njobs:\n  test:\n    runs-on: here\n    steps:\n      - %b\n' "$2" | commit "$1"
}
push expression 'run: make\n        continue-on-error: ${{ true }}'
push empty-line 'run: |\n\n          make'
push plain 'run: |\n          make\n        continue-on-error: true'
await has_run plain
sleep 5
seen=$(for it in plain expression empty-line; do echo -n "$it $(runs $it)/$(statuses $it); "; done)

gitea --version
echo "expected: runs/statuses 1/1 of each"
echo "seen: $seen"
[ "$seen" = "plain 1/1; expression 0/0; empty-line 0/0; " ]
