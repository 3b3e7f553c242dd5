# cert-manager issues these from your Issuer `shardkv`, and renews them when a third of their lifetime is left.
apiVersion: cert-manager.io/v1
kind: Certificate
metadata: {name: shardkv-node}
spec:
  secretName: shardkv-node-issued
  issuerRef: {kind: Issuer, name: shardkv}
  # In another namespace, replace `default`. Clients dial the first name, and then the pods' own names.
  dnsNames: [shardkv.default.svc, "*.shardkv.default.svc"]
  uris: ["shardkv://shardkv"]  # This names the cluster, so never change it after the founding.
  usages: [digital signature, server auth, client auth]  # The nodes are each other's clients.
  privateKey: {algorithm: ECDSA, size: 256, rotationPolicy: Always}
---
# An application's certificate is like this one, with its own user as the common name.
apiVersion: cert-manager.io/v1
kind: Certificate
metadata: {name: shardkv-admin}
spec:
  secretName: shardkv-admin-issued
  issuerRef: {kind: Issuer, name: shardkv}
  commonName: root
  usages: [digital signature, client auth]
  privateKey: {algorithm: ECDSA, size: 256, rotationPolicy: Always}
