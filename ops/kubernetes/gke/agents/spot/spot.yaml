apiVersion: v1
kind: PodTemplate
metadata:
  name: agents
  namespace: steading-agents
  annotations:
    # Keep `min` and `max` equal to `machines.agents` in the Terraform variables.
    steading.dev/min: '3'
    steading.dev/max: '50'
    steading.dev/spot: 'true'
    steading.dev/fallback: reports
template:
  spec:
    # What GKE gives a pod when it takes the machine.
    terminationGracePeriodSeconds: 15
    nodeSelector: {cloud.google.com/gke-nodepool: agents}
    tolerations:
      - {key: cloud.google.com/gke-spot, operator: Equal, value: 'true', effect: NoSchedule}
