"""The tuning values of the automatic balancer. Pure.

A *load* is a rate of work units per second, which `shardkv/state/shard_load.py` defines. A *window* is the
period that one load report of a group covers.
Some messages, docs/groups.md and the help of `admin auto` state these values in words.
"""

from dataclasses import dataclass


@dataclass(frozen=True)
class BalancerOptions:
    """Thresholds and periods of the balancer. Only simulations use other values than the defaults."""

    # ---- Load reports

    # The shortest window that a load report covers. Windows get longer with more groups and more shards per
    # group.
    min_window_ms: int = 1000
    # The longest window that a load report covers.
    max_window_ms: int = 10_000
    # Each group makes the window this much longer, which bounds the rate of reports at the controller.
    window_per_group_ms: int = 10
    # The window while balancing is off, when no decision depends on the reports.
    window_while_off_ms: int = 10_000
    # Decisions use this many of each group's newest windows. Older windows lose their per-shard statistics.
    decision_windows: int = 3
    # The windows kept per group, which show for how long an imbalance has lasted.
    max_windows: int = 32
    # How long the peak load of a shard is remembered.
    peak_memory_ms: int = 30 * 60_000
    # Peaks are kept per period, and expire one period at a time. This many periods make `peak_memory_ms`.
    peak_periods: int = 3
    # If the number of processors is unknown, a machine counts as having no idle one from this CPU usage on.
    saturated_cpu_fraction: float = 0.85

    # ---- Liveness of groups

    # A report is late once two windows and this much more time have passed.
    late_report_ms: int = 5_000
    # If this fraction of the groups is late, the mean load is unknown, and the rules that need it wait.
    late_groups_fraction: float = 0.1
    # A group that has not reported for this long is unreachable, and the others are balanced without it.
    unreachable_after_ms: int = 120_000
    # A group that reports again stays excluded for this long, because it looks idle until its clients are back.
    rejoin_after_ms: int = 120_000
    # A group with moves, splits, merges or a restore under way for this long is no longer waited for.
    max_busy_ms: int = 30 * 60_000
    # After an outage, a group's peak loads are unknown for this long, so its shards are not merged.
    peaks_unknown_ms: int = 30 * 60_000

    # ---- Balancing load and size

    # A group is overloaded if its load, averaged over the decision windows, or its size exceeds this multiple
    # of the mean.
    overload_ratio: float = 1.2
    # An overload lasts while each single window exceeds this multiple of the mean. It is lower because loads
    # vary.
    lasting_overload_ratio: float = 1.1
    # An overloaded group is relieved down to this multiple of the mean, and no target is filled beyond it.
    relieved_ratio: float = 1.15
    # A group that stays below this multiple of the mean load gets more, even if no group is overloaded.
    underused_ratio: float = 0.25
    # Moves are worthwhile if together they remove this fraction of the source's load, or end its overload.
    min_gain_fraction: float = 0.1
    # A shard whose move alone gains less than that needs this multiple of its group's load per byte.
    min_density_ratio: float = 0.75
    # A split adds a shard, so its gain is multiplied by this factor when it is compared with that of a move.
    split_discount: float = 0.5
    # In each single window, the target would have had at most this fraction of the source's load.
    max_target_load_ratio: float = 0.97
    # A load is not spread more thinly than this per group.
    min_load: float = 300.0
    # How long an imbalance must have lasted before an empty shard is moved.
    min_imbalance_seconds: float = 2.5
    # How long an imbalance must have lasted before a large shard is moved, or any shard is moved to balance
    # sizes.
    max_imbalance_seconds: float = 30.0
    # Between those two bounds, each time this many bytes must move, the imbalance must last a second longer.
    bytes_per_imbalance_second: int = 8 << 20
    # Groups whose sizes differ by less than this count as equal. This much data also justifies one more shard.
    min_size_difference_bytes: int = 64 << 20
    # In one decision, each rule examines only this many groups as sources, which bounds its CPU time.
    max_sources: int = 8
    # A decision considers only this many of the idlest or smallest groups as targets.
    max_targets: int = 4

    # ---- Concurrency

    # A group sends this many shards at a time. One move is slower than the writes that a group can take.
    max_moves_per_source: int = 4
    # A machine takes part in one move at a time for this many of its processors or groups.
    processors_per_move: int = 3
    # A small machine takes part in this many moves at a time, so that one slow move does not block it.
    min_moves_per_machine: int = 2
    # One decision makes this many splits by size, and as many merges. That keeps up with writes of 2 GB/s.
    max_splits_or_merges: int = 32
    # One group gets this many of those splits, because it copies the sessions of each shard.
    max_splits_per_group: int = 8
    # One group gets as many of those merges, so that they keep up with its splits.
    max_merges_per_group: int = max_splits_per_group

    # ---- Full disks

    # A group that has used this share of a disk gives shards to groups with more room.
    full_share: float = 0.8
    # After such a move, the target's used share must be this much lower than the source's was.
    min_share_difference: float = 0.05
    # A move takes up to this long to show in the reported free space, because the source compacts with a delay.
    disk_delay_ms: int = 60_000

    # ---- Splits and merges

    # A shard of this size is split in the middle.
    split_bytes: int = 256 << 20
    # A shard that gets sequential keys must be this large before a new tail is split off.
    min_tail_split_bytes: int = 4 << 20
    # Splits by load stop at this mean number of shards per group, plus the shards that the amount of data
    # justifies. Shards below both `nearly_empty_bytes` and `max_merge_load` do not count.
    max_shards_per_group: int = 8
    # Merges stop at this mean number of shards per group.
    min_shards_per_group: int = 4
    # Two neighbours are merged only if their peak loads add up to less than this: about thirty writes per
    # second, however busy other shards are.
    max_merge_load: float = 100.0
    # The largest shard that a merge may produce. It is half of `split_bytes`, so the result is not split again
    # soon.
    max_merged_bytes: int = 128 << 20
    # A shard is merged only once this leader has recorded its peak load for this long, and since any restore.
    merge_warmup_ms: int = peak_memory_ms
    # One decision examines this many adjacent shards for a merge. The next decision continues from there.
    max_merge_candidates: int = 1000

    # ---- Sampled keys

    # Fewer sampled keys than this do not show where the load of a shard lies.
    min_sampled_keys: int = 32
    # Keys are sequential if, in each window, more than this fraction lies above this quantile of the previous
    # window.
    sequential_fraction: float = 0.8
    # A key is hot if it makes up more than this fraction of the samples.
    hot_key_fraction: float = 0.5
    # Each side of a split by load must get at least this fraction of the samples of all windows together.
    min_split_fraction: float = 0.2
    # Each side must also get at least this fraction of the samples of each single window.
    min_window_split_fraction: float = 0.1

    # ---- Cooldowns, which prevent oscillation

    # The period over which moves and merges are counted against their limit.
    rate_limit_window_ms: int = 3_600_000
    # A shard that has moved stays in its group for this long.
    move_cooldown_ms: int = 10 * 60_000
    # A shard below this size that was split off and moved has no cooldown, so that a new cluster finds its
    # balance with few shards.
    min_split_cooldown_bytes: int = 8 << 20
    # Keys do not return to a group that they left for this long. A drained group gets no shards for as long.
    return_cooldown_ms: int = 30 * 60_000
    # A shard that left a group with fewer bytes than this may return early if it has grown much, because its
    # keys are new.
    nearly_empty_bytes: int = 1 << 20
    # The factor by which such a shard must have grown.
    regrowth_factor: int = 10
    # The delay after the state machine rejects an operation, since an immediate retry is unlikely to fare
    # better.
    rejection_backoff_seconds: float = 10.0

    # ---- Slow groups

    # A group is slow if its writes take this many times as long as those of the median group.
    slow_ratio: float = 3.0
    # A write latency below this is never slow.
    min_slow_seconds: float = 0.005
    # A group's writes may take this multiple of the minimum RTT to its quorum longer, which allows for jitter.
    distance_factor: float = 1.5
    # The load of a slow group is multiplied by this weight.
    slow_load_weight: float = 2.0
    # A group that was slow within this time gets no shards.
    slow_cooldown_ms: int = 30_000
    # A group is very slow, and is drained, if its latency stays above this multiple of the median group's.
    very_slow_ratio: float = 5.0
    # A latency below this is never very slow.
    min_very_slow_seconds: float = 0.1
    # The period over which a group must be very slow, so that one slow sync or a short compaction does not
    # count.
    very_slow_period_ms: int = 30_000
    # Reports must cover this fraction of that period, and this fraction of them must be very slow.
    very_slow_fraction: float = 0.8
    # The time between two moves away from a very slow group.
    drain_interval_ms: int = 30_000
    # Above this load, high latency is queueing, so the group is not drained as slow. A cluster with this much
    # load in all is balanced, however low its mean is.
    queueing_load: float = 3000.0

    # ---- Logs and status

    # After this time without any report (more than two of the longest windows), the status says that no group
    # reports.
    no_reports_seconds: float = 25.0
    # The minimum time between two log lines about what a dry run would do.
    dry_run_log_seconds: float = 60.0


OPTIONS = BalancerOptions()
