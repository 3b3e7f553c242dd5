# Deploys three controllers and one group. First build the image, push it to a registry that your nodes can
# reach, and set its name under `images` below:
#   docker build -t registry.example/shardkv:0.19.0 . && docker push registry.example/shardkv:0.19.0
# Then create the secret, and apply everything:
#   kubectl create secret generic shardkv --from-literal=secret="$(head -c 32 /dev/urandom | base64)"
#   kubectl apply -k deploy/kubernetes
apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization
resources: [controller.yaml, group-1.yaml, join.yaml]
images:
  - {name: shardkv, newName: registry.example/shardkv, newTag: 0.19.0}
patches:
  - target: {kind: StatefulSet|Job}
    patch: '[{"op": "add", "path": "/spec/template/spec/containers/0/imagePullPolicy", "value": "IfNotPresent"}]'
