"""Follows the procedure of docs/operations/failures.md for a renumbered network, on three real nodes."""

import json
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from datetime import UTC, datetime

import pytest

from tests.check.procedures import Procedure
from tests.cluster.hosts import Hosts, ip
from tests.cluster.hosts import pytestmark as needs_namespaces
from tests.helpers.waiting import until
from tests.ops.node.machines import ADMIN, Machines
from tests.ops.node.manual import blocks, steps

pytestmark = [pytest.mark.processes, pytest.mark.timeout(400), needs_namespaces[-1]]

HEADING = "All addresses have changed"
NODES = (0, 1, 2)
STORE = "/var/lib/shardkv-backups --key-file backup.key"
AS_APP = "--tls-cert pki/app.pem --tls-key pki/app.key"


def for_host(host, block):
    """A block that is printed for the first machine, with the addresses of another."""
    for network in ("10.0.0", "10.1.0"):
        for end in (" ", "/"):
            block = block.replace(f"{network}.1{end}", f"{network}.{host + 1}{end}")
    return block


def test_three_machines_move_to_another_network_with_all_keys(tmp_path):
    certificates, install, init, schedule = blocks(r"\d\. ")
    add_alias, start, can_stop, replace, retire, remove_alias, finish = steps(HEADING)
    procedure = Procedure(HEADING)
    with Hosts(6, "10.0.0") as hosts, closing(Machines(hosts, tmp_path, NODES)) as machines:

        def admin(text):
            return machines.type(ADMIN, init[: init.index("shardkv init")] + text)

        def on_each(chosen, block):
            with ThreadPoolExecutor() as pool:
                return list(pool.map(lambda host: machines.type(host, for_host(host, block)), chosen))

        def publish(*networks):
            lines = [f"{network}.{host + 1} kv.example.com\n" for network in networks for host in NODES]
            (machines.homes[ADMIN] / "etc/new").write_text("".join(lines))
            (machines.homes[ADMIN] / "etc/new").replace(machines.homes[ADMIN] / "etc/hosts")

        def status():
            return admin("shardkv status || true")

        def is_active(address):
            return any(address in line and " active " in line for line in status().splitlines())

        def is_healthy():
            shown = status()
            return shown.count(" active ") == 3 and "\n!" not in shown and "10.0.0." not in shown

        def is_archived(moment):
            backups = json.loads(admin(f"shardkv backup list {STORE} -o json"))
            end = backups and backups[-1]["archived_until"]
            return end and datetime.fromisoformat(end) > moment

        publish("10.0.0")
        machines.type(ADMIN, certificates)
        on_each(NODES, install.replace("--web", "--web --slots 1"))
        machines.type(ADMIN, init)
        # The archiver has the harder case: it knows the nodes by their IP addresses.
        old_nodes = ",".join(f"{address}:7400" for address in hosts.addresses[:3])
        admin(schedule.replace("--install", f"--install --interval 1 --controllers {old_nodes}"))
        admin(*blocks("Connect an application"))
        records = [json.dumps({"key": f"{number:03}", "value": str(number)}) for number in range(300)]
        (machines.homes[ADMIN] / "keys.jsonl").write_text("\n".join(records))
        admin("shardkv load keys.jsonl; shardkv dump before.jsonl")

        on_each(NODES, "systemctl stop shardkv-node")
        for host in (*NODES, ADMIN):
            ip("-n", hosts.names[host], "address", "flush", "dev", "eth0")
            ip("-n", hosts.names[host], "address", "add", f"10.1.0.{host + 1}/24", "dev", "eth0")
            (tmp_path / f"10.1.0.{host + 1}").symlink_to(machines.homes[host])  # For `ssh` and `scp`.
        node = "! shardkv node --config /etc/shardkv/node.toml"
        unchanged = machines.type(0, node)
        assert procedure.symptom("is not an address of this machine") in unchanged and HEADING in unchanged

        on_each((*NODES, ADMIN), add_alias)
        publish("10.0.0", "10.1.0")
        admin(start)
        for host in NODES:
            admin(for_host(host, can_stop))
            if host == 0:
                files = "--tls-cert node.pem --tls-key node.key"
                changed = machines.type(0, f"systemctl stop shardkv-node; {node} --address 10.1.0.1 {files}")
                assert procedure.symptom("a node's address is permanent") in changed
                assert HEADING in changed and "decommission 10.0.0.1:7400" in changed
            machines.type(host, for_host(host, replace))
            until(lambda host=host: is_active(f"10.1.0.{host + 1}"), describe=status)
            admin(for_host(host, retire))
        publish("10.1.0")
        on_each((*NODES, ADMIN), remove_alias)
        admin(finish)
        until(is_healthy, describe=status)

        # Nothing may depend on what a running process remembers.
        on_each((*NODES, ADMIN), "systemctl stop; ! grep '10.0.0..:7400' /etc/shardkv/*.toml")
        on_each(NODES, "systemctl start shardkv-node")
        admin("systemctl start shardkv-archive")
        until(is_healthy, describe=status)
        admin(f"shardkv dump after.jsonl {AS_APP}; cmp before.jsonl after.jsonl")
        assert (machines.homes[ADMIN] / "after.jsonl").read_text().count('"key"') == len(records)
        admin(f"shardkv put renumbered yes {AS_APP}")
        now = datetime.now(UTC)
        until(lambda: is_archived(now))
        assert "misses" not in (machines.homes[ADMIN] / "node.log").read_text()
