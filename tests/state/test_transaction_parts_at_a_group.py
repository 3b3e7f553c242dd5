"""A participant at one state machine: nothing that a clerk sends, and no change of the shard, stops the
group.
"""

import asyncio
from contextlib import nullcontext
from functools import partial
from random import Random

import pytest

from shardkv import shardkv_pb2 as pb
from shardkv.server.reads.reader import Reader
from shardkv.server.writes.admission import Admission
from shardkv.state import commands, layout
from shardkv.state.machine import ShardMachine
from shardkv.storage.memory import MemoryEngine
from shardkv.wire.kv import frames, transactions
from shardkv.wire.kv.features import LEVEL
from shardkv.wire.kv.frames import (
    DELETE,
    DELETE_RANGE,
    INCR,
    PREPARE,
    PREPARE_FULL,
    PUT,
    RANGE,
    RANGE_BACK,
    SETTLE,
    TRANSACT_OVER_RANGES,
    WITH_TTL,
    Limits,
    Status,
    pack_delta,
    pack_range,
)
from shardkv.wire.kv.transactions import (
    Body,
    ParticipantList,
    ParticipantStatus,
    Prepare,
    ResolveAction,
    fingerprint_of_pairs,
    pack_prepare,
    pack_resolve,
    unpack_participant_reply,
)
from shardkv.wire.kv.ttl import pack_with_ttl
from tests.sim.environment.disk import SimDisk
from tests.state.moving_group import BOTH, CLOSE_RIGHT, MERGE, MIGRATE_RIGHT, SPLIT, Group, prepare, settle
from tests.state.one_machine import CREATED, entry, learn


def begin_anew(group: Group, number: int, key: bytes, acked_below: int) -> None:
    """Send a participant of a later transaction, whose clerk acknowledges the outcome of all before
    `acked_below`.
    """
    body = Body(writes=((PUT, key, b""),))
    value = pack_prepare(Prepare(1000, ParticipantList(number, BOTH.spans), transactions.pack(body)))
    section = frames.pack_section(1, b"%016d" % 1, acked_below, bytes([PREPARE]), [number], [key], [value])
    frame = frames.pack_frame(frames.WRITE, 0, 1000, [section], version=frames.VERSION)
    group.log(commands.frame(frame, 1 << 20))


def test_no_participant_can_be_added_once_the_first_has_voted() -> None:
    """Otherwise a clerk with a newer map could abort a transaction that another one has reported as
    committed.
    """
    group, body = Group(), Body(writes=((PUT, b"a", b"1"),))
    section = partial(frames.pack_section, 1, b"%016d" % 1, 0, bytes([PREPARE]), [1], [b"a"])
    for whole, status in (
        (BOTH, ParticipantStatus.YES),
        (ParticipantList(1, BOTH.spans * 2), ParticipantStatus.SPREAD),
        (BOTH, ParticipantStatus.YES),
    ):
        value = pack_prepare(Prepare(1000, whole, transactions.pack(body)))
        frame = frames.pack_frame(frames.WRITE, 0, 1000, [section([value])], version=frames.VERSION)
        (reply,) = frames.unpack_reply(group.log(commands.frame(frame, 1 << 20)))[1]
        assert unpack_participant_reply(reply.values[0])[0] is status


@pytest.mark.parametrize(
    ("body", "status"),
    [
        (Body(((b"r", b"0"),), (), ((PUT, b"a", b""),)), Status.OK),
        (Body(((b"w", b"0"),), (), ((PUT, b"a", b""),)), Status.LOCKED),
        (Body(writes=((PUT, b"a", b""), (PUT, b"r", b""))), Status.LOCKED),
        (Body(writes=((PUT, b"a", b""), (PUT, b"w", b""))), Status.LOCKED),
    ],
)
def test_a_fast_path_transaction_waits_for_locked_keys(body: Body, status: Status) -> None:
    """This also holds if its primary key is free, which is the only key that the frame shows."""
    group = Group()
    group.write((2, 1), bytes([PUT, PUT]), [b"r", b"w"], [b"0", b"0"])
    assert prepare(group, 1, Body(((b"r", b"0"),), (), ((PUT, b"w", b"1"),))) == [Status.OK]
    assert group.transact((3, 1), body) == status


def test_a_clerks_acknowledgement_forgets_only_what_is_committed() -> None:
    """A clerk cannot abandon a prepared part: the participant keeps its locks until it is decided."""
    group = Group()
    for number, key in ((1, b"a"), (2, b"b"), (3, b"c")):
        assert prepare(group, number, Body(writes=((PUT, key, b"1"),)), ParticipantList(1, BOTH.spans * 2)) == [
            Status.OK
        ]
    for number, key in ((1, b"a"), (3, b"c")):
        assert settle(group, number, ResolveAction.COMMIT, key) == [Status.OK]
    begin_anew(group, 4, b"d", acked_below=3)
    for machine in (group.machine, ShardMachine(1, group.machine.engine)):
        assert {part.number for part in machine.participants.by_shard[1]} == {2, 3, 4}
    assert group.write((2, 1), bytes([PUT]), [b"b"], [b""]) == [Status.LOCKED]
    assert settle(group, 2, ResolveAction.COMMIT, b"b") == [Status.OK]
    assert group.value(b"b") == b"1"


def test_late_frames_do_not_apply_a_finished_transaction_again() -> None:
    """A session entry whose replies are all acknowledged must not be mistaken for a missing one, with a
    watermark of 0.
    """
    group, body = Group(), Body(writes=((PUT, b"a", b"old"),))
    assert prepare(group, 1, body) == settle(group, 1, ResolveAction.COMMIT) == [Status.OK]
    begin_anew(group, 3, b"d", acked_below=3)
    assert group.write((2, 1), bytes([PUT]), [b"a"], [b"new"]) == [Status.OK]
    settle(group, 5, ResolveAction.QUERY_OR_ABORT)  # This queries a participant that has not arrived.
    prepare(group, 1, body)
    settle(group, 1, ResolveAction.COMMIT)
    assert group.value(b"a") == b"new"


@pytest.mark.parametrize("body", [Body(((b"k" * 5000, None),)), Body(ranges=((b"a", b"k" * 5000, b""),))])
def test_a_participant_with_a_key_above_every_servers_limit_is_rejected(body: Body) -> None:
    value = pack_prepare(Prepare(1000, BOTH, transactions.pack(body)))
    section = frames.pack_section(1, b"s" * 16, 0, bytes([PREPARE, PUT]), [1, 2], [b"a", b"b"], [value, b""])
    frame = frames.pack_frame(frames.WRITE, 0, 1000, [section], version=frames.VERSION)
    limits = Limits(key_bytes=4096)
    admission = Admission(frame, frames.check_frame(frame, frames.WRITE, limits), limits, True)
    assert admission.frame is not None
    assert [each.kinds for each in frames.unpack_sections(admission.frame)] == [bytes([PUT])]


def test_ranges_that_a_split_makes_equal_are_released() -> None:
    """The transaction read two ranges with the same start. Below the split, both are the same range."""
    group, nothing = Group(), fingerprint_of_pairs([])
    ranges = ((b"a", b"x", nothing), (b"a", b"y", nothing))
    assert prepare(group, 1, Body(ranges=ranges)) == [Status.OK]
    group.log(SPLIT)
    group.copy_sessions()
    for shard, parts in group.machine.participants.by_shard.items():
        assert all(group.machine.ownership.descriptors[shard].contains(part.first_key) for part in parts), (
            "each participant has a key in its shard, by which it can be queried"
        )
    assert group.write((2, 1), bytes([PUT]), [b"b"], [b""]) == [Status.LOCKED]
    for key in (b"a", b"m"):
        assert settle(group, 1, ResolveAction.COMMIT, key) == [Status.OK]
        assert group.write((2, 2 + key[0]), bytes([PUT]), [key], [b""]) == [Status.OK]


def test_no_shard_votes_on_a_range_that_is_longer() -> None:
    group, nothing = Group(), fingerprint_of_pairs([])
    group.log(SPLIT)
    group.copy_sessions()
    for number, (end, votes) in enumerate({b"n": False, b"": False, b"m": True}.items(), 1):
        prepare(group, number, Body(ranges=((b"a", end, nothing),)), ParticipantList(1, BOTH.spans * 2))
        assert bool(group.machine.participants.by_shard) == votes


def test_the_memory_of_transactions_at_a_shard_is_bounded(monkeypatch: pytest.MonkeyPatch) -> None:
    """The bound includes the values that they will write, because replicas keep all of them in memory."""
    monkeypatch.setattr("shardkv.state.txn.participant.MAX_PARTICIPANT_BYTES", 4000)
    monkeypatch.setattr("shardkv.state.txn.participant.MAX_SHARD_BYTES", 5000)
    group = Group()

    def held_after(number: int, size: int) -> list[int]:
        prepare(
            group,
            number,
            Body(writes=((PUT, b"%d" % number, bytes(size)),)),
            ParticipantList(1, BOTH.spans * 3),
        )
        return sorted(part.number for part in group.machine.participants.by_shard.get(1, ()))

    assert held_after(1, 4000) == []
    assert held_after(2, 2500) == [2]
    assert held_after(3, 2500) == [2, 3]
    assert held_after(4, 0) == [2, 3], "the limit is reached"
    settle(group, 2, ResolveAction.COMMIT, b"2")
    assert held_after(5, 0) == [2, 3, 5]


def test_a_key_that_two_transactions_have_read_is_locked_until_both_have_ended() -> None:
    group, nothing = Group(), fingerprint_of_pairs([])
    for number in (1, 3):
        read = Body(((b"c", None),), ((b"d", b"e", nothing),))
        assert prepare(group, number, read, ParticipantList(number, BOTH.spans)) == [Status.OK]
    for number, status in ((1, Status.LOCKED), (3, Status.OK)):
        settle(group, number, ResolveAction.COMMIT)
        for turn, key in enumerate((b"c", b"d")):
            assert group.write((2, number + turn), bytes([PUT]), [key], [b""]) == [status]


@pytest.mark.parametrize("action", [ResolveAction.COMMIT, ResolveAction.ABORT])
def test_two_participants_that_name_one_key_do_no_harm(action: ResolveAction) -> None:
    """Our clerks never send such participants."""
    group = Group()
    nothing = fingerprint_of_pairs([])
    for number in (1, 2):
        prepare(group, number, Body(((b"c", None),), ((b"d", b"e", nothing),), ((PUT, b"a", b"%d" % number),)))
        prepare(
            group, number + 2, Body(((b"f", None),), ((b"g", b"h", nothing),)), ParticipantList(3, BOTH.spans)
        )
    for number in (1, 2, 3, 4):
        assert settle(group, number, action) == [Status.OK]
    assert group.value(b"a") == (b"1" if action is ResolveAction.COMMIT else None)
    group.log(SPLIT)
    assert group.write((2, 1), bytes([PUT]), [b"c"], [b""]) == [Status.OK]


def test_a_restore_waits_for_transactions_that_are_undecided() -> None:
    """Otherwise their writes would come on top of the restored data."""
    group = Group()
    prepare(group, 1, Body(writes=((PUT, b"a", b"1"),)))
    step = pb.RestoreStep(
        kind=pb.RestoreStep.BEGIN, shard=1, run="r", name="b", generation=1
    ).SerializeToString()
    outcomes = []
    for action in (ResolveAction.QUERY_UNDECIDED, ResolveAction.ABORT):
        settle(group, 1, action)
        outcomes.append(pb.RestoreReply.FromString(group.log(commands.restore(step))).outcome)
    assert outcomes == [pb.RestoreReply.NOT_SERVED, pb.RestoreReply.DONE]


def test_participants_survive_restarts_and_migrations() -> None:
    """They keep their locks, and the values that they will write. An empty value is not a deletion."""
    group = Group()
    for key in (b"n", b"o"):
        assert group.write((2, key[0]), bytes([PUT]), [key], [b"old"]) == [Status.OK]
    group.log(SPLIT)
    group.copy_sessions()
    body = Body(
        ((b"q", None),), ((b"r", b"s", fingerprint_of_pairs([])),), ((PUT, b"n", b""), (DELETE, b"o", b""))
    )
    assert prepare(group, 1, body) == [Status.OK]
    (part,) = group.machine.participants.by_shard[2]
    group.machine = ShardMachine(1, group.machine.engine)
    assert list(group.machine.participants.by_shard[2]) == [part]
    for key in (b"n", b"o", b"q", b"ra"):
        assert group.write((2, 200), bytes([PUT]), [key], [b""]) == [Status.LOCKED]

    group.log(MIGRATE_RIGHT)
    item = layout.participant_key(2, part.session, 1)
    assert item in group.journaled(2), "the journal has the participant for the next owner"
    assert settle(group, 1, ResolveAction.COMMIT, b"n") == [Status.OK]
    assert (group.value(b"n"), group.value(b"o")) == (b"", None)
    assert {b"dn", b"do", item} <= group.journaled(2), "the journal also has the participant's later changes"
    group.log(CLOSE_RIGHT)

    target = ShardMachine(2, MemoryEngine(SimDisk(Random(1)).open()))
    target.ownership.record_registration(1)
    target.apply([entry(1, learn(CREATED)), entry(2, SPLIT), entry(3, MIGRATE_RIGHT)])
    chunk = pb.Install(shard=2, epoch=3, final=True, clock_ms=1)
    chunk.items.add(key=item, value=part.encode())
    target.apply([entry(4, commands.install(chunk))])
    assert list(target.participants.by_shard[2]) == [part]
    group.log(commands.release(2, 3))
    assert not group.machine.participants.by_shard


def test_a_participant_over_several_shards_is_like_a_participant_in_each() -> None:
    group = Group()
    for step in (SPLIT, commands.raise_level(LEVEL)):
        group.log(step)
        group.copy_sessions()
    ten = pack_with_ttl(10_000, INCR, pack_delta(1))
    assert group.write((2, 1), bytes([WITH_TTL]), [b"z"], [ten]) == [Status.OK]
    group.log(MIGRATE_RIGHT)
    body = Body(writes=((PUT, b"a", b"1"), (INCR, b"z", pack_delta(1))))

    def vote(number: int) -> ParticipantStatus:
        votes = group.machine.participants.votes.copy()
        value = pack_prepare(Prepare(1000, ParticipantList(number, ((b"a", b"zz"),)), transactions.pack(body)))
        assert group.write((1, number), bytes([PREPARE_FULL]), [b"a"], [value]) == [Status.OK]
        (status,) = group.machine.participants.votes - votes
        return ParticipantStatus(status)

    holder = pack_prepare(
        Prepare(1000, ParticipantList(7, ((b"z", b"zz"),)), transactions.pack(Body(((b"z", b"1"),))))
    )
    assert group.write((3, 7), bytes([PREPARE]), [b"z"], [holder]) == [Status.OK]
    assert vote(1) is ParticipantStatus.NO, "another transaction holds a key in the second shard"
    assert group.write((3, 7), bytes([SETTLE]), [b"z"], [pack_resolve(ResolveAction.ABORT, 1000)]) == [
        Status.OK
    ]
    assert vote(2) is ParticipantStatus.YES
    assert layout.participant_key(2, b"%016d" % 1, 2) in group.journaled(2), "its next owner gets it"
    group.machine = ShardMachine(1, group.machine.engine)
    assert settle(group, 2, ResolveAction.COMMIT) == settle(group, 2, ResolveAction.COMMIT, b"z") == [Status.OK]
    assert (group.value(b"a"), group.value(b"z")) == (b"1", b"2")
    assert group.machine.expiry.ttl_ms(b"z") == 10_000, "an increment keeps the TTL"


def test_a_participant_keeps_its_ttls_when_its_shards_merge() -> None:
    group = Group()
    for step in (SPLIT, commands.raise_level(LEVEL)):
        group.log(step)
        group.copy_sessions()
    body = Body(writes=((PUT, b"a", b"1"), (WITH_TTL, b"z", pack_with_ttl(10_000, PUT, b"1"))))
    value = pack_prepare(Prepare(1000, ParticipantList(1, ((b"a", b"zz"),)), transactions.pack(body)))
    assert group.write((1, 1), bytes([PREPARE_FULL]), [b"a"], [value]) == [Status.OK]
    group.log(MERGE)
    group.copy_sessions()
    assert settle(group, 1, ResolveAction.COMMIT) == [Status.OK]
    assert [group.machine.expiry.ttl_ms(key) for key in (b"a", b"z")] == [None, 10_000]


def test_a_participant_waits_while_any_of_its_shards_is_being_restored() -> None:
    group = Group()
    group.log(SPLIT)
    group.copy_sessions()
    step = pb.RestoreStep(kind=pb.RestoreStep.BEGIN, shard=2, run="r", name="b", generation=1)
    group.log(commands.restore(step.SerializeToString()))
    body = Body(writes=((PUT, b"a", b"1"), (PUT, b"z", b"1")))
    value = pack_prepare(Prepare(1000, ParticipantList(1, ((b"a", b"zz"),)), transactions.pack(body)))
    assert group.write((1, 1), bytes([PREPARE_FULL]), [b"a"], [value]) == [Status.RESTORING]
    assert not group.machine.participants.by_shard


def test_keys_that_a_transaction_has_locked_are_closed_to_all_others() -> None:
    """Range reads and range deletes go up to the locked key, and no further."""
    group = Group()
    for key in (b"a", b"c", b"e", b"g", b"i"):
        assert group.write((2, key[0]), bytes([PUT]), [key], [b""]) == [Status.OK]
    seen = ((b"g", b"h", fingerprint_of_pairs([(b"g", b"")])),)
    assert prepare(group, 1, Body(((b"e", b""),), seen, ((PUT, b"c", b"1"),))) == [Status.OK]

    async def read(kind: int, key: bytes, other: bytes) -> tuple[int, bytes]:
        section = frames.pack_section(1, frames.NO_SESSION, 0, bytes([kind]), [], [key], [pack_range(other, 0)])
        frame = frames.pack_frame(frames.READ, 0, 0, [section], version=frames.VERSION)
        (reply,) = frames.unpack_reply(await Reader(group.machine, nullcontext).read(frame))[1]
        return reply.statuses[0], reply.values[0]

    def page(kind: int, key: bytes, other: bytes) -> tuple[bool, bytes, list[tuple[bytes, bytes]]]:
        return frames.unpack_page(asyncio.run(read(kind, key, other))[1])

    assert page(RANGE, b"a", b"z") == (False, b"c", [(b"a", b"")])
    assert page(RANGE, b"d", b"f") == (True, b"", [(b"e", b"")]), "a key with a read lock may be read"
    assert page(RANGE_BACK, b"f", b"a") == (False, b"c\0", [(b"e", b"")])
    assert (
        asyncio.run(read(RANGE, b"c", b"z"))[0]
        == asyncio.run(read(RANGE_BACK, b"c\0", b""))[0]
        == Status.LOCKED
    )

    for number, body in enumerate((reading(b"c"), putting(b"c"), putting(b"e"), putting(b"gg"))):
        assert group.transact((3, number + 1), body) == Status.LOCKED
    assert group.transact((3, 5), reading(b"e")) == Status.OK
    for number, (end, status) in enumerate({b"d": int(Status.LOCKED), b"c": 0}.items(), 6):
        found = fingerprint_of_pairs([(b"c", b"")] if end == b"d" else [])
        packed = transactions.pack(Body(ranges=((b"b", end, found),)))
        assert group.write((3, number), bytes([TRANSACT_OVER_RANGES]), [b"b"], [packed]) == [status]

    everything = pack_range(b"", 0)
    for number, (start, status) in enumerate(
        {b"a": 0, b"c": 7, b"d": 0, b"e": 7, b"f": 0, b"g": 7, b"h": 0}.items()
    ):
        assert group.write((4, number + 1), bytes([DELETE_RANGE]), [start], [everything]) == [status]
    assert [key for key in (b"a", b"c", b"e", b"g", b"i") if group.value(key) is not None] == [b"c", b"e", b"g"]


def reading(key: bytes) -> Body:
    return Body(((key, b""),))


def putting(key: bytes) -> Body:
    return Body(writes=((PUT, key, b""),))
