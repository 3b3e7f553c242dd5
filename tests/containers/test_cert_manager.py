"""The manifests for cert-manager request what the pods need, and the pods use what it issues."""

import operator
import shutil
from pathlib import Path

import pytest
import yaml

from shardkv.wire.security.auth import common_name, node_names_in
from shardkv.wire.security.certificate_checks import Holder, client_defect, server_defect
from shardkv.wire.security.tls import Tls, TlsFiles
from tests.check.sources import ROOT
from tests.containers.engine import run_offline
from tests.containers.kubernetes import cert_manager
from tests.containers.kubernetes.cluster import start_cluster
from tests.containers.kubernetes.image import built_image
from tests.containers.kubernetes.reader import DOMAIN, MANIFESTS, Reader, blocks
from tests.wire.own_ca import new_ca

COMPANY = new_ca("company")
OURS, NEXT = new_ca("ours", COMPANY), new_ca("next", COMPANY)


def enable_component(directory):
    file = directory / "kustomization.yaml"
    file.write_text(file.read_text().replace("# components:", "components:"))


def files_in_pod(stateful_set, secrets, directory):
    """Mount the pod's Secrets below `directory`, and return the TLS files that its variables name."""
    pod = stateful_set["spec"]["template"]["spec"]
    (container,) = pod["containers"]
    mounted = {each["name"]: each["secret"]["secretName"] for each in pod["volumes"] if "secret" in each}
    for mount in container["volumeMounts"]:
        assert "subPath" not in mount, "the kubelet would never refresh it"
        for name, text in secrets.get(mounted.get(mount["name"]), {}).items():
            path = Path(f"{directory}{mount['mountPath']}", name)
            path.parent.mkdir(parents=True, exist_ok=True)
            path.write_text(text)
    variables = {each["name"]: each.get("value") for each in container["env"]}
    return Tls(*(f"{directory}{variables[f'SHARDKV_TLS_{name}']}" for name in ("CERT", "KEY", "CA")))


@pytest.mark.processes
def test_the_pods_find_certificates_that_pass_the_checks_of_a_node_and_of_an_admin(tmp_path):
    manifests = shutil.copytree(ROOT / MANIFESTS, tmp_path / "manifests")
    enable_component(manifests)
    documents = list(yaml.safe_load_all(run_offline("kubectl", "kustomize", manifests)))
    sets = {each["metadata"]["name"]: each for each in documents if each["kind"] == "StatefulSet"}
    specs = [each["spec"] for each in documents if each["kind"] == "Certificate"]
    secrets = {spec["secretName"]: cert_manager.issued_files(spec, OURS, COMPANY) for spec in specs}
    secrets |= {name: {"ca.pem": OURS.pem.decode()} for name in ("shardkv-node", "shardkv-admin")}

    node = files_in_pod(sets["shardkv"], secrets, tmp_path / "node")
    for host in (DOMAIN, f"shardkv-0.{DOMAIN}", f"shardkv-12.{DOMAIN}"):
        assert server_defect(TlsFiles(node).presented, Holder.node("shardkv", host)) is None
    admin = files_in_pod(sets["shardkv-archiver"], secrets, tmp_path / "admin")
    assert client_defect(admin) is None
    assert common_name(admin.shown()) == "root" and not node_names_in(admin.shown())
    assert node.ca.read_bytes() == admin.ca.read_bytes() == OURS.pem, "the root would admit other CAs"


@pytest.mark.containers
@pytest.mark.timeout(1200)
def test_a_cluster_is_founded_and_gets_a_new_ca_with_cert_manager(tmp_path):
    def servers():
        status = reader.status()
        groups = [status.get("controllers", {}), *status.get("groups", {}).values()]
        return [reply["certificates"] if reply else {} for group in groups for reply in group.values()]

    def wait_for_servers(condition):
        reader.wait_for(lambda: [condition(each) for each in servers()] == [True] * 9)

    def trust(*authorities):
        (cluster.home / "pki/ca.pem").write_bytes(b"".join(each.pem for each in authorities))
        reader.type(create_secrets)

    def wait_until_trusted(*names):
        wait_for_servers(lambda each: sorted(each.get("authorities", {}).values()) == list(names))

    def reloads_of_nodes():
        """`status` shows only the replicas' CAs. A node's own process checks its files at other times."""
        logs = [
            reader.type(f"kubectl exec shardkv-{n} -- cat /var/lib/shardkv/data/audit.log") for n in range(3)
        ]
        return [log.count("read the TLS files") for log in logs]

    create_key, found = blocks("Create the cluster")
    (create_secrets,) = blocks("Use cert-manager")
    _issue, apply, *start = found.splitlines()
    with built_image() as image, start_cluster(image, tmp_path) as cluster:
        reader = Reader(cluster)
        reader.type("kubectl label namespace default pod-security.kubernetes.io/enforce=restricted")
        reader.set_image(MANIFESTS)
        cert_manager.install(reader)
        enable_component(cluster.home / MANIFESTS)
        reader.type(create_key)
        trust(OURS)
        reader.type(apply)
        cert_manager.issue_all(reader, OURS, COMPANY)
        assert "every shard serves" in reader.type("\n".join(start))
        reader.wait_until_healthy()
        reader.type("kv put key value")
        before = reader.containers_of_nodes()

        earlier_reloads = reloads_of_nodes()
        trust(OURS, NEXT)
        wait_until_trusted("CN=next", "CN=ours")
        reader.wait_for(lambda: all(map(operator.gt, reloads_of_nodes(), earlier_reloads)))
        old_ids = {each["id"] for each in servers()}
        cert_manager.issue_all(reader, NEXT, COMPANY)
        wait_for_servers(lambda each: bool(each) and each["id"] not in old_ids)
        trust(NEXT)
        wait_until_trusted("CN=next")

        reader.wait_until_healthy()
        reader.wait_until_archived()
        assert reader.type("kv get key").strip() == "value"
        assert reader.containers_of_nodes() == before
