"""The manifests of nodes are valid, and protect the majorities. `test_procedures.py` runs them."""

import re

import kubernetes_validate
import pytest
import yaml

from shardkv import __version__
from shardkv_ops.process.child import STOP_SECONDS
from tests.check.sources import ROOT
from tests.cluster.hosts import Hosts
from tests.cluster.hosts import pytestmark as needs_namespaces
from tests.containers.engine import Engine, run_offline
from tests.helpers.waiting import until

pytestmark = pytest.mark.processes

DIRECTORY = "deploy/kubernetes-nodes"


def render(directory):
    return list(yaml.safe_load_all(run_offline("kubectl", "kustomize", ROOT / directory)))


def test_the_manifests_are_valid_and_protect_the_majorities():
    documents = {(each["kind"], each["metadata"]["name"]): each for each in render(DIRECTORY)}
    for document in documents.values():
        for version in ("1.31", "1.35"):
            kubernetes_validate.validate(document, version, strict=True)
    assert {kind for kind, _ in documents} == {"ConfigMap", "Service", "PodDisruptionBudget", "StatefulSet"}
    assert not re.search(r"\binit(Containers)?\b", yaml.safe_dump(list(documents.values())))
    images = set(re.findall(r"image: (\S+)", yaml.safe_dump(list(documents.values()))))
    assert images == set(re.findall(r"registry\S+:\S+", (ROOT / DIRECTORY / "kustomization.yaml").read_text()))
    assert images == {f"registry.example/shardkv:{__version__}"}
    earlier = {(each["kind"], each["metadata"]["name"]) for each in render("deploy/kubernetes")}
    assert not earlier & documents.keys(), "both clusters run in one namespace while the data moves"

    nodes = documents["StatefulSet", "shardkv"]["spec"]
    pod, selector = nodes["template"]["spec"], nodes["selector"]
    assert "replicas" not in nodes and nodes["updateStrategy"] == {"type": "OnDelete"}
    assert set(nodes["persistentVolumeClaimRetentionPolicy"].values()) == {"Retain"}
    assert documents["Service", "shardkv"]["spec"]["publishNotReadyAddresses"]
    assert documents["PodDisruptionBudget", "shardkv"]["spec"] == {"maxUnavailable": 1, "selector": selector}
    assert pod["affinity"]["podAntiAffinity"]["requiredDuringSchedulingIgnoredDuringExecution"] == [
        {"topologyKey": "kubernetes.io/hostname", "labelSelector": selector}
    ]
    (spread,) = pod["topologySpreadConstraints"]
    assert (spread["topologyKey"], spread["labelSelector"]) == ("topology.kubernetes.io/zone", selector)
    assert "--ready" in pod["containers"][0]["readinessProbe"]["exec"]["command"]
    _, seconds, *_ = pod["containers"][0]["lifecycle"]["preStop"]["exec"]["command"]
    assert seconds == "120" and pod["terminationGracePeriodSeconds"] > int(seconds) + STOP_SECONDS


@needs_namespaces[-1]
def test_the_first_process_obeys_sigterm_before_its_command_sets_a_handler(tmp_path):
    with Hosts(1) as hosts, Engine(tmp_path) as engine:
        command = ["shardkv", "get", "key", "--controllers=127.0.0.1:7400", "--timeout=100"]
        container = engine.start("client", hosts.names[0], command, {})
        until(lambda: "eventpoll" in container.run("ls", "-l", "/proc/1/fd", check=False).stdout, seconds=90)
        assert container.stop(30) == 143
