"""A leader deletes committed participants as fast as short-lived clerks leave them, but none that is needed."""

import asyncio

import pytest

from shardkv.raft.errors import Busy
from shardkv.server import participant_collector, transaction_recovery
from shardkv.server.writes.large_writes import LARGE_FRAME_BYTES
from shardkv.shardctrler.client import ControllerUnavailable
from shardkv.shardctrler.shard_map import Config, Shard
from shardkv.state import commands
from shardkv.state.txn.participant import PREPARED
from shardkv.wire.calls import ok_reply
from shardkv.wire.kv import frames
from shardkv.wire.kv.transactions import only_queries_status
from tests.server.resolving_leader import Leader, prepared_in_two_shards
from tests.sim.loop import run
from tests.state.moving_group import CLOSE_RIGHT, MIGRATE_RIGHT, SPLIT, Group
from tests.state.one_machine import ONE, TWO

BOTH_SHARDS_HERE = Config.of(
    2, [Shard(1, b"", b"m", 1, holder=1), Shard(2, b"m", b"", 1, holder=1)], [ONE, TWO]
)


@pytest.fixture(autouse=True)
def options(monkeypatch):
    monkeypatch.setattr(participant_collector, "OPTIONS", participant_collector.CollectorOptions(2.0))
    return vars(participant_collector.OPTIONS)


class SlowLeader(Leader):
    """A commit takes 0.2 s. Group 2 is dead until `start_peer`."""

    def __init__(self):
        super().__init__()
        self.peer = self.config = None
        self.proposals, self.calls = 0, []

    def start_peer(self):
        self.peer = Group()
        self.peer.log(SPLIT)

    def leave(self, clerk, *keys):
        """Leave the committed first participant of a transaction."""
        self.prepare(clerk, *keys)
        self.commit(clerk, keys[0], 1)

    @property
    def stored_count(self):
        return sum(len(list(each.states())) for each in self.group.machine.participants.by_shard.values())

    async def propose(self, command):
        self.proposals += 1
        await asyncio.sleep(0.2)
        return self.group.log(command)

    async def query(self, *_):
        return self.config or await super().query()

    async def call(self, address, method, frame, *_):
        self.calls.append(frame)
        if self.peer is None:
            return await super().call()
        await asyncio.sleep(0.2)
        return ok_reply(self.peer.log(commands.frame(frame, 0)))


@pytest.mark.costly
@pytest.mark.parametrize("per_second", [30, 300])
def test_participants_level_off_under_a_steady_stream_of_clerks(options, per_second):
    options.update(pages_per_worker=1)  # Shorter rounds reach the steady state sooner.
    leader = SlowLeader()
    leader.start_peer()

    async def scenario():
        for second in range(12):
            for clerk in range(second * per_second, (second + 1) * per_second):
                leader.leave(clerk, b"a", b"x")
            leader.transactions.on_state_change()
            await asyncio.sleep(1)
            assert leader.stored_count <= 6 * per_second
        assert await leader.work(7) == set()

    run(scenario())
    assert leader.proposals < 80


@pytest.mark.parametrize(("seconds", "left"), [(2.9, {b"a"}), (4.9, set())])
def test_a_clerk_has_time_to_acknowledge_its_participant(seconds, left):
    leader = Leader()
    SlowLeader.leave(leader, 1, b"a", b"b")
    assert run(leader.work(seconds)) == left


@pytest.mark.parametrize("has_controllers", [True, False])
def test_a_dead_group_keeps_only_its_own_transactions_and_delays_a_round_once(options, has_controllers):
    options.update(page_participants=2, max_workers=1)
    leader = SlowLeader()
    for clerk in range(0, 20, 2):
        leader.leave(clerk, b"a", b"x")
        leader.leave(clerk + 1, b"b", b"c")

    async def fail(*_):
        raise ControllerUnavailable("dead")

    if not has_controllers:
        leader.query_groups = fail
    assert run(leader.work(8)) == {b"a"}
    assert (leader.stored_count, len(leader.calls)) == (10, 5 if has_controllers else 2)
    leader.start_peer()
    assert run(leader.work(8)) == set()


@pytest.mark.parametrize(("count", "rounds"), [(1, 5), (8, 2)])
def test_rounds_are_rarer_while_many_participants_wait_for_a_dead_group(options, count, rounds):
    options.update(participants_per_pause=2)
    leader = SlowLeader()
    for clerk in range(count):
        leader.leave(clerk, b"a", b"x")
    run(leader.work(11.5))
    assert leader.proposals == rounds


@pytest.mark.parametrize(("committed", "left"), [([b"a"], {b"a", b"z"}), ([b"a", b"z"], set())])
def test_every_shard_of_a_participant_must_have_the_decision(monkeypatch, committed, left):
    monkeypatch.setitem(vars(transaction_recovery.OPTIONS), "max_tasks", 0)
    leader = SlowLeader()
    leader.config = BOTH_SHARDS_HERE
    leader.group.log(SPLIT)
    prepared_in_two_shards(leader)
    for key in committed:
        leader.commit(1, key, 1)
    assert run(leader.work(10)) == left


def test_a_query_follows_a_shard_that_has_left_and_a_closed_shard_is_not_collected():
    leader = SlowLeader()
    leader.config = BOTH_SHARDS_HERE
    leader.start_peer()
    leader.leave(1, b"a", b"x")
    leader.leave(2, b"y", b"b")
    for command in SPLIT, MIGRATE_RIGHT, CLOSE_RIGHT:
        leader.group.log(command)
    assert run(leader.work(10)) == {b"y"}
    assert len(leader.calls) == 1


@pytest.mark.parametrize(("key_bytes", "clerks", "calls"), [(2, 8, 1), (2, 9, 2), (1024, 3, 3)])
def test_queries_fill_frames_that_another_group_accepts(key_bytes, clerks, calls):
    leader = SlowLeader()
    leader.start_peer()
    for clerk in range(clerks):
        leader.leave(clerk, b"a", *[(b"x%c" % n).ljust(key_bytes) for n in range(32)])
    assert run(leader.work(10)) == set()
    assert len(leader.calls) == calls
    for frame in leader.calls:
        frames.check_frame(frame, frames.WRITE, frames.Limits())
        assert only_queries_status(frame) and len(frame) < LARGE_FRAME_BYTES


def test_a_rejected_proposal_is_repeated_in_the_next_round():
    leader = SlowLeader()
    leader.leave(1, b"a", b"b")

    async def reject_once(command):
        del leader.propose
        raise Busy("overloaded")

    leader.propose = reject_once
    assert run(leader.work(6)) == set()


def test_a_deposed_leader_stops_collecting():
    leader = SlowLeader()
    leader.leave(1, b"a", b"b")

    async def scenario():
        asyncio.get_running_loop().call_later(1, setattr, leader, "is_leader", False)
        return await leader.work(10)

    assert run(scenario()) == {b"a"}


@pytest.mark.parametrize(("committed_count", "is_unlocked"), [(19, True), (200, False)])
def test_only_very_many_committed_participants_slow_the_recovery(monkeypatch, committed_count, is_unlocked):
    monkeypatch.setitem(vars(transaction_recovery.OPTIONS), "participants_per_interval", 2)
    leader = Leader()
    for clerk in range(committed_count):
        SlowLeader.leave(leader, clerk, b"a", b"b")
    leader.prepare(999, b"c", b"d")
    assert (b"c" not in run(leader.work(0.9))) == is_unlocked


@pytest.mark.parametrize(("count", "workers"), [(16, 1), (17, 2), (60, 3)])
def test_the_pages_in_progress_grow_with_the_backlog_up_to_a_limit(options, count, workers):
    options.update(page_participants=2, max_workers=3)
    leader = SlowLeader()
    for clerk in range(count):
        leader.leave(clerk, b"a", b"b")
    run(leader.work(3.1))
    assert leader.proposals == workers


@pytest.mark.parametrize(
    ("failing", "reason"), [("query", "the shard map is unavailable"), ("query_groups", "group 2 does not")]
)
def test_dead_controllers_are_the_reason_only_if_no_group_was_tried(failing, reason):
    async def fail(*_):
        raise ControllerUnavailable("dead")

    leader = Leader()
    setattr(leader, failing, fail)
    leader.prepare(1, b"a", b"x")
    assert run(leader.work(2)) == {b"a"}
    assert leader.transactions.findings((1, b"%016d" % 1, 1, PREPARED)).reason.startswith(reason)
