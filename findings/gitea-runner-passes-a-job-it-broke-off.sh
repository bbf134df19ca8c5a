#!/usr/bin/env bash
# Gitea's runner gets SIGTERM in the middle of a step, as when its machine shuts down. It kills the step, and leaves out
# the next, which would fail. One would expect the job to end as failed or cancelled. Gitea is told that it succeeded.
# Needs Go.
set -euo pipefail

version=1.25.5
folder=$(mktemp -d)
server=
trap '[ -z "$server" ] || { kill "$server"; wait "$server" || true; }; rm -rf "$folder"' EXIT
cd "$folder"
micromamba create --quiet --yes --prefix "$folder/tools" --channel conda-forge "gitea=$version" curl jq
runner_version=v1.0.9-0.20260731160927-34bfa1915022
GOBIN=$folder/tools/bin go install "gitea.com/gitea/runner@$runner_version"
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
commit .gitea/workflows/ci.yml <<END
on: push
jobs:
  test:
    runs-on: here
    steps:
      - run: touch "$folder/began"; sleep 60
      - run: exit 1
END
await queued
printf 'cache: {enabled: false}\nhost: {workdir_parent: "%s/work"}\n' "$folder" >config.yml
runner --config config.yml register --no-interactive --instance "$url" --token "$token" --name r --labels here:host >>log 2>&1
runner --config config.yml daemon --once >>log 2>&1 &
runner=$!
await test -e began || true
kill -TERM "$runner"
wait "$runner"
seen=$(api repos/ada/app/actions/jobs/1 | jq --raw-output .conclusion)

gitea --version
echo "runner $runner_version"
echo "expected: failure or cancelled"
echo "seen: $seen"
[ -e began ]
[ "$seen" = success ]
