"""`--wait` of `health`, `init` and `can-stop` outlasts what may pass, and fails at once for anything else."""

import asyncio
import json
import signal
import socket
import ssl
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from unittest import mock

import pytest

from shardkv.wire.util import polling
from shardkv_ops.admin import retrying
from shardkv_ops.cli.operate import probe
from tests.ops.node.command_line import elsewhere, files, run, succeed  # noqa: F401
from tests.sim.nodes.node_world import with_nodes
from tests.sim.workloads.console import Console

REFUSED = probe.NoReply("a:1 does not answer: Connection refused")
NOT_SERVING = ("NOT_SERVING", "a:1 says NOT_SERVING")


@pytest.fixture
def judge(monkeypatch):
    monkeypatch.setattr(retrying, "POLL_SECONDS", 0.001)
    monkeypatch.setattr(probe, "judge", mock.Mock())
    return probe.judge


def test_health_waits_for_a_process_that_starts_and_prints_one_result(judge):
    judge.side_effect = [REFUSED, NOT_SERVING, ("SERVING", "")] * 2
    assert succeed("health a:1 --wait") == "SERVING\n"
    assert json.loads(succeed("health a:1 --wait -o json")) == {"ok": True, "status": "SERVING"}


def test_health_gives_the_last_reason_at_the_timeout(judge):
    judge.side_effect = lambda *_: NOT_SERVING if judge.call_count > 1 else ("UNKNOWN", "a:1 says UNKNOWN")
    with mock.patch.object(polling, "asyncio", wraps=asyncio) as clocked:
        clocked.get_running_loop = lambda: mock.Mock(time=lambda: judge.call_count / 2)
        result = run("health a:1 --wait --wait-timeout 2 -o json")
    document = json.loads(result.stdout)
    assert (result.exit_code, document["ok"], document["status"]) == (3, False, "NOT_SERVING")
    assert document["error"]["message"] == "a:1 says NOT_SERVING. The wait has ended after 2 s"
    assert [call.args[1] for call in judge.call_args_list] == [2] * 4  # No check outlasts --wait-timeout.


def test_ctrl_c_ends_the_wait_of_health_during_a_check(judge):
    def interrupted_check(*_):
        signal.raise_signal(signal.SIGINT)
        pytest.fail("the check goes on after Ctrl-C")

    judge.side_effect = interrupted_check
    before = signal.signal(signal.SIGINT, signal.default_int_handler)  # A background job ignores the signal.
    try:
        assert run("health a:1 --wait").exit_code == 130
    finally:
        signal.signal(signal.SIGINT, before)


@pytest.mark.costly
def test_health_outlasts_a_closed_connection_but_not_a_foreign_certificate():
    for directory in ("pki", "other"):
        succeed(f"certs {directory} --name server --host 127.0.0.1")
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain("other/server.pem", "other/server.key")

    def serve():
        with listener.accept()[0] as first:
            first.recv(1 << 16)
        with suppress(OSError), listener.accept()[0] as second:
            context.wrap_socket(second, server_side=True)

    with socket.create_server(("127.0.0.1", 0)) as listener, ThreadPoolExecutor(1) as threads:
        listener.settimeout(30)
        threads.submit(serve)
        result = run(f"health 127.0.0.1:{listener.getsockname()[1]} --wait {files('pki/server')}")
    waiting, error = result.stderr.splitlines()
    assert result.exit_code == 3 and waiting.startswith("waiting: ") and "certificate verify failed" in error


@pytest.mark.costly
@with_nodes()
async def test_init_waits_for_a_late_node_and_for_the_shards_of_a_founded_cluster(world):
    async def init(*options):
        return await Console(world).type("init", "--controllers", "n1:7400,n2:7400,n3:7400", *options)

    world.crash_node(world.nodes[2])
    asyncio.get_running_loop().call_later(8, world.start_node, world.nodes[2])
    assert (await init("--timeout", "2")).exit_code == 3
    assert "every shard serves" in (await init("--timeout", "2", "--wait")).stdout
    with mock.patch("shardkv_ops.observe.collecting.overview.Overview.replicas_know_users", return_value=False):
        assert (await init()).exit_code == 0
        result = await init("--wait", "--wait-timeout", "3")
    assert result.exit_code == 3 and "is not ready after 3 s" in result.stderr


@pytest.mark.costly
@with_nodes()
async def test_can_stop_waits_for_the_other_nodes_and_for_the_controllers(world):
    clock = asyncio.get_running_loop().time

    async def can_stop(host, *options):
        began = clock()
        result = await Console(world).type("admin", "node", "can-stop", host, "--wait", *options)
        return result, clock() - began

    result, seconds = await can_stop("n9")
    assert result.exit_code == 1 and "there is no node" in result.stderr and seconds < 1

    _, second, third = world.nodes
    world.crash_node(second)
    await asyncio.sleep(15)
    result, seconds = await can_stop("n1", "--wait-timeout", "5", "-o", "json")
    assert result.exit_code == 3 and 4.5 <= seconds < 10
    assert "would have 1 caught-up voter" in json.loads(result.stdout)["error"]["message"]

    world.crash_node(third)
    for delay, node in ((5, second), (12, third)):
        asyncio.get_running_loop().call_later(delay, world.start_node, node)
    result, seconds = await can_stop("n1", "--timeout", "2")
    assert (result.exit_code, result.stdout) == (0, "node n1 can be stopped\n") and seconds > 12
