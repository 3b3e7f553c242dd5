"""Each procedure of docs/operations/containers.md works on the built image, under a real control plane.

The tests share one cluster. Each can run alone, and leaves three healthy pods with all keys written so far.
"""

import re

import pytest

from tests.containers.kubernetes.cluster import start_cluster
from tests.containers.kubernetes.image import built_image
from tests.containers.kubernetes.reader import DOMAIN, FIRST_LOCATION, MANIFESTS, Application, Reader, blocks
from tests.containers.kubernetes.sandbox import S3_BUCKET, S3_ENDPOINT
from tests.helpers.refusals import assert_refused

pytestmark = [pytest.mark.containers, pytest.mark.timeout(1200)]

CLAIMS = "data-shardkv-0 data-shardkv-1 data-shardkv-2"


@pytest.fixture(scope="module")
def reader(tmp_path_factory):
    with built_image() as image, start_cluster(image, tmp_path_factory.mktemp("kubernetes")) as cluster:
        reader = Reader(cluster)
        reader.type("kubectl label namespace default pod-security.kubernetes.io/enforce=restricted")
        reader.set_image(MANIFESTS)
        create_key, _ = blocks("Create the cluster")
        reader.type(create_key)
        found_cluster(reader)
        yield reader


@pytest.fixture(scope="module")
def application(reader):
    application = Application(reader)
    application.start()
    application.write("first")
    return application


def found_cluster(reader):
    _, found = blocks("Create the cluster")
    assert "every shard serves" in reader.type(found)
    reader.wait_until_healthy()


def give_empty_volume(reader, pod):
    replace, _ = blocks("A volume is lost")
    reader.type(replace.replace("shardkv-2", pod))


def decommission_command(node_id):
    _, decommission = blocks("A volume is lost")
    return decommission.replace("ID", node_id)


def restore_lost_cluster(reader, new_location, secret=""):
    delete, restore, enable_users = blocks("The cluster is lost")
    old_location = reader.location
    reader.type(delete)
    reader.set_location(new_location)
    if secret:
        reader.type(secret)
    found_cluster(reader)
    reader.type(restore.replace(FIRST_LOCATION, old_location))
    reader.type(enable_users)


def keys_in_drill(reader):
    (drill,) = blocks("Restore drill")
    return int(re.search(r"restored ([\d,]+) keys", reader.type(drill))[1].replace(",", ""))


def keys_in_cluster(reader):
    return int(reader.type("kv count"))


def test_a_created_cluster_has_a_machine_and_a_zone_for_each_pod(reader, application):
    pods = reader.get("pods -l app=shardkv").values()
    assert len({pod["spec"]["nodeName"] for pod in pods}) == 3
    assert sorted(node["zone"] for node in reader.status()["nodes"]) == ["a", "b", "c"]
    assert "PermissionDenied" in application.attempt("shardkv admin node pause").stderr
    assert "other users" not in reader.type("kubectl logs shardkv-0; kubectl logs shardkv-archiver-0")
    assert reader.attempt("kubectl exec shardkv-0 -- touch /opt/shardkv/file").returncode == 1


def test_a_probe_finds_valid_bytecode_for_all_of_its_modules(reader):
    command = "kubectl exec shardkv-0 -- env PYTHONVERBOSE=1 shardkv health localhost:7400 --alive"
    sources = re.findall(r"# code object from '?([^'\s]+)", reader.attempt(command).stderr)
    assert sources and [path for path in sources if not path.endswith(".pyc")] == []


def test_the_drill_restores_the_archived_keys_and_leaves_nothing(reader, application):
    application.write("drill")
    reader.wait_until_archived()
    list_volume = "kubectl exec shardkv-archiver-0 -- ls /var/lib/shardkv"
    before = reader.type(list_volume)
    assert keys_in_drill(reader) == keys_in_cluster(reader)
    assert reader.type(list_volume) == before


def test_the_update_loop_replaces_each_pod_under_load(reader, application):
    (update,) = blocks("Update")
    before = reader.containers_of_nodes()
    with application.checked_load("update"):
        reader.type(update)
        reader.wait_until_healthy()
    assert not before & reader.containers_of_nodes()
    endings = [log.read_text().splitlines()[-1] for log in reader.cluster.state.glob("pods/*-shardkv-?/*.log")]
    assert endings.count("kubelet: the container exited with 0") >= 3, "the nodes obey SIGTERM"


def test_volumes_are_enlarged_while_the_pods_keep_running(reader):
    (enlarge,) = blocks("Enlarge the volumes")
    before = reader.containers_of_nodes()
    reader.type(enlarge)
    reader.type(f"kubectl apply -k {MANIFESTS}")
    spec = reader.get("statefulsets")["shardkv"]["spec"]
    assert spec["replicas"] == 3
    assert spec["volumeClaimTemplates"][0]["spec"]["resources"]["requests"] == {"storage": "50Gi"}
    reader.wait_for(lambda: all(node["spare_bytes"] > 40e9 for node in reader.status()["nodes"]))
    assert reader.containers_of_nodes() == before


def test_renewed_certificates_are_used_without_a_restart_and_the_old_ones_are_revoked(reader, application):
    (revoke,) = blocks("Renew and revoke certificates")
    before = reader.containers_of_nodes()
    reader.type("cp -r pki old")
    assert reader.attempt("cd deploy && issue").returncode, "a new CA would replace the cluster's"
    assert not (reader.cluster.home / "deploy/pki").exists()
    with application.checked_load("renewal"):
        reader.type("issue")
        # The command refuses while a process still uses an old certificate.
        reader.wait_for(lambda: reader.attempt(revoke).returncode == 0)
        reader.wait_until_healthy()
    assert reader.containers_of_nodes() == before

    reader.type("tar -cf - --exclude ca.key old | kubectl exec -i shardkv-archiver-0 -- tar -xC /tmp")
    for name in ("root", f"{DOMAIN}/node"):
        refusal = reader.attempt(f"kv count --tls-cert /tmp/old/{name}.pem --tls-key /tmp/old/{name}.key")
        assert refusal.returncode and "revoked" in refusal.stderr
    application.write("renewed")

    reader.type(revoke.replace("--node $domain --for-user root --keep-newest", "--for-user app"))
    assert "revoked" in application.attempt("shardkv count").stderr
    application.renew_certificate()
    assert application.attempt("shardkv count").returncode == 0
    reader.wait_until_archived()

    assert not [name for name, secret in reader.get("secrets").items() if "ca.key" in secret["data"]]
    assert not list(reader.cluster.state.glob("pods/**/ca.key"))


def test_a_bad_secret_fails_no_probe_and_is_reported(reader, application):
    def run_probes():
        for name, pod in reader.get("pods -l app=shardkv").items():
            for kind in ("startupProbe", "livenessProbe", "readinessProbe"):
                command = pod["spec"]["containers"][0][kind]["exec"]["command"]
                reader.type(f"kubectl exec {name} -- {' '.join(command)}")

    before = reader.containers_of_nodes()
    with application.checked_load("secret"):
        reader.type("secret shardkv-node --from-literal node.pem=garbage")  # The other files disappear.
        for number in range(3):
            has_key = f"kubectl exec shardkv-{number} -- test -e /run/shardkv/node.key"
            reader.wait_for(lambda has_key=has_key: reader.attempt(has_key).returncode == 1)
        reader.wait_for(lambda: "/run/shardkv/node.key" in reader.attempt("kv status").stdout)
        run_probes()
        reader.type("secret shardkv-node --from-file pki/$domain")
        reader.wait_until_healthy()
    assert reader.containers_of_nodes() == before


def test_the_ca_is_replaced_under_load_without_a_restart(reader, application):
    function, trust_both, use_new, drop_old = blocks("Replace the CA")
    before = reader.containers_of_nodes()
    reader.type("rm -rf old")
    with application.checked_load("authority"):
        for step, directory, ca in (
            (trust_both, "pki", "both.pem"),
            (use_new, "new", "both.pem"),
            (drop_old, "pki", "pki/ca.pem"),
        ):
            reader.type(function + step)
            status = reader.status()
            assert not status["problems"]
            for replica in status["controllers"].values():
                assert len(replica["certificates"]["authorities"]) == (2 if ca == "both.pem" else 1)
            application.renew_certificate(directory, ca)
    assert reader.containers_of_nodes() == before

    reader.type("tar -cf - old/root.* | kubectl exec -i shardkv-archiver-0 -- tar -xC /tmp")
    old_admin = "--tls-cert /tmp/old/root.pem --tls-key /tmp/old/root.key"
    assert_refused(reader.attempt(f"kv count {old_admin} --timeout 2"), 3, "trusted CA")
    reader.type("rm -r old")

    # The nodes' connections to each other are older than the new CA, so one of them makes new ones.
    reader.type("kubectl delete pod shardkv-0")
    reader.wait_until_healthy()
    application.write("new-ca")
    reader.wait_until_archived()
    assert application.incomplete_batches() == []


def test_no_pod_is_evicted_until_a_lost_volume_is_rebuilt(reader, application):
    (old_id,) = (node["id"] for node in reader.status()["nodes"] if node["address"].startswith("shardkv-2."))
    can_stop = f"kv admin node can-stop shardkv-0.{DOMAIN}"
    reader.wait_for(lambda: reader.may_evict("shardkv-0"))
    with application.checked_load("volume"):
        reader.type("destroy-volume data-shardkv-2")
        give_empty_volume(reader, "shardkv-2")
        reader.advice(f"decommission {old_id}")

        # The emptied pod runs and has registered, so only its readiness probe can hold the eviction back.
        reader.wait_for(lambda: len(reader.status()["nodes"]) == 4)
        probe = reader.get("pods")["shardkv-2"]["spec"]["containers"][0]["readinessProbe"]["exec"]["command"]
        assert reader.attempt(f"kubectl exec shardkv-2 -- {' '.join(probe)}").returncode == 1
        assert_refused(reader.attempt(can_stop), 1, "cannot stop now")
        assert not reader.may_evict("shardkv-0")

        # The eviction is allowed no earlier than it is safe.
        reader.type(decommission_command(old_id).replace("--wait", ""))
        reader.wait_for(lambda: reader.may_evict("shardkv-0"))
        reader.type(can_stop)
        reader.type(decommission_command(old_id))

        machine = reader.get("pods")["shardkv-0"]["spec"]["nodeName"]
        reader.type(f"kubectl drain {machine} --pod-selector app=shardkv --delete-emptydir-data")
        reader.type(f"kubectl uncordon {machine}")
        reader.wait_until_healthy()
    assert application.incomplete_batches() == []


def test_a_lost_majority_is_recovered_with_the_keys_that_only_the_archive_has(reader, application):
    give_empty_volumes, rebuild, decommission, put_back = blocks("A majority is lost")
    old_ids = [node["id"] for node in reader.status()["nodes"] if not node["address"].startswith("shardkv-0.")]
    # The survivor is cut off first, so it lacks the last writes. Its link is named after its address.
    link = "pod" + reader.get("pods")["shardkv-0"]["status"]["podIP"].rpartition(".")[2]
    reader.type(f"ip link set {link} down")
    application.write("majority")
    reader.wait_until_archived()
    reader.type("destroy-volume data-shardkv-1 data-shardkv-2")
    reader.type(give_empty_volumes)
    reader.type(f"ip link set {link} up")

    (recover,) = reader.advice("shardkv recover")
    assert "is the only voter" in reader.type(recover)
    assert "the map is rebuilt" in reader.type(rebuild)
    for node_id in old_ids:
        reader.advice(f"decommission {node_id}")
        assert "is decommissioned" in reader.type(decommission.replace("ID", node_id))
    assert application.incomplete_batches() == ["majority"]
    assert "are back" in reader.type(put_back.replace(FIRST_LOCATION, reader.location))
    assert application.incomplete_batches() == []
    reader.wait_until_healthy()


def test_a_lost_cluster_is_restored_from_the_volume_of_the_archiver(reader, application):
    application.write("cluster")
    reader.wait_until_archived()
    reader.type(f"destroy-volume {CLAIMS}")
    restore_lost_cluster(reader, f"{FIRST_LOCATION}-2")
    assert application.incomplete_batches() == []

    # The new location protects the restored keys too.
    reader.wait_until_archived()
    assert keys_in_drill(reader) == keys_in_cluster(reader)


def test_an_archiver_that_has_lost_its_volume_makes_a_new_backup(reader, application):
    reader.type("destroy-volume backups-shardkv-archiver-0")
    reader.type("kubectl delete pvc/backups-shardkv-archiver-0 pod/shardkv-archiver-0")
    reader.wait_until_archived()
    assert keys_in_drill(reader) == keys_in_cluster(reader)


def test_backups_in_s3_survive_the_loss_of_all_volumes_and_secrets(reader, application):
    (use_s3,) = blocks("Back up to S3")
    variables = {"AWS_ENDPOINT_URL": S3_ENDPOINT, "AWS_ACCESS_KEY_ID": "test", "AWS_SECRET_ACCESS_KEY": "test"}
    (reader.cluster.home / "pki/s3.env").write_text(
        "".join(f"{name}={value}\n" for name, value in variables.items())
    )
    reader.set_location(f"s3://{S3_BUCKET}/first")
    reader.type(use_s3)
    reader.wait_until_archived()
    application.write("s3")
    reader.wait_until_archived()

    reader.type(f"destroy-volume {CLAIMS} backups-shardkv-archiver-0")
    reader.type("kubectl delete statefulsets,services,secrets,pvc --field-selector metadata.name!=kubernetes")
    restore_lost_cluster(reader, f"s3://{S3_BUCKET}/second", secret=use_s3.splitlines()[0])
    assert application.incomplete_batches() == []


def test_the_set_grows_and_shrinks_under_load(reader, application):
    grow, shrink = blocks("Grow and shrink")
    with application.checked_load("scale"):
        reader.type(grow)
        reader.wait_until_healthy(pods=5)
        reader.type(f"kubectl apply -k {MANIFESTS}")
        assert reader.get("statefulsets")["shardkv"]["spec"]["replicas"] == 5

        # An operator who keeps the claim gets the decommissioned node back, and is told so.
        reader.type(shrink.replace("kubectl delete pvc", "kubectl wait --for delete pod/shardkv-4 #") + grow)
        reader.wait_for(lambda: "is decommissioned, but still runs" in reader.attempt("kv status").stdout)
        assert not reader.may_evict("shardkv-0")

        reader.type(shrink)
        reader.type(shrink.replace("--replicas 4", "--replicas 3").replace("shardkv-4", "shardkv-3"))
        reader.wait_until_healthy()
    assert application.incomplete_batches() == []
