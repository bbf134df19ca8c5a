#!/usr/bin/env bash
# A runner learns that its job was cancelled from the answer to its next `UpdateTask`. One would expect that to hold for
# an ephemeral runner too. Gitea deletes such a runner with the cancellation, so it gets "unregistered runner" instead,
# with status 500 and the code `unknown`, like a passing fault of the server.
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
answer_after_cancel() {
    await queued
    register "$1"
    task=$(call FetchTask '{}' | jq --raw-output .task.id)
    commit "file-$1" <<<'A newer push cancels the run of the one before.'
    await queued
    call UpdateTask "{\"state\": {\"id\": $task}}" | jq --raw-output '.state.result // "\(.code): \(.message)"'
}
lasting=$(answer_after_cancel false)
ephemeral=$(answer_after_cancel true)

gitea --version
echo "expected, and seen by a lasting runner: $lasting"
echo "seen by an ephemeral runner: $ephemeral"
[ "$lasting" = RESULT_CANCELLED ]
[ "$ephemeral" = "unknown: rpc error: code = Unauthenticated desc = unregistered runner" ]
