"""One row of the change log: the event that it stores, and the previous values that it reads."""

from random import Random

import pytest

from shardkv.state import change_rows
from shardkv.state.change_buffer import RangeRestored, ShardLeft
from shardkv.state.change_rows import PREVIOUS_KEYS_PER_READ, RowBuilder, event_of, values_of
from shardkv.wire.kv.watches import pack_previous
from tests.state.bare_expiry import BareExpiry
from tests.state.one_machine import TWO


@pytest.mark.parametrize(
    "event", [RangeRestored(b"a", b"m"), ShardLeft(b"a", b"m", 3, 4, TWO), ShardLeft(b"a", b"", 3, 4, None)]
)
def test_an_event_is_decoded_as_it_was_recorded(event):
    group = BareExpiry()
    builder = RowBuilder(group.batch, group.expiry, index=1)
    builder.set_event(event)
    assert event_of(builder.row) == event


@pytest.mark.parametrize(("spare_bytes", "reads"), [(0, 1), (1, 2)])
def test_no_more_previous_values_are_read_once_they_have_reached_the_limit(monkeypatch, spare_bytes, reads):
    bytes_per_read = PREVIOUS_KEYS_PER_READ * len(pack_previous(None))
    monkeypatch.setattr(change_rows, "MAX_PREVIOUS_BYTES", bytes_per_read + spare_bytes)
    group = BareExpiry()
    versions = range(3 * PREVIOUS_KEYS_PER_READ)
    keys = [b"%d" % version for version in versions]
    RowBuilder(group.batch, group.expiry, index=1).add_writes(keys, [b"1"] * len(keys), versions)
    assert len(group.engine.reads) == reads


@pytest.mark.parametrize("seed", range(40))
def test_writes_that_are_added_together_give_the_same_row_as_one_by_one(monkeypatch, seed):
    rng = Random(seed)
    monkeypatch.setattr(change_rows, "PREVIOUS_KEYS_PER_READ", 3)
    monkeypatch.setattr(change_rows, "MAX_PREVIOUS_BYTES", rng.randrange(60))
    names = [b"%d" % number for number in range(rng.choice([3, 30]))]
    expiring = rng.sample(names, rng.choice([0, 2]))
    keys = rng.choices(names, k=16)
    values = rng.choices([None, b"", b"a", b"bbbb"], [seed % 2, seed % 3, 3, 3], k=len(keys))
    results = []
    for step in 1, 8:
        group = BareExpiry()
        for key in expiring:
            group.put(key, due_ms=60_000)
        builder, previous = RowBuilder(group.batch, group.expiry, index=1), []
        for first in range(0, len(keys), step):
            some = slice(first, first + step)
            previous += builder.add_writes(keys[some], values[some], range(len(keys))[some])
            group.batch.write(keys[some], values[some])
        assert values_of(builder.row) == values and builder.row.previous == previous
        results.append(builder.row)
    assert results[0] == results[1]
