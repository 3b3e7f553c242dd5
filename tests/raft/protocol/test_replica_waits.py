"""The waits that a replica measures, on a bare core."""

from shardkv.raft.protocol.replica_waits import ReplicaWaits
from tests.raft.protocol.bare import Core


def test_an_entry_is_timed_until_it_is_committed_and_until_it_is_applied() -> None:
    core = Core()
    core.win()
    waits = ReplicaWaits(core)
    index, _ = core.propose(b"command")
    waits.measure(0, 10.0)
    assert waits.commit.age(11.0) == waits.writes.age(11.0) == 1.0
    core.commit_index = index
    waits.measure(0, 11.5)
    waits.measure(index, 12.0)
    assert (waits.commit.high(12.0), waits.writes.high(12.0), waits.applied) == (1.5, 2.0, index)
    assert waits.commit.age(12.0) == waits.writes.age(12.0) == 0


def test_the_waits_of_a_leader_end_with_its_leadership() -> None:
    core = Core()
    core.win()
    waits = ReplicaWaits(core)
    core.propose(b"command")
    waits.measure(0, 10.0)
    core.become_follower(core.term)
    waits.measure(0, 11.0)
    assert waits.commit.high(11.0) == waits.writes.high(11.0) == 0
