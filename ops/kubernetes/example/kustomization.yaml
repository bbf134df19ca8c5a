# Set `newName` to your coordinator image and `object_store` to your bucket. If you copy this directory, keep the
# copy next to `base`. See ../../docs/getting-started-kubernetes.md.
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
