"""`admin node can-stop` on nodes in network namespaces, two of which cannot reach each other."""

from contextlib import ExitStack

from tests.cluster.hosts import Hosts
from tests.cluster.hosts import pytestmark as needs_namespaces
from tests.ops.node.machines import ADMIN, Machines

pytestmark = needs_namespaces


def test_a_node_cannot_stop_while_the_other_two_cannot_reach_each_other(tmp_path):
    with Hosts(6, "10.0.0") as hosts, ExitStack() as stack:
        machines = Machines(hosts, tmp_path, with_nursery=range(3))
        stack.callback(machines.close)
        addresses, pki = hosts.addresses[:3], machines.homes[ADMIN] / "pki"
        join = ",".join(f"{address}:7400" for address in addresses)
        exports = (
            f"export SHARDKV_CONTROLLERS={join} SHARDKV_TLS_CERT=pki/root.pem "
            "SHARDKV_TLS_KEY=pki/root.key SHARDKV_TLS_CA=pki/ca.pem\n"
        )

        def admin(text):
            return machines.type(ADMIN, exports + text)

        def files(host):
            return f"--tls-cert {pki / addresses[host]}/node.pem --tls-key {pki / addresses[host]}/node.key"

        admin(f"shardkv certs pki --node {','.join(addresses)}; shardkv certs pki --client --name root")
        for host, address in enumerate(addresses):
            options = f"--address {address} --join {join} --data /var/lib/shardkv --slots 1"
            machines.type(host, f"shardkv node --install {options} {files(host)} --tls-ca {pki}/ca.pem")
        admin(f"shardkv init --wait --admin root {files(0)}")
        can_stop = f"shardkv admin node can-stop {addresses[0]}"
        admin(f"{can_stop} --wait; shardkv admin node pause")
        for gid, pattern in enumerate(("controller-*", "group-1-*")):
            (directory,) = machines.directories(0, pattern)
            admin(f"shardkv admin transfer-leader {gid} {directory.name.rpartition('-')[2]}")

        hosts.set_link(1, 2, is_broken=True)
        assert "the controller group could not elect a leader" in admin(f"! {can_stop}")
        admin(f"shardkv admin node can-stop {addresses[1]}")

        waiting = stack.enter_context(machines.start(ADMIN, f"{exports}exec {can_stop} --wait"))
        stack.callback(waiting.kill)
        assert "could not elect a leader" in admin(f"! {can_stop}") and waiting.poll() is None
        hosts.set_link(1, 2, is_broken=False)
        assert waiting.wait(60) == 0
        machines.kill(0)
        admin("shardkv put key value --timeout 60")
