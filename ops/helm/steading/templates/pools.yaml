{{- /* Three addresses are enough to find the farm, and keep the pods unchanged when it grows to five. */}}
{{- $endpoints := list }}
{{- range until (int (min 3 .Values.coordinators.replicas)) }}
{{- $endpoints = append $endpoints (printf "https://steading-%d.%s.svc:7000" . $.Release.Namespace) }}
{{- end }}
{{- range $name, $pool := include "steading.pools" . | fromJson }}
{{- $image := $pool.image | default (include "steading.image" (list $ "agent")) }}
{{- $docker := $pool.docker }}
{{- $defaultLimits := pick ($pool.resources.requests | default dict) "memory" "ephemeral-storage" }}
{{- $limits := mergeOverwrite $defaultLimits ($pool.resources.limits | default dict) }}
{{- $annotations := dict "cluster-autoscaler.kubernetes.io/safe-to-evict" "false" "prometheus.io/scrape" "true" "prometheus.io/port" "9464" }}
{{- with $.Values.privateCA }}{{ $_ := set $annotations "checksum/private-ca" (sha256sum .) }}{{ end }}
{{- /* The leader gives the cache half of the pod's disk. With Docker, images need part of that half. */}}
{{- $storeGiB := $pool.storeGiB }}
{{- $disk := dig "requests" "ephemeral-storage" "" $pool.resources | toString }}
{{- if and $docker.enabled (not $storeGiB) (regexMatch "^[0-9]+Gi$" $disk) }}
{{- $storeGiB = max 1 (div (trimSuffix "Gi" $disk | atoi) 4) }}
{{- end }}
---
# The leader creates agent pods from this template, and adds the agent's name, slots and limits.
apiVersion: v1
kind: PodTemplate
metadata:
  name: {{ quote $name }}
  namespace: {{ quote $.Values.agentNamespace }}
  labels: {{- include "steading.labels" $ | nindent 4 }}
  annotations:
    steading.dev/min: {{ int $pool.min | quote }}
    steading.dev/max: {{ int $pool.max | quote }}
    steading.dev/spare: {{ int $pool.spare | quote }}
    steading.dev/slots: {{ int $pool.slots | quote }}
    steading.dev/spot: {{ quote $pool.spot }}
    steading.dev/idle-seconds: {{ int $pool.idleSeconds | quote }}
    steading.dev/fallback-seconds: {{ int $pool.fallbackSeconds | quote }}
    {{- with $pool.fallback }}
    steading.dev/fallback: {{ quote . }}
    {{- end }}
    {{- with $pool.labels }}
    steading.dev/labels: {{ join "," . | toJson }}
    {{- end }}
    {{- range $key, $value := $pool.annotations }}
    {{ toJson $key }}: {{ toJson $value }}
    {{- end }}
template:
  metadata:
    labels: {{ merge (dict "app.kubernetes.io/name" "steading-agent") $pool.podLabels | toJson }}
    annotations: {{ mergeOverwrite $annotations $pool.podAnnotations | toJson }}
  spec:
    {{- include "steading.podSettings" (list $ $pool) | nindent 4 }}
    automountServiceAccountToken: false
    # Root in the pod is an unprivileged user on the node.
    hostUsers: false
    # A crashed agent restarts with its key and its cache, and reads the current join token.
    restartPolicy: OnFailure
    terminationGracePeriodSeconds: {{ int $pool.terminationGracePeriodSeconds }}
    {{- if $docker.enabled }}
    shareProcessNamespace: true
    {{- end }}
    {{- if or $.Values.privateCA $docker.enabled }}
    initContainers:
      {{- if $.Values.privateCA }}
      # Jobs do not inherit the agent's environment, so the CA goes into the system's trust store.
      - name: trust
        image: {{ quote $image }}
        imagePullPolicy: {{ $.Values.image.pullPolicy }}
        command: [sh, -ec, 'cp -RL /etc/ssl/certs/. /trust && cat /private-ca/ca.crt >>/trust/ca-certificates.crt']
        terminationMessagePolicy: FallbackToLogsOnError
        resources:
          requests: {cpu: 10m, memory: 32Mi}
          limits: {memory: 64Mi}
        securityContext:
          allowPrivilegeEscalation: false
          readOnlyRootFilesystem: true
          capabilities: {drop: [ALL]}
        volumeMounts:
          - {name: private-ca, mountPath: /private-ca, readOnly: true}
          - {name: trust, mountPath: /trust}
      {{- end }}
      {{- if $docker.enabled }}
      - name: engine
        image: {{ $docker.image | default (include "steading.image" (list $ "engine")) | quote }}
        imagePullPolicy: {{ $.Values.image.pullPolicy }}
        # As a sidecar, the engine starts before the agent and stops after it.
        restartPolicy: Always
        {{- $mtu := int $docker.mtu }}
        {{- $mtuArgs := list (printf "--mtu=%d" $mtu) (printf "--default-network-opt=bridge=com.docker.network.driver.mtu=%d" $mtu) }}
        args: {{ concat $mtuArgs $docker.extraArgs | toJson }}
        {{- if $.Values.proxy.url }}
        env: {{- include "steading.proxyEnv" $ | trim | nindent 10 }}
        {{- end }}
        terminationMessagePolicy: FallbackToLogsOnError
        # The probe runs a container.
        startupProbe:
          exec: {command: [/usr/local/bin/engine-ready]}
          periodSeconds: 1
          timeoutSeconds: 60
          failureThreshold: 120
        resources: {{ mergeOverwrite (dict "limits" (pick $limits "memory")) $docker.resources | toJson }}
        securityContext:
          privileged: true
        volumeMounts:
          - {name: engine, mountPath: /engine}
          # The engine mounts paths that the agent and its jobs name, so these match the agent's mounts.
          - {name: data, mountPath: /data}
          - {name: run, mountPath: /run}
          {{- if $.Values.privateCA }}
          - {name: trust, mountPath: /etc/ssl/certs, readOnly: true}
          {{- end }}
          {{- range $pool.extraVolumeMounts }}
          - {{ toJson . }}
          {{- end }}
      {{- end }}
    {{- end }}
    containers:
      - name: agent
        image: {{ quote $image }}
        imagePullPolicy: {{ $.Values.image.pullPolicy }}
        args:
          - --coordinator={{ join "," $endpoints }}
          - --data-dir=/data
          - --cache-listen=0.0.0.0:7001
          - --metrics=0.0.0.0:9464
          - --log-format=json
          {{- range $pool.actions | default (list "none") }}
          - {{ include "steading.literal" (print "--actions=" .) }}
          {{- end }}
          {{- if $docker.enabled }}
          - --containers=trusted
          {{- end }}
          {{- with $storeGiB }}
          - --store-gib={{ int . }}
          {{- end }}
          {{- with $pool.preemption }}
          - --preemption={{ . }}
          {{- end }}
          {{- if $pool.allowMetadata }}
          - --allow-metadata
          {{- end }}
          {{- range include "steading.jobMounts" $pool | fromJsonArray }}
          - {{ include "steading.literal" (print "--mount=" .) }}
          {{- end }}
          {{- range $pool.extraArgs }}
          - {{ toJson . }}
          {{- end }}
        env:
          - {name: STEADING_TOKEN, valueFrom: {secretKeyRef: {name: agent-token, key: token}}}
          {{- if $.Values.privateCA }}
          # Node.js ignores the system's trust store.
          - {name: NODE_EXTRA_CA_CERTS, value: /etc/ssl/certs/ca-certificates.crt}
          {{- end }}
          {{- if $.Values.proxy.url }}
          {{- include "steading.proxyEnv" $ | trim | nindent 10 }}
          {{- end }}
          {{- range $pool.extraEnv }}
          - {{ toJson . }}
          {{- end }}
        # Lets `stead status` report why an agent does not start.
        terminationMessagePolicy: FallbackToLogsOnError
        ports:
          - {name: metrics, containerPort: 9464}
        livenessProbe:
          httpGet: {path: /healthz, port: metrics}
          periodSeconds: 10
          timeoutSeconds: 5
          failureThreshold: 6
          # A hung agent ignores SIGTERM, so it does not get the pod's whole grace period.
          terminationGracePeriodSeconds: 10
        readinessProbe:
          httpGet: {path: /readyz, port: metrics}
          periodSeconds: 5
          timeoutSeconds: 5
        resources: {{ set $pool.resources "limits" $limits | toJson }}
        securityContext:
          privileged: true
        volumeMounts:
          - {name: data, mountPath: /data}
          {{- if $docker.enabled }}
          # Holds the engine's socket. Jobs do not see this volume, and reach the engine through the agent.
          - {name: run, mountPath: /run}
          {{- end }}
          {{- if $.Values.privateCA }}
          - {name: trust, mountPath: /etc/ssl/certs, readOnly: true}
          {{- end }}
          {{- range $pool.extraVolumeMounts }}
          - {{ toJson . }}
          {{- end }}
    volumes:
      - {name: data, emptyDir: {}}
      {{- if $docker.enabled }}
      - {name: engine, emptyDir: {}}
      - {name: run, emptyDir: {}}
      {{- end }}
      {{- if $.Values.privateCA }}
      - {name: private-ca, configMap: {name: steading-ca}}
      - {name: trust, emptyDir: {}}
      {{- end }}
      {{- range $pool.extraVolumes }}
      - {{ toJson . }}
      {{- end }}
{{- end }}
