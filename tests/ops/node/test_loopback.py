"""Three nodes with a secret on this machine: the commands, old clerks, and the life of the child processes."""

import asyncio
import json
import os
import signal
import subprocess
import sys
from contextlib import ExitStack
from pathlib import Path

import psutil
import pytest

from shardkv.testing import SHARDKV, ThrowawayCluster
from shardkv.wire.calls import Code, parse_reply
from shardkv.wire.rpc.dialer import TcpDialer
from shardkv.wire.security.auth import Login
from shardkv_ops.local.ports import free_port_base
from shardkv_ops.process.secret_file import fresh_secret
from tests.compat.releases import LAST_RELEASE, code_of, run_with
from tests.harness.nursery import REAL_POPEN
from tests.helpers.waiting import until
from tests.ops.cli.json_fields import NEEDS_NODES, described, fields
from tests.ops.node.command_line import (
    assert_fails,
    elsewhere,  # noqa: F401
    run,
)
from tests.ops.node.processes import PORTS, has_exited

pytestmark = pytest.mark.processes

OLD_CLERK = """
import sys
from shardkv import Login, ShardClerk
with ShardClerk([sys.argv[1]], timeout=30.0, login=Login("root", sys.argv[2])) as clerk:
    clerk.put("old", "clerk")
"""


async def codes(address, login):
    """The replies of a node's port to the calls that change something."""
    dialer, methods = TcpDialer(login=login), ("node.found", "node.secret", "ctl.heartbeat", "ctl.node_admin")
    try:
        return {parse_reply(await dialer.call(address, method, b"", 10.0))[0] for method in methods}
    finally:
        await dialer.close()


@pytest.mark.timeout(240)
def test_real_nodes_form_and_operate_a_cluster_with_a_secret(tmp_path_factory):
    first = free_port_base(4 * PORTS)
    *addresses, spare = [f"127.0.0.1:{first + n * PORTS}" for n in range(4)]
    secret = fresh_secret()
    for name, text in [*((f"secret-{n}", secret) for n in range(3)), ("wrong", fresh_secret())]:
        Path(name).write_text(text)
    Path("node.toml").write_text(f'join = "{",".join(addresses)}"\nslots = 1\nmax-value-bytes = 100\n')
    login, seen = f"--controllers {addresses[1]} --secret-file secret-1", set()

    def document(name, arguments=""):
        result = run(f"{name} {arguments} {login} -o json")
        assert result.exit_code == 0, result.output
        found = json.loads(result.stdout)
        assert fields(found) == described(name)
        seen.add(tuple(name.split()))
        return found

    with ExitStack() as stack:

        def start(n):
            options = f"--config node.toml --port {first + n * PORTS} --data data-{n} --secret-file secret-{n}"
            variables = os.environ | {"SHARDKV_NODE_ADDRESS": "127.0.0.1", "SHARDKV_NODE_ZONE": f"zone-{n}"}
            # The first node's memory is measured, and a fork of the nursery has imported every command.
            popen = REAL_POPEN if n == 0 else subprocess.Popen
            node = stack.enter_context(popen([*SHARDKV, "node", *options.split()], env=variables))
            stack.callback(node.kill)
            return node

        nodes = [start(0), start(1)]
        assert_fails(f"init {login} --timeout 1", "every node must reply")
        nodes.append(start(2))
        assert_fails(f"init --controllers {addresses[1]} --secret-file wrong", "secret")
        assert_fails(f"init --controllers {addresses[1]}", "needs the cluster's secret")
        assert_fails(f"get k {login} --timeout 0.5", "shardkv init")
        token = document("init", "--admin root")["token"]
        assert [document("init")[name] for name in ("is_new", "token")] == [False, None]
        assert [node["zone"] for node in document("admin node list")["nodes"]] == [
            f"zone-{n}" for n in range(3)
        ]
        assert not document("status")["problems"]
        assert "group 1 is created" in str(document("admin history"))
        until(lambda: any("group 1 is created" in log.read_text() for log in Path().glob("*/*/audit.log")))
        reader = Login("app", document("admin user add", "app --role read-write")["token"])
        for login_of_caller in (None, reader):
            assert asyncio.run(codes(addresses[0], login_of_caller)) == {Code.DENIED}

        assert_fails(f"get k --controllers {addresses[0]}", "needs a login")
        assert_fails(f"put k {'v' * 101} {login}", "ValueTooLarge")
        old = run_with(
            code_of(LAST_RELEASE, tmp_path_factory),
            [sys.executable, "-P", "-c", OLD_CLERK, addresses[2], token],
        )
        assert old.returncode == 0, old.stderr
        newcomer = f"node --config node.toml --address 127.0.0.1 --port {spare.split(':')[1]} --data new"
        assert_fails(f"{newcomer} --secret-file wrong", "does not accept the caller's secret")
        assert not Path("new").exists()
        for option in ("--dry-run", ""):
            assert_fails(f"admin node decommission {addresses[0]} {login} {option}", "too few nodes")
        assert run(f"admin check 0 {login}").stdout.count("agrees") == 3
        for name, arguments in [("pause", ""), ("resume", ""), ("groups", "0"), ("can-stop", addresses[0])]:
            document(f"admin node {name}", arguments)
        document("admin node decommission", f"{addresses[0]} --cancel")
        assert seen >= NEEDS_NODES

        document("admin access renew-secret")
        assert len({secret, *(Path(f"secret-{n}").read_text().strip() for n in range(3))}) == 2
        assert run(f"get old {login}").stdout == "clerk"
        supervisor = psutil.Process(nodes[0].pid)
        assert supervisor.memory_info().rss < 80e6

        # After SIGTERM a replica exits by itself, and first tries to hand over its leadership.
        replicas = document("status")["groups"]["1"]
        address = next(address for address, status in replicas.items() if status["role"] == "leader")
        leader = (int(address.split(":")[1]) - first) // PORTS
        children = psutil.Process(nodes[leader].pid).children()
        nodes[leader].terminate()
        assert nodes[leader].wait(30) == 0 and len(children) == 2 and all(map(has_exited, children))
        (log,) = Path(f"data-{leader}").glob("group-*/log")
        assert "leadership" in log.read_text()
        other = (leader + 1) % 3
        login = f"--controllers {addresses[other]} --secret-file secret-{other}"
        until(lambda: "cannot stop now" in run(f"admin node can-stop {addresses[other]} {login}").stderr)

        children = psutil.Process(nodes[other].pid).children()
        children[0].send_signal(signal.SIGSTOP)
        nodes[other].kill()
        until(lambda: all(map(has_exited, children)))


def test_a_node_refuses_to_join_a_hand_started_cluster():
    with ThrowawayCluster(groups=1) as cluster:
        secret = cluster.cluster().secret_file
        options = f"--join {cluster.controllers[0]} --port {free_port_base(PORTS)} --secret-file {secret}"
        assert_fails(f"node --address 127.0.0.1 --data new --slots 1 {options}", "shardkv backup create")
    assert not Path("new").exists()
