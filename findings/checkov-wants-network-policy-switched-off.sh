#!/usr/bin/env bash
# A cluster of GKE with Dataplane V2 always enforces network policies; Terraform's block `network_policy` is for the older
# add-on. One would expect it to pass checkov's "Ensure Network Policy is enabled". It fails, and passes once that block
# is added with `enabled = false`, which is the default: the check asks for the dataplane only where the block is.
set -euo pipefail

version=3.3.30
folder=$(mktemp -d)
trap 'rm -rf "$folder"' EXIT
cd "$folder"
python3 -m venv tools
tools/bin/pip install --quiet --no-compile "checkov==$version"
verdict() {
  cat >cluster.tf <<END
resource "google_container_cluster" "this" {
  name               = "example"
  initial_node_count = 1
  datapath_provider  = "ADVANCED_DATAPATH"
  $1
}
END
  tools/bin/checkov --file cluster.tf --framework terraform --check CKV_GCP_12 --skip-download --compact --soft-fail |
    grep -o 'PASSED\|FAILED'
}
plain=$(verdict "")
switched_off=$(verdict "network_policy { enabled = false }")

echo "checkov $version"
echo "expected: PASSED"
echo "seen: $plain"
echo "seen with network_policy { enabled = false }: $switched_off"
[ "$plain" = FAILED ]
[ "$switched_off" = PASSED ]
