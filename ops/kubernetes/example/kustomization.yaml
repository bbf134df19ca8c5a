# What differs from cluster to cluster. Put your own names here; a copy has to stay beside `base`.
apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization
resources: [../base]
images:
  - {name: steading/coordinator, newName: registry.example.org/steading/coordinator, newTag: 0.3.0-dev}
configMapGenerator:
  - name: steading
    namespace: steading
    behavior: merge
    literals: [object_store=s3://my-farm]
