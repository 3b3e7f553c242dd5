"""Checks the cluster time of log entries: it never falls, and follows transactions and migrations."""

from collections.abc import Iterable, Mapping, Sequence

from shardkv import shardkv_pb2 as pb
from shardkv.raft.machine import unstamp
from shardkv.raft.protocol.messages import Entry, EntryKind
from shardkv.state.machine import ShardMachine
from shardkv_addons.backup.history.consistent_cut import consistent_cut, events_in


def check_never_falls(machine: ShardMachine, entries: Sequence[Entry]) -> None:
    """Call this before the entries are applied. It holds however many clocks are wrong."""
    if machine.has_cluster_time:
        times = [machine.wall_ms, *times_of(entries).values()]
        assert times == sorted(times), f"the time of group {machine.gid} falls at entry {entries[0].index}"


def times_of(entries: Iterable[Entry]) -> dict[int, int]:
    """The wall time of each command, by its index."""
    return {each.index: unstamp(each)[0].wall_ms for each in entries if each.kind is EntryKind.COMMAND}


def check_every_cut(logs: Mapping[int, Sequence[Entry]]) -> None:
    """Check that the entries up to any time depend on no later one. No step may have been logged twice."""
    times = {gid: times_of(entries) for gid, entries in logs.items()}
    events = {
        gid: events_in(pb.LoggedEntry(index=each.index, kind=each.kind, data=each.data) for each in entries)
        for gid, entries in logs.items()
    }
    for at_ms in {times[gid][event.index] for gid in logs for event in events[gid]}:
        cut = {
            gid: max((index for index, wall_ms in dated.items() if wall_ms <= at_ms), default=0)
            for gid, dated in times.items()
        }
        assert consistent_cut(cut, events) == cut, f"the cut at {at_ms} divides a transaction or a migration"
