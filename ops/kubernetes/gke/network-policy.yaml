apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: coordinators
  namespace: steading
spec:
  podSelector:
    matchLabels: {app.kubernetes.io/name: steading-coordinator}
  policyTypes: [Ingress, Egress]
  ingress:
    # Coordinators, agents and people: without a certificate one can do nothing here but show a token.
    - ports: [{port: 7000}]
    - from: [{namespaceSelector: {matchLabels: {kubernetes.io/metadata.name: gmp-system}}}]
      ports: [{port: 9464}]
  egress:
    - to: [{podSelector: {matchLabels: {app.kubernetes.io/name: steading-coordinator}}}]
      ports: [{port: 7000}]
    - to: [{namespaceSelector: {matchLabels: {kubernetes.io/metadata.name: kube-system}}}]
      ports: [{port: 53, protocol: UDP}, {port: 53, protocol: TCP}]
    # Workload Identity's tokens, as Dataplane V2 has it.
    - to: [{ipBlock: {cidr: 169.254.169.254/32}}]
      ports: [{port: 80}, {port: 8080}]
    # Buckets and the cluster's API, neither of which has addresses that could be written here.
    - ports: [{port: 443}]
