"""What may grow with a cluster's age. The names are those of `counting.py`, which adds up all processes.

Any other count must grow by less than `NOISE_PER_EVENT`, so a leak of one item for each event is found.
"""

from dataclasses import replace

from shardkv.client.coordination import leases
from shardkv.client.core.commit import tickets
from shardkv.raft.protocol.state import MAX_TIMED_BROADCASTS
from shardkv.raft.quiet_groups.log_aging import AgingOptions
from shardkv.server.reports import key_survival
from shardkv.shardctrler.balance import heat
from shardkv.shardctrler.balance.options import OPTIONS
from shardkv.state import change_buffer, deduplication, touches

NOISE_PER_EVENT = 0.5
MAX_LINES_RATIO = 1.2  # The same calls and timers may execute this much more code in the older cluster.

# The census lowers these limits, so that its few events reach them.
BUFFER_BYTES = 8000
LOWERED_LIMITS = [
    (change_buffer, "MAX_BUFFER_BYTES", BUFFER_BYTES),
    (deduplication, "MAX_TOMBSTONES", 8),
    (deduplication, "MAX_FINAL_TOMBSTONES", 4),
    (heat, "MAX_COLUMNS", 8),
    (key_survival, "MAX_WITNESSES", 4),
    (leases, "OPTIONS", replace(leases.OPTIONS, max_contended_locks=4)),
    (tickets, "MAX_HOT_KEYS", 4),
    (touches, "PAGES", 2),
]
LOG_AGING = AgingOptions(interval_seconds=10.0, replay_entries=20, kept_entries=100)
MAX_LOG_ENTRIES = 2 * LOG_AGING.kept_entries

# These fill up to a limit. For them, the count is the length of the longest one, without its items' contents.
MAX_LENGTHS = {
    "Log._entries": MAX_LOG_ENTRIES,
    "MembershipHistory._history": MAX_LOG_ENTRIES,  # The changes of members that are in the log.
    "ChangeBuffer._items": BUFFER_BYTES // change_buffer.CHANGE_OVERHEAD_BYTES,
    "ChangeBuffer._commits": BUFFER_BYTES // change_buffer.CHANGE_OVERHEAD_BYTES,  # They go with their items.
    "ChangeBuffer._terms": BUFFER_BYTES // change_buffer.CHANGE_OVERHEAD_BYTES,
    "LeaseKeepAlive._contended": 4,
    "LeaderReads.sent_at": MAX_TIMED_BROADCASTS,
    "OlderCopyDetector._reported": 2,  # A leader keeps its last report to each follower.
    "HeatMap.columns": 8,
    "HeatMap._means": 32,  # It has one mean for each bit in the number of a column's readings.
    "TouchRing._hashes": 2 * touches.PAGE_BYTES,
    "LoadStatistics.windows": 2,  # Each group has a deque with a maximum length.
    "LoadStatistics._latest": 2,  # Each group that still reports has one report there.
    "LoadStatistics.peaks": 104,  # Twice the shards, and 100 more.
}
MAX_COSTS = {
    "entries to replay": 3 * LOG_AGING.replay_entries,
    # These read the load reports that are kept, of which a young cluster has fewer.
    "loop in LoadStatistics.migration_partners": 3 * OPTIONS.max_windows,
    "loop in ClusterView._detect_slow_groups": OPTIONS.max_windows + 1,
    "loop in _distance_seconds": OPTIONS.max_windows + 1,
    "loop in _latencies": OPTIONS.max_windows + 1,
    "loop in _sustained_latency": OPTIONS.max_windows + 1,
}

# ---- What is kept for ever, in items for each event. The loops over it are listed too.


def map_changes(count):
    """The history of the map has an offset and at most 80 bytes for each change, at each controller."""
    return {"MapHistory._offsets": count, "MapHistory._fields": 80 * count}


PER_SHARD = map_changes(4) | {
    "rows of mrow": 2,  # Each group that has had the shard stores its descriptor.
}

PER_GROUP = map_changes(3) | {
    # The controllers keep each join, and each group's last addresses.
    "MapHistory._group_changes": 12,
    "JoinRecords.joins": 2,
    "ControllerMachine._last_addresses": 1,
    "Group.addresses": 1,
    # The status of a controller lists the departed groups, and a whole map lists all joins.
    "status: loop in ControllerServer.status": 2,
    "status: loop in parse_json": 3,
    "status: loop in _parse_dict": 1,
    # The archiver knows where each group's archive ends.
    "Roster.members": 1,
    "Roster._joins": 1,
    "Member.addresses": 1,
    "Watermarks._newest": 3,
    "Watermarks._locks": 1,
    "Archiver._last_index": 1,
    "Archiver._last_term": 1,
    "ArchiverLeases.positions": 1,
    # Until it restarts, a process can look up each group that it has called. Four clerks call them here.
    "Router._former_addresses": 8,
    "Router._leaders": 4,
    "GroupClocks._clocks": 4,
    "GroupClocks._confirmed_at": 4,
    "Forwarder._readers": 1,
    "PeerClient._leaders": 1,
    "ShardFetcher._slots": 1,
    "Pacer._loads": 1,
    "CounterRate._sample": 2,
}

# Three controllers record each new address, as an addition and a removal.
PER_REPLICA = map_changes(3 * 2)

PER_NODE = {
    "NodeTable.nodes": 3,  # Each controller keeps the node's record.
    "NodeTable.events": 9,  # These end at `MAX_EVENTS`.
    "Monitor._removed_seen_at": 1,
    # The list of the nodes includes the decommissioned ones.
    "status: loop in NodeService.node_list": 2,
    "status: loop in Monitor.silent_seconds": 1,
    "status: loop in Survey.__init__": 1,
    "status: loop in Targets.__init__": 1,
    "status: loop in make_sites": 2,  # The line that builds a tuple counts twice.
    "status: loop in enforced_kinds": 1,
}
