# Deploys the proxies. Remove the one that you do not need, and name the same image as in ../kubernetes-nodes.
# docs/operations/deploy.md has the commands that create their Secrets.
apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization
resources: [http.yaml, redis.yaml]
images:
  - {name: shardkv, newName: registry.example/shardkv, newTag: 0.19.0}
