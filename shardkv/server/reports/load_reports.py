"""Load reports: a group's leader periodically sends the controllers the work and size of its shards, like a
region heartbeat in TiKV.

The balancer splits, merges and migrates shards based on these reports (`shardctrler/balance/rules.py`). A
report has a bounded size: it lists the busiest shards, and some of the others in rotation. Sizes are estimated
from the boundaries of the SST files; unflushed data is estimated from the bytes written. A lost report is not
retried, since the next one follows soon.
"""

import asyncio
import logging
import math
from bisect import bisect_left
from collections.abc import Callable
from dataclasses import dataclass, field
from functools import partial

from shardkv.raft import RaftError, Replica, Space, quorum_rtt_seconds
from shardkv.server.peers import CALL_SECONDS
from shardkv.server.reports.disks import DiskSurvey
from shardkv.server.reports.follower_reads import FollowerReads, report_reads
from shardkv.server.reports.key_survival import KeySurvival
from shardkv.server.reports.sizes import ShardSizes
from shardkv.server.service import CallHandler, Service
from shardkv.server.writes.backpressure import NEGLIGIBLE_DELAY_SECONDS, WriteBacklog
from shardkv.shardctrler import shardctrler_pb2 as ctl
from shardkv.shardctrler.balance.options import OPTIONS as BALANCER_OPTIONS
from shardkv.shardctrler.client import AccessDenied, BadQuery, ControllerClient, ControllerUnavailable
from shardkv.shardctrler.shard_map import Gid
from shardkv.state import layout
from shardkv.state.machine import ShardMachine
from shardkv.state.ownership import ShardDescriptor, State
from shardkv.state.shard_load import MAX_KEY_BYTES, ShardWork
from shardkv.state.values import value_in
from shardkv.storage.engine import Engine, is_known_empty
from shardkv.storage.tombstones import TooManyTombstones
from shardkv.wire.calls import ok_reply
from shardkv.wire.rpc.interface import Dialer
from shardkv.wire.util.tasks import cancel_and_wait
from shardkv.wire.util.time_slice import LONG_SLICE_MS, TimeSlice

log = logging.getLogger(__name__)


@dataclass(frozen=True)
class ReportOptions:
    """The intervals and size limits of load reports."""

    # The length of a reporting window until the controllers have set one.
    first_seconds: float = 2.0
    # An idle group reports only at this interval. It resumes the normal rate soon after the next call.
    idle_seconds: float = 6.0
    # A group counts as idle after this many reports without load.
    idle_after_reports: int = 4
    # An idle replica checks for activity this often, since each wake-up costs CPU.
    idle_poll_seconds: float = 2.0
    # A report lists this many of the busiest shards.
    max_busy_shards: int = 192
    # A report also lists this many of the other shards, in rotation.
    max_rotating_shards: int = 64
    # The number of shards whose size is estimated anew for one report.
    max_measured_shards: int = 16
    # One report measures up to this many shards that have no size yet.
    max_unmeasured_shards: int = 64
    # An upper bound on the data that has not been flushed to SST files.
    max_unflushed_bytes: int = 64 << 20
    # A shard below this size and `tiny_items` is tiny, and is scanned once for its exact size.
    tiny_bytes: int = 1 << 20
    # A tiny shard has fewer items than this.
    tiny_items: int = 256
    # From this size on, a report includes the shard's median key.
    min_bytes_for_median: int = 32 << 20
    # That key is shortened for as long as it moves by at most this fraction of the shard's bytes.
    median_tolerance: float = 1 / 32
    # Only the busiest shards report sampled keys. A shard with less load is not worth a split.
    max_sampled_shards: int = 8
    # The interval of the probe timer while there are writes or lag.
    probe_seconds: float = 0.1


OPTIONS = ReportOptions()

# A group does not slow down until it has reported steadily for this long, because the controllers may still be
# waiting for its reports to treat it as live again.
STEADY_SECONDS = BALANCER_OPTIONS.rejoin_after_ms / 1000 + OPTIONS.idle_seconds


@dataclass(slots=True)
class _ShardStats:
    """A shard's size estimates, and its counters at the last report, which the next report subtracts."""

    start: bytes
    end: bytes
    work: int = 0
    # The size at the first measurement, if the shard had little in SST files then; see `_scan_if_tiny`.
    scanned_bytes: int = 0
    bytes_in: int = 0  # The written bytes up to this count are deleted, or older than the shard's boundaries.
    sst_bytes: int = -1  # The estimated bytes in SST files, or -1 before the first measurement.
    measured_in: int = 0  # The number of reports before the last measurement.
    median_key: bytes = b""
    survival: KeySurvival = field(default_factory=KeySurvival)

    @property
    def is_measured(self) -> bool:
        return self.sst_bytes >= 0


@dataclass(slots=True)
class _Window:
    """The period that one report covers."""

    started_at: float
    term: int
    num: int  # The configuration at its start.
    peers: frozenset[Gid] | None  # The migration peers at its start; see `_migration_peers`.
    stats: dict[int, _ShardStats] = field(default_factory=dict)


class LoadReporter(Service):
    """Sends the load reports of one replica while it leads, and its reads while it follows."""

    def __init__(
        self,
        replica: Replica,
        machine: ShardMachine,
        controller: ControllerClient,
        dialer: Dialer,
        sizes: ShardSizes,
        sample_cpu: Callable[[], tuple[int, int, int]],
        backlog: WriteBacklog,
    ) -> None:
        """`sample_cpu` is `GroupHost.sample_cpu`."""
        self._replica, self._machine, self._controller = replica, machine, controller
        self._dialer = dialer
        self._follower_reads = FollowerReads(machine)
        self._reset_at = 0.0  # When the load counters began their window.
        self._survey = DiskSurvey(replica, dialer)
        self._sizes = sizes
        self._number = 0  # The sequence number of the last report.
        self._rotation = 0  # Where the next report continues the rotation through the shards.
        self._busiest_work: dict[int, int] = {}  # The work of the busiest shards in the last report.
        self.latency = LatencyMonitor(backlog)
        self._sample_cpu = sample_cpu
        self._reported_at = -math.inf  # When the last report reached the controllers.
        self._steady_since = 0.0  # When the first report after a gap reached the controllers.
        self._tasks: list[asyncio.Task[None]] = []

    def start(self) -> None:
        loop = asyncio.get_running_loop()
        self._reset_at = loop.time()
        probes = self.latency.probe_forever(lambda: self._replica.is_leader)
        self._tasks = [loop.create_task(work) for work in (self._report_forever(), probes)]
        self._sizes.start(lambda: self._replica.is_leader)

    async def stop(self) -> None:
        await cancel_and_wait(*self._tasks)

    def handlers(self) -> dict[str, CallHandler]:
        return {"shard.reads": self._on_reads}

    async def _on_reads(self, payload: bytes) -> bytes:
        self._follower_reads.add(ctl.LoadReport.FromString(payload), asyncio.get_running_loop().time())
        return ok_reply(b"")

    def _send_reads(self, now: float) -> None:
        """Report this window's reads to the leader, if there were any."""
        report = report_reads(self._machine, now - self._reset_at, OPTIONS.max_sampled_shards)
        leader = self._replica.leader_address if report.shards and not self._replica.is_leader else ""
        if leader:
            payload = report.SerializeToString()
            self._dialer.start_call(leader, "shard.reads", payload, CALL_SECONDS, lambda reply: None)

    async def _report_forever(self) -> None:
        loop = asyncio.get_running_loop()
        seconds = OPTIONS.first_seconds  # The length of the next sleep.
        window: _Window | None = None  # It is None unless this replica leads.
        idle_reports = 0  # The number of consecutive reports without load or change.
        while True:
            await asyncio.sleep(seconds)
            self._follower_reads.count_until(loop.time())
            is_idle = idle_reports >= OPTIONS.idle_after_reports
            if window is not None and is_idle and self._can_postpone(window, loop.time()):
                seconds = min(OPTIONS.idle_poll_seconds, window.started_at + OPTIONS.idle_seconds - loop.time())
                continue
            if not self._replica.is_leader or not self._machine.ownership.config_num:
                seconds = OPTIONS.first_seconds
                window = None
                idle_reports = 0
                self._reported_at = -math.inf
                self._send_reads(loop.time())
                self._reset_counters(loop.time())
                continue
            if window is None or window.term != self._replica.term:
                # Other replicas have led in between, and served the clients' reads. Start a new window.
                window = self._start_window(loop.time(), {})
                idle_reports = 0
                continue
            try:
                with self._replica.guard_read():
                    report = self._report(window, loop.time())
                window = self._start_window(loop.time(), window.stats)
                seconds = await self._controller.report(report, CALL_SECONDS)
                self._record_delivery(loop.time())
                was_idle = report.settled and not report.work and report.num == window.num
                idle_reports = idle_reports + 1 if was_idle else 0
            except (RaftError, ControllerUnavailable, AccessDenied, BadQuery) as error:
                idle_reports = 0
                log.debug("cannot send a load report to the controllers: %s", error)

    def _can_postpone(self, window: _Window, now: float) -> bool:
        """Whether the next report would equal the previous ones, so that it may be postponed."""
        loads, ownership = self._machine.loads, self._machine.ownership
        return (
            now - window.started_at < OPTIONS.idle_seconds - 0.1  # Timers may fire slightly early.
            and now - self._steady_since > STEADY_SECONDS
            and (window.term, window.num) == (self._replica.term, ownership.config_num)
            and self._replica.is_leader
            and self._migration_peers() == frozenset()
            and all(loads[shard].group_work == stats.work for shard, stats in window.stats.items())
        )

    def _record_delivery(self, now: float) -> None:
        """Track since when reports have arrived without a gap. A new controller leader uses this to find out
        whether the group was unreachable a moment ago.
        """
        if now - self._reported_at > BALANCER_OPTIONS.unreachable_after_ms / 1000:
            self._steady_since = now
        self._reported_at = now

    def _start_window(self, now: float, stats: dict[int, _ShardStats]) -> _Window:
        machine = self._machine
        self.latency.begin_window(now)
        served = self._reset_counters(now)
        window = _Window(now, self._replica.term, machine.ownership.config_num, self._migration_peers())
        for shard, descriptor in served.items():
            load = machine.loads[shard]
            before = stats.get(shard)
            if before is None or (before.start, before.end) != (descriptor.start, descriptor.end):
                before = _ShardStats(descriptor.start, descriptor.end, bytes_in=load.bytes_in)
            before.work = load.group_work
            window.stats[shard] = before
        return window

    def _reset_counters(self, now: float) -> dict[int, ShardDescriptor]:
        """Start a new window for the load counters, and return the served shards. A follower counts and samples
        as the leader does, so it must reset its counters too.
        """
        machine, self._reset_at = self._machine, now
        served = {
            descriptor.shard: descriptor
            for descriptor in machine.ownership.descriptors.values()
            if descriptor.serves
        }
        for gone in machine.loads.keys() - served.keys():
            del machine.loads[gone]
        for load in machine.loads.values():
            load.begin_window()
        return served

    def _migration_peers(self) -> frozenset[Gid] | None:
        """The peer groups of this group's migrations. None if something else is in progress: a restore, or the
        end of a split or merge.

        Queued events are ignored, because each waits for one of these things, in its own shard or in another
        one.
        """
        peers = set()
        for descriptor in self._machine.ownership.descriptors.values():
            if descriptor.state not in (State.SERVING, State.ABSENT):
                if descriptor.peer is None:
                    return None
                peers.add(descriptor.peer.gid)
            elif descriptor.session_source or descriptor.restore_lock is not None:
                return None
        return frozenset(peers)

    def _report(self, window: _Window, now: float) -> ctl.LoadReport:
        machine, descriptors = self._machine, self._machine.ownership.descriptors
        work_by_shard = {
            shard: machine.loads[shard].group_work - stats.work
            for shard, stats in window.stats.items()
            if shard in descriptors and descriptors[shard].serves
        }
        listed = self._choose_listed(work_by_shard)
        unmeasured = [shard for shard in work_by_shard if not window.stats[shard].is_measured]
        self._measure_some(window, unmeasured, listed)
        self._rotation += OPTIONS.max_measured_shards
        has_all_sizes = all(window.stats[shard].is_measured for shard in unmeasured)
        peers = self._peers_during(window)
        queued_peers = {event.peer.gid for each in descriptors.values() for event in each.queue if event.peer}
        self._number += 1
        report = ctl.LoadReport(
            gid=machine.gid,
            term=window.term,
            number=self._number,
            num=window.num,
            window_ms=max(1, round((now - window.started_at) * 1000)),
            settled=peers == frozenset() and has_all_sizes,
            partners=sorted(peers or ()) if has_all_sizes else (),
            waiting=sorted(queued_peers),
            low_on_space=self._replica.disk_space.level is not Space.ENOUGH,
            disks=self._survey.disks(now),
            restore_generation=max((each.restore_generation for each in descriptors.values()), default=0),
            work=sum(work_by_shard.values()),
            size=sum(_size(stats, machine.loads[shard]) for shard, stats in window.stats.items()),
        )
        self._add_health(report, now)
        for rank, shard in enumerate(listed):
            stats, load = window.stats[shard], machine.loads[shard]
            keys = load.keys if rank < OPTIONS.max_sampled_shards else []
            report.shards.add(
                shard=shard,
                work=work_by_shard[shard],
                size=_size(stats, load),
                middle=stats.median_key,
                keys=keys,
                waits=bool(descriptors[shard].queue),
                loses_keys=stats.survival.on_window(keys, self._exists),
            )
        return report

    def _choose_listed(self, work_by_shard: dict[int, int]) -> list[int]:
        """The shards that the report lists: the busiest ones by falling work, and then the rotation's next.

        The controllers keep a shard's load until it is listed again. So a shard whose load has ended counts as
        busy once more.
        """

        def recent_work(shard: int) -> int:
            return max(work_by_shard[shard], self._busiest_work.get(shard, 0))

        by_work = sorted(work_by_shard, key=lambda shard: (-recent_work(shard), shard))
        busiest = sorted(by_work[: OPTIONS.max_busy_shards], key=lambda shard: (-work_by_shard[shard], shard))
        self._busiest_work = {shard: work_by_shard[shard] for shard in busiest}
        others = sorted(by_work[OPTIONS.max_busy_shards :])
        return busiest + _rotated(others, self._rotation)[: OPTIONS.max_rotating_shards]

    def _measure_some(self, window: _Window, unmeasured: list[int], listed: list[int]) -> None:
        """Estimate the sizes of as many shards as one report may."""
        if unmeasured:
            # A shard without a size would look empty: the balancer would merge it and fill its group.
            shards = unmeasured[: OPTIONS.max_unmeasured_shards]
        else:
            shards = self._choose_measured(window, listed)
        time = TimeSlice(self._machine.now_ms, LONG_SLICE_MS)
        for shard in shards:
            self._measure(self._machine.ownership.descriptors[shard], window.stats[shard])
            if time.has_elapsed():
                break

    def _choose_measured(self, window: _Window, listed: list[int]) -> list[int]:
        """The served shards with the oldest sizes. Those of the busiest shards age faster."""
        descriptors = self._machine.ownership.descriptors
        served = [shard for shard in window.stats if shard in descriptors and descriptors[shard].serves]
        busiest = set(listed[: OPTIONS.max_busy_shards])
        # With this weight, the busiest shards get at least half of the turns, however many others there are.
        weight = len(served) / max(1, len(busiest))

        def age(shard: int) -> float:
            reports = self._number - window.stats[shard].measured_in
            return weight * reports if shard in busiest else reports

        return sorted(served, key=age, reverse=True)[: OPTIONS.max_measured_shards]

    def _peers_during(self, window: _Window) -> frozenset[Gid] | None:
        """Like `_migration_peers`, for the window's start and its end together."""
        peers_now = self._migration_peers()
        if peers_now is None or window.peers is None:
            return None
        return peers_now | window.peers

    def _add_health(self, report: ctl.LoadReport, now: float) -> None:
        """Add the machine's CPU usage, this replica's latency, and for how long its reports have arrived."""
        report.machine, report.busy_percent, report.processors = self._sample_cpu()
        write_seconds = self.latency.write_seconds(now)
        if write_seconds:
            report.write_us = max(1, _microseconds(write_seconds))
            report.quorum_rtt_us = _microseconds(quorum_rtt_seconds(self._replica))
        report.late_us = max(1, _microseconds(self.latency.lag_seconds(now)))
        if now - self._reported_at <= BALANCER_OPTIONS.unreachable_after_ms / 1000:
            report.steady_ms = round((now - self._steady_since) * 1000)

    def _exists(self, key: bytes) -> bool:
        return self._machine.engine.get(layout.data_key(key)) is not None

    def _measure(self, descriptor: ShardDescriptor, stats: _ShardStats) -> None:
        """Estimate a shard's size and, if it is large, its median key."""
        low, high = layout.data_range(descriptor.start, descriptor.end)
        is_new = not stats.is_measured
        stats.measured_in = self._number
        stats.sst_bytes = self._machine.engine.estimate_bytes(low, high)
        if is_new and stats.sst_bytes < OPTIONS.tiny_bytes:
            stats.scanned_bytes = self._scan_if_tiny(low, high)
        self._discount_deleted(descriptor.shard, stats)
        if stats.sst_bytes >= OPTIONS.min_bytes_for_median:
            # The client's key follows the engine's one-byte prefix.
            stats.median_key = short_median(self._machine.engine, low, high, stats.sst_bytes)[1:]

    def _discount_deleted(self, shard: int, stats: _ShardStats) -> None:
        """Lower the estimates that deletions do not change, if the shard is empty or was scanned recently."""
        load = self._machine.loads[shard]
        if _size(stats, load) == stats.sst_bytes:
            return
        is_empty = is_known_empty(self._machine.engine, *layout.data_range(stats.start, stats.end))
        live_bytes = 0 if is_empty else self._sizes.scanned_bytes(shard)
        if live_bytes is not None:
            stats.scanned_bytes = min(stats.scanned_bytes, live_bytes)
            stats.bytes_in = max(stats.bytes_in, load.bytes_in - live_bytes)

    def _scan_if_tiny(self, low: bytes, high: bytes) -> int:
        """The exact size of a tiny shard. Any other counts as `tiny_bytes`, since its data may be unflushed."""
        size = 0
        try:
            for count, (key, value) in enumerate(self._machine.engine.scan(low, high, in_pieces=True)):
                size += len(key) + len(value_in(value, self._machine.has_versions))
                if count >= OPTIONS.tiny_items or size >= OPTIONS.tiny_bytes:
                    return OPTIONS.tiny_bytes
        except TooManyTombstones:
            return OPTIONS.tiny_bytes  # It has many tombstones, so it had many keys a moment ago.
        return size


def short_median(engine: Engine, low: bytes, high: bytes, size: int) -> bytes:
    """The shortest beginning of a range's median key that still divides its `size` about in half, or b"".

    It may become a boundary in the map, which every user can read. So it is never the whole key.
    """
    median = engine.middle_key(low, high)
    if median is None:
        return b""

    def is_within(fraction: float, length: int) -> bool:
        return median[:length] > low and engine.estimate_bytes(median[:length], median) <= fraction * size

    max_length = min(len(median) - 1, MAX_KEY_BYTES)
    length = bisect_left(range(max_length), True, key=partial(is_within, OPTIONS.median_tolerance))
    # Even the longest beginning may miss that tolerance. It will do if it leaves about a quarter below it.
    return median[:length] if is_within(1 / 4, length) else b""


def _rotated(shards: list[int], offset: int) -> list[int]:
    """The shards from position `offset` on, wrapping around at the end."""
    start = offset % len(shards) if shards else 0
    return shards[start:] + shards[:start]


def _microseconds(seconds: float) -> int:
    """Convert to microseconds, capped at an hour, because the process may have been suspended for days."""
    return round(min(seconds, 3600.0) * 1e6)


def _size(stats: _ShardStats, load: ShardWork) -> int:
    """The largest of the three estimates of a shard's size, since each of them may miss data."""
    unflushed_bytes = min(load.bytes_in - stats.bytes_in, OPTIONS.max_unflushed_bytes)
    return max(stats.sst_bytes, stats.scanned_bytes, unflushed_bytes)


# ---- Measuring latency at this replica
#
# A call's latency has two components. The first is event loop lag: while the process gets no CPU or is
# suspended, calls wait in the network's buffers, where the process cannot time them. So a probe timer that
# should fire ten times a second stands in for the calls: it is as late as they are. The second is the time
# until a write is committed and applied. Writes that do not end within the window count with their time so far,
# so a hanging disk shows at once.


class LatencyMonitor:
    """Averages the backlog's write latency over one reporting window, and measures the event loop lag."""

    def __init__(self, backlog: WriteBacklog) -> None:
        self._backlog = backlog
        self._window_start = 0.0  # When the window started.
        # These are the backlog's totals at that time.
        self._earlier_frames = 0
        self._earlier_seconds = 0.0
        self._lag_integral = 0.0  # The integral over time of how long an arriving call would wait.

    def begin_window(self, now: float) -> None:
        self._window_start = now
        self._earlier_frames = self._backlog.ended_frames
        self._earlier_seconds = self._backlog.total_seconds(now)
        self._lag_integral = 0.0

    def write_seconds(self, now: float) -> float:
        """The mean latency of a write frame in this window, or 0 if there was none."""
        frames = self._frames()
        return (self._backlog.total_seconds(now) - self._earlier_seconds) / frames if frames else 0.0

    def _frames(self) -> int:
        """The write frames that have ended in this window, or those in flight if they are more."""
        return max(self._backlog.ended_frames - self._earlier_frames, self._backlog.waiting_frames)

    def record_lag(self, late: float, slept: float = OPTIONS.probe_seconds) -> None:
        """Record that the probe timer fired `late` seconds late. Calls that arrived during that time waited
        less, and the last of them not at all.
        """
        self._lag_integral += late * (late + slept) / 2

    def lag_seconds(self, now: float) -> float:
        """The mean time until this process reads an arriving call."""
        return self._lag_integral / max(now - self._window_start, OPTIONS.probe_seconds)

    async def probe_forever(self, is_leader: Callable[[], bool]) -> None:
        """Probe the event loop lag while this replica leads: often if there are writes or lag, else rarely."""
        clock = asyncio.get_running_loop().time
        late = 0.0
        while True:
            leads = is_leader()
            is_active = self._frames() or late > NEGLIGIBLE_DELAY_SECONDS
            interval = OPTIONS.probe_seconds if leads and is_active else OPTIONS.idle_poll_seconds
            before = clock()
            at = before + interval
            await asyncio.sleep(at - before)
            late = max(0.0, clock() - at)
            if leads:
                self.record_lag(late, at - before)
