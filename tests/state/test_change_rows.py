"""One row of the change log: the event that it stores, and the previous values that it reads."""

import pytest

from shardkv.state import change_rows
from shardkv.state.change_buffer import RangeRestored, ShardLeft
from shardkv.state.change_rows import PREVIOUS_KEYS_PER_READ, RowBuilder, event_of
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
