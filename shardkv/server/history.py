"""Serves `kv.history`: pages of this group's change log (`state/change_log.py`), and what the log covers."""

from __future__ import annotations

from math import inf

from shardkv.raft.replica import Replica
from shardkv.shardctrler.feature_levels import LevelUpgrader
from shardkv.shardctrler.shard_map import inside, overlap
from shardkv.state.change_log import previous_ttls_of, values_of
from shardkv.state.machine import ShardMachine
from shardkv.state.ownership import Event, State
from shardkv.wire.calls import Code, ok_reply, reject
from shardkv.wire.kv.features import Feature
from shardkv.wire.kv.frames import after_prefix
from shardkv.wire.kv.history import HistoryPage, HistoryRequest, LoggedChange
from shardkv.wire.status import ChangeLogStatus
from shardkv.wire.upgrades import NO_VERSIONS_REASON


async def read_history(replica: Replica, machine: ShardMachine, payload: bytes, levels: LevelUpgrader) -> bytes:
    """Reply with the next page. Raises MalformedFrame, RaftError."""
    request = HistoryRequest.unpack(payload)
    await replica.read_barrier()
    if machine.ownership.config_num < request.config_num:
        return reject(Code.RETRY, f"it has not learned configuration {request.config_num} yet")
    if not machine.has_versions:
        return _reject_below_level(machine.gid, levels)
    log, after, through = machine.change_log, request.after, request.through or machine.applied.index
    is_trimmed = bool(request.through) and after < log.state.base
    with replica.guard_read():
        if not request.through:
            after = log.index_before(request.since_ms)
        rows, upto = log.rows_after(min(after, machine.applied.index))
    changes = [
        LoggedChange(version, row.wall_ms, key, value, previous, previous_ttl)
        for index, row in rows
        if index <= through and row.wall_ms >= request.since_ms
        for key, value, version, previous, previous_ttl in zip(
            row.keys, values_of(row), row.versions, row.previous, previous_ttls_of(row), strict=True
        )
        if inside(key, *request.span)
    ]
    covered_from_ms = _covered_from_ms(machine, request, replica.wall_ms())
    first_join = machine.ownership.joins[0]
    page = HistoryPage(changes, upto, through, covered_from_ms, is_trimmed, first_join, replica.wall_ms())
    return ok_reply(page.pack())


def _reject_below_level(gid: int, levels: LevelUpgrader) -> bytes:
    """Say why the group has no versions yet. Only a new group reaches their level by itself."""
    if levels.goal < Feature.VERSIONS.level:
        return reject(Code.BAD_REQUEST, NO_VERSIONS_REASON)
    reason = f"group {gid} is new, and has not reached feature level {Feature.VERSIONS.level} yet"
    if obstacles := levels.last_obstacles(Feature.VERSIONS.level):
        return reject(Code.BAD_REQUEST, f"{reason}: {'; '.join(obstacles)}")
    return reject(Code.RETRY, reason)


def _covered_from_ms(machine: ShardMachine, request: HistoryRequest, now_ms: int) -> int:
    """The time from which this group's log has no gap. Keys also have one if they came from a group whose log
    the caller does not read, because it has left the cluster, or if they came from a restore.
    """
    times = [machine.change_log.covered_from_ms(request.span)]
    first_joins = dict(sorted(request.joins, reverse=True))  # An earlier join of that id was another group's.
    for arrival in machine.change_log.state.arrivals:
        is_unread = arrival.joined < first_joins.get(arrival.source, inf)
        if is_unread and overlap(arrival.start, arrival.end, *request.span):
            times.append(arrival.wall_ms)
    for descriptor in machine.ownership.descriptors.values():
        incoming = [
            (each.peer, each.start, each.end) for each in descriptor.queue if each.event is Event.GAINED
        ]
        if descriptor.state is State.PULLING:
            incoming.append((descriptor.peer, descriptor.start, descriptor.end))
        for source, start, end in incoming:
            if (
                source
                and source.joined < first_joins.get(source.gid, inf)
                and overlap(start, end, *request.span)
            ):
                times.append(now_ms)
    return max(times)


def change_log_status(machine: ShardMachine) -> ChangeLogStatus:
    """The size of the log, and the time from which it has all retained changes. The log must be on."""
    log = machine.change_log
    spans = [(prefix, after_prefix(prefix)) for prefix in log.rule.prefixes]
    losses = [  # A restore, a recovery or a lost shard is an arrival without a source.
        each.wall_ms
        for each in log.state.arrivals
        if not each.source and any(overlap(each.start, each.end, *span) for span in spans)
    ]
    since_ms = max([*map(log.complete_from_ms, log.state.coverage), *losses])
    return ChangeLogStatus(size_bytes=log.size_bytes, since_ms=since_ms, newest_ms=log.newest_ms)
