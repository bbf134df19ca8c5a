#!/usr/bin/env bash
# moon keeps results in caches that speak Bazel's Remote Execution API, and BuildGrid is one. One would
# expect a second checkout to get what the first has stored. It runs the task again: what moon stores
# under the digest of an action is no `Action` message, BuildGrid reads it as one when it has a result,
# and answers with an error. A cache that is to serve moon must take that digest as a mere key.
# BuildGrid needs Python 3.13.
set -euo pipefail

moon=2.5.5
buildgrid=0.9.1
folder=$(mktemp -d)
server=
trap '[ -z "$server" ] || { kill "$server" && wait "$server"; } || true; rm -rf "$folder"' EXIT
cd "$folder"
PYENV_VERSION=3.13 python3.13 -m venv python
python/bin/pip install --quiet --disable-pip-version-check --no-compile "buildgrid==$buildgrid"
npm install --silent --no-audit --no-fund --ignore-scripts --prefix . "@moonrepo/cli@$moon"
port=$(python/bin/python -c 'import socket; print(socket.create_server(("127.0.0.1", 0)).getsockname()[1])')
cat >server.yml <<END_OF_SETTINGS
server:
  - !channel {address: "127.0.0.1:$port", insecure-mode: true}
storages:
  - !lru-storage &blobs {size: 64M}
caches:
  - !lru-action-cache &results {storage: *blobs, max-cached-refs: 100, allow-updates: true}
instances:
  - name: example
    services:
      - !action-cache {cache: *results}
      - !cas {storage: *blobs}
      - !bytestream {storage: *blobs}
thread-pool-size: 30
END_OF_SETTINGS
python/bin/bgd server start server.yml >server.log 2>&1 &
server=$!
for _ in {1..120}; do
  (: <"/dev/tcp/127.0.0.1/$port") 2>/dev/null && break
  sleep 0.5
done

export HOME=$folder/home NO_COLOR=1 MOON_TOOLCHAIN_FORCE_GLOBALS=true
export MOON_REMOTE_HOST=grpc://127.0.0.1:$port MOON_REMOTE_CACHE_INSTANCE_NAME=example
mkdir -p home origin/.moon origin/example
printf '%s\n' 'projects: [example]' 'telemetry: false' >origin/.moon/workspace.yml
printf '%s\n' .moon/cache out >origin/.gitignore
echo text >origin/example/in
echo 'tasks: {build: {command: cp in out, inputs: [in], outputs: [out]}}' >origin/example/moon.yml
git -C origin init --quiet --initial-branch master
git -C origin add .
git -C origin -c user.name=nobody -c user.email=nobody@example.org commit --quiet --message "Begin"
build() {
  git clone --quiet origin "$1"
  (cd "$1" && ../node_modules/.bin/moon run example:build) >"$1.log" 2>&1
  cmp origin/example/in "$1/example/out"
}
unread() { grep -o -m 1 'Error parsing message.*\.Action\b.\?' server.log || true; }
build first
before=$(unread)
build second
after=$(unread)
hits=$(grep -c 'cached from remote' second.log || true)

echo "moon $moon, BuildGrid $buildgrid"
echo "expected: 1 hit in the second checkout"
echo "seen:     $hits hits, and in the server's log: ${after:-nothing}"
[ "$hits" = 0 ]
[ -z "$before" ]
[ -n "$after" ]
