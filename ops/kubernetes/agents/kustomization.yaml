# Shared by all pools: the namespace, its policies, the join token and RBAC for the leader. `pool` defines a pool.
apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization
resources: [namespace.yaml, rights.yaml]
