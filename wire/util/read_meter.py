"""Tells the server of a call how much memory the call's results take before its reply is complete."""

from collections.abc import Callable
from contextvars import ContextVar

# The HTTP proxy sets this for each request. gRPC limits the number of calls instead.
READ_METER: ContextVar[Callable[[int], None]] = ContextVar("read_meter", default=lambda size: None)


def report_read_bytes(size: int) -> None:
    """Report that the current call holds results of this size while it reads further ones."""
    READ_METER.get()(size)
