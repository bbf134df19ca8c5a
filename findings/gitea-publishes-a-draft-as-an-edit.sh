#!/usr/bin/env bash
# A draft of a release is published. One would expect the hook `published`, on which workflows upload and deploy.
# Gitea sends it only where publishing makes the tag. Where the tag was pushed before, as release tools do, all that
# it ever sends is `updated`, the same as for a typing error mended in an old release.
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
api POST repos/ada/app/hooks '{"type": "gitea", "active": true, "events": ["release"],
    "config": {"content_type": "json", "url": "http://127.0.0.1:'$((port + 1))'/"}}' >/dev/null
api POST repos/ada/app/tags '{"tag_name": "pushed", "target": "main"}' >/dev/null
for tag in pushed new; do
    id=$(api POST repos/ada/app/releases '{"tag_name": "'$tag'", "name": "It", "draft": true, "target_commitish": "main"}' | jq .id)
    api PATCH "repos/ada/app/releases/$id" '{"draft": false}' >/dev/null
done
await grep --quiet '"tag_name": "new"' hooks
sleep 5
seen=$(jq --raw-output '.release.tag_name + ":" + .action' hooks | sort | xargs)

gitea --version
echo "expected: new:published pushed:published"
echo "seen: $seen"
[ "$seen" = "new:published pushed:updated" ]
