apiVersion: v1
kind: Namespace
metadata:
  name: ryha-ENVIRONMENT
  labels:
    pod-security.kubernetes.io/enforce: restricted
---
apiVersion: v1
kind: Service
metadata:
  name: master-orchestrator
  namespace: ryha-ENVIRONMENT
spec:
  selector: {app: master-orchestrator}
  ports:
    - {name: http, port: 80, targetPort: http}
