#!/usr/bin/env bash
# By its help `crane mutate` works on all platforms unless it is told one, and without `--tag` pushes
# by digest. One would expect a new label to reach both images of an index, and the tag to stay as it
# is. It takes the image for linux/amd64 alone, and moves the tag to that, without a warning: the tag
# has nothing for arm64 any more. Mutate each platform by its digest, and make the index anew.
set -euo pipefail

version=0.21.6
folder=$(mktemp -d)
trap 'kill ${server:-} 2>/dev/null || true; rm -rf "$folder"' EXIT
cd "$folder"
micromamba create --quiet --yes --prefix "$folder/tools" --channel conda-forge "crane=$version"
PATH=$folder/tools/bin:$PATH
export DOCKER_CONFIG=$folder
crane registry serve --address 127.0.0.1:0 >served 2>&1 &
server=$!
for _ in {1..100}; do
  port=$(sed -n 's/.*serving on port \([0-9]*\).*/\1/p' served)
  [ -z "$port" ] || break
  sleep 0.1
done
shop=127.0.0.1:$port/shop
echo text >file
tar -cf layer.tar file
base=$(crane append --oci-empty-base --new_layer layer.tar --new_tag "$shop:base" 2>log)
arm=$(crane mutate --set-platform linux/arm64 "$base" 2>log)
amd=$(crane mutate --set-platform linux/amd64 "$base" 2>log)
crane index append --manifest "$arm" --manifest "$amd" --tag "$shop:1" >log 2>&1
given() {
  for processor in amd64 arm64; do
    crane config --platform "linux/$processor" "$shop:1" | grep -o '"architecture":"[^"]*' | cut -d'"' -f4
  done | xargs
}
before=$(given)
crane mutate --label stage=tested "$shop:1" >log 2>&1
after=$(given)
help=$(crane mutate --help)

echo "crane $version"
echo "expected: who asks the tag for amd64 and arm64 still gets: $before"
echo "seen:     $after"
[ "$before" = "amd64 arm64" ]
[ "$after" = "amd64 amd64" ]
[ "$(grep -ciE 'warn|platform|index' log)" = 0 ]
[[ "$help" == *"If not provided, push by digest"*"(default all)"* ]]
