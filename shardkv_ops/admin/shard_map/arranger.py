"""Gives the shard map a `Layout`, with ordinary splits, moves and pins.

Those requests name a shard, so each is planned on the latest map, and again if the controllers reject it
because someone else has changed that shard. All splits come first, because a moving shard cannot be split. The
map is valid after every step, and a repetition of the command takes the steps that are missing.
"""

import asyncio
from collections.abc import Awaitable, Callable
from functools import partial

from shardkv.shardctrler import shardctrler_pb2 as pb
from shardkv.shardctrler.client import AccessDenied, AdminRefused, BadQuery, ControllerUnavailable
from shardkv.shardctrler.rejections import RejectionCode
from shardkv.shardctrler.shard_map import Change, Config, Shard, ShardId
from shardkv_ops.admin.errors import Failed
from shardkv_ops.admin.session import Session
from shardkv_ops.admin.shard_map.balancing import query_or_set_mode
from shardkv_ops.admin.shard_map.layouts import Layout, Piece, Scattering
from shardkv_ops.admin.shard_map.map_changes import ALREADY_MADE, WaitForShards, submit_when_arrived
from shardkv_ops.admin.shard_map.spread import CONFLICTS, Show

# A step fails after this many attempts. Each of them has lost a race against another change of the same shard.
MAX_ATTEMPTS = 100
RACES = (*CONFLICTS, RejectionCode.ALREADY_THERE, RejectionCode.OUTDATED)
UNPROTECTED = (
    "the balancer may merge idle pieces again, because the controllers cannot protect their boundaries yet: "
    "repeat this after the upgrade and `shardkv admin raise-level`"
)


class PartlyArranged(Failed):
    """A step has failed after earlier ones had changed the map, last in configuration `num`."""

    def __init__(self, num: int, error: Exception) -> None:
        before = f"configuration {num} has only a part of the change, so repeat it to finish: "
        failed = Failed.of(error, before)
        super().__init__(str(failed), failed.status, failed.kind)
        self.num = num


class Arranger:
    """One run of a command. `wait` and `wait_timeout` are those of `submit_when_arrived`."""

    def __init__(
        self, session: Session, timeout: float, warn: Show, wait: WaitForShards | None, wait_timeout: float
    ) -> None:
        self._session, self._timeout = session, timeout
        self._warn = warn
        self._wait, self._wait_timeout = wait, wait_timeout
        self._began_at = asyncio.get_running_loop().time()
        self.moves_began_at = self._began_at  # The loop's time after the last split.
        self._config = Config()  # The latest map that was read.
        self._changes: list[Change] = []
        self._last_num = 0  # The last configuration that this run has made.
        self._has_unpinned = False
        self._warnings: set[str] = set()

    async def arrange(self, layout: Layout) -> tuple[int, list[Change]]:
        """Return the number of the resulting configuration, and this run's own changes."""
        try:
            await self._take_steps(layout)
        except (AccessDenied, AdminRefused, BadQuery, ControllerUnavailable, Failed) as error:
            if not self._last_num:
                raise
            raise PartlyArranged(self._last_num, error) from None
        if not self._changes and not self._has_unpinned:
            self._warn(ALREADY_MADE)
        return self._last_num or self._config.num, self._changes

    async def _take_steps(self, layout: Layout) -> None:
        await self._read_map()
        layout.pieces(self._config)  # A missing group must be refused before the first split.
        for key in layout.keys:
            await self._retry(partial(self._split, key, layout.force))
        self.moves_began_at = asyncio.get_running_loop().time()
        pinned = None
        if isinstance(layout, Scattering):
            pinned = set((await query_or_set_mode(self._session, None, self._timeout)).pinned)
        for piece in layout.pieces(self._config):
            rest: Piece | None = piece
            while rest is not None:
                rest = await self._retry(partial(self._place_first_shard, rest, pinned))

    async def _retry[T](self, step: Callable[[], Awaitable[T]]) -> T:
        for _ in range(MAX_ATTEMPTS):
            try:
                return await step()
            except AdminRefused as error:
                if error.kind not in RACES:
                    raise
            await self._read_map()
        raise AdminRefused(RejectionCode.OUTDATED, "others keep changing the same shards: try again later")

    async def _split(self, key: bytes, force: bool) -> None:
        shard = self._config.lookup(key)
        if shard.start == key:
            await self._protect_start(shard)  # The balancer may have made this boundary.
        else:
            await self._change(pb.AdminRequest(split=pb.SplitShard(shard=shard.id, key=key, force=force)))

    async def _place_first_shard(self, piece: Piece, pinned: set[ShardId] | None) -> Piece | None:
        """Give the piece's first shard to its group, and return the rest of the piece, if there is any.

        With the set of all `pinned` shards, it is left unpinned. With None, it is pinned.
        """
        shard = self._config.lookup(piece.start)
        # If someone has merged across an end of the piece meanwhile, keys outside of it must not move along.
        for key in (piece.start, piece.end):
            if key > shard.start and shard.contains(key):
                await self._split(key, force=False)
                shard = self._config.lookup(piece.start)
        must_move = shard.gid != piece.gid
        if must_move:
            await self._change(pb.AdminRequest(move=pb.MoveShard(shard=shard.id, gid=piece.gid)))
        elif pinned is None:
            await self._pin(shard, True)
            await self._read_map()  # The balancer may have split or moved the shard before the pin.
        if pinned is not None and (must_move or shard.id in pinned):
            await self._pin(shard, False)  # This also ends the protection of its start.
            self._has_unpinned = True
            if not await self._protect_start(shard):
                self._warn_once(UNPROTECTED)
        shard = self._config.lookup(piece.start)
        if shard.gid != piece.gid and pinned is None:
            raise AdminRefused(RejectionCode.OUTDATED, f"shard {shard.id} has been moved meanwhile")
        has_rest = shard.end and (not piece.end or shard.end < piece.end)
        return piece._replace(start=shard.end) if has_rest else None

    async def _pin(self, shard: Shard, pinned: bool) -> None:
        request = pb.AdminRequest(pin=pb.Pin(shard=shard.id, pinned=pinned))
        await self._session.controller.admin(request, self._timeout)

    async def _protect_start(self, shard: Shard) -> bool:
        """Forbid automatic merges across the shard's start. Returns whether the controllers support that."""
        split = pb.SplitShard(shard=shard.id, key=shard.start, force=True, protects_existing=True)
        try:
            await self._session.controller.admin(pb.AdminRequest(split=split), self._timeout)
        except AdminRefused as error:
            if error.kind != RejectionCode.KEY_OUTSIDE_SHARD:
                raise
            return not shard.start  # The controllers are at the level of 0.18. Delete in 0.20.
        return True

    async def _change(self, request: pb.AdminRequest) -> None:
        wait = self._wait
        before, self._last_num = await submit_when_arrived(
            self._session,
            request,
            self._timeout,
            self._warn_once,
            may_repeat=False,
            wait=(lambda awaited, _: wait(awaited, self._began_at)) if wait else None,
            wait_timeout=self._wait_timeout,
        )
        self._changes += await self._session.changes_between(before, self._last_num, self._timeout)
        await self._read_map()

    async def _read_map(self) -> None:
        self._config = await self._session.controller.query(None, self._timeout)

    def _warn_once(self, text: str) -> None:
        if text not in self._warnings:
            self._warnings.add(text)
            self._warn(text)
