#!/usr/bin/env bash
# kubernetes-validate checks manifests against the schemas of a version of Kubernetes, and people run it before an upgrade.
# One would expect `--strict` to fail on a `policy/v1beta1` budget, which no cluster has taken since 1.25. It warns that it
# has no schema, as it does for a custom resource, and ends with 0: the pipeline is green, and `kubectl apply` fails.
# No option makes it fail; look for WARN in what it says.
set -euo pipefail

version=1.37.0
folder=$(mktemp -d)
trap 'rm -rf "$folder"' EXIT
cd "$folder"
python3 -m pip install --quiet --root-user-action ignore --target packages "kubernetes-validate==$version"
cat >budget.yaml <<'END'
apiVersion: policy/v1beta1
kind: PodDisruptionBudget
metadata: {name: web}
spec:
  maxUnavailable: 1
  selector: {matchLabels: {app: web}}
END
code=0
said=$(PYTHONPATH=packages packages/bin/kubernetes-validate --strict --kubernetes-version 1.34 budget.yaml) || code=$?

echo "kubernetes-validate $version"
echo "expected: an exit code other than 0"
echo "seen: exit code $code: $said"
[ "$code" = 0 ]
grep -q "WARN.*Couldn't find schema" <<<"$said"
