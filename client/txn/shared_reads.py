"""Lets the concurrent atomic reads of one clerk share a read fence, as its other operations share frames.

A *batch* has the keys of readers that need the same groups. A reader joins it only between two attempts, so the
instant of the values lies within each reader's call. All callers of a clerk have one login. If a group denies
one of the keys, the batch has no result, and each reader goes on alone. So it does if a batch of different
readers keeps failing, because a key that only one of them needs may be locked for long.

A batch that has to wait long for a hold is *stalled*. A reader of only some of its keys then makes one
optimistic attempt of its own, like a hedged request, because its keys may not be those that keep changing.
"""

import asyncio
from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import Any

from shardkv.client.txn.read_fences import (
    PRIORITIES,
    SHORT_ATTEMPTS,
    WAIT_SHARE,
    ReadFence,
    ReadFenceClient,
    ReadSet,
    Values,
)
from shardkv.shardctrler.shard_map import Gid
from shardkv.wire.kv.key_ranges import NO_KEYS
from shardkv.wire.kv.read_fences import MAX_READ_KEYS, Action, Priority
from shardkv.wire.util.tasks import resolve

# A shorter wait for a hold costs a crowd of readers less than an attempt by each of them.
STALL_SECONDS = 0.1

Kind = tuple[frozenset[Gid], Sequence[Priority]]  # The groups of a batch, and the priorities of its attempts.


@dataclass(slots=True, eq=False)
class _Batch:
    keys: set[bytes]
    task: asyncio.Task[Values | None] | None = None
    failures: int = 0
    is_mixed: bool = False  # Whether its readers differ in their keys.
    stalled: asyncio.Future[None] = field(default_factory=asyncio.Future)

    def accepts(self, keys: set[bytes]) -> bool:
        """After a failure it waits for a hold, which a reader of other keys may not need."""
        if self.failures and self.keys.isdisjoint(keys):
            return False
        return len(self.keys) + len(keys - self.keys) <= MAX_READ_KEYS


class SharedReads:
    """The batches of one clerk. It belongs to the clerk's event loop."""

    def __init__(self, client: ReadFenceClient) -> None:
        self._client = client
        self._waiting: dict[Kind, list[_Batch]] = {}  # The batches that are between two attempts.

    async def read(
        self, keys: set[bytes], deadline: float, priorities: Sequence[Priority] = PRIORITIES
    ) -> Values | None:
        """Return the values of at least these keys, at one instant during this call. Raises ClerkClosed.

        The result is None if there are too many keys or bytes for an opening, or if there is no read fence.
        """
        calls = self._client.calls
        groups = self._client.divide(sorted(keys), NO_KEYS) if len(keys) <= MAX_READ_KEYS else {}
        if not groups:
            return None
        calls.check_open()
        kind = frozenset(groups), priorities
        waiting = self._waiting.setdefault(kind, [])
        batch = next((each for each in reversed(waiting) if each.accepts(keys)), None)
        if batch is None:
            batch = _Batch(set(keys))
            batch.task = calls.spawn(self._run(kind, batch, deadline))
            waiting.append(batch)
        batch.is_mixed |= keys != batch.keys
        batch.keys |= keys
        assert batch.task is not None
        # The batch has the deadline of its first reader, which may be later than this one's.
        give_up_at = calls.now() + WAIT_SHARE * (deadline - calls.now())
        ends: list[asyncio.Future[Any]] = [batch.task, batch.stalled]
        await asyncio.wait(ends, timeout=give_up_at - calls.now(), return_when=asyncio.FIRST_COMPLETED)
        if batch.stalled.done() and not batch.task.done():
            if keys != batch.keys and (values := await self._try_alone(keys, give_up_at)) is not None:
                return values
            await asyncio.wait([batch.task], timeout=give_up_at - calls.now())
        calls.check_open()
        return batch.task.result() if batch.task.done() else None

    async def _try_alone(self, keys: set[bytes], deadline: float) -> Values | None:
        fence = ReadFence(self._client, (Priority.NONE,))
        try:
            is_open = await fence.open(ReadSet(keys), deadline, action=Action.READ_ALONE)
            return fence.values if is_open and fence.values and await fence.close(deadline) else None
        finally:
            fence.release()

    async def _run(self, kind: Kind, batch: _Batch, deadline: float) -> Values | None:
        _, priorities = kind
        fence = ReadFence(self._client, priorities)
        try:
            while True:
                try:
                    await fence.wait_for_admission(deadline)
                finally:
                    self._stop_waiting(kind, batch)
                is_open = await fence.open(ReadSet(batch.keys), deadline, action=Action.READ_ALONE)
                if not is_open or fence.values is None:
                    return None
                if await fence.close(deadline):
                    return fence.values
                batch.failures += 1
                if batch.is_mixed and batch.failures >= SHORT_ATTEMPTS:
                    return None
                if fence.wait_seconds > STALL_SECONDS:
                    resolve(batch.stalled)
                self._waiting.setdefault(kind, []).append(batch)
        finally:
            fence.release()

    def _stop_waiting(self, kind: Kind, batch: _Batch) -> None:
        self._waiting[kind].remove(batch)
        if not self._waiting[kind]:
            del self._waiting[kind]
