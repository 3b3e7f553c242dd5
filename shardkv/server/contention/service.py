"""The calls that keep contending operations from starving: those for grants (`wait_queue.py`), and the
followers' reports of blocked reads (`reservations.py`).
"""

from shardkv.raft import Replica
from shardkv.server.contention.reservations import MAX_RETRY_SECONDS, Reservations
from shardkv.server.contention.wait_queue import WaitQueue
from shardkv.server.service import CallHandler, Service
from shardkv.wire.calls import ok_reply
from shardkv.wire.kv import wait_queue as wire
from shardkv.wire.kv.frames import Limits
from shardkv.wire.rpc.interface import Dialer


class ContentionService(Service):
    """Decodes the calls for `WaitQueue` and `Reservations`, which the write path consults."""

    def __init__(self, wait_queue: WaitQueue, reservations: Reservations, limits: Limits) -> None:
        self._wait_queue, self._reservations, self._limits = wait_queue, reservations, limits

    def handlers(self) -> dict[str, CallHandler]:
        return {"kv.reserve": self._on_reserve, "shard.waiters": self._on_blocked_reads}

    async def stop(self) -> None:
        self._wait_queue.stop()

    async def _on_reserve(self, payload: bytes) -> bytes:
        outcome, ticket = await self._wait_queue.serve(wire.unpack_request(payload))
        return ok_reply(wire.pack_reply(outcome, ticket))

    async def _on_blocked_reads(self, payload: bytes) -> bytes:
        self._reservations.on_report(payload, self._limits)
        return ok_reply(b"")


def report_blocked_reads(replica: Replica, dialer: Dialer, payload: bytes) -> None:
    """Report blocked reads to the leader. If the report fails, the read's next retry causes another."""
    if replica.is_leader or not replica.leader_address:
        return
    start_call = dialer.start_call
    start_call(replica.leader_address, "shard.waiters", payload, MAX_RETRY_SECONDS, lambda reply: None)
