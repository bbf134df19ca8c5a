{{/* The reference of an image. Takes the root context and the image's name. */}}
{{- define "steading.image" -}}
{{- $root := index . 0 -}}
{{ trimSuffix "/" $root.Values.image.registry }}/{{ index . 1 }}:{{ $root.Values.image.tag | default $root.Chart.AppVersion }}
{{- end }}

{{/* Quotes an argument or a variable's value, and keeps the kubelet from expanding `$(NAME)` in it. */}}
{{- define "steading.literal" -}}
{{ replace "$" "$$" . | toJson }}
{{- end }}

{{/* Labels of the chart's objects. Pods do not get them, because a change to a pod's labels replaces the pod. */}}
{{- define "steading.labels" -}}
app.kubernetes.io/part-of: steading
app.kubernetes.io/instance: {{ .Release.Name | quote }}
helm.sh/chart: {{ printf "%s-%s" .Chart.Name .Chart.Version | replace "+" "_" | quote }}
{{- end }}

{{/* The pod spec's fields that coordinators and agents share. Takes the root context and the pod's values. */}}
{{- define "steading.podSettings" -}}
{{- $root := index . 0 -}}
enableServiceLinks: false
{{- range $field, $value := pick (index . 1) "nodeSelector" "tolerations" "affinity" "priorityClassName" }}
{{- if $value }}
{{ $field }}: {{ toJson $value }}
{{- end }}
{{- end }}
{{- with $root.Values.image.pullSecrets }}
imagePullSecrets:
  {{- range . }}
  - name: {{ quote . }}
  {{- end }}
{{- end }}
{{- end }}

{{/* The proxy variables in both spellings, because programs disagree on which one they read. */}}
{{- define "steading.proxyEnv" -}}
{{- $local := list "localhost" "127.0.0.1" ".svc" ".cluster.local" "169.254.169.254" "169.254.170.23" "metadata.google.internal" }}
{{- $bypass := concat $local .Values.proxy.noProxy | join "," }}
{{- range $name, $value := dict "HTTP_PROXY" .Values.proxy.url "HTTPS_PROXY" .Values.proxy.url "NO_PROXY" $bypass }}
- {name: {{ $name }}, value: {{ include "steading.literal" $value }}}
- {name: {{ lower $name }}, value: {{ include "steading.literal" $value }}}
{{- end }}
{{- end }}

{{/* The pools as a JSON object, each merged over `poolDefaults`. Maps are merged, and lists are replaced. */}}
{{- define "steading.pools" -}}
{{- $pools := dict }}
{{- range $name, $pool := .Values.pools }}
{{- if kindIs "map" $pool }}
{{- $_ := set $pools $name (mergeOverwrite (deepCopy $.Values.poolDefaults) (deepCopy $pool)) }}
{{- end }}
{{- end }}
{{- toJson $pools }}
{{- end }}

{{/*
The paths in a pool's `extraVolumeMounts` that the agent must share with jobs, as a JSON array. Two kinds are left out:
- Paths in the agent's data directory, and in directories of which each job has its own copy.
- Volumes with files that not all users may read. Root in a job could read those files.
*/}}
{{- define "steading.jobMounts" -}}
{{- $private := list }}
{{- range $volume := .extraVolumes }}
{{- range regexFindAll `"(defaultMode|mode)":[0-9]+` (toJson $volume) -1 }}
{{- if lt (mod (splitList ":" . | last | atoi) 8) 4 }}{{ $private = append $private $volume.name }}{{ end }}
{{- end }}
{{- end }}
{{- $paths := list }}
{{- range .extraVolumeMounts }}
{{- /* /var/run is a symlink to /run, which is empty for jobs. */}}
{{- $path := regexReplaceAll "^/var/run/" (clean .mountPath) "/run/" }}
{{- $isReplaced := regexMatch "^/(data|usr|etc|var|opt|bin|sbin|lib|lib64|tmp|dev|proc|sys)(/|$)" $path }}
{{- if not (or $isReplaced (has .name $private)) }}{{ $paths = append $paths $path }}{{ end }}
{{- end }}
{{- toJson $paths }}
{{- end }}

{{/* The name of the claim that holds the object store. Empty if the store is given as a URL. */}}
{{- define "steading.objectClaim" -}}
{{- with .Values.objectStore.volume }}{{ if .size }}objects{{ else }}{{ .existingClaim }}{{ end }}{{ end }}
{{- end }}

{{/* Non-empty if `web.url` is a loopback URL, as with a port forward or a local node port. */}}
{{- define "steading.webIsLocal" -}}
{{- if regexMatch `^https?://(localhost|127\.0\.0\.1|\[::1\])(:[0-9]+)?/?$` .Values.web.url }}true{{ end }}
{{- end }}

{{/* The host name in `web.url`. */}}
{{- define "steading.webHost" -}}
{{ (urlParse .Values.web.url).hostname }}
{{- end }}

{{/* The port of the Service `steading-web`. */}}
{{- define "steading.webPort" -}}
{{ if .Values.web.tlsSecret }}443{{ else }}80{{ end }}
{{- end }}

{{/* Non-empty if the agents' namespace has or will have a claim, which deleting the namespace would destroy. */}}
{{- define "steading.agentsHaveData" -}}
{{- if (lookup "v1" "PersistentVolumeClaim" .Values.agentNamespace "").items }}true{{ end }}
{{- range include "steading.pools" . | fromJson }}
{{- range .extraVolumes }}{{ if .persistentVolumeClaim }}true{{ end }}{{ end }}
{{- end }}
{{- end }}
