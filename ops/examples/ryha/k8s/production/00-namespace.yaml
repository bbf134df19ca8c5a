# Files are applied in the order of their names.
apiVersion: v1
kind: Namespace
metadata:
  name: ryha-ai
  labels:
    pod-security.kubernetes.io/enforce: restricted
