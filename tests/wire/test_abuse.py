"""Many badly behaved clients at once: a server's memory stays bounded, and other clients are still served."""

import contextlib
import resource
import socket
import time
from collections.abc import Iterator
from pathlib import Path

import pytest

from bench.live import LiveCluster
from shardkv.client import ShardClerk
from shardkv.wire.rpc.stream import CALL, HELLO, RECORD
from shardkv_ops.local.processes import Process
from tests.wire.raw_records import anonymous_hello

pytestmark = pytest.mark.processes

CONNECTIONS = 2_000


@pytest.fixture(scope="module")
def live() -> Iterator[LiveCluster]:
    with LiveCluster(groups=1, replicas=1, controllers=1, shards=2) as cluster:
        yield cluster


@pytest.fixture
def group(live: LiveCluster) -> Process:
    return next(process for process in live.cluster().processes if process.role == "group")


def memory_megabytes(process: Process) -> float:
    return int(Path(f"/proc/{process.pid}/status").read_text().partition("VmRSS:")[2].split()[0]) / 1024


def connect(process: Process) -> socket.socket:
    host, _, port = process.address.rpartition(":")
    return socket.create_connection((host, int(port)), timeout=10)


def greeted(process: Process) -> socket.socket:
    connection = connect(process)
    connection.sendall(anonymous_hello())
    return connection


def is_served(clerk: ShardClerk) -> bool:
    for number in range(30):
        clerk.put(f"k{number}", f"{number}")
    return clerk.get("k29") == b"29"


def test_two_thousand_idle_connections_cost_little_memory_and_block_no_client(
    live: LiveCluster, group: Process
) -> None:
    """`test_keepalive.py` counts how often an idle one wakes the event loop."""
    _, hard_limit = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (min(hard_limit, 2 * CONNECTIONS), hard_limit))
    with live.clerk() as clerk, contextlib.ExitStack() as held:
        assert is_served(clerk)
        before = memory_megabytes(group)
        for _ in range(CONNECTIONS):
            held.enter_context(greeted(group))
        assert is_served(clerk)
        assert memory_megabytes(group) - before < 100
    with live.clerk() as clerk:
        clerk.put("after", "it")


def test_a_client_that_stops_reading_is_disconnected_before_its_replies_fill_the_memory(
    live: LiveCluster, group: Process
) -> None:
    """The client requests the status repeatedly, and never reads a reply."""
    before = memory_megabytes(group)
    record = RECORD.pack(CALL, 1, len(b"kv.status"), 0) + b"kv.status"
    with greeted(group) as greedy:
        greedy.settimeout(1.0)
        sent, deadline = 0, time.monotonic() + 30
        with contextlib.suppress(OSError):  # The server either stops reading or closes the connection.
            while time.monotonic() < deadline:
                sent += greedy.send(record * 1000)
        assert sent > 1000 * len(record)
        assert memory_megabytes(group) - before < 200
        with live.clerk() as clerk:
            assert is_served(clerk)


def test_a_flood_of_oversized_records_is_rejected_at_its_first_bytes(live: LiveCluster, group: Process) -> None:
    before = memory_megabytes(group)
    for _ in range(50):
        with greeted(group) as flood, contextlib.suppress(OSError):
            flood.sendall(RECORD.pack(CALL, 1, 8, 0xFFFFFFFF) + b"kv.write" + bytes(1 << 20))
            while flood.recv(1 << 16):  # Read until the server closes the connection.
                pass
    assert memory_megabytes(group) - before < 50
    with live.clerk() as clerk:
        assert is_served(clerk)


def test_half_a_record_and_half_a_hello_block_no_other_client(live: LiveCluster, group: Process) -> None:
    """`test_acceptor.py` and `test_keepalive.py` show that both are pinged or closed."""
    with greeted(group) as slow, connect(group) as silent:
        slow.sendall(RECORD.pack(CALL, 1, 8, 1000)[:7])
        silent.sendall(b"S")
        with live.clerk() as clerk:
            clerk.put("meanwhile", "v")
        _, status, length = HELLO.unpack(slow.recv(HELLO.size, socket.MSG_WAITALL))
        assert status == 0 and len(slow.recv(length, socket.MSG_WAITALL)) == length, (
            "the server sends its welcome"
        )
