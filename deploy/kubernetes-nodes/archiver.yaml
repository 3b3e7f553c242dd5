# Archives the logs, makes a daily backup, and keeps 30 of them. It waits until the cluster is founded.
# The pod has an admin's certificate, so `kubectl exec` can run any command in it.
#
# This is a StatefulSet so that the claim with the backups outlives `kubectl delete -k`.
apiVersion: apps/v1
kind: StatefulSet
metadata: {name: shardkv-archiver}
spec:
  serviceName: shardkv-archiver  # Nothing calls the archiver, so this Service need not exist.
  replicas: 1
  podManagementPolicy: Parallel  # An update then also replaces a pod that keeps failing.
  selector: {matchLabels: {app: shardkv-archiver}}
  template:
    metadata:
      labels: {app: shardkv-archiver}
    spec:
      automountServiceAccountToken: false
      enableServiceLinks: false
      securityContext:
        runAsUser: 10001
        runAsGroup: 10001
        runAsNonRoot: true
        fsGroup: 10001
        fsGroupChangePolicy: OnRootMismatch
        seccompProfile: {type: RuntimeDefault}
      containers:
        - name: shardkv
          image: shardkv
          args: [backup, archive, $(LOCATION), --backup-every=24h, --keep=30]
          envFrom:
            - configMapRef: {name: shardkv-archiver}  # kustomization.yaml generates it.
            - secretRef: {name: shardkv-s3, optional: true}
          env:
            - {name: NAMESPACE, valueFrom: {fieldRef: {fieldPath: metadata.namespace}}}
            - {name: SHARDKV_CONTROLLERS, value: "shardkv.$(NAMESPACE).svc:7400"}
            - {name: SHARDKV_TLS_CERT, value: /run/shardkv/root.pem}
            - {name: SHARDKV_TLS_KEY, value: /run/shardkv/root.key}
            - {name: SHARDKV_TLS_CA, value: /run/shardkv/ca.pem}
            - {name: SHARDKV_BACKUP_KEY_FILE, value: /run/shardkv/backup.key}
          # The limit leaves room for a restore drill, which runs a cluster in this pod.
          resources:
            requests: {cpu: 100m, memory: 256Mi}
            limits: {memory: 3Gi}
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
          volumeMounts:
            - {name: backups, mountPath: /var/lib/shardkv}
            - {name: admin, mountPath: /run/shardkv, readOnly: true}
            - {name: tmp, mountPath: /tmp}
      volumes:
        - {name: admin, secret: {secretName: shardkv-admin, defaultMode: 0440}}
        - {name: tmp, emptyDir: {}}
  volumeClaimTemplates:
    - metadata: {name: backups}
      spec:
        accessModes: [ReadWriteOnce]
        resources: {requests: {storage: 100Gi}}
