"""The state machine of a migration's source, with a log that the test writes."""

from random import Random

from shardkv import shardkv_pb2 as pb
from shardkv.server.migration import source
from shardkv.state import commands, journal
from shardkv.state.codec import cursor_to_pb
from shardkv.state.ownership import Cursor, State
from shardkv.storage.memory import MemoryEngine
from shardkv.wire.kv import frames
from shardkv.wire.kv.features import LEVEL
from tests.sim.environment.disk import SimDisk
from tests.state.moving_group import SMALL_CHUNKS
from tests.state.one_machine import CREATED, LOST, entry, learn, member, write


class Source:
    """The machine of a group whose only shard, which already has some items, is migrating out."""

    def __init__(self, items: int = 0, level: int = 0) -> None:
        self.machine = member(MemoryEngine(SimDisk(Random(1)).open()))
        self.index = 0
        if level:
            self.apply([commands.raise_level(level)])
        self.apply([learn(CREATED)])
        self.apply([write(n, frames.PUT, b"abcdefghijkl"[n - 1 : n], b"old") for n in range(1, items + 1)])
        self.apply([learn(LOST)])
        assert self.machine.ownership.descriptors[1].state is State.LENDING

    def apply(self, commands: list[bytes]) -> None:
        entries = [entry(self.index + n, command) for n, command in enumerate(commands, 1)]
        self.machine.apply(entries)
        self.index += len(entries)

    def journal(self) -> list[tuple[int, bytes]]:
        return list(journal.since(self.machine.engine, 1, 0))

    def pull(self, cursor: Cursor) -> pb.PullReply:
        request = pb.PullRequest(shard=1, epoch=2, gid=1, joined=1, can_finish=True, level=LEVEL)
        getattr(request, "from").CopyFrom(cursor_to_pb(cursor))
        return source.pull(self.machine, request, SMALL_CHUNKS)
