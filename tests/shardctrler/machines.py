"""State machines of controllers without Raft: empty, with a large map, or driven by requests."""

from random import Random

from bench.controllers.state import apply, join_of
from shardkv.raft.machine import STAMP
from shardkv.raft.protocol.messages import Entry, EntryKind
from shardkv.shardctrler import shardctrler_pb2 as pb
from shardkv.shardctrler.features import LEVEL
from shardkv.shardctrler.machine import ControllerMachine
from shardkv.wire.util.steps import ITEMS_PER_STEP
from tests.sim.environment.disk import SimDisk

SHARDS = ITEMS_PER_STEP + 1


class AppliedRequests:
    """A controller's machine, which applies requests as its log would."""

    def __init__(self, shards: int) -> None:
        self.machine = ControllerMachine(SimDisk(Random(1)).open())
        self._index = 0
        self.ask(pb.AdminRequest(initialize=pb.Initialize(shards=shards)))

    def ask(self, request: pb.AdminRequest) -> pb.AdminReply:
        request.session, request.seq, request.issued_ms = bytes(16), self._index + 1, 1
        self._last = request.SerializeToString()
        return self.ask_again(clock_ms=1)

    def ask_again(self, clock_ms: int) -> pb.AdminReply:
        """Apply the same request again at that time."""
        self._index += 1
        entry = Entry(self._index, 1, EntryKind.COMMAND, STAMP.pack(clock_ms, 0) + self._last)
        return pb.AdminReply.FromString(self.machine.apply([entry])[0])


def fresh() -> ControllerMachine:
    return ControllerMachine(SimDisk(Random(1)).open())


def large_machine(shards=SHARDS):
    machine = fresh()
    apply(machine, initialize=pb.Initialize(shards=shards, level=LEVEL))
    apply(machine, join=join_of(range(1, 4)))
    apply(machine, retain=pb.Retention(prefixes=[b"a", b"b"], minutes=1, max_bytes=10**6))
    return machine


def split(machine):
    """Split the first shard, whose end is a printable key at first, and then lower with each call."""
    apply(machine, split=pb.SplitShard(shard=1, key=(5000 - machine.config.num).to_bytes(2)))
