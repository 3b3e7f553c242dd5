"""A state machine whose shards split, merge and migrate during transactions."""

from random import Random

from shardkv.server.migration.options import MigrationOptions
from shardkv.shardctrler.shard_map import Change, Merge, Move, Split
from shardkv.state import commands, layout
from shardkv.state.machine import ShardMachine
from shardkv.storage.memory import MemoryEngine
from shardkv.wire.kv import frames, transactions
from shardkv.wire.kv.frames import PREPARE, SETTLE, SectionStatus
from shardkv.wire.kv.transactions import (
    Body,
    ParticipantList,
    Prepare,
    ResolveAction,
    pack_prepare,
    pack_resolve,
)
from tests.sim.environment.disk import SimDisk
from tests.state.one_machine import CREATED, ONE, TWO, entry, learn, member, value_at

SPLIT = learn(Change(2, split=Split(1, b"m", 2, holder=1)))
MERGE = learn(Change(3, merge=Merge(1, 2, holder=1)))
MIGRATE_RIGHT = learn(Change(3, moves=(Move(2, b"m", b"", ONE, TWO),)))
CLOSE_RIGHT = commands.freeze(2, 3)
Number = tuple[int, int]


class Group:
    """A machine, and the entries that it has applied."""

    def __init__(self) -> None:
        self.machine = member(MemoryEngine(SimDisk(Random(1)).open()))
        self.history: list[bytes] = []
        self.log(learn(CREATED))

    def log(self, command: bytes) -> bytes:
        self.history.append(command)
        (reply,) = self.machine.apply([entry(len(self.history), command)])
        self.machine.ownership.check()
        return reply

    def copy_sessions(self) -> None:
        """Let the shards copy all session entries after a split or merge."""
        while descriptors := [
            descriptor
            for descriptor in self.machine.ownership.descriptors.values()
            if descriptor.session_source
        ]:
            self.log(commands.copy_sessions(descriptors[0].shard, descriptors[0].session_cursor))

    def write(
        self, number: Number, kinds: bytes, keys: list[bytes], values: list[bytes], acked_below: int = 0
    ) -> list[int]:
        """Send writes with consecutive numbers to the shard of the first key. Returns the status of each."""
        descriptor = self.machine.served_descriptor(keys[0])
        assert descriptor is not None
        seqs = [number[1] + n for n in range(len(keys))]
        section = frames.pack_section(
            descriptor.shard, b"%016d" % number[0], acked_below, kinds, seqs, keys, values
        )
        frame = frames.pack_frame(frames.WRITE, 0, 1000, [section], version=frames.VERSION)
        (reply,) = frames.unpack_reply(self.log(commands.frame(frame, 1 << 20)))[1]
        assert reply.status is SectionStatus.OK
        return list(reply.statuses)

    def transact(self, number: Number, body: Body) -> int:
        return self.write(number, bytes([frames.TRANSACT]), [body.primary_key], [transactions.pack(body)])[0]

    def value(self, key: bytes) -> bytes | None:
        return value_at(self.machine, key)

    def journaled(self, shard: int) -> set[bytes]:
        return {item for _, item in self.machine.engine.scan(*layout.journal_range(shard))}


def dump(machine: ShardMachine) -> object:
    assert isinstance(machine.engine, MemoryEngine)
    return machine.engine.dump()


BOTH = ParticipantList(1, ((b"a", b"z"), (b"a", b"z")))


def prepare(group: Group, number: int, body: Body, whole: ParticipantList = BOTH) -> list[int]:
    value = pack_prepare(Prepare(1000, whole, transactions.pack(body)))
    return group.write((1, number), bytes([PREPARE]), [body.primary_key], [value])


def settle(group: Group, number: int, action: ResolveAction, key: bytes = b"a") -> list[int]:
    return group.write((1, number), bytes([SETTLE]), [key], [pack_resolve(action, 1000)])


SMALL_CHUNKS = MigrationOptions(chunk_bytes=60, chunk_items=3)
