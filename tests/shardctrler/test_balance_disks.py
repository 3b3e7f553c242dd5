"""Balancing by disk usage: full groups are relieved, data follows capacity, and shared disks count once."""

from dataclasses import replace

from shardkv.shardctrler.balance.disks import Disk
from shardkv.shardctrler.balance.loads import ShardLoad
from shardkv.shardctrler.balance.modes import ON
from shardkv.shardctrler.balance.options import OPTIONS
from shardkv.shardctrler.balance.rules import Decision, decide, max_moves_per_hour
from shardkv.shardctrler.balance.state import BalancerState, OperationRecord
from tests.shardctrler.load_reports import MB, four_shards, statistics_of, windows_of
from tests.sim.models.balance_model import START_MS

# Group 1 has the odd shards, and group 2 the even ones.
EVEN = {
    1: ShardLoad(0, 100 * MB),
    3: ShardLoad(0, 200 * MB),
    2: ShardLoad(0, 150 * MB),
    4: ShardLoad(0, 150 * MB),
}


def disk(id: int, used: int, usable: int = 1000, reserve: int = 100) -> Disk:
    """All sizes are in MiB."""
    return Disk(id, (usable + reserve) * MB, (usable + reserve - used) * MB, reserve * MB)


def decision(first, second, loads=EVEN, auto: BalancerState | None = None, **more) -> Decision:
    config = four_shards()
    windows = {
        1: windows_of(1, config, loads, disks=tuple(first), **more),
        2: windows_of(2, config, loads, disks=tuple(second)),
    }
    return decide(statistics_of(windows, config, auto))


def move_of(made: Decision) -> tuple[str, int, int] | None:
    return made.operation and (made.operation.kind, made.operation.shard, made.operation.to)


def test_a_group_is_relieved_before_its_fullest_replica_rejects_writes() -> None:
    made = decision([disk(1, 300), disk(2, 850)], [disk(3, 300), disk(4, 300)])
    assert move_of(made) == ("move", 3, 2)
    assert made.operation.reason == "group 1 has used 85% of its disk space, and group 2 30%"


def test_the_target_must_stay_emptier_than_the_source_was() -> None:
    assert move_of(decision([disk(1, 900)], [disk(2, 700)])) == ("move", 1, 2)
    assert move_of(decision([disk(1, 900)], [disk(2, 780)])) is None
    halved = EVEN | {1: ShardLoad(0, 100 * MB, middle=b"c")}
    assert move_of(decision([disk(1, 900)], [disk(2, 780)], halved)) == ("split", 1, 2)


def test_relief_splits_no_shard_beyond_the_limit_on_shards(monkeypatch) -> None:
    monkeypatch.setitem(vars(OPTIONS), "max_shards_per_group", 1)
    monkeypatch.setitem(vars(OPTIONS), "min_size_difference_bytes", 1000 * MB)
    halved = EVEN | {1: ShardLoad(0, 100 * MB, middle=b"c")}
    assert move_of(decision([disk(1, 900)], [disk(2, 780)], halved)) is None


def test_replicas_on_one_disk_each_need_a_copy() -> None:
    assert move_of(decision([disk(1, 900)], [disk(2, 500)] * 3)) == ("move", 1, 2)


def test_no_shard_moves_between_groups_that_share_the_full_disk() -> None:
    uneven = EVEN | {2: ShardLoad(0, 0), 4: ShardLoad(0, 0)}
    # The second group's report is older, and shows more free space.
    assert move_of(decision([disk(1, 900), disk(2, 300)], [disk(1, 600), disk(3, 0)], uneven)) is None
    (note,) = {note[8:] for note in decision([disk(1, 1010)], [disk(1, 1010)]).notes}
    assert "out of disk space, and no move would help" in note
    assert move_of(decision([disk(1, 300)], [disk(1, 300)], uneven)) == ("move", 1, 2), (
        "sizes are still balanced"
    )


def test_a_group_is_out_of_space_only_without_a_majority_that_has_some() -> None:
    def notes(*used):
        disks = [disk(id, each) for id, each in enumerate(used)]
        return decision(disks, disks).notes

    assert not notes(300, 1010, 300) and not notes(1010, 1010, 300, 300, 300)
    assert "out of disk space" in notes(300, 1010, 1010)[0]
    assert "out of disk space" in notes(300, 1010)[0], "the third replica is down"


def test_keys_move_to_a_group_whose_smaller_reserve_lets_it_write() -> None:
    assert move_of(decision([disk(1, 300, usable=-100, reserve=1200)], [disk(1, 300)])) == ("move", 3, 2)


def test_data_is_spread_in_proportion_to_capacity() -> None:
    made = decision([disk(1, 300)], [disk(2, 300, usable=4000)])
    assert move_of(made) == ("move", 1, 2) and "more disk space" in made.operation.reason
    proportional = EVEN | {3: ShardLoad(0, 0), 2: ShardLoad(0, 200 * MB), 4: ShardLoad(0, 200 * MB)}
    assert move_of(decision([disk(1, 100)], [disk(2, 400, usable=4000)], proportional)) is None


def test_load_does_not_move_to_a_nearly_full_group() -> None:
    busy = {1: ShardLoad(0, 0), 3: ShardLoad(0, 0), 2: ShardLoad(3000, MB), 4: ShardLoad(3000, MB)}
    assert move_of(decision([disk(1, 850)], [disk(2, 300)], busy)) is None
    assert move_of(decision([disk(1, 850)], [disk(2, 850)], busy)) == ("move", 2, 1)


def test_relief_ignores_cooldowns_and_the_limit_on_moves_but_not_pins() -> None:
    moves = [OperationRecord(START_MS - 120_000, 1, "move", 3, source=2, size=MB)] * max_moves_per_hour(2)
    auto = BalancerState(ON, operations=moves)
    assert move_of(decision([disk(1, 950)], [disk(2, 300)], auto=auto)) == ("move", 3, 2)
    assert move_of(decision([disk(1, 950)], [disk(2, 300)], auto=replace(auto, pinned={1, 3}))) is None


def test_space_that_is_about_to_return_is_not_freed_twice() -> None:
    auto = BalancerState(
        ON, operations=[OperationRecord(START_MS - 9000, 1, "move", 2, source=1, size=150 * MB)]
    )
    assert move_of(decision([disk(1, 850, usable=1000)], [disk(2, 300, usable=600)], auto=auto)) is None


def test_a_group_of_an_older_release_is_relieved_once_it_is_low_on_space() -> None:
    assert move_of(decision([], [disk(2, 300)])) is None
    assert move_of(decision([], [disk(2, 300)], low_on_space=True)) == ("move", 3, 2)
