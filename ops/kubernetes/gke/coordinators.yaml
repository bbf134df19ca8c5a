# A JSON patch: a merge would put its `args` and its claim in the place of the base's.
- op: add
  path: /spec/template/spec/nodeSelector
  value: {cloud.google.com/gke-nodepool: system}
- op: add
  path: /spec/template/spec/tolerations
  value: [{key: node-role, value: system, effect: NoSchedule}]
# One a zone, or it waits: its disk stays for ever in the zone where it began.
- op: test
  path: /spec/template/spec/topologySpreadConstraints/0/topologyKey
  value: topology.kubernetes.io/zone
- op: replace
  path: /spec/template/spec/topologySpreadConstraints/0/whenUnsatisfiable
  value: DoNotSchedule
- op: add
  path: /spec/template/spec/topologySpreadConstraints/0/minDomains
  value: 3
# SSD: every commit waits for this disk.
- op: add
  path: /spec/volumeClaimTemplates/0/spec/storageClassName
  value: premium-rwo
- op: add
  path: /spec/template/spec/containers/0/args/-
  value: --backup-store=$(BACKUP_STORE)
- op: add
  path: /spec/template/spec/containers/0/env/-
  value: {name: BACKUP_STORE, valueFrom: {configMapKeyRef: {name: steading, key: backup_store}}}
# The public recovery key, which is not a secret. No pod starts until the ConfigMap contains `recovery.pem`.
- op: add
  path: /spec/template/spec/containers/0/args/-
  value: --recovery-key-file=/etc/steading/recovery.pem
- op: add
  path: /spec/template/spec/containers/0/volumeMounts/-
  value: {name: recovery, mountPath: /etc/steading, readOnly: true}
- op: add
  path: /spec/template/spec/volumes/-
  value: {name: recovery, configMap: {name: steading, items: [{key: recovery.pem, path: recovery.pem}]}}
