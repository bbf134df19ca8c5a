{{- define "steading.dnsEgress" -}}
- to:
    - namespaceSelector: {matchLabels: {kubernetes.io/metadata.name: kube-system}}
    # The address range of node-local DNS caches.
    - ipBlock: {cidr: 169.254.0.0/16}
  ports: [{port: 53, protocol: UDP}, {port: 53, protocol: TCP}]
{{- end }}

{{- $policy := .Values.networkPolicy }}
{{- if $policy.coordinators.enabled }}
---
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: coordinators
  namespace: {{ quote .Release.Namespace }}
  labels: {{- include "steading.labels" . | nindent 4 }}
spec:
  podSelector:
    matchLabels: {app.kubernetes.io/name: steading-coordinator}
  policyTypes: [Ingress, Egress]
  ingress:
    # Without a certificate, a peer can only present a join token on this port.
    - ports: [{port: 7000}]
    - ports: [{port: 9464}]
      {{- with $policy.metricsFrom }}
      from: {{ toJson . }}
      {{- end }}
    {{- if .Values.web.url }}
    - ports: [{port: 8080}]
      {{- with $policy.coordinators.webFrom }}
      from: {{ toJson . }}
      {{- end }}
    {{- end }}
  egress:
    - to: [{podSelector: {matchLabels: {app.kubernetes.io/name: steading-coordinator}}}]
      ports: [{port: 7000}]
    {{- include "steading.dnsEgress" . | nindent 4 }}
    # Buckets, forges and the Kubernetes API have no fixed addresses.
    - ports: [{port: 443}, {port: 6443}]
    {{- range concat $policy.extraEgress $policy.coordinators.extraEgress }}
    - {{ toJson . }}
    {{- end }}
{{- end }}
{{- if $policy.agents.enabled }}
---
# Jobs can reach coordinators, other agents' caches, DNS and the internet. All other private addresses are blocked,
# including the cloud's metadata server.
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: agents
  namespace: {{ quote .Values.agentNamespace }}
  labels: {{- include "steading.labels" . | nindent 4 }}
  {{- if include "steading.agentsHaveData" . }}
  annotations:
    # The policy stays for as long as the namespace does.
    helm.sh/resource-policy: keep
  {{- end }}
spec:
  podSelector: {}
  policyTypes: [Ingress, Egress]
  ingress:
    - ports: [{port: 9464}]
      {{- with $policy.metricsFrom }}
      from: {{ toJson . }}
      {{- end }}
    - {from: [{podSelector: {}}], ports: [{port: 7001}]}
  egress:
    - {to: [{podSelector: {}}], ports: [{port: 7001}]}
    - to: [{namespaceSelector: {matchLabels: {kubernetes.io/metadata.name: {{ quote .Release.Namespace }}}}}]
      ports: [{port: 7000}]
    {{- include "steading.dnsEgress" . | nindent 4 }}
    - to:
        - ipBlock:
            cidr: 0.0.0.0/0
            # The last address belongs to Azure's host agent, although it is in a public range.
            except: [10.0.0.0/8, 100.64.0.0/10, 169.254.0.0/16, 172.16.0.0/12, 192.168.0.0/16, 168.63.129.16/32]
    {{- range concat $policy.extraEgress $policy.agents.extraEgress }}
    - {{ toJson . }}
    {{- end }}
{{- range $name, $pool := include "steading.pools" . | fromJson }}
{{- if or $pool.preemption $pool.allowMetadata }}
---
# Lets this pool's pods reach the metadata server. The agent still blocks it for jobs, unless `allowMetadata` is set.
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: metadata-{{ $name }}
  namespace: {{ quote $.Values.agentNamespace }}
  labels: {{- include "steading.labels" $ | nindent 4 }}
spec:
  podSelector:
    matchLabels: {steading.dev/pool: {{ quote $name }}}
  policyTypes: [Egress]
  egress:
    - to: [{ipBlock: {cidr: 169.254.169.254/32}}]
      ports: [{port: 80}]
    {{- if $pool.allowMetadata }}
    # Workload Identity on GKE with Dataplane V2, and EKS Pod Identity.
    - {to: [{ipBlock: {cidr: 169.254.169.254/32}}], ports: [{port: 8080}]}
    - {to: [{ipBlock: {cidr: 169.254.170.23/32}}], ports: [{port: 80}]}
    {{- end }}
{{- end }}
{{- end }}
{{- end }}
