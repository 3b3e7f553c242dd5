"""Failure detection: what a leader knows about the health of one follower.

A *dead* follower is noticed by a broken connection, or by its silence for a CheckQuorum interval.

A *slow* follower still answers heartbeats at once, so it has to report its own slowness. It times its syncs,
its applying and its event loop (`replica_waits.py`), and `Pace._update_delay` adds these up to its *delay*.
Each acknowledgement carries that to `on_reply`. The leader times the link separately (`rtt`).

- Automatic choices of a leader avoid it (`Pace.is_slow`, `Pace.best_successor`). An operator may still name it.
- A quorum commits without it, and flow control limits what it is sent (`progress.py`). If the quorum needs it,
  admission control allows for its delay (`raft/monitoring/log_progress.py`).
- The follower itself redirects reads to the leader (`Replica.is_slow_follower`, `Replica.is_behind`).
- Operators learn of it from the statuses of all replicas (`shardkv_ops/observe/symptoms/slow_parts.py`).
"""

from dataclasses import dataclass, field

from shardkv.raft.protocol.messages import AppendReply, Index
from shardkv.raft.protocol.waits import RoundTrips


@dataclass(slots=True)
class PeerHealth:
    """The health of one follower. A new leader assumes the best."""

    # The leader observes these itself.
    recently_active: bool = True  # The follower has replied since the last CheckQuorum.
    is_silent: bool = False  # It has not replied for a whole CheckQuorum interval, nor since.
    is_disconnected: bool = False  # The connection broke, and the follower has not replied since.
    rtt: RoundTrips = field(default_factory=RoundTrips, compare=False, repr=False)
    lost_index: Index = 0  # An entry that the follower had acknowledged and then lost from its disk.
    # The follower has reported these, in the fields of `AppendReply` that have the same names.
    low_on_space: bool = False
    is_only_low: bool = False
    state_lost: bool = False
    closed_to_clients: bool = False
    awaits_commits: bool = False
    delay: float = 0.0
    delay_is_remembered: bool = False

    @property
    def is_reachable(self) -> bool:
        """Whether nothing suggests that the follower is down."""
        return not self.is_silent and not self.is_disconnected

    @property
    def is_responding(self) -> bool:
        """Whether the follower is reachable, and has already replied in this CheckQuorum interval."""
        return self.recently_active and not self.is_disconnected

    @property
    def measured_delay(self) -> float:
        """The follower's present delay, or 0 if it reports a remembered wait, which hides only a short one."""
        return 0.0 if self.delay_is_remembered else self.delay

    def on_contact(self) -> None:
        """Record a sign of life without a report: a receipt, or the reply to a snapshot chunk."""
        self.recently_active = True
        self.is_silent = self.is_disconnected = False

    def on_reply(self, reply: AppendReply, newest_seq: int) -> None:  # Hot path, so `on_contact` is inlined.
        """Record a sign of life and its report. `newest_seq` is the highest `read_seq` of earlier replies."""
        self.recently_active = True
        self.is_silent = self.is_disconnected = False
        self.low_on_space = reply.low_on_space
        self.state_lost = reply.state_lost
        if reply.success:
            self.closed_to_clients = reply.closed_to_clients
            self.awaits_commits = reply.awaits_commits
            # A reply that has waited for a slow sync was overtaken by later ones, and its delay is outdated.
            if reply.read_seq >= newest_seq:
                self.is_only_low = reply.is_only_low
                self.delay = reply.delay
                self.delay_is_remembered = reply.delay_is_remembered

    def on_quorum_check(self) -> None:
        """End a CheckQuorum interval, and begin the next."""
        self.is_silent = not self.recently_active
        self.recently_active = False

    def check(self) -> None:
        assert not (self.is_silent and self.recently_active), "any reply ends a silence"
        assert self.delay >= 0
