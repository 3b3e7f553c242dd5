"""Raft consensus for one group of replicas. This package is independent of keys, shards and the shard map.

Other packages import only the names in `INTERFACE` below, directly from `shardkv.raft`. A service implements
`StateMachine`, starts a `Replica` with `open_or_repair`, and calls its `receive_from` and `attach`. It then
writes with `Replica.propose`, and reads its state after `Replica.read_barrier`. Both may raise a `RaftError`.
`tests/check/test_raft_interface.py` lists the few files that need more, such as the readers of a stored log.

Begin with `replica.py`. A proposed command passes these in order:

    replica.py      stamps the command with the time, and waits for its reply
    protocol/       the algorithm as a pure core, which appends the command to its log in memory
    node.py         drives the core: feeds in ticks and messages, and persists and sends what comes out
    wal.py          syncs the entry to the write-ahead log, with `disk.py`
    transport.py    meanwhile sends it to the followers; `bypass.py` lets heartbeats overtake a large message,
                    and `piggyback.py` adds the version of the users to each batch
    applier.py      once a majority has synced it, passes it to the state machine (`machine.py`) for the reply
    compaction.py   later drops the entry from the log

A read waits in `read_barriers.py` instead. `interfaces.py` describes the disk and the network, which the
simulator replaces. `errors.py` has the exceptions, and `service.py` the RPC handling that groups and
controllers share.

The other folders keep a group running over time:

    catch_up/       brings a replica that is far behind up to date
    membership/     changes the members, also after the loss of a disk or of the quorum
    integrity/      detects and repairs corrupt data
    monitoring/     reports health, readiness and free space
    leadership/     moves leadership to a suitable replica
    quiet_groups/   expires sessions and bounds the log while few writes arrive
    relay/          calls other groups through a third replica, if a link is broken

It may import `raft/` and `wire/`.
"""

# The imports below are for type checkers, which take them as this package's exports.
# mypy: implicit-reexport
# ruff: noqa: F401

from importlib import import_module
from typing import TYPE_CHECKING

# The names of the interface, by the module that defines them.
INTERFACE = {
    # A replica, and its start.
    "replica": ("Hooks", "Replica", "ReplicaOptions", "wall_ms"),
    "integrity.repair": ("StateStore", "open_or_repair", "record_corruption"),
    # Its disk and its network. The simulator has its own.
    "interfaces": ("Directory", "ReplicaTransport"),
    "disk": ("UNREADABLE_ERRNOS", "RealDirectory", "Unreadable", "unreadable_as_corruption"),
    "transport": ("TcpTransport",),
    # The state machine that a service provides, and the entries that it gets.
    "machine": ("STAMP", "InMemoryMachine", "StateFile", "StateMachine", "check_level", "unstamp"),
    "catch_up.snapshot": ("SnapshotSink", "SnapshotSource"),
    "protocol.messages": ("NO_NODE", "Entry", "EntryKind", "Index", "NodeId", "SnapshotMeta", "Term"),
    # The errors.
    "errors": (
        "Busy",
        "CorruptLog",
        "CorruptState",
        "DirectoryInUse",
        "NewerFormat",
        "NotLeader",
        "OutcomeUnknown",
        "OutOfSpace",
        "RaftError",
        "StorageError",
        "WrongDirectory",
    ),
    # The members and their quorums.
    "protocol.membership": ("Membership", "format_incarnation", "has_quorum", "majority"),
    "membership.incarnations": ("IncarnationTracker",),
    "membership.reconfigure": ("end_recovery", "transfer_before_stop"),
    # The calls that groups and controllers serve alike.
    "service": ("change_members", "reply_for_error", "transfer_leader"),
    "monitoring.readiness": ("ReplicaReadiness",),
    "relay.service": ("Relay",),
    "relay.dialer": ("RelayingDialer",),
    # The tasks that run beside a replica.
    "quiet_groups.timekeeper": ("Timekeeper",),
    "quiet_groups.idle_sessions": ("IdleSessions",),
    "leadership.preference": ("keep_preferred_leader",),
    "leadership.certificate_monitor": ("monitor_certificate",),
    "monitoring.disk_monitor": ("SPACE_POLL_SECONDS", "monitor_disk_space"),
    # The space on its disk, and the log that it keeps for readers outside the group.
    "protocol.space": ("FULL_RESERVE_DIVISOR", "Space", "spare_bytes"),
    "catch_up.retention": ("RetentionLeases",),
    # What it observes.
    "monitoring.status": ("pace_status", "quorum_rtt_seconds", "raft_stats", "raft_status"),
    "monitoring.health": ("check_health",),
    "monitoring.log_progress": ("follower_delay",),
    "monitoring.stall": ("STALL_SECONDS",),
}

if TYPE_CHECKING:
    from shardkv.raft.catch_up.retention import RetentionLeases
    from shardkv.raft.catch_up.snapshot import SnapshotSink, SnapshotSource
    from shardkv.raft.disk import UNREADABLE_ERRNOS, RealDirectory, Unreadable, unreadable_as_corruption
    from shardkv.raft.errors import (
        Busy,
        CorruptLog,
        CorruptState,
        DirectoryInUse,
        NewerFormat,
        NotLeader,
        OutcomeUnknown,
        OutOfSpace,
        RaftError,
        StorageError,
        WrongDirectory,
    )
    from shardkv.raft.integrity.repair import StateStore, open_or_repair, record_corruption
    from shardkv.raft.interfaces import Directory, ReplicaTransport
    from shardkv.raft.leadership.certificate_monitor import monitor_certificate
    from shardkv.raft.leadership.preference import keep_preferred_leader
    from shardkv.raft.machine import STAMP, InMemoryMachine, StateFile, StateMachine, check_level, unstamp
    from shardkv.raft.membership.incarnations import IncarnationTracker
    from shardkv.raft.membership.reconfigure import end_recovery, transfer_before_stop
    from shardkv.raft.monitoring.disk_monitor import SPACE_POLL_SECONDS, monitor_disk_space
    from shardkv.raft.monitoring.health import check_health
    from shardkv.raft.monitoring.log_progress import follower_delay
    from shardkv.raft.monitoring.readiness import ReplicaReadiness
    from shardkv.raft.monitoring.stall import STALL_SECONDS
    from shardkv.raft.monitoring.status import pace_status, quorum_rtt_seconds, raft_stats, raft_status
    from shardkv.raft.protocol.membership import Membership, format_incarnation, has_quorum, majority
    from shardkv.raft.protocol.messages import NO_NODE, Entry, EntryKind, Index, NodeId, SnapshotMeta, Term
    from shardkv.raft.protocol.space import FULL_RESERVE_DIVISOR, Space, spare_bytes
    from shardkv.raft.quiet_groups.idle_sessions import IdleSessions
    from shardkv.raft.quiet_groups.timekeeper import Timekeeper
    from shardkv.raft.relay.dialer import RelayingDialer
    from shardkv.raft.relay.service import Relay
    from shardkv.raft.replica import Hooks, Replica, ReplicaOptions, wall_ms
    from shardkv.raft.service import change_members, reply_for_error, transfer_leader
    from shardkv.raft.transport import TcpTransport
else:

    def __getattr__(name: str) -> object:
        """Load only the name's own module, because many commands need an error or a type, but no replica."""
        for module, names in INTERFACE.items():
            if name in names:
                return getattr(import_module(f"shardkv.raft.{module}"), name)
        raise AttributeError(f"module 'shardkv.raft' has no attribute {name!r}")
