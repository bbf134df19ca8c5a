# Google's managed Prometheus scrapes coordinators and agents, which are in two namespaces.
apiVersion: monitoring.googleapis.com/v1
kind: ClusterPodMonitoring
metadata:
  name: steading
spec:
  selector:
    matchExpressions:
      - {key: app.kubernetes.io/name, operator: In, values: [steading-coordinator, steading-agent]}
  endpoints:
    - {port: metrics, interval: 30s}
