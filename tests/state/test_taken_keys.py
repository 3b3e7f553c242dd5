"""A map change of thousands of shards takes linear time at a group, not quadratic time."""

from itertools import pairwise
from random import Random

import pytest

from shardkv.shardctrler import planner
from shardkv.shardctrler.shard_map import Config, Group, overlap
from shardkv.state import ownership as taken_keys
from shardkv.state.ownership import Event, OccupiedRanges, Ownership, QueuedEvent, ShardDescriptor, State


def test_learning_many_shards_takes_linear_time(monkeypatch: pytest.MonkeyPatch) -> None:
    """In quadratic time, 4,096 shards would take one step of 11 s, during which the group serves no client."""
    shards, looks = 600, 0

    def counted(*ends: bytes) -> bool:
        nonlocal looks
        looks += 1
        return overlap(*ends)

    monkeypatch.setattr(taken_keys, "overlap", counted)
    config, ownership = Config(), Ownership(1)
    ownership.record_registration(2)
    ownership.config_num = 0
    for plan in (
        lambda: planner.initialize(config, shards),
        lambda: planner.join(config, [Group(1, ("g:1",))]),
        lambda: planner.join(config, [Group(2, ("g:2",))]),
        lambda: planner.leave(config, [2]),  # Returning shards wait for those that are migrating out.
    ):
        change = plan()
        assert change is not None
        config.apply(change)
        ownership.learn(change)
    assert sum(1 for _ in ownership.in_state(State.SERVING)) == shards // 2
    assert 0 < looks <= 10 * shards


@pytest.mark.parametrize("seed", range(30))
def test_a_range_waits_for_what_is_held_and_for_older_gains(seed: int) -> None:
    """Compare the code with the literal rule, which scans every other descriptor and every event in its
    queue.
    """
    rng = Random(seed)

    def cut(parts: int) -> list[tuple[bytes, bytes]]:
        boundaries = [b"", *(bytes([at]) for at in sorted(rng.sample(range(1, 40), parts - 1))), b""]
        return list(pairwise(boundaries))

    descriptors = [
        ShardDescriptor(n, State.SERVING, 1, *range) for n, range in enumerate(cut(8), 1) if rng.random() < 0.4
    ]  # fmt: skip
    for epoch in (3, 5, 8):
        for n, (start, end) in enumerate(cut(6), 100 * epoch):
            if rng.random() < 0.4:
                descriptors.append(ShardDescriptor(n, queue=[QueuedEvent(Event.GAINED, epoch, start, end)]))
    taken = OccupiedRanges(descriptors)
    for descriptor in descriptors:
        for pending in descriptor.queue:
            expected = any(
                (other.state is not State.ABSENT and other.overlaps(pending))
                or any(each.epoch < pending.epoch and each.overlaps(pending) for each in other.queue)
                for other in descriptors
            )
            assert taken.blocks(pending) == expected
