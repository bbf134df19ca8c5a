#!/usr/bin/env bash
# In an expression a string is true unless it is empty. So one would expect `if: ${{ '1 == 2' }}` to run its step, and
# `if: ${{ '' }}` not to. In a composite action it is the other way round: a string that stands alone is unwrapped, and its
# text is then the condition. In parentheses it is a string again.
set -euo pipefail

version=2.324.0
folder=$(mktemp -d)
trap 'rm -rf "$folder"' EXIT
cd "$folder"
micromamba create --quiet --yes --prefix "$folder/tools" --channel conda-forge "actions-runner=$version"
runner=$folder/tools/lib/actions-runner
echo '{"agentName": "one", "workFolder": "_work"}' >"$runner/.runner"
mkdir action
cat >action/action.yml <<'EOF'
runs:
  using: composite
  steps:
    - {if: "${{ '1 == 2' }}", shell: sh, run: 'echo alone >>"$HERE/seen"'}
    - {if: "${{ '' }}", shell: sh, run: 'echo empty >>"$HERE/seen"'}
    - {if: "${{ ('1 == 2') }}", shell: sh, run: 'echo parenthesised >>"$HERE/seen"'}
EOF
: >seen
cat >job.py <<'EOF'
# Hands the runner's worker one job, through a pipe as its listener does, and nods to all it reports.
import http.server, json, os, struct, subprocess, sys, threading, uuid

class Nod(http.server.BaseHTTPRequestHandler):
    def do_POST(self):
        self.rfile.read(int(self.headers.get("content-length", 0)))
        self.wfile.write(b"HTTP/1.0 200 OK\r\ncontent-type: application/json\r\n\r\n{}")

def step(reference, **more):
    return {"type": "action", "id": str(uuid.uuid4()), "name": "step", "condition": "success()", "reference": reference, **more}

def run(script, **more):
    return step({"type": "script"}, inputs={"type": 2, "map": [{"key": "script", "value": script}]}, **more)

server = http.server.HTTPServer(("127.0.0.1", 0), Nod)
threading.Thread(target=server.serve_forever, daemon=True).start()
some = str(uuid.uuid4())
steps = [run('cp -r "$HERE/action" .'), step({"type": "repository", "repositoryType": "self", "path": "./action"})]
job = json.dumps({
    "messageType": "RunnerJobRequest", "jobId": some, "jobName": "job", "jobDisplayName": "job",
    "plan": {"planId": some, "version": 12}, "timeline": {"id": some},
    "resources": {"endpoints": [{
        "name": "SystemVssConnection", "url": f"http://127.0.0.1:{server.server_port}/",
        "authorization": {"scheme": "OAuth", "parameters": {"AccessToken": "nothing"}}}]},
    "variables": {"system.github.job": {"value": "job"}},
    "contextData": {"github": {"t": 2, "d": [{"k": "repository", "v": "org/repo"}]}},
    "steps": steps,
}).encode("utf-16-le")
(its_in, ours), (_, its_out) = os.pipe(), os.pipe()
os.write(ours, struct.pack("<ii", 1, len(job)) + job)
subprocess.run([sys.argv[1], "spawnclient", str(its_in), str(its_out)], pass_fds=[its_in, its_out], timeout=120)
EOF
HERE=$folder no_proxy=127.0.0.1 python3 job.py "$runner/bin/Runner.Worker"

echo "actions-runner $("$runner/bin/Runner.Listener" --version)"
echo "expected to run: alone parenthesised"
echo "seen:            $(xargs <seen)"
[ "$(xargs <seen)" = "empty parenthesised" ]
