# Set `newName` to your agent image. Set the pod size in ../../agents/pool/template.yaml.
apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization
resources: [../../agents, ../../agents/pool]
images:
  - {name: steading/agent, newName: registry.example.org/steading/agent, newTag: 0.3.0-dev}
