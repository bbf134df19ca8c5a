#!/usr/bin/env bash
# An SBOM belongs to the image of one platform, so it is attached there and not to the index above. One would expect
# `oras cp --recursive` to copy such an index with all that hangs on it. It copies the image and its SBOM, leaves out
# the index, and then fails because it cannot tag that: "not found", with the digest of something that the source has.
# It works once anything is attached to the index itself, or after a first copy without `--recursive`. Release 1.3.6
# copies it at once.
set -euo pipefail

version=1.2.3
crane=0.21.6
folder=$(mktemp -d)
trap 'kill ${server:-} 2>/dev/null || true; rm -rf "$folder"' EXIT
cd "$folder"
micromamba create --quiet --yes --prefix "$folder/tools" --channel conda-forge "oras=$version" "crane=$crane" >log 2>&1 ||
  { tail log; exit 1; }
PATH=$folder/tools/bin:$PATH
export DOCKER_CONFIG=$folder
crane registry serve --address 127.0.0.1:0 >served 2>&1 &
server=$!
for _ in {1..100}; do
  port=$(sed -n 's/.*serving on port \([0-9]*\).*/\1/p' served)
  [ -z "$port" ] || break
  sleep 0.1
done
registry=localhost:$port
echo '{}' >sbom.json
tar -cf layer.tar sbom.json
image=$(crane append --oci-empty-base --new_layer layer.tar --new_tag "$registry/built:platform" 2>log)
index=$(crane index append --manifest "$image" --tag "$registry/built:1" 2>log)
attach() { oras attach --artifact-type application/spdx+json "$1" sbom.json >log; }
copy() {
  local code=0
  oras cp --recursive "$registry/built:1" "$registry/$1:1" >log 2>"$1.error" || code=$?
  crane manifest "$registry/$1@${index#*@}" >log 2>&1 && echo "status $code, index there" || echo "status $code, no index"
}

bare=$(copy bare)
attach "$image"
below=$(copy below)
oras cp "$registry/built:1" "$registry/twice:1" >log
twice=$(copy twice)
attach "$index"
both=$(copy both)

echo "oras $version, the registry of crane $crane"
echo "expected: status 0 and the index there, wherever something is attached"
echo "seen:     nothing attached: $bare; to the platform and the index: $both"
echo "          to the platform only: $below ($(tail -1 below.error)); after a plain copy: $twice"
for other in "$bare" "$both" "$twice"; do [ "$other" = "status 0, index there" ]; done
[ "$below" = "status 1, no index" ]
grep --quiet "${index#*@}: not found" below.error
