"""Reads single key presses from the terminal in cbreak mode, so that `q` can end a full-screen view."""

import asyncio
import os
import select
import sys
from collections.abc import Callable, Coroutine, Iterator
from contextlib import contextmanager, suppress
from functools import partial
from typing import Any

from shardkv.wire.util.platform import IS_POSIX
from shardkv.wire.util.tasks import cancel_and_wait

# The keyboard is polled, because an event loop would make the terminal non-blocking for the output too.
POLL_SECONDS = 0.1


def has_keyboard() -> bool:
    return sys.stdin is not None and sys.stdin.isatty() and not (IS_POSIX and _is_in_background())


@contextmanager
def keyboard() -> Iterator[Callable[[], bool] | None]:
    """Make key presses readable at once and without echo. Ctrl-C still interrupts.

    Yields a function that returns whether the user wants to quit, or None if this process has no keyboard.
    """
    if not has_keyboard():
        yield None
        return
    if not IS_POSIX:
        yield _wants_to_quit_on_windows
        return
    import termios
    import tty

    descriptor = sys.stdin.fileno()
    settings = termios.tcgetattr(descriptor)
    try:
        tty.setcbreak(descriptor, termios.TCSANOW)
        yield partial(_wants_to_quit, descriptor)
    finally:
        with suppress(termios.error):  # The terminal may have been closed.
            termios.tcsetattr(descriptor, termios.TCSAFLUSH, settings)


def _is_in_background() -> bool:
    """Whether this is a background job, as under `timeout`. It would be stopped if it changed the terminal."""
    try:
        return os.tcgetpgrp(sys.stdin.fileno()) != os.getpgrp()
    except OSError:  # Standard input is not the controlling terminal, so job control does not apply.
        return False


async def run_until_quit(work: Coroutine[Any, Any, None], wants_to_quit: Callable[[], bool] | None) -> None:
    """Run `work`, and cancel it when the user presses `q`. `wants_to_quit` comes from `keyboard`."""
    if wants_to_quit is None:
        return await work
    working, quitting = asyncio.create_task(work), asyncio.create_task(_wait_for_quit(wants_to_quit))
    try:
        await asyncio.wait((working, quitting), return_when=asyncio.FIRST_COMPLETED)
    finally:
        await cancel_and_wait(working, quitting)
    if not working.cancelled():
        working.result()


async def _wait_for_quit(wants_to_quit: Callable[[], bool]) -> None:
    while not wants_to_quit():
        await asyncio.sleep(POLL_SECONDS)


def _wants_to_quit(descriptor: int) -> bool:
    """Return whether `q` was pressed or the terminal was closed."""
    if not select.select([descriptor], [], [], 0)[0]:
        return False
    pressed = os.read(descriptor, 1024)
    return not pressed or b"q" in pressed.lower()


def _wants_to_quit_on_windows() -> bool:
    import msvcrt

    console: Any = msvcrt  # Its type stubs are empty on other systems.
    return bool(console.kbhit() and console.getwch().lower() == "q")
