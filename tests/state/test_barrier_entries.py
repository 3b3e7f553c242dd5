"""Write barriers and read snapshots in one group's log: what a barrier blocks, and when a snapshot opens."""

import pytest

from shardkv import shardkv_pb2 as pb
from shardkv.state import commands
from shardkv.wire.kv import frames, transactions
from shardkv.wire.kv.frames import ABANDON, DELETE_RANGE, RENEW, TRANSACT, TRANSACT_OVER_RANGES, Status
from shardkv.wire.kv.snapshots import Action, Outcome
from shardkv.wire.kv.transactions import Body, fingerprint_of_pairs
from shardkv.wire.kv.ttl import pack_renew
from tests.state.driven_machine import LOSE_LEFT, SNAPSHOT_ID, DrivenMachine, put, put_with_ttl, transaction


@pytest.fixture
def group() -> DrivenMachine:
    return DrivenMachine()


def raise_barrier(group: DrivenMachine) -> int:
    """Block the keys in ["c", "e"), and return the barrier's index."""
    return group.snapshot_step(Action.BARRIER, b"c", b"e").index


def transaction_that_reads(start: bytes, end: bytes):
    body = Body(ranges=((start, end, fingerprint_of_pairs([])),), writes=(put(b"a"),))
    return TRANSACT_OVER_RANGES, b"a", transactions.pack(body)


@pytest.mark.parametrize(
    ("write", "status"),
    [
        (put(b"c"), Status.LOCKED),
        (put(b"e"), Status.OK),
        ((DELETE_RANGE, b"a", frames.pack_range(b"d", 0)), Status.LOCKED),
        ((DELETE_RANGE, b"a", frames.pack_range(b"c", 0)), Status.OK),
        (transaction(put(b"a"), put(b"c")), Status.LOCKED),
        (transaction(put(b"a"), put(b"e")), Status.OK),
        (transaction_that_reads(b"b", b"d"), Status.LOCKED),
        (transaction_that_reads(b"b", b"c"), Status.OK),
        ((ABANDON, b"c", b""), Status.ABANDONED),
        ((RENEW, b"c", pack_renew(1, 5000)), Status.NOT_FOUND),
        ((TRANSACT, b"c", b"?"), Status.BAD_OPERATION),
    ],
)
def test_a_barrier_blocks_the_writes_that_use_a_value_in_its_range(group, write, status) -> None:
    raise_barrier(group)
    assert group.write(write) == [status]


def test_later_writes_wait_for_a_blocked_transaction_but_not_for_a_blocked_put(group) -> None:
    raise_barrier(group)
    assert group.write(put(b"c"), put(b"a")) == [Status.LOCKED, Status.OK]
    assert group.write(transaction(put(b"a"), put(b"c")), put(b"a")) == [Status.LOCKED, Status.NOT_ANSWERED]


def test_a_barrier_and_its_release_survive_restarts(group) -> None:
    barrier = raise_barrier(group)
    section = group.section(put(b"c"))
    group.restart()
    assert group.send(section) == [Status.LOCKED]
    group.snapshot_step(Action.CLOSE, barrier=barrier)
    group.restart()
    assert group.send(section) == [Status.OK]


def test_a_shard_freezes_only_after_the_barrier(group) -> None:
    group.learn(moves=(LOSE_LEFT,))
    barrier = raise_barrier(group)
    assert not group.log(commands.freeze(1, 2))
    group.snapshot_step(Action.CLOSE, barrier=barrier)
    assert group.log(commands.freeze(1, 2))


def test_a_barrier_keeps_a_restore_from_beginning_in_its_range(group) -> None:
    raise_barrier(group)
    assert group.restore_step(pb.RestoreStep.BEGIN, shard=1).outcome == pb.RestoreReply.NOT_SERVED
    assert group.restore_step(pb.RestoreStep.BEGIN, shard=2).outcome == pb.RestoreReply.DONE


def test_a_restore_that_began_before_a_barrier_may_retry_its_steps(group) -> None:
    group.restore_step(pb.RestoreStep.BEGIN)
    raise_barrier(group)
    for kind in (pb.RestoreStep.BEGIN, pb.RestoreStep.SEAL, pb.RestoreStep.END, pb.RestoreStep.END):
        assert group.restore_step(kind).outcome == pb.RestoreReply.DONE


def test_a_key_that_is_due_behind_a_barrier_expires_after_the_release(group) -> None:
    group.write(put_with_ttl(b"c", 1000))
    barrier = raise_barrier(group)
    for _ in range(3):
        group.log(commands.tick(1000, 10))
    assert group.keys() == [b"c"]
    group.snapshot_step(Action.CLOSE, barrier=barrier)
    group.log(commands.tick(0, 10))
    assert group.keys() == []


def test_a_view_opens_exactly_at_the_entry_that_confirms_the_barrier(group) -> None:
    opened_at = []
    group.machine.on_snapshot_opened = lambda id, ranges, user_tag: opened_at.append(group.index)
    barrier = raise_barrier(group)
    reply = group.snapshot_step(Action.OPEN, barrier=barrier)
    assert group.snapshot_step(Action.OPEN, barrier=barrier).outcome is Outcome.RELEASED
    assert opened_at == [reply.index]


def test_a_late_release_of_a_barrier_does_not_close_its_snapshot(group) -> None:
    closed = []
    group.machine.on_snapshot_closed = closed.append
    barrier = raise_barrier(group)
    group.snapshot_step(Action.OPEN, barrier=barrier)
    group.snapshot_step(Action.CLOSE, barrier=barrier)
    assert closed == []
    group.snapshot_step(Action.CLOSE)
    assert closed == [SNAPSHOT_ID]


def test_a_prepared_write_prevents_only_snapshots_that_would_serve_its_key(group) -> None:
    group.prepare(Body(writes=(put(b"c"),)))
    assert group.snapshot_step(Action.OPEN, b"a", b"x").outcome is Outcome.PREPARED
    assert list(group.snapshot_step(Action.OPEN, b"d", b"x").ranges) == [(b"d", b"x")]
    group.learn(moves=(LOSE_LEFT,))
    group.log(commands.freeze(1, 2))
    assert list(group.snapshot_step(Action.OPEN, b"a", b"x").ranges) == [(b"m", b"x")]


def test_a_restore_prevents_only_snapshots_of_its_shard(group) -> None:
    group.restore_step(pb.RestoreStep.BEGIN)
    assert group.snapshot_step(Action.OPEN, b"a", b"x").outcome is Outcome.RESTORING
    assert group.snapshot_step(Action.OPEN, b"m", b"x").outcome is Outcome.OK
