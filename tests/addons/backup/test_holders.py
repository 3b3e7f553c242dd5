"""Which group holds each range, and how a backup knows that without the groups' data."""

from itertools import pairwise
from random import Random
from unittest import mock

import pytest

from shardkv.shardctrler.shard_map import Change, KeyRange, Move, Split
from shardkv.state import commands, layout
from shardkv.state.ownership import Ownership, ShardDescriptor, State
from shardkv.wire.kv.features import LEVEL
from shardkv.wire.kv.key_ranges import KeyRanges
from shardkv.wire.kv.snapshots import ID_BYTES, Action, SnapshotRequest
from shardkv_addons.backup.creation.ownership_replay import OwnershipReplay, step_without_data
from shardkv_addons.backup.history.archive import ArchivedGroup
from shardkv_addons.backup.history.consistent_cut import consistent_cut, events_in
from shardkv_addons.backup.history.last_holders import HOLDER_RANKS, GroupShards, held_ranges, unproven_range
from shardkv_addons.backup.manifest import BackupError
from tests.addons.backup.archived_logs import ONE, TWO, Log

MOVED = Change(2, moves=(Move(1, b"", b"m", ONE, TWO),))


def group_with(gid, descriptors):
    by_id = {descriptor.shard: descriptor for descriptor in descriptors}
    return GroupShards(ArchivedGroup(gid, ""), Ownership(gid, descriptors=by_id))


def test_each_range_goes_to_the_complete_copy_with_the_highest_epoch_and_rank():
    rng = Random(1)
    for _ in range(30):
        groups = [group_with(1, [ShardDescriptor(1, State.SERVING, 1)])]
        for gid, state in enumerate([State.LENDING, State.SERVING, State.PULLING], 2):
            bounds = [b"", *(bytes([n]) for n in sorted(rng.sample(range(10), 4))), b""]
            spans = enumerate(rng.sample(list(pairwise(bounds)), 3))
            groups.append(group_with(gid, [ShardDescriptor(n, state, rng.randint(2, 4), *s) for n, s in spans]))
        ranges = held_ranges(groups, "")
        assert [b"", *(each.end for each in ranges)] == [*(each.start for each in ranges), b""]
        for held in ranges:
            ranked = [
                (descriptor.epoch, HOLDER_RANKS[descriptor.state], group.name, descriptor.shard)
                for group in groups
                for descriptor in group.ownership.descriptors.values()
                if descriptor.contains(held.start) and descriptor.state is not State.PULLING
            ]
            assert (held.group, held.shard) == max(ranked)[2:]


@pytest.mark.parametrize("shards", [4000, pytest.param(40_000, marks=pytest.mark.costly)])
def test_the_choice_needs_two_comparisons_for_each_shard(shards):
    bounds = [b"", *(b"%05d" % n for n in range(1, shards)), b""]
    descriptors = [ShardDescriptor(n, State.SERVING, 1, *span) for n, span in enumerate(pairwise(bounds))]
    groups = [group_with(gid, descriptors[gid::150]) for gid in range(150)]
    compared = []

    def contains(descriptor, key, contains=KeyRange.contains):
        compared.append(key)
        assert len(compared) <= 2 * shards
        return contains(descriptor, key)

    with mock.patch.object(KeyRange, "contains", contains):
        assert [held.shard for held in held_ranges(groups, "")] == list(range(shards))


def test_a_frozen_shard_is_proven_only_together_with_its_target():
    source, target = Log(1), Log(2)
    groups = [GroupShards(log.name, log.machine.ownership) for log in (source, target)]
    source.learn(MOVED)
    assert "the shard that begins at 'm'" in unproven_range(groups[:1])
    source.write(commands.freeze(1, 2))
    assert "group 1 has given shard 1" in unproven_range(groups[:1]) and not unproven_range(groups)
    source.write(commands.release(1, 2))
    assert "the shard that begins at ''" in unproven_range(groups)


@pytest.mark.parametrize(
    ("cutoffs", "expected"), [((4, 4), (4, 4)), ((5, 4), (5, 4)), ((4, 5), (5, 5)), ((6, 4), (6, 5))]
)
def test_a_cut_gets_the_earlier_phases_of_a_handover_but_not_the_later_ones(cutoffs, expected):
    source, target = logs = Log(1), Log(2)
    for log in logs:
        log.learn(MOVED)  # This is entry 4.
    source.write(commands.freeze(1, 2))
    target.install_all(1, 2, [])
    source.write(commands.release(1, 2))
    target.write(commands.freeze(1, 3))  # This belongs to another migration.
    events = {position: events_in(log.entries) for position, log in enumerate(logs)}
    assert consistent_cut(dict(enumerate(cutoffs)), events) == dict(enumerate(expected))


def replay_of(log):
    metadata = dict(log.machine.engine.scan(*layout.ALL_METADATA))
    return OwnershipReplay(log.name.gid, metadata, log.machine.applied)


def test_the_replay_follows_a_split_that_waits_for_its_shard_without_keeping_any_pair():
    log = Log(2)
    replay = replay_of(log)
    log.learn(MOVED)
    log.learn(Change(3, split=Split(1, b"c", 3, holder=2)))
    log.learn(Change(4, split=Split(3, b"e", 4, holder=2)))
    log.put("secret")
    log.install_all(1, 2, [("a", "secret")])
    log.write(commands.copy_sessions(4, b""))
    peers = []
    for step in filter(None, map(step_without_data, log.entries[3:])):
        assert b"secret" not in step.data
        peers.append(replay.handover_peer(step))
        replay.apply(step)
    assert replay.ownership.descriptors == log.machine.ownership.descriptors
    assert peers == [None, None, None, ONE]


def test_the_replay_knows_that_a_write_barrier_prevents_a_freeze():
    log = Log(1)
    replay = replay_of(log)
    log.learn(MOVED)
    barrier = SnapshotRequest(Action.BARRIER, bytes(ID_BYTES), KeyRanges.of([(b"a", b"b")]))
    log.write(commands.read_snapshot(barrier.pack()))
    log.write(commands.freeze(1, 2))
    for entry in log.entries[3:]:
        replay.apply(step_without_data(entry))
    assert replay.ownership.descriptors[1].state is State.LENDING


def test_a_group_at_an_unknown_level_is_not_backed_up():
    with pytest.raises(BackupError, match=r"group 1 cannot be backed up: .*level"):
        OwnershipReplay(1, {layout.LEVEL: bytes([LEVEL + 1])}, Log(1).machine.applied)


def test_the_replay_ends_at_a_step_of_a_restore():
    log = Log(1)
    replay = replay_of(log)
    assert not replay.has_seen_restore
    log.write(commands.restore(b""))
    replay.apply(step_without_data(log.entries[-1]))
    assert replay.has_seen_restore
