#!/usr/bin/env bash
# Controllers that make pods themselves, as those of CI agents do, take them from a `PodTemplate`. One would expect Kustomize
# to treat its pod as it treats a Deployment's. It does for ConfigMaps, so all looks well. But `namePrefix` renames the
# service account and leaves the template with the old name, and `includeTemplates` gives its pods no label: they name an
# account that is not there, and no network policy that selects by that label covers them.
set -euo pipefail

version=1.34.3
folder=$(mktemp -d)
trap 'rm -rf "$folder"' EXIT
cd "$folder"
micromamba create --quiet --yes --prefix "$folder/tools" --channel conda-forge "kubernetes-client=$version"
PATH=$folder/tools/bin:$PATH
pod='{metadata: {labels: {app: agent}}, spec: {serviceAccountName: agent,
  containers: [{name: agent, image: agent, envFrom: [{configMapRef: {name: settings}}]}]}}'
cat >agents.yaml <<END
{apiVersion: v1, kind: ServiceAccount, metadata: {name: agent}}
---
{apiVersion: v1, kind: ConfigMap, metadata: {name: settings}}
---
{apiVersion: v1, kind: PodTemplate, metadata: {name: agents}, template: $pod}
---
{apiVersion: apps/v1, kind: Deployment, metadata: {name: agents}, spec: {selector: {matchLabels: {app: agent}}, template: $pod}}
END
cat >kustomization.yaml <<'END'
resources: [agents.yaml]
namePrefix: ci-
labels: [{pairs: {team: ci}, includeTemplates: true}]
END
kubectl kustomize . >made.yaml
pod_of() {
  kubectl patch --local --filename made.yaml --type merge --patch '{}' --output \
    "jsonpath={.kind}: map {$2.spec.containers[0].envFrom[0].configMapRef.name}, account {$2.spec.serviceAccountName}, team '{$2.metadata.labels.team}'{'\n'}" |
    sed -n "s/^$1: //p"
}
deployment=$(pod_of Deployment .spec.template)
template=$(pod_of PodTemplate .template)

kubectl version --client
echo "expected, and seen in a Deployment: $deployment"
echo "seen in a PodTemplate: $template"
[ "$deployment" = "map ci-settings, account ci-agent, team 'ci'" ]
[ "$template" = "map ci-settings, account agent, team ''" ]
