apiVersion: v1
kind: PodTemplate
metadata:
  name: reports
  annotations:
    # As the node pool.
    steading.dev/min: '2'
    steading.dev/max: '10'
    steading.dev/slots: '8'
    steading.dev/labels: reports
template:
  spec:
    nodeSelector: {cloud.google.com/gke-nodepool: reports}
    containers:
      - name: agent
        # Of an n2-standard-8, with room for GKE's own pods.
        resources:
          requests: {cpu: 6800m, memory: 24Gi}
          limits: {memory: 24Gi}
