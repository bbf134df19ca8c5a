# Each has a name of its own, by which the others find it, also before it is ready.
apiVersion: v1
kind: Service
metadata:
  name: steading
  labels: {app.kubernetes.io/name: steading-coordinator}
spec:
  clusterIP: None
  publishNotReadyAddresses: true
  selector: {app.kubernetes.io/name: steading-coordinator}
  ports:
    - {name: grpc, port: 7000}
    - {name: metrics, port: 9464}
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: steading
spec:
  maxUnavailable: 1
  # One that does not get ready must not hold up the upgrade of its node.
  unhealthyPodEvictionPolicy: AlwaysAllow
  selector:
    matchLabels: {app.kubernetes.io/name: steading-coordinator}
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: steading
spec:
  # Before you reduce this, run `stead cluster remove`: a deleted pod still counts toward the quorum.
  replicas: 3
  serviceName: steading
  # They need each other to start.
  podManagementPolicy: Parallel
  selector:
    matchLabels: {app.kubernetes.io/name: steading-coordinator}
  template:
    metadata:
      labels: {app.kubernetes.io/name: steading-coordinator}
      annotations: {prometheus.io/scrape: 'true', prometheus.io/port: '9464'}
    spec:
      # For the pools: ../agents/rights.yaml has all that it may do.
      automountServiceAccountToken: true
      serviceAccountName: steading
      terminationGracePeriodSeconds: 60
      securityContext:
        runAsNonRoot: true
        runAsUser: 65532
        runAsGroup: 65532
        fsGroup: 65532
        fsGroupChangePolicy: OnRootMismatch
        seccompProfile: {type: RuntimeDefault}
      topologySpreadConstraints:
        - maxSkew: 1
          topologyKey: topology.kubernetes.io/zone
          whenUnsatisfiable: ScheduleAnyway
          labelSelector:
            matchLabels: {app.kubernetes.io/name: steading-coordinator}
        - maxSkew: 1
          topologyKey: kubernetes.io/hostname
          whenUnsatisfiable: DoNotSchedule
          labelSelector:
            matchLabels: {app.kubernetes.io/name: steading-coordinator}
      containers:
        - name: coordinator
          image: steading/coordinator:0.3.0-dev
          args:
            - --data-dir=/data
            - --discover
            - --object-store=$(OBJECT_STORE)
            - --listen=https://0.0.0.0:7000
            - --advertise=https://$(POD).steading.$(NAMESPACE).svc:7000
            - --pools=steading-agents
            - --metrics=0.0.0.0:9464
            - --log-format=json
          env:
            - {name: POD, valueFrom: {fieldRef: {fieldPath: metadata.name}}}
            - {name: NAMESPACE, valueFrom: {fieldRef: {fieldPath: metadata.namespace}}}
            - {name: OBJECT_STORE, valueFrom: {configMapKeyRef: {name: steading, key: object_store}}}
          ports:
            - {name: grpc, containerPort: 7000}
            - {name: metrics, containerPort: 9464}
          # Never whether there is a leader: to start it again would bring none back.
          livenessProbe:
            httpGet: {path: /healthz, port: metrics}
            periodSeconds: 10
            timeoutSeconds: 5
            failureThreshold: 6
          readinessProbe:
            httpGet: {path: /readyz, port: metrics}
            periodSeconds: 5
            timeoutSeconds: 5
          resources:
            requests: {cpu: '1', memory: 2Gi}
            limits: {memory: 4Gi}
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
          volumeMounts:
            - {name: data, mountPath: /data}
            - {name: tmp, mountPath: /tmp}
      volumes:
        - {name: tmp, emptyDir: {}}
  volumeClaimTemplates:
    - metadata:
        name: data
      spec:
        accessModes: [ReadWriteOnce]
        # The local blob cache uses up to 50 GiB of this volume. Smaller volumes fill up and are often slower.
        resources: {requests: {storage: 100Gi}}
---
# Whom the object store lets in, and who makes the pods of agents.
apiVersion: v1
kind: ServiceAccount
metadata:
  name: steading
automountServiceAccountToken: false
