"""Decides which independent commands may share a commit in a group of 0.18. Delete in 0.20.

Below `Feature.SEPARATE_WRITES`, a shared commit is an ordinary transaction. That shows in two ways: watches get
only the last value of each key, and the change log records one transaction, which `undo` does not divide. So
commands are merged only if no two of them change the same key, and if the change log retains none of the keys.

The retention rule comes from the controllers, by a long poll. The groups learn it in the same way, and must
then commit it to their logs. While the rule is unknown, every key counts as retained.
"""

import asyncio
from collections.abc import Sequence
from contextlib import suppress
from itertools import groupby
from math import inf

from shardkv.client._async.transactions import LEVEL_RETRY_SECONDS
from shardkv.client.core.clerk_core import ClerkCore
from shardkv.client.core.transport.router import LONG_POLL_SECONDS
from shardkv.client.errors import InSeveralGroups
from shardkv.shardctrler.client import AccessDenied, BadQuery, ControllerClient, ControllerUnavailable
from shardkv.wire.kv.frames import EXPIRE
from shardkv.wire.kv.separate_writes import NO_LABEL, Write, strip_marks
from shardkv.wire.kv.ttl import NO_EXPIRY, pack_ttl

RULE_WAIT_SECONDS = 0.1  # A commit waits this long for the retention rule, which normally takes one round trip.
ALL_KEYS = (b"",)
PERMANENT = pack_ttl(NO_EXPIRY)


class CannotMerge(InSeveralGroups):
    """Nothing was applied: a group has no separate writes, and one transaction would not be the same."""


class Merge:
    """The members of one transaction that nobody can tell from separate writes."""

    def __init__(self, retained: tuple[bytes, ...]) -> None:
        self._retained = retained
        self._changed: set[bytes] = set()
        self._has_members = self._has_retained_key = False

    def admit(self, member: Sequence[Write]) -> bool:
        """Add the writes of one command if they may join, as the first command's always may."""
        # A new deadline is no change of its key, but the removal of a TTL is one.
        changed = {key for kind, key, argument in member if kind != EXPIRE or argument == PERMANENT}
        is_retained = self._has_retained_key or any(key.startswith(self._retained) for _, key, _ in member)
        if self._has_members and (is_retained or not changed.isdisjoint(self._changed)):
            return False
        self._changed |= changed
        self._has_members, self._has_retained_key = True, is_retained
        return True


class Merging:
    """Whether a group has lately rejected separate writes, and which keys are retained meanwhile."""

    def __init__(self) -> None:
        self._until = -inf
        self._retained: tuple[bytes, ...] = ALL_KEYS
        self._has_rule = asyncio.Event()
        self._following: asyncio.Future[None] | None = None

    @property
    def is_needed(self) -> bool:
        return asyncio.get_running_loop().time() < self._until

    def new_merge(self) -> Merge | None:
        """Returns None if any commands may share a commit."""
        return Merge(self._retained) if self.is_needed else None

    def merged(self, marked: Sequence[Write]) -> tuple[Write, ...]:
        """The writes of an ordinary transaction with the effect of these separate ones. Raises CannotMerge."""
        writes, labels = strip_marks(marked)
        merge = Merge(self._retained)
        for label, pairs in groupby(zip(labels, writes, strict=True), lambda pair: pair[0]):
            run = [write for _, write in pairs]
            members = [[write] for write in run] if label == NO_LABEL else [run]
            if not all(map(merge.admit, members)):
                raise CannotMerge("the commands need a commit each")
        return writes

    async def on_rejection(self, core: ClerkCore) -> None:
        """Record that a group has no separate writes."""
        self._until = core.loop.time() + LEVEL_RETRY_SECONDS
        if self._following is None or self._following.done():
            self._following = core.keep_running(lambda: self._follow_rule(core._controller))
        with suppress(TimeoutError):
            async with asyncio.timeout(RULE_WAIT_SECONDS):
                await self._has_rule.wait()

    async def _follow_rule(self, controller: ControllerClient) -> None:
        while self.is_needed:
            try:
                await self._keep_rule_until_change(controller)
            except AccessDenied, BadQuery, ControllerUnavailable:
                await asyncio.sleep(LONG_POLL_SECONDS)

    async def _keep_rule_until_change(self, controller: ControllerClient) -> None:
        config = await controller.query_groups(LONG_POLL_SECONDS)
        self._retained = config.retention.prefixes if config.retention else ()
        self._has_rule.set()
        try:
            while self.is_needed:
                if await controller.changes(config.num, LONG_POLL_SECONDS, LONG_POLL_SECONDS, limit=1):
                    return
        finally:
            self._retained = ALL_KEYS
            self._has_rule.clear()
