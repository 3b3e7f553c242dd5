"""Shortcuts for building and inspecting a replica's files, which the product itself does not need."""

from shardkv.raft.machine import FORMAT_VERSION, MAGIC, META, InMemoryMachine, _unpack_state_in_steps
from shardkv.raft.protocol.messages import SnapshotMeta
from shardkv.raft.wal import Wal
from shardkv.wire.util.checked_file import pack_file
from shardkv.wire.util.steps import run_at_once


def segment_names(wal: Wal) -> list[str]:
    return [segment.name for segment in wal._segments]


def pack_state(meta: SnapshotMeta, data: bytes) -> bytes:
    return pack_file(MAGIC, FORMAT_VERSION, META.pack(meta.index, meta.term), data)


def unpack_state(packed: bytes) -> tuple[SnapshotMeta, bytes]:
    """Split a state file into its last entry's position and the state's bytes. Raises ValueError."""
    meta, data = run_at_once(_unpack_state_in_steps(packed))
    return meta, bytes(data)


def check_state(machine: InMemoryMachine, data: bytes) -> None:
    """Verify `data` as the machine does with a received snapshot, without changing it. Raises ValueError."""
    run_at_once(machine._load_copy(memoryview(data)))
