apiVersion: v1
kind: PodTemplate
metadata:
  name: any
template:
  spec:
    shareProcessNamespace: true
    initContainers:
      - name: engine
        image: docker:28-dind
        # A sidecar: it answers before the agent starts, and ends after it.
        restartPolicy: Always
        command: [sh, -ec]
        args:
          # No port. Packets that fit into those of a pod: GKE's have 1460 bytes, and larger ones are lost without a word.
          - |
            cp -n /usr/local/bin/docker /usr/local/libexec/docker/cli-plugins/* /client
            exec dockerd-entrypoint.sh dockerd --host=unix:///run/docker.sock --data-root=/engine \
              --mtu=1400 --default-network-opt=bridge=com.docker.network.driver.mtu=1400
        terminationMessagePolicy: FallbackToLogsOnError
        # Jobs have users of their own, who are of no group.
        startupProbe:
          exec: {command: [sh, -c, docker --host=unix:///run/docker.sock version && chmod 666 /run/docker.sock]}
          periodSeconds: 1
          timeoutSeconds: 5
          failureThreshold: 90
        resources:
          requests: {cpu: 100m, memory: 256Mi}
          # Job containers count toward this limit. Set the limit to the agent container's memory
          # request.
          limits: {memory: 11Gi}
        securityContext:
          privileged: true
        volumeMounts:
          - {name: engine, mountPath: /engine}
          - {name: client, mountPath: /client}
          # At the same paths: the engine mounts what the agent and its jobs name.
          - {name: data, mountPath: /data}
          - {name: run, mountPath: /run}
    containers:
      - name: agent
        volumeMounts:
          - {name: run, mountPath: /run}
          # The engine's own `docker`, with `buildx` and `compose`.
          - {name: client, mountPath: /usr/local/sbin, readOnly: true}
          - {name: client, mountPath: /usr/local/lib/docker/cli-plugins, readOnly: true}
    volumes:
      - {name: engine, emptyDir: {}}
      - {name: client, emptyDir: {}}
      - {name: run, emptyDir: {}}
