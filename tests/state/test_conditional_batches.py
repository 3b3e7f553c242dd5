"""Conditional writes that are applied together have the replies and the effects of the general path."""

from collections import Counter
from dataclasses import replace
from random import Random
from unittest import mock

import pytest

from shardkv.shardctrler.shard_map import Retention
from shardkv.state import commands, layout, writes
from shardkv.state.values import version_in
from shardkv.state.writes import FrameWriter
from shardkv.wire.kv import frames
from shardkv.wire.kv.features import LEVEL, MIN_LEVEL
from shardkv.wire.kv.frames import APPEND, DELETE, IF_VERSION, PUT, TTL_VERSION, WITH_TTL
from shardkv.wire.kv.ttl import pack_with_ttl
from shardkv.wire.kv.versions import ANY_VERSION, pack_if_version
from tests.state.logged_writes import new_machine
from tests.state.one_machine import CREATED, entry, learn

KEYS = [b"a1", b"a2", b"a3", b"a4", b"b1", b"b2"]
WRITES = [
    (PUT, b""),
    (PUT, b"value"),
    (DELETE, b""),
    (WITH_TTL, pack_with_ttl(50_000, PUT, b"1")),
    (APPEND, b"x"),
]


def random_section(rng, machine, first_seq):
    """Mostly writes that succeed, among stale versions, repeated keys, TTLs and malformed writes."""
    keys = rng.sample(KEYS, rng.randint(1, 4)) if rng.random() < 0.9 else [rng.choice(KEYS)] * 2
    values = []
    for key in keys:
        version = version_in(machine.engine.get(layout.data_key(key)), key, machine.ownership.descriptors[1])
        (expected,) = rng.choices([version, version + 1, ANY_VERSION], [30, 1, 1])
        values.append(pack_if_version(expected, *rng.choices(WRITES, [5, 15, 8, 3, 1])[0]))
    seqs = range(first_seq, first_seq + len(keys))
    return frames.pack_section(1, b"s" * 16, 0, bytes([IF_VERSION] * len(keys)), seqs, keys, values)


def random_frame(rng, machine, number):
    sections = [random_section(rng, machine, 10 * number)]
    if rng.random() < 0.1:  # This spends the frame's budget.
        append = frames.pack_section(1, b"t" * 16, 0, bytes([APPEND]), [number], [b"c"], [b"long"])
        sections.insert(0, append)
    version = frames.version_for(bytes([IF_VERSION])) if rng.random() < 0.95 else TTL_VERSION
    return commands.frame(frames.pack_frame(frames.WRITE, 0, 1000, sections, version=version), 1 << 20)


@pytest.mark.costly
@pytest.mark.parametrize("level", [5, MIN_LEVEL, LEVEL])
@mock.patch.object(writes, "FRAME_BYTES", 1)
def test_conditional_writes_do_the_same_together_as_one_by_one(level):
    rng, counts, batched = Random(level), Counter(), FrameWriter._if_all_versions
    together, alone = new_machine(), new_machine()

    def counted(*arguments):
        replies = batched(*arguments)
        counts[replies is not None] += 1
        return replies

    def log(command):
        outcomes = []
        for machine, path in (together, counted), (alone, lambda *_: None):
            with mock.patch.object(FrameWriter, "_if_all_versions", path):
                replies = machine.apply([entry(machine.applied.index + 1, command)])
            outcomes.append((replies, machine.engine.dump()))
        assert outcomes[0] == outcomes[1]

    log(commands.raise_level(level))
    log(learn(replace(CREATED, retention=Retention((b"a",), 60, 1 << 20))))
    for number in range(1, 300):
        frame = random_frame(rng, together, number)
        for _ in range(rng.choice([1, 1, 1, 2])):  # A retry gets the recorded replies.
            log(frame)
    assert counts[False] > 50 and (counts[True] > 50 or level < MIN_LEVEL)
