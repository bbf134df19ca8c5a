# Coordinators for the cluster that ../../terraform creates. Do not apply this directly: the Terraform output
# `kustomization` adds the images, the buckets and the pools in `agents`.
apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization
resources: [../base, load-balancer.yaml, network-policy.yaml, monitoring.yaml]
configMapGenerator:
  - name: steading
    namespace: steading
    behavior: merge
    literals: [backup_store=gs://NAME]
patches:
  - path: coordinators.yaml
    target: {kind: StatefulSet, name: steading}
