apiVersion: v1
kind: PodTemplate
metadata:
  name: reports
  annotations:
    # Keep `min` and `max` equal to `machines.reports` in the Terraform variables.
    steading.dev/min: '2'
    steading.dev/max: '10'
    steading.dev/slots: '8'
    steading.dev/labels: reports
template:
  spec:
    nodeSelector: {cloud.google.com/gke-nodepool: reports}
    containers:
      - name: agent
        # Of an n2-standard-8's 7910m GKE's own pods take some 500m. Its DNS and the like have no other pool to
        # go to, and take 1100m more where they all land on one node.
        resources:
          requests: {cpu: 6200m, memory: 24Gi}
          limits: {memory: 24Gi}
