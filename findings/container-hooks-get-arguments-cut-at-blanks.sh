#!/usr/bin/env bash
# With ACTIONS_RUNNER_CONTAINER_HOOKS, GitHub's runner leaves containers to a script, and tells it a
# step's arguments as a JSON list, `entryPointArgs`. One would expect one entry for each argument. It is
# the command line cut at every blank, with the quotes still in, and two blanks in a row have become one.
# A hook has to join the list and split it anew, and even then cannot get the second blank back.
set -euo pipefail

version=2.324.0
folder=$(mktemp -d)
trap 'rm -rf "$folder"' EXIT
cd "$folder"
micromamba create --quiet --yes --prefix "$folder/tools" --channel conda-forge "actions-runner=$version"
runner=$folder/tools/lib/actions-runner
echo '{"agentName": "one", "workFolder": "_work"}' >"$runner/.runner"
echo "cat >'$folder/asked.json'" >hook.sh
cat >job.py <<'EOF'
# Hands the runner's worker one job, through a pipe as its listener does, and nods to all it reports.
import http.server, json, os, struct, subprocess, sys, threading, uuid

class Nod(http.server.BaseHTTPRequestHandler):
    def do_POST(self):
        self.rfile.read(int(self.headers.get("content-length", 0)))
        self.wfile.write(b"HTTP/1.0 200 OK\r\ncontent-type: application/json\r\n\r\n{}")

server = http.server.HTTPServer(("127.0.0.1", 0), Nod)
threading.Thread(target=server.serve_forever, daemon=True).start()
some = str(uuid.uuid4())
job = json.dumps({
    "messageType": "RunnerJobRequest", "jobId": some, "jobName": "job", "jobDisplayName": "job",
    "plan": {"planId": some, "version": 12}, "timeline": {"id": some},
    "resources": {"endpoints": [{
        "name": "SystemVssConnection", "url": f"http://127.0.0.1:{server.server_port}/",
        "authorization": {"scheme": "OAuth", "parameters": {"AccessToken": "nothing"}}}]},
    "variables": {"DistributedTask.AllowRunnerContainerHooks": {"value": "true"}},
    "contextData": {"github": {"t": 2, "d": [{"k": "repository", "v": "org/repo"}]}},
    "steps": [{
        "type": "action", "id": str(uuid.uuid4()), "name": "step", "condition": "success()",
        "reference": {"type": "containerRegistry", "image": "alpine"},
        "inputs": {"type": 2, "map": [{"key": "args", "value": 'sh -c "echo a  b"'}]}}],
}).encode("utf-16-le")
(its_in, ours), (_, its_out) = os.pipe(), os.pipe()
os.write(ours, struct.pack("<ii", 1, len(job)) + job)
subprocess.run([sys.argv[1], "spawnclient", str(its_in), str(its_out)], pass_fds=[its_in, its_out], timeout=120)
print(json.dumps(json.load(open("asked.json"))["args"]["entryPointArgs"]))
EOF
seen=$(ACTIONS_RUNNER_CONTAINER_HOOKS=$folder/hook.sh no_proxy=127.0.0.1 python3 job.py "$runner/bin/Runner.Worker")

echo "actions-runner $("$runner/bin/Runner.Listener" --version)"
echo 'args:     sh -c "echo a  b"'
echo 'expected: ["sh", "-c", "echo a  b"]'
echo "seen:     $seen"
[ "$seen" = '["sh", "-c", "\"echo", "a", "b\""]' ]
