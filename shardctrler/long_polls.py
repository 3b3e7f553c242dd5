"""Long polls: calls to a controller that wait until something has changed, or until their time is up."""

import asyncio
from collections.abc import Callable

from shardkv.raft import Busy, NotLeader, Replica
from shardkv.wire.rpc.fairness import OWNER, FairSlots

MAX_WAIT_MS = 60_000  # The longest wait that a request may specify.
# The maximum number of concurrent long polls, shared fairly among users. Further ones are rejected as busy.
MAX_LONG_POLLS = 20_000
RETRY_AFTER_SECONDS = 1.0  # A caller that is rejected as busy should retry after this time.
ELECTION_SECONDS = 1.0  # A voter that cannot follow the log waits this long before it rejects a long poll.


class LongPolls:
    """The waiting calls of one controller. Each checks its condition again when `wake` is called."""

    def __init__(self, replica: Replica) -> None:
        self._replica = replica
        self._slots = FairSlots(MAX_LONG_POLLS)
        self._changed = asyncio.Event()  # Each change sets it, and replaces it.
        # Every replica polls for the users and our addresses, and a change of the map must not wake them all.
        self._changed_besides_map = asyncio.Event()

    def wake(self, is_only_map: bool) -> None:
        """Report a change. If only the map has changed, this wakes only the polls that follow it."""
        if not is_only_map:
            self._changed_besides_map.set()
            self._changed_besides_map = asyncio.Event()
        self._changed.set()
        self._changed = asyncio.Event()

    async def poll(self, is_unchanged: Callable[[], bool], wait_ms: int, follows_map: bool = False) -> None:
        """Like `wait_while`, but a stalled controller raises NotLeader instead of reporting "no change".

        A stalled replica cannot follow the log (`Replica.is_stalled`). Without this rule, a removed controller
        that still runs would keep its callers on old users and an old map for ever.
        """
        await self.wait_while(lambda: is_unchanged() and not self._replica.is_stalled, wait_ms, follows_map)
        if wait_ms and is_unchanged() and self._replica.is_stalled:
            grace_ms = min(wait_ms // 2, int(1000 * ELECTION_SECONDS)) if self._replica.is_voter else 0
            await self.wait_while(lambda: is_unchanged() and self._replica.is_stalled, grace_ms, follows_map)
            if is_unchanged() and self._replica.is_stalled:
                raise NotLeader(self._replica.leader)

    async def wait_while(
        self, is_unchanged: Callable[[], bool], wait_ms: int, follows_map: bool = False
    ) -> None:
        """Wait until `is_unchanged()` is false, but for at most `wait_ms`. Raises Busy, Stopped, NotLeader."""
        self._replica.check_serving()
        if wait_ms and is_unchanged():
            owner = OWNER.get()
            if not self._slots.try_acquire(owner):
                reason = f"{self._slots.used} clients are already waiting for changes"
                raise Busy.after(reason, RETRY_AFTER_SECONDS)
            try:
                async with asyncio.timeout(min(wait_ms, MAX_WAIT_MS) / 1000):
                    while is_unchanged():
                        changed = self._changed if follows_map else self._changed_besides_map
                        await changed.wait()
            except TimeoutError:
                pass
            finally:
                self._slots.release(owner)
        self._replica.check_serving()
