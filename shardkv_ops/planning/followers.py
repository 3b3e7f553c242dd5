"""Tracks the followers that lag: which of them make no progress, and which get a snapshot quickly. Pure."""

from collections.abc import Iterable, Iterator, Mapping
from math import inf
from typing import NamedTuple

from shardkv.shardctrler import nodes_pb2 as pb
from shardkv.shardctrler.shard_map import Gid
from shardkv_ops.planning.options import NodeOptions

# The first snapshots that fail may begin again from zero. A later one must get further than all before it.
MAX_FRESH_SNAPSHOTS = 2

Polled = Mapping[Gid, pb.GroupReport | None]


class _Advance(NamedTuple):
    """The last progress of a follower that lags."""

    at: float
    leader: int
    match_index: int  # The highest that any leader has reported.
    attempt: int  # The number of the leader's snapshot.
    bytes_left: float  # The smallest remainder of a snapshot in this attempt.

    def followed_by(self, new: _Advance) -> _Advance:
        """The last progress, given the follower's new position."""
        if new.match_index > self.match_index:
            return new
        new = new._replace(match_index=self.match_index)
        if new.leader != self.leader:
            return new._replace(at=self.at)  # A new leader begins its own snapshots, but that is no progress.
        return new if new.attempt != self.attempt or new.bytes_left < self.bytes_left else self


class _Sample(NamedTuple):
    """The start of an interval over which the rate of a snapshot is measured."""

    at: float
    stream: tuple[int, int]  # The leader, and the number of its snapshots that have failed.
    bytes_left: int
    bytes_per_second: float = 0.0  # The rate in the interval before.


def _lagging(polled: Polled) -> Iterator[tuple[pb.GroupReport, pb.MemberReport]]:
    for report in filter(None, polled.values()):
        for member in report.members:
            if member.is_reached and not member.is_caught_up and member.HasField("replication"):
                yield report, member


class LaggingFollowers:
    """The progress of all followers that reply to their leaders, but have not caught up."""

    def __init__(self, options: NodeOptions) -> None:
        self._options = options
        self._advances: dict[tuple[Gid, int], _Advance] = {}  # The key is a group and a replica's number.
        self._samples: dict[int, _Sample] = {}
        self.stalled: set[int] = set()  # These replicas get neither further entries nor further in a snapshot.
        self.fast: set[int] = set()  # These receive a snapshot at `fast_copy_bytes_per_second` or more.

    def record(self, polled: Polled, now: float) -> None:
        self._find_stalled(polled, now)
        self._find_fast(polled, now)

    def _find_stalled(self, polled: Polled, now: float) -> None:
        advances = {}
        for report, member in _lagging(polled):
            sent = member.replication
            attempt = min(sent.failed_snapshots, MAX_FRESH_SNAPSHOTS)
            bytes_left = sent.snapshot_bytes_left if sent.HasField("snapshot_bytes_left") else inf
            new = _Advance(now, report.replica, sent.match_index, attempt, bytes_left)
            key = report.gid, member.replica
            advances[key] = self._advances.get(key, new).followed_by(new)
        oldest = now - self._options.unreachable_seconds
        self.stalled = {replica for (_, replica), advance in advances.items() if advance.at <= oldest}
        # A group has no report during an election, which must not make its followers look new.
        for (gid, replica), advance in self._advances.items():
            if gid in polled and polled[gid] is None:
                advances[gid, replica] = advance
        self._advances = advances

    def _find_fast(self, polled: Polled, now: float) -> None:
        samples = {}
        for report, member in _lagging(polled):
            sent = member.replication
            if not sent.HasField("snapshot_bytes_left"):
                continue
            new = _Sample(now, (report.replica, sent.failed_snapshots), sent.snapshot_bytes_left)
            last = self._samples.get(member.replica)
            if last is None or last.stream != new.stream:
                samples[member.replica] = new
            elif now - last.at < self._options.unreachable_seconds:
                samples[member.replica] = last
            else:
                rate = (last.bytes_left - new.bytes_left) / (now - last.at)
                samples[member.replica] = new._replace(bytes_per_second=rate)
        self._samples = samples
        min_rate = self._options.fast_copy_bytes_per_second
        self.fast = {replica for replica, sample in samples.items() if sample.bytes_per_second >= min_rate}

    def timers(self, now: float) -> Iterator[pb.LagTimer]:
        for (gid, replica), advance in self._advances.items():
            yield pb.LagTimer(
                gid=gid,
                replica=replica,
                seconds=now - advance.at,
                leader=advance.leader,
                match_index=advance.match_index,
                attempt=advance.attempt,
                bytes_left=advance.bytes_left,
            )

    def resume(self, timers: Iterable[pb.LagTimer], since: float) -> None:
        """Let the timers of an earlier leader of the controllers run on from the time `since`."""
        for each in timers:
            advance = _Advance(
                since - each.seconds, each.leader, each.match_index, each.attempt, each.bytes_left
            )
            self._advances[each.gid, each.replica] = advance
