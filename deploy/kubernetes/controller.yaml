# Runs three controllers. The image is set in kustomization.yaml.
apiVersion: v1
kind: Service
metadata: {name: shardkv-controller, labels: {app: shardkv-controller}}
spec:
  clusterIP: None
  # A replica is ready only once it has a leader, so replicas must be able to resolve each other before that.
  publishNotReadyAddresses: true
  selector: {app: shardkv-controller}
  ports:
    - {name: shardkv, port: 7400}
    - {name: web, port: 7500}
    - {name: metrics, port: 7600}
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata: {name: shardkv-controller}
spec:
  maxUnavailable: 1
  selector: {matchLabels: {app: shardkv-controller}}
---
apiVersion: apps/v1
kind: StatefulSet
metadata: {name: shardkv-controller}
spec:
  serviceName: shardkv-controller
  replicas: 3  # This is one Raft group. Add replicas with `shardkv admin member`, not by scaling.
  podManagementPolicy: Parallel
  selector: {matchLabels: {app: shardkv-controller}}
  template:
    metadata:
      labels: {app: shardkv-controller}
      annotations: {prometheus.io/scrape: "true", prometheus.io/port: "7600"}
    spec:
      terminationGracePeriodSeconds: 30
      securityContext: {runAsUser: 10001, runAsGroup: 10001, runAsNonRoot: true, fsGroup: 10001, fsGroupChangePolicy: OnRootMismatch}
      affinity:
        podAntiAffinity:
          preferredDuringSchedulingIgnoredDuringExecution:
            - weight: 100
              podAffinityTerm:
                topologyKey: kubernetes.io/hostname
                labelSelector: {matchLabels: {app: shardkv-controller}}
      containers:
        - name: shardkv
          image: shardkv
          env:
            # Clients get the addresses below from the cluster, so they must resolve in every namespace.
            - {name: NAMESPACE, valueFrom: {fieldRef: {fieldPath: metadata.namespace}}}
          command: ["/bin/sh", "-c"]
          args:
            - >-
              exec shardkv serve controller --id $((${HOSTNAME##*-} + 1))
              --peers shardkv-controller-0.shardkv-controller.${NAMESPACE}.svc:7400,shardkv-controller-1.shardkv-controller.${NAMESPACE}.svc:7400,shardkv-controller-2.shardkv-controller.${NAMESPACE}.svc:7400
              --listen 0.0.0.0:7400 --web 0.0.0.0:7500 --web-host shardkv-controller --metrics 0.0.0.0:7600
              --cluster kubernetes --data /var/lib/shardkv/data
              --secret-file /run/shardkv/secret --log-format json
          ports:
            - {name: shardkv, containerPort: 7400}
            - {name: web, containerPort: 7500}
            - {name: metrics, containerPort: 7600}
          # With TLS, replace the grpc probe by `shardkv health 127.0.0.1:7400 --ready`, which needs no
          # certificate. Without --alive or --ready, one bad Secret would fail that command in all pods.
          startupProbe:
            exec: {command: ["shardkv", "health", "127.0.0.1:7400", "--alive"]}
            periodSeconds: 2
            timeoutSeconds: 5
            failureThreshold: 60
          readinessProbe:
            grpc: {port: 7400}
            periodSeconds: 2
            timeoutSeconds: 3
          livenessProbe:
            exec: {command: ["shardkv", "health", "127.0.0.1:7400", "--alive"]}
            periodSeconds: 20
            timeoutSeconds: 10
            failureThreshold: 6
          resources:
            requests: {cpu: 250m, memory: 256Mi}
            limits: {memory: 1Gi}
          volumeMounts:
            - {name: data, mountPath: /var/lib/shardkv}
            - {name: secret, mountPath: /run/shardkv, readOnly: true}
      volumes:
        - {name: secret, secret: {secretName: shardkv, defaultMode: 0440}}
  volumeClaimTemplates:
    - metadata: {name: data}
      spec:
        accessModes: [ReadWriteOnce]
        # `kubectl apply` cannot change this size. To enlarge the volumes, patch their claims instead.
        resources: {requests: {storage: 2Gi}}
