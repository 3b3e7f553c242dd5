"""Warns a client of the expiry of its own certificate, by the rule in `renewal_advice.py`.

The check follows each look at the TLS files, so a certificate that has been renewed on disk causes no warning.
A client looks at its files before each dial. A busy one may never dial again, so a timer makes it look too.
"""

import asyncio
import logging
import time
from collections.abc import Callable, Coroutine
from pathlib import Path
from weakref import WeakMethod

from shardkv.wire.security.renewal_advice import (
    CLIENT_ADVICE,
    WARNING_INTERVAL_SECONDS,
    describe_expiry,
    warning_time,
)
from shardkv.wire.security.validity import Validity, validities_in
from shardkv.wire.util.log_throttle import LogThrottle

# The command line silences the loggers below `shardkv.wire`, but must show this module's warning.
log = logging.getLogger("shardkv.client.certificate")

# The timer outlives a closed client, and stands still while the machine is suspended. So it is never long.
MAX_TIMER_SECONDS = 60.0

# All clerks of a process share this, so that a program with many of them does not repeat the warning.
_warnings = LogThrottle(WARNING_INTERVAL_SECONDS)


class ExpiryWarner:
    """Watches the certificate of one client, and the intermediate CAs in the same file."""

    def __init__(self, path: Path, refresh: Callable[[], Coroutine[None, None, None]]) -> None:
        """`refresh` is a method that looks at the files, and then calls `check`."""
        self._path = path
        self._refresh = WeakMethod(refresh)  # A pending timer must not keep the client's contexts alive.
        # The event loop of the pending timer, and the warning time for which it was set.
        self._timer: tuple[asyncio.AbstractEventLoop, float] | None = None
        self._refreshing: asyncio.Task[None] | None = None  # The event loop holds its tasks only weakly.

    def check(self, pem: bytes) -> None:
        """Warn if that is due for the certificate file in use, and arrange for the next check."""
        warning_times = {validity: warning_time(*validity) for validity in validities_in(pem)}
        if not warning_times:
            return
        now = time.time()
        due = [validity for validity, warn_at in warning_times.items() if warn_at <= now]
        if due:
            self._warn(min(due, key=lambda validity: validity.expires_at), now)
        self._set_timer(min(warning_times.values()))

    def _warn(self, validity: Validity, now: float) -> None:
        has_expired = validity.expires_at <= now
        if _warnings.allows(time.monotonic(), (self._path, has_expired)):
            expiry = describe_expiry(validity.expires_at, now)
            log.warning("the TLS certificate %s or its CA %s: %s", self._path, expiry, CLIENT_ADVICE)

    def _set_timer(self, warn_at: float) -> None:
        loop = asyncio.get_running_loop()
        if self._timer == (loop, warn_at):
            return
        self._timer = (loop, warn_at)
        until_due = warn_at - time.time()
        seconds = until_due if 0 < until_due < MAX_TIMER_SECONDS else MAX_TIMER_SECONDS
        loop.call_later(seconds, self._on_timer, loop, warn_at)

    def _on_timer(self, loop: asyncio.AbstractEventLoop, warn_at: float) -> None:
        refresh = self._refresh()
        is_superseded = self._timer != (loop, warn_at)
        if refresh is None or is_superseded:
            return
        self._timer = None
        if time.time() < warn_at:
            self._set_timer(warn_at)
        else:
            self._refreshing = loop.create_task(refresh())
