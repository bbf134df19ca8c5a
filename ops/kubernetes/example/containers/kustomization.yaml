# Apply this instead of `../agents` to add a container engine to the pool. Read ../../../docs/pools.md first.
apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization
resources: [../agents]
components: [../../agents/containers]
