"""The overview of a cluster whose controllers do not serve the map, collected by crawling from any process.

An *overview* is the status of every replica (`overview.py`). Normally the shard map, which the controllers
keep, says where the replicas are. A cluster may run with or without nodes. A *silent* address is one that does
not reply, and has None in the overview.

A node names its replicas, the controllers and the other nodes. A replica names its group's members, and a
controller also its nodes. Each address is called as soon as it is known, and a silent machine names nothing.
So the crawl takes about one timeout, however many machines are silent.

Two reserved group numbers appear here: `CONTROLLERS` is 0, and `SUPERVISORS` stands for nodes and for addresses
of unknown kind. The *candidates* of a host name are its several addresses (`wire/rpc/candidates.py`).
"""

import asyncio
from collections.abc import Awaitable, Callable, Iterable, Sequence

from shardkv.shardctrler.client import ATTEMPT_SECONDS, ControllerClient, ControllerUnavailable
from shardkv.shardctrler.nodes.constants import CONTROLLERS, SUPERVISORS
from shardkv.shardctrler.shard_map import Config, Gid
from shardkv.wire.calls import BRIEF, WITHOUT_SIZES, Reason, Rejection
from shardkv.wire.rpc.interface import Dialer
from shardkv.wire.rpc.status import fetch_status
from shardkv.wire.status import NodeReport, reachable
from shardkv_ops.observe.collecting.fan_out import FanOut
from shardkv_ops.observe.collecting.group_statuses import drop_non_members
from shardkv_ops.observe.collecting.node_reports import fetch_node_report
from shardkv_ops.observe.collecting.overview import (
    Overview,
    add_lookup_failures,
    subtract_median_clock,
)
from shardkv_ops.planning.options import OPTIONS

MAX_CALLS = 10 * OPTIONS.max_nodes  # The crawl visits at most this many addresses.


async def overview_or_outage(
    fetching: Awaitable[Overview],
    controller: ControllerClient,
    dialer: Dialer,
    timeout: float,
    status_timeout: float,
    is_brief: bool = False,
) -> Overview:
    """The result of `fetching` or, if `controller` gets it no map within `timeout`, what the crawl finds.

    The crawl runs alongside the end of that time, so it neither prolongs the wait nor is out of date.
    """

    def crawl() -> Awaitable[Overview]:
        return _Crawl(dialer, status_timeout, is_brief).run(controller.address_list.with_fallbacks())

    async def crawl_early() -> Overview | None:
        two_attempts = min(timeout, 2 * ATTEMPT_SECONDS)  # Before that, a failure means little.
        await asyncio.sleep(max(timeout - status_timeout, two_attempts))
        return await crawl() if controller.current_failure is not None else None

    crawling = asyncio.ensure_future(crawl_early())
    try:
        return await fetching
    except ControllerUnavailable as error:
        # `crawl_early` gives None if the controllers had not failed when it woke up.
        overview = await crawling or await crawl()
        overview.failure = error
        return overview
    finally:
        crawling.cancel()


class _Crawl:
    """One crawl. Each visit is a task, which adds what it learns to the overview, and begins further visits."""

    def __init__(self, dialer: Dialer, timeout: float, is_brief: bool = False) -> None:
        self._dialer = dialer
        self._timeout = timeout
        self._overview = Overview(Config(), is_brief=is_brief)
        self._payload = WITHOUT_SIZES + BRIEF if is_brief else WITHOUT_SIZES
        self._fan_out = FanOut(dialer)
        self._tasks = asyncio.TaskGroup()
        # An address may be visited twice: under `SUPERVISORS` to learn what it is, and then under its group.
        self._visited: set[tuple[Gid, str]] = set()
        self._unknown: dict[str, Rejection | None] = {}  # These given addresses have not said what they are.

    async def run(self, addresses: Sequence[str]) -> Overview:
        overview = self._overview
        async with self._tasks:
            self._visit(SUPERVISORS, addresses, self._visit_any)
        if overview.has_nodes:
            self._complete_nodes()
            self._drop_old_controllers()
        else:  # Without nodes, the given addresses can only be those of controllers.
            overview.controllers = dict.fromkeys(self._unknown) | overview.controllers
            overview.rejections |= {address: each for address, each in self._unknown.items() if each}
        for gid in (CONTROLLERS, *overview.groups):
            drop_non_members(overview.replicas(gid), overview.rejections)
        # The replies have arrived in any order.
        overview.reports = dict(sorted(overview.reports.items()))
        overview.controllers = dict(sorted(overview.controllers.items()))
        overview.groups = {gid: dict(sorted(each.items())) for gid, each in sorted(overview.groups.items())}
        subtract_median_clock(overview)
        add_lookup_failures(overview, self._dialer)
        return overview

    def _complete_nodes(self) -> None:
        """Add the nodes that have not replied, and drop those that belong to no cluster and nobody lists."""
        overview, reports = self._overview, self._overview.reports
        listed = {address for report in reports.values() if report for address in report.nodes}
        # If no node lists any, each address of unknown kind that is not a controller's counts as a node.
        expected = listed or self._unknown.keys() - overview.controllers.keys()
        for address in sorted(expected):
            if not self._dialer.candidates(address):  # A name for several machines is not a node.
                reports.setdefault(address, None)
        for address, report in list(reports.items()):
            is_empty = report and not report.nodes and not report.is_member
            if is_empty and listed and address not in listed:
                del reports[address]  # It may have replied under an alias.
        overview.rejections |= {at: each for at, each in self._unknown.items() if each and at in reports}

    def _drop_old_controllers(self) -> None:
        """Without a controller's own word, trust the nodes that have seen the latest `init --recover`."""
        overview = self._overview
        reports = [report for report in overview.reports.values() if report and report.controllers]
        if reports and not reachable(overview.controllers):
            # A generation counts how often `init --recover` has replaced the controllers.
            newest = max(report.generation for report in reports)
            current = {at for report in reports if report.generation == newest for at in report.controllers}
            overview.controllers = dict.fromkeys(current)

    def _visit(self, gid: Gid, addresses: Iterable[str], visit: Callable[[Gid, str], Awaitable[None]]) -> None:
        """Start a task that calls `visit` for each address that was not yet visited under `gid`."""

        async def run(address: str) -> None:
            async with self._fan_out.admit([address]):
                await visit(gid, address)

        for address in addresses:
            if address and (gid, address) not in self._visited and len(self._visited) < MAX_CALLS:
                self._visited.add((gid, address))
                self._tasks.create_task(run(address))

    async def _visit_any(self, _: Gid, address: str) -> None:
        """Visit a node, a controller, or a name for several of them."""
        rejections: dict[str, Rejection] = {}
        redirects: dict[str, str] = {}
        status = await fetch_status(
            self._dialer, address, "ctl.status", self._timeout, rejections=rejections, redirects=redirects
        )
        self._visit(SUPERVISORS, self._dialer.candidates(address), self._visit_any)
        if status:
            self._visit(CONTROLLERS, [address], self._visit_replica)
            return
        # A node redirects the call to a controller, or says that it has no cluster yet.
        rejection = rejections.get(address)
        is_node = redirects or (rejection and rejection.reason is Reason.NOT_FOUNDED)
        report = await fetch_node_report(self._dialer, address, self._timeout) if is_node else None
        if report:
            self._add_node(report)
        else:
            self._unknown[address] = rejection

    def _add_node(self, report: NodeReport) -> None:
        self._overview.reports[report.address] = report
        self._visit(SUPERVISORS, report.nodes, self._visit_any)
        self._visit(CONTROLLERS, report.controllers, self._visit_replica)
        for replica in report.replicas:
            self._visit(replica.gid, [replica.address], self._visit_replica)

    async def _visit_replica(self, gid: Gid, address: str) -> None:
        """Record a replica's status, and visit its group's members and the nodes that it names."""
        overview = self._overview
        method, payload = ("kv.status", self._payload) if gid else ("ctl.status", b"")
        status = await fetch_status(self._dialer, address, method, self._timeout, payload, overview.rejections)
        replicas = overview.groups.setdefault(gid, {}) if gid else overview.controllers
        if status and any(each.replica == status.replica for each in reachable(replicas).values()):
            return  # One controller may have two names.
        if status and status.gid != gid:
            status = None  # Another group uses this address now.
        replicas[address] = status
        if status:
            self._visit(gid, (at for _, at in status.members.everyone()), self._visit_replica)
            self._visit(SUPERVISORS, status.nodes, self._visit_any)
