# Deploys a cluster of nodes and its archiver. docs/operations/containers.md has the commands that create the Secrets and
# found the cluster. First build the image, push it to a registry that your machines can reach, and set its
# name under `images` below:
#   docker build -t registry.example/shardkv:0.19.0 . && docker push registry.example/shardkv:0.19.0
#
# Nothing here runs `shardkv init`. After a loss of the volumes, it would found an empty cluster, whose clients
# would take their data for deleted.
apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization
resources: [nodes.yaml, archiver.yaml]
# Uncomment the next line to get the certificates from cert-manager.
# components: [cert-manager]
images:
  - {name: shardkv, newName: registry.example/shardkv, newTag: 0.19.0}
configMapGenerator:
  - name: shardkv-archiver
    literals:
      # The archiver writes here: to a directory on its volume, or to s3://bucket/prefix. Each cluster needs a
      # location of its own. If you change it, `kubectl apply` restarts the archiver.
      - LOCATION=/var/lib/shardkv/backups
