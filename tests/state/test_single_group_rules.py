"""Single-group transactions: their limits, the shards that they touch, and their effects on TTLs."""

import pytest

from shardkv.state import layout
from shardkv.state.ownership import State
from shardkv.state.txn import single_group
from shardkv.state.txn.single_group import MAX_BATCHED_VALUES
from shardkv.state.write_context import FRAME_BYTES
from shardkv.wire.kv.features import Feature
from shardkv.wire.kv.frames import APPEND, EXPIRE, TRANSACT_FULL, Status
from shardkv.wire.kv.transactions import PUT_KEEP_TTL, Body, fingerprint_of_entry, pack
from shardkv.wire.kv.ttl import pack_ttl
from tests.state.bare_transactions import MAX_VALUE_BYTES, BareTransactions, prepare, puts, range_read

EXACT = Feature.EXACT_DEADLINES.level


def transact(group, body):
    reply, _ = group.transactions.apply(group.left, TRANSACT_FULL, pack(body), MAX_VALUE_BYTES)
    return Status(reply[0])


def transact_batched(group, body, max_bytes=FRAME_BYTES):
    """Returns the charged bytes, or 0 if the fast path has not applied the transaction."""
    return group.transactions.apply_batched(group.left, [pack(body)], max_bytes)


def test_the_expectation_of_a_deadline_fails_once_the_key_has_expired():
    group = BareTransactions()
    group.put(b"a", 10)
    body = Body(expected=((b"a", fingerprint_of_entry(b"1", group.expiry.deadline_version(b"a"))),))
    assert transact(group, body) is Status.OK
    group.tick(10)
    assert transact(group, body) is Status.CAS_FAILED


@pytest.mark.parametrize("limit", ["MAX_RANGE_BYTES", "MAX_RANGES_BYTES"])
@pytest.mark.parametrize(("max_bytes", "status"), [(2, Status.OK), (1, Status.CAS_FAILED)])
def test_only_the_last_pair_of_a_range_may_exceed_a_size_limit(monkeypatch, limit, max_bytes, status):
    monkeypatch.setattr(single_group, limit, max_bytes)
    group = BareTransactions()
    group.put_permanent(b"a", b"b")
    assert transact(group, range_read(b"a", b"c", [(b"a", b"1"), (b"b", b"1")])) is status


@pytest.mark.parametrize(("level", "status"), [(EXACT - 1, Status.BAD_OPERATION), (EXACT, Status.OK)])
@pytest.mark.parametrize("write", [(PUT_KEEP_TTL, b"a", b"2"), (EXPIRE, b"a", pack_ttl(999))])
def test_a_kept_ttl_and_a_short_one_need_exact_deadlines(level, status, write):
    assert transact(BareTransactions(level), Body(writes=(write,))) is status


@pytest.mark.parametrize(
    ("start", "end", "shards"),
    [(b"a", b"g", [1]), (b"a", b"h", [1]), (b"a", b"h\0", [1, 2]), (b"h", b"", [2, 3]), (b"", b"z", [1, 2, 3])],
)
def test_a_range_touches_exactly_the_shards_that_it_overlaps(start, end, shards):
    found = BareTransactions().transactions.shards_of(range_read(start, end))
    assert [descriptor.shard for descriptor in found] == shards


def test_a_range_across_a_shard_that_is_not_served_is_scattered():
    group = BareTransactions()
    group.middle.state = State.FROZEN
    assert transact(group, range_read(b"a", b"z")) is Status.SCATTERED


def test_an_append_takes_a_lock_from_its_holder_and_an_expire_does_not():
    group = BareTransactions()
    group.put(b"a", 3000, token=7)
    group.put(b"h", 3000, token=8)
    transact(group, Body(writes=((EXPIRE, b"a", pack_ttl(5000)), (APPEND, b"h", b"2"))))
    assert group.expiry.fencing_tokens([b"a", b"h"]) == [7, 0]


def test_a_write_to_another_shard_that_migrates_is_journaled_there():
    group = BareTransactions()
    group.middle.state = State.LENDING
    transact(group, puts(b"a", b"h"))
    assert group.journaled(2) == [layout.data_key(b"h")]
    assert group.ownership.changed == {2}, "the journal's length must be stored"


# ---- The fast path


def test_a_batch_reads_a_bounded_number_of_values():
    group = BareTransactions()
    keys = [b"b%d" % number for number in range(MAX_BATCHED_VALUES + 1)]
    group.put_permanent(*keys)
    assert not transact_batched(group, puts(b"a", reads=keys))
    assert transact_batched(group, puts(b"a", reads=keys[1:]))


def test_a_batch_may_use_up_the_work_budget_but_not_exceed_it():
    group = BareTransactions()
    body = puts(b"a")
    assert transact_batched(group, body, max_bytes=body.size - 1) == 0
    assert transact_batched(group, body, max_bytes=body.size) == body.size


def test_only_a_lock_on_one_of_its_own_keys_stops_a_batch():
    group = BareTransactions()
    group.send(prepare(1, puts(b"a")))
    assert not transact_batched(group, puts(b"a"))
    assert transact_batched(group, puts(b"b"))


def test_a_batched_put_makes_its_key_permanent():
    group = BareTransactions()
    group.put(b"a", 10)
    assert transact_batched(group, puts(b"a"))
    assert group.expiry.ttl_ms(b"a") is None
