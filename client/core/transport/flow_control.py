"""Flow control for one batcher: delay-based congestion control, a limit on frames in flight, and load shedding.

A frame stays in flight until its reply arrives or the dialer finds the replica gone. Resending it earlier would
double the work of a server that is only slow. Instead, as in TCP Vegas, late replies shrink a congestion
window, which here limits the size of a frame. This backpressure makes the queue of an overloaded group or a
slow link form in the clerks, where each call can still end by its own timeout. A call whose reply would come
too late is shed: it fails without being sent.

A reply that waited for slow disks is not late, because a smaller frame would have waited just as long. Only the
leader can tell that from a queue, so it reports this *base latency* (`shardkv/server/writes/base_latency.py`).
While it is long, a clerk sends more frames, and the window limits their total size, as in TCP.

This module does no I/O and reads no clock.
"""

from math import inf

from shardkv.client.core.transport.options import BatcherOptions
from shardkv.wire.util.rtt import update_min_rtt

PAUSE_SECONDS = 1.0  # A timer that is later than this shows a pause. A busy event loop is far less late.


class FlowControl:
    """The measurements of one batcher, and the limits that follow from them."""

    def __init__(self, options: BatcherOptions, small_calls: FlowControl | None = None) -> None:
        """For a bulk lane, `small_calls` belongs to the lane of the small calls to the same group."""
        self._options = options
        self._small_calls = small_calls
        # A frame is in flight until its reply has been delivered to the callers.
        self.frames_in_flight = self.operations_in_flight = 0
        # The limit on frames in flight. It grows with the number of replicas that share the frames.
        self.max_frames = options.frames_in_flight
        self._split_operations = options.bulk_split_operations if small_calls else options.split_operations
        # This many frames may be in flight however small they are, because the RTT is long.
        self.long_path_frames = 0
        # The number of operations that the group has replied to.
        self.completed = 0

        # The congestion window: the largest allowed frame, as a fraction of a full one.
        self._window = options.initial_window
        self._growth = options.slow_start_growth
        # For a slow group: the share of a full frame that one operation takes, and when the window last shrank.
        self._operation_fullness = 0.0
        self._shrunk_at = -inf
        self._was_busy = False  # Whether a frame was rejected as busy since the last reply.
        # The latency to expect for a new frame, in seconds: a decaying maximum of the recent RTTs.
        self.expected_latency = 0.0
        # The RTT without queueing, in seconds. It is 0 before the first reply.
        self.min_rtt = 0.0
        # The base latency in the last reply, in seconds. It is 0 unless the group commits slowly.
        self.base_latency = 0.0
        self.last_reply_at = 0.0
        # The lowest RTT of the previous and of the current period. Unlike `min_rtt`, these do not rise with
        # each slow reply, so a busy group is not mistaken for a distant one.
        self._previous_lowest_rtt = self._lowest_rtt = inf
        self._rtt_period_end = 0.0
        # The recent size of read replies, in bytes per operation.
        self._reply_bytes = 0.0

        # Operations per second that the group completes while there is a backlog. 0 means unknown.
        self.throughput = 0.0
        # The queue length from which an operation may have to be shed.
        self.shed_threshold: float = inf
        # When the current throughput measurement began. It is 0 while there is no backlog.
        self.measuring_since = 0.0
        self._completed_before = 0
        self._backlog_since = 0.0

    # ---- Congestion window

    def on_reply(self, sent_at: float, now: float, operations: int, size: int) -> None:
        """Update the estimates and the window after the reply to a frame of `size` bytes."""
        # Hot path: runs per frame.
        options, rtt = self._options, now - sent_at
        self.last_reply_at = now
        if self._was_busy:
            self._was_busy = False
            self._shrunk_at = now
        if now >= self._rtt_period_end:
            self._previous_lowest_rtt, self._lowest_rtt = self._lowest_rtt, rtt
            self._rtt_period_end = now + options.rtt_period_seconds
        elif rtt < self._lowest_rtt:
            self._lowest_rtt = rtt
        lowest = min(self._previous_lowest_rtt, self._lowest_rtt)
        small = self._small_calls
        if small is not None and now - small.last_reply_at < options.rtt_period_seconds:
            # Large frames take long on any path. More of them would only queue ahead of the small calls.
            lowest = min(lowest, small._previous_lowest_rtt, small._lowest_rtt)
        self.long_path_frames = min(int(lowest / options.rtt_per_frame_seconds), options.max_long_path_frames)
        delay = rtt - max(self.min_rtt, self.base_latency)  # The frame has spent this time in queues.
        self.min_rtt = update_min_rtt(self.min_rtt, rtt)
        self.expected_latency = rtt if rtt > 0.9 * self.expected_latency else 0.9 * self.expected_latency
        if self.base_latency >= options.slow_group_seconds:
            # Replies are seconds apart, so a queue that has drained would otherwise shed calls for long.
            self.expected_latency = max(rtt, min(self.expected_latency, self.base_latency))
            self._operation_fullness = self._fullness(operations, size) / operations
            if delay <= options.target_delay_seconds:
                self._grow_for_slow_group(operations, now)
            elif sent_at > self._shrunk_at:  # Earlier frames cannot show the effect of the last reduction.
                unqueued_share = (rtt - delay) / rtt
                self._shrink_for_slow_group(unqueued_share, now)
        elif delay >= options.negligible_delay_seconds or self._window < 1.0:
            self._resize_window(delay, operations, size)

    def _fullness(self, operations: int, size: int) -> float:
        """A frame's size as a fraction of the limit that it came closest to."""
        options = self._options
        return max(
            operations / options.max_frame_operations,
            size / options.max_frame_bytes,
            operations * self._reply_bytes / options.max_reply_bytes,
        )

    def _resize_window(self, delay: float, operations: int, size: int) -> None:
        """Move the window towards the frame size that would meet the target delay."""
        options = self._options
        one_operation = 1 / options.max_frame_operations
        fullness = self._fullness(operations, size)
        target = fullness * options.target_delay_seconds / delay if delay > 0.0 else 1.0
        if target < self._window:
            # The additive term favours small windows, so that all clerks converge on the same share.
            self._window = min(1.0, max(target + 0.5 * one_operation, one_operation))
            self._growth = options.steady_growth
        elif self._window < 1.0:
            self._window = min(1.0, self._growth * self._window, target)

    def on_busy(self) -> None:
        """Halve the window, because the group rejected a frame as busy. One operation is always allowed."""
        if self._was_busy and self.base_latency >= self._options.slow_group_seconds:
            return  # The many frames that are in flight to a slow group are rejected together.
        self._was_busy = True
        self._window = max(min(self._window, 1.0) / 2, 1 / self._options.max_frame_operations)

    def on_read_reply(self, size: int, operations: int) -> None:
        """Record the size of a read reply, so that the next replies fit the servers' limit."""
        self._reply_bytes = max(size / max(1, operations), self._reply_bytes / 2)

    def frame_limits(self, queued: int, active_batchers: int, repeats_key: bool = False) -> tuple[int, int]:
        """Return the maximum operations and bytes of the next frame.

        `active_batchers` counts the clerk's batchers with frames in flight. `repeats_key` means that the queue
        ends with a write that must follow an earlier one to its key.
        """
        options = self._options
        # All frames get about the same size. Otherwise a short and a long one might alternate forever, which
        # costs a third of the throughput. But the last few operations of a queue do not wait for the next
        # frame.
        frame_count = max(self.max_frames, self.long_path_frames)
        share = (queued + self.operations_in_flight + frame_count - 1) // frame_count  # This rounds up.
        fair = queued if queued <= share * 9 // 8 else share
        if self.frames_in_flight == 0:
            active_batchers += 1  # This batcher is about to become active too.
        limit = min(options.max_frame_operations, max(self._split_operations * active_batchers, fair))
        if self._reply_bytes * limit > options.max_reply_bytes:
            limit = max(1, int(options.max_reply_bytes / self._reply_bytes))
        window = self._window
        is_only_frame = repeats_key and not self.frames_in_flight  # Writes to one key cannot use several.
        if self.base_latency >= options.slow_group_seconds and not is_only_frame:
            # A few large frames would leave the group idle during each sync.
            window = max(window * options.slow_group_frame_share, 1 / options.max_frame_operations)
        if window >= 1.0:
            return limit, options.max_frame_bytes
        return min(limit, int(options.max_frame_operations * window)), int(options.max_frame_bytes * window)

    # ---- The window for a slow group

    def may_send_to_slow_group(self) -> bool:
        """Return whether another frame may be in flight. Waiting for a reply would cost a whole sync."""
        has_slot = self.frames_in_flight < self._options.slow_group_frames
        return has_slot and self._window_used_by(self.operations_in_flight) < self._window

    def _window_used_by(self, operations: int) -> float:
        """All frames together may have as much as the usual number of frames of the window's size."""
        return operations * self._operation_fullness / self.max_frames

    def _grow_for_slow_group(self, operations: int, now: float) -> None:
        """Grow by what was completed, which doubles the window in each round trip, as in TCP's slow start."""
        options = self._options
        if now - self._shrunk_at > options.rtt_period_seconds:
            # Small frames have kept the window small without any congestion, and now each step takes seconds.
            self._window = max(self._window, options.initial_slow_group_window)
        if self._window_used_by(self.operations_in_flight) < self._window / 2:
            return  # The reply does not show that the group could handle even the present window.
        grown = self._window + self._window_used_by(operations)
        self._window = min(grown, options.max_slow_group_window)

    def _shrink_for_slow_group(self, factor: float, now: float) -> None:
        """Shrink to a fraction of what is in flight."""
        used = min(self._window, self._window_used_by(self.operations_in_flight))
        self._window = max(used * factor, 1 / self._options.max_frame_operations)
        self._growth = self._options.steady_growth
        self._shrunk_at = now

    # ---- Load shedding

    def on_backlog(self, now: float) -> None:
        """Measure the throughput, because operations are still queued after a frame was taken."""
        # Hot path: runs per frame.
        options = self._options
        elapsed = now - self.measuring_since
        if not self.measuring_since:
            self._backlog_since = self.measuring_since = now
            self._completed_before = self.completed
        elif elapsed >= options.throughput_period_seconds:
            measured = (self.completed - self._completed_before) / elapsed
            self.throughput = max(measured, options.throughput_floor * self.throughput)
            self.measuring_since, self._completed_before = now, self.completed
        self.shed_threshold = options.target_delay_seconds * self.throughput or inf

    def on_drained(self) -> None:
        """Stop measuring. Without a backlog, the throughput says nothing about the group's capacity."""
        self.throughput = self.measuring_since = 0.0
        self.shed_threshold = inf

    def needed_seconds(self) -> float:
        """The time that an operation must have left to be sent: the expected latency, with a margin."""
        base = min(self.base_latency, self.expected_latency)  # This needs no margin, as no load raises it.
        return base + self._options.latency_margin * (self.expected_latency - base)

    def excessive_wait(self, queued: int, remaining: float, now: float) -> float:
        """Return the expected wait behind `queued` operations if the call should be shed, and otherwise 0.

        `remaining` is the time until the call's deadline, in seconds.
        """
        wait = queued / self.throughput + self.needed_seconds()
        if remaining >= wait:
            return 0.0
        # A backlog that has only just begun says little about a distant deadline.
        horizon = self._options.forecast_horizon * (now - self._backlog_since)
        return wait if remaining <= horizon else 0.0


class PauseDetector:
    """Notices that this process has stood still, so that a group is not blamed for a late reply.

    A long garbage collection or a blocking call in an event loop delays the replies that are on their way. If
    their latency counted, the clerk would shed calls that a healthy group could serve at once. This watches one
    periodic timer, which must run whenever frames are in flight.
    """

    def __init__(self) -> None:
        self._due_at = inf
        self._resumed_at = -inf  # When the last pause was noticed.

    def expect_timer(self, due_at: float, now: float) -> None:
        """Record when the timer fires next, or `inf` if it stops."""
        self._check(now)
        self._due_at = due_at

    def has_paused(self, since: float, now: float) -> bool:
        self._check(now)  # After a pause, replies are handled before the overdue timer.
        return self._resumed_at > since

    def _check(self, now: float) -> None:
        if now - self._due_at > PAUSE_SECONDS:
            self._due_at, self._resumed_at = inf, now
