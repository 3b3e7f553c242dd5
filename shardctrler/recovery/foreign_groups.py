"""Detects groups that follow another history of the map than these controllers, and rebuilds it from them.

All disks of the controllers may be lost while the groups are intact. The controllers then begin a new history
with an empty map, and a group that followed it would drop its shards. So each request of a group for changes or
users names the group's last join, and only a history in which the group has registered that join
(`machine.JoinRecords`) may reply. Other groups are *foreign*: they are rejected, and listed in the status.
Until the map is rebuilt (`rebuild.py`), they keep serving their shards to the users in their own copy of the
accounts.

After `shardkv recover`, the history is the right one, but its last changes may be lost. Then a group that has
learned all of it is rejected too, because it may have learned more.
"""

import asyncio
import json
from collections.abc import Callable, Collection, Iterable, Sequence
from dataclasses import replace
from hashlib import blake2b
from itertools import count

from google.protobuf.message import DecodeError

from shardkv.raft import Replica
from shardkv.shardctrler import shardctrler_pb2 as pb
from shardkv.shardctrler.access.accounts import Accounts
from shardkv.shardctrler.codec import change_from_pb
from shardkv.shardctrler.machine import ControllerMachine
from shardkv.shardctrler.recovery.reassignment import Reassignment
from shardkv.shardctrler.recovery.rebuild import describe_rebuild, pending_migrations, plan_with_reassignment
from shardkv.shardctrler.rejections import AdminRejection, RejectionCode
from shardkv.shardctrler.shard_map import KeyRange
from shardkv.wire.calls import REJECTS_LOGIN, Code, HandshakeFailed, Unreachable
from shardkv.wire.rpc.attempts import attempt
from shardkv.wire.rpc.interface import Dialer
from shardkv.wire.rpc.lookups import unanswered_lookup
from shardkv.wire.rpc.retries import CallResult, call_once
from shardkv.wire.security.sealing import Sealing
from shardkv.wire.status import ForeignGroup
from shardkv.wire.util.text import plural

CALL_TIMEOUT_SECONDS = 2.0  # The stall timeout of a call to a replica of a group.
FORGET_SECONDS = 60.0  # A foreign group is forgotten this long after its last request.
# A new controller waits this long for groups before it rebuilds the map. Groups poll all controllers in turn,
# several times a second.
DISCOVERY_SECONDS = 10.0
MAX_FOREIGN_GROUPS = 1000  # The maximum number of foreign groups that are remembered.
# These refusals of a plan mean that no group, or none with some of the keys, has called or replied so far.
INCOMPLETE_SURVEY = (RejectionCode.UNKNOWN_GROUP, RejectionCode.UNKNOWN_SHARD)
# The rebuilt users skip this many versions. A replica that was not asked may have later ones of the lost
# history, and would otherwise ignore the new history's changes up to its own version.
SKIPPED_USERS_VERSIONS = 1_000_000
ALL_MAJORITIES_LOST = (
    "! no group has kept its majority, so a change of access is lost if its command named all surviving "
    "replicas as unconfirmed: check `shardkv admin user list` and `shardkv admin revoke --list`"
)
JUST_STARTED = "this controller has just started, and knows neither groups nor users yet: try again"
NOTHING_TO_REBUILD = "the groups follow this map, so there is nothing to rebuild"
CHANGED_MEANWHILE = "the groups' shards have changed meanwhile: repeat the command"
START_SILENT_GROUP = (
    "Start it. If it lacks a majority, let the replica with the newest log continue alone (`shardkv recover`). "
    "Only if all of its disks are lost, continue with --data-is-lost"
)
MAP_IS_LOST = (
    "these controllers have lost the map and the users: nobody can log in until an operator has run "
    "`shardkv admin rebuild-map`, with the cluster's secret (`--secret-file`) or a controller's certificate"
)


class ForeignGroups:
    """The foreign groups that have called this controller recently."""

    def __init__(
        self,
        replica: Replica,
        machine: ControllerMachine,
        dialer: Dialer,
        unseal: Sealing,
        recovered_nodes: Callable[[Collection[int]], tuple[bytes, list[str]]],
    ) -> None:
        self._replica, self._machine, self._dialer = replica, machine, dialer
        self._clock = asyncio.get_running_loop().time
        self._started_at = self._clock()
        # For each foreign group: its registration, its latest configuration, and the time of its last request.
        self._last_seen: dict[int, tuple[pb.Claim, int, float]] = {}
        self.unseal = unseal  # This decrypts a group's copy of the users.
        self.recovered_nodes = recovered_nodes  # See `NodePlanner.recovered_nodes`.

    async def rejection_reason(self, group: pb.Claim, since: int) -> str:
        """Why a group at configuration `since` must be rejected, or an empty string. Raises RaftError."""
        if self._machine.awaits_registration(group):
            record = pb.Claim(gid=group.gid, incarnation=group.incarnation, joined=group.joined)
            await self._replica.propose(pb.AdminRequest(claim=record).SerializeToString())
        if not group.joined or self._machine.is_history_of(group, since):
            self._last_seen.pop(group.gid, None)
            return ""
        await self._replica.read_barrier()  # This replica may lag behind the group.
        if self._machine.is_history_of(group, since):
            self._last_seen.pop(group.gid, None)
            return ""
        if len(self._last_seen) < MAX_FOREIGN_GROUPS or group.gid in self._last_seen:
            self._last_seen[group.gid] = group, since, self._clock()
        return (
            f"these controllers do not have the history that group {group.gid} follows: run `shardkv admin "
            "rebuild-map`"
        )

    def _recent(self, seconds: float = FORGET_SECONDS) -> Iterable[pb.Claim]:
        """The groups that called within `seconds` and are still foreign: a rebuild may have changed that."""
        until = self._clock() - seconds
        return [
            group
            for group, since, seen_at in self._last_seen.values()
            if seen_at >= until and not self._machine.is_history_of(group, since)
        ]

    def status(self) -> list[ForeignGroup]:
        """For `status`: the groups that follow another history, with their addresses."""
        return [
            ForeignGroup(gid=group.gid, addresses=list(group.addresses))
            for group in self._recent(DISCOVERY_SECONDS)
        ]

    @property
    def await_lost_map(self) -> bool:
        """Whether groups wait for a map that these controllers have lost, so no admin may begin a new one."""
        return not self._machine.has_registrations and bool(self._recent())

    @property
    def is_map_intact(self) -> bool:
        """Whether the groups follow this history, and it lacks none of their changes."""
        return self._machine.has_registrations and not self._machine.in_doubt

    def login_failure_reason(self) -> str:
        """Why these controllers cannot verify logins, or an empty string if they can."""
        if self.await_lost_map:
            return MAP_IS_LOST
        is_new = not self._machine.has_registrations and not self._machine.accounts.users
        return JUST_STARTED if is_new and self._clock() < self._started_at + DISCOVERY_SECONDS else ""

    # ---- Rebuilding the map

    async def rebuild(self, request: pb.RebuildRequest, has_halted: bool = False) -> bytes:
        """Plan a map from the groups' holdings, and propose it if `request.confirmed` is the plan's digest.

        Returns JSON with "lines" for the operator, the "lost" ranges in hexadecimal, and one of "refused",
        "plan" and "done". A refusal may have its code in "kind", and has "is_settling" if a group that is
        still starting would explain it. Raises RaftError.
        """
        await self._replica.read_barrier()
        self._replica.check_leader()
        if self.is_map_intact:
            return as_json([], refused=NOTHING_TO_REBUILD)
        if not self._machine.in_doubt and (reason := self._discovery_reason()):
            # A group without shards leaves no gap in the map, so its absence would go unnoticed.
            return as_json([], refused=reason, kind=RejectionCode.OUTDATED)
        known = {group.gid: tuple(group.addresses) for group in self._recent()}
        if self._machine.in_doubt:
            known = {gid: group.addresses for gid, group in self._machine.known_groups.items()} | known
        queried = [*known.values(), *((address,) for address in request.addresses)]
        replies = await asyncio.gather(*(fetch_holdings(self._dialer, addresses) for addresses in queried))
        found = {
            (holdings.group.gid, holdings.group.incarnation): holdings
            for holdings in replies
            if isinstance(holdings, pb.Holdings)
        }
        missing = {
            ", ".join(addresses): holdings
            for addresses, holdings in zip(queried, replies, strict=True)
            if isinstance(holdings, str)
        }
        reports = [found[key] for key in sorted(found)]
        self._relocate_peers(reports)
        try:
            if behind := [holdings.group.gid for holdings in reports if self._is_still_learning(holdings)]:
                raise AdminRejection(
                    RejectionCode.OUTDATED,
                    f"group {behind[0]} is still learning what this history has: repeat the command in some "
                    "seconds",
                )
            for addresses, holdings in zip(queried, replies, strict=True):
                if isinstance(holdings, str):
                    check_lookups(self._dialer, addresses)
            message, reassignment = plan_with_reassignment(
                reports,
                self._machine.config.num,
                self._machine.next_shard,
                request.data_is_lost,
                known=self._machine.config.groups.values() if self._machine.in_doubt else (),
            )
            if reassignment.shards or any(holdings.is_recovering for holdings in reports):
                self._check_all_replied(message, request.data_is_lost)
            if not request.data_is_lost:
                _check_sources_replied(reports, self._machine.config.num if self._machine.in_doubt else 1)
        except AdminRejection as rejected:
            lines = [f"{addresses} {reason}" for addresses, reason in sorted(missing.items())]
            is_settling = bool(missing) or rejected.kind in INCOMPLETE_SURVEY
            return as_json(lines, refused=str(rejected), kind=rejected.kind, is_settling=is_settling)
        lines = describe_rebuild(message, reports, missing) + reassignment.lines
        users, text = self._newest_users(reports)
        lines.append(text)
        if users and all(holdings.is_recovering or not holdings.shards for holdings in reports):
            lines.append(ALL_MAJORITIES_LOST)
        message.accounts = users
        omitted_groups = self._machine.known_groups.keys() - {record.gid for record in message.claims}
        message.nodes, node_lines = self.recovered_nodes(omitted_groups)
        lines += node_lines
        creations = change_from_pb(message.changes[-1]).moves  # These moves create the empty shards.
        lost = [*creations, *reassignment.lost]
        digest = plan_digest(message, reassignment)
        if request.confirmed != digest:
            return as_json(lines, lost, plan=digest)
        try:
            if reassignment.missing_halts():
                await halt_groups(self._dialer, reassignment, has_halted)
                return await self.rebuild(request, has_halted=True)
        except AdminRejection as rejected:
            return as_json(lines, refused=str(rejected), kind=rejected.kind)
        reply = pb.AdminReply.FromString(
            await self._replica.propose(pb.AdminRequest(rebuild=message, user=request.user).SerializeToString())
        )
        if reply.refusal:
            return as_json(lines, refused=reply.message, kind=reply.refusal)
        self._last_seen.clear()
        return as_json(lines, lost, done=reply.num)

    def _is_still_learning(self, holdings: pb.Holdings) -> bool:
        """Whether a group lacks changes of the recovered history, and is not barred from learning them."""
        machine, group = self._machine, holdings.group
        if not machine.in_doubt or holdings.config_num >= machine.config.num:
            return False
        # It is new, and gets the join unless the group on its lost disks has registered it.
        if not group.joined:
            owner = machine.config.incarnations.get(group.gid, group.incarnation)
            return group.gid in machine.config.groups and owner == group.incarnation
        if machine.has_lost(group):
            return True  # It exits once it has called the controllers, and its copies must not enter the plan.
        return machine.awaits_registration(group) or machine.is_history_of(group, holdings.config_num)

    def _relocate_peers(self, reports: Iterable[pb.Holdings]) -> None:
        """Update the addresses of leaving groups in migrations. Only the controllers learn of their changes."""
        moves = [each.move for holdings in reports for each in holdings.hand_overs]
        for peer in (group for move in moves for group in (move.source, move.target)):
            departed = self._machine.departed_group(peer.gid)
            if departed is not None and departed.joined == peer.joined:
                peer.addresses[:] = departed.addresses

    def _discovery_reason(self) -> str:
        """Why some groups may not have called this controller yet, or an empty string."""
        left = self._started_at + DISCOVERY_SECONDS - self._clock()
        if left <= 0:
            return ""
        return f"groups are still reporting to this controller: repeat the command in {left:.0f} s"

    def _check_all_replied(self, message: pb.Rebuild, data_is_lost: bool) -> None:
        """Raises AdminRejection unless all groups are in the plan.

        A recovered group may report keys that a silent one has taken, and then no gap reveals the absence.
        """
        if reason := self._discovery_reason():
            raise AdminRejection(RejectionCode.OUTDATED, reason)
        last = message.changes[-1]
        expected = {*self._machine.config.groups, *(each.gid for each in self._recent())}
        expected.update(group.gid for group in last.readdressed)
        silent = expected - {group.gid for group in last.joined}
        if silent and not data_is_lost:
            raise AdminRejection(
                RejectionCode.UNSAFE,
                f"group {min(silent)} may have taken keys that another group reports, so it must reply first. "
                f"{START_SILENT_GROUP}",
            )

    def _newest_users(self, reports: Iterable[pb.Holdings]) -> tuple[bytes, str]:
        """The newest accounts of any group or of this history, encoded as a later version, and a summary."""
        newest = self._machine.accounts if self._machine.in_doubt else Accounts()
        for holdings in reports:
            try:
                copy = Accounts.decode(self.unseal(holdings.accounts)) if holdings.accounts else Accounts()
            except DecodeError, ValueError:
                continue  # Another group may have a readable copy.
            newest = newest.united(copy)
        if not newest.version:
            return b"", "no group has users"
        state = "on" if newest.enabled else "off"
        return (
            replace(newest, version=newest.version + SKIPPED_USERS_VERSIONS).encode(),
            f"the groups have {plural(len(newest.users), 'user')}; access control is {state}",
        )


def _check_sources_replied(reports: Sequence[pb.Holdings], kept: int) -> None:
    """Raises AdminRejection if a migration's source is silent, and may have missed a split or merge before it.

    The rebuilt history has neither of these after configuration `kept`. The source would then hand over other
    keys than its target expects.
    """
    replied = {holdings.group.gid for holdings in reports if holdings.group.joined}
    pending = pending_migrations(reports)
    # A configuration that is known as a move or a join is no split or merge.
    known = {num for each in pending for num in (each.epoch, each.source.joined, each.target.joined)}
    first_unknown = next(num for num in count(kept + 1) if num not in known)
    for migration in pending:
        if migration.source.gid not in replied and migration.epoch > first_unknown:
            raise AdminRejection(
                RejectionCode.UNSAFE,
                f"group {migration.source.gid} has yet to hand over shard {migration.move.shard}, so it must "
                f"reply first. {START_SILENT_GROUP}",
            )


async def fetch_holdings(dialer: Dialer, addresses: Iterable[str]) -> pb.Holdings | str:
    """Fetch the holdings (`rebuild.py`) of the group at these addresses.

    On failure, returns a phrase that can follow the group's name, such as "does not answer: …".
    """
    reason, rejection = "no address is known", ""
    for address in addresses:
        try:
            reply = await attempt(dialer, address, "kv.holdings", b"", CALL_TIMEOUT_SECONDS)
            result = CallResult.of(address, reply)
            if result.code is Code.OK:
                return pb.Holdings.FromString(result.body)
            reason = result.detail
            if result.code is Code.DENIED:
                rejection = reason
        except HandshakeFailed as error:
            rejection = str(error)
        except (Unreachable, ValueError, DecodeError) as error:
            reason = str(error)
    return f"{REJECTS_LOGIN}: {rejection}" if rejection else f"does not answer: {reason}"


async def halt_groups(dialer: Dialer, reassignment: Reassignment, has_halted: bool) -> None:
    """Halt the shards of a reassignment, whose plan must then be made again. Raises AdminRejection.

    `has_halted` says that this is the second plan already.
    """
    if has_halted:
        raise AdminRejection(RejectionCode.OUTDATED, CHANGED_MEANWHILE)
    for group, halt in reassignment.missing_halts():
        reasons = []
        for address in group.addresses:  # Only the leader accepts the call.
            result = await call_once(
                dialer, address, "kv.holdings", halt.SerializeToString(), CALL_TIMEOUT_SECONDS
            )
            if result.code is Code.OK:
                break
            if result.code is not Code.NOT_LEADER:
                reasons.append(result.detail)
        else:
            reason = "; ".join(reasons) or "it has no leader"
            raise AdminRejection(
                RejectionCode.UNSAFE,
                f"group {group.gid} cannot prepare the reassignment ({reason}): repeat the command once it can",
            )


def plan_digest(command: pb.Rebuild | pb.Loss, reassignment: Reassignment) -> str:
    """Identifies what an operator confirms."""
    encoded = command.SerializeToString(deterministic=True) + bytes([reassignment.discards_data])
    return blake2b(encoded, digest_size=16).hexdigest()


def check_lookups(dialer: Dialer, silent: Iterable[str]) -> None:
    """Raise AdminRejection if one of these replicas may be silent only because the name server is."""
    failure = unanswered_lookup(dialer, silent)
    if failure:
        raise AdminRejection(
            RejectionCode.UNSAFE,
            f"{failure}, so a replica there may be running and have the data: repair the name server of the "
            "controllers' machines, and repeat the command",
        )


def as_json(lines: list[str], lost: Iterable[KeyRange] = (), **more: object) -> bytes:
    ranges = [(keys.start.hex(), keys.end.hex()) for keys in lost]
    return json.dumps({"lines": lines, "lost": ranges, **more}).encode()
