# One pool. To add another, include this directory again and rename the template, as ../../gke/agents/reports does.
apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization
resources: [template.yaml]
