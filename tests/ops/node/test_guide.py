"""Follows the operator's pages in network namespaces, with TLS, access control and a checked workload."""

import json
import re
import shlex
import shutil
import subprocess
import sys
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from datetime import UTC, datetime

import pytest

from scripts.protoc import INSTALLATION
from tests.check.sources import ROOT
from tests.cluster.hosts import Hosts
from tests.cluster.hosts import pytestmark as needs_namespaces
from tests.compat.stored_clusters import as_bytes, expected, unpack
from tests.gateway.grpc_example import counted, install_node_client
from tests.helpers.waiting import until
from tests.ops.node.machines import ADMIN, WHEEL, Machines
from tests.ops.node.manual import blocks
from tests.ops.node.placement import is_settled
from tests.ops.node.workload import KEYS

pytestmark = [pytest.mark.timeout(400), needs_namespaces[-1]]

# The Node example calls as fast as it can, which would keep a core busy for minutes. Node loads this module
# first, so that the example pauses for 50 ms after each result.
PACING = """
const log = console.log;
console.log = (value) => {
  log(value);
  Atomics.wait(new Int32Array(new SharedArrayBuffer(4)), 0, 0, 50);
};
"""


def python_client():
    """A script that generates the stub and runs the client of docs/guide/grpc.md, beside the certificates."""
    page = (ROOT / "docs/guide/grpc.md").read_text().partition("## Load balancers")[0]
    stub, program = re.findall(r"^```(?:text|python)\n(.*?)^```$", page, re.MULTILINE | re.DOTALL)
    python = f'python() {{ {shlex.quote(sys.executable)} "$@"; }}'
    compiler = f"export PYTHONPATH={shlex.quote(str(INSTALLATION))}"  # `make venv` has put grpcio-tools there.
    return f"{python}\n{compiler}\ncd pki\n{stub}python -c {shlex.quote(program)}"


@pytest.mark.processes
def test_the_guide_leads_to_a_cluster_that_grows_shrinks_and_repairs_itself(tmp_path):
    certificates, install, init, _ = blocks(r"\d\. ")
    add_machine, retire = blocks("Add and retire")
    exports = init[: init.index("shardkv init")]
    with Hosts(6, "10.0.0") as hosts, ExitStack() as stack:
        machines, addresses = Machines(hosts, tmp_path, with_nursery=range(5)), hosts.addresses
        stack.callback(machines.close)

        def admin(text):
            return machines.type(ADMIN, exports + text)

        def add_node(host, slots=1):
            machines.type(
                host, install.replace("--address 10.0.0.1", f"--address {addresses[host]} --slots {slots}")
            )

        def background(text, **options):
            process = stack.enter_context(machines.start(ADMIN, f"{exports}{text}", **options))
            stack.callback(process.kill)
            return process

        def wait_until_settled(*hosts):
            """`top` reports again and again, which costs less than a command for each poll."""
            top = background("exec shardkv top -o json --interval 0.5 --timeout 60")
            deadline, wanted = time.monotonic() + 120, [addresses[host] for host in hosts]
            while not is_settled(status := json.loads(top.stdout.readline()), wanted, 2):
                assert time.monotonic() < deadline, (status["problems"], status["notes"], status["nodes"])
                assert workload.poll() is None
            top.kill()
            return status

        def wait_for_writes():
            """Wait until the workload has written to every key once more."""
            wanted = progress.stat().st_size + len(KEYS) + 1
            while progress.stat().st_size < wanted:
                assert workload.poll() is None
                time.sleep(0.05)

        machines.publish(0, 1, 2)
        machines.type(ADMIN, certificates)
        for host in range(3):
            add_node(host)
        shown = machines.type(ADMIN, init.replace("--admin root", "--admin root --replace-after 10"))
        shown += admin("shardkv status")
        assert shown.count("follower") == 4 and shown.count(" active ") == 3 and "\n!" not in shown, shown
        token = re.search(r"cannot be shown again: (\S+)", shown)[1]
        location = unpack("4a9a316e", "backup", tmp_path)
        newest = max((location / "backups").iterdir()).stem
        admin(f"shardkv restore {location} {newest} --no-merge-users")  # The guide adds a user `app` too.
        admin(*blocks("Connect an application"))

        # The clerk knows only the node that is retired first.
        (progress := tmp_path / "progress").touch()
        variables = "SHARDKV_CONTROLLERS=10.0.0.1:7400 SHARDKV_TLS_CERT=pki/app.pem SHARDKV_TLS_KEY=pki/app.key"
        program = shlex.join([sys.executable, str(ROOT / "tests/ops/node/workload.py"), str(progress)])
        workload = background(f"{variables} exec {program}", stdin=subprocess.PIPE)
        wait_for_writes()

        admin(add_machine + add_machine.replace("10.0.0.4", "10.0.0.5"))
        add_node(3, slots=2)
        add_node(4)
        status = wait_until_settled(0, 1, 2, 3, 4)
        assert [node["used_slots"] for node in status["nodes"]] == [1, 1, 1, 2, 1]

        shown = admin(f"{retire}shardkv admin node list")
        assert "is decommissioned" in shown and "found 1 revoked" in shown and shown.count(" active ") == 4, (
            shown
        )
        assert "its certificate is revoked" in shown
        wait_until_settled(1, 2, 3, 4)
        machines.kill(0)
        wait_for_writes()

        machines.kill(1)
        status = wait_until_settled(2, 3, 4)
        assert [node["state"] for node in status["nodes"]][1:] == ["active"] * 3
        fetch = shlex.join([sys.executable, str(ROOT / "tests/ops/node/fetch.py")])
        page, targets = map(json.loads, admin(f"{fetch} 10.0.0.3 root:{token}").splitlines())
        assert len(page["nodes"]) == 4 and any("overcommitted" in line for line in page["node_notes"])
        assert len(targets) == 9 and sum("shardkv_node_slots" in each for each in targets.values()) == 1

        # All controllers lose their disks, and a node restarts before they are back.
        groups = [machines.directories(host, "group-*") for host in (2, 3, 4)]
        for host in (2, 3, 4):
            for directory in machines.directories(host, "controller-*"):
                directory.rename(tmp_path / directory.name)
        machines.kill(2)
        machines.type(2, "systemctl restart shardkv-node")
        machines.kill(3)  # The groups now depend on the restarted node.
        wait_for_writes()
        machines.type(3, "systemctl restart shardkv-node")
        machines.publish(2, 3, 4)
        admin(
            "".join(blocks("All controllers lost|Rebuild the map", "disaster-recovery")).replace(
                ".0.1/", ".0.3/"
            )
        )
        wait_until_settled(2, 3, 4)
        assert [machines.directories(host, "group-*") for host in (2, 3, 4)] == groups

        assert "of 2 groups" in admin("shardkv admin node can-stop 10.0.0.5\nshardkv backup create ./backups")
        machines.kill(4)
        wait_for_writes()
        workload.stdin.close()
        assert workload.wait(60) == 0
        stored, found = expected("4a9a316e"), as_bytes(json.loads(admin("shardkv scan -o json")))
        late = [key.encode() for key in stored["not_in_the_backup"]]
        wanted = {key: value for key, value in as_bytes(stored["pairs"]).items() if key not in late}
        assert {key: value for key, value in found.items() if key not in KEYS} == wanted


@pytest.mark.processes
def test_a_grpc_client_outlives_the_first_machines_and_a_restore_keeps_users_and_revocations(tmp_path):
    certificates, install, init, schedule = blocks(r"\d\. ")
    exports = init[: init.index("shardkv init")]
    command, counts = install_node_client(tmp_path / "client"), tmp_path / "counts"
    (tmp_path / "pacing.cjs").write_text(PACING)
    command.insert(1, f"--require={tmp_path / 'pacing.cjs'}")
    as_app = "SHARDKV_TLS_CERT=pki/app.pem SHARDKV_TLS_KEY=pki/app.key"
    store = "/var/lib/shardkv-backups --key-file backup.key"
    with Hosts(7, "10.0.0") as hosts, ExitStack() as stack:
        machines, first, later = Machines(hosts, tmp_path), (0, 1, 2), (3, 4, 6)
        stack.callback(machines.close)

        def admin(text):
            return machines.type(ADMIN, exports + text)

        def at_address(host, text):
            return re.sub(r"--address \S+", f"--address {hosts.addresses[host]} --slots 1", text)

        def add_nodes(members, text):
            with ThreadPoolExecutor() as pool:
                list(pool.map(lambda host: machines.type(host, at_address(host, text)), members))

        def on_later_machines(text):
            return re.sub(r"10\.0\.0\.([123])", lambda found: hosts.addresses[later[int(found[1]) - 1]], text)

        def wait_for_calls():
            before = counted(counts)
            until(lambda: client.poll() is not None or counted(counts) > before + 10)
            assert client.poll() is None

        def wait_for_archive():
            def is_archived():
                end = json.loads(admin(f"shardkv backup list {store} -o json"))[-1]["archived_until"]
                return end and datetime.fromisoformat(end) > now

            now = datetime.now(UTC)
            until(is_archived)

        def lose(host):
            machines.kill(host)
            (machines.homes[host] / "data").rename(machines.homes[host] / "lost")

        def assert_cannot_rejoin():
            rejoin = on_later_machines(install)
            assert "revoked" in machines.type(
                0, at_address(0, rejoin).replace("shardkv node", "! shardkv node")
            )
            assert not (machines.homes[0] / "node.pid").exists()

        machines.publish(*first)
        machines.type(ADMIN, certificates)
        add_nodes(first, install)
        machines.type(ADMIN, init + schedule.replace("--install", "--install --interval 1"))
        admin(*blocks("Connect an application"))
        assert machines.type(ADMIN, python_client()).split() == ["1", "2", "3"]
        counts.touch()
        program = f"{as_app} exec {shlex.join(command)} kv.example.com:7400 1e9 > {counts}"
        client = stack.enter_context(machines.start(ADMIN, exports + program))
        stack.callback(client.kill)
        wait_for_calls()

        # The client keeps its calls going through a renewal, which restarts no service, and an upgrade.
        started = machines.services()
        shutil.copytree(machines.homes[ADMIN] / "pki", machines.homes[ADMIN] / "old")
        admin(*blocks("Renew", "security"))
        assert machines.services() == started
        for host, name, copy in [(0, "10.0.0.1/node.pem", "node"), (ADMIN, "root.pem", "archive")]:
            old, new = ((machines.homes[ADMIN] / each / name).read_text() for each in ("old", "pki"))
            assert (machines.homes[host] / "etc/shardkv" / copy / "node.pem").read_text() == new != old
        # The old certificate is still valid.
        admin("shardkv admin node groups 1 --tls-cert old/root.pem --tls-key old/root.key")

        started = machines.services()
        for host in (*first, ADMIN):
            (machines.homes[host] / "installed").unlink()
        admin("".join(blocks("How to upgrade", "upgrading")))
        assert not set(started) & set(machines.services())
        for host in (*first, ADMIN):
            assert (machines.homes[host] / "installed").read_text() == f"./{WHEEL}\n"
        wait_for_calls()

        more = certificates.replace("shardkv certs pki --client --name root\n", "")
        machines.type(ADMIN, on_later_machines(more))
        add_nodes(later, install)
        machines.publish(*first, *later)
        until(lambda: admin("shardkv admin node list").count(" active ") == 6)
        shown = admin("".join(f"shardkv admin node decommission {hosts.addresses[n]} --wait\n" for n in first))
        machines.publish(*later)
        for host in first:
            lose(host)
        wait_for_calls()
        client.kill()
        client.wait()

        revoke = re.search("`(shardkv admin revoke .*?)`", shown)[1]
        assert revoke in blocks("Add and retire")[1].splitlines()
        shown = admin(f"{blocks('Schedule backups', 'backups')[0]}\n{revoke}")  # No backup has the revocations.
        assert "revoked 1 certificate, and found 1" in shown and "is complete" in shown, shown
        assert_cannot_rejoin()

        # The archiver has followed the cluster, and finds it again after a restart.
        wait_for_archive()
        machines.kill(ADMIN)
        admin("systemctl restart shardkv-archive")
        visits = admin("shardkv incr visits").strip()  # Only the archive has this write.
        wait_for_archive()

        machines.kill(ADMIN)
        for host in later:
            lose(host)
        with ThreadPoolExecutor() as pool:  # The drill needs no cluster, and must leave the new one empty.
            drill = pool.submit(admin, *blocks("Restore drill", "backups"))
            add_nodes(later, on_later_machines(install))
            machines.type(ADMIN, on_later_machines(init))
        shown = drill.result()
        assert re.search(rf"(?m)^visits\s+{visits}$", shown) and "stopped 2 processes" in shown, shown
        assert "restored 2 users and 0 quotas; access control is on" in shown, shown
        assert not (machines.homes[ADMIN] / "drill").exists()
        restore, enable_users = blocks("The whole cluster is lost", "disaster-recovery")
        shown = admin(restore)
        assert "restored 1 user" in shown and "restored 4 revocations" in shown, shown
        assert "is disabled since a restore" in admin(f"! {as_app} shardkv get visits")
        admin(enable_users)
        assert admin(f"{as_app} shardkv get visits") == visits
        assert "only an admin" in admin(f"! {as_app} shardkv admin user add other --role admin")
        assert_cannot_rejoin()
        until(lambda: any((machines.homes[ADMIN] / "lib/shardkv-backups-2").glob("backups/*")))


def test_three_secured_machines_with_scheduled_backups_need_at_most_16_commands():
    """A command counts once for each machine that runs it, and the loop once for each copy."""
    steps = [text.replace("\\\n", "").splitlines() for text in blocks(r"\d\. ")]
    certificates, install, init, schedule = steps
    (loop,) = [line for step in steps for line in step if re.search("[;&|]", line)]
    assert loop in certificates and loop.count(";") == 2
    assert len(certificates) + 2 + 3 * len(install) + len(init) + len(schedule) <= 16
