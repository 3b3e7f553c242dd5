"""gRPC at a node's own port: how a connection is recognized, and real nodes under load."""

import asyncio
import json
import os
import signal
import socket
import ssl
import subprocess
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, suppress
from pathlib import Path
from threading import Event

import grpc
import psutil
import pytest
from grpc_reflection.v1alpha.proto_reflection_descriptor_database import ProtoReflectionDescriptorDatabase

from shardkv import shardkv_pb2 as pb
from shardkv.kv_pb2_grpc import KVStub
from shardkv.shardctrler import shardctrler_pb2 as ctl
from shardkv.shardctrler.controller_pb2_grpc import ControllerStub
from shardkv.testing import SHARDKV
from shardkv.wire.rpc.handoff import HandoffReceiver
from shardkv.wire.rpc.listener import is_grpc
from shardkv.wire.util.platform import raise_open_file_limit
from shardkv_ops.cli.operate import probe
from shardkv_ops.local.ports import free_port_base
from shardkv_ops.node.grpc_port import GrpcPort
from shardkv_ops.process.secret_file import fresh_secret
from tests.gateway.grpc_example import counted, install_node_client
from tests.helpers.waiting import until
from tests.ops.node.command_line import run
from tests.ops.node.processes import PORTS
from tests.wire.raw_records import HTTP2_PREFACE, anonymous_hello

RETRY = {"maxAttempts": 5, "initialBackoff": "0.1s", "maxBackoff": "1s", "backoffMultiplier": 2}
CONFIG = {
    "loadBalancingConfig": [{"round_robin": {}}],
    "methodConfig": [{"name": [{}], "retryPolicy": RETRY | {"retryableStatusCodes": ["UNAVAILABLE"]}}],
}
OPTIONS = [("grpc.service_config", json.dumps(CONFIG)), ("grpc.max_reconnect_backoff_ms", 1000)]


def client_hello(*protocols, record_bytes=1 << 14):
    context, sent = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT), ssl.MemoryBIO()
    context.set_alpn_protocols(protocols)
    with suppress(ssl.SSLWantReadError):
        context.wrap_bio(ssl.MemoryBIO(), sent, server_hostname="h2").do_handshake()
    head, hello = sent.read(5)[:3], sent.read()
    parts = [hello[start : start + record_bytes] for start in range(0, len(hello), record_bytes)]
    return b"".join(head + len(part).to_bytes(2) + part for part in parts)


@pytest.mark.parametrize("record_bytes", [1 << 14, 100])
@pytest.mark.parametrize("protocols", [(), ("h2",), ("grpc-exp", "h2"), ("http/1.1", "h2c")])
def test_only_a_whole_client_hello_decides_by_its_alpn(protocols, record_bytes):
    hello = client_hello(*protocols, record_bytes=record_bytes)
    assert {is_grpc(hello[:size]) for size in range(len(hello))} == {None}
    assert is_grpc(hello) is ("h2" in protocols)


def test_other_first_bytes_are_recognized_within_a_bound():
    firsts = [b"PR", b"PRI", HTTP2_PREFACE, anonymous_hello("c"), b"POST /", b"\x16\3\1\0\4" + bytes(4)]
    assert [is_grpc(first) for first in firsts] == [None, True, True, False, False, False]
    assert is_grpc(client_hello(*map(str, range(2000)), "h2")[:4096])


@pytest.mark.costly  # It needs 600 open files, which is more than `make test` may assume.
def test_a_burst_of_hellos_in_pieces_is_spread_over_the_usable_replicas():
    raise_open_file_limit()

    async def main(stack):
        port, hello, adopted = GrpcPort(), client_hello("h2", record_bytes=100), [[], [], []]
        stack.enter_context(port.add_replica())  # This replica never starts.
        receivers = [
            HandoffReceiver(stack.enter_context(port.add_replica()), lambda n=n: n > 0, adopted[n].append)
            for n in range(3)
        ]
        pairs = [[stack.enter_context(end) for end in socket.socketpair()] for _ in range(200)]
        for client, _ in pairs:
            client.send(hello[:105])
        diverting = asyncio.gather(*(port.divert(accepted) for _, accepted in pairs))
        await asyncio.sleep(0)
        for client, _ in pairs:
            client.send(hello[105:])
        assert all(await diverting)
        async with asyncio.timeout(10):
            while sum(map(len, adopted)) < len(pairs):
                await asyncio.sleep(0.01)
        assert [bool(each) for each in adopted] == [False, True, True]
        assert {stack.enter_context(each).recv(4096) for each in adopted[1] + adopted[2]} == {hello}
        for receiver in receivers:
            await receiver.close()
        stack.close()

    with ExitStack() as stack:
        asyncio.run(main(stack))


@pytest.mark.processes
@pytest.mark.timeout(240)
def test_callers_see_no_error_during_a_decommission_and_a_rolling_restart(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    first = free_port_base(4 * PORTS)
    addresses = [f"127.0.0.1:{first + n * PORTS}" for n in range(4)]
    Path("secret").write_text(fresh_secret())
    login, done, calls = f"--controllers {addresses[1]} --secret-file secret", Event(), [0, 0]

    def status(n):
        with suppress(probe.NoReply):
            return probe.check(addresses[n], 10)

    def start(n):
        options = f"--address 127.0.0.1 --port {first + n * PORTS} --join {','.join(addresses[:3])} --slots 1"
        command = [*SHARDKV, "node", *options.split(), "--data", f"data-{n}", "--secret-file", "secret"]
        node = stack.enter_context(subprocess.Popen(command))
        stack.callback(node.kill)
        return node

    def count(n):
        key, session = b"counter %d" % n, os.urandom(16)
        while not done.is_set():
            seq = calls[n] + 1
            identity = {"session": session, "seq": seq, "acked_below": seq}
            assert kv.Incr(pb.IncrRequest(key=key, by=1, identity=identity), timeout=30).value == seq
            assert kv.Get(pb.GetRequest(key=key), timeout=30).value == b"%d" % seq
            calls[n] = seq

    def wait_for_calls():
        def progress():
            assert client.poll() is None and not [each.result() for each in counters if each.done()]
            return [*calls, counted(Path("counts"))]

        before = progress()
        until(lambda: all(now > then + 10 for now, then in zip(progress(), before, strict=True)))

    with ExitStack() as stack:
        nodes = [start(n) for n in range(3)]
        command = install_node_client(tmp_path / "client")
        until(lambda: status(0) == "NOT_SERVING")
        assert [run(f"health {addresses[0]} {option}").exit_code for option in ("", "--alive")] == [1, 0]
        assert run(f"init {login}").exit_code == 0
        nodes.append(start(3))
        until(lambda: [status(n) for n in range(4)] == ["SERVING"] * 3 + ["NO_REPLICAS"])
        assert run(f"health {addresses[3]}").exit_code == 0
        until(lambda: not any(probe._request_readiness(address, 10, None) for address in addresses))

        channel = stack.enter_context(grpc.insecure_channel(f"ipv4:{','.join(addresses)}", OPTIONS))
        kv, controller = KVStub(channel), ControllerStub(channel)
        services = {name.split(".")[-1] for name in ProtoReflectionDescriptorDatabase(channel).get_services()}
        assert services == {"KV", "Controller", "Health", "ServerReflection"}
        assert len(controller.Query(ctl.QueryRequest(latest=True), timeout=30).groups) == 1
        request = ctl.AdminRequest(session=os.urandom(16), seq=1, pin={"shard": 1, "pinned": True})
        reply = controller.Admin(request, timeout=30)
        assert not reply.refusal and controller.Admin(request, timeout=30) == reply
        changes = kv.Watch(pb.WatchRequest(), timeout=30)
        assert next(changes) is not None and changes.cancel()

        output = stack.enter_context(Path("counts").open("w"))
        client = stack.enter_context(subprocess.Popen([*command, ",".join(addresses), "1e9"], stdout=output))
        stack.callback(client.kill)
        pool = stack.enter_context(ThreadPoolExecutor())
        stack.callback(done.set)
        counters = [pool.submit(count, n) for n in range(2)]
        wait_for_calls()
        assert run(f"admin node decommission {addresses[0]} --wait {login}").exit_code == 0
        until(lambda: [status(0), status(3)] == ["NOT_SERVING", "SERVING"])
        for n in (1, 2, 3):
            until(lambda n=n: run(f"admin node can-stop {addresses[n]} {login}").exit_code == 0)
            nodes[n].terminate()
            assert nodes[n].wait(30) == 0
            nodes[n] = start(n)
            until(lambda n=n: status(n) == "SERVING")
        wait_for_calls()
        done.set()
        assert [each.result() for each in counters] == [None, None]

        (replica,) = (each for each in psutil.Process(nodes[1].pid).children() if "group" in each.cmdline())
        replica.send_signal(signal.SIGSTOP)
        until(lambda: replica.status() == psutil.STATUS_STOPPED)
        assert [status(1), status(1)] == ["NOT_SERVING"] * 2
        replica.send_signal(signal.SIGCONT)
        until(lambda: status(1) == "SERVING")
