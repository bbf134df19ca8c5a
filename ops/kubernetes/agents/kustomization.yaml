# What all pools need: a namespace, its network, a token, and rights for the leader. A pool is in `pool`.
apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization
resources: [namespace.yaml, rights.yaml]
