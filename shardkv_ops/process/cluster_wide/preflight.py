"""Preflight checks: before the controllers propose a risky admin request, they query the affected processes.

The controllers' state machine is deterministic and cannot query anything. So it would accept changes that make
keys wait for a group that is down, or that lock processes out. These checks run before the proposal, for every
kind of client: the command line, the library and gRPC. Where that helps, they first return shards to their
source (`shardctrler/locating/redirects.py`). Otherwise they reject the request. The request's `force` flag
skips them.
"""

import asyncio
from collections import Counter
from collections.abc import Awaitable, Callable, Iterable, Sequence
from contextlib import suppress

from shardkv.raft import Busy
from shardkv.shardctrler import shardctrler_pb2 as pb
from shardkv.shardctrler.client import ControllerUnavailable
from shardkv.shardctrler.draft import Draft
from shardkv.shardctrler.locating.redirects import RedirectGuard
from shardkv.shardctrler.locating.whereabouts import poll_group
from shardkv.shardctrler.machine import ANY_INCARNATION
from shardkv.shardctrler.rejections import AdminRejection, RejectionCode
from shardkv.shardctrler.server import ControllerServer
from shardkv.shardctrler.shard_map import Config, Gid, Group, ShardId
from shardkv.wire.calls import WITHOUT_SIZES, Code, HandshakeFailed, Unreachable
from shardkv.wire.rpc.interface import Dialer
from shardkv.wire.rpc.status import StatusRejected, fetch_status, request_status
from shardkv.wire.status import ReplicaStatus, leader_among
from shardkv.wire.util.address import check_user_address
from shardkv_ops.observe.collecting.group_statuses import gather_statuses
from shardkv_ops.observe.collecting.overview import STATUS_TIMEOUT_SECONDS, Overview
from shardkv_ops.observe.diagnosing.capacity import describe_shortage, stored_bytes
from shardkv_ops.observe.diagnosing.migrations import blocked_migrations
from shardkv_ops.observe.diagnosing.node_summary import placement_problems
from shardkv_ops.observe.symptoms.login_problems import LOGIN_ADVICE
from shardkv_ops.process.cluster_wide.process_list import take_census
from shardkv_ops.process.cluster_wide.revocation_checks import (
    check_admin_remains,
    check_revocation,
)

CALL_SECONDS = 2.0
# The longest time that a join waits for a group that is still starting.
STARTING_SECONDS = 3.0
POLL_SECONDS = 0.2  # The interval at which such a group is polled.
MAX_GID = (1 << 63) - 1


class PreflightChecks:
    """Runs the preflight checks on the controllers' leader."""

    def __init__(
        self, server: ControllerServer, dialer: Dialer, fetch_overview: Callable[[], Awaitable[Overview]]
    ) -> None:
        """`fetch_overview` collects the status of every process."""
        self._server, self._dialer, self._collect_overview = server, dialer, fetch_overview

    async def check(self, request: pb.AdminRequest, draft: Draft | None = None) -> str:
        """Check a request. Returns a warning for the caller, which is usually empty. Raises AdminRejection.

        With a `draft`, shards return to their sources only there.
        """
        match request.WhichOneof("op"):
            case "join":
                warning = await self._check_join(request.join.groups, _limit(STARTING_SECONDS, request))
                await self._return_shards(request, draft)
                return warning
            case "move":
                is_target_up = await self._has_leader(request.move.gid, _limit(STATUS_TIMEOUT_SECONDS, request))
                await self._return_shards(request, draft)
                return "" if is_target_up else _describe_dead_target(request.move.gid)
            case "rebalance" | "nodes":
                await self._return_shards(request, draft)
            case "leave" if not request.leave.force:
                warning = await self._check_leave(request)
                await self._return_shards(request, draft)
                return warning
            case "split" if not request.split.force:
                await self._check_split_or_merge(request.split.shard)
            case "merge" if not request.merge.force:
                await self._check_split_or_merge(request.merge.shard, self._merged_neighbour(request.merge))
            case "access_control" if request.access_control.enabled and not request.access_control.force:
                await self._check_logins(", or use --force")
            case "restore_accounts":
                accounts = self._server.machine.accounts
                if not accounts.enabled and pb.Accounts.FromString(request.restore_accounts).enabled:
                    await self._check_logins()
            case "revoke":
                revoke = pb.Revoke.FromString(request.revoke)
                check_admin_remains(self._server.machine.accounts, revoke, request.user)
                ids = {each.id for each in revoke.certificates}
                await check_revocation(self._server, self._dialer, ids, revoke.force, revoke.allows_silent)
        return ""

    @property
    def _config(self) -> Config:
        return self._server.machine.config

    async def _fetch_overview(self) -> Overview:
        """Raises Busy if the controllers lose their leader meanwhile, so that the caller retries."""
        try:
            return await self._collect_overview()
        except ControllerUnavailable as error:
            raise Busy(f"the request could not be checked: {error}") from None

    # ---- Changes of the shard map

    def _merged_neighbour(self, merge: pb.MergeShard) -> ShardId | None:
        """The right shard of a merge, or None if the request does not concern two neighbours of one group."""
        left = self._config.by_id.get(merge.shard)
        if left is None or (right := self._config.right_neighbour(left)) is None:
            return None
        is_requested = not merge.right or merge.right == right.id
        return right.id if is_requested and right.gid == left.gid else None

    async def _check_split_or_merge(self, shard: ShardId, neighbour: ShardId | None = None) -> None:
        """Reject a split or merge of a shard that is migrating to a group that is down.

        The source, which serves the shard meanwhile, has it under its old id, while clients would use the new
        ids. So its keys could be unavailable until the target is back, and the migration could no longer be
        undone. `neighbour` is the other shard of a merge, which belongs to the same group.
        """
        descriptor = self._config.by_id.get(shard)
        if descriptor is None or await self._has_leader(descriptor.gid):
            return  # Either the state machine rejects the request, or the migration can proceed.
        blocked = blocked_migrations(await self._fetch_overview())
        reason = next((blocked[each] for each in (shard, neighbour) if each in blocked), None)
        if reason is not None:
            raise AdminRejection(
                RejectionCode.UNSAFE,
                f"{reason}. With --force the command goes on, but the move can then no longer be undone, and "
                "the shard's keys may be unavailable until it ends",
            )

    async def _check_leave(self, request: pb.AdminRequest) -> str:
        """Check that the data fits, and that each shard which migrates to a leaving group that is down can
        return to its source. Returns a warning about the sources and targets that are down.
        """
        config = self._config
        gids = set(request.leave.gids)
        present = [config.groups[gid] for gid in sorted(gids & config.groups.keys())]
        statuses = await asyncio.gather(*map(self._statuses, present))
        leaders = {group.gid: leader_among(each) for group, each in zip(present, statuses, strict=True)}
        warning = await self._check_targets(config, request, leaders.values())
        down = {gid for gid, leader in leaders.items() if leader is None}
        if not down or not config.groups.keys() - gids:
            return warning  # All leaving groups are up, or none would remain, which the state machine rejects.
        overview = await self._fetch_overview()
        blocked = [each for each in blocked_migrations(overview).values() if each.target in down]
        for each in blocked:
            if not each.is_served or each.source_has_left:
                effect = "the shard cannot move on" if each.is_served else "the shard's keys are unavailable"
                raise AdminRejection(
                    RejectionCode.UNSAFE,
                    f"{each}. With --force group {each.target} leaves, and {effect} until it replies",
                )
        warnings = [
            f"group {gid} has no leader that replies, so any data that it has stays unavailable: start or "
            "repair it"
            for gid in sorted(down)
            if overview.config.incarnations.get(gid)  # A group gets no data until it has registered its join.
        ]
        return "; ".join(filter(None, [*warnings, warning]))

    async def _check_targets(
        self, config: Config, request: pb.AdminRequest, leaders: Iterable[ReplicaStatus | None]
    ) -> str:
        """Reject a leave whose shards do not fit on their targets' disks. Returns a warning about the targets
        that are down.
        """
        sizes = {
            shard: size
            for leader in leaders
            if leader and leader.volume
            for shard, size in stored_bytes(leader).items()
        }
        arriving = Counter[Gid]()
        with suppress(AdminRejection):  # The state machine rejects an invalid request.
            change = self._server.machine.plan_change(request)
            for move in change.moves if change else ():
                assert move.target is not None
                arriving[move.target.gid] += sizes.get(move.shard, 0)
        targets = sorted(arriving)
        arriving = +arriving  # This drops the groups that get no bytes.
        replies = await asyncio.gather(*(self._statuses(config.groups[gid], WITHOUT_SIZES) for gid in targets))
        replicas = {gid: list(filter(None, each)) for gid, each in zip(targets, replies, strict=True)}
        shortage = describe_shortage(arriving, replicas)
        if shortage:
            raise AdminRejection(
                RejectionCode.UNSAFE,
                f"the remaining groups cannot hold the data: {shortage}. Add a group, free some space, or move "
                "large shards first. With --force the command goes on, and the moves wait for space",
            )
        return "; ".join(
            f"{_describe_dead_target(gid)}, and keep the leaving groups running"
            for gid in targets
            if leader_among(replicas[gid]) is None
        )

    async def _return_shards(self, request: pb.AdminRequest, draft: Draft | None) -> None:
        redistributor = draft or self._server.redistributor
        await RedirectGuard(redistributor.machine, redistributor, self._dialer, request).return_shards()

    async def _has_leader(self, gid: Gid, timeout: float = STATUS_TIMEOUT_SECONDS) -> bool:
        """Whether the group has a reachable leader, or does not exist."""
        group = self._config.groups.get(gid)
        if group is None:
            return True
        status = await poll_group(self._dialer, group, timeout)
        return status is not None and status.is_leader

    async def _statuses(self, group: Group, payload: bytes = b"") -> list[ReplicaStatus | None]:
        async def fetch(address: str) -> ReplicaStatus | None:
            return await fetch_status(self._dialer, address, "kv.status", STATUS_TIMEOUT_SECONDS, payload)

        return list((await gather_statuses(group.addresses, fetch)).values())

    # ---- Joining groups

    async def _check_join(self, groups: Sequence[pb.Group], timeout: float) -> str:
        """Validate joining groups, and wait briefly for those that are still starting. Returns a warning about
        any that is unreachable, or that depends on one host.
        """
        warnings = []
        deadline = asyncio.get_running_loop().time() + timeout
        for group in groups:
            if not 0 < group.gid <= MAX_GID:
                raise AdminRejection(
                    RejectionCode.BAD_REQUEST, f"{group.gid} is not a group number: use 1 to {MAX_GID}"
                )
            for address in group.addresses:
                try:
                    check_user_address(address)
                except ValueError as error:
                    raise AdminRejection(RejectionCode.BAD_REQUEST, f"group {group.gid}: {error}") from None
            if group.gid in self._config.groups:
                continue  # The state machine rejects the request, and gives the reason.
            while (reason := await self._not_ready_reason(group)) is not None:
                if asyncio.get_running_loop().time() >= deadline:
                    warnings.append(
                        f"group {group.gid} does not answer yet: {reason}. It joins anyway, and the shards "
                        "that it should get wait for it. If an address is wrong, undo this: `shardkv admin "
                        f"leave {group.gid}`"
                    )
                    break
                await asyncio.sleep(POLL_SECONDS)
        placement = {gid: group.addresses for gid, group in self._config.groups.items()}
        placement |= {group.gid: tuple(group.addresses) for group in groups}
        placement[0] = tuple(self._server.replica.voters())
        return "; ".join([*warnings, *placement_problems(placement, only=[group.gid for group in groups])])

    async def _not_ready_reason(self, group: pb.Group) -> str | None:
        """Why the group cannot take shards yet, or None if one of its replicas reports a leader."""
        replies = await asyncio.gather(
            *(self._probe_replica(address, group.gid) for address in group.addresses)
        )
        return None if None in replies else "; ".join(reason for reason in replies if reason is not None)

    async def _probe_replica(self, address: str, gid: Gid) -> str | None:
        """Why one replica of a joining group is not ready, or None if it is. Raises AdminRejection if the group
        must not join.
        """
        try:
            status = await request_status(self._dialer, address, "kv.status", CALL_SECONDS)
        except StatusRejected as error:
            if error.code is Code.BAD_REQUEST:  # Every replica of a group implements this call.
                reason = f"{address} is a controller, not a replica of group {gid}: correct the address"
                raise AdminRejection(RejectionCode.UNSAFE, reason) from None
            return f"{address} refuses: {error}"
        except HandshakeFailed as error:
            reason = (
                f"a replica of group {gid} is running, but the login between it and the controllers fails "
                f"({error})"
            )
            raise AdminRejection(RejectionCode.UNSAFE, f"{reason}. {LOGIN_ADVICE}") from None
        except Unreachable as error:
            return str(error)
        except ValueError:
            return f"{address} is not a replica of a group"
        if status.gid != gid:
            reason = f"{address} is a replica of group {status.gid}, not of group {gid}: correct the address"
            raise AdminRejection(RejectionCode.UNSAFE, reason)
        incarnation = int(status.incarnation or "0", 16) if status.joined else 0
        if incarnation and not self._has_joined_here(gid, incarnation):
            reason = (
                f"group {gid} at {address} follows another map: it left before `shardkv admin rebuild-map`, "
                "or is of another cluster. It could not take over any shard. Stop it, move its directories "
                "away, start it on empty ones, and join it then. The old directories may have a shard's only "
                "copy, unless `leave` reported the group as no longer needed, and it has not joined since"
            )
            raise AdminRejection(RejectionCode.UNSAFE, reason)
        return None if status.leader else f"{address} knows no leader"

    def _has_joined_here(self, gid: Gid, incarnation: int) -> bool:
        records = self._server.machine.join_records()
        return any(
            record.gid == gid and record.incarnation in (incarnation, ANY_INCARNATION) for record in records
        )

    # ---- Access control

    async def _check_logins(self, alternative: str = "") -> None:
        """Reject enabling access control while a process could not log in to the others, because it would be
        cut off from the cluster.
        """
        census = await take_census(self._server, self._dialer, STATUS_TIMEOUT_SECONDS)
        processes, statuses, rejections = census.processes, census.statuses, census.rejections
        # A supervisor cannot start without TLS or a secret, so it can always log in.
        for address in sorted((processes.needed | statuses.keys()) - processes.supervisors):
            if address in rejections:
                reason = f"{address} rejects the login ({rejections[address]}). {LOGIN_ADVICE}"
            elif address not in statuses:
                reason = f"{address} does not answer, so it may be unable to log in afterwards: start it"
            elif not statuses[address].knows_processes:
                reason = (
                    f"{address} could not show that it belongs to the cluster: start every server with "
                    "--secret-file, or with TLS (`shardkv certs`)"
                )
            else:
                continue
            raise AdminRejection(RejectionCode.UNSAFE, reason + alternative)


def _limit(seconds: float, request: pb.AdminRequest) -> float:
    """A check may use at most half of the time for which the caller waits."""
    return min(seconds, request.wait_ms / 2000) if request.wait_ms else seconds


def _describe_dead_target(gid: Gid) -> str:
    return (
        f"group {gid} gets shards, but has no leader that replies, so those moves wait for it: start or "
        "repair it"
    )
