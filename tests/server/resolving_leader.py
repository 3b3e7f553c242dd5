"""A leader that must resolve prepared transactions while the other participant's group is dead."""

import asyncio
from random import Random
from typing import Any

from shardkv.server.transaction_recovery import TransactionResolver
from shardkv.shardctrler.shard_map import Config, Shard
from shardkv.wire.calls import Unreachable
from shardkv.wire.kv import transactions
from shardkv.wire.kv.frames import PREPARE, PREPARE_FULL, PUT, SETTLE, Status
from shardkv.wire.kv.transactions import (
    Body,
    ParticipantList,
    Prepare,
    ResolveAction,
    pack_prepare,
    pack_resolve,
)
from shardkv.wire.rpc.interface import Dialer
from tests.doubles import cluster_time_double
from tests.state.moving_group import Group
from tests.state.one_machine import ONE, TWO

MAP = Config.of(1, [Shard(1, b"", b"m", 1, holder=1), Shard(2, b"m", b"", 2, holder=2)], [ONE, TWO])


class Leader(Dialer):
    """The leader of group 1, in a cluster whose group 2 is dead."""

    is_leader = True

    def __init__(self) -> None:
        self.group = Group()
        each: Any = self
        self.transactions = TransactionResolver(
            each, self.group.machine, each, each, Random(1), cluster_time_double(), lambda *part: False
        )

    def prepare(self, clerk: int, *keys: bytes, number: int = 1, acked_below: int = 0) -> None:
        """Prepare one participant of a transaction that writes these keys, each in its own participant. Its
        clerk then dies.
        """
        whole = ParticipantList(1, tuple((key, key + b"\0") for key in keys))
        written = keys[number - 1]
        value = pack_prepare(Prepare(1000, whole, transactions.pack(Body(writes=((PUT, written, b""),)))))
        done = self.group.write((clerk, number), bytes([PREPARE]), [written], [value], acked_below)
        assert done == [Status.OK]

    def commit(self, clerk: int, key: bytes, number: int) -> None:
        value = pack_resolve(ResolveAction.COMMIT, 1000)
        assert self.group.write((clerk, number), bytes([SETTLE]), [key], [value]) == [Status.OK]

    async def serve_slowly(self, clerk: int) -> None:
        """Each clerk begins a little later than the one before, and takes a little longer for its
        transaction.
        """
        await asyncio.sleep(clerk / 10)
        self.prepare(clerk, b"a%d" % clerk, b"b")
        self.transactions.on_state_change()
        await asyncio.sleep(0.3 + clerk / 20)
        self.commit(clerk, b"a%d" % clerk, 1)

    async def propose(self, command: bytes) -> bytes:
        await asyncio.sleep(0.001)
        return self.group.log(command)

    async def locate(self, gids):
        return {}

    async def query(self, *_: object) -> Config:
        return MAP

    query_groups = query

    async def call(self, *_: object) -> bytes:
        await asyncio.sleep(0.1)
        raise Unreachable("dead")

    async def work(self, seconds: float) -> set[bytes]:
        """Run for `seconds`, and return the keys that are still locked."""
        self.transactions.on_state_change()
        await asyncio.sleep(seconds)
        await self.transactions.stop()
        return {
            key
            for parts in self.group.machine.participants.by_shard.values()
            for part in parts
            for key in part.writes
        }


def prepared_in_two_shards(leader: Leader) -> None:
    """Both writes of a transaction are one participant, because its keys lie in very many shards."""
    body = Body(writes=((PUT, b"a", b"1"), (PUT, b"z", b"1")))
    value = pack_prepare(Prepare(1000, ParticipantList(1, ((b"a", b"z\0"),)), transactions.pack(body)))
    assert leader.group.write((1, 1), bytes([PREPARE_FULL]), [b"a"], [value]) == [Status.OK]
