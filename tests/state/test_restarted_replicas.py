"""A log entry has the same effect at a replica that has restarted as at one that has kept running."""

import pytest

from shardkv.shardctrler.shard_map import Change, Merge, Move, Retention, Split
from shardkv.state import commands, layout
from shardkv.wire.kv.features import Feature
from shardkv.wire.kv.frames import PREPARE_FULL, SETTLE, Status
from shardkv.wire.kv.transactions import Body, ResolveAction, pack_resolve
from tests.state.driven_machine import DrivenMachine, put
from tests.state.expiring_group import prepared
from tests.state.one_machine import ONE, learn

ORDERED = Feature.ORDERED_MERGES.level
LEFT, RIGHT = 1, 2
MERGE = Merge(LEFT, RIGHT, holder=1)
RETAIN_ALL = Retention((b"",), minutes=60, max_bytes=1_000_000)
PREFIXES = {LEFT: b"a", RIGHT: b"x"}
# The session and the number of each transaction, in the order of their arrival. Neither of them ascends.
ARRIVALS = [(b"t" * 16, 2), (b"t" * 16, 1), (b"s" * 16, 3)]


def key_of(shard, number):
    return PREFIXES[shard] + b"%d" % number


def half_committed(level, committed_at):
    """A group that has split its shard, and has committed the transactions in only one half."""
    group = DrivenMachine([Move(LEFT, b"", b"", None, ONE)], level)
    for session, number in ARRIVALS:
        body = Body(writes=(put(key_of(LEFT, number)), put(key_of(RIGHT, number))))
        request = PREPARE_FULL, body.primary_key, prepared(number, body)
        assert group.write(request, session=session, seqs=[number]) == [Status.OK]
    group.learn(split=Split(LEFT, b"m", RIGHT, holder=1))
    for session, number in ARRIVALS:
        request = SETTLE, key_of(committed_at, number), pack_resolve(ResolveAction.COMMIT, group.now_ms)
        assert group.write(request, shard=committed_at, session=session, seqs=[number]) == [Status.OK]
    return group


def merged_while_half_committed(level, committed_at, restarts, raised_to=0):
    group = half_committed(level, committed_at)
    if restarts:
        group.restart()
    if raised_to:
        group.log(commands.raise_level(raised_to))
    group.learn(merge=MERGE)
    assert len(group.keys()) == 2 * len(ARRIVALS)
    return group


def numbers_by_version(group, shard):
    numbers = [number for _, number in ARRIVALS]
    return sorted(numbers, key=lambda number: group.machine.version_of(key_of(shard, number)))


@pytest.mark.parametrize("level", [ORDERED - 1, ORDERED])
@pytest.mark.parametrize(("committed_at", "prepared_at"), [(LEFT, RIGHT), (RIGHT, LEFT)])
def test_a_merge_commits_transactions_by_session_and_number(level, committed_at, prepared_at):
    """This also holds for transactions that were prepared before the level rose."""
    running, restarted = (
        merged_while_half_committed(level, committed_at, restarts, raised_to=ORDERED)
        for restarts in (False, True)
    )
    assert numbers_by_version(running, prepared_at) == [3, 1, 2]
    assert running.engine.dump() == restarted.engine.dump()


@pytest.mark.parametrize(("restarts", "numbers"), [(False, [2, 1, 3]), (True, [3, 1, 2])])
def test_a_merge_below_that_level_keeps_the_effect_that_it_has_in_older_releases(restarts, numbers):
    group = merged_while_half_committed(ORDERED - 1, LEFT, restarts)
    assert numbers_by_version(group, RIGHT) == numbers


@pytest.mark.parametrize(
    ("level", "restarts", "rows"),
    [(ORDERED, False, 0), (ORDERED, True, 0), (ORDERED - 1, False, 1), (ORDERED - 1, True, 0)],
)
def test_a_new_change_log_has_no_writes_of_the_entry_that_ended_the_previous_one(level, restarts, rows):
    """Below that level, a replica that has kept running stores them, as it does in older releases."""
    group = half_committed(level, LEFT)
    group.learn(retention=RETAIN_ALL)
    num = group.machine.ownership.config_num
    group.log(learn(Change(num + 1, merge=MERGE), Change(num + 2, retention=Retention())))
    if restarts:
        group.restart()
    group.learn(retention=RETAIN_ALL)
    assert len(list(group.engine.scan(layout.change_key(0), layout.change_key(group.index + 1)))) == rows
