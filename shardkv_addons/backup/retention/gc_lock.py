"""The GC lock: mutual exclusion between backups and the garbage collection of chunks by `backup delete`.

A backup reuses existing chunks, and a deletion removes chunks that no backup needs. As in Dekker's algorithm,
each first writes a flag object of its own and then checks for the other's, so at least one of them sees the
other. A backup writes `pending/<id>`, and waits while `cleaning/now` exists. A deletion creates `cleaning/now`
if it does not exist, and removes nothing while there is a `pending/<id>`.

Both flags are leases, because runs can be killed. A `cleaning/now` that was not renewed for `STALE_SECONDS`
counts as abandoned, and so does a `pending/<id>` after a day. A run that was only suspended detects this: a
deletion checks again before it continues, and a backup whose `pending/<id>` is gone deletes its manifest.

A schedule does not wait for a day: it removes a `pending/<id>` whose heartbeat has stopped. The heartbeat is a
separate object, because a suspended backup that renewed the flag itself could recreate it, and miss its loss.

A deletion removes nothing without its lock. In a full store, `reserve.py` makes room for that.

A store cannot make a removal depend on the lock. So a deletion that is suspended between a check and its
removal still removes that one chunk. `removal_notices.py` keeps new backups from needing it.
"""

import asyncio
import contextlib
import itertools
import math
import secrets
from collections.abc import AsyncIterator, Callable
from datetime import UTC, datetime, timedelta

from shardkv.wire.util import platform
from shardkv.wire.util.polling import Polls
from shardkv.wire.util.tasks import cancel_and_wait
from shardkv_addons.backup.manifest import BackupError, Missing
from shardkv_addons.backup.retention.reserve import write_with_reserve
from shardkv_addons.backup.stores.store import ObjectInfo, Store

MAX_PENDING_AGE = timedelta(days=1)  # An older `pending/<id>` belongs to a killed run.
LOCK_NAME = "cleaning/now"
SCHEDULE_LOCK_NAME = "pending/schedule"
# The holder renews the GC lock at this interval, which is well within `STALE_SECONDS`.
RENEW_SECONDS = 5.0
# A GC lock whose value has not changed for this long is abandoned.
STALE_SECONDS = 30.0
# A waiter checks the GC lock at this interval.
POLL_SECONDS = 0.2
WAIT_TIMEOUT_SECONDS = 600.0  # A run fails after waiting this long for a deletion to end.
HEARTBEAT_POLL_SECONDS = 1.0  # A schedule reads the heartbeats of pending backups at this interval.
# The content of a `pending/<id>`. Versions before 0.9 write another one, and have no heartbeat.
HAS_HEARTBEAT = b"has a heartbeat"
VERIFY_ADVICE = "If an older version made a backup meanwhile, run `shardkv backup verify`"
SPACE_ADVICE = "The next deletion of a backup frees the remaining space"
WAITING_NOTE = f"waiting for a deletion to end ({STALE_SECONDS:.0f} s if it was killed or suspended)"


@contextlib.asynccontextmanager
async def pending_backup(
    store: Store, id: str, on_note: Callable[[str], None] = lambda note: None
) -> AsyncIterator[None]:
    """Flag a backup as running, so that no chunks are deleted within the context. Raises BackupError.

    `on_note` gets a message for the user if a deletion delays the backup.
    """
    flag = f"pending/{id}"
    await store.plain.put(flag, HAS_HEARTBEAT)
    heartbeat = asyncio.create_task(_renew_forever(store.plain, _heartbeat_name(flag)))
    has_ended = True
    try:
        await _wait_for_release(store, LOCK_NAME, WAIT_TIMEOUT_SECONDS, lambda: on_note(WAITING_NOTE))
        yield
    except asyncio.CancelledError:
        # The manifest's upload may still be in flight, so keep the flag, as a killed run would.
        has_ended = False
        raise
    finally:
        await cancel_and_wait(heartbeat)
        if has_ended:
            await _remove_flag(store, flag)


def _heartbeat_name(flag: str) -> str:
    return f"cleaning/heartbeat-{flag.removeprefix('pending/')}"


async def _remove_flag(store: Store, flag: str) -> None:
    await store.delete(_heartbeat_name(flag))
    await store.delete(flag)


async def _renew_forever(store: Store, name: str) -> None:
    for count in itertools.count(1):
        await asyncio.sleep(RENEW_SECONDS)
        with contextlib.suppress(BackupError, OSError):  # The backup reports a failure of the store.
            await store.put(name, b"%d" % count)


async def remove_abandoned_flags(store: Store) -> list[str]:
    """Remove the flags of killed backups, and return the names of the others. This may take `STALE_SECONDS`."""
    silent: dict[str, bytes | None] = {}  # The heartbeat of each flag, as long as it has not changed.
    for item in await _list_flags(store):
        if await _read_plain(store, item.name) == HAS_HEARTBEAT:
            silent[item.name] = await _read_plain(store, _heartbeat_name(item.name))
    # Count the polls instead of the time, because an outage of the store also stops the heartbeats.
    polls_left = STALE_SECONDS / HEARTBEAT_POLL_SECONDS
    while silent and polls_left > 0:
        polls_left -= 1
        await asyncio.sleep(HEARTBEAT_POLL_SECONDS)
        for flag, heartbeat in list(silent.items()):
            has_ended = await _read_plain(store, flag) is None
            if has_ended or await _read_plain(store, _heartbeat_name(flag)) != heartbeat:
                del silent[flag]
    for flag in silent:
        await _remove_flag(store, flag)
    return sorted(item.name for item in await _list_flags(store))


async def _read_plain(store: Store, name: str) -> bytes | None:
    try:
        return await store.plain.get(name)
    except Missing:
        return None


async def _list_flags(store: Store) -> list[ObjectInfo]:
    return [item async for item in store.list("pending/") if item.name != SCHEDULE_LOCK_NAME]


async def is_pending(store: Store, id: str) -> bool:
    """Whether `pending/<id>` still exists.

    If it does not, a deletion considered this run abandoned, and chunks may be gone.
    """
    return f"pending/{id}" in [item.name async for item in store.list("pending/")]


@contextlib.asynccontextmanager
async def schedule_lock(store: Store) -> AsyncIterator[None]:
    """A lease that keeps two schedules from making the same backup twice. Safety does not depend on it."""
    while not await store.put_new(SCHEDULE_LOCK_NAME, secrets.token_bytes(8)):
        await _wait_for_release(store, SCHEDULE_LOCK_NAME, math.inf)  # The other backup may take hours.
    renewing = asyncio.create_task(_renew_forever(store, SCHEDULE_LOCK_NAME))
    try:
        yield
    finally:
        await cancel_and_wait(renewing)
        with contextlib.suppress(BackupError):  # The lease expires, and the error must not replace another one.
            await store.delete(SCHEDULE_LOCK_NAME)


async def _wait_for_release(
    store: Store, name: str, timeout: float, on_held: Callable[[], None] = lambda: None
) -> None:
    """Wait until a lock is released or abandoned, and call `on_held` once if it is held. Raises BackupError."""
    changed_at = asyncio.get_running_loop().time()
    last: bytes | None = None
    async for _ in Polls(timeout, POLL_SECONDS):
        try:
            value = await store.get(name)
        except Missing:
            return
        if last is None:
            on_held()
        now = asyncio.get_running_loop().time()
        if value != last:
            last, changed_at = value, now
        if now - changed_at > STALE_SECONDS:
            await store.delete(name)  # The holder was killed, or was suspended and will detect the loss.
            return
    raise BackupError(f"{store.url}: a deletion has been cleaning up there for {timeout:.0f} s")


class GcLock:
    """The lease that lets one deletion remove objects that no backup needs. `acquire_gc_lock` returns it."""

    def __init__(self, store: Store) -> None:
        self._store = store
        self._run = secrets.token_hex(8)  # This tells our values of the lock object from those of other runs.
        self._renewals = 0
        self._renewed_at = 0.0  # The time of the last renewal, by `boot_time`.
        self.value = b""  # The content of the lock object while this run holds it.
        self._known_manifests: set[str] = set()

    async def acquire(self) -> None:
        while not await write_with_reserve(
            self._store, lambda: self._store.put_new(LOCK_NAME, self.next_value())
        ):
            await _wait_for_release(self._store, LOCK_NAME, WAIT_TIMEOUT_SECONDS)

    def next_value(self) -> bytes:
        """Return a new value for the lock object. Waiters detect a renewal by the changed value."""
        self._renewals += 1
        self._renewed_at = platform.boot_time()
        self.value = f"{self._run} {self._renewals}".encode()
        return self.value

    async def record_backups(self) -> None:
        """Remember which backups exist. This must precede the decision which objects are needed."""
        self._known_manifests = await self._list_manifests()

    async def check(self) -> None:
        """Renew the lock if that is due. Call this before each removal. Raises BackupError if it is lost."""
        if platform.boot_time() - self._renewed_at >= RENEW_SECONDS:
            await self._renew()

    async def check_no_new_backup(self) -> None:
        """Raise BackupError if a backup has begun without waiting for this lock. This needs no clock."""
        if not await self.is_held() and await self._has_backup_started():
            raise self._error(f"a backup has started during this deletion. {VERIFY_ADVICE}")

    async def _renew(self) -> None:
        if not await self.is_held():
            raise self._error(
                f"this deletion was suspended, and another run has started meanwhile. {VERIFY_ADVICE}"
            )
        await write_with_reserve(self._store, lambda: self._store.put(LOCK_NAME, self.next_value()))
        # A renewal is not atomic, so a backup may have stopped waiting between its read and its write. All
        # removals so far were made under the lock, but the next one could hit that backup.
        if await self._has_backup_started():
            raise self._error("a backup has started meanwhile")

    async def is_held(self) -> bool:
        try:
            return await self._store.get(LOCK_NAME) == self.value
        except Missing:
            return False

    async def _has_backup_started(self) -> bool:
        """Whether a backup is running, or has ended since `record_backups`."""
        # A backup writes its manifest before it removes its flag, so this order cannot miss both.
        if await _list_flags(self._store):
            return True
        return not self._known_manifests.issuperset(await self._list_manifests())

    def _error(self, cause: str) -> BackupError:
        return BackupError(f"{self._store.url}: {cause}. {SPACE_ADVICE}")

    async def _list_manifests(self) -> set[str]:
        return set(await self._store.all_names("backups/"))


@contextlib.asynccontextmanager
async def acquire_gc_lock(store: Store) -> AsyncIterator[GcLock | None]:
    """Take the GC lock, or yield None while a backup is running.

    Raises BackupError if another deletion holds the lock for too long.
    """
    lock = GcLock(store)
    await lock.acquire()
    try:
        if await _is_any_pending(store):
            yield None
        else:
            await lock.record_backups()
            yield lock
    finally:
        with contextlib.suppress(BackupError):  # The lease expires, and the error must not replace another one.
            if await lock.is_held():
                await store.delete(LOCK_NAME)


async def _is_any_pending(store: Store) -> bool:
    """Whether a backup is running. If none is, this has removed all flags, so any later one is new."""
    oldest = datetime.now(UTC) - MAX_PENDING_AGE
    for item in await _list_flags(store):
        if item.modified_at > oldest:
            return True
        await _remove_flag(store, item.name)
    return False
