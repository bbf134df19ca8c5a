#!/usr/bin/env bash
# GitHub evaluates `fromJSON` in two programs of its own: the runner, and `@actions/expressions`, by which its editors
# check workflows. One would expect both to read JSON. The library does. The runner takes a list as Python prints it, reads
# a number with a leading zero as octal (a version's `010` is 8), and takes the first of several values without a word.
set -euo pipefail

version=2.324.0
folder=$(mktemp -d)
trap 'rm -rf "$folder"' EXIT
cd "$folder"
micromamba create --quiet --yes --prefix "$folder/tools" --channel conda-forge "actions-runner=$version"
runner=$folder/tools/lib/actions-runner
echo '{"agentName": "one", "workFolder": "_work"}' >"$runner/.runner"
npm install --silent --no-audit --no-fund --prefix . @actions/expressions@0.3.61 esbuild@0.25.12
cat >calls <<'EOF'
join(fromJSON('[''a'', ''b'',]'))
fromJSON('010')
join(fromJSON('[1] [2]'))
EOF
cat >library.mjs <<'EOF'
import { readFileSync } from "node:fs";
import { Evaluator, Lexer, Parser, data } from "@actions/expressions";
for (const call of readFileSync("calls", "utf8").trim().split("\n")) {
  const parsed = new Parser(new Lexer(call).lex().tokens, [], []).parse();
  try { console.log(new Evaluator(parsed, new data.Dictionary()).evaluate().coerceString()); } catch { console.log("error"); }
}
EOF
npx esbuild library.mjs --bundle --platform=node --log-level=error --outfile=library.cjs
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
value = lambda call: {"type": 2, "map": [{"key": "VALUE", "value": {"type": 3, "expr": call}}]}
steps = [run('echo "$VALUE" >>"$HERE/seen"', environment=value(call)) for call in open("calls").read().splitlines()]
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
library=$(node library.cjs | paste -sd ' ')
seen=$(paste -sd ' ' seen)

echo "actions-runner $("$runner/bin/Runner.Listener" --version), @actions/expressions 0.3.61"
cat calls
echo "expected, and of the library: $library"
echo "seen, of the runner:          $seen"
[ "$library" = "error error error" ]
[ "$seen" = "a,b 8 1" ]
