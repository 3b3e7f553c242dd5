"""Entries and a state machine for tests of the change log, which retains the keys under a/."""

from dataclasses import replace
from random import Random

from shardkv.raft.machine import STAMP
from shardkv.raft.protocol.messages import Entry, EntryKind
from shardkv.shardctrler.shard_map import Retention
from shardkv.state import commands
from shardkv.storage.memory import MemoryEngine
from shardkv.wire.kv import frames
from shardkv.wire.kv.features import Feature
from shardkv.wire.kv.frames import PUT
from tests.sim.environment.disk import SimDisk
from tests.state.one_machine import CREATED, learn, member

RULE = Retention((b"a/",), minutes=3, max_bytes=1_000_000)
BEGINNING = [commands.raise_level(Feature.VERSIONS.level), learn(replace(CREATED, retention=RULE))]
RETAINED = b"a/", b"a0"


def new_machine():
    return member(MemoryEngine(SimDisk(Random(1)).open()))


def frame(*writes):
    kinds, keys, values = zip(*writes, strict=True)
    seqs = list(range(1, len(keys) + 1))
    section = frames.pack_section(1, frames.NO_SESSION, 0, bytes(kinds), seqs, list(keys), list(values))
    return frames.pack_frame(frames.WRITE, 0, 1000, [section], version=frames.version_for(bytes(kinds)))


def writes(*operations):
    return commands.frame(frame(*operations), 1 << 20)


def entries(timed_commands):
    return [
        Entry(index, 1 + index // 7, EntryKind.COMMAND, STAMP.pack(now_ms, now_ms) + command)
        for index, (now_ms, command) in enumerate(timed_commands, 1)
    ]


def rows(machine):
    return [row for _, row in machine.change_log.reader.rows_after(0)[0]]


PUT_ONE = writes((PUT, b"a/1", b"1"))
