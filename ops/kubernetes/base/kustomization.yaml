# Three coordinators, for any cluster. Set the image and the object store in an overlay, as ../example does.
apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization
namespace: steading
resources: [namespace.yaml, coordinators.yaml]
configMapGenerator:
  - name: steading
    literals: [object_store=gs://NAME]
