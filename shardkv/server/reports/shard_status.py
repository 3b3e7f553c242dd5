"""The shards in the status of a replica, which `admin status` shows."""

from collections.abc import Iterable, Mapping, Set

from shardkv.raft import Replica
from shardkv.server.migration.tasks import LeaderTasks
from shardkv.server.reports.sizes import ShardSize, ShardSizes
from shardkv.server.service import Service, StatusRequest
from shardkv.shardctrler.queries.visibility import KeyVisibility
from shardkv.state.machine import ShardMachine
from shardkv.state.ownership import ShardDescriptor, State
from shardkv.state.shard_load import ShardWork
from shardkv.wire.brief_status import abbreviate
from shardkv.wire.status import ReplicaStatus, ShardStatus

# The status text for each phase of a migration's copy.
COPY_PHASES = ("exactly-once records", "data", "changes since")
# A status has no boundaries if they are larger in total. In hex, they might exceed the size limit of a reply.
# While the controllers are down, a clerk then cannot learn of a split or merge from the group.
MAX_BOUNDARY_BYTES = 4 << 20


class ShardStatusService(Service):
    """Adds the shards to the status. Its `stop` ends the scans that measure their sizes."""

    def __init__(self, replica: Replica, machine: ShardMachine, tasks: LeaderTasks, sizes: ShardSizes) -> None:
        self._replica, self._machine, self._tasks, self._sizes = replica, machine, tasks, sizes
        self._totals = OperationTotals()

    def status(self, request: StatusRequest) -> ReplicaStatus:
        may_measure = self._replica.is_leader and request.with_sizes
        sizes = self._sizes.all() if may_measure else self._sizes.outgoing()
        status = ReplicaStatus(shards=shard_statuses(self._machine, self._tasks, sizes, request.visibility))
        if overdue_seconds := self._tasks.map_overdue_seconds():
            status.map_overdue_seconds = overdue_seconds
        if recovery := self._tasks.recovery_status():
            status.recovery = recovery
        if self._tasks.gate.may_be_outdated:
            status.may_be_outdated = True
        if self._tasks.gate.is_closed:
            for row in status.shards.values():
                if row.is_served:
                    row.state = "RECOVERING"
        reads, writes = map(request.visibility.round_counter, self._totals.update(self._machine.loads.values()))
        status.total_reads, status.total_writes = reads, writes
        if request.is_brief:
            status = abbreviate(status, self._replica.is_leader)
        elif not request.visibility.prefixes and (arrivals := self._tasks.arrivals()):
            status.arrivals = arrivals  # Their sizes would tell a restricted user about the keys of others.
        self._add_boundaries(status.shards)
        return status

    def _add_boundaries(self, rows: Mapping[int, ShardStatus]) -> None:
        descriptors = self._machine.ownership.descriptors
        copies = [descriptors[shard] for shard in rows if descriptors[shard].is_complete]
        if sum(len(each.start) + len(each.end) for each in copies) <= MAX_BOUNDARY_BYTES:
            for each in copies:
                rows[each.shard].start, rows[each.shard].end = each.start.hex(), each.end.hex()

    async def stop(self) -> None:
        await self._sizes.stop()


class OperationTotals:
    """Sums up the counters of all shards. The sums never shrink, because that would look like a restart."""

    def __init__(self) -> None:
        self._present: set[ShardWork] = set()
        self._departed = ShardWork()  # The sums of the shards that have left or were merged.

    def update(self, loads: Iterable[ShardWork]) -> tuple[int, int]:
        """Return the reads and the writes, given the counters of the present shards."""
        previous, self._present = self._present, set(loads)
        for load in previous - self._present:
            self._departed.reads += load.reads
            self._departed.writes += load.writes
        counted = [self._departed, *self._present]
        return sum(load.reads for load in counted), sum(load.writes for load in counted)


def shard_statuses(
    machine: ShardMachine, tasks: LeaderTasks, sizes: Mapping[int, ShardSize], visibility: KeyVisibility
) -> dict[int, ShardStatus]:
    """The status of each shard that the group has or expects, restricted to the caller's visibility."""
    descriptors = machine.ownership.descriptors.values()
    session_sources = {descriptor.session_source for descriptor in descriptors if descriptor.session_source}
    return {
        descriptor.shard: visibility.redact_shard(
            descriptor.start,
            descriptor.end,
            _shard_status(machine, descriptor, sizes, session_sources) | tasks.status(descriptor),
        )
        for descriptor in descriptors
        if descriptor.state is not State.ABSENT or descriptor.queue
    }


def _shard_status(
    machine: ShardMachine,
    descriptor: ShardDescriptor,
    sizes: Mapping[int, ShardSize],
    session_sources: Set[int],
) -> ShardStatus:
    """The status of one shard. Other shards are still copying the session entries of `session_sources`."""
    load = machine.loads.get(descriptor.shard)
    waiting = len(descriptor.queue)
    # A copy of session entries counts as a pending change at both of its shards.
    if descriptor.session_source:
        waiting += 1
    if descriptor.shard in session_sources:
        waiting += 1
    status = ShardStatus(
        state=descriptor.state.name if descriptor.restore_lock is None else "RESTORING",
        epoch=descriptor.epoch,
        waiting=waiting,
        writes=load.writes if load else 0,
        reads=load.reads if load else 0,
    )
    if waiting:
        status.queued_peers = sorted({event.peer.gid for event in descriptor.queue if event.peer})
    if descriptor.skipped_keys:
        status.has_skipped_keys = True
    if descriptor.restore_lock is not None:
        status.restoring = descriptor.restore_lock.name
    if descriptor.peer is not None:
        status.peer = descriptor.peer.gid
    if descriptor.state is State.PULLING:
        status.copying = COPY_PHASES[descriptor.cursor.phase]
    if descriptor.shard in sizes:
        status.bytes, status.keys, is_partial, is_estimate = sizes[descriptor.shard]
        if is_partial:
            status.partial = True
        if is_estimate:
            status.estimated = True
    return status
