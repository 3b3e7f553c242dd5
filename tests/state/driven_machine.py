"""The state machine of group 1, with a log that the test writes and an engine that records its work."""

from random import Random

from shardkv import shardkv_pb2 as pb
from shardkv.raft.machine import STAMP
from shardkv.raft.protocol.messages import Entry, EntryKind
from shardkv.shardctrler.shard_map import Change, Move
from shardkv.state import commands, journal, layout
from shardkv.state.codec import cursor_to_pb, decode_descriptor
from shardkv.state.machine import ShardMachine
from shardkv.state.ownership import JOURNAL, START, Cursor, ShardDescriptor, is_active
from shardkv.storage.memory import MemoryEngine
from shardkv.wire.kv import frames, transactions
from shardkv.wire.kv.features import LEVEL
from shardkv.wire.kv.frames import PREPARE_FULL, PUT, TRANSACT, WITH_TTL, SectionReply, Status
from shardkv.wire.kv.key_ranges import KeyRanges
from shardkv.wire.kv.snapshots import ID_BYTES, Action, SnapshotReply, SnapshotRequest
from shardkv.wire.kv.transactions import Body, ParticipantStatus
from shardkv.wire.kv.ttl import pack_with_ttl
from tests.sim.environment.disk import SimDisk
from tests.state.expiring_group import prepared
from tests.state.one_machine import ONE, TWO, learn, member, value_at

SESSION = b"s" * 16
SNAPSHOT_ID = b"i" * ID_BYTES
MAX_VALUE_BYTES = 1 << 20

# Shard 1 has the keys below "m", and shard 2 has the others.
CREATE_LEFT = Move(1, b"", b"m", None, ONE)
CREATE_RIGHT = Move(2, b"m", b"", None, ONE)
GAIN_LEFT = Move(1, b"", b"m", TWO, ONE)
LOSE_LEFT = Move(1, b"", b"m", ONE, TWO)
IN_JOURNAL = Cursor(JOURNAL)

Write = tuple[int, bytes, bytes]  # The kind, the key and the argument.


def put(key: bytes, value: bytes = b"1") -> Write:
    return PUT, key, value


def put_with_ttl(key: bytes, ttl_ms: int = 60_000) -> Write:
    return WITH_TTL, key, pack_with_ttl(ttl_ms, PUT, b"1")


def transaction(*writes: Write, expected=()) -> Write:
    body = Body(expected=expected, writes=writes)
    return TRANSACT, body.primary_key, transactions.pack(body)


class RecordingEngine(MemoryEngine):
    """Records the calls that cost time or disk space in a real engine. It discards the data of tables."""

    def __init__(self) -> None:
        super().__init__(SimDisk(Random(1)).open())
        self.clear_records()

    def clear_records(self) -> None:
        self.reads = []  # The keys of each point read.
        self.commits = []  # The applied index of each write.
        self.range_tombstones = []
        self.reclaimed = []
        self.prepared_ranges = []
        self.ingests = []  # The data of each table, and the index that must be durable before it.

    def reads_of(self, item: bytes) -> list[list[bytes]]:
        return [keys for keys in self.reads if item in keys]

    def get(self, key):
        self.reads.append([key])
        return super().get(key)

    def multi_get(self, keys):
        self.reads.append(list(keys))
        return super().multi_get(keys)

    def write(self, deleted, changes, applied):
        self.commits.append(applied.index)
        self.range_tombstones += deleted
        super().write(deleted, changes, applied)

    def reclaim(self, start, end):
        self.reclaimed.append((start, end))

    reclaim_at_once = reclaim

    def prepare_ingest(self, start, end):
        self.prepared_ranges.append((start, end))

    def ingest(self, table, end, durable_index):
        self.ingests.append((bytes(table.data), durable_index))


class DrivenMachine:
    """Group 1 at a feature level, after a first configuration with these moves."""

    def __init__(self, moves=(CREATE_LEFT, CREATE_RIGHT), level: int = LEVEL) -> None:
        self.engine = RecordingEngine()
        self.machine = member(self.engine)
        self.now_ms = self.wall_ms = 1000  # The stamp of the next entries.
        self._next_seq = 0
        self.log(commands.raise_level(level))
        self.learn(moves=moves)

    # ---- The log

    def log_together(self, *batch: bytes) -> list[bytes]:
        """Apply commands that were committed together, and check that all descriptors are then stored."""
        stamp = STAMP.pack(self.now_ms, self.wall_ms)
        numbered = enumerate(batch, self.index + 1)
        entries = [Entry(index, 1, EntryKind.COMMAND, stamp + command) for index, command in numbered]
        replies = self.machine.apply(entries)
        self.machine.ownership.check()
        pairs = self.engine.scan(layout.DESCRIPTOR, layout.DESCRIPTOR + b"\xff")
        stored = [decode_descriptor(value) for _, value in pairs]
        ownership = self.machine.ownership
        assert {each.shard: each for each in stored if is_active(each)} == ownership.descriptors
        assert ownership.former.count == len(stored) - len(ownership.descriptors)
        return replies

    def log(self, command: bytes) -> bytes:
        return self.log_together(command)[0]

    def restart(self) -> None:
        self.machine = ShardMachine(1, self.engine)

    def learn(self, **fields) -> bytes:
        """Apply the next change of the shard map."""
        return self.log(learn(Change(self.machine.ownership.config_num + 1, **fields)))

    def install(self, pairs=(), start=START, to=IN_JOURNAL, table_data=b"", **fields) -> bool:
        """Log a chunk of engine pairs, by default of shard 1 in epoch 1. Returns whether it was installed."""
        defaults = {"shard": 1, "epoch": 1, "from": cursor_to_pb(start), "next": cursor_to_pb(to)}
        chunk = pb.Install(page=frames.pack_page(True, b"", pairs), **defaults | fields)
        return bool(self.log(commands.with_table(table_data, commands.install(chunk))))

    def restore_step(self, kind, **fields) -> pb.RestoreReply:
        step = pb.RestoreStep(kind=kind, **{"shard": 1, "run": "first", "generation": 1} | fields)
        return pb.RestoreReply.FromString(self.log(commands.restore(step.SerializeToString())))

    def snapshot_step(self, action: Action, start=b"", end=b"", barrier=0) -> SnapshotReply:
        request = SnapshotRequest(action, SNAPSHOT_ID, KeyRanges.of([(start, end)]), barrier)
        return SnapshotReply.unpack(self.log(commands.read_snapshot(request.pack())))

    # ---- Clients

    def section(self, *writes: Write, shard=1, session=SESSION, acked_below=0, seqs=None) -> bytes:
        """Pack writes for one shard. By default they get the next sequence numbers, which begin at 0."""
        if seqs is None:
            seqs = range(self._next_seq, self._next_seq + len(writes))
            self._next_seq += len(writes)
        kinds, keys, values = zip(*writes, strict=True)
        return frames.pack_section(shard, session, acked_below, bytes(kinds), seqs, keys, values)

    def frame(self, *sections: bytes, issued_ms=None, version=frames.VERSION) -> bytes:
        frame = frames.pack_frame(frames.WRITE, 0, issued_ms or self.now_ms, sections, version=version)
        return commands.frame(frame, MAX_VALUE_BYTES)

    def replies(self, *sections: bytes, **header) -> list[SectionReply]:
        return frames.unpack_reply(self.log(self.frame(*sections, **header)))[1]

    def send(self, *sections: bytes, **header) -> list[Status]:
        """Apply one frame, and return the statuses of all its writes."""
        return [Status(status) for reply in self.replies(*sections, **header) for status in reply.statuses]

    def write(self, *writes: Write, **section_fields) -> list[Status]:
        return self.send(self.section(*writes, **section_fields))

    def prepare(self, body: Body, shard: int = 1) -> None:
        """Prepare a cross-group transaction, which then holds its locks."""
        request = PREPARE_FULL, body.primary_key, prepared(1, body)
        (reply,) = self.replies(self.section(request, shard=shard, session=b"t" * 16, seqs=[1]))
        assert reply.values[0][0] == ParticipantStatus.YES

    # ---- The state

    @property
    def index(self) -> int:
        return self.machine.applied.index

    def descriptor(self, shard: int = 1) -> ShardDescriptor:
        return self.machine.ownership.descriptors[shard]

    def value(self, key: bytes) -> bytes | None:
        return value_at(self.machine, key)

    def keys(self) -> list[bytes]:
        return [item[1:] for item in self.engine.keys(*layout.data_range(b"", b""))]

    def has_ttl(self, key: bytes) -> bool:
        return self.machine.expiry.ttl_ms(key) is not None

    def journaled(self, shard: int = 1) -> list[bytes]:
        return [item for _, item in journal.since(self.engine, shard, 0)]
