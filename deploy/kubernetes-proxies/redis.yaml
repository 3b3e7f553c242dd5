# Runs two Redis proxies for the cluster of ../kubernetes-nodes, in the same namespace.
apiVersion: apps/v1
kind: Deployment
metadata: {name: shardkv-redis}
spec:
  replicas: 2
  selector: {matchLabels: {app: shardkv-redis}}
  template:
    metadata:
      labels: {app: shardkv-redis}
    spec:
      automountServiceAccountToken: false
      enableServiceLinks: false
      securityContext:
        runAsUser: 10001
        runAsGroup: 10001
        runAsNonRoot: true
        fsGroup: 10001
        seccompProfile: {type: RuntimeDefault}
      topologySpreadConstraints:
        - maxSkew: 1
          topologyKey: kubernetes.io/hostname
          whenUnsatisfiable: ScheduleAnyway
          labelSelector: {matchLabels: {app: shardkv-redis}}
      containers:
        - name: shardkv
          image: shardkv
          args: [serve, redis, --host=0.0.0.0, "--metrics=0.0.0.0:7482"]
          env:
            - {name: NAMESPACE, valueFrom: {fieldRef: {fieldPath: metadata.namespace}}}
            - {name: SHARDKV_CONTROLLERS, value: "shardkv.$(NAMESPACE).svc:7400"}
            - {name: SHARDKV_TLS_CERT, value: /run/shardkv/redis.pem}
            - {name: SHARDKV_TLS_KEY, value: /run/shardkv/redis.key}
            - {name: SHARDKV_TLS_CA, value: /run/shardkv/ca.pem}
          ports:
            - {name: clients, containerPort: 6379}
            - {name: metrics, containerPort: 7482}
          readinessProbe:
            httpGet: {path: /ready, port: metrics}
            periodSeconds: 5
            timeoutSeconds: 5
          # This does not depend on the cluster, because a restart would lose the proxy's shard map.
          livenessProbe:
            httpGet: {path: /health, port: metrics}
            periodSeconds: 20
            timeoutSeconds: 10
            failureThreshold: 6
          lifecycle:
            # The Service needs a moment to stop sending new connections here.
            preStop: {exec: {command: [sleep, "5"]}}
          resources:
            requests: {cpu: 500m, memory: 512Mi}
            limits: {memory: 2Gi}
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
          volumeMounts:
            - {name: tls, mountPath: /run/shardkv, readOnly: true}
      volumes:
        - {name: tls, secret: {secretName: shardkv-redis, defaultMode: 0440}}
---
apiVersion: v1
kind: Service
metadata: {name: shardkv-redis}
spec:
  selector: {app: shardkv-redis}
  ports:
    - {name: clients, port: 6379, targetPort: clients}
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata: {name: shardkv-redis}
spec:
  maxUnavailable: 1
  selector: {matchLabels: {app: shardkv-redis}}
