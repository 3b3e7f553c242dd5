"""Random walks over bare Raft cores, in which any interleaving that the protocol permits is a few steps away.

There is no event loop and no codec here. A bag holds the messages in flight, and each step picks one event: any
message arrives, is lost or is duplicated; a write becomes durable; a clock ticks; or a replica crashes and
restarts from its disk. A message may be three leaders old, and a disk a hundred events late. That is far more
disorder than the timed simulations produce, at a hundredth of their cost, so this is the place to find bugs
that need one particular order. `tests/sim/raft/cores.py` executes and checks each step.
"""

from bisect import bisect
from dataclasses import replace
from itertools import accumulate
from random import Random
from typing import Any

from shardkv.raft.errors import RaftError
from shardkv.raft.protocol.membership import Membership
from shardkv.raft.protocol.messages import NodeId, SnapshotMeta, TimeoutNow
from shardkv.raft.protocol.ready import Options
from tests.sim.raft.cores import TICK, Cores, Replica
from tests.sim.seeds import (
    run_positional_command,
)

STEPS = 4000
NODES = range(1, 6)
# The range of the replicas' clock speeds. Leases must tolerate it (`--read-lease` allows 20%).
DRIFT = (0.9, 1.1)
PASSES_PER_HEARTBEAT = 2  # About this many calls of `_pass_time` make one tick.


class Walk(Cores):
    """One random walk. `seed` determines all of its steps."""

    def __init__(self, seed: int) -> None:
        rng = Random(seed)
        ticks = rng.choice([3, 6])
        options = Options(
            election_ticks=ticks,
            heartbeat_ticks=1,
            max_append_bytes=rng.choice([1, 1, 40]),
            window_messages=rng.choice([1, 2, 8]),
            lease_seconds=rng.choice([0.0, ticks * TICK * 0.7]),
        )
        count = rng.choice([1, 2, 3, 3, 3, 3, 4, 5])
        super().__init__(rng, Membership(frozenset(range(1, count + 1))), options)
        self.cut: set[NodeId] = set()
        self.now = 0.0
        self.count = 0
        for node in NODES:
            self._boot(node, Replica(None, rng.uniform(*DRIFT)))  # type: ignore[arg-type]
        # Swarm testing: an event that is rare in one walk is common in another.
        kinds = {
            self._deliver: 60.0,
            self._write: 25.0,
            self._pass_time: rng.choice([3.0, 8.0, 20.0]),
            self._propose: 5.0,
            self._read: rng.choice([4.0, 15.0]),
            self._crash: rng.choice([0.0, 0.3, 2.0]),
            self._pause: rng.choice([0.0, 0.0, 0.5]),
            self._partition: rng.choice([0.0, 0.5, 2.0]),
            self._transfer: rng.choice([0.0, 0.0, 1.0]),
            self._change_members: rng.choice([0.0, 0.0, 1.0]),
            self._compact: rng.choice([0.0, 1.0]),
            self._offer_snapshot: rng.choice([0.0, 0.0, 0.5]),
        }
        self._kinds = {kind: weight for kind, weight in kinds.items() if weight}
        self._loss = rng.choice([0.0, 0.05, 0.3])
        self._repeat = rng.choice([0.0, 0.1])
        # The probability that a random message is delivered next, and not the oldest.
        self._disorder = rng.choice([0.05, 0.5, 1.0])
        drawn = rng.random()
        if drawn < 0.25:
            self._focus_on_leases(ticks)
        elif drawn < 0.5:
            self._focus_on_stranded_entries()
        elif drawn < 0.75:
            self._focus_on_membership(ticks)
        if seed % 10 >= 8:
            self._kinds[self._report_arriving] = 6.0
        self.may_crash = self._crash in self._kinds

    def _focus_on_leases(self, ticks: int) -> None:
        """Focus on leases, with partitioned leaders and transfers but few other faults, so that successors are
        elected quickly.
        """
        self._loss = self._repeat = self._disorder = 0.0
        self._set_options(lease_seconds=ticks * TICK * 0.7, max_append_bytes=1 << 20)
        for node, replica in self.replicas.items():  # The clocks differ as much as is allowed.
            replica.rate = DRIFT[node % 2]
        self._kinds = {
            self._deliver: 60.0,
            self._write: 40.0,
            self._pass_time: 3.0,
            self._propose: 3.0,
            self._read: 10.0,
            self._disconnect: 0.7,
            self._transfer: 0.3,
        }

    def _focus_on_stranded_entries(self) -> None:
        """Focus on Figure 8: leaders fail while few replicas have their last entries, with one entry per
        message.
        """
        self._loss = self._repeat = 0.0
        self._disorder = 0.05
        self._set_options(lease_seconds=0.0, max_append_bytes=1, window_messages=1)
        self._kinds = {
            self._deliver: 40.0,
            self._write: 30.0,
            self._pass_time: 6.0,
            self._propose: 8.0,
            self._crash: 1.0,
            self._partition: 1.0,
        }

    def _focus_on_membership(self, ticks: int) -> None:
        """Focus on membership changes during reads, leases and snapshots, when decisions need a joint
        quorum.
        """
        self._loss = self._repeat = 0.0
        self._disorder = self.rng.choice([0.0, 0.1])
        lease = self.rng.choice([0.0, ticks * TICK * 0.7])
        self._set_options(lease_seconds=lease, max_append_bytes=1 << 20)
        self._kinds = {
            self._deliver: 60.0,
            self._write: 40.0,
            self._pass_time: 4.0,
            self._propose: 3.0,
            self._read: 10.0,
            self._change_members: 1.5,
            self._partition: 1.0,
            self._crash: self.rng.choice([0.0, 0.3]),
            self._transfer: 0.2,
            self._compact: 0.5,
            self._offer_snapshot: 0.5,
        }

    def _set_options(self, **changes: Any) -> None:
        self.options = replace(self.options, **changes)
        for replica in self.replicas.values():
            replica.core.options = self.options

    def run(self, steps: int = STEPS) -> None:
        kinds, bounds = list(self._kinds), list(accumulate(self._kinds.values()))
        for _ in range(steps):  # This draws like `rng.choices`, without summing the weights each time.
            kinds[bisect(bounds, self.rng.random() * bounds[-1], 0, len(kinds) - 1)]()
        self._converge()

    # ---- Events

    def _any(self) -> Replica:
        return self.replicas[self.rng.choice(NODES)]

    def _leader_or_any(self) -> Replica:
        leaders = [r for r in self.replicas.values() if r.core.is_leader]
        return self.rng.choice(leaders) if leaders and self.rng.random() < 0.7 else self._any()

    def _deliver(self) -> None:
        if not self.bag:
            self._pass_time()
            return
        at = self.rng.randrange(len(self.bag)) if self.rng.random() < self._disorder else 0
        envelope = self.bag[at]
        if self.replicas[envelope.to].paused:
            return
        if self.rng.random() >= self._repeat:
            del self.bag[at]
        if self.rng.random() < self._loss or envelope.to in self.cut or envelope.sender in self.cut:
            self._lose(envelope)
            return
        self._receive(envelope)

    def _report_arriving(self) -> None:
        """A replica sees more bytes of a message from its last leader, however long ago they were sent."""
        replica = self._any()
        if replica.core.term_leader and not replica.paused:
            replica.core.report_arriving(replica.core.term_leader, replica.core.term)
            self._process_ready(replica)

    def _write(self) -> None:
        replica = self._any()
        if replica.writes and not replica.paused:
            self._finish_write(replica)
            self._process_ready(replica)

    def _pass_time(self) -> None:
        """Pass a part of a tick for all replicas. Paused ones miss ticks."""
        self.now += TICK * self.rng.uniform(0, 1.5)
        for replica in self.replicas.values():
            replica.clock = self.now * replica.rate
            if replica.clock >= replica.next_tick and not replica.paused:
                replica.next_tick = replica.clock + TICK
                replica.core.tick(replica.clock)
                self._process_ready(replica)

    def _propose(self) -> None:
        replica = self._leader_or_any()
        if replica.core.is_leader and not replica.paused:
            self.count += 1
            try:
                replica.core.propose(b"%020d" % self.count)
            except RaftError:
                return
            self._process_ready(replica)

    def _read(self) -> None:
        replica = self._leader_or_any()
        if not replica.paused:
            self.count += 1
            self.reads[replica.core.id, self.count] = self.max_commit_index
            try:
                replica.core.read(self.count, replica.clock)
            except RaftError:
                del self.reads[replica.core.id, self.count]
                return
            self._process_ready(replica)

    def _crash(self) -> None:
        """Crash a replica. A prefix of its writes in flight may be durable, but no message depends on them
        yet.
        """
        replica = self._leader_or_any()
        for write in list(replica.writes)[: self.rng.randrange(len(replica.writes) + 1)]:
            self._reaches_disk(replica, write)
        self._boot(replica.core.id, replica)
        if self.rng.random() < 0.5:  # Its connections break, so its messages in flight are lost.
            self.bag = [envelope for envelope in self.bag if envelope.sender != replica.core.id]
        for other in self.replicas.values():  # The others detect the failure, or wrongly suspect one.
            if self.rng.random() < 0.5:
                other.core.report_unreachable(replica.core.id)

    def _pause(self) -> None:
        replica = self._leader_or_any()
        replica.paused = not replica.paused

    def _partition(self) -> None:
        """Partition a leader or another replica. The network heals some time later."""
        if not self.cut:
            self.cut = {self._leader_or_any().core.id}
        elif self.rng.random() < 0.2:
            self.cut = set()

    def _disconnect(self) -> None:
        """Partition a replica and report it as unreachable, so that only the lease promise delays the next
        election.
        """
        before = self.cut
        self._partition()
        for node in self.cut - before:
            for other in self.replicas.values():
                if other.core.id != node:
                    other.core.report_unreachable(node)

    def _transfer(self) -> None:
        """Transfer leadership. In half the cases, partition the old leader as soon as the transferee has its
        message.

        The old leader then never learns of its successor.
        """
        replica = self._leader_or_any()
        if not replica.core.is_leader:
            return
        replica.core.transfer_leadership(self.rng.choice(sorted(replica.core.membership.voters)))
        self._process_ready(replica)
        if self.rng.random() < 0.5:
            for envelope in [envelope for envelope in self.bag if isinstance(envelope.message, TimeoutNow)]:
                self._receive(envelope)
                self.cut = {replica.core.id}

    def _change_members(self) -> None:
        """Ask the leader for a random set of voters. New ones become learners first."""
        replica = self._leader_or_any()
        if not replica.core.is_leader:
            return
        now = replica.core.membership
        wanted = frozenset(self.rng.sample(range(1, 6), self.rng.choice([1, 2, 3, 3, 4])))
        known = now.voters | now.learners
        target = Membership(wanted) if wanted <= known else Membership(now.voters, learners=wanted - now.voters)
        try:
            replica.core.change_membership(target)
        except RaftError, ValueError:
            return
        self._process_ready(replica)

    def _compact(self) -> None:
        """Make the state machine durable, and drop the log below."""
        replica = self._any()
        if replica.applied > replica.base[0]:
            while replica.writes:
                self._finish_write(replica)
            term = replica.core.log.term_at(replica.applied)
            assert term is not None
            replica.state, replica.state_membership = (
                SnapshotMeta(replica.applied, term),
                replica.machine_membership,
            )
            if self._maybe_crash(replica):
                return
            del replica.entries[: replica.applied - replica.base[0]]
            replica.base = replica.applied, term
            replica.core.compact(replica.applied)
            self._process_ready(replica)

    def _offer_snapshot(self) -> None:
        """A leader may send its state at any time, also to a follower whose log goes beyond it."""
        replica = self._leader_or_any()
        if replica.core.is_leader and not replica.paused:
            for peer in replica.core.membership.members():
                if peer != replica.core.id and self.rng.random() < 0.5:
                    self._send_snapshot(replica, peer)

    # ---- Convergence

    def _converge(self) -> None:
        """End all faults. Within a bounded time all replicas must agree, and a new command must commit."""
        self.cut.clear()
        self._loss = self._repeat = self._disorder = 0.0
        for replica in self.replicas.values():
            replica.paused = False
        for _ in range(400 + PASSES_PER_HEARTBEAT * self._longest_backoff()):
            for _ in range(200):
                if not self.bag and not any(replica.writes for replica in self.replicas.values()):
                    break
                if self.bag:
                    self._deliver()
                for replica in self.replicas.values():
                    while replica.writes:
                        self._finish_write(replica)
                    self._process_ready(replica)
            leaders = [r for r in self.replicas.values() if r.core.is_leader]
            if leaders:
                leader = max(leaders, key=lambda r: r.core.term)
                members = [self.replicas[node] for node in leader.core.membership.members()]
                if leader.core.commit_index == leader.core.log.last_index and all(
                    r.applied == leader.core.commit_index for r in members
                ):
                    return
            self._pass_time()
        raise AssertionError("the group does not settle")

    def _longest_backoff(self) -> int:
        """The heartbeats for which a leader still waits, after failed snapshots, before it sends another."""
        leaders = [replica.core.role for replica in self.replicas.values() if replica.core.is_leader]
        return max((peer.snapshot.cooldown for each in leaders for peer in each.progress.values()), default=0)


def run_seed(seed: int) -> None:
    Walk(seed).run()


if __name__ == "__main__":
    run_positional_command(run_seed)
