#!/usr/bin/env bash
# BuildStream finds artifacts through the Remote Asset API. Before it uses a server, it sends it a
# FetchBlob that names nothing, and a PushBlob of that kind if it may push. One would expect NOT_FOUND
# to do as an answer, since it shows that the service is there. BuildStream then warns, builds without
# the server and passes. A server should refuse both requests with INVALID_ARGUMENT; of all errors,
# that is the one that BuildStream waits for. It also goes on if they are answered with OK.
set -euo pipefail

version=2.8.1
folder=$(mktemp -d)
trap 'rm -rf "$folder"' EXIT
cd "$folder"
python3 -m venv python
python/bin/pip install --quiet --disable-pip-version-check --no-compile "BuildStream==$version"
mkdir project
printf '%s\n' 'name: example' 'min-version: 2.0' >project/project.conf
echo text >project/file
echo '{kind: import, sources: [{kind: local, path: file}]}' >project/example.bst
cat >try.py <<'END_OF_PROGRAM'
import concurrent.futures, json, os, subprocess, sys, tempfile
import grpc
from buildstream._protos.build.bazel.remote.asset.v1 import remote_asset_pb2 as asset
from buildstream._protos.build.bazel.remote.execution.v2 import remote_execution_pb2 as execution

answers = dict(zip(["FetchBlob", "PushBlob"], sys.argv[1:]))
empty, named = set(), set()

class Remote(grpc.GenericRpcHandler):
    def service(self, call):
        method = call.method.split("/")[-1]

        def answer(request, context):
            if method == "GetCapabilities":
                abilities = {"digest_functions": ["SHA256"]}
                return execution.ServerCapabilities(cache_capabilities=abilities).SerializeToString()
            if method in answers:
                if getattr(asset, method + "Request").FromString(request).uris:
                    named.add(method)
                    code = "NOT_FOUND" if method == "FetchBlob" else "OK"
                else:
                    empty.add(method)
                    code = answers[method]
                if code != "OK":
                    context.abort(grpc.StatusCode[code], "no such asset")
            return b""  # to FindMissingBlobs this says that nothing needs to be sent

        return grpc.unary_unary_rpc_method_handler(answer)

server = grpc.server(concurrent.futures.ThreadPoolExecutor(4), handlers=[Remote()])
port = server.add_insecure_port("127.0.0.1:0")
server.start()
remote = {"url": f"http://127.0.0.1:{port}", "push": True}
with open("settings", "w") as file:
    json.dump({"cachedir": tempfile.mkdtemp(dir=os.getcwd()), "artifacts": {"servers": [remote]}}, file)
command = "python/bin/bst --config settings --directory project --no-interactive build example.bst"
run = subprocess.run(command.split(), capture_output=True, text=True, timeout=60)
server.stop(None)
if run.returncode:
    sys.exit(run.stderr)
use = "used" if named == set(answers) else "used in part" if named else "dropped"
warning = " with a warning" if "Failed to initialize remote" in run.stderr else ""
print(f"{use}{warning}, after an empty {' and '.join(sorted(empty))}")
END_OF_PROGRAM
export HOME=$folder
fetch=$(python/bin/python try.py NOT_FOUND INVALID_ARGUMENT)
push=$(python/bin/python try.py INVALID_ARGUMENT NOT_FOUND)
invalid=$(python/bin/python try.py INVALID_ARGUMENT INVALID_ARGUMENT)
fine=$(python/bin/python try.py OK OK)

echo "BuildStream $version"
echo "expected: the server is used each time"
echo "seen:     NOT_FOUND to the fetch: $fetch"
echo "          NOT_FOUND to the push: $push"
echo "          INVALID_ARGUMENT to both: $invalid"
echo "          OK to both: $fine"
[ "$fetch" = "dropped with a warning, after an empty FetchBlob" ]
[ "$push" = "dropped with a warning, after an empty FetchBlob and PushBlob" ]
[ "$invalid" = "used, after an empty FetchBlob and PushBlob" ]
[ "$fine" = "$invalid" ]
