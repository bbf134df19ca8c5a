# Turns on the features that the chart's values files leave off, so that ops/check and the tests render them.
# Several values look like numbers, booleans, YAML or variables, and must arrive as text.
image:
  registry: registry.example.org/steading
  tag: '1.10'
  pullSecrets: ['123']
objectStore:
  url: 's3://farm/a: #$(POD)'
  credentialsSecret: 'true'
backups:
  url: s3://backups
  recoveryKey: |
    -----BEGIN PUBLIC KEY-----
    -----END PUBLIC KEY-----
audit:
  url: s3://audit
coordinators:
  serviceAccountAnnotations: {eks.amazonaws.com/role-arn: 'arn:aws:iam::123456789012:role/steading'}
  config: {store_bytes_max: 20000000000}
  podLabels: {team: 'no'}
  extraArgs: ['--issuer=https://oidc.example.org']
  extraEnv: [{name: AWS_REGION, value: us-east-1}]
  extraVolumes: [{name: extra, emptyDir: {}}]
  extraVolumeMounts: [{name: extra, mountPath: /extra}]
web:
  url: https://ci.example.org
  webhookUrl: https://hooks.example.org
  ingress: {enabled: true, className: example, tlsSecret: web}
  httpRoute: {enabled: true, parentRefs: [{name: public, sectionName: https}]}
poolDefaults:
  docker: {enabled: true, extraArgs: ['--registry-mirror=https://mirror.example.org']}
  spare: 1
pools:
  agents:
    spot: true
    preemption: aws
    terminationGracePeriodSeconds: 90
    fallback: '007'
    labels: ['on', 'old=docker://debian:12']
  '007':
    docker: {enabled: false}
    spare: 0
    actions: []
    allowMetadata: true
    extraVolumes:
      - {name: tools, emptyDir: {}}
      - {name: datasets, emptyDir: {}}
      - {name: public, secret: {secretName: public, defaultMode: 0444}}
      - {name: private, secret: {secretName: private, defaultMode: 0440}}
    extraVolumeMounts:
      - {name: tools, mountPath: /opt/tools}
      - {name: datasets, mountPath: /datasets}
      - {name: public, mountPath: /var/run/public}
      - {name: private, mountPath: /private}
privateCA: |
  -----BEGIN CERTIFICATE-----
  -----END CERTIFICATE-----
proxy:
  url: http://proxy.example.org:3128
  noProxy: [git.example.org]
networkPolicy:
  extraEgress:
    - {to: [{ipBlock: {cidr: 10.1.2.3/32}}], ports: [{port: 3128}]}
  coordinators:
    webFrom: [{namespaceSelector: {matchLabels: {kubernetes.io/metadata.name: ingress}}}]
monitoring:
  labels: {release: prometheus}
  podMonitor: true
  prometheusRule: true
