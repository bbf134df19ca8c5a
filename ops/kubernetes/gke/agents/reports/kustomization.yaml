# For large jobs, those that say `runs-on: reports` or `spot: never`, and what spot machines cannot be had for.
apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization
resources: [../../../agents/pool]
patches:
  - path: reports.yaml
    target: {kind: PodTemplate}
    options: {allowNameChange: true}
