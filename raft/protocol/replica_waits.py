"""The owner of a replica's latency measurements: it times how long entries and reads wait, and for what.

The driver (`raft/node.py`) feeds it, and nothing else times the log. It decides nothing. Its readers are the
handover of a slow leader (`pace.py`), admission control (`shardkv/server/writes/`), and the status
(`raft/monitoring/status.py::pace_status`). Each measurement is a `Wait` (`waits.py`).

The module is pure. All times are seconds on one monotonic clock.
"""

from shardkv.raft.protocol.messages import Index
from shardkv.raft.protocol.state import Leader, RaftState
from shardkv.raft.protocol.waits import StandingWait, Wait


class ReplicaWaits:
    """The waits of one replica."""

    def __init__(self, raft: RaftState) -> None:
        self._raft = raft
        self._role = raft.role  # The role at the last call of `measure`.
        self.applied: Index = 0  # The applied index at that call.
        self.sync = Wait(StandingWait())  # The driver times each append to the WAL with this.
        # The driver's timer fires late by this much if the event loop is busy, or the process does not run.
        self.timers = Wait()
        # This times the committed entries that wait while applying is *blocked*: the state machine has not yet
        # finished the entries that it was given, usually because it waits for reads from its disk.
        self.apply = Wait()
        # The remaining waits are those of a leader, and begin afresh with each role.
        self.commit = Wait()  # This lasts from when an entry is appended until it is committed.
        self.writes = Wait()  # This lasts from when an entry is appended until it is applied.
        self.reads = Wait()  # This lasts for one *read round*: the heartbeats that confirm a ReadIndex.

    def measure(self, applied: Index, now: float) -> None:  # Hot path: runs per `Ready`.
        """Call this after entries were appended or applied, a read round began or ended, or the role changed.

        `Wait.follow(reached, goal, now)` times how long a counter that is at `reached` takes to get to `goal`.
        """
        raft = self._raft
        self.applied = applied
        # Entries count only while applying is blocked, because a follower also lets them accumulate on purpose.
        if raft.health.apply_is_blocked:
            self.apply.follow(applied, min(raft.commit_index, raft.log.durable_index), now)
        elif self.apply.goal:
            self.apply.follow(applied, applied, now)
        role = raft.role
        if role is not self._role:
            self._role = role
            self.commit = Wait()
            self.writes = Wait()
            self.reads = Wait()
        if isinstance(role, Leader):
            last_index = raft.log.last_index
            self.commit.follow(raft.commit_index, last_index, now)
            self.writes.follow(applied, last_index, now)
            rounds = role.reads
            if rounds.in_flight:
                # Only one round is in flight at a time, so all earlier ones are confirmed.
                self.reads.follow(rounds.round_seq - 1, rounds.round_seq, now)
            elif self.reads.goal:
                self.reads.follow(rounds.round_seq, rounds.round_seq, now)
