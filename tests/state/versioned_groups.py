"""State machines of several groups, with a shard map and migrations that the test drives step by step."""

from collections.abc import Iterator
from itertools import count
from random import Random

from shardkv import shardkv_pb2 as pb
from shardkv.raft.machine import STAMP
from shardkv.raft.protocol.messages import Entry, EntryKind
from shardkv.server.migration import source
from shardkv.server.migration.options import MigrationOptions
from shardkv.server.reads.pages import wire_entry
from shardkv.shardctrler.shard_map import Change, Group, Merge, Move, Split
from shardkv.state import commands, layout
from shardkv.state.codec import cursor_to_pb, items_of, put_items
from shardkv.state.machine import JOINS, ShardMachine
from shardkv.state.ownership import JOURNAL, ShardDescriptor, State
from shardkv.state.values import value_in
from shardkv.storage.memory import MemoryEngine
from shardkv.wire.kv import frames, transactions
from shardkv.wire.kv.features import FRAME_VERSIONS, LEVEL
from shardkv.wire.kv.frames import PREPARE_FULL, SETTLE, Status
from shardkv.wire.kv.transactions import Body, ParticipantList, ParticipantStatus, Prepare, ResolveAction
from tests.sim.environment.disk import SimDisk
from tests.state.one_machine import learn

ONE_ITEM_CHUNKS = MigrationOptions(chunk_items=1)


def strip_versions(reply: pb.PullReply) -> None:
    """Make a chunk what earlier releases sent to a target below level 6, whose log may still have it."""
    items = {item: value_in(stored, item.startswith(b"d")) for item, stored in items_of(reply).items()}
    reply.ClearField("floors")
    reply.ClearField("gone")
    put_items(reply, items)


class Replica:
    """The machine of one group, and its log."""

    def __init__(self, gid: int, entries: list[Entry]) -> None:
        self.gid, self.entries, self.peer = gid, entries, Group(gid, (f"g{gid}:1",), 1)
        engine = MemoryEngine(SimDisk(Random(1)).open())
        engine.write([], {layout.JOINS: JOINS.pack(1, 1, 0)}, engine.applied)
        self.machine = ShardMachine(gid, engine)
        self.machine.apply(entries)


class Groups:
    """Groups at these feature levels, numbered from 1. The first has all keys, in shard 1."""

    def __init__(self, *levels: int) -> None:
        self.now_ms, self.num = 1_790_000_000_000, 0
        self.clock_lag_ms = dict.fromkeys(range(1, len(levels) + 1), 0)
        self.replicas = {gid: Replica(gid, []) for gid in self.clock_lag_ms}
        self._seqs, self._shard_ids = count(1), count(2)
        for gid, level in enumerate(levels, 1):
            self.log(gid, commands.raise_level(level))
        self._change(moves=(Move(1, b"", b"", None, self.replicas[1].peer),))

    def machine(self, gid: int) -> ShardMachine:
        return self.replicas[gid].machine

    def log(self, gid: int, command: bytes) -> bytes:
        replica, now_ms = self.replicas[gid], self.now_ms - self.clock_lag_ms[gid]
        stamp = STAMP.pack(max(now_ms, replica.machine.clock_ms), now_ms)
        replica.entries.append(Entry(len(replica.entries) + 1, 1, EntryKind.COMMAND, stamp + command))
        (reply,) = replica.machine.apply(replica.entries[-1:])
        replica.machine.ownership.check()
        return reply

    def owner(self, key: bytes) -> tuple[int, ShardDescriptor]:
        found = ((gid, self.machine(gid).served_descriptor(key)) for gid in self.replicas)
        return next((gid, descriptor) for gid, descriptor in found if descriptor is not None)

    # ---- Clients

    def read(self, key: bytes) -> tuple[bytes | None, int | None]:
        """The key's value and version. The version is None at a group without versions."""
        gid, descriptor = self.owner(key)
        machine = self.machine(gid)
        if (stored := machine.engine.get(layout.data_key(key))) is None:
            return None, 0 if machine.has_versions else None
        entry = wire_entry(machine, descriptor, key, stored, None)
        return entry.value, entry.version

    def version(self, key: bytes) -> int:
        return self.read(key)[1]

    def write(self, kind: int, key: bytes, value: bytes = b"", seq: int = 0) -> tuple[int, bytes]:
        gid, descriptor = self.owner(key)
        session = b"t" * 16 if kind in transactions.TWO_PHASE_KINDS else b"s" * 16
        seqs = [seq or next(self._seqs)]
        section = frames.pack_section(descriptor.shard, session, 0, bytes([kind]), seqs, [key], [value])
        version = FRAME_VERSIONS[self.machine(gid).level]
        frame = frames.pack_frame(frames.WRITE, 0, self.now_ms, [section], version=version)
        (reply,) = frames.unpack_reply(self.log(gid, commands.frame(frame, 1 << 20)))[1]
        return reply.statuses[0], reply.values[0]

    def transact(self, body: Body) -> bool:
        kind = frames.TRANSACT_FULL if body.is_full else frames.TRANSACT
        return self.write(kind, body.primary_key, transactions.pack(body))[0] == Status.OK

    def prepare(self, body: Body) -> int | None:
        """Prepare a participant. Returns its number if it votes yes."""
        number = next(self._seqs)
        request = Prepare(self.now_ms, ParticipantList(number, ((b"", b""),)), transactions.pack(body))
        _, vote = self.write(PREPARE_FULL, body.primary_key, transactions.pack_prepare(request), number)
        return number if vote[0] == ParticipantStatus.YES else None

    def commit(self, body: Body, number: int) -> None:
        for key in body.keys:
            self.write(SETTLE, key, transactions.pack_resolve(ResolveAction.COMMIT, self.now_ms), number)

    def transact_in_two_phases(self, body: Body) -> bool:
        if number := self.prepare(body):
            self.commit(body, number)
        return bool(number)

    # ---- The shard map

    def _change(self, **fields: object) -> None:
        self.num += 1
        for gid in self.replicas:
            self.log(gid, learn(Change(self.num, **fields)))
            self._copy_sessions(gid)

    def _copy_sessions(self, gid: int) -> None:
        descriptors = self.machine(gid).ownership.descriptors.values()
        while copying := next((each for each in descriptors if each.session_source), None):
            self.log(gid, commands.copy_sessions(copying.shard, copying.session_cursor))

    def split(self, key: bytes) -> None:
        gid, descriptor = self.owner(key)
        self._change(split=Split(descriptor.shard, key, next(self._shard_ids), gid))

    def merge(self, left: bytes, right: bytes, gid: int) -> None:
        self._change(merge=Merge(self.owner(left)[1].shard, self.owner(right)[1].shard, gid))

    def begin_move(self, key: bytes, to: int) -> tuple[int, int, int]:
        """Returns the source, the shard and the epoch."""
        gid, moved = self.owner(key)
        peers = self.replicas[gid].peer, self.replicas[to].peer
        self._change(moves=(Move(moved.shard, moved.start, moved.end, *peers),))
        return gid, moved.shard, self.num

    def move_in_steps(self, key: bytes, to: int) -> Iterator[None]:
        """Move the key's shard, and pause before each chunk that the source sends while it serves."""
        gid, shard, epoch = self.begin_move(key, to)
        is_frozen = False
        while (pulling := self.machine(to).ownership.descriptors[shard]).state is State.PULLING:
            if pulling.cursor.phase == JOURNAL:
                is_frozen = is_frozen or bool(self.log(gid, commands.freeze(shard, epoch)))
            else:
                yield
            start = {"from": cursor_to_pb(pulling.cursor), "shard": shard, "epoch": epoch}
            request = pb.PullRequest(gid=gid, joined=1, can_finish=True, level=LEVEL, **start)
            reply = source.pull(self.machine(gid), request, ONE_ITEM_CHUNKS)
            if self.machine(gid).has_versions and not self.machine(to).has_versions:
                strip_versions(reply)
            copied = ("next", "page", "gone", "final", "clock_ms", "left_ms", "fences", "last_fence", "floors")
            self.log(to, commands.install(pb.Install(**start, **{f: getattr(reply, f) for f in copied})))
        self._copy_sessions(to)
        self.log(gid, commands.release(shard, epoch))

    def move(self, key: bytes, to: int) -> None:
        for _ in self.move_in_steps(key, to):
            pass

    # ---- Disasters

    def recover(self, gid: int, lost_entries: int) -> None:
        entries = self.replicas[gid].entries
        self.replicas[gid] = Replica(gid, entries[: len(entries) - lost_entries])
        self.log(gid, commands.skip_tokens())

    def lose_shard(self, key: bytes, to: int) -> None:
        """Let another group serve the key's shard without its data."""
        gid, shard, epoch = self.begin_move(key, to)
        self.log(to, commands.empty(shard, epoch))
        self.log(gid, commands.freeze(shard, epoch))
        self.log(gid, commands.release(shard, epoch))

    def restore(self, key: bytes, pairs: list[tuple[bytes, bytes]]) -> None:
        """Restore these engine pairs to the key's shard, which must be empty."""
        gid, descriptor = self.owner(key)
        common = {"shard": descriptor.shard, "run": "run"}

        def step(kind: int, **fields: int) -> None:
            command = commands.restore(pb.RestoreStep(kind=kind, **common, **fields).SerializeToString())
            assert pb.RestoreReply.FromString(self.log(gid, command)).outcome == pb.RestoreReply.DONE

        step(pb.RestoreStep.BEGIN, generation=next(self._seqs))
        if pairs:
            chunk = pb.RestoreChunk(page=frames.pack_page(True, b"", pairs), **common)
            self.log(gid, commands.restore_chunk(chunk.SerializeToString()))
        step(pb.RestoreStep.SEAL, chunks=len(pairs[:1]))
        step(pb.RestoreStep.END)
