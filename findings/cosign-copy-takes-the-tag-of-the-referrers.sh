#!/usr/bin/env bash
# A registry without the referrers API lists what is attached to an image under the tag `sha256-HEX`.
# One would expect an image that `cosign copy` brought there to be signed like any other. But that
# command also gives the image itself this very tag, so cosign can attest nothing about it there;
# and with `--force` the image takes the place of a list that was there, whose attestations are then
# not found. Copy with `crane copy` or `oras cp -r`.
set -euo pipefail

version=3.0.4
crane=0.21.6
folder=$(mktemp -d)
trap 'kill ${server:-} 2>/dev/null || true; rm -rf "$folder"' EXIT
cd "$folder"
micromamba create --quiet --yes --prefix "$folder/tools" --channel conda-forge "cosign=$version" "crane=$crane"
PATH=$folder/tools/bin:$PATH
export COSIGN_PASSWORD='' DOCKER_CONFIG=$folder
crane registry serve --address 127.0.0.1:0 >served 2>&1 &
server=$!
for _ in {1..100}; do
  port=$(sed -n 's/.*serving on port \([0-9]*\).*/\1/p' served)
  [ -z "$port" ] || break
  sleep 0.1
done
registry=127.0.0.1:$port
echo '{}' >claim.json
tar -cf layer.tar claim.json
image=$(crane append --oci-empty-base --new_layer layer.tar --new_tag "$registry/built:1" 2>log)
digest=${image#*@}
cosign generate-key-pair 2>log
attest() {
  cosign attest --yes --key cosign.key --use-signing-config=false --tlog-upload=false \
    --type urn:example --predicate claim.json "$registry/$1@$digest" >log 2>&1 &&
    echo attested || echo "refused: $(tail -1 log)"
}
verify() {
  cosign verify-attestation --key cosign.pub --insecure-ignore-tlog --type urn:example \
    "$registry/$1@$digest" >log 2>&1 && echo found || echo "not found"
}

cosign copy "$image" "$registry/by-cosign:1" 2>log
tagged=$(crane digest "$registry/by-cosign:${digest/:/-}")
by_cosign=$(attest by-cosign)
crane copy "$image" "$registry/by-crane:1" 2>log
by_crane="$(attest by-crane), $(verify by-crane)"
cosign copy --force "$image" "$registry/by-crane:latest" 2>log
forced=$(verify by-crane)

echo "cosign $version, the registry of crane $crane"
echo "expected: attested and found, whoever copied the image, and however often"
echo "seen:     after crane copy: $by_crane"
echo "          and after cosign copy --force to a second tag: $forced"
echo "          after cosign copy: $by_cosign"
[ "$tagged" = "$digest" ]
[ "$by_crane" = "attested, found" ]
[ "$forced" = "not found" ]
[[ "$by_cosign" == refused:*"fallback tag"* ]]
