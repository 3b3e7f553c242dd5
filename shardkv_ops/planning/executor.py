"""The control loop at the controllers' leader: poll the groups, plan, commit the plan, and send its requests.

The loop is level-triggered, so a new leader needs only its timers (`timers.py`). Nodes get their orders from
the committed state, in the replies to their heartbeats (`service.py`).
"""

import asyncio
import json
import logging
from collections.abc import Iterable, Mapping
from contextlib import suppress

from shardkv.raft import RaftError, format_incarnation
from shardkv.shardctrler import nodes_pb2 as pb
from shardkv.shardctrler import shardctrler_pb2 as ctl
from shardkv.shardctrler.machine import ControllerMachine
from shardkv.shardctrler.nodes.constants import CONTROLLERS
from shardkv.shardctrler.nodes.interface import PlannerContext
from shardkv.shardctrler.nodes.member_report import report_members
from shardkv.shardctrler.nodes.state import RUNNING, name_of
from shardkv.shardctrler.shard_map import Gid
from shardkv.wire.calls import NEW_LEADER, Code
from shardkv.wire.rpc.retries import call_once
from shardkv.wire.util.tasks import cancel_and_wait
from shardkv_ops.planning import planner
from shardkv_ops.planning.callbacks import call_back
from shardkv_ops.planning.lines import PlannerLine
from shardkv_ops.planning.monitor import Monitor
from shardkv_ops.planning.options import OPTIONS
from shardkv_ops.planning.planner import MemberChange, Plan, Transfer
from shardkv_ops.planning.reports import fetch_report

log = logging.getLogger("shardkv.planning.executor")

REQUEST_SECONDS = 35.0  # The timeout of a request to a group, which exceeds its own limit for one attempt.


class Executor:
    """Carries out the planner's steps while its controller replica leads a cluster of nodes."""

    def __init__(self, context: PlannerContext) -> None:
        self._replica = context.replica
        self._machine = context.machine
        self._dialer = context.dialer
        self._propose_join = context.propose_join
        self.archiver_record = context.archiver_record
        self.on_event = context.on_event
        self._clock = asyncio.get_running_loop().time
        self.options = OPTIONS
        self.plan = Plan()  # The plan of the last round.
        self._monitor = Monitor(self._clock(), OPTIONS)
        self._term = 0  # The term to which the monitor belongs.
        self._task: asyncio.Task[None] | None = None  # The loop.
        self._recalls: asyncio.Task[None] | None = None  # The repeated calls to the nodes and new replicas.
        self._requests: dict[Gid, asyncio.Task[None]] = {}  # Each group has at most one request in flight.
        self._failures: dict[Gid, PlannerLine] = {}  # Why the last request to a group has failed.
        self._woken = asyncio.Event()

    @property
    def monitor(self) -> Monitor:
        """The observations of the current term. Raises NotLeader."""
        self._replica.check_leader()
        if self._term != self._replica.term:
            self._term = self._replica.term
            self._monitor = Monitor(self._clock(), self.options)
            self.plan = Plan(waits=[PlannerLine(NEW_LEADER)])
            self._failures = {}
        return self._monitor

    def start_if_due(self) -> None:
        """Start the loop if this replica leads. Call this whenever its state may have changed."""
        if self._machine.nodes.founding and self._replica.is_leader and self._task is None:
            self._task = asyncio.get_running_loop().create_task(self._run())
            self._task.add_done_callback(self._on_done)

    def _on_done(self, task: asyncio.Task[None]) -> None:
        self._task = None
        error = None if task.cancelled() else task.exception()
        if error is not None:
            self._replica.fail(error)

    def wake(self) -> None:
        """Begin the next round soon."""
        self._woken.set()

    async def stop(self) -> None:
        await cancel_and_wait(self._task, self._recalls, *self._requests.values())

    async def _run(self) -> None:
        while self._replica.is_leader:
            self._woken.clear()
            with suppress(RaftError):  # The next round, or the next leader, plans the same steps.
                await self._run_round()
            polling = self.options.seconds_per_group * len(self._machine.config.groups)
            await asyncio.sleep(max(self.options.busy_round_seconds, polling))
            has_work = self.plan.change or self.plan.doing or self.plan.requests
            awaits_nodes = NEW_LEADER in self.plan.waits  # This term has had no complete round yet.
            if not has_work and not awaits_nodes:
                with suppress(TimeoutError):
                    async with asyncio.timeout(self.options.idle_round_seconds):
                        await self._woken.wait()

    async def _run_round(self) -> None:
        monitor, machine = self.monitor, self._machine
        # Only this loop changes assignments. So after the barrier, every report is newer than they are.
        await self._replica.read_barrier()
        running = {each.gid for each in machine.nodes.replicas.values() if each.state in RUNNING}
        await self._call_back(monitor)
        polled = await self.poll(sorted({CONTROLLERS, *running, *machine.config.groups}))
        if self.monitor is not monitor:
            return  # A new term has begun meanwhile.
        table, now = machine.nodes, self._clock()
        self._excuse_forgotten_groups(polled)
        monitor.record_reports(polled, table, machine.config, machine.known_groups, now, self.archiver_record())
        if not monitor.is_complete(table, now):
            return
        seen = monitor.observe(table, now)
        plan = planner.plan(
            table,
            machine.config,
            machine.known_groups,
            seen,
            machine.lost_groups,
            self.options,
            omitted_groups(machine),
        )
        requested = {request.report.gid for request in plan.requests}
        self._failures = {gid: reason for gid, reason in self._failures.items() if gid in requested}
        plan.waits += list(self._failures.values())[: planner.MAX_WAITS]
        self.plan = plan
        if plan.change is not None:
            rejection = await self.commit(plan.change)
            if rejection:
                plan.waits.append(PlannerLine(rejection))
                return
        for request in plan.requests:
            gid = request.report.gid
            if gid not in self._requests:
                if isinstance(request, Transfer):
                    monitor.transferred_at[gid] = now
                self._requests[gid] = asyncio.get_running_loop().create_task(self._send(request))

    def _excuse_forgotten_groups(self, polled: Mapping[Gid, pb.GroupReport | None]) -> None:
        """Count a departed group as up to date if `rebuild-map` has dropped its joins, as `status` does.

        The controllers reject such a group, so it never learns another map, and nobody may wait for that.
        """
        machine = self._machine
        forgotten = omitted_groups(machine)
        for gid, report in polled.items():
            if gid in forgotten and report is not None:
                report.config_num = machine.config.num

    async def _call_back(self, monitor: Monitor) -> None:
        """Wait only for the first call to each process, so that dropped packets delay a single round."""
        first, again = monitor.due_calls(self._machine.nodes, self._machine.known_groups, self._clock())
        if self._recalls is None or self._recalls.done():
            if self._recalls is not None:
                self._recalls.result()  # This raises the error of the last calls, if they had one.
            self._recalls = asyncio.create_task(call_back(self._dialer, monitor, again, self.options))
        await call_back(self._dialer, monitor, first, self.options)

    async def poll(self, gids: Iterable[Gid]) -> dict[Gid, pb.GroupReport | None]:
        """Fetch the reports of these groups. Raises RaftError."""
        machine, last = self._machine, self.monitor.reports
        # The last known leader is tried first.
        addresses = {gid: [last[gid].leader] if gid in last else [] for gid in gids}
        for _, replica in sorted(machine.nodes.replicas.items()):
            if replica.state in RUNNING and replica.gid in addresses:
                addresses[replica.gid].append(replica.address)
        slots = asyncio.Semaphore(self.options.max_concurrent_polls)

        async def fetch(gid: Gid) -> pb.GroupReport | None:
            if gid == CONTROLLERS:
                with suppress(RaftError):
                    own = await report_members(self._replica, gid, machine.level)
                    return own if own.members else None
                return None
            listed = machine.config.groups.get(gid)
            known = list(dict.fromkeys([*addresses[gid], *(listed.addresses if listed else ())]))
            async with slots:
                timeout = self.options.call_seconds
                from_all = listed is None  # The followers of a departed group may still be in use.
                return await fetch_report(self._dialer, machine.nodes, gid, known, timeout, from_all)

        reports = await asyncio.gather(*map(fetch, addresses))
        return dict(zip(addresses, reports, strict=True))

    async def commit(self, change: pb.NodeChange) -> str:
        """Commit a change. Returns the reason if it was rejected. Raises RaftError."""
        request = ctl.AdminRequest(nodes=change.SerializeToString(deterministic=True))
        propose = self._propose_join if change.joins else self._propose
        reply = ctl.AdminReply.FromString(await propose(request))
        if not reply.refusal:
            for event in change.events:
                log.info("nodes: %s%s", event.what, f": {event.reason}" if event.reason else "")
                self.on_event(event)
        return reply.message if reply.refusal else ""

    async def _propose(self, request: ctl.AdminRequest) -> bytes:
        return await self._replica.propose(request.SerializeToString())

    async def _send(self, request: MemberChange | Transfer) -> None:
        report = request.report
        if isinstance(request, Transfer):
            method, payload = "kv.transfer", str(request.to).encode()
        else:
            method, payload = "raft.members", _encode(request)
        try:
            result = await call_once(self._dialer, report.leader, method, payload, REQUEST_SECONDS)
        finally:
            del self._requests[report.gid]
        self._failures.pop(report.gid, None)
        if result.code not in (Code.OK, Code.NOT_LEADER):  # The next round finds the new leader.
            text = f"a request to {name_of(report.gid)} has failed: {result.detail}"
            self._failures[report.gid] = PlannerLine(text, [report.gid])
        self.wake()


def _encode(request: MemberChange) -> bytes:
    """The payload of `raft.members`. It names the reported membership, so a delayed request changes nothing."""

    def members(
        voters: Mapping[int, str], learners: Mapping[int, str], disks: Mapping[int, int]
    ) -> dict[str, object]:
        known = {number: format_incarnation(disk) for number, disk in disks.items() if disk}
        return {"voters": voters, "learners": learners, "disks": known}

    before = request.report.members
    made_for = members(
        {each.replica: each.address for each in before if each.is_voter},
        {each.replica: each.address for each in before if not each.is_voter},
        {each.replica: each.incarnation for each in before},
    )
    wanted = members(request.voters, request.learners, request.incarnations)
    return json.dumps(wanted | {"made_for": made_for}).encode()


def omitted_groups(machine: ControllerMachine) -> set[Gid]:
    """The departed groups whose joins `rebuild-map` has dropped. They cannot be declared lost."""
    departed = set(machine.known_groups) - machine.config.groups.keys()
    return departed - {record.gid for record in machine.join_records()}
