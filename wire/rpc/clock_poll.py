"""The call `node.clock`, with which a replica reads another's wall clock (`shardkv/server/cluster_time/`)."""

import struct

from shardkv.wire.calls import Code, ok_reply
from shardkv.wire.rpc.interface import Dialer
from shardkv.wire.rpc.retries import call_once
from shardkv.wire.util.address import host_of

CLOCK_POLL = "node.clock"
_WALL_MS = struct.Struct("<q")


def reply_to_clock_poll(wall_ms: int) -> bytes:
    return ok_reply(_WALL_MS.pack(wall_ms))


async def read_clock(dialer: Dialer, address: str, timeout: float) -> int | None:
    """The wall time of a replica's machine in ms, or None if the call fails."""
    result = await call_once(dialer, address, CLOCK_POLL, b"", timeout)
    if result.code is not Code.OK or len(result.body) != _WALL_MS.size:
        return None
    return int(_WALL_MS.unpack(result.body)[0])


def machine_of(address: str) -> str:
    """A name that the replicas with one clock share."""
    host = host_of(address)
    # The processes of a local cluster stand for separate machines.
    return address if host in ("localhost", "127.0.0.1", "::1") else host
