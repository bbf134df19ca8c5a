#!/usr/bin/env bash
# An engine that ends without warning ends its containers when it is back, and removes those of `--rm`.
# One would expect that what `docker ps -a` lists then can be removed. But on a busy machine Docker 20.10
# goes on listing a few of a hundred as `Dead`, although it has removed them: `inspect` and `rm -f`
# know no such container, and `prune` leaves it. Who removes a job's containers until the list is
# empty never ends: take "no such container" for gone. Wants root and Debian 12.
set -euo pipefail
[ -n "${INSIDE:-}" ] || {
  folder=$(mktemp -d)
  trap 'rm -rf "$folder"' EXIT
  script=$(realpath "$0")
  cd "$folder"
  apt-get -qq download 'docker.io=20.10.24*' 'containerd=1.6.20*' 'runc=1.1.5*' 'busybox-static=1:1.35.0*' 2>/dev/null
  for package in ./*.deb; do dpkg -x "$package" .; done
  # All that is started there ends with it.
  INSIDE=$folder unshare --net --mount --pid --fork --mount-proc bash "$script"
  exit
}

rounds=30
export PATH=$INSIDE/usr/sbin:$INSIDE/usr/bin:$PATH DOCKER_HOST=unix://$INSIDE/socket
mount -t tmpfs tmpfs /run

start() {
  rm -f pid exec/containerd/containerd.pid
  (setsid dockerd --bridge none --iptables=false --pidfile "$INSIDE/pid" --data-root "$INSIDE/data" \
    --exec-root "$INSIDE/exec" --host "$DOCKER_HOST" >>log 2>&1 &)
  timeout 120 sh -c 'until docker version >/dev/null 2>&1; do sleep 0.2; done'
}
start
dockerd --version
tar -c bin/busybox | docker import - box >/dev/null
for _ in $(seq $((2 * $(nproc)))); do (sh -c 'while :; do :; done' &); done

echo "expected: each container that is listed can be removed"
for round in $(seq "$rounds"); do
  seq 16 | xargs -P 4 -I {} docker run --detach --rm --network none box \
    /bin/busybox sh -c 'trap exit TERM; /bin/busybox sleep 999 & wait' >/dev/null
  kill -9 "$(cat pid)"
  sleep 1
  start
  [ -n "$(docker ps -aq)" ] || continue
  said=$(docker ps -aq | xargs -r docker rm -f 2>&1 || true)
  docker container prune --force >/dev/null
  sleep 20
  listed=$(docker ps -a --format '{{.Status}}' | sort -u)
  [ -n "$listed" ] || continue
  echo "seen:     after restart $round, 20 s behind rm -f and prune, it lists: $listed"
  echo "          rm -f said: $said"
  [ "$listed" = Dead ] && [[ $said = *"No such container"* ]]
  exit
done
echo "seen:     that, after each of $rounds restarts"
exit 1
