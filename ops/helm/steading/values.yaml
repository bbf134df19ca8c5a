# The defaults describe a production farm. Set at least `image.registry` and an object store.
# values.schema.json describes every value, and ops/docs/helm.md has examples.

image:
  # The chart pulls REGISTRY/coordinator:TAG, REGISTRY/agent:TAG and REGISTRY/engine:TAG.
  registry: ''
  # Defaults to the chart's version.
  tag: ''
  pullPolicy: IfNotPresent
  # Names of Secrets, which must exist in the release's namespace and in `agentNamespace`.
  pullSecrets: []

# Holds sources, logs, artifacts and the cache. Set one of `url`, `volume.size` and `volume.existingClaim`.
objectStore:
  url: ''
  # A Secret with AWS_* or GOOGLE_* variables for all buckets. Workload identity needs none.
  credentialsSecret: ''
  volume:
    size: ''
    storageClass: ''
    accessMode: ReadWriteMany
    existingClaim: ''

backups:
  # Defaults to the object store.
  url: ''
  # An RSA public key in PEM format. Without it, a restored farm cannot decrypt its secrets.
  recoveryKey: ''

audit:
  # Defaults to the object store.
  url: ''

coordinators:
  replicas: 3
  resources:
    requests: {cpu: '1', memory: 2Gi}
    limits: {memory: 4Gi}
  # The local blob cache uses up to 50 GiB of each volume, unless `config` sets `store_bytes_max`.
  storage:
    size: 100Gi
    storageClass: ''
  spread:
    nodes: required
    zones: preferred
  serviceAccountAnnotations: {}
  # Settings of `stead coordinator --config`.
  config: {}
  annotations: {}
  podAnnotations: {}
  podLabels: {}
  nodeSelector: {}
  tolerations: []
  affinity: {}
  priorityClassName: ''
  extraArgs: []
  extraEnv: []
  extraVolumes: []
  extraVolumeMounts: []

# The Service `steading-clients`, for `stead` on workstations and CI servers.
clientService:
  type: ClusterIP
  annotations: {}
  loadBalancerSourceRanges: []

# The web UI and webhooks, which are off until `url` is set.
web:
  url: ''
  webhookUrl: ''
  # With this Secret, the coordinators serve HTTPS themselves. Without it, a proxy must terminate TLS.
  tlsSecret: ''
  service:
    type: ClusterIP
    annotations: {}
  ingress:
    enabled: false
    className: ''
    annotations: {}
    tlsSecret: ''
  httpRoute:
    enabled: false
    parentRefs: []
    annotations: {}

# The chart creates this namespace for agent pods. Each farm needs its own.
agentNamespace: steading-agents

# Pools by name. Each pool's settings override `poolDefaults`. `agents: null` removes the default pool.
pools:
  agents: {}

poolDefaults:
  min: 0
  max: 10
  spare: 0
  slots: 4
  labels: []
  idleSeconds: 600
  fallback: ''
  fallbackSeconds: 120
  spot: false
  preemption: ''
  # Lets jobs reach the cloud's metadata server, and read any credentials that it gives to the pod.
  allowMetadata: false
  # Lets jobs finish during a node upgrade. A spot pool sets the time that its pods get on preemption.
  terminationGracePeriodSeconds: 3600
  # One pod fits a node with 4 CPUs and 16 GiB, beside the cloud's own pods and the Docker sidecar. The limits on
  # memory and disk default to the requests.
  resources:
    requests: {cpu: 3200m, memory: 11Gi, ephemeral-storage: 40Gi}
  image: ''
  # `default` is the project's forge or GitHub. Put mirrors before it, as PATTERN=SOURCE. An empty list fetches none.
  actions: [default]
  # With the Docker sidecar, every job can take control of its pod. Read ops/docs/pools.md first.
  docker:
    enabled: false
    image: ''
    # Container packets must fit the pod's MTU, which is 1460 on GKE. Larger packets are silently dropped.
    mtu: 1400
    # The memory limit defaults to the agent container's limit. Job containers count toward it.
    resources:
      requests: {cpu: 100m, memory: 256Mi}
    extraArgs: []
  annotations: {}
  podAnnotations: {}
  podLabels: {}
  nodeSelector: {}
  tolerations: []
  affinity: {}
  priorityClassName: ''
  extraArgs: []
  extraEnv: []
  extraVolumes: []
  # Jobs share these mounts. Below /usr, /etc, /var and /opt, each job gets a copy and its changes are discarded.
  extraVolumeMounts: []

# CA certificates in PEM format that coordinators, agents, jobs and Docker trust in addition to the public CAs.
privateCA: ''

proxy:
  url: ''
  noProxy: []

networkPolicy:
  # Egress rules for both coordinators and agents, such as your own forge, registry or proxy.
  extraEgress: []
  # Peers that may scrape metrics. An empty list admits all.
  metricsFrom: []
  coordinators:
    enabled: true
    extraEgress: []
    # Peers that may connect to the web server. An empty list admits all.
    webFrom: []
  agents:
    enabled: true
    extraEgress: []

monitoring:
  interval: 30s
  # Labels by which your Prometheus selects the PodMonitor and the PrometheusRule.
  labels: {}
  podMonitor: false
  prometheusRule: false
  googleManagedPrometheus: false
