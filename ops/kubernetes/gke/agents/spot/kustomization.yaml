# For all jobs that fit and do not mind.
apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization
resources: [../../../agents/pool]
patches:
  - path: spot.yaml
