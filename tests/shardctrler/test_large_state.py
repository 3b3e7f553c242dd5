"""Tests that the controllers' state machine handles a large map and a long history in steps, with the same
results as in one piece.
"""

import asyncio
from dataclasses import replace
from random import Random

import pytest

from bench.controllers.state import apply, join_of, next_entry
from shardkv.raft.protocol.messages import Entry
from shardkv.shardctrler import codec, nodes_pb2, planner
from shardkv.shardctrler import shardctrler_pb2 as pb
from shardkv.shardctrler.history import MapHistory
from shardkv.shardctrler.shard_map import Change, Config, Group, Move, Shard
from shardkv.wire.util.checked_file import pack_file, pack_file_in_steps, unpack_file, unpack_file_in_steps
from shardkv.wire.util.proto_fields import pack_field, unpack_field
from shardkv.wire.util.steps import BYTES_PER_STEP, ITEMS_PER_STEP, map_batches, run_at_once
from tests.shardctrler.machines import SHARDS, fresh, large_machine, split
from tests.sim.checks.raft_files import unpack_state
from tests.sim.environment.virtual_time import in_virtual_time
from tests.sim.world import in_world


def pauses(steps):
    return sum(1 for _ in steps)


@pytest.mark.parametrize(("items", "expected"), [(0, 0), (ITEMS_PER_STEP, 0), (ITEMS_PER_STEP + 1, 1)])
def test_only_more_than_one_batch_pauses(items, expected):
    assert pauses(map_batches(len, range(items))) == expected
    assert sum(run_at_once(map_batches(len, range(items)))) == items


@pytest.mark.parametrize("length", [0, 1, 127, 128, 16_383, 16_384, 1 << 21])
def test_a_field_has_the_bytes_of_the_library(length):
    contents = b"x" * length
    field = pack_field(1, contents)
    assert field == pb.State(changes=[contents]).SerializeToString()
    assert unpack_field(memoryview(b"..." + field), 3) == (contents, 3 + len(field))
    with pytest.raises(ValueError, match="longer than its message"):
        unpack_field(memoryview(field[:-1]), 0)


def test_a_large_file_is_packed_and_verified_in_steps():
    contents = Random(1).randbytes(3 * BYTES_PER_STEP)
    packed = pack_file(b"12345678", 1, contents)
    assert unpack_file(b"12345678", 1, packed) == contents
    assert pauses(unpack_file_in_steps(b"12345678", 1, packed)) == 2
    assert pauses(pack_file_in_steps(b"12345678", 1, contents)) == 4


def test_a_long_history_is_dumped_and_loaded_in_steps():
    changes = [pb.Change(num=n, at_ms=n, reason="x" * 1000) for n in range(1, 2501)]
    changes[8].joined.add(gid=7)
    changes[9].left.append(7)
    encoded = [change.SerializeToString() for change in changes]
    history, loaded = MapHistory(), MapHistory()
    for change in encoded:
        history.append(change)
    state = b"".join(run_at_once(history.dump()))
    assert state == pb.State(changes=encoded).SerializeToString()
    assert pauses(history.dump()) == 2
    assert pauses(loaded.load(memoryview(state))) == 4
    assert loaded.page(2497, 2) == encoded[2497:2499]
    assert [change.left for change in loaded.group_changes_after(9)] == [(7,)]
    assert [change.joined for change in loaded.group_changes_after(8)] == [(), (7,)]
    assert not list(loaded.group_changes_after(10))


@pytest.mark.parametrize(("shards", "expected"), [(ITEMS_PER_STEP, 0), (SHARDS, 2)])
def test_only_a_large_map_is_decoded_in_steps(shards, expected):
    assert pauses(codec.decode_config(codec.config_to_pb(large_machine(shards).config))) == expected


def test_a_dump_has_the_bytes_of_one_deterministic_encoding():
    """Controllers of different releases compare its digest."""
    machine = large_machine()
    machine.dump()
    split(machine)
    state = pb.State.FromString(machine.dump())
    assert state.SerializeToString(deterministic=True) == machine.dump()
    assert state.config == codec.config_to_pb(machine.config)
    assert len(state.auto.done) == 1


@in_virtual_time
async def test_a_snapshot_has_the_state_of_its_index_although_entries_are_applied_meanwhile():
    machine = large_machine()
    before = machine.applied, machine.dump()
    opening = asyncio.create_task(machine.open_snapshot())
    while not opening.done():
        await asyncio.sleep(0)
        split(machine)
    assert machine.applied.index >= before[0].index + 2, "the first entry must precede the last step"
    source = opening.result()
    assert unpack_state(await source.read(0, source.size)) == before


@in_virtual_time
async def test_an_installation_takes_over_the_whole_state_that_the_verification_has_loaded():
    leader, follower, checked = large_machine(), fresh(), []
    leader.membership, leader.in_doubt = b"members", True
    follower.on_checked = checked.append
    source = await leader.open_snapshot()
    sink = follower.open_sink(source.meta)
    await sink.write(await source.read(0, source.size))
    await sink.finish()
    assert follower.dump() == fresh().dump()
    follower.install(source.meta, sink)
    assert follower.dump() == leader.dump()
    differing = {name for name, value in vars(checked[0]).items() if getattr(follower, name) is not value}
    assert differing == {"_applied", "_durable", "size_bytes"}


@pytest.mark.costly
@pytest.mark.parametrize(
    "operation",
    [
        {"join": join_of(range(4, 7))},
        {"join": join_of(range(3, 5))},  # It is rejected.
        {"leave": pb.Leave(gids=[2])},
        {"leave": pb.Leave(gids=[1, 2, 3], force=True)},
        {"rebalance": pb.Rebalance()},  # It moves nothing.
        {"nodes": nodes_pb2.NodeChange(joins=[9]).SerializeToString()},
    ],
)
def test_an_entry_has_the_same_effect_with_and_without_its_preparation(operation, monkeypatch):
    plain, prepared = large_machine(), large_machine()
    for machine in (plain, prepared):
        machine.nodes.founding = int("nodes" in operation)
        member = nodes_pb2.Assignment(gid=9, replica=1, address="n:1", state=nodes_pb2.Assignment.MEMBER)
        machine.nodes.replicas[1] = member
    entry, config = next_entry(plain, **operation), prepared.config
    run_at_once(prepared.preparation(entry))
    assert prepared.dump() == plain.dump()
    reply = plain.apply([entry])
    assert "nodes" not in operation or 9 in plain.config.groups
    monkeypatch.setattr(planner, "_move", None)  # No move is planned again.
    assert prepared.apply([entry]) == reply
    split(plain)
    split(prepared)
    assert prepared.dump() == plain.dump()
    assert prepared.config is config and config == plain.config


@pytest.mark.parametrize("fault", ["unknown group", "stale", "no nodes", "in doubt", "retry", "no operation"])
def test_an_entry_that_its_own_checks_reject_ignores_its_preparation(fault):
    machine = large_machine()
    machine.nodes.founding = int(fault not in ("no nodes", "retry"))
    member = nodes_pb2.Assignment(gid=9, replica=1, address="n:1", state=nodes_pb2.Assignment.MEMBER)
    machine.nodes.replicas[1] = member
    machine.nodes.version += fault == "stale"
    machine.in_doubt = fault == "in doubt"
    change = nodes_pb2.NodeChange(joins=[8 if fault == "unknown group" else 9])
    entry = next_entry(machine, nodes=None if fault == "no operation" else change.SerializeToString())
    if fault == "retry":  # The join would be possible again, but its session has a reply.
        first = next_entry(machine, join=join_of(range(4, 5)))
        machine.apply([first])
        machine._append_change(planner.leave(machine.config, [4]))
        entry = Entry(first.index + 1, first.term, first.kind, first.data)
    before = machine.config.copy()
    pauses(machine.preparation(entry) or ())
    machine.apply([entry])
    assert machine.config == before
    machine.in_doubt = False
    split(machine)
    assert machine.config.groups == before.groups


def test_small_maps_and_small_changes_need_no_preparation():
    machine = large_machine(ITEMS_PER_STEP)
    assert machine.preparation(next_entry(machine, leave=pb.Leave(gids=[1]))) is None
    split(machine)
    assert machine.preparation(next_entry(machine, merge=pb.MergeShard(shard=1))) is None
    assert pauses(machine.preparation(next_entry(machine, leave=pb.Leave(gids=[1])))) >= 2


@pytest.mark.parametrize("finished_steps", [0, 1, 2])
def test_a_preparation_that_was_overtaken_is_dropped(finished_steps):
    machine = large_machine()
    entry = next_entry(machine, leave=pb.Leave(gids=[1]))
    steps = machine.preparation(entry)
    for _ in range(finished_steps):
        next(steps)
    machine.apply([entry])
    run_at_once(steps)
    split(machine)
    assert len(machine.config.by_id) == SHARDS + 1


def test_a_group_decodes_only_the_moves_that_concern_it():
    machine = large_machine()
    apply(machine, join=join_of(range(4, 7)))
    (message,) = machine.changes_since(machine.config.num - 1, 1)
    whole = run_at_once(codec.decode_change(message))
    assert whole == codec.change_from_pb(message)
    for gid in (1, 6):
        own = [move for move in whole.moves if gid in (move.source.gid, move.target.gid)]
        former = next(move for move in whole.moves if move not in own)
        expected = sorted([*own, former], key=lambda move: move.shard)
        assert codec.change_for_group(message, gid, [former.shard]) == replace(whole, moves=tuple(expected))
    message.initial.add(id=1)  # In a rebuilt map, the lost shards of other groups count too.
    assert codec.change_for_group(message, 1, []).moves == whole.moves


def test_the_later_of_two_shards_with_one_start_is_found_while_a_map_is_rebuilt():
    config, found = Config(), Shard(2, b"", b"")
    config.apply(
        Change(1, initial=(Shard(1, b"", b"m"), found), moves=(Move(1, b"", b"m", None, Group(1, ())),))
    )
    assert config.in_order == [found] and config.by_id[1].gid == 1


@pytest.mark.costly
@in_world(groups=(), controllers=1, shards=SHARDS)
async def test_a_controller_prepares_a_large_change_before_it_applies_it(world):
    machine = world.of(0)[0].controller.machine
    were_prepared, append = [], machine._append_change
    await world.config()
    machine._append_change = lambda *given: were_prepared.append(bool(machine._prepared)) or append(*given)
    await world.controller.admin(pb.AdminRequest(join=join_of(range(1, 3))), 60)
    assert were_prepared[-1]
    assert (await world.config()).counts() == {1: 501, 2: 500}
