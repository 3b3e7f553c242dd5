"""The group's side of the protocol that takes a read snapshot: probes, write barriers and their releases.

Safety depends only on the log. `state/barriers.py` defines a barrier, which *stands* from its log entry until
its release. What the leader keeps in memory here only affects liveness: who may raise a barrier next
(`budget.py`), and when a barrier's time is up. A standing barrier that this leader does not *hold* for a clerk
is *orphaned*, and is released at once. That covers a timeout, a clerk that gave up, and the barriers of an
earlier leader.
"""

import asyncio
from bisect import bisect_left
from collections.abc import Callable
from dataclasses import dataclass, replace
from itertools import islice
from math import ceil

from shardkv.raft import Busy, Index, OutOfSpace, RaftError, Replica
from shardkv.server.service import CallHandler, Service, StatusRequest
from shardkv.server.snapshots.budget import BarrierBudget
from shardkv.server.snapshots.options import DEFAULT_OPTIONS, SnapshotOptions
from shardkv.server.snapshots.store import SnapshotStore
from shardkv.server.transaction_recovery import TransactionResolver
from shardkv.state import commands
from shardkv.state.machine import ShardMachine
from shardkv.wire.calls import BUCKETS, ok_reply
from shardkv.wire.kv.key_ranges import NO_KEYS, KeyRanges
from shardkv.wire.kv.snapshots import MAX_REQUEST_BYTES, Action, Outcome, Peer, SnapshotReply, SnapshotRequest
from shardkv.wire.rpc.fairness import OWNER
from shardkv.wire.status import ReadSnapshots, ReplicaStatus
from shardkv.wire.util.tasks import cancel, cancel_and_wait


@dataclass(slots=True)
class _HeldBarrier:
    """A barrier that this leader has proposed, and keeps standing for its clerk."""

    owner: str
    proposed_at: float
    ranges: KeyRanges  # The ranges that the clerk has requested.
    timer: asyncio.TimerHandle | None = None
    report: SnapshotReply | None = None  # The reply that the clerk got once the transactions had drained.


class SnapshotService(Service):
    """Serves `kv.snapshot` at one replica. Call `on_state_change` whenever the state may have changed while
    barriers stand.
    """

    def __init__(
        self,
        replica: Replica,
        machine: ShardMachine,
        resolver: TransactionResolver,
        is_full: Callable[[], bool],
        options: SnapshotOptions = DEFAULT_OPTIONS,
    ) -> None:
        """`is_full` returns whether full disks keep the group from committing anything."""
        self._replica, self._machine, self._resolver = replica, machine, resolver
        self._is_full, self._options = is_full, options
        self._loop = asyncio.get_running_loop()
        self.store = SnapshotStore(replica, machine, options)
        self._budget = BarrierBudget(options, self._loop.time())
        self._held: dict[bytes, _HeldBarrier] = {}  # By snapshot id.
        self._opening: dict[bytes, str] = {}  # The owner of each snapshot whose OPEN entry is in flight.
        self._releasing: asyncio.Task[None] | None = None
        # A histogram, by `BUCKETS`, of how long this leader's barriers rejected writes, and the sum.
        self.barrier_counts = [0] * (len(BUCKETS) + 1)
        self.barrier_seconds = 0.0
        # Called before a snapshot, because its TTLs are as of the last logged time.
        self.request_tick: Callable[[], None] = lambda: None

    def handlers(self) -> dict[str, CallHandler]:
        return {"kv.snapshot": self._on_snapshot}

    async def _on_snapshot(self, payload: bytes) -> bytes:
        reply = await self.handle(SnapshotRequest.unpack(payload))
        return ok_reply(reply.pack())

    async def handle(self, request: SnapshotRequest) -> SnapshotReply:
        """Serve one request of a clerk. Raises RaftError."""
        if request.action is Action.SCOPE:
            return SnapshotReply(ranges=request.ranges)  # Access control has narrowed them.
        if request.action is Action.REFRESH:
            self.store.refresh(request.id)
            return SnapshotReply()
        self._check_leader()
        match request.action:
            case Action.PROBE:
                return await self._probe(request)
            case Action.BARRIER:
                return await self._raise_barrier(request)
            case Action.OPEN:
                return await self._open(request)
            case _:
                return await self._close(request.id, request.user_tag)

    def status(self, request: StatusRequest) -> ReplicaStatus:
        """A holder is a user, or without logins a client's host. Only the opening leader knows it."""
        snapshots = list(self.store.open.values())  # The oldest one is first.
        sees_holders = not request.visibility.prefixes
        holders = {snapshot.owner for snapshot in snapshots if snapshot.owner}
        summary = ReadSnapshots(
            open=len(snapshots),
            oldest_seconds=round(self._loop.time() - snapshots[0].opened_at) if snapshots else 0,
            holders=sorted(holders) if sees_holders else [],
            held_bytes=self.store.held_bytes,
            barriers=len(self._machine.barriers.standing),
        )
        return ReplicaStatus(read_snapshots=summary)

    async def stop(self) -> None:
        for id in list(self._held):
            self._stop_holding(id)
        self.store.stop()
        await cancel_and_wait(self._releasing)

    # ---- Probes

    async def _probe(self, request: SnapshotRequest) -> SnapshotReply:
        """Find out whether a barrier would succeed, without pausing any write."""
        if self._is_full():
            raise OutOfSpace("the group's disks are full, so it cannot log a snapshot")
        self._check_capacity()
        await self._replica.read_barrier()  # A leader without a quorum must not cause barriers elsewhere.
        self.request_tick()
        if not await self._outlast_prepared(request.ranges):
            return SnapshotReply(Outcome.PREPARED)
        now = self._loop.time()
        if not self._budget.enqueue(request.id, now):
            raise self._busy(f"{self._options.max_tickets} snapshots are waiting for this group")
        return replace(
            self._machine.snapshot_steps.served(request.ranges),
            wait_ms=ceil(self._budget.wait_seconds(request.id, now) * 1000),
            peers=self._migration_peers(request.ranges),
        )

    async def _outlast_prepared(self, ranges: KeyRanges) -> bool:
        """Wait until the transactions that are prepared now are decided, and return whether they were in time.

        Those that are overdue would keep a barrier from draining, so this starts their recovery.
        """
        deadline = self._loop.time() + self._options.overdue_seconds
        waiting = list(islice(self._resolver.prepared_writers(ranges), self._options.max_probed_transactions))
        while waiting and self._loop.time() < deadline:
            await self._replica.wait_for_ready()
            self._check_leader()
            waiting = [key for key in waiting if self._resolver.is_unchanged(key)]
        for key in waiting:
            self._resolver.start(key)
        return not waiting

    def _migration_peers(self, ranges: KeyRanges) -> tuple[Peer, ...]:
        """The groups that may serve the shards which are migrating to or from this group, or have left it."""
        peers = {
            redirect.group.gid: redirect.group.addresses
            for redirect in self._machine.ownership.redirects()
            if ranges.overlaps(redirect.start, redirect.end)
        }
        return tuple(peers.items())

    def _check_capacity(self) -> None:
        """Raise Busy unless the caller may open one more snapshot."""
        options = self._options
        owner = OWNER.get()
        # A snapshot counts from its barrier on, and only once, whichever steps it is in.
        owners = {id: snapshot.owner for id, snapshot in self.store.open.items()} | self._opening
        owners |= {id: held.owner for id, held in self._held.items()}
        if len(owners) >= options.max_open:
            raise self._busy(f"{len(owners)} snapshots are open in this group, which is the limit")
        if owner and list(owners.values()).count(owner) >= options.max_open_per_user:
            raise self._busy(f"{owner} has {options.max_open_per_user} open snapshots, which is the limit")

    def _busy(self, reason: str) -> Busy:
        return Busy.after(reason, self._options.retry_seconds)

    def _check_leader(self) -> None:
        self._replica.check_running()
        self._replica.check_leader()

    # ---- Barriers

    async def _raise_barrier(self, request: SnapshotRequest) -> SnapshotReply:
        """Log a barrier, and reply once the prepared transactions under it have drained."""
        id, now = request.id, self._loop.time()
        if id in self._held or not self._budget.has_ticket(id) or self._budget.wait_seconds(id, now):
            return SnapshotReply(Outcome.NOT_ADMITTED)
        self._check_capacity()
        hold_seconds = min(request.hold_ms / 1000, self._options.max_hold_seconds)
        held = self._held[id] = _HeldBarrier(OWNER.get(), now, request.ranges)
        self._budget.begin(id, now, 2 * hold_seconds)  # The commit may take as long as the hold.
        try:
            index = (await self._propose(request)).index
            # After each `await`, the barrier may have been given up: by a CLOSE, its timer, or `stop`.
            if self._held.get(id) is held:
                held.timer = self._loop.call_later(hold_seconds, self._abandon, id)
            while self._held.get(id) is held and index in self._machine.barriers.standing:
                report = self._machine.snapshot_steps.report(request.ranges, index)
                if report.outcome is not Outcome.PREPARED:
                    held.report = report if report.outcome is Outcome.OK else None
                    return report
                await self._replica.wait_for_ready()
                self._check_leader()
            return SnapshotReply(Outcome.RELEASED)
        finally:
            if held.report is None and self._held.get(id) is held:
                self._abandon(id)

    async def _open(self, request: SnapshotRequest) -> SnapshotReply:
        """Open the snapshot. With a barrier, it covers the reported ranges, and its entry is the release."""
        id = request.id
        if request.barrier:
            held = self._held.get(id)
            if held is None or held.report is None or held.report.index != request.barrier:
                return SnapshotReply(Outcome.RELEASED)
            request = replace(request, ranges=held.report.ranges)
            if len(request.pack()) > MAX_REQUEST_BYTES:
                # The shards' boundaries have enlarged the entry beyond the limit of a request. The
                # barrier's ranges fit. They may add a shard that has arrived since the report, but the clerk
                # reads each key only at the group that has reported it.
                request = replace(request, ranges=held.ranges)
            self._stop_holding(id)
        elif id in self._held or id in self._opening or not self._budget.has_ticket(id):
            return SnapshotReply(Outcome.NOT_ADMITTED)
        else:
            self._check_capacity()
        owner = self._opening[id] = OWNER.get()
        try:
            reply = await self._propose(request)
        finally:
            self._opening.pop(id, None)
            self.on_state_change()  # If the entry was not logged, its barrier is orphaned now.
        if id in self.store.open:
            self.store.open[id].owner = owner
            self._budget.discard(id)
        return reply

    async def _close(self, id: bytes, user_tag: int) -> SnapshotReply:
        if user_tag and id in self.store.open and self.store.open[id].user_tag not in (0, user_tag):
            return SnapshotReply(Outcome.NOT_OWNER)
        self._budget.discard(id)
        if id in self._held:
            self._abandon(id)
        elif id in self.store.open or id in self._opening:
            await self._propose(SnapshotRequest(Action.CLOSE, id))
        return SnapshotReply()

    async def _propose(self, request: SnapshotRequest) -> SnapshotReply:
        return SnapshotReply.unpack(await self._replica.propose(commands.read_snapshot(request.pack())))

    def _stop_holding(self, id: bytes) -> None:
        held = self._held.pop(id)
        now = self._loop.time()
        cancel(held.timer)
        self._budget.end(id, now)
        self.barrier_counts[bisect_left(BUCKETS, now - held.proposed_at)] += 1
        self.barrier_seconds += now - held.proposed_at

    def _abandon(self, id: bytes) -> None:
        """Give up a barrier, so that it is released without a snapshot."""
        self._stop_holding(id)
        self.on_state_change()

    # ---- Orphaned barriers

    def on_state_change(self) -> None:
        if self._releasing is None and self._orphaned_barriers():
            self._releasing = self._loop.create_task(self._release_orphaned_barriers())

    def _orphaned_barriers(self) -> dict[Index, bytes]:
        """The snapshot ids of the barriers that this replica must release, by log index."""
        if not self._replica.is_leader:
            return {}
        return {
            index: barrier.snapshot_id
            for index, barrier in self._machine.barriers.standing.items()
            if not self._is_attended(index, barrier.snapshot_id)
        }

    def _is_attended(self, index: Index, id: bytes) -> bool:
        """Whether a standing barrier is held for a clerk, or an OPEN entry in flight will release it."""
        held = self._held.get(id)
        if held is None:
            return id in self._opening
        # Until the report, the barrier's index is unknown. Afterwards, any other barrier of that id is older.
        return held.report is None or held.report.index == index

    async def _release_orphaned_barriers(self) -> None:
        try:
            while orphaned := self._orphaned_barriers():
                releases = (SnapshotRequest(Action.CLOSE, id, NO_KEYS, index) for index, id in orphaned.items())
                results = await asyncio.gather(*map(self._release, releases))
                if not all(results):
                    await asyncio.sleep(self._options.retry_seconds)
        finally:
            self._releasing = None

    async def _release(self, request: SnapshotRequest) -> bool:
        try:
            await self._propose(request)
        except RaftError:
            return False
        return True
