# All that coordinators may do in the cluster. Agents may do nothing.
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  name: pools
  namespace: steading-agents
rules:
  - {apiGroups: [''], resources: [podtemplates], verbs: [list]}
  - {apiGroups: [''], resources: [pods], verbs: [list, create, delete]}
  - {apiGroups: [''], resources: [secrets], resourceNames: [agent-token], verbs: [get, patch]}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata:
  name: pools
  namespace: steading-agents
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: Role, name: pools}
subjects:
  - {kind: ServiceAccount, name: steading, namespace: steading}
---
# Who may make privileged pods is root on the nodes, unless these have users of their own and no path of the node.
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicy
metadata:
  name: steading-agents
spec:
  failurePolicy: Fail
  matchConstraints:
    resourceRules:
      - {apiGroups: [''], apiVersions: [v1], resources: [pods], operations: [CREATE]}
  validations:
    - expression: has(object.spec.hostUsers) && !object.spec.hostUsers
      message: 'agent pods must set `hostUsers: false`, which requires Kubernetes 1.33 or later'
    - expression: '!has(object.spec.volumes) || object.spec.volumes.all(volume, !has(volume.hostPath))'
      message: agent pods must not mount hostPath volumes
---
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicyBinding
metadata:
  name: steading-agents
spec:
  policyName: steading-agents
  validationActions: [Deny]
  matchResources:
    namespaceSelector:
      matchLabels: {kubernetes.io/metadata.name: steading-agents}
