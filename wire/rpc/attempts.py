"""One attempt of a call, under a stall timeout: a limit that counts only the time in which nothing progresses.

A *stream* is the one long-lived TCP connection on which a `Dialer` sends all its calls to an address. A
*record* is one request, reply or message on it (`stream.py`).

With a fixed timeout per attempt, a large request or reply never crosses a narrow link, because each attempt
starts from scratch. So the limit starts again while the stream carries a large record in either direction. That
includes the records of other calls, since this one may be queued behind them.

The limit is not what detects a dead or frozen machine. A stream does that with its pings (`stream.py`), but
needs 1.5 s or more for every call. So a caller that can do without one replica skips it much sooner if it is
*absent*: there is no stream to it, although there are streams to a majority of its group.

`retries.py` has the policy for repeated attempts. Puts and gets use neither module: a frame waits as long as
its callers do (`client/core/transport/batcher.py`).
"""

import asyncio
from collections.abc import Collection
from math import inf

from shardkv.wire.calls import Unreachable
from shardkv.wire.rpc.interface import Dialer
from shardkv.wire.rpc.lookups import timeout_text, wait_for_lookup
from shardkv.wire.rpc.stream import TIMER_SLACK_SECONDS
from shardkv.wire.util.tasks import cancel

# An attempt checks at this interval whether its replica is absent. A skipped replica is still being dialled, so
# a distant one is only delayed.
SKIP_SECONDS = 0.25
# No attempt takes longer, whatever the stream carries. The largest record takes 9 minutes at 1 Mbit/s.
MAX_ATTEMPT_SECONDS = 900.0


class Stalled(Unreachable):
    """An attempt has reached its stall timeout."""


def is_absent(dialer: Dialer, address: str, replicas: Collection[str]) -> bool:
    """Whether the dialer has no stream to `address`, although it has streams to a majority of `replicas`."""
    if dialer.is_connected(address):
        return False
    connected = [replica for replica in replicas if dialer.is_connected(replica)]
    return 2 * len(connected) > len(replicas)


async def attempt(
    dialer: Dialer,
    address: str,
    method: str,
    payload: bytes,
    stall_seconds: float,
    deadline: float = inf,
    replicas: Collection[str] = (),
) -> bytes:
    """Call once, and return the reply. Raises Unreachable, which is `Stalled` after the stall timeout.

    The RTT is added to `stall_seconds`. `deadline` is a time of the event loop, and is never extended. If the
    `replicas` of its group are given, an absent replica is skipped.
    """
    await wait_for_lookup(dialer, address, deadline)
    loop = asyncio.get_running_loop()
    # The dialer enforces only this outer limit. The watchdog ends an attempt sooner if it makes no progress.
    timeout = min(deadline - loop.time(), stall_seconds + MAX_ATTEMPT_SECONDS)
    watchdog = _Watchdog(dialer, address, stall_seconds, replicas)
    try:
        async with watchdog.interruption:
            return await dialer.call(address, method, payload, max(timeout, 0.001))
    except TimeoutError:
        if watchdog.error is None:
            raise
        raise watchdog.error from None
    finally:
        watchdog.stop()


class _Watchdog:
    """Interrupts an attempt that has stalled, or whose replica is absent."""

    def __init__(self, dialer: Dialer, address: str, stall_seconds: float, replicas: Collection[str]) -> None:
        self._dialer = dialer
        self._address = address
        self._replicas = replicas
        self._loop = asyncio.get_running_loop()
        self._stall_seconds = stall_seconds
        self._began = self._loop.time()
        self._stall_timer = self._loop.call_later(stall_seconds, self._check_progress)
        self._absence_timer = self._loop.call_later(SKIP_SECONDS, self._check_absence) if replicas else None
        # This timeout has no deadline until `_interrupt` sets it to the present, which cancels the call.
        self.interruption = asyncio.timeout(None)
        self.error: Unreachable | None = None  # The reason for the interruption.

    def _check_progress(self) -> None:
        """Interrupt the attempt if it has stalled, or check again when it first could have."""
        rtt_to = self._dialer.rtt
        limit = self._stall_seconds + rtt_to(self._address)
        age = self._loop.time() - self._began
        stalled_for = min(age, self._dialer.seconds_since_transfer(self._address))
        remaining = limit - stalled_for
        if remaining > TIMER_SLACK_SECONDS:
            self._stall_timer = self._loop.call_later(remaining, self._check_progress)
        else:
            text = timeout_text(self._dialer.resolver, self._address, limit)
            self._interrupt(Stalled(f"{self._address}: {text}"))

    def _check_absence(self) -> None:
        """Interrupt the attempt if the replica is absent. The checks end once there is a stream to it."""
        if is_absent(self._dialer, self._address, self._replicas):
            text = timeout_text(self._dialer.resolver, self._address)
            self._interrupt(Unreachable(f"{self._address}: cannot connect: {text}"))
        elif not self._dialer.is_connected(self._address):
            self._absence_timer = self._loop.call_later(SKIP_SECONDS, self._check_absence)

    def _interrupt(self, error: Unreachable) -> None:
        """The error counts the request as sent, because it may still leave before the caller's task runs."""
        self.stop()
        self.error = error
        self.interruption.reschedule(self._loop.time())

    def stop(self) -> None:
        cancel(self._stall_timer, self._absence_timer)
