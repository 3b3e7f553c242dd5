"""Starts, monitors and stops a local cluster, for `shardkv up` and `shardkv down`.

Admins can replace replicas and remove groups without these commands. So each start and each stop also updates
the plan (`local_plan.py`) from what the cluster reports.
"""

from __future__ import annotations

import time
from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from typing import Protocol, TypeVar

from shardkv.admin.errors import Failed
from shardkv.admin.session import Session
from shardkv.admin.startup import departed_replicas, reasons_to_keep
from shardkv.observe.collecting.overview import Overview
from shardkv.process.local_cluster import PROXIES, Cluster, ClusterError, Interrupted, Process, sync_members
from shardkv.process.lost_disks import lost_replicas, repair_advice
from shardkv.process.secret_file import BadSecretFile
from shardkv.process.supervision import ExitMonitor, stop_started
from shardkv.shardctrler.client import AccessDenied, ControllerUnavailable
from shardkv.wire.rpc.status import INTERACTIVE_TIMEOUT_SECONDS
from shardkv.wire.security.tls import BadCertificate

MEMBERS_TIMEOUT_SECONDS = 2.0  # The timeout for querying the current members before the cluster is stopped.
POLL_SECONDS = 0.5  # The interval at which `up` checks for processes that have exited.
# After one of these errors, the plan is not updated. So even a cluster whose secret is lost can be stopped.
QUERY_ERRORS = (ControllerUnavailable, AccessDenied, BadSecretFile, BadCertificate, Failed)

T = TypeVar("T")


class SessionRunner(Protocol):
    """Runs `work` in a new session with the cluster, and returns its result."""

    def __call__(self, work: Callable[[Session], Awaitable[T]]) -> T: ...


class NeedsRepair(Failed):
    """The cluster does not serve every key. Its processes keep running, because a repair needs them."""


class Lifecycle:
    """The start and the stop of one local cluster."""

    def __init__(
        self,
        cluster: Cluster,
        with_session: SessionRunner,
        usage_error: type[Exception],
        notify: Callable[[str], None],
    ) -> None:
        """`with_session` raises `usage_error` for unusable TLS options. `notify` shows a warning."""
        self.cluster = cluster
        self._with_session = with_session
        self._query_errors = (*QUERY_ERRORS, usage_error)
        self._notify = notify

    def start(
        self,
        interrupted: Callable[[], bool],
        on_started: Callable[[int, int], None],
        verify: Callable[[list[Process], set[int]], None],
    ) -> list[Process]:
        """Start the processes that are down, and return them. Raises Failed, NeedsRepair, Interrupted.

        `on_started` gets the number of started processes, and the number that were running already. `verify`
        waits until the cluster serves. It gets the list of started processes, to which it adds any that it
        starts, and a set, to which it adds each group before it lets that group join.
        """
        cluster = self.cluster
        if all(process.running for process in cluster.replicas("controller", 0)):
            running = {process.gid for process in cluster.members if process.running}
            self._note_departed([gid for gid in cluster.gids() if gid not in running])
        down = [process for process in cluster.members if not process.running]
        new = [process for process in down if not process.has_data and process.role not in PROXIES]
        admitted = set[int]()  # The groups that have joined during this start, and so may own shards.
        try:
            started = cluster.start_all()
            on_started(len(started), len(cluster.members) - len(down))
            departed = self._with_session(
                lambda session: departed_replicas(session, cluster, started, interrupted)
            )
            lost = lost_replicas(cluster)
            try:
                verify(started, admitted)
            except (Failed, ControllerUnavailable):
                # Include departed groups, because a migration may still be waiting for their data.
                self._advise_repair(lost)
                raise
            # Only now is it known whether a group continues without a lost replica, as after `shardkv recover`.
            self._advise_repair([process for process in lost if process not in departed])
            self._restart_empty(departed)
        except (ClusterError, Failed, ControllerUnavailable) as error:
            cannot_start = isinstance(error, ClusterError) or interrupted()
            kept = stop_started(cluster, down if cannot_start else new, admitted)
            if interrupted():
                raise Interrupted(f"interrupted while starting{kept}") from None
            if cannot_start or new:
                raise Failed(f"{error}{kept}") from None
            raise NeedsRepair(
                f"{error}\nThe processes go on, so that you can repair the cluster: see `shardkv admin status`"
            ) from None
        return started + departed

    def monitor(self, interrupted: Callable[[], bool]) -> None:
        """Report processes that exit, until Ctrl-C. Another `up` can restart them."""
        monitor = ExitMonitor(self.cluster)
        while not interrupted():
            time.sleep(POLL_SECONDS)
            for line in monitor.poll():
                self._notify(line)

    def stop(self) -> int:
        """Stop all processes of the cluster, and return how many were running."""
        cluster = self.cluster
        retired = 0
        if any(process.running for process in cluster.members):
            with suppress(*self._query_errors):
                overview = self._with_session(lambda session: session.overview(MEMBERS_TIMEOUT_SECONDS))
                retired = update_members(cluster, overview, self._notify)
                self._note_departed([gid for gid in cluster.gids() if gid not in overview.config.groups])
        return retired + cluster.stop_all()

    def stop_group(self, gid: int) -> int:
        """Stop a group that has left, and return how many of its processes were running. Raises Failed."""
        cluster = self.cluster
        if gid not in cluster.gids():
            raise Failed(f"the cluster in {cluster.directory} has no group {gid}")
        reasons = self._with_session(
            lambda session: reasons_to_keep(session, [gid], INTERACTIVE_TIMEOUT_SECONDS)
        )
        if reasons[gid]:
            raise Failed(reasons[gid])
        cluster.left = sorted({*cluster.left, gid})
        return cluster.stop([process for process in cluster.processes if process.gid == gid])

    def _note_departed(self, gids: Sequence[int]) -> None:
        """Record which of these groups have left and are not needed, so that `up` does not start them.

        A group with a lost disk is skipped, because `up` must advise on its repair, or start it anew.
        """
        cluster = self.cluster
        skipped = {process.gid for process in cluster.processes if process.is_lost}.union(cluster.left)
        gids = [gid for gid in gids if gid not in skipped]
        if not gids:
            return
        with suppress(*self._query_errors):
            reasons = self._with_session(
                lambda session: reasons_to_keep(session, gids, MEMBERS_TIMEOUT_SECONDS)
            )
            cluster.left += [gid for gid in gids if not reasons[gid]]

    def _restart_empty(self, departed: Sequence[Process]) -> None:
        """Restart departed groups on their empty directories. All shards are served, so no data is missing."""
        for process in departed:
            self.cluster.start(process)
        for gid in sorted({process.gid for process in departed}):
            addresses = ",".join(self.cluster.addresses("group", gid))
            self._notify(
                f"group {gid} has left, and its directories are empty, so it begins anew: "
                f"`shardkv admin join {gid} {addresses}` lets it in"
            )

    def _advise_repair(self, lost: Sequence[Process]) -> None:
        for line in repair_advice(self.cluster, lost):
            self._notify(line)


def update_members(cluster: Cluster, overview: Overview, notify: Callable[[str], None]) -> int:
    """Update the plan to the groups' current members, stop replaced replicas, and return their number."""
    for change in sync_members(cluster, overview.members()):
        notify(change)
    return cluster.stop([process for process in cluster.processes if process.retired])
