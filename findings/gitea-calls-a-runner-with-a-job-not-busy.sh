#!/usr/bin/env bash
# Gitea's list of runners has GitHub's field `busy`. One would expect it to be true while a runner has a job, so that
# an autoscaler can tell which ones to remove. It only says that the runner reported lately: right after taking a job,
# the runner is not busy.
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
commit() { api "repos/ada/app/contents/$1" "$(jq --raw-input --slurp '{content: @base64}')" >/dev/null; }
queued() { api 'admin/actions/jobs?status=queued' | jq --exit-status '.total_count > 0'; }
await api version
api user/repos '{"name": "app", "auto_init": true}' >/dev/null
token=$(api admin/actions/runners/registration-token '{}' | jq --raw-output .token)
call() {
    curl --silent --header "x-runner-uuid: ${uuid:-}" --header "x-runner-token: ${secret:-}" --json "$2" \
        "$url/api/actions/runner.v1.RunnerService/$1"
}
register() {
    read -r uuid secret < <(call Register "{\"name\": \"r\", \"token\": \"$token\", \"labels\": [\"here\"], \"ephemeral\": $1}" |
        jq --raw-output '.runner | "\(.uuid) \(.token)"')
}
commit .gitea/workflows/ci.yml <<<'{on: push, jobs: {test: {runs-on: here, steps: [{run: sleep 60}]}}}'
await queued
register true
state() { echo "$(api repos/ada/app/actions/jobs/1 | jq --raw-output .status) $(api admin/actions/runners/1 | jq .busy)"; }
task=$(call FetchTask '{}' | jq --raw-output .task.id)
taken=$(state)
call UpdateTask "{\"state\": {\"id\": $task}}" >/dev/null
reported=$(state)
sleep 12
later=$(state)

gitea --version
echo "expected of the job's status and the runner's busy, each time: in_progress true"
echo "seen after taking the job: $taken; after a report: $reported; 12 seconds later: $later"
[ "$taken, $reported, $later" = "in_progress false, in_progress true, in_progress false" ]
