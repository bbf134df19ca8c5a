apiVersion: v1
kind: Namespace
metadata:
  name: steading-agents
  labels:
    # Root in a user namespace of the pod's own, which has to mount what jobs see.
    pod-security.kubernetes.io/enforce: privileged
---
# Jobs can reach coordinators, other agents' caches, DNS and the internet. All other private addresses are blocked,
# including the metadata server. Add an egress rule if your Git server or registry has a private address.
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: agents
  namespace: steading-agents
spec:
  podSelector: {}
  policyTypes: [Ingress, Egress]
  ingress:
    - ports: [{port: 9464}]
    - {from: [{podSelector: {}}], ports: [{port: 7001}]}
  egress:
    - {to: [{podSelector: {}}], ports: [{port: 7001}]}
    - to: [{namespaceSelector: {matchLabels: {kubernetes.io/metadata.name: steading}}}]
      ports: [{port: 7000}]
    - to:
        - namespaceSelector: {matchLabels: {kubernetes.io/metadata.name: kube-system}}
        # Where a node's own cache of names listens.
        - ipBlock: {cidr: 169.254.0.0/16}
      ports: [{port: 53, protocol: UDP}, {port: 53, protocol: TCP}]
    - to:
        - ipBlock:
            cidr: 0.0.0.0/0
            except: [10.0.0.0/8, 100.64.0.0/10, 169.254.0.0/16, 172.16.0.0/12, 192.168.0.0/16]
---
# The leader keeps a join token in it. It is made here, for the right to make a Secret cannot be given for one name.
apiVersion: v1
kind: Secret
metadata:
  name: agent-token
  namespace: steading-agents
