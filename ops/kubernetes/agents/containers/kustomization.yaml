# Adds a Docker engine to each agent pod. Enable it with `components: [../../agents/containers]`. Every job can then
# become root in its pod and read the agent's key and the join token. See ../../../docs/pools.md for limitations.
apiVersion: kustomize.config.k8s.io/v1alpha1
kind: Component
patches:
  - target: {kind: PodTemplate}
    path: engine.yaml
  - target: {kind: PodTemplate}
    patch: |
      - {op: add, path: /template/spec/containers/0/args/-, value: --containers=trusted}
      # Images want their part of the disk.
      - {op: add, path: /template/spec/containers/0/args/-, value: --store-gib=10}
