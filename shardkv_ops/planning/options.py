"""The tuning values of a cluster of nodes."""

from dataclasses import dataclass

REPLICAS = 3  # The number of voters in a group.
MIN_DOMAINS = 3  # With fewer hosts or zones than this, one of them has a majority in any placement.
REPLACE_AFTER_SECONDS = 1800.0  # The default time after which an unreachable replica counts as dead.
# A recovery skips this many group and replica numbers, which only unreachable nodes may have seen.
SKIPPED_NUMBERS = 1000
# An operator creates a file of this name in the directory of an abandoned replica, so that its node starts it.
REINSTATED = "reinstated"


@dataclass(frozen=True, slots=True)
class NodeOptions:
    """The timeouts and limits of the nodes, the planner and the executor."""

    heartbeat_seconds: float = 1.0
    # A node is unreachable after this long without a heartbeat. A new leader waits this long for all nodes.
    unreachable_seconds: float = 10.0
    call_seconds: float = 3.0  # The timeout of a heartbeat, and of a request for a group's report.
    # The executor polls the groups at the first interval while it has work, and otherwise at the second.
    busy_round_seconds: float = 0.5
    idle_round_seconds: float = 5.0
    seconds_per_group: float = 0.005  # The first interval grows with the cluster, to bound the rate of polls.
    max_concurrent_polls: int = 256
    # A new leader drops timers that are older than this, or than the time after which a replica is replaced.
    max_timer_age_seconds: float = 120.0
    max_copies: int = 2  # Any node may receive this many replicas at once, and send as many.
    # A large node may have one copy for this many slots, since a copy takes up to a core at each end.
    slots_per_copy: int = 3
    # It gets each copy beyond `max_copies` only while all its others have this rate. A copy has one chunk of
    # 1 MiB in flight, so the rate shows that the queues of the link and the disks are shorter than 42 ms.
    fast_copy_bytes_per_second: float = 25e6
    max_steps: int = 32  # One round begins at most this many changes, which bounds the size of a log entry.
    # A target needs this multiple of a replica's size, because compaction and new writes need space too.
    space_factor: float = 1.5
    # The planner transfers the leadership of a group at most once in this time.
    transfer_seconds: float = 60.0
    # A departed group is deleted once nothing has needed it for this long. An archiver reports in that time.
    departed_seconds: float = 60.0
    restart_seconds: tuple[float, float] = (0.2, 30.0)  # The bounds of the backoff before a process restarts.
    stable_seconds: float = 60.0  # A process that has run this long no longer counts as failing.
    failing_exits: int = 3  # A process keeps failing if it has exited this often without becoming stable.
    max_nodes: int = 10_000

    @property
    def start_seconds(self) -> float:
        """A new replica is overdue if it has not replied in this time."""
        return 3 * self.unreachable_seconds


OPTIONS = NodeOptions()
