"""Typed views of the JSON document that a replica returns for `kv.status` and `ctl.status`.

A reply is parsed once, where it arrives. Each field is named after its JSON key, so a field cannot be renamed.
A cluster may run several releases at once: a missing or null key gives the field's default, and an unknown key
is ignored. Commands print `document`, which is the reply with all of its keys.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field, fields
from typing import Any

from shardkv.shardctrler.shard_map import Gid, ShardId

Json = dict[str, Any]


def _known_keys(cls: Any, document: Json) -> Json:
    """The items of `document` that are not null and that the dataclass `cls` has a field for."""
    return {each.name: document[each.name] for each in fields(cls) if document.get(each.name) is not None}


@dataclass(frozen=True)
class ShardStatus:
    """The state of one shard at one replica."""

    document: Json
    state: str = ""  # The name of an `ownership.State`, or RESTORING.
    epoch: int = 0
    waiting: int = 0  # The number of map changes and session copies that are pending for the shard.
    reads: int = 0
    writes: int = 0
    # Only a leader measures the size. While `partial` is set, the values are lower bounds.
    bytes: int = 0
    keys: int = 0
    partial: bool = False
    estimated: bool = False  # The values come from table files, or the shard has changed since its scan.
    # During a migration, these give the other group, the phase of the copy, and its progress.
    peer: Gid = 0
    copying: str = ""
    copied_bytes: int = 0
    copied_seconds: float = 0.0
    left_bytes: int = 0
    bytes_per_second: int = 0  # It is 0 until the rate is known. Older servers send none.
    # For a stuck migration, these give its age, a message, and a code. Older servers send no code.
    stuck_seconds: float = 0.0
    why: str = ""
    reason: str = ""

    @property
    def has_size(self) -> bool:
        return "bytes" in self.document

    @property
    def is_size_partial(self) -> bool:
        """Whether the shard has its data here, but only a lower bound of its size is known so far."""
        return self.state not in ("PULLING", "ABSENT") and (self.partial or not self.has_size)


@dataclass(frozen=True)
class Members:
    """A Raft membership. Each field maps replica numbers, as text, to addresses, or to "" if unknown."""

    voters: dict[str, str] = field(default_factory=dict)
    outgoing: dict[str, str] = field(default_factory=dict)  # The old voters, during joint consensus.
    learners: dict[str, str] = field(default_factory=dict)

    def everyone(self) -> list[tuple[str, str]]:
        """(replica number, address) for the members of all three kinds."""
        return [*self.voters.items(), *self.outgoing.items(), *self.learners.items()]


@dataclass(frozen=True)
class ReplicaStatus:
    """The status of one replica of a group or of the controller. Use `parse` to create it."""

    document: Json

    # ---- Raft
    gid: Gid = 0  # The controller has 0.
    replica: int = 0
    role: str = ""
    leader: str = ""  # The leader's address, if it is known.
    preferred_leader: int = 0
    term: int = 0
    commit_index: int = 0
    applied_index: int = 0
    last_index: int = 0
    last_term: int = 0
    log_bytes: int = 0
    members: Members = Members()
    lost_replicas: list[int] = field(default_factory=list)  # `shardkv recover` has removed these voters.

    # ---- Storage
    space: str = "ENOUGH"  # ENOUGH, LOW or FULL.
    free_bytes: int = 0
    volume: Json = field(default_factory=dict)  # The ID, size and reserve of the file system, if known.
    state_bytes: int = 0
    snapshot_rejection: str = ""  # Why this replica has rejected the last Raft snapshot.
    # The leader describes each follower that needs a Raft snapshot or the entries after it.
    catching_up: dict[str, Json] = field(default_factory=dict)
    read_only: bool = False
    disk: str = "ok"  # Any other text describes a disk that hangs.
    disks: Json = field(default_factory=dict)  # The incarnations of this disk and of the other members' disks.
    damage: Json = field(default_factory=dict)  # The history of corruption, and the progress of a repair.
    log_cut: Json = field(default_factory=dict)  # The torn write that was truncated from the log at startup.
    forgot: dict[str, int] = field(default_factory=dict)  # Acknowledged entries that were lost, by follower.

    # ---- Process and security
    cluster: str = ""
    wall_ms: int = 0
    connections: Json = field(default_factory=dict)
    certificates: Json = field(default_factory=dict)  # Empty without TLS.
    secrets: list[str] | None = None  # The ids of the cluster secrets that the process accepts.
    lacks: list[str] = field(default_factory=list)  # The protections that an exposed process is missing.
    knows_users: bool = True
    knows_processes: bool = False
    users_version: int | None = None
    latency: dict[str, list[int]] = field(default_factory=dict)  # Histograms for "reads" and "writes".
    config_num: int = 0

    # ---- Groups only
    incarnation: str = ""
    shards: dict[ShardId, ShardStatus] = field(default_factory=dict)
    undecided: Json = field(default_factory=dict)  # The oldest transaction that cannot be resolved.
    locks: int = 0
    watchers: int = 0
    watch_window_seconds: int | None = None
    expiry_late_ms: int = 0
    read_snapshots: Json = field(default_factory=dict)  # Their number, age and size. Older servers send none.
    backup_views: int = 0  # The number of backups that are reading from this replica.

    # ---- Controller only
    auto: Json = field(default_factory=dict)  # The state of the balancer.
    has_map: bool = False
    has_nodes: bool = False
    in_doubt: bool = False  # After `shardkv recover`, the latest map changes may be missing.
    strangers: list[Json] = field(default_factory=list)  # The groups that follow another shard map.
    departed: dict[str, list[str]] = field(default_factory=dict)  # Addresses of groups that have left.
    recently_departed: list[Gid] = field(default_factory=list)
    users_age_seconds: float = 0.0

    @classmethod
    def parse(cls, document: Json) -> ReplicaStatus:
        """Parse a status reply. Raises AttributeError or ValueError if it has another shape."""
        values: Json = _known_keys(cls, document) | {"document": document}
        values["members"] = Members(**_known_keys(Members, values.get("members", {})))
        values["shards"] = {
            int(shard): ShardStatus(**_known_keys(ShardStatus, status) | {"document": status})
            for shard, status in values.get("shards", {}).items()
        }
        # Older releases use the key `room`, and PLENTY for ENOUGH.
        space = values.get("space") or document.get("room", "ENOUGH")
        values["space"] = "ENOUGH" if space == "PLENTY" else space
        return cls(**values)

    @property
    def is_leader(self) -> bool:
        return self.role == "leader"

    @property
    def log_position(self) -> tuple[int, int]:
        """Orders logs as Raft's election restriction does. Older releases do not report their last entry."""
        if "last_term" not in self.document:
            return self.term, self.last_index or self.applied_index
        return self.last_term, self.last_index

    @property
    def has_wrong_disk(self) -> bool:
        """Whether the group has registered another disk for this replica, and so rejects it."""
        return bool(self.disks.get("known_as"))

    @property
    def wall_ahead_ms(self) -> float:
        """How far this replica's wall clock is ahead of the cluster's median. The overview adds this key."""
        return float(self.document.get("wall_ahead_ms", 0))


# The statuses of replicas by address. None stands for a replica that did not reply.
Statuses = dict[str, ReplicaStatus | None]


def leader_among(statuses: Iterable[ReplicaStatus | None]) -> ReplicaStatus | None:
    """The leader's status. If several replicas claim to lead, the one with the highest term wins."""
    leaders = [status for status in statuses if status and status.is_leader]
    return max(leaders, key=lambda status: status.term, default=None)


def reachable(replicas: Mapping[str, ReplicaStatus | None]) -> dict[str, ReplicaStatus]:
    """The statuses of the replicas that replied, by address."""
    return {address: status for address, status in replicas.items() if status}


def documents(replicas: Statuses) -> dict[str, Json | None]:
    """The replies by address, for JSON output."""
    return {address: status.document if status else None for address, status in replicas.items()}
