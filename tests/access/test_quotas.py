"""Tests quotas of users and prefixes on a cluster: callers above their limit must wait, and no others are
affected.
"""

import asyncio
import contextlib
import json
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import grpc
import pytest

from bench.live import LiveCluster, attempt
from shardkv import kv_pb2_grpc as kv_grpc
from shardkv import shardkv_pb2 as pb
from shardkv.client import AsyncShardClerk, Busy, DeadlineExceeded, Login, ShardClerk
from shardkv.wire.calls import retry_after

pytestmark = pytest.mark.processes

# ---- Real processes

PATIENT, SHORT = 20.0, 0.3


@pytest.fixture(scope="module")
def live() -> Iterator[LiveCluster]:
    with LiveCluster(groups=1, replicas=1, controllers=1, shards=2) as cluster:
        for name, role in (("root", "admin"), ("greedy", "read-write"), ("polite", "read-write")):
            done = attempt(cluster, "admin", "user", "add", name, "--role", role)
            assert done.returncode == 0, done.stderr
            TOKENS[name] = done.stdout.strip()
        assert attempt(cluster, "admin", "access", "enable").returncode == 0
        yield cluster


TOKENS: dict[str, str] = {}


def clerk_of(live: LiveCluster, name: str, timeout: float = PATIENT) -> ShardClerk:
    return ShardClerk(live.controllers, login=Login(name, TOKENS[name]), timeout=timeout)


def quota(live: LiveCluster, *arguments: str) -> None:
    done = attempt(live, "admin", "quota", *arguments)
    assert done.returncode == 0, done.stderr


def until_refused(clerk: ShardClerk, key: str) -> Busy:
    """Write until the quota is used up."""
    clerk.get(key, timeout=PATIENT)  # The first call also fetches the map, which takes longer than a put.
    deadline = time.monotonic() + 20
    while time.monotonic() < deadline:
        try:
            clerk.put(key, b"v")
        except Busy as busy:
            return busy
        except DeadlineExceeded:
            pass  # This machine was slow.
    raise AssertionError("nothing was refused")


def test_a_caller_that_cannot_wait_gets_a_retry_delay_and_others_wait(live: LiveCluster) -> None:
    quota(live, "set", "--for-user", "greedy", "--operations", "20")
    with (
        clerk_of(live, "greedy", 0.02) as hasty,
        clerk_of(live, "greedy") as patient,
        clerk_of(live, "polite") as polite,
    ):
        busy = until_refused(hasty, "k")
        assert 0.0 < busy.retry_after < 2.0 and "greedy" in str(busy)
        began = time.monotonic()
        for number in range(30):
            patient.append("appended", b"%d;" % number)
        took = time.monotonic() - began
        assert took > 1.0, "the quota allows 20 operations per second"
        assert patient.get("appended") == b"".join(b"%d;" % number for number in range(30))
        for _ in range(100):
            polite.put("p", b"v")
    document = json.loads(attempt(live, "admin", "quota", "list", "-o", "json").stdout)
    assert document["quotas"] == [
        {"user": "greedy", "prefix": None, "operations": 20, "bytes": 0, "connections": 0}
    ]
    assert "user greedy" in attempt(live, "admin", "quota", "list").stdout
    for wrong, kind in (
        (("--for-user", "nobody", "--bytes", "1"), "UnknownUser"),
        (("--for-user", "root", "--bytes", "1"), "BadQuota"),
    ):
        done = attempt(live, "admin", "quota", "set", *wrong)
        assert done.returncode == 1 and kind in done.stderr
    quota(live, "remove", "--for-user", "greedy")


def test_only_admins_see_who_is_throttled_and_the_clerk_warns(
    live: LiveCluster, caplog: pytest.LogCaptureFixture, tmp_path: Path
) -> None:
    def run_as(name: str, *arguments: str) -> str:
        (tmp_path / name).write_text(TOKENS[name])
        (tmp_path / name).chmod(0o600)
        done = attempt(live, *arguments, "--user", name, "--token-file", str(tmp_path / name))
        assert (done.returncode, done.stderr) == (0, "")
        return done.stdout

    quota(live, "set", "--for-user", "greedy", "--bytes", "1000")
    with clerk_of(live, "greedy") as clerk:
        deadline = time.monotonic() + 60
        while "a quota is used up" not in caplog.text:
            assert time.monotonic() < deadline
            clerk.put("k", "v")
        clerk.put("k", bytes(4000))
    run_as("greedy", "put", "k", "v")  # It waits for that debt, but a script gets no warning.
    for command in (["status"], ["admin", "quota", "list"]):
        assert "user greedy is throttled by its quota (" in run_as("root", *command)
        throttled = json.loads(run_as("root", *command, "-o", "json"))["throttled"]
        assert ("greedy", "user") in [(entry["user"], entry["quota"]) for entry in throttled]
    assert run_as("root", "admin", "quota", "list", "--escaped") == "user\tgreedy\t-\t1000\t-\n"
    assert "greedy" not in run_as("polite", "status", "-o", "json")
    quota(live, "remove", "--for-user", "greedy")


def test_grpc_clients_get_quota_errors_too(live: LiveCluster) -> None:
    quota(live, "set", "--for-user", "greedy", "--operations", "5")
    group = next(p.address for p in live.cluster().processes if p.role == "group")
    metadata = [("authorization", f"Bearer greedy:{TOKENS['greedy']}")]
    with grpc.insecure_channel(group, options=[("grpc.enable_retries", 0)]) as channel:
        stub, deadline = kv_grpc.KVStub(channel), time.monotonic() + 20
        for ask, request in (
            (stub.Count, pb.CountRequest(start=b"g", end=b"h")),
            (stub.DeleteRange, pb.DeleteRangeRequest(start=b"g", end=b"h")),
            (stub.Scan, pb.ScanRequest(start=b"g", end=b"h")),
            (stub.Incr, pb.IncrRequest(key=b"n", by=1)),
        ):
            ask(request, metadata=metadata, timeout=10)

        def flood() -> None:
            while time.monotonic() < deadline:
                stub.Put(pb.PutRequest(key=b"g", value=b"v"), metadata=metadata, timeout=10)

        with pytest.raises(grpc.RpcError) as refused:
            flood()
        error: Any = refused.value
        assert error.code() is grpc.StatusCode.RESOURCE_EXHAUSTED
        assert 0 < retry_after(error.details()) < 2.0
        assert int(dict(error.trailing_metadata())["grpc-retry-pushback-ms"]) > 0
    quota(live, "remove", "--for-user", "greedy")


def test_a_prefix_quota_does_not_affect_other_keys_and_keeps_the_order(live: LiveCluster) -> None:
    quota(live, "set", "--prefix", "hot/", "--operations", "10")

    async def heat(clerk: AsyncShardClerk) -> None:
        while True:
            with contextlib.suppress(DeadlineExceeded):  # This machine may be slow.
                await clerk.put("hot/x", b"v", timeout=0.02)

    async def main() -> None:
        clerk = AsyncShardClerk(live.controllers, login=Login("polite", TOKENS["polite"]), timeout=PATIENT)
        async with clerk:
            await clerk.get("cold")  # The first call also fetches the map, for which 0.02 s may be too short.
            async with asyncio.timeout(20):
                with pytest.raises(Busy) as busy:
                    await asyncio.gather(*(heat(clerk) for _ in range(2)))
                assert busy.value.retry_after > 0
            hot = [asyncio.ensure_future(clerk.append("hot/order", b"%d;" % number)) for number in range(30)]
            await asyncio.gather(*(clerk.put(f"cold/{number}", b"v") for number in range(60)))
            assert not hot[-1].done()
            await asyncio.gather(*hot)
            assert await clerk.get("hot/order") == b"".join(b"%d;" % number for number in range(30))

    asyncio.run(main())
    quota(live, "remove", "--prefix", "hot/")


def test_a_connection_above_the_limit_is_rejected_with_the_reason(live: LiveCluster) -> None:
    quota(live, "set", "--for-user", "greedy", "--connections", "2")
    with clerk_of(live, "greedy") as one, clerk_of(live, "greedy") as two:
        one.put("c", b"1")
        two.put("c", b"2")
        with clerk_of(live, "greedy", 2.0) as three, clerk_of(live, "polite") as other:
            other.put("c", b"3")
            with pytest.raises(Busy, match="reached the limit of connections") as busy:
                three.put("c", b"4")  # The map comes from a controller, which counts connections too.
            assert busy.value.retry_after == 1.0
        one.put("c", b"5")
        assert "user greedy is throttled by its quota of connections" in attempt(live, "status").stdout
    with clerk_of(live, "greedy") as later:
        later.put("c", b"6")
    quota(live, "remove", "--for-user", "greedy")


def test_a_greedy_user_gets_what_the_quota_allows_and_others_do_not_wait(live: LiveCluster) -> None:
    """One user with 100 operations a second has 50 callers who never stop. Another, without a quota, writes
    beside them.
    """
    group = next(process for process in live.cluster().processes if process.role == "group")

    def refusals(name: str) -> int:
        lines = map(json.loads, (Path(group.data) / "audit.log").read_text().splitlines())
        return sum(line["kind"] == "busy" and line["who"] == name for line in lines)

    async def greedy(clerk: AsyncShardClerk, number: int, done: list[int], ends: asyncio.Event) -> None:
        while not ends.is_set():
            with contextlib.suppress(Busy, DeadlineExceeded):
                await clerk.put(f"greedy/{number}", b"v" * 1000, timeout=SHORT)
                done.append(number)

    async def main() -> None:
        done, ends, loop = list[int](), asyncio.Event(), asyncio.get_running_loop()
        logins = [Login(name, TOKENS[name]) for name in ("greedy", "polite")]
        one, other = (AsyncShardClerk(live.controllers, login=login, timeout=PATIENT) for login in logins)
        async with one, other:
            await one.get("lone")  # The first call also fetches the map, for which `SHORT` may be too short.
            callers = [asyncio.create_task(greedy(one, number, done, ends)) for number in range(50)]
            # The quota is not used up yet.
            while refusals("greedy") == refused:
                await other.put("lone", b"v")
            done.clear()
            began = loop.time()
            for _ in range(100):
                await other.put("lone", b"v")
            assert len(done) < 200 + 100 * (loop.time() - began)
            ends.set()
            await asyncio.gather(*callers)

    quota(live, "set", "--for-user", "greedy", "--operations", "100")
    refused, turned_away = refusals("greedy"), refusals("polite")
    asyncio.run(main())
    assert refusals("polite") == turned_away
    quota(live, "remove", "--for-user", "greedy")
