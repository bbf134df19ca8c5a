# One agent, whose jobs share the directory /shared with each other and with `kubectl exec`.
poolDefaults:
  max: 1
  extraVolumes: [{name: shared, emptyDir: {}}]
  extraVolumeMounts: [{name: shared, mountPath: /shared}]
