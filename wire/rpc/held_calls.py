"""The calls that a server holds back on purpose, such as throttled writes.

They do not count toward their stream's limit of running calls. A gateway or a proxy sends the frames of many
callers over one stream, which would otherwise all wait behind them.
"""

from collections.abc import Callable, Iterator
from contextlib import contextmanager

from shardkv.wire.rpc.fairness import CONNECTION

# Further held calls of a stream count as running. A gateway has at most this many open calls for a user.
MAX_HELD_CALLS = 8192


class HeldCalls:
    """Counts the held calls of one stream. It is that stream's value of `CONNECTION`."""

    def __init__(self, on_hold: Callable[[], None]) -> None:
        self.count = 0
        self.on_hold = on_hold

    def detach(self) -> None:
        """Forget the stream. Handlers may keep this object, which must not keep the buffers alive."""
        self.on_hold = lambda: None


@contextmanager
def holding_call() -> Iterator[None]:
    """Let the current call's stream start another call while this one waits."""
    held = CONNECTION.get()
    if not isinstance(held, HeldCalls) or held.count >= MAX_HELD_CALLS:
        yield
        return
    held.count += 1
    try:
        held.on_hold()
        yield
    finally:
        held.count -= 1
