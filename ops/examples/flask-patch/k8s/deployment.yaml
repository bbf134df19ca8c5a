apiVersion: apps/v1
kind: Deployment
metadata: {name: flask-app}
spec:
  replicas: 2
  selector:
    matchLabels: {app: flask-app}
  template:
    metadata:
      labels: {app: flask-app}
    spec:
      containers:
        - name: flask-app
          image: flask-app
          readinessProbe:
            httpGet: {path: /health, port: 8080}
          resources:
            limits: {cpu: 250m, memory: 128Mi}
