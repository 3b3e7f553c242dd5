"""Entries, changes and a state machine for tests of one group's state."""

from shardkv.raft.machine import STAMP
from shardkv.raft.protocol.messages import Entry, EntryKind
from shardkv.shardctrler.codec import change_to_pb
from shardkv.shardctrler.shard_map import Change, Group, Move
from shardkv.state import commands, layout
from shardkv.state.machine import JOINS, ShardMachine
from shardkv.state.values import value_in
from shardkv.storage.engine import Engine
from shardkv.wire.kv import frames

ONE, TWO = Group(1, ("a:1",), 1), Group(2, ("b:1",), 1)
CREATED = Change(1, moves=(Move(1, b"", b"", None, ONE),))
LOST = Change(2, moves=(Move(1, b"", b"", ONE, TWO),))


def write(seq: int, kind: int, key: bytes, value: bytes, issued_ms: int = 1000) -> bytes:
    section = frames.pack_section(1, b"s" * 16, 0, bytes([kind]), [seq], [key], [value])
    version = frames.version_for(bytes([kind]))
    return commands.frame(frames.pack_frame(frames.WRITE, 0, issued_ms, [section], version=version), 1 << 20)


def entry(index: int, command: bytes) -> Entry:
    return Entry(index, 1, EntryKind.COMMAND, STAMP.pack(1000 + index, 1000 + index) + command)


def learn(*changes: Change) -> bytes:
    return commands.learn([change_to_pb(change).SerializeToString() for change in changes])


def value_at(machine: ShardMachine, key: bytes) -> bytes | None:
    """The value of a client key in the machine's engine, without its header."""
    return value_in(machine.engine.get(layout.data_key(key)), machine.has_versions)


def member(engine: Engine) -> ShardMachine:
    """The machine of group 1, which has registered its join in configuration 1 but has not applied it yet."""
    engine.write([], {layout.JOINS: JOINS.pack(1, 1, 0)}, engine.applied)
    return ShardMachine(1, engine)
