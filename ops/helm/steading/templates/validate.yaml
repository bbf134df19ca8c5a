{{- /* Rejects combinations of values that the schema cannot explain well. Creates no object. */ -}}

{{- if not .Values.image.registry }}
{{- fail "set image.registry to the registry that holds the coordinator, agent and engine images" }}
{{- end }}
{{- if eq .Values.agentNamespace .Release.Namespace }}
{{- fail "agentNamespace must differ from the release's namespace, because pods in it can read all of its Secrets" }}
{{- end }}

{{- $store := .Values.objectStore }}
{{- $coordinators := .Values.coordinators }}
{{- if ne 1 (len (compact (list $store.url $store.volume.size $store.volume.existingClaim))) }}
{{- fail "set exactly one of objectStore.url, objectStore.volume.size and objectStore.volume.existingClaim" }}
{{- end }}
{{- if and $store.volume.size (eq $store.volume.accessMode "ReadWriteOnce") (gt (int $coordinators.replicas) 1) (has "required" (values $coordinators.spread)) }}
{{- fail "coordinators on separate nodes cannot share a ReadWriteOnce volume: set objectStore.volume.accessMode to ReadWriteMany, or use a bucket" }}
{{- end }}
{{- range $name, $text := dict "backups.recoveryKey" .Values.backups.recoveryKey "privateCA" .Values.privateCA }}
{{- if contains "PRIVATE KEY" $text }}
{{- fail (printf "%s contains a private key, which must stay outside the cluster: pass only the public part" $name) }}
{{- end }}
{{- if and $text (not (contains "-----BEGIN " $text)) }}
{{- fail (printf "%s must be PEM text, not a file name: pass it with --set-file %s=FILE" $name $name) }}
{{- end }}
{{- end }}

{{- /* A coordinator without a pod still counts toward the quorum, so a forgotten value could stop the farm. */}}
{{- with lookup "v1" "PersistentVolumeClaim" .Release.Namespace (printf "data-steading-%d" (int $coordinators.replicas)) }}
{{- fail (printf "the claim %s shows that this farm has more coordinators: raise coordinators.replicas, or scale down as ops/runbooks/size.md describes" .metadata.name) }}
{{- end }}

{{- /* Kubernetes would reject this change only after Helm has updated the other objects. */}}
{{- with lookup "apps/v1" "StatefulSet" .Release.Namespace "steading" }}
{{- $claim := (first .spec.volumeClaimTemplates).spec }}
{{- $size := toString $claim.resources.requests.storage }}
{{- $class := $claim.storageClassName | default "" }}
{{- if or (ne $size $coordinators.storage.size) (ne $class $coordinators.storage.storageClass) }}
{{- fail (printf "the existing StatefulSet's volumes have size %q and storageClass %q, which Kubernetes cannot change: set coordinators.storage to these values, or see \"Resize the coordinators' volumes\" in ops/docs/helm.md" $size $class) }}
{{- end }}
{{- end }}

{{- $web := .Values.web }}
{{- $isRouted := or $web.ingress.enabled $web.httpRoute.enabled }}
{{- if and (not $web.url) (or $isRouted $web.tlsSecret $web.webhookUrl) }}
{{- fail "set web.url to the URL at which users open the web UI, such as https://ci.example.com" }}
{{- end }}
{{- if and (hasPrefix "http://" $web.url) (or $isRouted $web.tlsSecret (not (include "steading.webIsLocal" .))) }}
{{- fail "web.url must start with https://, because plain HTTP would expose web sessions; only a trial at http://localhost:PORT can do without TLS" }}
{{- end }}
{{- range $name, $url := dict "web.url" $web.url "web.webhookUrl" $web.webhookUrl }}
{{- if regexMatch "^(http://.*:80|https://.*:443)/?$" $url }}
{{- fail (printf "remove the default port from %s" $name) }}
{{- end }}
{{- end }}
{{- if and $web.httpRoute.enabled (not $web.httpRoute.parentRefs) }}
{{- fail "set web.httpRoute.parentRefs to the Gateway that serves web.url" }}
{{- end }}
{{- if and $isRouted $web.tlsSecret }}
{{- fail "an Ingress or Gateway sends plain HTTP to the coordinators: remove web.tlsSecret, and give the certificate to web.ingress.tlsSecret or to the Gateway" }}
{{- end }}
{{- if and (eq $web.service.type "LoadBalancer") (not $web.tlsSecret) (not $web.service.annotations) }}
{{- fail "a LoadBalancer for the web UI would serve plain HTTP: set web.tlsSecret, or web.service.annotations that make the load balancer terminate TLS" }}
{{- end }}
{{- range $name, $service := dict "web.service" $web.service "clientService" .Values.clientService }}
{{- if and $service.nodePort (eq $service.type "ClusterIP") }}
{{- fail (printf "%s.nodePort requires %s.type NodePort or LoadBalancer" $name $name) }}
{{- end }}
{{- end }}

{{- $pools := include "steading.pools" . | fromJson }}
{{- range $name, $pool := $pools }}
{{- if gt (int $pool.min) (int $pool.max) }}
{{- fail (printf "pool %s: min (%d) is greater than max (%d)" $name (int $pool.min) (int $pool.max)) }}
{{- end }}
{{- if and $pool.fallback (or (eq $pool.fallback $name) (not (hasKey $pools $pool.fallback))) }}
{{- fail (printf "pool %s: fallback must name another pool, but is %q" $name $pool.fallback) }}
{{- end }}
{{- /* No cloud gives more than two minutes' notice, so a longer inherited period is an oversight. */}}
{{- if and $pool.spot (gt (int $pool.terminationGracePeriodSeconds) 120) (not (hasKey (get $.Values.pools $name) "terminationGracePeriodSeconds")) }}
{{- fail (printf "pool %s uses spot nodes: set its terminationGracePeriodSeconds to the time that a pod gets when its node is preempted" $name) }}
{{- end }}
{{- if and (contains "=" (join "," $pool.labels)) (not $pool.docker.enabled) }}
{{- fail (printf "pool %s has a label that maps to a container image: set its docker.enabled to true" $name) }}
{{- end }}
{{- range $pool.extraArgs }}
{{- if regexMatch "^--(name|pool|spot|slots|labels|cpu-milli|memory-mib|leave-window-ms|leases-ahead|store-gib|containers|preemption|allow-metadata)(=|$)" . }}
{{- fail (printf "pool %s: remove %s from extraArgs, because the pool's other values determine that option" $name .) }}
{{- end }}
{{- end }}
{{- range $pool.extraVolumes }}
{{- if hasKey . "hostPath" }}
{{- fail (printf "pool %s: agent pods must not mount hostPath volumes" $name) }}
{{- end }}
{{- end }}
{{- end }}
