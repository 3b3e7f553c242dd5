"""The manifests in deploy/kubernetes/, whose pods run `shardkv serve`, work under a real control plane too."""

import re

import pytest

from tests.containers.kubernetes.cluster import start_cluster
from tests.containers.kubernetes.image import built_image
from tests.containers.kubernetes.reader import PATIENCE_SECONDS, Reader

pytestmark = [pytest.mark.containers, pytest.mark.timeout(1200)]

MANIFESTS = "deploy/kubernetes"
SHARDKV = (
    "kubectl exec shardkv-controller-0 -- env SHARDKV_CONTROLLERS=shardkv-controller.default.svc:7400 "
    "SHARDKV_SECRET_FILE=/run/shardkv/secret shardkv"
)


def commands_in_comments(reader, file):
    text = (reader.cluster.home / MANIFESTS / file).read_text()
    return "\n".join(re.findall(r"(?m)^ *#   (kubectl .*)$", text))


def test_replicas_that_are_started_by_hand_serve_and_protect_their_majority(tmp_path):
    with built_image() as image, start_cluster(image, tmp_path) as cluster:
        reader = Reader(cluster)
        reader.set_image(MANIFESTS)
        reader.type(commands_in_comments(reader, "kustomization.yaml"))
        reader.type(f"kubectl wait --for condition=Complete --timeout {PATIENCE_SECONDS}s job --all")
        reader.type(f"{SHARDKV} put key value")
        reader.wait_for(lambda: reader.may_evict("shardkv-group-1-0"))

        reader.type("destroy-volume data-shardkv-group-1-2")
        reader.type("kubectl delete pvc data-shardkv-group-1-2 --wait=false")
        reader.type("kubectl delete pod shardkv-group-1-2")
        reader.wait_for(lambda: "is excluded" in reader.attempt("kubectl logs shardkv-group-1-2").stdout)
        probe = "kubectl exec shardkv-group-1-2 -- shardkv health 127.0.0.1:7400"
        assert "NOT_SERVING" in reader.attempt(probe).stderr
        assert not reader.may_evict("shardkv-group-1-0")
        assert reader.type(f"{SHARDKV} get key").strip() == "value"
