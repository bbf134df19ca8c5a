# The pools of GKE: `agents` on spot machines, and `reports` on machines that stay.
apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization
resources: [../../agents, spot, reports]
