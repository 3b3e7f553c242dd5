"""Pauses a replica of a running node, so that another process can change its files. The protocol is flock(2).

- A node holds a shared lock on its own directory, to show that it obeys this protocol.
- Whoever holds an exclusive lock on a replica's directory requests a pause. The node polls that lock. It stops
  the replica, and starts it again once the lock is free.
- The replica has stopped when the file `.lock` in its directory can be locked (`RealDirectory`). That lock
  alone protects the files, so a request that is missed or late cannot corrupt them.
- A node's replica takes that lock only while no pause is requested (`between_pauses`). A pause may begin and
  end between two polls, so the node could not tell that it has made a starting replica fail.

The kernel releases a lock when its holder dies, so no pause outlasts the process that has requested it. A
request survives a restart of the node. The locks are on the directories themselves, so they need no disk space,
and leave no file behind that could have the wrong owner. A script can use flock(1):

    flock DIRECTORY flock DIRECTORY/.lock COMMAND
"""

import asyncio
import os
from collections.abc import AsyncIterator
from contextlib import ExitStack, asynccontextmanager, closing, suppress
from pathlib import Path

from shardkv.wire.util.platform import lock_file

PAUSE_POLL_SECONDS = 0.5  # The interval at which a directory's lock is checked.


class DirectoryLock:
    """A lock on a directory itself, which is held from `try_acquire` until `close`. Raises OSError."""

    def __init__(self, directory: Path) -> None:
        self._descriptor = os.open(directory, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)

    def try_acquire(self, is_shared: bool = False) -> bool:
        """Returns False if another holder is in the way. That may be a probe, which lasts only an instant."""
        try:
            lock_file(self._descriptor, is_shared)
        except BlockingIOError:
            return False
        return True

    async def acquire_shared(self) -> None:
        while not self.try_acquire(is_shared=True):
            await asyncio.sleep(PAUSE_POLL_SECONDS)

    def close(self) -> None:
        os.close(self._descriptor)


@asynccontextmanager
async def between_pauses(replica_directory: Path) -> AsyncIterator[None]:
    """Wait until no pause is requested, and keep new requests waiting during the block."""
    with ExitStack() as stack:
        with suppress(OSError):  # The directory may be gone, or its file system may have no such locks.
            lock = stack.enter_context(closing(DirectoryLock(replica_directory)))
            await lock.acquire_shared()
        yield


def is_pause_requested(replica_directory: Path) -> bool:
    # The probe is shared, so that two probes do not take each other for a request.
    return _is_blocked(replica_directory, is_shared=True)


def has_pausing_node(node_directory: Path) -> bool:
    """Whether a node runs in this directory, and obeys requests for a pause."""
    return _is_blocked(node_directory, is_shared=False)


def _is_blocked(directory: Path, is_shared: bool) -> bool:
    """Probe a lock. Nobody holds one on a directory that is gone, or whose file system has no such locks."""
    try:
        lock = DirectoryLock(directory)
        try:
            return not lock.try_acquire(is_shared)
        finally:
            lock.close()
    except OSError:
        return False
