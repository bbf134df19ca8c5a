#!/usr/bin/env bash
# `crane rebase` puts an image on a newer base without building it again. Of three images in the OCI
# format one would expect a fourth. It writes a manifest in Docker's format that lists layers of OCI's
# media type, and reports success; skopeo, which copies the three, will not read it. With images in
# Docker's format the same commands give one that it copies.
set -euo pipefail

crane=0.21.6 skopeo=1.22.0
folder=$(mktemp -d)
trap 'kill ${server:-} 2>/dev/null || true; rm -rf "$folder"' EXIT
cd "$folder"
micromamba create --quiet --yes --prefix "$folder/tools" --channel conda-forge "crane=$crane" "skopeo=$skopeo"
PATH=$folder/tools/bin:$PATH
export DOCKER_CONFIG=$folder
crane registry serve --address 127.0.0.1:0 >served 2>&1 &
server=$!
for _ in {1..100}; do
  port=$(sed -n 's/.*serving on port \([0-9]*\).*/\1/p' served)
  [ -z "$port" ] || break
  sleep 0.1
done
for name in old new app; do
  echo "$name" >"$name"
  tar -cf "$name.tar" "$name"
done
copy() { skopeo --insecure-policy copy --quiet --src-tls-verify=false "docker://$1" "dir:$(mktemp -d -p .)"; }
rebase() {
  for base in old new; do
    crane append --oci-empty-base="$2" --new_layer "$base.tar" --new_tag "$1:$base"
    crane mutate --set-platform linux/amd64 "$1:$base" --tag "$1:$base"
  done
  crane append --base "$1:old" --new_layer app.tar --new_tag "$1:app"
  crane rebase "$1:app" --old_base "$1:old" --new_base "$1:new" --tag "$1:rebased"
} >log 2>&1
formats() { crane manifest "$1" | grep -o '"mediaType":"[^"]*' | cut -d. -f2 | xargs; }
oci=127.0.0.1:$port/oci docker=127.0.0.1:$port/docker
rebase "$oci" true
rebase "$docker" false
for image in "$oci:old" "$oci:new" "$oci:app" "$docker:rebased"; do copy "$image"; done
status=0
copy "$oci:rebased" 2>refused || status=$?

echo "crane $crane, skopeo $skopeo"
echo "expected: manifest, configuration and two layers as before: $(formats "$oci:app"); skopeo copies it"
echo "seen:     $(formats "$oci:rebased"); skopeo exits with $status: $(grep -o 'unsupported.*' refused | tr -d '\\"')"
[ "$(formats "$oci:app")" = "oci oci oci oci" ]
[ "$(formats "$oci:rebased")" = "docker docker oci oci" ]
[ "$status" = 1 ]
grep -q 'unsupported docker v2s2 media type' refused
