"""A participant in a group's state machine, across frames, restarts, migrations, splits and merges."""

from random import Random

import pytest

from shardkv import shardkv_pb2 as pb
from shardkv.server.migration import source
from shardkv.shardctrler.shard_map import Change, Merge, Split
from shardkv.state import commands, layout
from shardkv.state.codec import cursor_from_pb, cursor_to_pb, items_of
from shardkv.state.machine import ShardMachine
from shardkv.state.ownership import Cursor, State
from shardkv.state.txn import participant
from shardkv.storage.memory import MemoryEngine
from shardkv.wire.kv import frames
from shardkv.wire.kv.features import LEVEL
from shardkv.wire.kv.frames import APPEND, PREPARE, PUT, SETTLE, Status
from shardkv.wire.kv.transactions import (
    Body,
    ParticipantList,
    ParticipantStatus,
    Prepare,
    ResolveAction,
    fingerprint,
    fingerprint_of_pairs,
    pack,
    pack_prepare,
    pack_resolve,
    unpack_participant_reply,
)
from tests.sim.environment.disk import SimDisk
from tests.state.moving_group import SMALL_CHUNKS
from tests.state.one_machine import CREATED, LOST, entry, learn, member, write

SESSION, ELSEWHERE = b"t" * 16, (b"zz", b"zz\0")


class Group:
    def __init__(self) -> None:
        self.machine = member(MemoryEngine(SimDisk(Random(1)).open()))
        self.index = 0
        self.apply(learn(CREATED))

    def apply(self, command: bytes) -> bytes:
        self.index += 1
        return self.machine.apply([entry(self.index, command)])[0]

    def restart(self) -> None:
        self.machine = ShardMachine(1, self.machine.engine)

    def send(self, kind: int, number: int, key: bytes, value: bytes, shard: int = 1) -> tuple[int, bytes]:
        section = frames.pack_section(shard, SESSION, 0, bytes([kind]), [number], [key], [value])
        frame = frames.pack_frame(frames.WRITE, 0, 1000, [section], version=frames.VERSION)
        reply = frames.unpack_reply(self.apply(commands.frame(frame, 1 << 20)))[1][0]
        return reply.statuses[0], reply.values[0]

    def prepare(self, number: int, body: Body, shard: int = 1) -> tuple[ParticipantStatus, bytes]:
        """Prepare participant `number` of two. The other participant is in another group."""
        whole = ParticipantList(number, ((body.keys[0], body.keys[-1] + b"\0"), ELSEWHERE))
        status, value = self.send(
            PREPARE, number, body.keys[0], pack_prepare(Prepare(1000, whole, pack(body))), shard
        )
        assert status == Status.OK
        return unpack_participant_reply(value)

    def settle(
        self, number: int, key: bytes, action: ResolveAction, shard: int = 1
    ) -> tuple[ParticipantStatus, bytes]:
        status, value = self.send(SETTLE, number, key, pack_resolve(action, 1000), shard)
        assert status == Status.OK
        return unpack_participant_reply(value)

    def write(self, seq: int, kind: int, key: bytes, value: bytes) -> int:
        return frames.unpack_reply(self.apply(write(seq, kind, key, value)))[1][0].statuses[0]

    def get(self, key: bytes) -> bytes | None:
        return self.machine.engine.get(layout.data_key(key))


BODY = Body(
    expected=((b"a", None), (b"r", fingerprint(b"1"))), writes=((PUT, b"a", b"2"), (APPEND, b"m", b"3"))
)


def prepared() -> Group:
    group = Group()
    assert group.write(1, PUT, b"r", b"1") == group.write(2, PUT, b"m", b"1") == Status.OK
    assert group.prepare(7, BODY) == (ParticipantStatus.YES, b"")
    return group


def test_a_participant_locks_its_keys_until_it_is_decided() -> None:
    group = prepared()
    for _ in range(2):
        assert group.get(b"a") is None and group.get(b"m") == b"1"
        assert [group.write(3, PUT, key, b"") for key in (b"a", b"m", b"r")] == [Status.LOCKED] * 3
        group.restart()
    assert group.write(3, PUT, b"b", b"") == Status.OK, "a rejection leaves no session entry"
    other = Body(writes=((PUT, b"m", b""),))
    assert group.prepare(9, other) == (ParticipantStatus.NO, bytes([Status.LOCKED]))
    assert group.settle(7, b"a", ResolveAction.COMMIT) == (ParticipantStatus.SETTLED, b"")
    assert (group.get(b"a"), group.get(b"m")) == (b"2", b"13")
    assert group.write(4, PUT, b"m", b"") == Status.OK
    assert group.prepare(7, BODY) == (ParticipantStatus.COMMITTED, b""), "a retry gets the recorded status"
    assert group.prepare(9, other)[0] is ParticipantStatus.NO, "a vote does not change"


def test_an_aborted_transaction_leaves_only_its_outcome() -> None:
    group = prepared()
    group.settle(7, b"a", ResolveAction.ABORT)
    assert group.get(b"a") is None and not list(group.machine.engine.scan(*layout.ALL_PARTICIPANTS))
    assert group.prepare(7, BODY) == (ParticipantStatus.ABORTED, b"")
    assert group.settle(20, b"a", ResolveAction.QUERY_OR_ABORT) == (ParticipantStatus.ABORTED, b"")
    assert group.prepare(20, BODY) == (ParticipantStatus.ABORTED, b""), (
        "a prepare after the query-or-abort is rejected"
    )


def test_expectations_and_writes_are_validated_before_the_vote() -> None:
    group = prepared()
    group.settle(7, b"a", ResolveAction.COMMIT)
    assert group.prepare(8, BODY) == (ParticipantStatus.NO, bytes([Status.CAS_FAILED]) + b"a")
    too_long = Body(writes=((APPEND, b"m", b"x" * (1 << 20)),))
    assert group.prepare(10, too_long) == (ParticipantStatus.NO, bytes([Status.VALUE_TOO_LARGE]) + b"m")


def test_a_session_that_acknowledges_nothing_is_bounded(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(participant, "MAX_SEQ_WINDOW", 5)
    group = Group()
    statuses = [group.settle(number, b"a", ResolveAction.QUERY_OR_ABORT)[0] for number in range(7)]
    assert statuses == [ParticipantStatus.ABORTED] * 5 + [ParticipantStatus.EXPIRED] * 2
    assert group.prepare(9, BODY) == (ParticipantStatus.EXPIRED, b"")


def test_a_participant_is_split_and_merged_with_its_shard() -> None:
    group = prepared()
    group.apply(learn(Change(2, split=Split(1, b"f", 2, 1))))
    assert sorted(group.machine.participants.by_shard) == [1, 2]
    group.restart()
    assert group.write(3, PUT, b"a", b"") == Status.LOCKED
    assert group.settle(7, b"a", ResolveAction.COMMIT) == (ParticipantStatus.SETTLED, b"f")
    assert (group.get(b"a"), group.get(b"m")) == (b"2", b"1")
    while (descriptor := group.machine.ownership.descriptors[2]).session_source:
        group.apply(commands.copy_sessions(2, descriptor.session_cursor))
    group.apply(learn(Change(3, merge=Merge(1, 2, 1))))
    assert group.get(b"m") == b"13", "both halves of the participant have the same outcome"
    assert sorted(group.machine.participants.by_shard) == [1]
    assert [
        layout.parse_participant_key(item)[0] for item, _ in group.machine.engine.scan(*layout.ALL_PARTICIPANTS)
    ] == [1]


def test_no_key_appears_in_a_range_that_a_transaction_has_read_while_its_shard_is_split_and_merged() -> None:
    group = Group()
    body = Body(ranges=((b"a", b"z", fingerprint_of_pairs([])),))
    whole = ParticipantList(7, ((b"a", b"z"), ELSEWHERE))
    status, vote = group.send(PREPARE, 7, b"a", pack_prepare(Prepare(1000, whole, pack(body))))
    assert status == Status.OK and unpack_participant_reply(vote)[0] is ParticipantStatus.YES
    for change in (Change(2, split=Split(1, b"m", 2, 1)), Change(3, merge=Merge(1, 2, 1))):
        group.apply(learn(change))
        while inheriting := [
            descriptor
            for descriptor in group.machine.ownership.descriptors.values()
            if descriptor.session_source
        ]:
            group.apply(commands.copy_sessions(inheriting[0].shard, inheriting[0].session_cursor))
    for again in range(2):
        assert [group.write(3, PUT, key, b"") for key in (b"b", b"x")] == [Status.LOCKED] * 2, again
        group.restart()
    assert group.settle(7, b"a", ResolveAction.ABORT)[0] is ParticipantStatus.SETTLED
    assert [group.write(3 + n, PUT, key, b"") for n, key in enumerate((b"b", b"x"))] == [Status.OK] * 2


def test_a_participant_moves_with_its_shard() -> None:
    """One participant is prepared before the copy begins, one during it, and one is decided meanwhile."""
    group = prepared()
    assert group.prepare(9, Body(writes=((PUT, b"x", b"9"),)))[0] is ParticipantStatus.YES
    group.apply(learn(LOST))
    assert group.machine.ownership.descriptors[1].state is State.LENDING
    taken, cursor = dict[bytes, bytes](), Cursor()
    for step in range(50):
        request = pb.PullRequest(shard=1, epoch=2, gid=1, joined=1, can_finish=True, level=LEVEL)
        getattr(request, "from").CopyFrom(cursor_to_pb(cursor))
        reply = source.pull(group.machine, request, SMALL_CHUNKS)
        cursor = cursor_from_pb(reply.next)
        for item, value in items_of(reply).items():
            taken.pop(item, None) if value is None else taken.update({item: value})
        if step == 3:
            assert group.prepare(11, Body(writes=((PUT, b"y", b"9"),)))[0] is ParticipantStatus.YES
        if step == 5:
            group.settle(7, b"a", ResolveAction.COMMIT)
    engine = group.machine.engine
    parts = dict(engine.scan(*layout.participant_range(1)))
    assert len(parts) == 3
    assert taken == parts | dict(engine.scan(b"d", b"e")) | dict(engine.scan(*layout.session_range(1)))
