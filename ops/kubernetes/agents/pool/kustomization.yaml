# One pool. Another one is this under another name: see ../../gke/agents/reports.
apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization
resources: [template.yaml]
