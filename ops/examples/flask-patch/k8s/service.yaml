apiVersion: v1
kind: Service
metadata: {name: flask-app}
spec:
  type: LoadBalancer
  selector: {app: flask-app}
  ports: [{port: 80, targetPort: 8080}]
