"""Limits the writes per second of a simulated leader."""

from collections.abc import Sequence

from shardkv.raft.protocol.messages import Entry
from shardkv.wire.kv.frames import count_operations
from tests.sim.processes import Process
from tests.sim.world import World

CAPACITY = 100  # The writes per second that a slow leader can do.


def slow_down(world: World, address: str) -> None:
    world.network.work_seconds[address] = lambda method, payload: (
        count_operations(payload) / CAPACITY if method == "kv.write" else 0.0
    )


def work_slowly(leader: Process, capacity: float) -> None:
    """Limit the leader to `capacity` writes per second."""
    machine, apply = leader.server.machine, leader.server.machine.apply

    def apply_slowly(entries: Sequence[Entry]) -> list[bytes]:
        before, replies = machine.operations, apply(entries)
        leader.host.work((machine.operations - before) / capacity)
        return replies

    machine.apply = apply_slowly  # type: ignore[method-assign]
