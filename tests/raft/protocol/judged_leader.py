"""A bare leader that judges its own speed by measurements that the test dictates."""

from math import inf

from shardkv.raft.protocol.pace import Pace, PaceOptions
from shardkv.raft.protocol.replica_waits import ReplicaWaits
from tests.raft.protocol.bare import TICK, Core, set_progress


def record(wait, seconds, now):
    wait.begin(now - seconds)
    wait.end(now)


class Judged:
    """The leader of three replicas. A test dictates what it measures, and what its followers report."""

    def __init__(self, **options):
        self.core = Core()
        self.waits = ReplicaWaits(self.core)
        self.pace = Pace(self.core, PaceOptions(**options), TICK, self.waits)
        self.now = self.cpu_seconds = 0.0
        self.lead()

    def lead(self, rtt=0.0):
        self.core.win()
        self.peers = self.core.role.progress
        for peer in self.peers.values():
            peer.read_seq, peer.health.rtt.min_seconds = 1, rtt

    def followers(self, *nodes, **state):
        for node in nodes or self.peers:
            set_progress(self.peers[node], **state)
        return self

    def run(self, seconds=60.0, sync=0.0, apply=0.0, late=0.0, cpu=0.0, hangs=False, is_unreplicated=False):
        """Return after how many seconds the leader gave way, or `inf`."""
        for tick in range(1, round(seconds / TICK) + 1):
            self.now += TICK
            self.cpu_seconds += cpu * TICK
            for wait, value in (self.waits.sync, sync), (self.waits.apply, apply), (self.waits.timers, late):
                record(wait, value, self.now)
            self.core.disk_stalled_ticks = tick if hangs else 0
            self.waits.measure(self.core.log.last_index - is_unreplicated, self.now)
            if self.pace.tick(1, self.now, self.cpu_seconds) is not None:
                assert not self.core.is_leader
                self.core.disk_stalled_ticks = 0
                return tick * TICK
        return inf


def count_probes(leader, seconds, storing):
    """Let the leader hang. The followers in `storing` store each entry at once."""
    log = leader.core.log
    before = log.last_index
    for tick in range(1, round(seconds / TICK) + 1):
        for node in storing:
            leader.peers[node].match_index = log.last_index
        leader.now += TICK
        leader.core.disk_stalled_ticks = tick
        leader.pace.tick(1, leader.now, 0.0)
    return log.last_index - before
