#!/bin/sh
# smoke-test.sh NAME: stores and finds an article in the service that deploy.sh started. The requests come from the
# service's container, because its port is published on the machine's loopback interface and a job has its own.
set -eu
name=$1
echo "$name is at http://$(docker port "$name-db" 8000)"

# request METHOD PATH [BODY]
request() {
  docker exec "$name" python -c '
import sys, urllib.request
method, path, *body = sys.argv[1:]
request = urllib.request.Request("http://localhost:8000" + path, body[0].encode() if body else None, method=method)
print(urllib.request.urlopen(request, timeout=10).read().decode())' "$@"
}

for _ in $(seq 30); do
  if request GET /health >/dev/null 2>&1; then break; fi
  sleep 1
done
request GET /health
request PUT /articles/Smoke%20test 'It answers.'
request GET '/search?q=answer' | grep 'Smoke test'
