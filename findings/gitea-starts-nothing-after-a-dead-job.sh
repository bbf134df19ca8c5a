#!/usr/bin/env bash
# A runner takes a job and falls silent, as when its machine is gone. Gitea gives the job up, and calls it and its run
# failed. One would expect a job that needs it, with `if: always()`, to be queued then, as it is when the runner itself
# reports a failure. It goes on waiting: what was to clean up after a job is left out just when that job's machine died.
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
[actions]
ZOMBIE_TASK_TIMEOUT = 2s
END
gitea migrate >log
gitea admin user create --admin --username ada --password example-only --email ada@example.com --must-change-password=false >>log
gitea web >>log 2>&1 &
server=$!
await() { for _ in $(seq 150); do "$@" >/dev/null && return; sleep 0.2; done; return 1; }
api() { curl --silent --fail --user ada:example-only "$url/api/v1/$1" ${2:+--json "$2"}; }
commit() { api "repos/ada/app/contents/$1" "$(jq --raw-input --slurp '{content: @base64}')" >/dev/null; }
await api version
token=$(api admin/actions/runners/registration-token '{}' | jq --raw-output .token)
service=$url/api/actions/runner.v1.RunnerService
runner=$(curl --silent --fail "$service/Register" --json "{\"name\": \"r\", \"token\": \"$token\", \"labels\": [\"here\"]}")
call() {
  curl --silent --fail "$service/$1" --json "$2" --header "x-runner-uuid: $(jq --raw-output .runner.uuid <<<"$runner")" \
    --header "x-runner-token: $(jq --raw-output .runner.token <<<"$runner")"
}
state() { api "repos/ada/app/actions/jobs/$1" | jq --raw-output '.conclusion // .status'; }
is() { [ "$(state "$1")" = "$2" ]; }
take() {
  commit ".gitea/workflows/$1.yml" <<END
on: {push: {paths: [.gitea/workflows/$1.yml]}}
jobs:
  test: {runs-on: here, steps: [run: make]}
  tidy: {runs-on: elsewhere, needs: test, if: always(), steps: [run: make clean]}
END
  await is "$2" queued
  call FetchTask '{}' | jq --raw-output .task.id
}
api user/repos '{"name": "app", "auto_init": true}' >/dev/null

task=$(take reported 1)
call UpdateTask "{\"state\": {\"id\": $task, \"result\": \"RESULT_FAILURE\"}}" >/dev/null
await is 2 queued || true
reported="$(state 1), $(state 2)"

take silent 3 >/dev/null
sleep 4
api admin/cron/stop_zombie_tasks '{}'
await is 3 failure
await is 4 queued || true
silent="$(state 3), $(state 4)"

gitea --version
echo "expected: failure, queued; both times"
echo "seen: reported: $reported; silent, half a minute later: $silent"
[ "$reported" = "failure, queued" ]
[ "$silent" = "failure, waiting" ]
