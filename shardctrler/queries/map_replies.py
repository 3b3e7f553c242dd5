"""A cache of the replies to queries of the shard map, with load shedding.

Every new clerk requests the whole map, which has megabytes in a large cluster. So the map is encoded once, in
steps, and callers that may see the same share one reply. A caller that waits for the lock holds no reply. The
listener bounds the memory of those that are on their way (`wire/rpc/acceptor.py::MemoryBudget`).
"""

import asyncio
from collections.abc import Sequence
from dataclasses import dataclass
from typing import NamedTuple

from shardkv.raft import Busy
from shardkv.shardctrler import shardctrler_pb2 as pb
from shardkv.shardctrler.codec import ShardEncoder, config_to_pb, retention_to_pb
from shardkv.shardctrler.machine import ControllerMachine
from shardkv.shardctrler.queries.reply_pacer import ReplyPacer
from shardkv.shardctrler.queries.visibility import KeyVisibility
from shardkv.shardctrler.shard_map import Config, Retention
from shardkv.wire.calls import ok_reply
from shardkv.wire.rpc.fairness import OWNER, FairLock
from shardkv.wire.util.shield import shielded
from shardkv.wire.util.steps import run_in_steps


@dataclass(frozen=True)
class QueryOptions:
    """The timing of queries."""

    # A query that has waited this long for the lock is rejected as busy. After `client.ATTEMPT_SECONDS`, its
    # caller would also send it to the other controllers, and each of them would send the map.
    max_queue_seconds: float = 0.25
    # A caller should retry after this time if another old configuration is being replayed.
    replay_retry_seconds: float = 1.0
    # The replay of an old configuration yields to other calls after this much work.
    replay_step_seconds: float = 0.002


OPTIONS = QueryOptions()


class _EncodedMap:
    """One configuration as a reply. Only its retention rule differs between users."""

    def __init__(self, parts: Sequence[bytes], retention: Retention | None) -> None:
        """The `parts` are all other fields of a `pb.Config`."""
        self.parts = parts
        self.retention = retention
        self.size_bytes = sum(map(len, parts))
        self._last_rule: bytes | None = None
        self._last_reply = b""

    @classmethod
    def without_shards(cls, config: Config, records: Sequence[pb.Claim]) -> _EncodedMap:
        message = config_to_pb(config, without_shards=True)
        message.claims.extend(records)
        message.ClearField("retention")
        return cls([message.SerializeToString()], config.retention)

    def with_shards(self, shards: Sequence[bytes]) -> _EncodedMap:
        return _EncodedMap([*self.parts, *shards], self.retention)

    def reply(self, visibility: KeyVisibility) -> bytes:
        message = pb.Config(retention=retention_to_pb(self.retention))
        visibility.redact_retention(message.retention)
        rule = message.SerializeToString()
        if rule != self._last_rule:
            self._last_rule = rule
            self._last_reply = b"".join([ok_reply(rule), *self.parts])
        return self._last_reply


class _Cached(NamedTuple):
    """The latest configuration, as of the log entry with this index."""

    applied_index: int
    encoded: _EncodedMap


class _Replay(NamedTuple):
    """An old configuration, and the task that replays the history up to it and encodes its shards."""

    num: int
    task: asyncio.Task[tuple[Config, list[bytes]]]


class MapReplies:
    """Builds the replies to `ctl.query`."""

    def __init__(self, machine: ControllerMachine, pacer: ReplyPacer) -> None:
        self._machine = machine
        self._pacer = pacer
        # Only the holder encodes or sends a whole map. So the pacer's small replies wait behind at most one.
        self._lock = FairLock()
        nothing = _Cached(-1, _EncodedMap([], None))
        self._groups = nothing
        self._whole = nothing
        self._replayed: _Replay | None = None  # The old configuration that was last requested.

    def stop(self) -> None:
        if self._replayed is not None:
            self._replayed.task.cancel()

    async def reply(self, request: pb.QueryRequest, may_shed: bool) -> bytes | None:
        """The reply with its status code, or None if the configuration does not exist yet. Raises Busy.

        The latest configuration is at least as new as it was when this call began. `may_shed` says that the
        caller retries if it is rejected.
        """
        machine = self._machine
        if not request.latest and request.num > machine.config.num:
            return None
        visibility = KeyVisibility(tuple(request.sight))
        if request.latest and request.without_shards:
            return await self._paced(self._latest_groups(), visibility)
        min_index = machine.applied.index
        is_old = not request.latest and request.num < machine.config.num
        replayed = await self._old(request.num) if is_old else None
        await self._acquire_lock(OPTIONS.max_queue_seconds if may_shed else None)
        try:
            if replayed is not None:
                config, shards = replayed
                groups = _EncodedMap.without_shards(config, machine.join_records())
                return await self._paced(
                    groups.with_shards([] if request.without_shards else shards), visibility
                )
            if request.latest or request.num == machine.config.num:
                encoded = self._latest_groups() if request.without_shards else await self._latest(min_index)
                return await self._paced(encoded, visibility)
        finally:
            self._lock.release()
        return await self.reply(request, may_shed)  # The configuration has become an old one during the wait.

    async def _acquire_lock(self, timeout: float | None) -> None:
        try:
            async with asyncio.timeout(timeout):
                await self._lock.acquire(OWNER.get())
        except TimeoutError:
            reason = "the controller is sending the shard map to many other clients"
            raise Busy.after(reason, OPTIONS.max_queue_seconds) from None

    async def _paced(self, encoded: _EncodedMap, visibility: KeyVisibility) -> bytes:
        await self._pacer.admit(encoded.size_bytes)
        return encoded.reply(visibility)

    def _latest_groups(self) -> _EncodedMap:
        machine = self._machine
        index = machine.applied.index
        if self._groups.applied_index != index:
            self._groups = _Cached(index, _EncodedMap.without_shards(machine.config, machine.join_records()))
        return self._groups.encoded

    async def _latest(self, min_index: int) -> _EncodedMap:
        """The map as of this entry or a later one. So one encoding serves all callers that are waiting when it
        begins, however often the map changes.
        """
        if self._whole.applied_index < min_index:
            index = self._machine.applied.index
            groups = self._latest_groups()
            shards = await run_in_steps(self._machine.encode_shards())
            self._whole = _Cached(index, groups.with_shards(shards))
        return self._whole.encoded

    async def _old(self, num: int) -> tuple[Config, list[bytes]]:
        """The groups and the encoded shards of an old configuration. Raises Busy.

        It is replayed from the history, which may take seconds. So the replay runs in small steps, for one
        configuration at a time. It continues if the caller gives up, so that the next attempt finds the result.
        """
        if self._replayed is None or self._replayed.num != num:
            if self._replayed is not None and not self._replayed.task.done():
                reason = "the controller is replaying another old configuration"
                raise Busy.after(reason, OPTIONS.replay_retry_seconds)
            self._replayed = _Replay(num, asyncio.get_running_loop().create_task(self._replay(num)))
        return await shielded(self._replayed.task)

    async def _replay(self, num: int) -> tuple[Config, list[bytes]]:
        clock = asyncio.get_running_loop().time
        config, began = Config(), clock()
        for config in self._machine.replay(num):  # noqa: B007
            if clock() - began >= OPTIONS.replay_step_seconds:
                await asyncio.sleep(0)
                began = clock()
        shards = await run_in_steps(ShardEncoder().encode(config.in_order))
        # The decoded shards are dropped, because every full garbage collection would have to visit them.
        return Config(config.num, config.groups, retention=config.retention), shards
