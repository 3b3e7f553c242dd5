"""Builds archived Raft logs in memory, and restores points in time from them."""

import hashlib
import zlib
from collections.abc import Sequence
from pathlib import Path
from random import Random

from shardkv import shardkv_pb2 as pb
from shardkv.raft.machine import STAMP
from shardkv.raft.protocol.messages import Entry, EntryKind
from shardkv.shardctrler.codec import change_to_pb
from shardkv.shardctrler.shard_map import Change, Config, Group, Move
from shardkv.shardctrler.shardctrler_pb2 import Claim
from shardkv.state import commands
from shardkv.state.digests import Digester, shard_ranges_of
from shardkv.state.machine import ShardMachine
from shardkv.storage.memory import MemoryEngine
from shardkv.wire.calls import ok_reply
from shardkv.wire.kv import frames
from shardkv.wire.rpc.interface import Dialer
from shardkv_addons.backup.archiving.archiver import Archiver
from shardkv_addons.backup.history.archive import (
    ArchivedGroup,
    ArchivedLog,
    Segment,
    Watermark,
    list_group,
    list_series,
    log_at,
    read_all_ends,
    read_ends,
    segments_of,
    watermark_name,
)
from shardkv_addons.backup.history.entry_times import EntryTimes
from shardkv_addons.backup.manifest import Chunker, GroupBackup, Manifest, ShardDigest, manifest_name
from shardkv_addons.backup.restoring.restore import Restore
from shardkv_addons.backup.restoring.restore_point import choose_restore_point
from shardkv_addons.backup.stores.store import ZLIB_LEVEL, Store, chunk_name
from tests.addons.backup.in_memory import InMemory
from tests.sim.environment.disk import SimDisk

START = 1_700_000_000_000
HOUR = 3_600_000
CLUSTER = "c"
ONE, TWO = Group(1, ("a:1",), 1), Group(2, ("b:1",), 1)
# Group 1 has the keys below m, group 2 the others.
CREATED = Change(1, moves=(Move(1, b"", b"m", None, ONE), Move(2, b"m", b"", None, TWO)), joined=(ONE, TWO))


class Log:
    """A group's log, written by hand, and the machine that applies it."""

    def __init__(self, gid: int, *, learns: bool = True) -> None:
        self.name = ArchivedGroup(gid, f"{gid:016x}")
        self.machine = ShardMachine(gid, MemoryEngine(SimDisk(Random(1)).open()))
        self.entries: list[pb.LoggedEntry] = []
        self.now_ms = START
        self.lag_ms = 0  # After an outage, the group's time is this far behind the wall clock.
        self.write(commands.begin(gid))
        self.write(commands.registered(gid, 1))
        if learns:
            self.learn(CREATED)

    def write(self, command: bytes, wrong_ms: int = 0, term: int = 1) -> None:
        self.now_ms += 1000
        data = STAMP.pack(self.now_ms - self.lag_ms, self.now_ms + wrong_ms) + command
        index = len(self.entries) + 1
        self.entries.append(pb.LoggedEntry(index=index, term=term, kind=EntryKind.COMMAND, data=data))
        self.machine.apply([Entry(index, term, EntryKind.COMMAND, data)])

    def learn(self, change: Change) -> None:
        self.write(commands.learn([change_to_pb(change).SerializeToString()]))

    def put(self, key: str, shard: int = 0, wrong_ms: int = 0, term: int = 1) -> int:
        """Returns the time of the write."""
        section = frames.pack_section(
            shard or self.name.gid, frames.NO_SESSION, 0, bytes([frames.PUT]), [0], [key.encode()], [b"x"]
        )
        self.write(commands.frame(frames.pack_frame(frames.WRITE, 0, 0, [section], 0), 1 << 20), wrong_ms, term)
        return self.now_ms

    def install_all(self, shard: int, epoch: int, items: Sequence[tuple[str, str]]) -> None:
        """Install the last chunk of a migration, with all pairs."""
        message = pb.Install(shard=shard, epoch=epoch, final=True, clock_ms=self.now_ms)
        for key, value in items:
            message.items.add(key=b"d" + key.encode(), value=value.encode())
        self.write(commands.install(message))

    async def backup(self, store: InMemory, now_ms: int) -> GroupBackup:
        view = self.machine.engine.view()
        pairs = list(view.scan(b""))
        chunker, parts = Chunker(), shard_ranges_of(self.machine.ownership.descriptors.values())
        digester = Digester(parts)
        digester.add(pairs)
        part = GroupBackup(view.applied.index, view.applied.term, self.name.incarnation, clock_ms=now_ms)
        for chunk in [*chunker.add(pairs), *chunker.flush()]:
            digest, stored = store.pack(chunk)
            part.chunks.append(digest)
            await store.put(chunk_name(digest), stored)
        part.last, part.pairs = part.index, len(pairs)
        part.bytes = sum(len(key) + len(value) for key, value in pairs)
        part.ranges = [ShardDigest.of(*found) for found in zip(parts, digester.shard_digests(), strict=True)]
        part.rest_pairs, part.rest_digest = digester.remainder().pairs, digester.remainder().value.hex()
        return part

    async def archive(self, store: InMemory, *, until: int = 0, size: int = 5, time_ms: int = 0) -> list[str]:
        """Archive the log in objects of `size` entries. Returns their names."""
        until = until or len(self.entries)
        names = []
        for start in range(0, until, size):
            entries = self.entries[start : min(until, start + size)]
            content = pb.LogChunk(entries=entries).SerializeToString()
            digest = hashlib.sha256(content).hexdigest()
            name = Segment(CLUSTER, self.name, entries[0].index, entries[-1].index, digest).name
            await store.put(name, zlib.compress(content, ZLIB_LEVEL))
            names.append(name)
        mark = Watermark(until, self.entries[until - 1].term, time_ms or self.now_ms, time_ms or self.now_ms)
        await store.put(watermark_name(CLUSTER, self.name), mark.encode(self.name))
        return names


async def made(store: InMemory, *logs: Log) -> Manifest:
    now_ms = max(log.now_ms for log in logs)
    manifest = Manifest("20261125T000000Z-000000", CLUSTER, 1, now_ms, 2)
    for log in logs:
        log.now_ms = now_ms
        manifest.groups[log.name.gid] = await log.backup(store, now_ms)
    await store.put(manifest_name(manifest.id), manifest.encode())
    return manifest


async def restored(store: InMemory, directory: Path, at_ms: int | None) -> dict[str, str]:
    """The pairs restored to a point in time, by default that of the last backup, without the engine's prefix.
    Raises BackupError.
    """
    work = Restore(store, directory)
    try:
        manifest = (await choose_restore_point(store, "", at_ms)).manifest
        pieces = await work.rebuild(manifest, at_ms)
        return {key.decode("latin-1"): value.decode() for key, value in work.pairs(pieces)}
    finally:
        work.close()


def single_group_log() -> Log:
    """The log of a group that has all keys."""
    log = Log(1, learns=False)
    log.learn(Change(1, joined=(ONE,), moves=(Move(1, b"", b"", None, ONE),)))
    return log


class Cluster(Dialer):
    """One group with a hand-written log, as the archiver sees it: the controllers, and the calls of a
    replica.
    """

    cluster, last_address = CLUSTER, "controller:1"

    def __init__(self, log: Log) -> None:
        self.log, self.base = log, 0

    async def changes(self, *_: object, **__: object) -> None:
        pass

    async def incarnations(self, timeout: float) -> set[tuple[int, int]]:
        return {(1, 1)}

    async def joins(self, timeout: float) -> list[Claim]:
        return [Claim(gid=1, joined=1, incarnation=1)]

    async def query(self, num: None, timeout: float) -> Config:
        return Config(1, {1: Group(1, ONE.addresses, 1)})

    async def query_groups(self, timeout: float) -> Config:
        return await self.query(None, timeout)

    async def call(self, address: str, method: str, payload: bytes, timeout: float) -> bytes:
        if method in ("ctl.status", "kv.status"):
            return ok_reply(b"{}")
        after = pb.LogRequest.FromString(payload).after
        reply = pb.LogReply(base_index=self.base, applied_index=len(self.log.entries), now_ms=self.log.now_ms)
        reply.incarnation, reply.claimed, reply.clock_ms = 1, True, self.log.now_ms
        if self.base <= after:
            reply.entries.extend(self.log.entries[after:][:4])
        return ok_reply(reply.SerializeToString())

    async def archive(self, store: InMemory) -> None:
        """One round of a new archiver, as after each of its restarts."""
        work = Archiver(self, self, store, lambda: self.log.now_ms)  # type: ignore[arg-type]
        await work.start()
        await work.run_round()

    def recover(self, kept: int) -> Log:
        """Only a replica with the first `kept` entries is left, and continues alone in another term."""
        old, self.log = self.log, single_group_log()
        for entry in old.entries[len(self.log.entries) : kept]:
            self.log.entries.append(entry)
        self.log.now_ms = old.now_ms + HOUR
        return old


def puts(log: Log, name: str, count: int, term: int = 1) -> int:
    """Returns the time of the last one."""
    return [log.put(f"{name}{n}", term=term) for n in range(count)][-1]


async def list_segments(
    store: Store, cluster: str, only: ArchivedGroup | None = None
) -> dict[ArchivedGroup, list[Segment]]:
    """List the segments of each series of each group, or `only` of one, in log order. Raises BackupError."""
    groups = [[only]] if only else list((await list_series(store, cluster)).values())
    ends = [end for all_series in groups for end in await read_ends(store, cluster, all_series)]
    return {end.group: await segments_of(store, cluster, end.group) for end in ends}


async def logs_at(store: Store, cluster: str, at_ms: int) -> dict[ArchivedGroup, ArchivedLog]:
    """Apply `log_at` to every group. Raises BackupError."""
    return {
        group: await log_at(store, await list_group(store, cluster, ends), at_ms)
        for group, ends in (await read_all_ends(store, cluster)).items()
    }


def time_of(times: EntryTimes, index: int) -> int:
    """The estimated wall time of the entry at `index`."""
    return times._times()[times._index.index(index)]
