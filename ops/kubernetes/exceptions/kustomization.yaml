# What checkov objects to and stays as it is, each with its reason. ../../check adds these; no cluster gets them.
apiVersion: kustomize.config.k8s.io/v1alpha1
kind: Component
patches:
  - target: {kind: StatefulSet|PodTemplate}
    patch: |
      kind: any
      metadata:
        name: any
        annotations:
          checkov.io/skip1: CKV_K8S_11=A limit on processors holds up heartbeats, and the machine is the pod's own.
          checkov.io/skip2: CKV_K8S_43=Operators build the images, so no digest is known here. Terraform's registry lets no tag move.
          checkov.io/skip3: CKV_K8S_15=A pod has to come back while the registry is away.
  - target: {kind: StatefulSet}
    patch: |
      kind: any
      metadata:
        name: any
        annotations:
          checkov.io/skip4: CKV_K8S_38=The leader makes the pods of agents by that token.
  - target: {kind: PodTemplate}
    patch: |
      kind: any
      metadata:
        name: any
        annotations:
          checkov.io/skip4: CKV_K8S_16=Privileged in a user namespace of the pod's own, to make the sandboxes of jobs.
          checkov.io/skip5: CKV_K8S_20=Kubernetes refuses that in a privileged container.
          checkov.io/skip6: CKV_K8S_28=A privileged container has all capabilities, here in its own user namespace.
          checkov.io/skip7: CKV_K8S_37=A privileged container has all capabilities, here in its own user namespace.
          checkov.io/skip8: CKV_K8S_22=Jobs run in the image's system, as users that own nothing of it but may write to /tmp.
          checkov.io/skip9: CKV_K8S_35=Jobs are other users and do not get the agent's variables; a Secret's file is for all to read by default.
