# The pools on GKE: `agents` uses spot machines, and `reports` uses on-demand machines.
apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization
resources: [../../agents, spot, reports]
