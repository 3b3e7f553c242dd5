"""Listening sockets: IPv4 and IPv6 on one port, and little work while the system has no file descriptor
left.
"""

import asyncio
import contextlib
import os
import resource
import socket
from typing import Any

import pytest
import uvloop

from shardkv.wire.rpc.acceptor import OPTIONS as ACCEPTOR_OPTIONS
from shardkv.wire.rpc.acceptor import ListeningSockets
from shardkv_ops.local.ports import free_port_base
from tests.helpers.waiting import eventually
from tests.wire.acceptor_scene import fill_up


class RecordingAcceptor:
    """Closes accepted connections, and never frees a descriptor."""

    def __init__(self) -> None:
        self.sources: list[str] = []
        self.listening = ListeningSockets("main", self._take, lambda: None)

    def _take(self, accepted: socket.socket, address: Any) -> None:
        accepted.close()
        self.sources.append(address[0])

    async def until(self, sources: list[str]) -> None:
        await eventually(lambda: self.sources == sources, seconds=10)


def test_a_taken_port_leaks_nothing_and_a_free_one_accepts_both_address_families() -> None:
    async def main() -> None:
        recorder = RecordingAcceptor()
        port = free_port_base(1)  # The kernel would choose a port that is free only in one address family.
        try:
            other = socket.create_server(("::1", port), family=socket.AF_INET6)
        except OSError:
            pytest.skip("not applicable: this machine has no IPv6")
        with other, pytest.raises(OSError, match="in use"):
            await recorder.listening.open("", port)
        await recorder.listening.open("", port)
        for number, host in enumerate(("127.0.0.1", "::1"), 1):
            with socket.create_connection((host, port)):
                await recorder.until(["127.0.0.1", "::1"][:number])
        recorder.listening.close()

    with asyncio.Runner(loop_factory=uvloop.new_event_loop) as runner:
        runner.run(main())


@pytest.mark.costly
def test_a_listener_without_a_free_descriptor_tries_again_a_few_times_a_second() -> None:
    async def main() -> None:
        recorder = RecordingAcceptor()
        await recorder.listening.open("127.0.0.1", 0)
        soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
        with (
            contextlib.ExitStack() as held,
            socket.create_connection(("127.0.0.1", recorder.listening.port)),
        ):
            resource.setrlimit(resource.RLIMIT_NOFILE, (max(map(int, os.listdir("/proc/self/fd"))) + 1, hard))
            try:
                fill_up(held)
                await asyncio.sleep(2.5 * ACCEPTOR_OPTIONS.accept_backoff_seconds)
            finally:
                resource.setrlimit(resource.RLIMIT_NOFILE, (soft, hard))
            assert 1 <= recorder.listening.failures <= 3
            await recorder.until(["127.0.0.1"])
        recorder.listening.close()

    with asyncio.Runner(loop_factory=uvloop.new_event_loop) as runner:
        runner.run(main())
