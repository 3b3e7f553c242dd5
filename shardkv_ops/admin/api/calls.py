"""The calls of `ShardAdmin`. They take the steps of the commands, but return results instead of printing."""

import re
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from functools import partial

from shardkv.client.core.requests import check_seconds
from shardkv.shardctrler import shardctrler_pb2 as pb
from shardkv.shardctrler.client import NO_CHANGES, AccessDenied, AdminRefused, BadQuery, ControllerUnavailable
from shardkv.shardctrler.nodes_pb2 import NodeAdminRequest
from shardkv.shardctrler.shard_map import Change, Config, Shard, ShardId
from shardkv_ops.admin.api.results import (
    ClusterStatus,
    MapChange,
    MapChangeUnfinished,
    MoveStatus,
    ShardInfo,
    ShardMap,
    ShardMove,
)
from shardkv_ops.admin.errors import UNREACHABLE, Failed
from shardkv_ops.admin.session import Session
from shardkv_ops.admin.shard_map.arranger import Arranger, PartlyArranged
from shardkv_ops.admin.shard_map.balancing import query_or_set_mode
from shardkv_ops.admin.shard_map.layouts import Layout
from shardkv_ops.admin.shard_map.map_changes import spread_after, submit_when_arrived
from shardkv_ops.admin.shard_map.map_wait import (
    WAIT_SECONDS,
    MapWait,
    WaitOutcome,
    awaited_shards,
    concerned_shards,
)
from shardkv_ops.admin.shard_map.preview import Preview
from shardkv_ops.admin.shard_map.superseded import SupersededMoves
from shardkv_ops.admin.status import collect_status
from shardkv_ops.observe.collecting.overview import AwaitedShards, Overview
from shardkv_ops.observe.diagnosing.diagnosis import problems
from shardkv_ops.observe.diagnosing.migrations import measure_migration
from shardkv_ops.observe.diagnosing.verdict import health_json
from shardkv_ops.planning.client import node_admin

ARGUMENTS = {
    "--wait": "wait=True",
    "--force": "force=True",
    "--timeout": "timeout",
    "--controllers": "controllers",
}


async def _reach_controllers(session: Session, timeout: float) -> None:
    """Learn the controllers' addresses and time. If they are down, this fails before any change is sent."""
    await session.controller.changes(NO_CHANGES, 0.0, timeout)


async def query_map(session: Session, timeout: float) -> ShardMap:
    await _reach_controllers(session, timeout)
    return to_shard_map(await session.controller.query(None, timeout))


def to_shard_map(config: Config) -> ShardMap:
    shards = tuple(ShardInfo(shard.id, shard.start, shard.end, shard.gid) for shard in config.shards())
    return ShardMap(config.num, shards, {gid: group.addresses for gid, group in config.groups.items()})


async def summarize_status(session: Session, timeout: float) -> ClusterStatus:
    overview, departed = await collect_status(session, timeout, may_be_brief=False)
    found = problems(overview)
    if overview.failure is not None:
        raise Failed("\n! ".join([str(overview.failure), *found]), UNREACHABLE)
    serving, shards = overview.served_counts()
    return ClusterStatus(
        health=health_json(overview, found)["verdict"],
        problems=tuple(map(str, found)),
        num=overview.config.num,
        shards=shards,
        serving=serving,
        can_stop=tuple(group.gid for group in departed if group.can_stop),
        sizes=_shard_sizes(overview),
        moves=tuple(_unfinished_moves(overview)),
    )


def _shard_sizes(overview: Overview) -> dict[ShardId, int | None]:
    """A moving shard has the size that its source reports. A report about other boundaries is outdated."""
    sizes: dict[ShardId, int | None] = dict.fromkeys(shard.id for shard in overview.config.shards())
    for _, id, status in overview.all_shards():
        shard = overview.config.by_id.get(id)
        if (
            shard
            and status.span == (shard.start, shard.end)
            and status.is_served
            and not status.is_size_partial
        ):
            sizes[id] = status.bytes
    return sizes


def _unfinished_moves(overview: Overview) -> Iterator[MoveStatus]:
    """This includes the moves that have not begun, for example because their target is down."""
    holders = {
        id: gid for gid, id, status in overview.all_shards() if status.is_served or status.state == "FROZEN"
    }
    for shard in sorted(overview.unserved(), key=lambda shard: shard.start):
        at_target = overview.shards(shard.gid).get(shard.id)
        if at_target is not None and at_target.state == "PULLING":
            share, seconds = measure_migration(at_target, overview.shards(at_target.peer).get(shard.id))
            yield MoveStatus(shard.id, shard.start, shard.end, at_target.peer, shard.gid, share, seconds)
        elif shard.gid and holders.get(shard.id, shard.gid) != shard.gid:
            yield MoveStatus(shard.id, shard.start, shard.end, holders[shard.id], shard.gid, None, None)


async def set_balancer_mode(mode: str, session: Session, timeout: float) -> None:
    await _reach_controllers(session, timeout)
    await query_or_set_mode(session, mode, timeout)


async def set_group_count(count: int, session: Session, timeout: float) -> None:
    await _reach_controllers(session, timeout)
    await node_admin(session.controller, NodeAdminRequest(groups=count), timeout)


async def set_pinned(shard: ShardId, pinned: bool, session: Session, timeout: float) -> None:
    await _reach_controllers(session, timeout)
    await session.controller.admin(pb.AdminRequest(pin=pb.Pin(shard=shard, pinned=pinned)), timeout)


def with_argument_names(text: str) -> str:
    """Name our arguments in place of a command's options. A whole command in backticks keeps its own."""
    return re.sub(r"`.*?`|(?<= )--[a-z-]+", lambda found: ARGUMENTS.get(found[0], found[0]), text)


def _ignore(progress: object) -> None:
    """A program gets no reports of progress."""


@contextmanager
def _after_change(num: int) -> Iterator[None]:
    """The errors of the steps after a change must not suggest that the call had no effect."""
    try:
        yield
    except Failed as error:
        raise MapChangeUnfinished(with_argument_names(str(error)), num) from None
    except (AccessDenied, AdminRefused, BadQuery, ControllerUnavailable) as error:
        raise MapChangeUnfinished(f"configuration {num} is made, but {error}", num) from None


@dataclass
class ChangeCall:
    """One change of the map, with the options of its command."""

    request: pb.AdminRequest | Layout
    wait: bool
    wait_timeout: float | None
    if_needed: bool
    dry_run: bool

    def __post_init__(self) -> None:
        if self.wait_timeout is not None and not self.wait:
            raise ValueError("wait_timeout has no effect without wait=True")
        self._wait_seconds = WAIT_SECONDS if self.wait_timeout is None else check_seconds(self.wait_timeout)
        self._warnings: list[str] = []
        self._leaving = () if isinstance(self.request, Layout) else self.request.leave.gids

    async def __call__(self, session: Session, timeout: float) -> MapChange:
        request, warn, may_repeat = self.request, self._warnings.append, self.wait or self.if_needed
        await _reach_controllers(session, timeout)
        if self.dry_run:
            preview = Preview(session, warn)
            await preview.run(request, timeout, may_repeat, warn, _ignore)
            sizes = {key: size.bytes for key, size in preview.move_sizes.items() if not size.is_partial}
            return self._result(preview.before.num, False, preview.changes, sizes)
        wait = partial(self._wait, session, timeout, _ignore) if self.wait else None
        if isinstance(request, Layout):
            try:
                num, changes = await Arranger(session, timeout, warn, wait, self._wait_seconds).arrange(request)
            except PartlyArranged as error:
                raise MapChangeUnfinished(with_argument_names(str(error)), error.num) from None
            with _after_change(num):
                return await self._finish(session, timeout, num, changes, request.concerns)
        before, num = await submit_when_arrived(
            session, request, timeout, warn, may_repeat, wait, self._wait_seconds
        )
        with _after_change(num):
            seconds = self._wait_seconds if self.wait else None
            num = await spread_after(session, request, num, timeout, seconds, _ignore, warn, warn)
            changes = await session.changes_between(before, num, timeout)
            return await self._finish(session, timeout, num, changes, concerned_shards(request))

    async def _finish(
        self,
        session: Session,
        timeout: float,
        num: int,
        changes: list[Change],
        concerns: Callable[[Shard], bool] | None,
    ) -> MapChange:
        if self.wait:
            awaited = awaited_shards(changes, concerns)
            superseded = SupersededMoves(changes, num, self._leaving, concerns)
            outcome = await self._wait(
                session, timeout, lambda overview: superseded.update(overview, awaited.ids), awaited
            )
            outcome.check(num)
            self._warnings += filter(None, [superseded.warning, outcome.warning])
            self._warnings += (str(group) for group in outcome.departed if not group.can_stop)
        return self._result(num, bool(changes), changes, {})

    async def _wait(
        self,
        session: Session,
        timeout: float,
        on_overview: Callable[[Overview], None],
        awaited: AwaitedShards,
        began_at: float | None = None,
    ) -> WaitOutcome:
        is_limited = self.wait_timeout is not None
        wait = MapWait(session, awaited, timeout, self._wait_seconds, is_limited, began_at)
        leaving = self._leaving
        outcome = await wait.until_served(leaving, on_overview, _ignore)
        return await wait.until_departed(leaving, _ignore) if outcome.is_served and leaving else outcome

    def _result(
        self, num: int, changed: bool, changes: Iterable[Change], sizes: dict[tuple[int, ShardId], int]
    ) -> MapChange:
        moves, new_shards = [], []
        for change in changes:
            if change.split is not None:
                new_shards.append(change.split.new_shard)
            for move in change.moves:
                source, target = (group.gid if group else 0 for group in (move.source, move.target))
                size = sizes.get((change.num, move.shard))
                moves.append(ShardMove(move.shard, move.start, move.end, source, target, size))
        warnings = tuple(with_argument_names(text).removeprefix("shardkv: ") for text in self._warnings)
        return MapChange(num, changed, tuple(moves), tuple(new_shards), warnings)
