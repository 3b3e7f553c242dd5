# Runs one node in each pod. The image is set in kustomization.yaml.
#
# This Service gives each pod its permanent name, and gives clients one name for all pods. It is headless, so
# that a client can skip a node that does not serve. Prometheus finds all replicas at http://NAME:7401/.
apiVersion: v1
kind: Service
metadata: {name: shardkv, labels: {app: shardkv}}
spec:
  clusterIP: None
  # A pod needs its name before it is ready, and while it hands over its leaderships.
  publishNotReadyAddresses: true
  selector: {app: shardkv}
  ports:
    - {name: shardkv, port: 7400}
    - {name: discovery, port: 7401}
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata: {name: shardkv}
spec:
  maxUnavailable: 1  # Any two pods may hold the majority of a group.
  selector: {matchLabels: {app: shardkv}}
---
apiVersion: apps/v1
kind: StatefulSet
metadata: {name: shardkv}
spec:
  serviceName: shardkv
  # Only `kubectl scale` sets `replicas`. With a number here, `kubectl apply` would shrink a set that has grown.
  podManagementPolicy: Parallel
  # Kubernetes' own rolling update cannot wait for `can-stop` beyond the grace period. So it replaces no pod,
  # and the loop in docs/operations/containers.md does.
  updateStrategy: {type: OnDelete}
  # Scaling down by mistake must not delete data.
  persistentVolumeClaimRetentionPolicy: {whenScaled: Retain, whenDeleted: Retain}
  selector: {matchLabels: {app: shardkv}}
  template:
    metadata:
      labels: {app: shardkv}
    spec:
      # This covers the preStop hook, and the 10 s that the node gives its replicas to stop.
      terminationGracePeriodSeconds: 150
      automountServiceAccountToken: false
      enableServiceLinks: false  # A Service named shardkv-node would otherwise set SHARDKV_NODE_PORT.
      securityContext:
        runAsUser: 10001
        runAsGroup: 10001
        runAsNonRoot: true
        fsGroup: 10001
        fsGroupChangePolicy: OnRootMismatch
        seccompProfile: {type: RuntimeDefault}
      affinity:
        podAntiAffinity:
          # The planner takes each pod for a host, so two pods of one machine could get a group's majority.
          # A pod without a machine of its own stays Pending. Remove this rule only for a trial.
          requiredDuringSchedulingIgnoredDuringExecution:
            - topologyKey: kubernetes.io/hostname
              labelSelector: {matchLabels: {app: shardkv}}
      topologySpreadConstraints:
        # DoNotSchedule is stricter, but needs a zone label on every machine.
        - topologyKey: topology.kubernetes.io/zone
          maxSkew: 1
          whenUnsatisfiable: ScheduleAnyway
          labelSelector: {matchLabels: {app: shardkv}}
      containers:
        - name: shardkv
          image: shardkv
          # `kubectl logs` shows the node's log. Each replica has a directory below --data, with its own `log`.
          args:
            - node
            - --address=$(ADDRESS)
            # The node can then start before its name resolves. For IPv6, use --listen=:: instead.
            - --listen=0.0.0.0
            - --join=shardkv-0.$(DOMAIN):7400,shardkv-1.$(DOMAIN):7400,shardkv-2.$(DOMAIN):7400
            - --data=/var/lib/shardkv/data  # The root of the volume belongs to the user root.
            - --zone=$(ZONE)
            - --slots=2  # See `resources` below.
            - --web
            - --log-format=json
          env:
            - {name: POD, valueFrom: {fieldRef: {fieldPath: metadata.name}}}
            - {name: NAMESPACE, valueFrom: {fieldRef: {fieldPath: metadata.namespace}}}
            # Kubernetes 1.35 and later copy this label from the machine to the pod. Without it, ZONE is empty.
            - {name: ZONE, valueFrom: {fieldRef: {fieldPath: "metadata.labels['topology.kubernetes.io/zone']"}}}
            # Clients get the pods' names from the cluster, so they must resolve in every namespace.
            - {name: DOMAIN, value: shardkv.$(NAMESPACE).svc}
            - {name: ADDRESS, value: $(POD).$(DOMAIN)}
            # The hook and `kubectl exec` use these variables too.
            - {name: SHARDKV_CONTROLLERS, value: "$(DOMAIN):7400"}
            - {name: SHARDKV_TLS_CERT, value: /run/shardkv/node.pem}
            - {name: SHARDKV_TLS_KEY, value: /run/shardkv/node.key}
            - {name: SHARDKV_TLS_CA, value: /run/shardkv/ca.pem}
          # The node uses 19 + 4 × slots ports from 7400 on. A NetworkPolicy must allow all of them.
          ports:
            - {name: shardkv, containerPort: 7400}
            - {name: discovery, containerPort: 7401}
            - {name: web, containerPort: 7402}
          # The probes run in the pod, where they need no certificate, so a bad Secret cannot fail them.
          # A restart cannot bring back a quorum, so only readiness goes beyond --alive. `init` needs no ready
          # pod, and none is ready before.
          startupProbe:
            exec: {command: [shardkv, health, "localhost:7400", --alive]}
            periodSeconds: 2
            timeoutSeconds: 5
            failureThreshold: 60
          # A pod is ready once the replicas that belong on it have caught up, or have been rebuilt elsewhere.
          # Until then, the disruption budget lets no other pod be evicted.
          readinessProbe:
            exec: {command: [shardkv, health, "localhost:7400", --ready]}
            periodSeconds: 5
            timeoutSeconds: 5
          livenessProbe:
            exec: {command: [shardkv, health, "localhost:7400", --alive]}
            periodSeconds: 20
            timeoutSeconds: 10
            failureThreshold: 6
          lifecycle:
            # The disruption budget covers only evictions, and readiness is a few seconds old. So a pod that is
            # deleted waits for `can-stop` too. Deleting the whole set may take these two minutes.
            preStop:
              exec:
                command:
                  - timeout
                  - "120"
                  - sh
                  - -c
                  - until shardkv admin node can-stop "$ADDRESS"; do sleep 2; done
          # Each slot needs a core and at least 768 MiB. The controller, the supervisor and the probes need
          # 512 MiB besides, and the caches grow with the rest. There is no CPU limit, because throttling delays
          # heartbeats. Without --slots, the node would count the machine's cores.
          resources:
            requests: {cpu: "2", memory: 3Gi}
            limits: {memory: 3Gi}
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
          volumeMounts:
            - {name: data, mountPath: /var/lib/shardkv}
            - {name: tls, mountPath: /run/shardkv, readOnly: true}
            - {name: tmp, mountPath: /tmp}
      volumes:
        # The files belong to root and to the fsGroup.
        - {name: tls, secret: {secretName: shardkv-node, defaultMode: 0440}}
        - {name: tmp, emptyDir: {}}
  volumeClaimTemplates:
    - metadata: {name: data}
      spec:
        accessModes: [ReadWriteOnce]
        # `kubectl apply` cannot change this size. docs/operations/containers.md says how to enlarge the volumes.
        resources: {requests: {storage: 20Gi}}
