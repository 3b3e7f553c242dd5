"""Concurrent reads with a bound on memory.

The size of a value is unknown until it arrives, so a few bytes of commands can request gigabytes. So the clerk
counts the bytes that have arrived, and cancels its remaining reads once they exceed the current `ReadBudget`.
"""

from contextvars import ContextVar

from shardkv_addons.resp.replies import MAX_REPLY_BYTES, REPLY_TOO_LARGE, CommandError

MAX_TOTAL_BYTES = 128 << 20  # All commands of this process together may hold so many bytes of values.
SMALL_BYTES = 256 << 10  # A command may hold this much whatever the others do.


class ReadTooLarge(CommandError):
    """A command has exceeded its own limit, whatever other commands hold."""


class ReadBudget:
    """Counts the bytes that the reads in a `with` block return, until the block ends."""

    current: ContextVar[ReadBudget] = ContextVar("read_budget")
    total_bytes = 0

    def __init__(self, max_bytes: int = MAX_REPLY_BYTES) -> None:
        self._max_bytes, self._size = max_bytes, 0
        self.is_exceeded = False

    def __enter__(self) -> None:
        self._token = self.current.set(self)

    def __exit__(self, *exception: object) -> None:
        self.current.reset(self._token)
        self.close()

    def close(self) -> None:
        """Stop counting its bytes. A budget that is used without a `with` block needs this call."""
        ReadBudget.total_bytes -= self._size

    def add(self, size: int) -> None:
        self._size += size
        ReadBudget.total_bytes += size
        is_crowded = ReadBudget.total_bytes > MAX_TOTAL_BYTES
        self.is_exceeded |= self._size > (SMALL_BYTES if is_crowded else self._max_bytes)

    def check(self) -> None:
        """Raises CommandError if the budget is exceeded."""
        if self._size > self._max_bytes:
            raise ReadTooLarge(REPLY_TOO_LARGE)
        if self.is_exceeded:
            raise CommandError(
                "UNAVAILABLE nothing was done: too many large reads are in progress at this proxy"
            )
