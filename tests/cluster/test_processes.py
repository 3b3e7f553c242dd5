"""End-to-end tests with real processes, disks and commands, which are killed, restarted and misused."""

import json
import multiprocessing
import re
import signal
import socket
import struct
import subprocess
import threading
import time
from collections.abc import Iterator
from pathlib import Path
from random import Random
from typing import Any

import grpc
import pytest

from bench.acceptance import kill, load
from bench.live import SHARDKV, Appenders, LiveCluster, attempt, free_port_base
from shardkv import kv_pb2_grpc as pb_grpc
from shardkv import shardkv_pb2 as pb
from shardkv.client import (
    AsyncShardClerk,
    ClerkClosed,
    KeyTooLarge,
    ShardClerk,
    ShardKVError,
    Unavailable,
    ValueTooLarge,
)
from shardkv.wire.calls import GRPC_PERMISSIONS
from shardkv.wire.rpc.stream import CALL, PROTOCOL_VERSION, RECORD, pack_hello
from shardkv_ops.local.cluster import Cluster
from tests.cluster.real_processes import serve
from tests.helpers.refusals import assert_refused
from tests.wire.raw_records import anonymous_hello

pytestmark = pytest.mark.timeout(180)


@pytest.fixture(scope="module")
def live() -> Iterator[LiveCluster]:
    """A small cluster that the tests of this file share. Each test leaves it intact."""
    with LiveCluster(groups=2, controllers=1, replicas=1) as cluster:
        yield cluster


@pytest.mark.processes
def test_real_input_survives_joins_moves_splits_and_leaves() -> None:
    """The input is a part of the standard library. `make acceptance` uses all of it."""
    load(files=150)


@pytest.mark.processes
def test_sigkill_of_every_leader_and_then_of_everything() -> None:
    kill()


@pytest.mark.processes
def test_a_rolling_restart_is_not_noticed() -> None:
    """Each process restarts in turn. On SIGTERM it first transfers its leadership, so no group is left without
    a leader.
    """
    with LiveCluster(groups=1, controllers=3, replicas=3) as live, live.clerk() as clerk:
        appenders = Appenders(clerk).start()
        for n in range(len(live.cluster().processes)):
            cluster = live.cluster()  # Reload it, because `up` gave the previous process a new pid.
            cluster.stop([cluster.processes[n]])
            log = (Path(cluster.processes[n].data) / "log").read_text()
            leads = re.findall(
                r"replica (\d+): replica (\d+) leads in term|has transferred the leadership", log
            )[-1]
            assert leads[0] != leads[1] or leads == ("", ""), "the process was stopped while it was the leader"
            live.up()
            until_all_follow(live)  # An operator also waits for this before the next restart.
        assert appenders.stop() > 0
        appenders.verify()


def until_all_follow(live: LiveCluster) -> None:
    """Wait until every replica replies and follows a leader of its group."""
    deadline = time.monotonic() + 30
    while True:
        status = live.json("admin", "status")
        statuses = [*status["controllers"].values(), *status["groups"]["1"].values()]
        if all(one and one["leader"] for one in statuses):
            return
        assert time.monotonic() < deadline, status


@pytest.mark.processes
@pytest.mark.versions
def test_the_command_line_keeps_its_contract(live: LiveCluster) -> None:
    assert attempt(live, "put", "greeting", "hello").returncode == 0
    assert attempt(live, "get", "greeting").stdout == "hello"
    assert attempt(live, "append", "greeting", ", you").returncode == 0
    assert json.loads(attempt(live, "get", "greeting", "-o", "json").stdout)["value"] == "hello, you"
    assert attempt(live, "cas", "greeting", "hello, you", "bye").returncode == 0
    refused = attempt(live, "cas", "greeting", "wrong", "x")
    assert_refused(refused, 1, "the current value differs")
    assert len(refused.stderr.splitlines()) == 1
    assert_refused(attempt(live, "get", "no such key"), 1, ": no such key")
    attempt(live, "put", "zz1", "a")
    attempt(live, "put", "zz2", "b")
    scanned = json.loads(attempt(live, "scan", "--prefix", "zz", "-o", "json").stdout)
    assert [each.pop("version") > 0 for each in scanned] == [True, True]
    assert scanned == [{"key": "zz1", "value": "a"}, {"key": "zz2", "value": "b"}]
    assert attempt(live, "scan", "zz", "zzz", "--limit", "1").stdout == "zz1\ta\n"
    assert attempt(live, "delete", "zz1").returncode == 0
    assert_refused(attempt(live, "delete", "zz1"), 1, ": no such key")
    config = json.loads(attempt(live, "admin", "query", "-o", "json").stdout)
    assert {"num", "shards", "groups"} <= config.keys() and {"id", "start", "end", "gid"} <= config["shards"][
        0
    ].keys()
    assert json.loads(attempt(live, "admin", "query", "0", "-o", "json").stdout)["num"] == 0
    refused = attempt(live, "admin", "move", "1", "77")
    assert refused.returncode == 1 and "UnknownGroup" in refused.stderr
    assert_refused(attempt(live, "admin", "move", "one", "two"), 2, "'one' is not")
    status = json.loads(attempt(live, "admin", "status", "-o", "json").stdout)
    assert status["serving"] == status["shards"] == 8
    assert_refused(
        attempt(live, "get", "k", "--controllers", "127.0.0.1:1", "--timeout", "0.5"),
        3,
        "no controller replied",
    )


@pytest.mark.processes
def test_bench_reports_what_scripts_rely_on(live: LiveCluster) -> None:
    for workload in ("put", "get", "a", "e", "f"):
        done = attempt(
            live,
            "bench",
            "--workload",
            workload,
            "--clients",
            "20",
            "--ops",
            "400",
            "--keys",
            "200",
            "-o",
            "json",
        )
        figures = json.loads(done.stdout)
        assert {"ops_per_s", "errors", "p50_ms", "p99_ms", "max_ms", "by_group"} <= figures.keys()
        assert figures["errors"] == 0 and figures["ops"] == 400
        assert sum(group["ops_per_s"] for group in figures["by_group"].values()) == pytest.approx(
            figures["ops_per_s"], rel=0.01
        )


@pytest.mark.processes
def test_many_threads_share_a_clerk(live: LiveCluster) -> None:
    with live.clerk() as clerk:
        errors: list[ShardKVError] = []

        def work(number: int) -> None:
            try:
                for turn in range(20):
                    clerk.append(f"thread/{turn}", f"{number};")
            except ShardKVError as error:
                errors.append(error)

        threads = [threading.Thread(target=work, args=(n,)) for n in range(16)]
        for thread in threads:
            thread.start()
        for thread in threads:
            thread.join()
        assert errors == []
        for turn in range(20):
            tokens = (clerk.get(f"thread/{turn}") or b"").split(b";")[:-1]
            assert sorted(tokens) == sorted(b"%d" % n for n in range(16))
        with clerk.batch() as batch:
            for n in range(2500):
                batch.put(f"batch/{n:05}", f"{n}")
        pairs = list(clerk.scan("batch/", "batch0"))
        assert [key for key, _ in pairs] == [b"batch/%05d" % n for n in range(2500)], (
            "the scan spans several pages"
        )
        assert clerk.multi_get(["batch/00001", "none"]) == {"batch/00001": b"1", "none": None}
        with pytest.raises(KeyTooLarge):
            clerk.put("", "x")
        with pytest.raises(ValueTooLarge):
            clerk.put("k", b"x" * (2 << 20))
        with pytest.raises(TypeError):
            clerk.put("k", 5)  # type: ignore[arg-type]
    with pytest.raises(ClerkClosed):
        clerk.get("k")


async def _async_scenario(controllers: list[str]) -> None:
    import asyncio

    async with AsyncShardClerk(controllers) as clerk:
        await asyncio.gather(*(clerk.put(f"async/{n}", f"{n}") for n in range(500)))
        assert await clerk.get("async/77") == b"77"
        assert await clerk.get("async/77", consistency="any") == b"77"
        assert await clerk.get("async/77", consistency="stale") == b"77"


@pytest.mark.processes
@pytest.mark.versions
def test_the_async_clerk_works_against_real_processes(live: LiveCluster) -> None:
    import asyncio

    asyncio.run(_async_scenario(live.controllers))


def _child(clerk: ShardClerk, results: object) -> None:
    clerk.append("fork", "child;")
    results.put(clerk.get("fork"))  # type: ignore[attr-defined]


@pytest.mark.processes
@pytest.mark.versions
def test_a_forked_worker_uses_the_clerk_of_its_parent(live: LiveCluster) -> None:
    with live.clerk() as clerk:
        clerk.put("fork", "parent;")
        context = multiprocessing.get_context("fork")
        results = context.SimpleQueue()
        worker = context.Process(target=_child, args=(clerk, results))
        worker.start()
        assert results.get() == b"parent;child;"
        worker.join(10)
        assert clerk.get("fork") == b"parent;child;", "the parent's clerk keeps working"


def _transact_by_grpc(stub: pb_grpc.KVStub, gid: int) -> None:
    expect, write = pb.TxnRequest.Expectation, pb.TxnRequest.Write
    request = pb.TxnRequest(
        expect=[expect(key=b"grpc/a")],
        write=[write(key=b"grpc/a", put=b"1"), write(key=b"grpc/n", add=-2), write(key=b"grpc/b", delete=True)],
        identity=pb.Identity(session=b"t%015d" % gid, seq=1),
    )
    for _ in range(2):
        assert stub.Txn(request, timeout=5).done, "a retry gets the first answer"
    request.identity.seq = 2
    again = stub.Txn(request, timeout=5)
    assert not again.done and again.unexpected == b"grpc/a"
    assert stub.Get(pb.GetRequest(key=b"grpc/n"), timeout=5).value == b"-2", "the write was applied once"


@pytest.mark.processes
def test_any_server_does_a_grpc_transaction_once_wherever_its_keys_lie(live: LiveCluster) -> None:
    """The transaction is sent to both groups at once, and again: the first call may have been done in one
    group.
    """
    write = pb.TxnRequest.Write
    low, high = b"1/grpc", b"z/grpc"
    addresses = [live.cluster().addresses("group", gid)[0] for gid in (1, 2)]
    with grpc.insecure_channel(addresses[0]) as one, grpc.insecure_channel(addresses[1]) as two:
        stubs = [pb_grpc.KVStub(one), pb_grpc.KVStub(two)]
        for seq, keys in enumerate(([low, high], [high, low], [low], [high]), 1):
            identity = pb.Identity(session=b"g" * 16, seq=seq)
            request = pb.TxnRequest(write=[write(key=key, add=1) for key in keys], identity=identity)
            for _ in range(2):
                calls = [stub.Txn.future(request, timeout=5) for stub in stubs]
                assert all(call.result().done for call in calls)
        assert (
            stubs[0].Txn(pb.TxnRequest(write=[write(key=low, add=1), write(key=high, add=1)]), timeout=5).done
        )
        with live.clerk() as clerk:
            assert clerk.read_atomic([low, high]) == {low: b"4", high: b"4"}
        wrong = pb.TxnRequest.Expectation(key=high, value=b"5")
        refused = stubs[0].Txn(pb.TxnRequest(expect=[wrong], write=[write(key=low, add=1)]), timeout=5)
        assert not refused.done and refused.unexpected == high
        for many, kind in (([write(key=b"%d" % n, add=1) for n in range(8193)], "too-large"),):
            with pytest.raises(grpc.RpcError) as error:
                stubs[0].Txn(pb.TxnRequest(write=many), timeout=5)
            assert ("shardkv-error", kind) in error.value.trailing_metadata()


def _expire_by_grpc(stub: Any) -> None:
    stub.Put(pb.PutRequest(key=b"grpc", value=b"x", ttl_ms=60_000), timeout=5)
    assert not stub.Cas(pb.CasRequest(key=b"grpc", value=b"y", ttl_ms=90_000), timeout=5).swapped
    assert 50_000 < stub.Ttl(pb.TtlRequest(key=b"grpc"), timeout=5).ttl_ms <= 60_000
    assert stub.Expire(pb.ExpireRequest(key=b"grpc"), timeout=5).existed
    stays = stub.Ttl(pb.TtlRequest(key=b"grpc"), timeout=5)
    assert stays.found and not stays.HasField("ttl_ms")
    with pytest.raises(grpc.RpcError) as refused:
        stub.Incr(pb.IncrRequest(key=b"grpc", by=1, ttl_ms=1 << 62), timeout=5)
    assert refused.value.code() is grpc.StatusCode.INVALID_ARGUMENT
    stub.Delete(pb.DeleteRequest(key=b"grpc"), timeout=5)
    assert not stub.Ttl(pb.TtlRequest(key=b"grpc"), timeout=5).found
    assert not stub.Expire(pb.ExpireRequest(key=b"grpc", ttl_ms=60_000), timeout=5).existed
    fence = stub.Hold(pb.HoldRequest(key=b"grpc", text=b"me", ttl_ms=60_000), timeout=5).fence
    assert stub.Get(pb.GetRequest(key=b"grpc"), timeout=5).value == b"%d me" % fence
    assert not stub.Hold(pb.HoldRequest(key=b"grpc", ttl_ms=60_000), timeout=5).fence
    for ttl_ms, is_held in ((60_000, True), (0, True), (60_000, False)):
        assert stub.Renew(pb.RenewRequest(key=b"grpc", fence=fence, ttl_ms=ttl_ms), timeout=5).held == is_held


@pytest.mark.processes
@pytest.mark.versions
def test_grpc_clients_may_call_any_group_and_may_retry(live: LiveCluster) -> None:
    """The unary service listens at the same address, and a retry is safe."""
    for gid in (1, 2):
        with grpc.insecure_channel(live.cluster().addresses("group", gid)[0]) as channel:
            stub = pb_grpc.KVStub(channel)
            identity = pb.Identity(session=b"i" * 16, seq=gid)
            for _ in range(2):
                stub.Append(pb.AppendRequest(key=b"grpc", value=b"x", identity=identity), timeout=5)
            assert stub.Get(pb.GetRequest(key=b"grpc"), timeout=5).value == b"x", "the write was applied once"
            assert stub.Cas(pb.CasRequest(key=b"grpc", expected=b"x", value=b"y"), timeout=5).swapped
            assert not stub.Cas(pb.CasRequest(key=b"grpc", value=b"z"), timeout=5).swapped
            assert stub.Scan(pb.ScanRequest(start=b"grpc", end=b"grpd"), timeout=5).items[0].value == b"y"
            assert stub.Delete(pb.DeleteRequest(key=b"grpc"), timeout=5).existed
            _transact_by_grpc(stub, gid)
            _expire_by_grpc(stub)
            with pytest.raises(grpc.RpcError) as refused:
                stub.Put(pb.PutRequest(key=b"grpc", value=b"x" * (3 << 20)), timeout=5)
            assert refused.value.code() is grpc.StatusCode.INVALID_ARGUMENT
            identity = pb.Identity(session=b"j" * 16, seq=1 << 20)
            with pytest.raises(grpc.RpcError, match="acked_below") as refused:
                stub.Put(pb.PutRequest(key=b"grpc", value=b"x", identity=identity), timeout=5)
            assert refused.value.code() is grpc.StatusCode.RESOURCE_EXHAUSTED
            stub.DeleteRange(pb.DeleteRangeRequest(start=b"grpc/", end=b"grpc0"), timeout=5)


@pytest.mark.processes
def test_garbage_on_every_port_does_no_harm(live: LiveCluster) -> None:
    with live.clerk() as clerk:
        clerk.put("steady", "yes")
        hello = anonymous_hello()
        record = RECORD.pack(CALL, 1, 8, 10) + b"kv.write" + b"not a frame"[:10]
        hugest = RECORD.pack(CALL, 1, 8, 0xFFFFFFFF)
        garbage = [
            b"GET / HTTP/1.1\r\n\r\n",
            b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n" + b"\xff" * 100,
            Random(1).randbytes(4096),
            pack_hello(99, b""),
            anonymous_hello("another-cluster"),
            hello + Random(2).randbytes(1000),
            pack_hello(PROTOCOL_VERSION, Random(3).randbytes(200)),
            hello + record,
            hello + hugest,
            hello + struct.pack("<I", 7),
            b"S",
        ]
        for process in live.cluster().processes:
            host, _, port = process.address.rpartition(":")
            for data in garbage:
                with socket.create_connection((host, int(port)), timeout=5) as connection:
                    try:  # Any step may find the connection reset, which is a valid rejection too.
                        connection.sendall(data)
                        connection.shutdown(socket.SHUT_WR)
                        while connection.recv(4096):
                            pass
                    except TimeoutError:
                        pytest.fail(f"no end and no reply after {data[:20]!r}")
                    except OSError:
                        pass
            with grpc.insecure_channel(process.address) as channel:
                for path, right in GRPC_PERMISSIONS.items():
                    with pytest.raises(grpc.RpcError) as refused:
                        next(channel.unary_stream(path)(b"\xff", timeout=20))
                    if right is not None:
                        there = (".KV/" in path) == (process.role == "group")
                        code = grpc.StatusCode.INVALID_ARGUMENT if there else grpc.StatusCode.UNIMPLEMENTED
                        assert refused.value.code() is code, path
        assert clerk.get("steady") == b"yes"
        assert all(process.running for process in live.cluster().processes)
        logs = [(Path(process.data) / "log").read_text() for process in live.cluster().processes]
        assert logs and not any("Traceback" in log for log in logs)


@pytest.mark.processes
def test_a_rejection_names_the_cluster_that_the_caller_requested(live: LiveCluster) -> None:
    host, _, port = live.controllers[0].rpartition(":")
    with socket.create_connection((host, int(port)), timeout=5) as connection:
        connection.sendall(anonymous_hello("another-cluster"))
        answer = connection.recv(4096)
    assert answer[3] == 1 and b"another-cluster" in answer


@pytest.mark.processes
def test_another_protocol_or_data_version_is_rejected_with_its_number(
    live: LiveCluster, tmp_path: Path
) -> None:
    for process in live.cluster().processes:
        host, _, port = process.address.rpartition(":")
        with socket.create_connection((host, int(port)), timeout=5) as connection:
            connection.sendall(anonymous_hello(version=PROTOCOL_VERSION + 1))
            answer = connection.recv(4096)
        message = f"protocol version {PROTOCOL_VERSION + 1}, this server speaks {PROTOCOL_VERSION}"
        assert answer[3] == 1 and message.encode() in answer
    first = live.cluster().processes[0]
    identity = json.loads((Path(first.data) / "identity.json").read_text())
    command = live.cluster().command(first)
    command[command.index("--data") + 1] = str(tmp_path)
    (tmp_path / "identity.json").write_text(json.dumps(identity | {"format": identity["format"] + 1}))
    refused = serve(command)
    assert refused.returncode == 1 and f"format {identity['format'] + 1}, this program reads" in refused.stderr


@pytest.mark.processes
def test_a_group_started_by_hand_learns_its_cluster_and_joins(live: LiveCluster, tmp_path: Path) -> None:
    """The group starts as the README describes it, without a cluster id."""
    address = f"127.0.0.1:{free_port_base(1)}"
    command = [*SHARDKV, "serve", "group", "--gid", "9", "--id", "1", "--peers", address]
    command += ["--controllers", ",".join(live.controllers), "--data", str(tmp_path / "g9")]
    command += ["--secret-file", str(live.secret_file)]
    with subprocess.Popen(command, stderr=subprocess.DEVNULL) as process:
        try:
            assert attempt(live, "admin", "join", "9", address, "--wait", "--timeout", "60").returncode == 0
            assert attempt(live, "put", "by hand", "yes").returncode == 0
            assert attempt(live, "admin", "leave", "9", "--wait").returncode == 0
            assert attempt(live, "get", "by hand").stdout == "yes"
        finally:
            process.terminate()
            assert process.wait(20) == 0


@pytest.mark.processes
def test_a_wrong_or_used_directory_and_a_taken_port_are_rejected_in_one_line(
    live: LiveCluster, tmp_path: Path
) -> None:
    cluster = live.cluster()
    first, second = (next(p for p in cluster.processes if p.gid == gid) for gid in (1, 2))
    used = serve(cluster.command(first))
    assert used.returncode == 1 and "in use by another process" in used.stderr
    wrong = cluster.command(second)
    wrong[wrong.index("--data") + 1] = str(tmp_path / "copy")
    (tmp_path / "copy").mkdir()
    (tmp_path / "copy" / "identity.json").write_bytes((Path(first.data) / "identity.json").read_bytes())
    refused = serve(wrong)
    assert refused.returncode == 1 and "belongs to" in refused.stderr
    taken = cluster.command(second)
    taken[taken.index("--data") + 1] = str(tmp_path / "fresh")
    port = serve(taken)
    assert port.returncode == 1 and "cannot listen on" in port.stderr
    assert [len(done.stderr.strip().splitlines()) for done in (used, refused)] == [1, 1]
    up = serve([*SHARDKV, "up", "--data", str(tmp_path / "other"), "--port", first.address.rpartition(":")[2]])
    assert up.returncode == 1 and "in use" in up.stderr and len(up.stderr.strip().splitlines()) == 1


@pytest.mark.processes
def test_up_stays_until_ctrl_c_and_resumes_with_its_data(tmp_path: Path) -> None:
    base = str(free_port_base())
    command = [
        *SHARDKV,
        "up",
        "--data",
        str(tmp_path / "d"),
        "--groups",
        "1",
        "--replicas",
        "1",
        "--controllers",
        "1",
    ]
    for turn in range(2):
        up = subprocess.Popen([*command, "--port", base], stdout=subprocess.PIPE, text=True)
        assert up.stdout is not None
        reported = []
        for line in up.stdout:
            reported.append(line)
            if "Ctrl-C" in line:
                break
        assert any("first put and get" in line for line in reported), reported
        cluster = Cluster.load(tmp_path / "d")
        with ShardClerk(cluster.addresses("controller", 0)) as clerk:
            if turn == 0:
                clerk.put("kept", "yes")
            assert clerk.get("kept") == b"yes"
        up.send_signal(signal.SIGINT)
        assert up.wait(30) == 0
        assert not any(process.running for process in Cluster.load(tmp_path / "d").processes)


@pytest.mark.costly
def test_unknown_controllers_are_unavailable() -> None:
    with ShardClerk(["127.0.0.1:1"], timeout=0.2) as clerk, pytest.raises(Unavailable, match=r"127\.0\.0\.1:1"):
        clerk.get("k")
