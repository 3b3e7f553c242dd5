# Makes the pods use certificates from cert-manager. docs/operations/containers.md says how to turn this on.
#
# The CA file still comes from your own Secrets. The ca.crt that cert-manager writes may be your company's root,
# whose other CAs could then issue admins. It also cannot hold two CAs while one replaces the other.
apiVersion: kustomize.config.k8s.io/v1alpha1
kind: Component
resources: [certificates.yaml]
patches:
  - patch: |-
      apiVersion: apps/v1
      kind: StatefulSet
      metadata: {name: shardkv}
      spec:
        template:
          spec:
            containers:
              - name: shardkv
                env:
                  - {name: SHARDKV_TLS_CERT, value: /run/shardkv-issued/tls.crt}
                  - {name: SHARDKV_TLS_KEY, value: /run/shardkv-issued/tls.key}
                volumeMounts:
                  - {name: issued, mountPath: /run/shardkv-issued, readOnly: true}
            volumes:
              - {name: issued, secret: {secretName: shardkv-node-issued, defaultMode: 0440}}
  - patch: |-
      apiVersion: apps/v1
      kind: StatefulSet
      metadata: {name: shardkv-archiver}
      spec:
        template:
          spec:
            containers:
              - name: shardkv
                env:
                  - {name: SHARDKV_TLS_CERT, value: /run/shardkv-issued/tls.crt}
                  - {name: SHARDKV_TLS_KEY, value: /run/shardkv-issued/tls.key}
                volumeMounts:
                  - {name: issued, mountPath: /run/shardkv-issued, readOnly: true}
            volumes:
              - {name: issued, secret: {secretName: shardkv-admin-issued, defaultMode: 0440}}
