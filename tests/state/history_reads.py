"""Reads pages of the history from the change log of a restarted state machine."""

import asyncio

from shardkv.server.history import read_history
from shardkv.state.machine import ShardMachine
from shardkv.wire.calls import parse_reply
from shardkv.wire.kv.history import HistoryPage, HistoryRequest
from tests.doubles import replica_double
from tests.state.logged_writes import RETAINED, entries, new_machine

REPLICA = replica_double(wall_ms=lambda: 99_000)


def restarted_after(*steps):
    """A machine that has applied one step per second, and has an empty change buffer."""
    machine = new_machine()
    machine.apply(entries((1000 * index, step) for index, step in enumerate(steps, 1)))
    return ShardMachine(1, machine.engine)


def history(machine, span=RETAINED, since_ms=0, **position):
    request = HistoryRequest(span, since_ms, 0, [(1, 1), (2, 1)], **position).pack()
    return HistoryPage.unpack(
        parse_reply(asyncio.run(read_history(REPLICA, machine, request, REPLICA.wall_ms)))[1]
    )
