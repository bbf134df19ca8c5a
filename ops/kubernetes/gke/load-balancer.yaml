# For people and CI servers in the farm's network. TLS passes through, and any coordinator answers. Certificates
# need not name this address: a client asks which farm a coordinator is of, not what it is called.
# A login, or a renewal, is the leader's alone, and connects again until it meets that one.
# Not for agents, which are sent on to the leader by its name in the cluster.
apiVersion: v1
kind: Service
metadata:
  name: steading-clients
  namespace: steading
  annotations:
    networking.gke.io/load-balancer-type: Internal
    networking.gke.io/load-balancer-ip-addresses: steading
    networking.gke.io/internal-load-balancer-allow-global-access: 'true'
spec:
  type: LoadBalancer
  # Straight to a coordinator's machine: by way of a spot machine a connection would end with that.
  externalTrafficPolicy: Local
  selector: {app.kubernetes.io/name: steading-coordinator}
  ports:
    - {name: grpc, port: 7000}
