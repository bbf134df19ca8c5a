# The leader creates agent pods from this template when jobs are waiting. Edit the `steading.dev/` annotations and
# `resources` to fit your nodes. The leader derives the agent's name, slots and limits: see ../../../docs/pools.md.
apiVersion: v1
kind: PodTemplate
metadata:
  name: agents
  namespace: steading-agents
  annotations:
    steading.dev/min: '0'
    steading.dev/max: '10'
    steading.dev/slots: '4'
template:
  metadata:
    labels: {app.kubernetes.io/name: steading-agent}
    annotations:
      cluster-autoscaler.kubernetes.io/safe-to-evict: 'false'
      prometheus.io/scrape: 'true'
      prometheus.io/port: '9464'
  spec:
    automountServiceAccountToken: false
    enableServiceLinks: false
    # Kubernetes 1.33 and later: what counts as root here is nobody on the node.
    hostUsers: false
    # An agent that crashed comes back with its key and its store, and reads the token anew.
    restartPolicy: OnFailure
    # Lets jobs finish during a node upgrade. For spot nodes, set this to the grace period that pods
    # get when their node is preempted.
    terminationGracePeriodSeconds: 3600
    containers:
      - name: agent
        image: steading/agent:0.3.0-dev
        args:
          - --coordinator=https://steading-0.steading.steading.svc:7000,https://steading-1.steading.steading.svc:7000,https://steading-2.steading.steading.svc:7000
          - --data-dir=/data
          - --actions=*=https://github.com/{owner}/{repo}
          - --cache-listen=0.0.0.0:7001
          - --metrics=0.0.0.0:9464
          - --log-format=json
        env:
          - {name: STEADING_TOKEN, valueFrom: {secretKeyRef: {name: agent-token, key: token}}}
        # So `stead status` can tell why an agent does not start.
        terminationMessagePolicy: FallbackToLogsOnError
        ports:
          - {name: metrics, containerPort: 9464}
        livenessProbe:
          httpGet: {path: /healthz, port: metrics}
          periodSeconds: 10
          timeoutSeconds: 5
          failureThreshold: 6
          # One that hangs does not hear TERM, and must not have the hour above.
          terminationGracePeriodSeconds: 10
        readinessProbe:
          httpGet: {path: /readyz, port: metrics}
          periodSeconds: 5
          timeoutSeconds: 5
        # Set these to fit your nodes. The defaults put one pod on an n2-standard-4, which has 3920m CPU, 12.9 GiB of
        # memory and 43.8 GiB of disk allocatable. GKE's own pods use about 500m, and `../containers` uses 100m.
        resources:
          requests: {cpu: 3200m, memory: 11Gi, ephemeral-storage: 40Gi}
          limits: {memory: 11Gi, ephemeral-storage: 40Gi}
        securityContext:
          privileged: true
        volumeMounts:
          - {name: data, mountPath: /data}
    volumes:
      - {name: data, emptyDir: {}}
