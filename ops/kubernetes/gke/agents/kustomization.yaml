# The pools on GKE: `agents` on spot machines, and `reports` on on-demand machines.
apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization
resources: [../../agents, spot, reports]
