"""The table of `status`, with a row for each replica or for each group."""

from collections import Counter
from collections.abc import Iterable

from shardkv.wire.status import ReplicaStatus, Statuses, leader_among, reachable
from shardkv.wire.util.text import format_size
from shardkv_ops.cli.shared.output import print_table
from shardkv_ops.observe.collecting.overview import Overview

NamedGroups = Iterable[tuple[str, Statuses]]


def print_replicas(overview: Overview, groups: NamedGroups) -> None:
    """Print a row for each controller and each replica."""
    rows = [
        (
            name,
            address,
            overview.role(address, status),
            *_raft_cells(status, replicas),
            _shards_cell(status),
            _size_cell(status),
        )
        for name, replicas in [("controller", overview.controllers), *groups]
        for address, status in replicas.items()
    ]
    if rows:
        print_table(("process", "address", "role", "term", "applied", "behind", "shards", "size"), rows)


def print_groups(overview: Overview, groups: NamedGroups) -> None:
    """Print a row for each group, with the lag of its slowest replica."""
    rows = []
    for name, replicas in [*groups, ("controller", overview.controllers)]:
        statuses = reachable(replicas)
        leader = leader_among(statuses.values())
        address = next((address for address, status in statuses.items() if status is leader), "NONE")
        slowest = min(statuses.values(), key=lambda status: status.applied_index, default=None)
        _, _, behind = _raft_cells(slowest, replicas)
        up = f"{len(statuses)}/{len(replicas)}"
        rows.append((name, address, up, behind, _shards_cell(leader), _size_cell(leader)))
    print_table(("group", "leader", "up", "behind", "shards", "size"), rows)


def _raft_cells(replica_status: ReplicaStatus | None, replicas: Statuses) -> tuple[object, ...]:
    """Return a replica's term, its applied index, and its lag behind the highest commit index in its group."""
    if replica_status is None:
        return "-", "-", "-"
    newest = max(other.commit_index for other in replicas.values() if other)
    return replica_status.term, replica_status.applied_index, newest - replica_status.applied_index


def _size_cell(replica_status: ReplicaStatus | None) -> str:
    """Return the approximate size of a leader's shards. The leader measures them one by one, on request."""
    if replica_status is None or not replica_status.is_leader:
        return ""
    shards = [*replica_status.shards.values(), *replica_status.brief.sizes]
    known = [shard.bytes for shard in shards if shard.has_size]
    is_partial = any(shard.is_size_partial for shard in shards)
    if not known or (is_partial and not any(known)):
        return "unknown" if is_partial else ""
    text = format_size(sum(known))
    if any(shard.estimated for shard in shards):
        text = f"about {text}"
    return f"at least {text}" if is_partial else text


def _shards_cell(replica_status: ReplicaStatus | None) -> str:
    """Return the number of a leader's shards in each state."""
    if replica_status is None or not replica_status.is_leader:
        return ""
    by_state = Counter(shard.state for shard in replica_status.shards.values())
    by_state += Counter(SERVING=replica_status.brief.omitted)
    return ", ".join(f"{count} {state.lower()}" for state, count in sorted(by_state.items()))
