#!/bin/sh
# deploy.sh NAME DIGEST: replaces the container NAME on this machine by one of that release; without a digest, by none.
# NAME-db and NAME-cache stay. They find each other at localhost, and have a free port of the machine.
set -eu
if ! docker inspect "$1-db" > /dev/null 2>&1; then
  docker run -d --name "$1-db" -p 127.0.0.1::8000 -e POSTGRES_DB=hub \
    -e POSTGRES_PASSWORD="$(od -An -N16 -tx1 /dev/urandom | tr -d ' \n')" postgres:15
  docker run -d --name "$1-cache" --network "container:$1-db" redis:7-alpine
fi
timeout 60 sh -c 'until docker exec "$0" pg_isready -h localhost; do sleep 1; done' "$1-db"
docker rm -f "$1" > /dev/null 2>&1 || true
[ -z "$2" ] || docker run -d --name "$1" --network "container:$1-db" -e REDIS_URL=redis://localhost \
  -e DATABASE_URL="postgresql://postgres:$(docker exec "$1-db" printenv POSTGRES_PASSWORD)@localhost/hub" "knowledge-hub:${2#sha256:}"
