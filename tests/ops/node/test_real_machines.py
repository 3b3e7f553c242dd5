"""Nodes in network namespaces, whose names, mounts and certificates change while they run."""

import json
import shlex
import signal
import subprocess
import sys
from contextlib import ExitStack

import psutil

from tests.check.sources import ROOT
from tests.cluster.hosts import Hosts, ip
from tests.cluster.hosts import pytestmark as needs_namespaces
from tests.helpers.waiting import until
from tests.ops.node.machines import ADMIN, Machines
from tests.ops.node.processes import has_exited
from tests.ops.node.workload import KEYS
from tests.wire.certificates import expire

pytestmark = needs_namespaces

NAMES = ("node1", "node2", "node3")
JOIN = ",".join(f"{name}:7400" for name in NAMES)
EXPORTS = (
    f"export SHARDKV_CONTROLLERS={JOIN} SHARDKV_TLS_CERT=pki/root.pem "
    "SHARDKV_TLS_KEY=pki/root.key SHARDKV_TLS_CA=pki/ca.pem\n"
)


def test_a_cluster_outlives_its_ip_addresses_mounts_and_certificates(tmp_path):
    with Hosts(6, "10.0.0") as hosts, ExitStack() as stack:
        machines = Machines(hosts, tmp_path)
        stack.callback(machines.close)
        pki = machines.homes[ADMIN] / "pki"

        def admin(text):
            return machines.type(ADMIN, EXPORTS + text)

        def publish(*ips):
            """As in Debian, the first machine resolves its own name to loopback."""
            for host, home in enumerate(machines.homes):
                seen = ["127.0.1.1", *ips[1:]] if host == 0 else ips
                (home / "etc/nsswitch.conf").write_text("hosts: files\n")
                (home / "etc/new").write_text("".join(f"{a} {b}\n" for a, b in zip(seen, NAMES, strict=True)))
                (home / "etc/new").replace(home / "etc/hosts")

        def install(host, more="", pki=pki):
            folder = pki / NAMES[host]
            files = f"--tls-cert {folder}/node.pem --tls-key {folder}/node.key --tls-ca {folder}/ca.pem"
            options = f"--address {NAMES[host]} --join {JOIN} --data /var/lib/shardkv --slots 1 {files}"
            return machines.type(host, f"shardkv node --install {options} {more}")

        def restart(host):
            machines.type(host, "systemctl restart shardkv-node")

        def supervisor(host):
            return psutil.Process(int((machines.homes[host] / "node.pid").read_text()))

        def kill(host):
            processes = [supervisor(host), *supervisor(host).children()]
            machines.kill(host)
            until(lambda: all(map(has_exited, processes)))

        def wait_until_whole():
            admin("until shardkv admin node can-stop node3 && shardkv admin node can-stop node1; do :; done")

        def wait_for_writes():
            wanted = progress.stat().st_size + len(KEYS) + 1
            until(lambda: progress.stat().st_size >= wanted or workload.poll() is not None)
            assert workload.poll() is None

        publish(*hosts.addresses[:3])
        certs = f"shardkv certs pki --node {','.join(NAMES)}"
        admin(f"{certs}; shardkv certs pki --client --name root")
        assert "loopback address 127.0.1.1" in install(0, "&& false || true")
        listen = ["--listen 0.0.0.0", "", ""]
        for host in range(3):
            install(host, listen[host])
        admin("shardkv init --admin root --tls-cert pki/node1/node.pem --tls-key pki/node1/node.key")
        (progress := tmp_path / "progress").touch()
        program = shlex.join([sys.executable, str(ROOT / "tests/ops/node/workload.py"), str(progress)])
        workload = stack.enter_context(machines.start(ADMIN, f"{EXPORTS}exec {program}", stdin=subprocess.PIPE))
        stack.callback(workload.kill)
        wait_for_writes()

        # Two machines get other IP addresses at once, and their old ones fall silent.
        before = [supervisor(host) for host in range(3)]
        for host in (0, 1):
            ip("-n", hosts.names[host], "address", "flush", "dev", "eth0")
            ip("-n", hosts.names[host], "address", "add", f"10.0.0.1{host}/24", "dev", "eth0")
        publish("10.0.0.10", "10.0.0.11", hosts.addresses[2])
        wait_for_writes()
        wait_until_whole()
        assert not any(map(has_exited, before))

        # Another directory covers the node's. Before the node notices, its replicas flush their files.
        node, data, cover = supervisor(1), machines.homes[1] / "data", tmp_path / "cover"
        replicas, identity = node.children(), (data / "node").read_bytes()
        for directory in machines.directories(1):
            (cover / directory.name / "rocks").mkdir(parents=True)
        node.send_signal(signal.SIGSTOP)
        subprocess.run(["nsenter", "-m", "-t", str(node.pid), "mount", "--bind", cover, data], check=True)
        for replica in replicas:
            replica.terminate()
        until(lambda: all(map(has_exited, replicas)))
        node.send_signal(signal.SIGCONT)
        until(lambda: has_exited(node))
        assert "no longer leads to the directory" in (machines.homes[1] / "node.log").read_text()
        assert all(path.is_dir() for path in cover.rglob("*")) and (data / "node").read_bytes() == identity
        restart(1)
        wait_until_whole()

        # The whole network is renumbered while the nodes are down. The clerk keeps running.
        for host in range(3):
            kill(host)
        for host in (0, 1, 2, ADMIN):
            ip("-n", hosts.names[host], "address", "flush", "dev", "eth0")
            ip("-n", hosts.names[host], "address", "add", f"10.1.0.{host + 1}/24", "dev", "eth0")
        publish("10.1.0.1", "10.1.0.2", "10.1.0.3")
        for host in range(3):
            restart(host)
        wait_for_writes()
        wait_until_whole()
        workload.stdin.close()
        assert workload.wait(60) == 0

        # A certificate of another CA is no renewal. Then all certificates and the CA expire.
        admin(certs.replace("pki", "other"))
        assert "reject each other" in install(2, "&& false || true", pki.with_name("other"))
        expire(pki / "ca.pem", pki)
        for host in range(3):
            kill(host)
            for name in ("node.pem", "ca.pem"):
                expire(machines.homes[host] / "etc/shardkv/node" / name, pki)
            restart(host)
        until(lambda: all(len(supervisor(host).children()) == 2 for host in range(3)))
        assert "the expired CA is renewed" in admin(certs)
        assert "renewed too" in install(0, listen[0])
        install(1)
        admin("shardkv put renewed yes --timeout 60")
        install(2)
        wait_until_whole()
        assert len(json.loads(admin("shardkv admin node list -o json"))["nodes"]) == 3
