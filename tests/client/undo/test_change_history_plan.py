"""The invariants in the docstring of `change_history/plan.py`, against a model of two-phase commit."""

import asyncio
from dataclasses import dataclass, field
from random import Random
from types import SimpleNamespace
from unittest import mock

import pytest

from shardkv.client.change_history import plan as history_plan
from shardkv.client.change_history.plan import SNAPSHOT_SECONDS, HistoryPlanner
from shardkv.client.change_history.survey import Trail
from shardkv.client.errors import OutOfSpace
from shardkv.client.snapshots.calls import Retriable
from shardkv.shardctrler.shard_map import Config
from shardkv.wire.kv.history import HistoryRequest
from shardkv.wire.kv.key_ranges import KeyRanges
from shardkv.wire.kv.log_summary import Arrival, LogSummary
from tests.sim.environment.virtual_time import in_virtual_time

ALL_KEYS = (b"", b"")
REQUEST = HistoryRequest(ALL_KEYS, since_ms=0, config_num=9, joins=[(1, 8)])


def summary(served=b"a", arrivals=(), after=0, through=50, size=0, has_prepared=False):
    keys = KeyRanges.of([(served, served + b"\0")] if served else [])
    return LogSummary(keys, arrivals, after, through, 0, (size, 0), has_prepared)


def trail_of(*summaries, **fields):
    """A trail of the groups 1, 2 and so on."""
    by_gid = dict(enumerate(summaries, start=1))
    return Trail(by_gid, **{"held_after": dict.fromkeys(by_gid, 0)} | fields)


class Planning:
    """Runs the planner. `follow_trail` yields its surveys, and `cut` the indexes of its snapshot."""

    def __init__(self, follow_trail, cut=dict):
        self._cut = cut
        self.snapshot_deadlines = []
        self._survey = mock.create_autospec(history_plan.Survey, instance=True)
        self._survey.follow_trail.side_effect = follow_trail
        self._survey.responsive_groups.return_value = [1, 7]

    def _coordinator(self, calls, deadline):
        self.snapshot_deadlines.append(deadline)
        return self

    async def take(self, keys):
        parts = [SimpleNamespace(gid=gid, log_index=index) for gid, index in self._cut().items()]
        return SimpleNamespace(id=b"", parts=parts)

    async def requests(self, timeout=10.0):
        async def close_snapshot(*_): ...

        calls = SimpleNamespace(
            now=lambda: 0.0,
            retries=lambda deadline: SimpleNamespace(pause=mock.AsyncMock(side_effect=[True, False])),
            start_clean_up=lambda work: asyncio.create_task(work()),
        )
        planner = HistoryPlanner(calls, Config(groups={1: None}), REQUEST, timeout)
        with mock.patch.multiple(
            history_plan,
            Survey=lambda *_: self._survey,
            SnapshotCoordinator=self._coordinator,
            close_snapshot=close_snapshot,
            ReadFence=lambda *_: mock.Mock(open=mock.AsyncMock(return_value=False)),
        ):
            return (await planner.plan(allows_gaps=True)).requests


# ---- The cut


@dataclass(eq=False)
class Transaction:
    """It is acknowledged once all of its groups have prepared it. Only then does any of them log it."""

    groups: list[int]
    prepared_in: set[int] = field(default_factory=set)
    logged_at: dict[int, int] = field(default_factory=dict)

    @property
    def is_acknowledged(self):
        return len(self.prepared_in) == len(self.groups)

    def is_unresolved_in(self, gid):
        return gid in self.prepared_in and gid not in self.logged_at


class Groups:
    """Three groups, whose transactions go on between any two replies."""

    def __init__(self, rng):
        self._rng = rng
        self._sizes = {1: 0, 2: 0, 3: 0}
        self.transactions = []
        self.has_snapshot_failed = False

    def go_on(self):
        rng = self._rng
        for _ in range(rng.choice([0, 0, 0, 2, 5])):
            running = self._running()
            if not running or rng.random() < 0.1:
                running = [Transaction(rng.sample(list(self._sizes), 2))]
                self.transactions += running
            self._step(rng.choice(running))

    def _running(self):
        return [each for each in self.transactions if len(each.logged_at) < len(each.groups)]

    def _step(self, transaction):
        if transaction.is_acknowledged:
            gid = transaction.groups[len(transaction.logged_at)]
            self._sizes[gid] += 1
            transaction.logged_at[gid] = self._sizes[gid]
        else:
            transaction.prepared_in.add(transaction.groups[len(transaction.prepared_in)])

    def survey(self):
        summaries = {}
        for gid in self._rng.sample(list(self._sizes), 3):
            self.go_on()
            size = self._sizes[gid]
            has_prepared = any(each.is_unresolved_in(gid) for each in self.transactions)
            summaries[gid] = summary(through=size, size=size, has_prepared=has_prepared)
        return trail_of(*(summaries[gid] for gid in self._sizes))

    def snapshot(self):
        if self._rng.random() < 0.3:
            self.has_snapshot_failed = True
            raise OutOfSpace("full")
        while running := self._running():
            self._step(running[0])
        return dict(self._sizes)


@in_virtual_time
async def test_a_plan_has_each_acknowledged_transaction_and_divides_none():
    planning = Planning(lambda: groups.survey(), lambda: groups.snapshot())
    for seed in range(500):
        groups = Groups(Random(seed))
        groups.go_on()
        acknowledged = [each for each in groups.transactions if each.is_acknowledged]
        try:
            requests = await planning.requests()
        except Retriable:
            assert groups.has_snapshot_failed, seed
            continue
        for each in groups.transactions:
            listed = [gid for gid, index in each.logged_at.items() if index <= requests[gid].through]
            if each in acknowledged or listed:
                assert listed == each.groups, seed


@pytest.mark.parametrize(
    ("first", "second", "takes_snapshot"),
    [
        ([summary(), summary(b"b")], [summary(), summary(b"b")], False),
        ([summary(), summary(b"b")], [summary(), summary(b"b", size=1)], True),
        ([summary(), summary(b"b")], [summary(), summary(b"b", has_prepared=True)], True),
        ([summary(), summary(b"b")], [summary(b"b"), summary()], True),
        ([summary(), summary(b"")], [summary(size=1), summary(b"", size=1)], False),
    ],
    ids=["quiet", "a log grows", "a prepare", "keys move", "one group serves all keys"],
)
@in_virtual_time
async def test_writes_are_paused_only_if_the_surveys_prove_no_cut(first, second, takes_snapshot):
    planning = Planning([trail_of(*first), trail_of(*second), trail_of(*second)], lambda: {1: 40, 2: 40})
    await planning.requests()
    assert bool(planning.snapshot_deadlines) == takes_snapshot


@pytest.mark.parametrize(("timeout", "seconds"), [(2.0, 1.0), (600.0, SNAPSHOT_SECONDS)])
@in_virtual_time
async def test_a_snapshot_gets_a_bounded_share_of_the_timeout(timeout, seconds):
    planning = Planning([trail_of(summary(has_prepared=True)), trail_of(summary())])
    await planning.requests(timeout)
    assert planning.snapshot_deadlines == [seconds]


@in_virtual_time
async def test_a_migration_restarts_the_planning_only_once_it_is_complete():
    def planning(entry):
        arrival = Arrival(ALL_KEYS, source=2, joined=1, epoch=5, entry=entry, wall_ms=0)
        return Planning([trail_of(summary(has_prepared=True)), trail_of(summary(arrivals=[arrival]))])

    assert await planning(entry=0).requests()
    with pytest.raises(Retriable):
        await planning(entry=45).requests()


# ---- The logs to read


@pytest.mark.parametrize(
    ("period_after", "held_after", "is_broken", "starts"),
    [(10, 20, False, {1: 20}), (20, 10, False, {1: 20}), (10, 20, True, {1: 10, 7: 0})],
)
@in_virtual_time
async def test_only_a_broken_trail_makes_it_read_where_the_keys_are_not_known_to_have_been(
    period_after, held_after, is_broken, starts
):
    trail = trail_of(summary(after=period_after), held_after={1: held_after}, is_broken=is_broken)
    requests = await Planning([trail]).requests()
    assert {gid: request.after for gid, request in requests.items()} == starts
