"""The rules of shard ownership, one step at a time: joins, addresses, migrations, splits and merges."""

from copy import deepcopy
from dataclasses import replace

import pytest

from shardkv.shardctrler.shard_map import Change, Group, Merge, Move, Split
from shardkv.state.base_versions import uniform_base_versions
from shardkv.state.ownership import (
    DATA,
    START,
    CopySessions,
    Cursor,
    DropJournal,
    DropShard,
    Ownership,
    RestoreLock,
    ShardDescriptor,
    State,
)
from shardkv.state.projection import Projection
from tests.state.one_machine import ONE, TWO

THREE = Group(3, ("c:1",), 1)
TWO_REJOINED = Group(2, ("b:2",), 3)


def move(source: Group | None, target: Group | None, shard=1, start=b"c", end=b"m") -> Move:
    return Move(shard, start, end, source, target)


CREATE = move(None, ONE)
GAIN = move(TWO, ONE)
LOSE = move(ONE, TWO)
CREATE_NEIGHBOUR = move(None, ONE, 2, b"m", b"x")
GAIN_NEIGHBOUR = move(TWO, ONE, 2, b"m", b"x")
SPLIT = Split(1, b"g", 3, holder=1)
MERGE = Merge(1, 2, holder=1)
DROP = DropShard(1, b"c", b"m")


def learn_change(ownership: Ownership, **fields) -> None:
    """Learn the next configuration, and check that exactly the changed descriptors are to be stored."""
    before = deepcopy(ownership.descriptors)
    ownership.changed.clear()
    ownership.learn(Change(ownership.config_num + 1, **fields))
    changed = {shard for shard, each in ownership.descriptors.items() if each != before.get(shard)}
    assert ownership.changed == changed
    ownership.changed.clear()


def after(*steps: Move | Split | Merge) -> Ownership:
    """Group 1 after one configuration for each step. So a step's position, from 1, is its epoch."""
    ownership = Ownership(1, joins=(1, 1))
    ownership.has_versions = True
    for step in steps:
        match step:
            case Move():
                learn_change(ownership, moves=(step,))
            case Split():
                learn_change(ownership, split=step)
            case Merge():
                learn_change(ownership, merge=step)
    return ownership


def serving(epoch: int) -> ShardDescriptor:
    """Shard 1, with nothing left of any migration."""
    return ShardDescriptor(
        1, State.SERVING, epoch, b"c", b"m", served_epoch=epoch, base_versions=uniform_base_versions(1)
    )


def served_ranges(ownership: Ownership) -> dict[int, tuple[bytes, bytes]]:
    return {each.shard: (each.start, each.end) for each in ownership.in_state(State.SERVING)}


# ---- Identity and addresses


def test_only_the_first_registration_skips_earlier_configurations() -> None:
    ownership = Ownership(1)
    assert ownership.record_registration(5)
    assert ownership.record_registration(9)
    assert not ownership.record_registration(9)
    assert ownership.config_num == 4
    assert [joined for joined in range(12) if ownership.is_us(1, joined)] == [5, 6, 7, 8, 9]


def test_a_later_join_of_our_id_is_foreign_only_once_its_registration_is_rejected() -> None:
    ownership = Ownership(1)
    ownership.record_registration(3)
    assert ownership.is_other(2, 3)
    assert [joined for joined in range(1, 8) if ownership.is_other(1, joined)] == [1, 2]
    assert ownership.record_rejected_registration(5)
    assert not ownership.record_rejected_registration(5)
    assert [joined for joined in range(1, 8) if ownership.is_other(1, joined)] == [1, 2, 4, 5]


def test_a_group_learns_only_up_to_a_join_that_it_has_not_registered() -> None:
    ownership = Ownership(1)
    assert not ownership.may_learn(Change(1))
    ownership.record_registration(1)
    assert ownership.may_learn(Change(1, joined=(ONE,)))
    assert ownership.may_learn(Change(2, joined=(TWO,)))
    assert not ownership.may_learn(Change(2, joined=(ONE,)))


def test_a_group_has_addresses_while_it_is_in_the_map() -> None:
    ownership = after()
    learn_change(ownership, joined=(ONE, TWO))
    learn_change(ownership, left=(2,))
    assert ownership.addresses == ONE.addresses
    learn_change(ownership, left=(1,))
    assert ownership.addresses == ()


def test_new_addresses_reach_running_and_queued_migrations() -> None:
    ownership = after(GAIN, SPLIT, move(ONE, THREE, end=b"g"))
    source = replace(TWO, addresses=("b:2",))
    next_target = replace(THREE, addresses=("c:2",))
    learn_change(ownership, readdressed=(source,))
    learn_change(ownership, readdressed=(next_target,))
    assert ownership.descriptors[1].peer == source
    assert ownership.descriptors[1].queue[-1].peer == next_target


def test_a_peer_whose_id_joins_again_keeps_its_old_addresses_as_a_fallback() -> None:
    ownership = after(CREATE, LOSE)
    learn_change(ownership, joined=(TWO_REJOINED,))
    assert ownership.descriptors[1].peer == replace(TWO, addresses=("b:2", "b:1"))


def test_a_shard_that_is_unassigned_and_then_returned_to_its_holder_does_not_migrate() -> None:
    assert after(CREATE, move(ONE, None), move(ONE, ONE)).descriptors == {1: serving(1)}


def test_a_group_keeps_no_descriptors_for_the_shards_of_others() -> None:
    assert not after(move(None, TWO), move(TWO, THREE), Split(1, b"g", 2, 3), Merge(1, 2, 3)).descriptors


# ---- Migrations


@pytest.mark.parametrize(("shard", "epoch"), [(9, 2), (1, 1), (1, 3)])
def test_steps_of_another_shard_or_epoch_change_nothing(shard, epoch) -> None:
    source = after(CREATE, LOSE, GAIN)
    assert not source.freeze(shard, epoch, 0)
    assert source.freeze(1, 2, 0)
    assert not source.thaw(shard, epoch, 1)
    assert not source.take_back(shard, epoch, target_confirmed=True)
    assert not source.release(shard, epoch)
    assert source.descriptors[1].state is State.FROZEN

    target = after(move(None, TWO), GAIN, LOSE)
    assert not target.abandon(shard, epoch, 0)
    assert not target.give_up(shard, epoch)
    assert not target.serve_empty(shard, epoch)
    assert not target.changed


def test_a_source_thaws_only_for_a_later_attempt_and_never_freezes_for_an_earlier_one() -> None:
    source = after(CREATE, LOSE)
    assert source.freeze(1, 2, attempt=1)
    assert not source.thaw(1, 2, attempt=1)
    assert source.thaw(1, 2, attempt=2)
    assert not source.freeze(1, 2, attempt=1)
    assert source.freeze(1, 2, attempt=2)


def test_a_target_abandons_each_attempt_once_and_starts_over() -> None:
    target = after(GAIN)
    target.descriptors[1].cursor = Cursor(DATA, b"dd")
    assert target.abandon(1, 1, attempt=0) == [DROP]
    assert target.abandon(1, 1, attempt=0) == []
    assert target.descriptors[1].cursor == START
    assert target.attempt_at(1, 1) == 1
    assert target.attempt_at(1, 2) == target.attempt_at(9, 1) == 0


def test_a_source_reports_no_attempt_of_its_own() -> None:
    source = after(CREATE, LOSE)
    source.freeze(1, 2, attempt=4)
    assert source.attempt_at(1, 2) == 0


@pytest.mark.parametrize(
    ("steps", "is_returning"),
    [
        ([], False),
        ([GAIN], True),
        ([move(TWO_REJOINED, ONE)], False),
        ([move(TWO, ONE, end=b"g")], False),
        ([CREATE], False),
        ([move(TWO, THREE), move(THREE, TWO), GAIN], False),
        ([Split(1, b"g", 3, holder=2), Merge(1, 3, holder=2), GAIN], False),
        ([Merge(1, 2, holder=2), Split(1, b"m", 3, holder=2), GAIN], False),
    ],
)
def test_a_source_takes_back_only_a_shard_that_returns_directly_and_unchanged(steps, is_returning) -> None:
    source = after(CREATE, LOSE, *steps)
    assert bool(source.take_back(1, 2, target_confirmed=False)) == is_returning


@pytest.mark.parametrize("change", [move(TWO, THREE), Split(1, b"g", 3, 2), Merge(1, 2, 2), Merge(4, 1, 2)])
def test_a_source_records_when_the_next_owner_changes_the_shard(change) -> None:
    assert after(CREATE, LOSE, change).descriptors[1].foreign_change == 3


@pytest.mark.parametrize("change", [LOSE, SPLIT, MERGE])
def test_a_change_at_this_group_is_not_foreign(change) -> None:
    assert after(CREATE, CREATE_NEIGHBOUR, change).descriptors[1].foreign_change == 0


def test_a_shard_that_is_taken_back_is_served_in_the_epoch_of_its_return() -> None:
    source = after(CREATE, LOSE, GAIN)
    source.freeze(1, 2, attempt=4)
    assert not source.take_back(1, 2, target_confirmed=False)
    assert not source.has_ended(1, 2)
    assert source.take_back(1, 2, target_confirmed=True) == [DropJournal(1)]
    assert source.descriptors[1] == serving(3)
    assert source.has_ended(1, 2)
    assert not source.has_ended(9, 2)


def test_a_source_that_waits_for_the_shard_to_return_does_not_report_an_end() -> None:
    source = after(CREATE, LOSE, GAIN)
    source.freeze(1, 2, attempt=0)
    source.release(1, 2)
    assert not source.has_ended(1, 2)
    source.finish_install(1, 3)
    assert source.has_ended(1, 2)


@pytest.mark.parametrize(
    ("steps", "stuck"),
    [((CREATE, LOSE, GAIN), set()), ((GAIN, SPLIT, LOSE), set()), ((CREATE, GAIN), {1}), ((LOSE,), {1})],
)
def test_a_shard_is_stuck_if_its_history_has_a_gap(steps, stuck) -> None:
    assert Projection(after(*steps)).stuck == stuck


@pytest.mark.parametrize(
    ("steps", "is_ended", "gives_up"),
    [
        ([LOSE], False, True),
        ([move(ONE, TWO_REJOINED)], False, False),
        ([move(ONE, TWO_REJOINED)], True, True),
        ([], True, False),
        ([SPLIT], True, False),
        ([GAIN], False, False),
    ],
)
def test_a_target_gives_up_only_a_shard_that_goes_straight_back(steps, is_ended, gives_up) -> None:
    target = after(GAIN, *steps)
    assert bool(target.give_up(1, 1, is_ended)) == gives_up
    assert target.has_given_up(1, 1) == gives_up


def test_a_target_that_gives_up_remembers_only_the_epoch() -> None:
    target = after(GAIN, LOSE)
    assert target.give_up(1, 1) == [DROP]
    assert target.descriptors[1] == ShardDescriptor(1, epoch=1, given_up=(1,))
    assert not target.has_given_up(1, 2)
    assert not target.has_given_up(9, 1)


def test_a_lost_shard_is_served_empty_with_a_grace_period() -> None:
    target = after(GAIN)
    target.grace_until_ms = 5000
    assert target.serve_empty(1, 1) == [DROP]
    assert target.descriptors[1] == replace(serving(1), grace_until_ms=5000)


def test_a_source_that_releases_a_shard_still_confirms_the_epoch_that_it_served() -> None:
    source = after(CREATE, LOSE)
    source.freeze(1, 2, attempt=4)
    assert source.release(1, 2) == [DROP]
    assert replace(source.descriptors[1], base_versions=()) == ShardDescriptor(1, epoch=2, served_epoch=1)
    assert source.serves_epoch(1, 1)
    assert not source.serves_epoch(1, 2)
    assert not source.serves_epoch(9, 1)


def test_a_migration_waits_for_the_end_of_a_restore() -> None:
    ownership = after(CREATE)
    descriptor = ownership.descriptors[1]
    descriptor.restore_lock = RestoreLock("run", "backup", generation=7)
    learn_change(ownership, moves=(LOSE,))
    assert descriptor.state is State.SERVING
    assert not descriptor.is_passing_through
    assert not descriptor.is_returning
    ownership.grace_until_ms = 5000
    ownership.release_restore_lock(1)
    assert descriptor.state is State.LENDING
    assert descriptor.grace_until_ms == 5000


def test_a_gain_waits_behind_an_earlier_gain_only_if_their_ranges_overlap() -> None:
    blocked_by_our_copy = move(TWO, ONE, 2, b"g", b"p")
    overlapping = move(TWO, ONE, 3, b"n", b"q")
    separate = move(TWO, ONE, 4, b"x", b"")
    ownership = after(CREATE, LOSE, blocked_by_our_copy, overlapping, separate)
    assert {each.shard for each in ownership.in_state(State.PULLING)} == {4}
    ownership.freeze(1, 2, 0)
    ownership.release(1, 2)
    assert {each.shard for each in ownership.in_state(State.PULLING)} == {2, 4}
    assert ownership.changed == {1, 2}


def test_a_reverse_scan_begins_only_in_a_served_shard() -> None:
    ownership = after(CREATE, GAIN_NEIGHBOUR)
    assert ownership.find_below(b"m").shard == 1
    assert ownership.find_below(b"c") is None
    assert ownership.find_below(b"x") is None


# ---- Splits and merges


def test_the_new_shard_of_a_split_has_the_epoch_and_grace_period_of_the_old_one() -> None:
    ownership = after(GAIN, SPLIT)
    ownership.grace_until_ms = 5000
    ownership.serve_empty(1, 1)
    assert ownership.changed == {1, 3}
    ownership.finish_session_copy(3)
    assert ownership.descriptors[3] == replace(serving(1), shard=3, start=b"g", grace_until_ms=5000)


def test_a_merge_waits_for_its_right_half_and_takes_its_later_epoch_and_grace_period() -> None:
    ownership = after(CREATE, GAIN_NEIGHBOUR, MERGE)
    assert served_ranges(ownership) == {1: (b"c", b"m")}
    ownership.grace_until_ms = 5000
    ownership.serve_empty(2, 2)
    merged, absorbed = ownership.descriptors[1], ownership.descriptors[2]
    assert (merged.end, merged.epoch, merged.grace_until_ms) == (b"x", 2, 5000)
    assert (absorbed.start, absorbed.end, absorbed.base_versions) == (b"", b"", ())


def test_a_merge_keeps_the_base_versions_of_both_halves() -> None:
    ownership = after(CREATE, CREATE_NEIGHBOUR)
    ownership.descriptors[2].base_versions = uniform_base_versions(25)
    learn_change(ownership, merge=MERGE)
    assert ownership.descriptors[1].base_versions == ((b"", 1), (b"m", 25))


def test_a_merge_waits_for_an_earlier_split_of_its_right_half_and_for_that_session_copy() -> None:
    ownership = after(CREATE, GAIN_NEIGHBOUR, Split(2, b"p", 3, holder=1), MERGE)
    ownership.serve_empty(2, 2)
    assert served_ranges(ownership) == {1: (b"c", b"m"), 2: (b"m", b"p"), 3: (b"p", b"x")}
    ownership.finish_session_copy(3)
    assert served_ranges(ownership) == {1: (b"c", b"p"), 3: (b"p", b"x")}


def test_neither_half_of_a_split_migrates_before_the_sessions_are_copied() -> None:
    ownership = after(CREATE, SPLIT, move(ONE, TWO, end=b"g"), move(ONE, TWO, 3, b"g"))
    assert served_ranges(ownership).keys() == {1, 3}
    ownership.finish_session_copy(3)
    assert {each.shard for each in ownership.in_state(State.LENDING)} == {1, 3}


def test_a_session_copy_continues_only_at_its_cursor_and_until_it_is_finished() -> None:
    ownership = after(CREATE, SPLIT)
    assert ownership.continue_session_copy(3, b"") == [CopySessions(3)]
    assert ownership.continue_session_copy(3, b"later") == []
    assert ownership.continue_session_copy(9, b"") == []
    ownership.finish_session_copy(3)
    assert ownership.changed == {3}
    assert ownership.continue_session_copy(3, b"") == []


@pytest.mark.parametrize("fields", [{"end": b"n"}, {"served_epoch": 0}, {"peer": TWO}])
def test_the_invariant_check_notices_a_broken_descriptor(fields) -> None:
    ownership = after(CREATE, CREATE_NEIGHBOUR)
    ownership.check()
    ownership.descriptors[1] = replace(ownership.descriptors[1], **fields)
    with pytest.raises(AssertionError):
        ownership.check()
