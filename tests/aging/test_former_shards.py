"""A group has the descriptors of its former shards only in its engine, and still acts on them."""

import pytest

from shardkv.server.holdings import holdings
from shardkv.shardctrler.codec import MOVES_PER_STEP
from shardkv.shardctrler.shard_map import Group, Merge, Move, Split
from shardkv.state import commands
from shardkv.state.ownership import ShardDescriptor, State, is_active
from tests.state.driven_machine import DrivenMachine
from tests.state.one_machine import ONE, TWO

THREE = Group(3, ("three:1",), 1)
PASS_ON = Move(2, b"m", b"", TWO, THREE)


def after_departure():
    """Shard 2 was served in epoch 1, and has left for group 2 in epoch 2."""
    group = DrivenMachine()
    group.learn(moves=(Move(2, b"m", b"", ONE, TWO),))
    group.log(commands.freeze(2, 2, 0))
    group.log(commands.release(2, 2))
    return group


@pytest.fixture(params=["running", "restarted"])
def group(request):
    group = after_departure()
    if request.param == "restarted":
        group.restart()
    return group


def test_peers_and_controllers_still_learn_of_a_former_shard(group):
    ownership = group.machine.ownership
    assert ownership.serves_epoch(2, 1) and not ownership.serves_epoch(2, 2)
    assert ownership.has_ended(2, 0) and not ownership.has_ended(2, 1)
    assert ownership.find(3) is None
    assert holdings(ownership, 1, ()).last_shard == 2
    assert list(ownership.descriptors) == [1]


def test_a_returning_shard_continues_its_descriptor(group):
    group.learn(moves=(PASS_ON,))
    group.learn(moves=(Move(2, b"m", b"", THREE, ONE),))
    descriptor = group.descriptor(2)
    assert (descriptor.state, descriptor.served_epoch, descriptor.foreign_change) == (State.PULLING, 1, 3)


@pytest.mark.parametrize("other_moves", [0, MOVES_PER_STEP])
def test_a_foreign_change_is_stored_and_ends_the_redirect(other_moves):
    group = after_departure()
    ownership = group.machine.ownership
    assert ownership.redirect_for(2).group.gid == 2
    assert ownership.redirects() == [ownership.redirect_for(2)]
    others = [Move(10 + n, b"x", b"y", TWO, THREE) for n in range(other_moves)]
    group.learn(moves=(PASS_ON, *others))
    assert ownership.find(2).foreign_change == 3
    assert ownership.redirect_for(2) is None and not ownership.redirects()


def test_a_recovery_clears_the_base_versions_of_a_former_shard_as_in_every_release(group):
    assert group.machine.ownership.find(2).base_versions
    group.log(commands.skip_tokens())
    assert not group.machine.ownership.find(2).base_versions


def test_the_highest_id_counts_even_if_lower_ones_are_merged_later():
    group = DrivenMachine()
    group.learn(split=Split(2, b"t", 9, 1))
    group.learn(merge=Merge(2, 9, 1))
    group.learn(merge=Merge(1, 2, 1))
    ownership = group.machine.ownership
    assert (list(ownership.descriptors), ownership.last_shard) == ([1], 9)


def test_a_group_without_former_shards_looks_none_up(group):
    group.learn(moves=(Move(2, b"m", b"", TWO, ONE),))
    group.engine.clear_records()
    assert group.machine.ownership.find(0) is None
    assert not group.engine.reads


def test_a_halted_shard_is_active_even_without_data():
    assert is_active(ShardDescriptor(1, halted_for=1))
    assert not is_active(ShardDescriptor(1))
