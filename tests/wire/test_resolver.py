"""Host names: an unresponsive name server delays no call, no close and no exit."""

import asyncio
import errno
import socket
import subprocess
import sys
import threading
from dataclasses import replace
from math import inf
from types import SimpleNamespace
from unittest import mock

import pytest

from shardkv.wire.calls import Unreachable
from shardkv.wire.rpc import resolver
from shardkv.wire.rpc.dialer import LOOKUP_SECONDS, REDIAL_SECONDS, Connection
from shardkv.wire.rpc.resolver import OPTIONS
from shardkv.wire.util import daemon_calls
from tests.sim.environment.name_server import NO_SUCH_NAME, OUTAGE, NameServer
from tests.sim.loop import run
from tests.wire.scripted_sockets import Socket, now

HOST, OLD, NEW = "kv", "127.0.0.1", "127.0.0.2"

# The lookup never returns, so the program only ends if nothing waits for it.
SILENT_DNS = """
import asyncio, socket, sys, threading
socket.getaddrinfo = lambda *arguments, **options: threading.Event().wait()
"""
PROGRAMS = {
    "blocking": """
from shardkv import ShardClerk
with ShardClerk(["kv.invalid:7400"], timeout=0.7) as clerk:
    clerk.get("k")
""",
    "left open": """
from shardkv import ShardClerk
clerk = ShardClerk(["kv.invalid:7400"], timeout=0.7)
clerk.get("k")
""",
    "asyncio": """
from shardkv import AsyncShardClerk
async def main():
    async with AsyncShardClerk(["kv.invalid:7400"], timeout=0.7) as clerk:
        await clerk.get("k")
asyncio.run(main())
""",
}


@pytest.mark.processes
@pytest.mark.parametrize("name", PROGRAMS)
def test_a_program_exits_and_names_the_cause_while_the_name_server_is_unresponsive(name: str) -> None:
    program = [sys.executable, "-c", SILENT_DNS + PROGRAMS[name]]
    done = subprocess.run(program, capture_output=True, text=True, timeout=60)
    assert "Unavailable" in done.stderr and "no reply from the name server" in done.stderr, done.stderr


def addresses(*hosts: str) -> list[tuple]:
    return [(socket.AF_INET, socket.SOCK_STREAM, 0, "", (host, 0)) for host in hosts]


def test_retries_share_one_lookup_and_other_names_do_not_wait_for_it(monkeypatch: pytest.MonkeyPatch) -> None:
    replies, asked = threading.Event(), list[str]()

    def look_up(host: str, *_: object) -> list[tuple]:
        asked.append(host)
        if host == "slow.invalid":
            replies.wait()
        if host == "unknown.invalid":
            raise NO_SUCH_NAME
        return addresses("127.0.0.1")

    async def retry() -> None:
        with pytest.raises(TimeoutError):
            await asyncio.wait_for(resolver.resolve("slow.invalid"), 0.001)

    async def main() -> None:
        assert await resolver.resolve("fast.invalid") == ["127.0.0.1"]
        assert await resolver.resolve("::1") == ["::1"]
        with pytest.raises(OSError, match=r"not resolve unknown.invalid \(Name or service not known\)"):
            await resolver.resolve("unknown.invalid")
        asyncio.get_running_loop().call_soon(replies.set)
        assert await resolver.resolve("slow.invalid") == ["127.0.0.1"]

    monkeypatch.setattr(socket, "getaddrinfo", look_up)
    try:
        for _ in range(10):  # Each of these has another event loop.
            asyncio.run(retry())
        asyncio.run(main())
    finally:
        replies.set()
    assert sorted(asked) == ["fast.invalid", "slow.invalid", "unknown.invalid"]


def test_lookups_beyond_the_limit_of_threads_wait_for_one(monkeypatch: pytest.MonkeyPatch) -> None:
    replies, threads = threading.Event(), []

    def look_up(*_: object) -> list[tuple]:
        replies.wait()
        return addresses("127.0.0.1")

    def start_daemon(function) -> None:
        threads.append(function)
        daemon_calls.start_daemon(function)

    async def resolve_many() -> None:
        replies.clear()
        hosts = [f"host{number}.invalid" for number in range(len(threads), len(threads) + 2)]
        hosts += [f"queued-{host}" for host in hosts]
        resolver.shared_resolver().prefetch(hosts)
        replies.set()
        assert await asyncio.gather(*map(resolver.resolve, hosts)) == [["127.0.0.1"]] * 4

    monkeypatch.setattr(resolver, "OPTIONS", replace(OPTIONS, max_threads=2))
    monkeypatch.setattr(resolver, "start_daemon", start_daemon)
    monkeypatch.setattr(socket, "getaddrinfo", look_up)
    resolver.shared_resolver().prefetch(f"early{number}.invalid" for number in range(5))
    assert len(threads) == 2
    asyncio.run(resolve_many())


def test_a_forked_child_has_the_known_addresses_but_not_the_lookups_of_its_parent(monkeypatch) -> None:
    is_over = threading.Event()

    def look_up_in_child(host: str, *_: object) -> list[tuple]:
        if host == "known.invalid":
            raise OUTAGE
        return addresses(NEW)

    monkeypatch.setattr(resolver, "OPTIONS", replace(OPTIONS, max_threads=1))
    monkeypatch.setattr(socket, "getaddrinfo", lambda *_: addresses(OLD))
    asyncio.run(resolver.resolve("known.invalid"))
    monkeypatch.setattr(socket, "getaddrinfo", lambda *_: is_over.wait() and [])
    resolver.shared_resolver().prefetch(["pending.invalid", "queued.invalid"])
    monkeypatch.setattr(resolver, "os", SimpleNamespace(getpid=lambda: 0))
    monkeypatch.setattr(socket, "getaddrinfo", look_up_in_child)
    try:
        assert asyncio.run(resolver.resolve("known.invalid")) == [OLD]
        assert asyncio.run(resolver.resolve("queued.invalid")) == [NEW]
    finally:
        is_over.set()


def test_a_name_is_resolved_when_no_thread_can_start(monkeypatch: pytest.MonkeyPatch) -> None:
    def fail(*_: object) -> None:
        raise RuntimeError("can't create new thread at interpreter shutdown")

    monkeypatch.setattr(daemon_calls, "_thread", SimpleNamespace(start_new_thread=fail))
    monkeypatch.setattr(socket, "getaddrinfo", lambda *_: addresses("127.0.0.1"))
    assert asyncio.run(resolver.resolve("at-exit.invalid")) == ["127.0.0.1"]


# ---- The last known addresses, in virtual time


def with_name_server(scenario):
    """Run a scenario in which the first lookup of `HOST` has given `OLD`."""

    def test() -> None:
        async def main() -> None:
            server = NameServer(0.001)
            server.default = [OLD]
            names = resolver._shared = server.new_resolver()
            assert await names.resolve(HOST) == [OLD]
            await scenario(server, names)

        run(main())

    return test


async def timed(work):
    began = now()
    return await work, pytest.approx(now() - began)


@with_name_server
async def test_a_working_name_server_decides_each_time(server, names) -> None:
    server.default, server.seconds = [NEW], 0.9 * OPTIONS.stale_after_seconds
    assert await names.resolve(HOST) == [NEW]
    assert names.failure(HOST) is None


@with_name_server
async def test_a_slow_lookup_delays_only_one_dial_and_serves_a_later_one(server, names) -> None:
    server.default, server.seconds = [NEW], 5.0
    assert await timed(names.resolve(HOST)) == ([OLD], OPTIONS.stale_after_seconds)
    assert await timed(names.resolve(HOST)) == ([OLD], 0.0)
    await asyncio.sleep(5.0)
    assert server.lookups[HOST] == 2
    assert await names.resolve(HOST) == [NEW]


@with_name_server
async def test_the_addresses_outlast_any_outage(server, names) -> None:
    server.default = OUTAGE
    for _ in range(3):
        assert await names.resolve(HOST) == [OLD]
        await asyncio.sleep(2 * OPTIONS.prefetch_seconds)
    assert "did not resolve kv (Temporary failure" in names.failure(HOST).text
    assert not names.failure(HOST).is_missing
    server.default = [NEW]
    assert await names.resolve(HOST) == [NEW]
    assert names.failure(HOST) is None


@with_name_server
async def test_a_name_that_does_not_exist_loses_its_addresses_after_a_while(server, names) -> None:
    server.default = OUTAGE
    await names.resolve(HOST)
    await asyncio.sleep(OPTIONS.missing_seconds)  # The time of the outage does not count.
    server.default = NO_SUCH_NAME
    for _ in range(2):
        assert await names.resolve(HOST) == [OLD]
        await asyncio.sleep(0.6 * OPTIONS.missing_seconds)
    with pytest.raises(OSError, match="did not resolve"):
        await names.resolve(HOST)
    assert names.failure(HOST).is_missing


@pytest.mark.parametrize(("age", "is_failure"), [(0.9, False), (1.1, True)])
def test_a_lookup_that_hangs_is_a_failure_unless_the_last_result_is_recent(age, is_failure) -> None:
    @with_name_server
    async def scenario(server, names) -> None:
        await asyncio.sleep(age * OPTIONS.recent_seconds)
        server.seconds = inf
        resolving = asyncio.create_task(names.resolve(HOST))
        await asyncio.sleep(0.5 * OPTIONS.stale_after_seconds)
        assert names.failure(HOST) is None
        await resolving
        await asyncio.sleep(0.001)
        assert bool(names.failure(HOST)) == is_failure

    scenario()


@with_name_server
async def test_a_prefetch_is_repeated_rarely_but_sooner_after_a_failure(server, names) -> None:
    server.results["failing"] = OUTAGE
    for _ in range(int(1.5 * OPTIONS.prefetch_seconds)):
        names.prefetch([HOST, "failing", OLD])
        await asyncio.sleep(1.0)
    assert server.lookups == {HOST: 2, "failing": 15}


@with_name_server
async def test_the_names_are_limited_and_wrong_ones_displace_no_addresses(server, names) -> None:
    with mock.patch.object(resolver, "OPTIONS", replace(OPTIONS, max_names=3)):
        server.default = NO_SUCH_NAME
        names.prefetch(f"wrong{number}" for number in range(10))
        assert len(server.lookups) == 1 + 3
        assert "too many lookups" in names.failure("wrong9").text
        await asyncio.sleep(1.0)
        assert names.has_addresses(HOST)
        assert sum(bool(names.failure(f"wrong{number}")) for number in range(10)) == 3
        server.default = [NEW]
        for host in "abc":
            await names.resolve(host)
        assert [host for host in (HOST, *"abc") if names.has_addresses(host)] == ["a", "b", "c"]


# ---- Dialling the last known addresses


async def dial(ips_that_refuse=()) -> tuple[Connection, list[Socket]]:
    """Open a connection to `HOST` long after its last lookup. Returns it with the list of its sockets."""
    sockets = []

    async def connect(factory, ip: str, port: int) -> None:
        if ip in ips_that_refuse:
            raise ConnectionRefusedError(errno.ECONNREFUSED, "refused")
        sockets.append(Socket(factory(), ip))

    await asyncio.sleep(OPTIONS.recent_seconds)
    asyncio.get_running_loop().create_connection = connect
    connection = Connection(f"{HOST}:1", lambda: "c", lambda: None)
    connection.keep_open()
    await asyncio.sleep(2 * OPTIONS.stale_after_seconds)
    return connection, sockets


@pytest.mark.parametrize(("later", "is_closed"), [([OLD], False), ([NEW], True), (OUTAGE, False)])
@pytest.mark.parametrize("seconds", [0.001, 0.5])
def test_a_stream_to_a_stale_address_ends_only_if_the_name_has_moved(later, is_closed, seconds) -> None:
    @with_name_server
    async def scenario(server, names) -> None:
        server.default, server.seconds = OUTAGE, seconds
        connection, sockets = await dial()
        sockets[0].welcome()
        await asyncio.sleep(0.1)
        assert connection.is_connected() and sockets[0].ip == OLD
        server.default = later
        await asyncio.sleep(1.5 * LOOKUP_SECONDS)
        assert sockets[0].closed == is_closed
        await connection.close()

    scenario()


@with_name_server
async def test_a_stream_to_a_current_address_causes_no_more_lookups(server, names) -> None:
    connection, sockets = await dial()
    sockets[0].welcome()
    await asyncio.sleep(2 * LOOKUP_SECONDS)
    assert server.lookups[HOST] == 2
    await connection.close()


@with_name_server
async def test_a_failure_at_a_stale_address_names_the_lookup_until_the_new_address_works(server, names) -> None:
    server.default, server.seconds = [NEW], 5.0
    connection, sockets = await dial(ips_that_refuse=[OLD])
    with pytest.raises(Unreachable, match=r"refused \(at its last known address: no reply from the name"):
        await connection.call("echo", b"", 1.0)
    await asyncio.sleep(5.0 + REDIAL_SECONDS)
    assert [each.ip for each in sockets] == [NEW]
    await connection.close()
