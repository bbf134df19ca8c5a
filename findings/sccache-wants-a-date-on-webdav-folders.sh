#!/usr/bin/env bash
# Before sccache stores anything by WebDAV, it asks with PROPFIND whether the folder is there. One
# would expect an answer that calls it a collection to be enough. Unless that also has the property
# `getlastmodified`, sccache never sends a PUT: the compiler's run passes without a word, and the
# cache stays empty. A server should give each folder a date; any will do.
set -euo pipefail

version=0.16.0
folder=$(mktemp -d)
export SCCACHE_SERVER_UDS=$folder/socket SCCACHE_CONF=$folder/none
trap '"$folder/packages/bin/sccache" --stop-server >/dev/null 2>&1 || true; rm -rf "$folder"' EXIT
cd "$folder"
python3 -m pip install --quiet --root-user-action ignore --target packages "sccache==$version"
echo 'int main(void) { return 0; }' >main.c
cat >try.py <<'END_OF_PROGRAM'
import http.server, json, os, subprocess, sys, threading, time

files = {}

class Store(http.server.BaseHTTPRequestHandler):
    def answer(self):
        sent = self.rfile.read(int(self.headers.get("Content-Length", 0)))
        status, body = 201, b""
        if self.command == "PUT":
            files[self.path] = sent
        elif self.command == "GET":
            status, body = (200, files[self.path]) if self.path in files else (404, b"")
        elif self.command == "PROPFIND":
            status, body = 207, f"""<?xml version="1.0"?>
              <multistatus xmlns="DAV:"><response><href>{self.path}</href><propstat>
                <prop><resourcetype><collection/></resourcetype>{sys.argv[1]}</prop>
                <status>HTTP/1.1 200 OK</status>
              </propstat></response></multistatus>""".encode()
        self.send_response(status)
        self.send_header("Content-Length", len(body))
        self.end_headers()
        self.wfile.write(body)

    do_GET = do_PUT = do_PROPFIND = do_MKCOL = answer

    def log_message(self, *_):
        pass

def sccache(*arguments):
    return subprocess.check_output(["packages/bin/sccache", *arguments], stderr=subprocess.STDOUT, text=True)

def counts():
    return json.loads(sccache("--show-stats", "--stats-format", "json"))["stats"]

server = http.server.ThreadingHTTPServer(("127.0.0.1", 0), Store)
threading.Thread(target=server.serve_forever, daemon=True).start()
os.environ["SCCACHE_WEBDAV_ENDPOINT"] = f"http://127.0.0.1:{server.server_port}/cache"
said = sccache("gcc", "-c", "main.c", "-o", "main.o")
for _ in range(50):  # it writes after the compiler has ended
    if (now := counts())["cache_writes"] + now["cache_write_errors"]:
        break
    time.sleep(0.1)
said += sccache("gcc", "-c", "main.c", "-o", "main.o")
hits = sum(counts()["cache_hits"]["counts"].values())
sccache("--stop-server")
print(f"{'written' if files else 'nothing written'}, hits: {hits}, {said.strip() or 'no message'}")
END_OF_PROGRAM
undated=$(python3 try.py '')
dated=$(python3 try.py '<getlastmodified>Thu, 01 Jan 1970 00:00:00 GMT</getlastmodified>')

echo "sccache $version"
echo "expected: written, hits: 1, whether folders have a date or not"
echo "seen:     without a date: $undated"
echo "          with a date: $dated"
[ "$undated" = "nothing written, hits: 0, no message" ]
[ "$dated" = "written, hits: 1, no message" ]
