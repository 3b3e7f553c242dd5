"""Host names: an unresponsive name server delays no call, no close and no exit."""

from __future__ import annotations

import asyncio
import socket
import subprocess
import sys
import threading
from types import SimpleNamespace

import pytest

from shardkv.wire.rpc import resolver
from shardkv.wire.util import daemon_calls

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
            raise socket.gaierror(socket.EAI_NONAME, "unknown")
        return addresses("127.0.0.1")

    async def main() -> None:
        for _ in range(50):
            with pytest.raises(TimeoutError):
                await asyncio.wait_for(resolver.resolve("slow.invalid"), 0.001)
        assert await resolver.resolve("fast.invalid") == ["127.0.0.1"]
        assert await resolver.resolve("::1") == ["::1"]
        with pytest.raises(socket.gaierror):
            await resolver.resolve("unknown.invalid")
        replies.set()
        for _ in range(2):  # The second call looks the name up again.
            assert await resolver.resolve("slow.invalid") == ["127.0.0.1"]

    monkeypatch.setattr(socket, "getaddrinfo", look_up)
    try:
        asyncio.run(main())
    finally:
        replies.set()
    assert sorted(asked) == ["fast.invalid", "slow.invalid", "slow.invalid", "unknown.invalid"]


def test_a_name_is_resolved_when_no_thread_can_start(monkeypatch: pytest.MonkeyPatch) -> None:
    def fail(*_: object) -> None:
        raise RuntimeError("can't create new thread at interpreter shutdown")

    monkeypatch.setattr(daemon_calls, "_thread", SimpleNamespace(start_new_thread=fail))
    monkeypatch.setattr(socket, "getaddrinfo", lambda *_: addresses("127.0.0.1"))
    assert asyncio.run(resolver.resolve("at-exit.invalid")) == ["127.0.0.1"]
