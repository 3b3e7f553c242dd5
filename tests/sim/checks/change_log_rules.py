"""The invariants of a group's change log, as `shardkv/state/change_log.py` states them."""

from shardkv import shardkv_pb2 as pb
from shardkv.state import layout
from shardkv.state.machine import ShardMachine
from shardkv.wire.kv.features import Feature


def check_change_log(machine: ShardMachine) -> None:
    """The stored rows are those that the log's state describes, and its terms and arrivals are in order."""
    log, state = machine.change_log, machine.change_log.state
    stored = machine.engine.scan(*layout.change_range(0))
    rows = {layout.change_index(item): encoded for item, encoded in stored}
    assert all(state.base < index <= machine.applied.index for index in rows), "a row is outside the log"
    assert log.size_bytes == sum(map(len, rows.values())), "the log's size is not that of its rows"
    if not log.is_on:
        return

    has_slice_dates = machine.level >= Feature.SLICE_DATES.level
    after = state.base
    for each in state.slices:
        assert after <= each.last, "the slices are not in log order"
        own = [encoded for index, encoded in rows.items() if after < index <= each.last]
        assert each.size == sum(map(len, own)), f"the slice that ends at entry {each.last} has a wrong size"
        if has_slice_dates:
            dates = [pb.ChangeRow.FromString(encoded).wall_ms for encoded in own]
            assert max(dates, default=0) <= each.wall_ms, "a row is dated after its slice"
        after = each.last

    assert state.terms[0].index <= state.base, "the term of the log's base is unknown"
    terms = [each.term for each in state.terms]
    assert terms == sorted(set(terms)), "the terms are not in log order"
    arrivals = [state.base, *(each.index for each in state.arrivals)]
    assert arrivals == sorted(arrivals), "an arrival is out of order, or before the log's base"
