"""Waits until a change of the shard map has taken effect, which is what `--wait` does."""

import asyncio
from collections.abc import Callable, Collection, Iterable
from dataclasses import dataclass

from shardkv.shardctrler import shardctrler_pb2 as pb
from shardkv.shardctrler.client import ControllerUnavailable
from shardkv.shardctrler.shard_map import Change, Shard
from shardkv.wire.util.text import plural
from shardkv_ops.admin.errors import UNREACHABLE, Failed
from shardkv_ops.admin.session import Session
from shardkv_ops.observe.collecting.overview import (
    POLL_INTERVAL_SECONDS,
    AwaitedShards,
    Overview,
    wait_until_served,
)
from shardkv_ops.observe.diagnosing.departed import DepartedGroup
from shardkv_ops.observe.diagnosing.diagnosis import unserved_reasons
from shardkv_ops.observe.diagnosing.migrations import MoveProgress

WAIT_SECONDS = 600.0  # By default, a wait gives up after this long without progress.
RELEASE_SECONDS = 1.0  # Time for a migration's source to delete its copy once the target serves.
MAX_REASONS = 3  # An error names no more than this many reasons why shards are not served.


@dataclass(frozen=True, slots=True)
class WaitOutcome:
    """What --wait has found. The default stands for a command without it."""

    is_served: bool = False  # Whether every awaited shard is served.
    skipped: int = 0  # The number of unrelated shards that a fault holds up.
    departed: Collection[DepartedGroup] = ()  # Those of the leaving groups that are running or still needed.
    failure: str = ""  # This says what was still missing when the wait ended.

    @property
    def warning(self) -> str:
        """The warning about the skipped shards. It is empty if there are none."""
        others = plural(self.skipped, "unrelated shard")
        return f"a fault holds up {others}; `shardkv admin status` shows why" if self.skipped else ""

    def check(self, num: int) -> None:
        """Raise Failed if the wait for configuration `num` has ended too early."""
        if self.failure:
            raise Failed(f"configuration {num} is made, but {self.failure}", UNREACHABLE)


def concerned_shards(request: pb.AdminRequest) -> Callable[[Shard], bool] | None:
    """Select the shards that a request is about, even if a repetition changes none. None means all."""
    match request.WhichOneof("op"):
        case "join":
            return lambda shard: any(shard.gid == group.gid for group in request.join.groups)
        case "move":
            return lambda shard: shard.id == request.move.shard
        case "split":
            return lambda shard: request.split.key in (shard.start, shard.end)
        case "merge":
            return lambda shard: shard.id == request.merge.shard
        case "leave":
            return lambda shard: False  # `MapWait` asks the leaving groups which shards they still have.
    return None


def awaited_shards(changes: Collection[Change], concerns: Callable[[Shard], bool] | None) -> AwaitedShards:
    """The shards to wait for. The command's own are those in `changes`, and those that `concerns` selects."""
    if concerns is None:
        return AwaitedShards()
    changed = {move.shard for change in changes for move in change.moves}
    for change in changes:
        if change.split is not None:
            changed |= {change.split.shard, change.split.new_shard}
        if change.merge is not None:
            changed.add(change.merge.shard)
    return AwaitedShards(lambda shard: shard.id in changed or concerns(shard))


async def shards_to_split_or_merge(session: Session, request: pb.AdminRequest, timeout: float) -> AwaitedShards:
    """The shards that must arrive at their group before the controllers accept a split or merge."""
    config = await session.controller.query(None, timeout)
    ids = {request.merge.shard if request.HasField("merge") else request.split.shard}
    left = config.by_id.get(request.merge.shard) if request.HasField("merge") else None
    if left is not None and (right := config.right_neighbour(left)):
        ids.add(right.id)
    return AwaitedShards(lambda shard: shard.id in ids, only_own=True)


class MapWait:
    """One wait, first for the shards, and then for the readers of the groups that leave."""

    def __init__(
        self,
        session: Session,
        awaited: AwaitedShards,
        timeout: float,
        wait_timeout: float,
        is_limited: bool,
        began_at: float | None = None,
    ) -> None:
        """`timeout` is that of a request.

        If `is_limited`, `wait_timeout` counts from `began_at` or now, and otherwise from the last progress.
        """
        self._session = session
        self._awaited = awaited
        self._timeout = timeout
        self._wait_timeout = wait_timeout
        self._is_limited = is_limited
        self._clock = asyncio.get_running_loop().time
        self.moves = MoveProgress(self._clock, awaited)
        self._began_at = self._clock() if began_at is None else began_at

    async def until_served(
        self,
        leaving: Collection[int],
        on_overview: Callable[[Overview], None],
        on_progress: Callable[[str], None],
    ) -> WaitOutcome:
        """Wait until the awaited shards are served, and those that the groups in `leaving` still have.

        The wait outlasts an outage of the controllers, and raises ControllerUnavailable if it ends during one.
        """
        awaited = self._awaited
        while await self._poll_until_served(on_overview, on_progress):
            # A leaving group may have the only data of a shard that an earlier command has moved.
            holders = (
                await self._session.departed(leaving, self._timeout) if leaving and awaited.skipped else []
            )
            still_held = awaited.skipped.intersection(shard for group in holders for shard in group.shards)
            if not still_held:
                return WaitOutcome(is_served=True, skipped=len(awaited.skipped))
            awaited.require(still_held)
        return WaitOutcome(failure=await self._explain_unserved())

    async def until_departed(self, leaving: Collection[int], on_progress: Callable[[str], None]) -> WaitOutcome:
        """After `until_served`, wait for these groups' readers, and briefly for them to delete shards."""
        deadline = self._deadline()
        released_at = self._clock() + RELEASE_SECONDS
        while True:
            departed = await self._session.departed(leaving, self._timeout)
            busy = _describe_busy(departed)
            ends_at = deadline if busy else released_at
            if all(group.is_drained for group in departed) or self._clock() >= ends_at:
                break
            if busy:
                on_progress(f"waiting: {busy}")
            await asyncio.sleep(POLL_INTERVAL_SECONDS[1 if busy else 0])
        failure = f"the wait has ended: {busy}" if busy else ""
        return WaitOutcome(
            is_served=True, skipped=len(self._awaited.skipped), departed=departed, failure=failure
        )

    def _deadline(self) -> float:
        return (self._began_at if self._is_limited else self.moves.advanced_at) + self._wait_timeout

    async def _poll_until_served(
        self, on_overview: Callable[[Overview], None], on_progress: Callable[[str], None]
    ) -> bool:
        """Return whether the awaited shards are served before the deadline."""
        has_groups = True

        async def fetch() -> Overview:
            nonlocal has_groups
            overview = await self._fetch_overview(on_progress)
            has_groups = bool(overview.config.groups)
            self.moves.update(overview)
            on_overview(overview)
            return overview

        left = self._deadline() - self._clock() if self._is_limited else self._wait_timeout
        while not await wait_until_served(fetch, left, lambda serving, total: None, awaited=self._awaited):
            left = self._deadline() - self._clock()
            if self._is_limited or left <= 0 or not has_groups:
                return False
        return True

    async def _fetch_overview(self, on_progress: Callable[[str], None]) -> Overview:
        """Retry until the deadline while the controllers are unavailable."""
        while True:
            try:
                return await self._session.overview(self._timeout, with_sizes=False)
            except ControllerUnavailable:
                if self._clock() >= self._deadline():
                    raise
                on_progress("waiting for the controllers")

    async def _explain_unserved(self) -> str:
        if not (await self._session.controller.query(None, self._timeout)).groups:
            return (
                "no shard serves, because the cluster has no group: add one with `shardkv admin join`, "
                "or in a cluster of nodes with `shardkv admin node groups`"
            )
        waited_for = f"{self._wait_timeout:g} s" + ("" if self._is_limited else " without progress")
        text = f"not every shard serves at its new group after {waited_for}; `shardkv admin status` shows which"
        reasons = unserved_reasons(await self._session.overview(self._timeout))[:MAX_REASONS]
        return f"{text}: {'; '.join(reasons)}" if reasons else text


def _describe_busy(departed: Iterable[DepartedGroup]) -> str:
    """Describe the departed groups whose readers are worth waiting for. Empty if there are none."""
    return "; ".join(str(group) for group in departed if group.readers and not group.has_lost_archiver)
