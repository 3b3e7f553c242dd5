"""Converts the formats of shardkv 0.1 for a restore: group state, log entries, and a stopped cluster's data.

In 0.1, groups had no incarnations, and no group number was reused. So each group counts as incarnation 0, which
joined once and never left. Entries are converted to the current timestamps and frames, and are applied under
the wider limits of 0.1. Otherwise the state machine would reject writes that 0.1 had applied.

From a stopped cluster, each group's replica with the most up-to-date log is read, as a Raft election would
choose it. If a majority of the replicas is present, that one has everything that was acknowledged. The old
directories are not modified.
"""

import fcntl
import json
import shutil
import struct
from collections.abc import Iterable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path

import google_crc32c
from google.protobuf.message import DecodeError

from shardkv import shardkv_pb2 as pb
from shardkv.raft import STAMP, Entry, EntryKind
from shardkv.raft.wal import BASE, BATCH_HEADER, HARD_STATE, SEGMENT_MAGIC, RecoveredLog
from shardkv.shardctrler import shardctrler_pb2 as ctl
from shardkv.state import commands, layout, machine, writes
from shardkv.state.machine import JOINS, ShardMachine
from shardkv.storage.engine import Engine
from shardkv.wire.kv import frames
from shardkv.wire.util.bounded_json import parse_json
from shardkv.wire.util.text_files import UnreadableText, read_text
from shardkv_addons.backup.manifest import BackupError, Damaged

INCARNATION = f"{0:016x}"  # Every group of 0.1 gets this incarnation.
# Every group counts as joined from the first configuration to the last possible one.
JOINED, LAST = 1, (1 << 63) - 1
OLD_STAMP = struct.Struct("<Q")  # The timestamp had only the leader's clock.
OLD_FRAME = struct.Struct("<3sBBHQQ")  # The frame header lacked its last field.

IDENTITY_FORMAT, SEGMENT_VERSION = 2, 1  # The versions of identity.json and of the log in 0.1.
SEGMENT = struct.Struct("<8sI8s")
ENTRY = struct.Struct("<BQQBI")
MARKER = b"\xa7BAT"


# ---- A group's state and log


def convert_state(engine: Engine) -> None:
    """Convert a group's metadata to the current format. Its data needs no conversion."""
    clock = engine.get(layout.CLOCK) or bytes(8)
    changes: dict[bytes, bytes | None] = {
        layout.CLOCK: clock + bytes(8),
        layout.JOINS: JOINS.pack(JOINED, LAST, 0),
    }
    for key, value in engine.scan(layout.DESCRIPTOR, layout.DESCRIPTOR + b"\xff"):
        descriptor = pb.ShardRow.FromString(value)
        for item in (descriptor, *descriptor.queue):
            if item.HasField("peer"):
                item.peer.joined = JOINED
        changes[key] = descriptor.SerializeToString(deterministic=True)
    engine.write([], changes, engine.applied)


def convert_entries(entries: Iterable[pb.LoggedEntry]) -> list[pb.LoggedEntry]:
    """Convert log entries of 0.1 to the current format."""
    return [_convert_entry(entry) if entry.kind == EntryKind.COMMAND else entry for entry in entries]


def _convert_entry(entry: pb.LoggedEntry) -> pb.LoggedEntry:
    (clock_ms,) = OLD_STAMP.unpack_from(entry.data)
    command = entry.data[OLD_STAMP.size :]
    if command[0] == commands.FRAME:
        head = command[: commands.FRAME_HEADER.size]
        frame = command[commands.FRAME_HEADER.size :]
        magic, _, kind, sections, _, issued_ms = OLD_FRAME.unpack_from(frame)
        header = frames.FRAME.pack(magic, frames.FIRST_VERSION, kind, sections, 0, 0, issued_ms, 0)
        command = head + header + frame[OLD_FRAME.size :]
    elif command[0] == commands.LEARN:
        command = commands.learn(
            [_convert_change(change) for change in pb.Learn.FromString(command[1:]).changes]
        )
    data = STAMP.pack(clock_ms, clock_ms) + command
    return pb.LoggedEntry(index=entry.index, term=entry.term, kind=entry.kind, data=data)


def _convert_change(encoded: bytes) -> bytes:
    """Convert a map change, by marking every group in it as joined in configuration `JOINED`."""
    change = ctl.Change.FromString(encoded)
    moved = [group for move in change.moves for group in (move.source, move.target) if group.gid]
    for group in (*change.joined, *change.readdressed, *moved):
        group.joined = JOINED
    return change.SerializeToString(deterministic=True)


def apply(group: ShardMachine, entries: Sequence[Entry]) -> None:
    """Apply converted entries.

    Release 0.1 copied all sessions of a shard within the entry that split or merged it, so this does too.
    """
    batch: list[Entry] = []
    with _old_limits():
        for entry in entries:
            batch.append(entry)
            if entry.kind is EntryKind.COMMAND and entry.data[STAMP.size] != commands.FRAME:
                group.apply(batch)
                batch = []
                while descriptor := next(
                    (
                        descriptor
                        for descriptor in group.ownership.descriptors.values()
                        if descriptor.session_source
                    ),
                    None,
                ):
                    step = STAMP.pack(group.clock_ms, group.clock_ms) + commands.copy_sessions(
                        descriptor.shard, descriptor.session_cursor
                    )
                    group.apply([Entry(entry.index, entry.term, EntryKind.COMMAND, step)])
        if batch:
            group.apply(batch)


@contextmanager
def _old_limits() -> Iterator[None]:
    """Temporarily lift the limits that 0.1 did not have.

    They are module constants, since all replicas must apply entries identically. The change affects only this
    process.
    """
    lifted = [(frames, "MAX_SECTIONS", 4096)]
    lifted += [(module, "MAX_SEQ_WINDOW", 1 << 62) for module in (machine, writes)]
    lifted += [(writes, "FRAME_BYTES", 1 << 62)]
    before = [getattr(module, name) for module, name, _ in lifted]
    try:
        for module, name, value in lifted:
            setattr(module, name, value)
        yield
    finally:
        for (module, name, _), value in zip(lifted, before, strict=True):
            setattr(module, name, value)


# ---- The data of a stopped cluster


@dataclass(frozen=True)
class OldReplica:
    """The data directory and the recovered log of one stopped replica."""

    gid: int
    directory: Path
    log: RecoveredLog

    @property
    def log_position(self) -> tuple[int, int]:
        """The term and index of the last entry, by which Raft compares logs."""
        last = self.log.entries[-1].term if self.log.entries else self.log.base_term
        return last, self.log.last_index

    def copy_state(self, to: Path) -> None:
        """Copy the database to a directory, and convert it to the current format. Raises BackupError."""
        # Every backup imports this module, and should not pay for importing RocksDB.
        from shardkv.storage.checksums import Checksums
        from shardkv.storage.database import RocksOptions, write_current
        from shardkv.storage.rocks import RocksEngine

        rocks = self.directory / "rocks"
        try:
            name = (rocks / "CURRENT").read_text().strip()
            shutil.copytree(rocks / name, to / name, ignore=shutil.ignore_patterns("LOCK"))
        except OSError as error:  # This includes shutil.Error.
            raise BackupError(f"{rocks}: the database cannot be copied to {to}: {error}") from None
        Checksums.create(to / name, {})
        write_current(to, name)
        engine = RocksEngine(to, RocksOptions(scratch=True))
        convert_state(engine)
        engine.close()

    def entries(self) -> list[pb.LoggedEntry]:
        return convert_entries(
            pb.LoggedEntry(index=item.index, term=item.term, kind=item.kind, data=item.data)
            for item in self.log.entries
        )


def newest_replicas(cluster: Path) -> dict[int, OldReplica]:
    """Find each group's most up-to-date replica in a stopped cluster from `shardkv up`. Raises BackupError."""
    try:
        manifest = parse_json(read_text(cluster / "cluster.json"))
        by_group: dict[int, list[OldReplica]] = {int(gid): [] for gid in manifest["groups"]}
        sizes = {int(gid): len(addresses) for gid, addresses in manifest["groups"].items()}
        directories = [
            cluster / Path(item["data"]).name for item in manifest["processes"] if item["role"] == "group"
        ]
    except UnreadableText as error:
        raise BackupError(str(error)) from None
    except ValueError, KeyError, TypeError, AttributeError:
        raise BackupError(f"{cluster / 'cluster.json'} is not the plan of a cluster") from None
    for directory in directories:
        if (directory / "identity.json").exists():
            replica = _read_replica(directory)
            by_group.setdefault(replica.gid, []).append(replica)
    for gid, replicas in by_group.items():
        if 2 * len(replicas) <= sizes.get(gid, 0):
            raise BackupError(
                f"group {gid}: {len(replicas)} of its {sizes[gid]} replicas are in {cluster}: more than half "
                "are needed, so copy the directories of the others there"
            )
    return {
        gid: max(replicas, key=lambda replica: replica.log_position)
        for gid, replicas in by_group.items()
        if replicas
    }


def _read_replica(directory: Path) -> OldReplica:
    """Read a replica's directory, which must be of 0.1 and not in use. Raises BackupError."""
    try:
        with (directory / ".lock").open("rb") as lock:
            fcntl.flock(lock, fcntl.LOCK_SH | fcntl.LOCK_NB)
    except BlockingIOError:
        raise BackupError(f"{directory} is in use: stop the cluster first") from None
    except FileNotFoundError:
        pass  # A copied directory may lack the lock file.
    identity = json.loads((directory / "identity.json").read_text())
    if identity["format"] != IDENTITY_FORMAT:
        raise BackupError(
            f"{directory} is not of shardkv 0.1: `shardkv up --data {directory.parent}` starts its cluster"
        )
    if identity["engine"] != "rocksdb":
        raise BackupError(f"{directory} has no data: its cluster kept everything in memory")
    return OldReplica(identity["gid"], directory, read_log(directory))


def accounts_of(cluster: Path) -> ctl.Accounts:
    """The newest copy of the users at any replica. Tokens cannot be restored, as 0.1 used another hash."""
    newest = ctl.Accounts()
    for path in sorted(cluster.glob("*/accounts")):
        try:
            accounts = ctl.Accounts.FromString(path.read_bytes())
        except DecodeError:
            raise Damaged(f"{path} is corrupt") from None
        if accounts.version >= newest.version:
            newest = accounts
    return newest


def read_log(directory: Path) -> RecoveredLog:
    """The log of a stopped replica, without a torn write at its end. Raises Damaged."""
    recovered = RecoveredLog()
    expected_number = None  # The batches are numbered consecutively, but may begin at any number.
    paths = sorted(directory.glob("wal-*.log"))
    for path in paths:
        data = path.read_bytes()
        if len(data) < SEGMENT.size:
            raise Damaged(f"{path} is corrupt: it is cut short")
        magic, version, salt = SEGMENT.unpack_from(data)
        if (magic, version) != (SEGMENT_MAGIC, SEGMENT_VERSION):
            raise Damaged(f"{path} is not a log of shardkv 0.1")
        offset = SEGMENT.size
        end = len(data.rstrip(b"\0"))
        while offset < end:
            batch = _read_batch(data, offset, salt)
            if batch is None:
                has_later_batch = path != paths[-1] or data.find(MARKER, offset + 1) >= 0
                if not has_later_batch:
                    break  # A torn write was never acknowledged, so it is ignored.
                raise Damaged(f"{path} is corrupt at byte {offset}")
            number, body = batch
            if expected_number is not None and number != expected_number:
                raise Damaged(f"{path} is corrupt at byte {offset}")
            expected_number = number + 1
            for record in _records(body):
                if isinstance(record, Entry):
                    recovered.replay_entry(record)
                else:
                    recovered.replay_base(*record)
            offset += BATCH_HEADER.size + len(body)
    if recovered.gap:
        raise Damaged(f"{directory}: entries before {recovered.base_index + 1} are missing")
    return recovered


def _read_batch(data: bytes, offset: int, salt: bytes) -> tuple[int, bytes] | None:
    """Decode the batch at `offset` into its number and records. Returns None if it is incomplete or corrupt."""
    if offset + BATCH_HEADER.size > len(data):
        return None
    marker, number, length, checksum = BATCH_HEADER.unpack_from(data, offset)
    start = offset + BATCH_HEADER.size
    records = data[start : start + length]
    crc = google_crc32c.extend(google_crc32c.value(salt + number.to_bytes(8, "little")), records)
    return (number, records) if (marker, len(records), crc) == (MARKER, length, checksum) else None


def _records(records: bytes) -> Iterator[Entry | tuple[int, int]]:
    """Yield the entries and the (index, term) of the log bases in a batch. Hard states are skipped."""
    offset = 0
    while offset < len(records):
        if records[offset] == 1:
            offset += HARD_STATE.size
        elif records[offset] == 3:
            yield BASE.unpack_from(records, offset)[1:]
            offset += BASE.size
        else:
            _, index, term, kind, length = ENTRY.unpack_from(records, offset)
            offset += ENTRY.size + length
            yield Entry(index, term, EntryKind(kind), records[offset - length : offset])
