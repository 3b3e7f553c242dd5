"""The formats of separate writes and counted deletes, and the steps that a participant stores."""

from collections import defaultdict
from contextlib import suppress
from dataclasses import replace
from functools import partial
from random import Random
from unittest import mock

import pytest

from shardkv.state.txn.participant import PREPARED, Participant
from shardkv.state.txn.single_group import TOO_LARGE, evaluate, unpack_at_level
from shardkv.state.values import ValueBatch
from shardkv.wire.kv.features import LEVEL, Feature
from shardkv.wire.kv.frames import APPEND, DELETE, EXPIRE, PUT, WITH_TTL, MalformedFrame
from shardkv.wire.kv.separate_writes import mark_members, name_of_label, span_of_label
from shardkv.wire.kv.transactions import (
    COUNTED_DELETE,
    MAX_PART_DELETES,
    PUT_KEEP_TTL,
    Body,
    ParticipantList,
    pack,
    pack_absent_keys,
    unpack,
    unpack_absent_keys,
)
from shardkv.wire.kv.ttl import NO_EXPIRY, pack_ttl, pack_with_ttl
from tests.state.versioned_groups import Groups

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


# ---- The effect of separate writes

KEYS = [b"b", b"c", b"x", b"y"]
WRITES = [
    (PUT, b"1"),
    (WITH_TTL, pack_with_ttl(50_000, PUT, b"2")),
    (PUT_KEEP_TTL, b"3"),
    (APPEND, b"4"),
    (EXPIRE, pack_ttl(90_000)),
    (EXPIRE, pack_ttl(NO_EXPIRY)),
    (DELETE, b""),
]


def draw_members(rng, max_writes):
    """Like the proxy, this deletes or expires only keys that exist."""
    members, absent = [], set()
    for _ in range(rng.randint(2, 10)):
        members.append([])
        for key in rng.sample(KEYS, rng.randint(1, max_writes)):
            kind, argument = rng.choice(WRITES[:4] if key in absent else WRITES)
            absent = absent | {key} if kind == DELETE else absent - {key}
            members[-1].append((kind, key, argument))
    return members


def one_by_one(groups, members):
    assert all(groups.transact(Body(writes=tuple(writes))) for writes in members)


def in_one_operation(groups, members):
    assert groups.transact(Body(writes=tuple(mark_members(members))))


def in_two_phases(groups, members, meanwhile=lambda groups: None):
    body = Body(writes=tuple(mark_members(members)))
    number = groups.prepare(body)
    meanwhile(groups)
    groups.commit(body, number)


def split_and_merge(groups):
    groups.split(b"m")
    groups.merge(b"b", b"x", 1)


def split_and_move(groups):
    groups.split(b"m")
    groups.move(b"x", 2)


def during_a_move(groups, members):
    steps = groups.move_in_steps(b"b", 2)
    for _ in KEYS:
        next(steps)
    in_two_phases(groups, members)
    assert groups.owner(b"b")[0] == 1 and not any(steps) and groups.owner(b"b")[0] == 2


def observe(commit, members):
    """The events of each key, and the value and the TTL in seconds that it has afterwards."""
    groups, events, write = Groups(LEVEL, LEVEL), defaultdict(list), ValueBatch.write
    one_by_one(groups, [[(WRITES[at % 2][0], key, WRITES[at % 2][1])] for at, key in enumerate(KEYS)])

    def record(batch, keys, values):
        for key, value in zip(keys, values, strict=True):
            events[key].append(value)
        write(batch, keys, values)

    with mock.patch.object(ValueBatch, "write", record):
        commit(groups, members)
    ttls_ms = [groups.machine(groups.owner(key)[0]).expiry.ttl_ms(key) for key in KEYS]
    return events, [groups.read(key)[0] for key in KEYS], [ms and round(ms, -4) for ms in ttls_ms]


@pytest.mark.parametrize("max_writes", [1, 2])
@pytest.mark.parametrize(
    "commit",
    [
        in_one_operation,
        in_two_phases,
        partial(in_two_phases, meanwhile=split_and_merge),
        partial(in_two_phases, meanwhile=split_and_move),
        during_a_move,
    ],
)
def test_separate_writes_have_the_effect_of_their_members_one_by_one(commit, max_writes):
    for seed in range(15):
        members = draw_members(Random(seed), max_writes)
        assert observe(commit, members) == observe(one_by_one, members), members


def test_a_new_ttl_among_repeated_writes_is_a_touch():
    groups = Groups(LEVEL)
    one_by_one(groups, [[(PUT, b"b", b"")]])
    touches = groups.machine(1)._batch.touches
    position = touches.position
    assert touches.is_untouched(b"b", position)
    in_two_phases(groups, [[(EXPIRE, b"b", pack_ttl(ttl_ms))] for ttl_ms in (5000, 6000)])
    assert not touches.is_untouched(b"b", position)
