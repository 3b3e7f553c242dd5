"""The order of the keys in a group's status.

A status is encoded in the order in which its fields were set. That would make the output of `admin status`
depend on which service provides a field, and on the order in which the services stop. So it is fixed here.
"""

from shardkv.wire.status import ReplicaStatus

KEY_ORDER = (
    "throttled",
    "archive",
    "change_log",
    "gid",
    "controllers",
    "users_version",
    "config_num",
    "incarnation",
    "joined",
    "level",
    "knows_level",
    "floor_obstacles",
    "limits",
    "operations",
    "expiry_late_ms",
    "locks",
    "watchers",
    "watch_window_seconds",
    "read_snapshots",
    "backup_views",
    "is_archived",
    "read_only",
    "scrub",
    "undecided",
    "shards",
    "total_reads",
    "total_writes",
)


def in_key_order(status: ReplicaStatus) -> ReplicaStatus:
    """A copy whose fields follow `KEY_ORDER`. Other fields come last, so a new one need not be listed."""
    fields = vars(status)
    listed = {key: fields[key] for key in KEY_ORDER if key in fields}
    return ReplicaStatus(**listed) | status
