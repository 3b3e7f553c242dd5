"""The format of reports, and the results that a participant stores."""

from contextlib import suppress
from dataclasses import replace
from random import Random
from unittest import mock

import pytest

from shardkv.state.barriers import Barrier, Barriers
from shardkv.state.txn.participant import PREPARED, PackedPrepared, Participant
from shardkv.state.txn.single_group import unpack_at_level
from shardkv.wire.kv.features import Feature
from shardkv.wire.kv.frames import DELETE, PUT, TRANSACT_FULL, MalformedFrame
from shardkv.wire.kv.key_ranges import KeyRanges
from shardkv.wire.kv.separate_writes import mark_members
from shardkv.wire.kv.transactions import (
    COUNTED_DELETE,
    Body,
    ParticipantList,
    Report,
    longest_key,
    pack,
    unpack,
)

WRITES = (DELETE, b"key", b""), (PUT, b"b", b"1")
PREVIOUS, RESULTS = Body(writes=WRITES[:1], report=Report.PREVIOUS), Body(writes=WRITES, report=Report.RESULTS)
VERSIONS = replace(RESULTS, report=Report.VERSIONS)
LEVEL = Feature.REPORTS.level


@pytest.mark.parametrize("body", [PREVIOUS, RESULTS, VERSIONS])
def test_a_report_needs_its_level_and_the_full_format(body):
    assert unpack_at_level(pack(body), True, LEVEL) == body and longest_key(pack(body)) == 3
    for is_full, level in (False, LEVEL), (True, LEVEL - 1):
        with pytest.raises(MalformedFrame):
            unpack_at_level(pack(body), is_full, level)


@pytest.mark.parametrize(
    "body",
    [
        replace(PREVIOUS, writes=WRITES),
        replace(VERSIONS, writes=(), expected=((b"a", None),)),
        replace(RESULTS, writes=(), expected=((b"a", None),)),
        replace(RESULTS, writes=((COUNTED_DELETE, b"a", b""),)),
        replace(RESULTS, writes=tuple(mark_members([WRITES]))),
    ],
)
def test_a_report_that_does_not_suit_its_body_is_malformed(body):
    with pytest.raises(MalformedFrame):
        unpack(pack(body))


def test_damaged_bytes_are_parsed_or_malformed():
    rng = Random(0)
    for data in pack(PREVIOUS), pack(RESULTS):
        for _ in range(500):
            damaged = bytearray(data)
            damaged[rng.randrange(len(damaged))] = rng.randrange(256)
            with suppress(MalformedFrame):
                unpack(bytes(damaged))


@pytest.mark.parametrize("body", [PREVIOUS, Body(writes=tuple(mark_members([WRITES])))])
def test_no_barrier_postpones_a_body_that_the_previous_release_rejects(body):
    barriers = Barriers(mock.MagicMock(), None)
    barriers.standing[1] = Barrier(b"", KeyRanges([(b"", b"")]))
    assert barriers.blocks_write(TRANSACT_FULL, b"key", pack(body), LEVEL)
    assert not barriers.blocks_write(TRANSACT_FULL, b"key", pack(body), LEVEL - 1)


def test_a_participant_keeps_its_results_through_a_split_and_its_commit():
    spans, writes = ((b"a", b"z"),), {b"a": b"1", b"y": None}
    whole = Participant(bytes(16), 1, ParticipantList(1, spans), 0, PREPARED, writes, (), (), results=bytes(16))
    half = whole.within(b"m", b"")
    assert PackedPrepared.from_participant(half) is None
    half.mark_committed()
    assert half.results == whole.results and Participant.decode(bytes(16), 1, half.encode()) == half
