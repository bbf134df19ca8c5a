#!/usr/bin/env bash
# Two pull requests are stacked; the lower one is merged, and its branch deleted. Gitea then gives the upper one the base
# `main`. One would expect the hook `edited`, which it sends when a person does the same. None comes, so the checks of
# the upper one stay those of its old base.
set -euo pipefail

version=1.25.5
folder=$(mktemp -d)
server=
trap '[ -z "$server" ] || { kill $server; wait || true; }; rm -rf "$folder"' EXIT
cd "$folder"
micromamba create --quiet --yes --prefix "$folder/tools" --channel conda-forge "gitea=$version" curl jq git python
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
[webhook]
ALLOWED_HOST_LIST = loopback
END
gitea migrate >log
gitea admin user create --admin --username ada --password example-only --email ada@example.com --must-change-password=false >>log
gitea web >>log 2>&1 &
server=$!
await() { for _ in $(seq 150); do "$@" >/dev/null && return; sleep 0.2; done; return 1; }
api() { curl --silent --fail --user ada:example-only --request "$1" "$url/api/v1/$2" ${3:+--json "$3"}; }
await api GET version
api POST user/repos '{"name": "app", "auto_init": true}' >/dev/null
# Each hook becomes a line of `hooks`.
python - $((port + 1)) >hooks <<'END' &
import http.server, json, sys
class Hook(http.server.BaseHTTPRequestHandler):
    def do_POST(self):
        print(json.dumps(json.loads(self.rfile.read(int(self.headers["content-length"])))), flush=True)
        self.send_response(204)
        self.end_headers()
    def log_message(*_): pass
http.server.HTTPServer(("127.0.0.1", int(sys.argv[1])), Hook).serve_forever()
END
server+=" $!"
api POST repos/ada/app/hooks '{"type": "gitea", "active": true, "events": ["pull_request"],
    "config": {"content_type": "json", "url": "http://127.0.0.1:'$((port + 1))'/"}}' >/dev/null
for pair in lower:main upper:lower by-hand:lower; do
    head=${pair%:*} base=${pair#*:}
    api POST "repos/ada/app/contents/$head" '{"content": "", "branch": "'"$base"'", "new_branch": "'"$head"'"}' >/dev/null
    await api POST repos/ada/app/pulls '{"title": "It", "head": "'"$head"'", "base": "'"$base"'"}'
done
api PATCH repos/ada/app/pulls/3 '{"base": "main"}' >/dev/null
await api POST repos/ada/app/pulls/1/merge '{"Do": "squash", "delete_branch_after_merge": true}'
is_moved() { [ "$(api GET repos/ada/app/pulls/2 | jq --raw-output .base.ref)" = main ]; }
await is_moved
await grep --quiet '"action": "closed"' hooks
sleep 5
seen=$(jq --raw-output 'select(.action != "opened" and .number > 1) | .pull_request.head.ref + ":" + .action' hooks | sort | xargs)

gitea --version
echo "expected: by-hand:edited upper:edited"
echo "seen: $seen"
[ "$seen" = by-hand:edited ]
