"""The formats of separate writes and counted deletes, and the steps that a participant stores."""

from contextlib import suppress
from dataclasses import replace
from random import Random

import pytest

from shardkv.state.txn.participant import PREPARED, Participant
from shardkv.state.txn.single_group import TOO_LARGE, evaluate, unpack_at_level
from shardkv.wire.kv.features import LEVEL, Feature
from shardkv.wire.kv.frames import APPEND, DELETE, PUT, MalformedFrame
from shardkv.wire.kv.separate_writes import mark_members, name_of_label, span_of_label
from shardkv.wire.kv.transactions import (
    COUNTED_DELETE,
    MAX_PART_DELETES,
    Body,
    ParticipantList,
    pack,
    pack_absent_keys,
    unpack,
    unpack_absent_keys,
)

TRANSFER = [(PUT, b"b", b"1"), (DELETE, b"y", b"")]
SEPARATE = Body(writes=tuple(mark_members([[(PUT, b"a", b"0")], TRANSFER])))


def deletes(count):
    return Body(writes=tuple((COUNTED_DELETE, b"%d" % number, b"") for number in range(count)))


def test_separate_writes_are_unpacked_as_plain_ones_with_labels():
    body = unpack(pack(SEPARATE))
    assert body.writes == ((PUT, b"a", b"0"), *TRANSFER)
    assert not body.labels[0] and body.labels[1] == body.labels[2]
    assert span_of_label(body.labels[1]) == (b"b", b"y\0")


def test_only_linked_members_have_labels_with_the_same_name():
    members = [[(PUT, bytes([key]), b"") for key in keys] for keys in b"d ab cd ae bc gh e f".split()]
    labels = unpack(pack(Body(writes=tuple(mark_members(members))))).labels
    spans = {name_of_label(label): span_of_label(label) for label in labels if label}
    assert list(spans.values()) == [(b"a", b"e\0"), (b"g", b"h\0")]
    assert len(set(labels)) == len(members) and not labels[-1]


@pytest.mark.parametrize(
    "body",
    [
        Body(writes=(*SEPARATE.writes, (PUT, b"c", b""))),
        Body(writes=((PUT, b"c", b""), *SEPARATE.writes)),
        Body(writes=(*deletes(1).writes, (PUT, b"c", b""))),
        replace(deletes(1), expected=((b"c", None),)),
        deletes(MAX_PART_DELETES + 1),
    ],
)
def test_a_body_that_mixes_the_forms_or_is_too_long_is_malformed(body):
    with pytest.raises(MalformedFrame):
        unpack(pack(body))


@pytest.mark.parametrize(
    ("body", "feature"), [(SEPARATE, Feature.SEPARATE_WRITES), (deletes(300), Feature.COUNTED_DELETES)]
)
def test_a_group_below_the_level_rejects_them_as_the_previous_release_does(body, feature):
    assert unpack_at_level(pack(body), False, LEVEL).keys == body.keys
    with pytest.raises(MalformedFrame):
        unpack_at_level(pack(body), False, feature.level - 1)


def test_damaged_bytes_are_parsed_or_malformed():
    rng = Random(0)
    votes = pack_absent_keys([b"a", b"bc"]) + pack_absent_keys([]) + pack_absent_keys([b"d"])
    assert unpack_absent_keys(votes) == {b"a", b"bc", b"d"}
    for parse, data in (unpack, pack(SEPARATE)), (unpack, pack(deletes(3))), (unpack_absent_keys, votes):
        for _ in range(500):
            damaged = bytearray(data[: rng.choice([len(data), rng.randint(1, len(data))])])
            damaged[rng.randrange(len(damaged))] = rng.randrange(256)
            with suppress(MalformedFrame):
                parse(bytes(damaged))


def test_each_value_of_separate_writes_counts_towards_the_limit():
    appends = [(APPEND, b"a", b"x")] * 3
    for writes, is_too_large in (appends, False), (mark_members([[each] for each in appends]), True):
        body = unpack(pack(Body(writes=tuple(writes))))
        outcome = evaluate(body, lambda key: bytes(10), lambda start, end: (), 100, max_new_bytes=30)
        assert (outcome is TOO_LARGE) == is_too_large


def test_a_participants_steps_are_stored_and_split_with_its_keys_until_its_commit():
    steps = tuple(mark_members([TRANSFER]))
    spans = ParticipantList(1, ((b"a", b"z"),))
    whole = Participant(b"session", 1, spans, 5, PREPARED, {b"b": b"1", b"y": None}, (), (), steps=steps)
    assert Participant.decode(b"session", 1, whole.encode()) == whole
    assert whole.within(b"", b"m").steps + whole.within(b"m", b"").steps == steps
    whole.mark_committed()
    assert not whole.steps and Participant.decode(b"session", 1, whole.encode()) == whole
