"""Lets a command clean up after SIGTERM."""

import signal
import threading
from collections.abc import Iterator
from contextlib import contextmanager


@contextmanager
def sigterm_interrupts(is_repeated: bool = False) -> Iterator[None]:
    """Treat the first SIGTERM like Ctrl-C.

    Later ones must not interrupt the cleanup, because `timeout` signals both its child and its process group.
    With `is_repeated`, the signal is raised again after the cleanup, so that the exit status shows it.
    """
    if threading.current_thread() is not threading.main_thread():
        yield
        return

    was_received = False

    def interrupt(*_: object) -> None:
        nonlocal was_received
        was_received = True
        signal.signal(signal.SIGTERM, lambda *_: None)
        raise KeyboardInterrupt

    previous = signal.signal(signal.SIGTERM, interrupt)
    try:
        yield
    finally:
        signal.signal(signal.SIGTERM, previous)
        if is_repeated and was_received:
            signal.raise_signal(signal.SIGTERM)
