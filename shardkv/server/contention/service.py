"""The calls that keep contending operations from starving: those for turns (`turns.py`), and the followers'
reports of blocked reads (`reservations.py`).
"""

from shardkv.raft.replica import Replica
from shardkv.server.contention.reservations import MAX_RETRY_SECONDS, Waiters
from shardkv.server.contention.turns import Turns
from shardkv.server.service import CallHandler, Service
from shardkv.wire.calls import ok_reply
from shardkv.wire.kv import turns as reservations
from shardkv.wire.kv.frames import Limits
from shardkv.wire.rpc.interface import Dialer


class ContentionService(Service):
    """Decodes the calls for `Turns` and `Waiters`, which the write path consults."""

    def __init__(self, turns: Turns, waiters: Waiters, limits: Limits) -> None:
        self._turns, self._waiters, self._limits = turns, waiters, limits

    def handlers(self) -> dict[str, CallHandler]:
        return {"kv.reserve": self._on_reserve, "shard.waiters": self._on_waiters}

    async def stop(self) -> None:
        self._turns.stop()

    async def _on_reserve(self, payload: bytes) -> bytes:
        outcome, ticket = await self._turns.serve(reservations.unpack_request(payload))
        return ok_reply(reservations.pack_reply(outcome, ticket))

    async def _on_waiters(self, payload: bytes) -> bytes:
        self._waiters.on_report(payload, self._limits)
        return ok_reply(b"")


def report_waiters(replica: Replica, dialer: Dialer, payload: bytes) -> None:
    """Report blocked reads to the leader. If the report fails, the read's next retry causes another."""
    if replica.is_leader or not replica.leader_address:
        return
    start_call = dialer.start_call
    start_call(replica.leader_address, "shard.waiters", payload, MAX_RETRY_SECONDS, lambda reply: None)
