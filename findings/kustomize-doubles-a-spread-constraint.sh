#!/usr/bin/env bash
# An overlay makes the spread of pods over zones a must: its strategic merge patch says `whenUnsatisfiable: DoNotSchedule`
# for the base's `topologyKey`. One would expect Kustomize to change that constraint, as `kubectl patch` does with the same
# file. It keeps the old one and adds a second, without `maxSkew` and selector: the same program tells this list's entries
# apart by one key in `patch`, and by two in `kustomize`. A JSON patch changes it.
set -euo pipefail

version=1.34.3
folder=$(mktemp -d)
trap 'rm -rf "$folder"' EXIT
cd "$folder"
micromamba create --quiet --yes --prefix "$folder/tools" --channel conda-forge "kubernetes-client=$version"
PATH=$folder/tools/bin:$PATH
cat >web.yaml <<'END'
apiVersion: apps/v1
kind: Deployment
metadata: {name: web}
spec:
  selector: {matchLabels: {app: web}}
  template:
    metadata: {labels: {app: web}}
    spec:
      containers: [{name: web, image: web}]
      topologySpreadConstraints:
        - topologyKey: topology.kubernetes.io/zone
          whenUnsatisfiable: ScheduleAnyway
          maxSkew: 1
          labelSelector: {matchLabels: {app: web}}
END
cat >patch.yaml <<'END'
apiVersion: apps/v1
kind: Deployment
metadata: {name: web}
spec:
  template:
    spec:
      topologySpreadConstraints:
        - {topologyKey: topology.kubernetes.io/zone, whenUnsatisfiable: DoNotSchedule}
END
printf 'resources: [web.yaml]\npatches: [{path: patch.yaml}]\n' >kustomization.yaml
constraints() { awk '$1 == "whenUnsatisfiable:" {print $2}' | xargs; }
patched=$(kubectl patch --local --filename web.yaml --patch-file patch.yaml --output yaml | constraints)
kustomized=$(kubectl kustomize . | constraints)

kubectl version --client
echo "expected, and seen with kubectl patch: $patched"
echo "seen with kubectl kustomize: $kustomized"
[ "$patched" = DoNotSchedule ]
[ "$kustomized" = "DoNotSchedule ScheduleAnyway" ]
