"""A small entry cannot make a replica hold many large values at once, whatever its operations are."""

import tracemalloc

import pytest

from shardkv.state import commands, writes
from shardkv.state.txn import group_participants, single_group
from shardkv.wire.kv import frames, transactions
from shardkv.wire.kv.frames import APPEND, DELETE, EXPIRE, PUT, TRANSACT_FULL, WITH_TTL, Status
from shardkv.wire.kv.transactions import Body, fingerprint
from shardkv.wire.kv.ttl import NO_EXPIRY, pack_ttl, pack_with_ttl
from tests.state.versioned_groups import Groups

VALUE = bytes(100_000)
KEYS = [b"%03d" % number for number in range(200)]
LIMIT = 10 * len(VALUE)
GROWING = [(APPEND, b"x"), (EXPIRE, pack_ttl(NO_EXPIRY))]


@pytest.fixture(autouse=True)
def small_limits(monkeypatch):
    """Each limit is ten values, so that the values need not be really large."""
    for module, name in (
        (single_group, "MAX_SHARD_BYTES"),
        (single_group, "FRAME_BYTES"),
        (writes, "FRAME_BYTES"),
        (group_participants, "MAX_PARTICIPANT_BYTES"),
    ):
        monkeypatch.setattr(module, name, LIMIT)


def filled(level: int = 14) -> Groups:
    groups = Groups(level)
    for key in KEYS:
        groups.write(WITH_TTL, key, pack_with_ttl(9000, PUT, VALUE))
    return groups


def bounded(action):
    """Return the action's result. At its peak, it may need memory for a third of the stored values."""
    tracemalloc.start()
    try:
        result = action()
        assert tracemalloc.get_traced_memory()[1] < len(KEYS) * len(VALUE) / 3
    finally:
        tracemalloc.stop()
    return result


def on_each_key(kind: int, argument: bytes) -> Body:
    return Body(writes=tuple((kind, key, argument) for key in KEYS))


@pytest.mark.parametrize(("kind", "argument"), GROWING)
def test_a_transaction_stops_at_the_limit_for_its_new_values(kind, argument) -> None:
    groups, body = filled(), on_each_key(kind, argument)
    before = groups.read(KEYS[0])
    reply = bounded(lambda: groups.write(TRANSACT_FULL, KEYS[0], transactions.pack(body)))
    assert reply == (Status.VALUE_TOO_LARGE, b"")
    assert bounded(lambda: groups.prepare(body)) is None
    assert groups.read(KEYS[0]) == before
    assert groups.transact(Body(writes=body.writes[:9]))


def test_many_appends_to_one_key_count_once() -> None:
    assert filled().transact(Body(writes=((APPEND, KEYS[0], b"x"),) * 200))


def test_an_entry_of_level_13_keeps_its_effect() -> None:
    groups = filled(13)
    assert groups.transact(on_each_key(APPEND, b"x"))
    assert {groups.read(key)[0] for key in KEYS} == {VALUE + b"x"}


@pytest.mark.parametrize("level", [13, 14])
def test_values_that_a_transaction_only_reads_are_not_all_kept(level) -> None:
    groups = filled(level)
    expected = Body(tuple((key, fingerprint(VALUE)) for key in KEYS))
    version = groups.version(KEYS[-1])
    assert bounded(lambda: groups.transact(on_each_key(EXPIRE, pack_ttl(50_000))))
    assert bounded(lambda: groups.transact(expected))
    assert groups.read(KEYS[-1]) == (VALUE, version) and groups.machine(1).expiry.ttl_ms(KEYS[-1]) > 9000
    deletes = transactions.pack(on_each_key(DELETE, b""))
    _, results = bounded(lambda: groups.write(TRANSACT_FULL, KEYS[0], deletes))
    assert transactions.unpack_write_results(results) == [1] * len(KEYS)
    assert groups.read(KEYS[-1]) == (None, 0)


@pytest.mark.parametrize("in_transactions", [False, True])
@pytest.mark.parametrize(("kind", "argument"), GROWING)
def test_a_frame_leaves_the_writes_beyond_its_budget_to_a_retry(kind, argument, in_transactions) -> None:
    groups, arguments = filled(), [argument] * len(KEYS)
    if in_transactions:
        arguments = [transactions.pack(Body(writes=((kind, key, argument),))) for key in KEYS]
        kind = TRANSACT_FULL
    section = frames.pack_section(1, b"f" * 16, 0, bytes([kind]) * len(KEYS), range(len(KEYS)), KEYS, arguments)
    frame = frames.pack_frame(frames.WRITE, 0, groups.now_ms, [section], version=frames.VERSION)
    (reply,) = frames.unpack_reply(bounded(lambda: groups.log(1, commands.frame(frame, 1 << 20))))[1]
    assert set(reply.statuses[:10]) == {Status.OK} and set(reply.statuses[11:]) == {Status.NOT_ANSWERED}
