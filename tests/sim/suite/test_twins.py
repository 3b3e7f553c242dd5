"""A twin finds the bugs that depend on a restart, follows its group through disasters, and disturbs nothing."""

from importlib import import_module
from random import Random

import pytest

from shardkv.shardctrler.machine import ControllerMachine
from shardkv.shardctrler.shard_map import Merge, Move, Split
from shardkv.state import commands
from shardkv.state.machine import ShardMachine
from shardkv.wire.kv import frames
from shardkv.wire.kv.features import LEVEL, Feature
from shardkv.wire.kv.frames import PREPARE_FULL, SETTLE, SectionStatus
from shardkv.wire.kv.transactions import Body, ResolveAction, pack_resolve
from tests.sim import loop
from tests.sim.checks import twins
from tests.sim.checks.twins import Twins
from tests.sim.cluster.engine import TwinEngine
from tests.sim.faults.disasters import Survivor
from tests.sim.processes import CONTROLLER, Settings
from tests.sim.soaks import trace_hashes
from tests.sim.world import World, in_world
from tests.state.driven_machine import CREATE_LEFT, DrivenMachine, put
from tests.state.expiring_group import prepared
from tests.state.one_machine import ONE

DIFFERS = "differs at entry [0-9]+ from the twin"


def reopen_at_rate(monkeypatch, rate):
    monkeypatch.setattr(twins, "REOPEN_BEFORE_FREQUENT_ENTRY", [rate])
    monkeypatch.setattr(twins, "REOPEN_BEFORE_OTHER_ENTRY", [rate])


def group_with_twin(moves=(CREATE_LEFT,), level=LEVEL):
    group = DrivenMachine(moves, level)
    group.machine.apply = Twins(0, TwinEngine).comparing(1, group.machine, lambda: True)
    return group


def write_keys(group, count=100):
    for number in range(count):
        group.write(put(b"a%d" % number))


# ---- Planted bugs


def store_a_counter_from_memory(monkeypatch):
    commit = ShardMachine._commit

    def planted(machine, applied):
        machine._batch.put(b"m planted", b"%d" % machine.operations)
        commit(machine, applied)

    monkeypatch.setattr(ShardMachine, "_commit", planted)


def reply_with_a_counter_from_memory(monkeypatch):
    apply_frame = ShardMachine._apply_frame

    def planted(machine, data):
        _, sections = frames.unpack_reply(reply := apply_frame(machine, data))
        return frames.REPLY.pack(machine.operations, len(sections)) + reply[frames.REPLY.size :]

    monkeypatch.setattr(ShardMachine, "_apply_frame", planted)


@pytest.mark.parametrize(
    ("plant", "difference"),
    [(store_a_counter_from_memory, "b'm planted' is"), (reply_with_a_counter_from_memory, "it replies")],
)
def test_a_dependence_on_memory_is_found_only_by_reopening(plant, difference, monkeypatch):
    plant(monkeypatch)
    with pytest.raises(AssertionError, match=f"group 1 {DIFFERS}.*\n{difference}"):
        write_keys(group_with_twin())
    reopen_at_rate(monkeypatch, 0.0)
    write_keys(group_with_twin())


def test_a_difference_in_a_large_state_is_found_at_the_next_step(monkeypatch):
    monkeypatch.setattr(twins, "PAIRS_PER_COMPARISON", 0)
    store_a_counter_from_memory(monkeypatch)
    group = group_with_twin()
    write_keys(group)
    with pytest.raises(AssertionError, match=DIFFERS):
        group.log(commands.raise_level(LEVEL))


def merge_half_committed_transactions(level):
    group = group_with_twin([Move(1, b"", b"", None, ONE)], level)
    numbers = [2, 1]  # They arrive in another order than they are stored in.
    for number in numbers:
        body = Body(writes=(put(b"a%d" % number), put(b"x%d" % number)))
        group.write((PREPARE_FULL, body.primary_key, prepared(number, body)), seqs=[number])
    group.learn(split=Split(1, b"m", 2, holder=1))
    for number in numbers:
        group.write((SETTLE, b"a%d" % number, pack_resolve(ResolveAction.COMMIT, group.now_ms)), seqs=[number])
    group.learn(merge=Merge(1, 2, holder=1))


def test_the_order_of_a_merge_at_an_old_level_is_reported_like_any_other_divergence(monkeypatch):
    reopen_at_rate(monkeypatch, 1.0)
    merge_half_committed_transactions(Feature.ORDERED_MERGES.level)
    with pytest.raises(AssertionError, match=DIFFERS):
        merge_half_committed_transactions(Feature.ORDERED_MERGES.level - 1)


@pytest.mark.parametrize(
    ("status", "gid", "is_accepted"),
    [(SectionStatus.WRONG_GROUP, 0, True), (SectionStatus.WRONG_GROUP, 3, False), (SectionStatus.OK, 0, False)],
)
def test_a_twin_may_lack_a_redirect_but_not_have_another_reply(status, gid, is_accepted, monkeypatch):
    group = group_with_twin()

    def reply(machine, shard):
        if machine is group.machine:
            return frames.pack_section_rejection(SectionStatus.WRONG_GROUP, 2)
        return frames.pack_section_rejection(status, gid)

    monkeypatch.setattr(ShardMachine, "wrong_group_reply", reply)
    frame = group.frame(group.section(put(b"x"), shard=2))
    if is_accepted:
        group.log(frame)
    else:
        with pytest.raises(AssertionError, match=DIFFERS):
            group.log(frame)


def test_a_field_that_the_controllers_do_not_load_is_found(monkeypatch):
    load = ControllerMachine.load_in_steps

    def planted(machine, data):
        yield from load(machine, data)
        machine._last_addresses = {}

    @in_world(groups=(), controllers=1, replicas=1, twins=True)
    async def scenario(world):
        await world.join(1, timeout=5.0)
        await world.settle(5.0)

    monkeypatch.setattr(ControllerMachine, "load_in_steps", planted)
    monkeypatch.setattr("tests.sim.checks.twins.REOPEN_BEFORE_OTHER_ENTRY", (1.0,))
    with pytest.raises(AssertionError, match=f"the controllers {DIFFERS}.*\nthe field known differs"):
        scenario()


@in_world(groups=(1,), replicas=1)
async def test_the_final_comparison_includes_the_controllers(world):
    await world.converge(10.0)
    assert world.compare_replicas() == 4
    world.of(CONTROLLER)[1].server.machine.in_doubt = True
    with pytest.raises(AssertionError, match="ctl-2:1 differs"):
        world.compare_replicas()


# ---- Twins in a world


@in_world(groups=(1,), controllers=1, twins=True)
async def test_after_a_recovery_the_twin_begins_with_the_state_of_the_survivor(world):
    clerk = world.clerk()
    await clerk.put("key", "kept")
    await world.converge(10.0)
    for process in world.of(1):
        await process.group.machine.flush()
    survivor = Survivor(world, 1)
    await clerk.put("key", "lost")
    await survivor.recover()
    compared = world.twins.counts["twins: compared states of groups"]
    assert await world.clerk().get("key") == b"kept"
    assert world.twins.counts["twins: begun from a replica's state"] == 1
    assert world.twins.counts["twins: compared states of groups"] > compared


def test_twins_change_no_message_and_only_a_world_that_wants_them_has_them():
    async def run(has_twins):
        world = World(0, Settings(controllers=1, replicas=1, twins=has_twins))
        world.trace_messages(None)
        await world.start_all()
        await world.join(1)
        await world.clerk().put("key", "value")
        await world.join(2)
        await world.settle()
        await world.close()
        assert bool(world.twins.counts) == has_twins
        return world.trace.hash, Random().random()

    assert loop.run(run(True), seed=0) == loop.run(run(False), seed=0)


@pytest.mark.costly
@pytest.mark.parametrize("soak", sorted(trace_hashes.SOAKS.keys() - {"raft", "main"}))
def test_a_soak_counts_what_its_twins_have_compared(soak):
    counts = import_module(trace_hashes.SOAKS[soak]).run_seed(0)
    assert counts["twins: reopenings"] and counts["twins: compared replies"]
    assert counts["twins: compared states of groups"] and counts["twins: compared states of controllers"]
