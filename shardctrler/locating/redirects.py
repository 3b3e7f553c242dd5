"""The preflight step for requests that *redirect* a shard: they move it on before it has arrived.

A shard follows its chain of owners one migration after the other (`shardkv/state/ownership.py`). If a move from
A to B is redirected to C, then C pulls from B, and the move cannot end while B is down. So the shard first
returns to A. That cancels the first migration without any help from B, and C then pulls from A. This is done
even if B is up, because B may fail later, and it saves a copy.

A shard cannot return to a group that has left the map, so its moves would be chained. While B is down, such a
chain cannot advance, and clerks find the shard only by a search (`shard_search.py`). So a redistribution then
leaves that shard alone if it can. Otherwise the request is rejected.
"""

from contextlib import suppress

from shardkv.shardctrler import shardctrler_pb2 as pb
from shardkv.shardctrler.codec import placement_to_pb
from shardkv.shardctrler.locating.redistribution import Redistributor
from shardkv.shardctrler.locating.whereabouts import Location, locations_in, partners_of, poll_groups
from shardkv.shardctrler.machine import ControllerMachine, is_redistribution, joining_groups
from shardkv.shardctrler.rejections import AdminRejection, RejectionCode
from shardkv.shardctrler.shard_map import NO_GROUP, RETURN_REASON, Gid, ShardId
from shardkv.wire.rpc.interface import Dialer
from shardkv.wire.status import ReplicaStatus

# The map may change during a round, and an entry without a placement may move other shards after it.
MAX_ROUNDS = 10


class RedirectGuard:
    """Prepares one request at the controllers' leader."""

    def __init__(
        self, machine: ControllerMachine, redistributor: Redistributor, dialer: Dialer, request: pb.AdminRequest
    ) -> None:
        self._machine, self._redistributor, self._dialer = machine, redistributor, dialer
        self._request = request
        self._polled: set[Gid] = set()
        self._statuses: dict[Gid, ReplicaStatus] = {}
        self._located: dict[ShardId, Location] = {}

    async def return_shards(self) -> None:
        """Return the shards that the request redirects to their sources. Raises AdminRejection, RaftError."""
        for _ in range(MAX_ROUNDS):
            planned = self._planned_moves()
            await self._locate([shard for shard, _ in planned])
            # The map may have changed during the poll.
            moves = [(shard, gid) for shard, gid in planned if shard in self._machine.config.by_id]
            moves = self._avoid_dead_ends(moves)
            returns = {shard: self._located[shard].gid for shard, gid in moves if self._must_return(shard, gid)}
            if not returns:
                return
            self._fix_moves(moves)
            await self._redistributor.move_shards(returns, RETURN_REASON, self._request.user)
        shard, source = next(iter(returns.items()))
        raise AdminRejection(
            RejectionCode.UNSAFE,
            f"shard {shard} is still moving: cancel that first (`shardkv admin move {shard} {source}`)",
        )

    def _planned_moves(self) -> list[tuple[ShardId, Gid]]:
        """Each shard that the request would move now, with its target. It is empty for an invalid request."""
        change = None
        with suppress(AdminRejection):  # The state machine rejects the request, and gives the reason.
            change = self._machine.plan_change(self._request)
        return [(move.shard, move.target.gid) for move in change.moves if move.target] if change else []

    async def _locate(self, shards: list[ShardId]) -> None:
        """Poll the owners of these shards. Only if one has not arrived, poll other groups too."""
        machine = self._machine
        owners = {shard: machine.config.by_id[shard].holder for shard in shards}
        await self._poll(set(owners.values()) - {NO_GROUP})
        moving = [
            shard
            for shard, owner in owners.items()
            if owner and self._located.get(shard) != Location(owner, NO_GROUP, is_frozen=False)
        ]
        if not moving:
            return
        await self._poll(set(machine.config.groups))
        while peers := partners_of(self._statuses.values()) - self._polled:
            await self._poll(peers)
        # A group that is down or lags behind cannot name a source that has left.
        if any(shard not in self._located or self._located[shard].is_frozen for shard in moving):
            await self._poll(set(machine.known_groups))

    async def _poll(self, gids: set[Gid]) -> None:
        known = self._machine.known_groups
        groups = [known[gid] for gid in sorted(gids - self._polled) if gid in known]
        self._polled |= gids
        if groups:
            self._statuses |= await poll_groups(self._dialer, groups)
            self._located = locations_in(self._statuses)

    def _is_down(self, gid: Gid) -> bool:
        return gid not in self._statuses or not self._statuses[gid].is_leader

    def _waits_for(self, shard: ShardId) -> Gid:
        """The group to which a located shard must migrate next. A source may not have learned of that yet."""
        return self._located[shard].target or self._machine.config.by_id[shard].gid

    def _is_redirected(self, shard: ShardId, target: Gid) -> bool:
        """Whether another group than the shard's owner and this target has its data."""
        owner, location = self._machine.config.by_id[shard].gid, self._located.get(shard)
        return location is not None and owner != NO_GROUP and location.gid not in (owner, target)

    def _must_return(self, shard: ShardId, target: Gid) -> bool:
        config = self._machine.config
        if not self._is_redirected(shard, target) or self._located[shard].gid not in config.groups:
            return False
        next_owner = self._waits_for(shard)
        # A frozen shard is about to arrive, and a return cancels no migration that was redirected before.
        is_cancellable = not self._located[shard].is_frozen and next_owner == config.by_id[shard].gid
        return is_cancellable or self._is_down(next_owner)

    def _dead_end(self, shard: ShardId, target: Gid) -> str:
        """Why the move would chain the shard behind a group that is down, even after a return, or ""."""
        location = self._located.get(shard)
        if location is None or location.is_frozen or location.gid == target:
            return ""
        source, next_owner = location.gid, self._waits_for(shard)
        if not self._is_down(next_owner):
            return ""
        situation = f"group {source} still has shard {shard} for group {next_owner}, which is down"
        if self._is_redirected(shard, target) and source not in self._machine.config.groups:
            return (
                f"{situation}. Start that group, or let group {source} join again (`shardkv admin join`), so "
                "that the shard can return to it"
            )
        at_target = self._statuses[target].shards.get(shard) if target in self._statuses else None
        if location.target and at_target and at_target.state == "PULLING" and at_target.peer != source:
            return (
                f"{situation}, and group {target} already waits for it behind that group. Start group "
                f"{next_owner}. If that is impossible, `shardkv status` says what to do"
            )
        return ""

    def _avoid_dead_ends(self, moves: list[tuple[ShardId, Gid]]) -> list[tuple[ShardId, Gid]]:
        """Replace each dead end by the source or the owner of its shard. Raises AdminRejection."""
        config, request = self._machine.config, self._request
        remaining = {*config.groups, *joining_groups(request)} - set(request.leave.gids)
        replacements = {}
        for shard, target in moves:
            if reason := self._dead_end(shard, target):
                places = [
                    gid for gid in (self._located[shard].gid, config.by_id[shard].gid) if gid in remaining
                ]
                if not places or not self._can_fix_moves:
                    raise AdminRejection(RejectionCode.UNSAFE, reason)
                replacements[shard] = places[0]
        if not replacements:
            return moves
        replaced = [(shard, replacements.get(shard, target)) for shard, target in moves]
        self._fix_moves(replaced)
        return replaced

    @property
    def _can_fix_moves(self) -> bool:
        return is_redistribution(self._request)

    def _fix_moves(self, moves: list[tuple[ShardId, Gid]]) -> None:
        """Let the request make these moves, whatever the map is by then, if its entry can say so."""
        if self._can_fix_moves:
            self._request.placement.CopyFrom(placement_to_pb(dict(moves)))
