#!/usr/bin/env bash
# An empty value of `http.extraHeader` takes back the ones before it (git-config(1)): that is how a CI job replaces a
# header of a repository's settings. git-lfs reads the same setting, so one would expect it to send what git sends. It
# sends the old one too.
set -euo pipefail

version=3.7.1
folder=$(mktemp -d)
trap 'rm -rf "$folder"' EXIT
micromamba create --quiet --yes --prefix "$folder/tools" --channel conda-forge "git-lfs=$version" git=2.51.0
export PATH=$folder/tools/bin:$PATH GIT_CONFIG_GLOBAL=/dev/null GIT_CONFIG_NOSYSTEM=1 no_proxy=127.0.0.1
git init --quiet "$folder/repository"
cd "$folder/repository"
for value in 'X-Colour: old' '' 'X-Colour: new'; do git config --add http.extraHeader "$value"; done
seen=$(python3 - <<'END'
import http.server, subprocess, threading

heard = []

class Empty(http.server.BaseHTTPRequestHandler):
    def do_GET(self):
        heard.append(" and ".join(self.headers.get_all("X-Colour")))
        self.send_response_only(404)
        self.end_headers()

server = http.server.HTTPServer(("127.0.0.1", 0), Empty)
threading.Thread(target=server.serve_forever, daemon=True).start()
for words in f"remote add origin http://127.0.0.1:{server.server_port}/r", "ls-remote", "lfs locks":
    subprocess.run(["git", *words.split()], capture_output=True, timeout=30)
print("git sends %s, git-lfs %s" % tuple(heard))
END
)

echo "$(git --version), $(git lfs version)"
echo "expected: git sends new, git-lfs new"
echo "seen:     $seen"
[ "$seen" = "git sends new, git-lfs old and new" ]
