# Docker's engine beside each agent of a pool: `components: [../../agents/containers]`. Every job there can then be root in
# its pod, where the agent's key and the join token are: see ../../../docs/pools.md.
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
