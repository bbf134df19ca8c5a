#!/bin/sh
# build.sh KIND SERVICE OUT: tests a service, and puts what runs it into a folder, with a program `start`.
set -eu
mkdir -p "$3"
out=$(cd "$3" && pwd)
cd "$1"
case $1 in
  go) go test . && go build -ldflags "-s -X main.name=$2" -o "$out/start" . ;;
  python) python3 -m unittest && cp server.py "$out" && printf '#!/bin/sh\nexec python3 server.py %s\n' "$2" > "$out/start" ;;
  frontend) node --test && cp server.js "$out" && printf '#!/bin/sh\nexec node server.js\n' > "$out/start" ;;
esac
