#!/usr/bin/env bash
# One would expect object_store's `read_timeout`, which "resets after a successful read" and is meant for
# "detecting stalled connections", to spare a transfer that makes steady progress. It spares a download.
# But reqwest starts its clock with the request and first resets it at the head of the answer, so for an
# upload it limits the whole. Leave it unset and raise `timeout`. obstore wraps object_store 0.14.2 here.
set -euo pipefail

version=0.12.1
folder=$(mktemp -d)
trap 'rm -rf "$folder"' EXIT
cd "$folder"
python3 -m pip install --quiet --root-user-action ignore --target tool "obstore==$version"
PYTHONPATH=tool NO_PROXY=127.0.0.1 python3 - <<'END'
import http.server, socket, sys, threading, time
import obstore

PIECE, PIECES, PAUSE = 1 << 18, 200, 0.02  # 50 MiB in 4 s: far more than the sockets hold

class Steady(http.server.BaseHTTPRequestHandler):
    def log_message(self, *_):
        pass

    def answer(self, length):
        self.send_response(200)
        self.send_header("ETag", '"1"')
        self.send_header("Last-Modified", self.date_time_string(0))
        self.send_header("Content-Length", length)
        self.end_headers()

    def do_PUT(self):
        for _ in range(PIECES):
            if len(self.rfile.read(PIECE)) < PIECE:
                return
            time.sleep(PAUSE)
        self.answer(0)

    def do_GET(self):
        self.answer(PIECE * PIECES)
        for _ in range(PIECES):
            self.wfile.write(bytes(PIECE))
            time.sleep(PAUSE)

server = http.server.ThreadingHTTPServer(("127.0.0.1", 0), Steady)
server.socket.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, PIECE)
threading.Thread(target=server.serve_forever, daemon=True).start()

def outcome(action, **options):
    store = obstore.store.S3Store(
        "bucket", endpoint=f"http://127.0.0.1:{server.server_port}", skip_signature=True,
        client_options={"allow_http": True, "timeout": "10m", **options}, retry_config={"max_retries": 0})
    try:
        action(store)
    except obstore.exceptions.GenericError as error:
        if "TimedOut" not in str(error):
            raise
        return "times out"
    return "succeeds"

put = lambda store: store.put("file", bytes(PIECE * PIECES), use_multipart=False)
get = lambda store: store.get("file").bytes()
seen = outcome(get, read_timeout="1s"), outcome(put, read_timeout="1s"), outcome(put)
print("obstore", obstore.__version__)
print("expected: with a read_timeout of 1 s, steady transfers of 4 s succeed both ways")
print("seen:     download %s; upload %s; upload without read_timeout %s" % seen)
sys.exit(seen != ("succeeds", "times out", "succeeds"))
END
