"""The replicated state machine (§2): its interface, and a base class for those that fit in memory.

A state machine is deterministic: the same entries produce the same state and the same replies on every replica.
It reads no clock. Instead, each command in the log is prefixed with a timestamp.

An `InMemoryMachine` is saved as one file (`wire/util/checked_file.py`): index u64, term u64, then the state's
bytes. A lagging replica receives the same bytes as its snapshot. `apply` changes only memory, so after a crash
the state is rebuilt from the last state file and the log. The checksum covers index and term too, because a
replica's acknowledgements and votes depend on them.
"""

import asyncio
import struct
from abc import ABC, abstractmethod
from collections.abc import Callable, Sequence
from copy import copy
from functools import partial
from typing import NamedTuple, Protocol, Self

from shardkv.raft.catch_up.snapshot import BytesSink, BytesSource, SnapshotSink, SnapshotSource
from shardkv.raft.disk import unreadable_as_corruption
from shardkv.raft.errors import CorruptState, StorageError
from shardkv.raft.interfaces import Directory
from shardkv.raft.protocol.messages import Entry, EntryKind, Index, SnapshotMeta
from shardkv.wire.util.checked_file import UnsupportedVersion, pack_file_in_steps, unpack_file_in_steps
from shardkv.wire.util.steps import Steps, run_at_once, run_in_steps

STAMP = struct.Struct("<QQ")


class Stamp(NamedTuple):
    """The timestamps that precede each command in the log."""

    clock_ms: int  # The group's replicated time (`clock.py`), by which sessions expire.
    wall_ms: int  # The wall time, for restores and the change log (`shardkv/server/cluster_time/`).


class StateMachine(Protocol):
    """A deterministic state machine: the same entries produce the same state and replies on every replica.

    It rejects a command by returning a reply. An exception from `apply` means a bug or a broken disk, and stops
    the replica.
    """

    @property
    def applied(self) -> SnapshotMeta:
        """The last entry that was applied to the state."""

    @property
    def clock_ms(self) -> int:
        """The largest `Stamp.clock_ms` that was applied; 0 before the first."""

    @property
    def membership(self) -> bytes:
        """The data of the last applied entry of kind MEMBERSHIP; empty if there was none."""

    @property
    def size_bytes(self) -> int:
        """The approximate size of the state on disk, and so of a snapshot."""

    def apply(self, entries: Sequence[Entry]) -> list[bytes]:
        """Apply entries and return one reply for each. The state and `applied` change atomically."""

    async def flush(self) -> Index:
        """Make the state durable. Returns the index up to which it is durable now."""

    async def open_snapshot(self) -> SnapshotSource: ...

    def open_sink(self, meta: SnapshotMeta) -> SnapshotSink: ...

    def install(self, meta: SnapshotMeta, sink: SnapshotSink) -> None:
        """Replace the state by the received one, durably. A crash leaves the old state or the new one."""

    def close(self) -> None: ...


def check_level(level: int, newest: int, owner: str) -> None:
    """Raise StorageError if the state's feature level (etcd's cluster version) is newer than this code.

    From that level on, this version would diverge from the other replicas.
    """
    if level > newest:
        raise StorageError(
            f"{owner} state has level {level}, and this version of shardkv knows levels up to {newest}: "
            "start the newer version again"
        )


def unstamp(entry: Entry) -> tuple[Stamp, bytes]:
    """Split a committed entry into its timestamps and its command. Other kinds of entry give zeros and b""."""
    if entry.kind is not EntryKind.COMMAND:
        return Stamp(0, 0), b""
    return Stamp(*STAMP.unpack_from(entry.data)), entry.data[STAMP.size :]


# ---- In-memory state, saved as one file

STATE_FILE = "state"
QUARANTINED_STATE_FILE = "state.damaged"
META = struct.Struct("<QQ")
MAGIC = b"SKVSTATE"
FORMAT_VERSION = 2  # In version 1, the checksum did not cover index and term.


class InMemoryMachine(ABC):
    """Implements the common part of `machine.StateMachine` for state in memory.

    Call `recover` before use.
    """

    def __init__(self, directory: Directory) -> None:
        self._directory = directory
        self._applied = SnapshotMeta(0, 0)
        self._durable: Index = 0
        self.size_bytes = 0  # The size of the state file.
        self._writing = asyncio.Lock()
        # Before a received snapshot is stored, this is called with a copy of the machine that has loaded it.
        self.on_checked: Callable[[InMemoryMachine], None] = lambda received: None

    @abstractmethod
    def dump(self) -> bytes:
        """Serialize the whole state. Every replica must produce the same bytes."""

    @abstractmethod
    def load(self, data: bytes) -> None:
        """Replace the state by one from `dump`.

        Raises StorageError if a newer version wrote it; any other exception means that `data` is not such a
        state.

        It must replace objects rather than change them in place; `_load_copy` relies on that.
        """

    def dump_in_steps(self) -> Steps[list[bytes]]:
        """Like `dump`, in parts, as of the first step. A machine whose state may be large overrides this."""
        yield from ()
        return [self.dump()]

    def load_in_steps(self, data: memoryview) -> Steps[None]:
        """Like `load`. Nothing else uses the machine meanwhile. One whose state may be large overrides this."""
        yield from ()
        self.load(bytes(data))

    def adopt(self, received: Self, data: memoryview) -> None:
        """Replace the state by `data`, which the copy `received` has already loaded."""
        self.load(bytes(data))

    def _load_copy(self, data: memoryview) -> Steps[Self]:
        """Load `data` into a copy of this machine, which itself stays unchanged. Raises ValueError."""
        received = copy(self)
        yield from received._load(data)
        self.on_checked(received)
        return received

    @property
    def applied(self) -> SnapshotMeta:
        return self._applied

    def recover(self) -> None:
        """Load the state file, if any. Raises CorruptState, or StorageError for another format version.

        A file of version 1 is not converted, because its index and term cannot be trusted.
        """
        if STATE_FILE in self._directory.names():
            with unreadable_as_corruption(STATE_FILE):
                packed = self._directory.read(STATE_FILE)
            try:
                meta, data = run_at_once(_unpack_state_in_steps(packed))
                run_at_once(self._load(data))
            except UnsupportedVersion as error:
                raise StorageError(
                    f"{STATE_FILE}: {error}: start the old version again and copy the data with "
                    "`shardkv backup`, or replace this replica with `shardkv admin member replace`"
                ) from None
            except ValueError as error:
                raise CorruptState(STATE_FILE, str(error)) from None
            self._applied, self._durable, self.size_bytes = meta, meta.index, len(packed)

    async def flush(self) -> Index:
        async with self._writing:
            meta = self._applied
            if meta.index > self._durable:
                await self._make_durable(meta, await run_in_steps(self._pack()))
            # The file may be ahead of memory: a received snapshot is written to it before it is installed.
            return min(self._durable, self._applied.index)

    async def open_snapshot(self) -> BytesSource:
        meta = self._applied
        return BytesSource(meta, await run_in_steps(self._pack()))

    def _pack(self) -> Steps[bytes]:
        """The state file as of the first step."""
        position = META.pack(self._applied.index, self._applied.term)
        parts = yield from self.dump_in_steps()
        return (yield from pack_file_in_steps(MAGIC, FORMAT_VERSION, position, *parts))

    def open_sink(self, meta: SnapshotMeta) -> BytesSink:
        return _StateSink(self)

    def install(self, meta: SnapshotMeta, sink: SnapshotSink) -> None:
        assert isinstance(sink, _StateSink) and sink.adopt is not None
        sink.adopt()
        self._applied = meta

    def close(self) -> None:
        """Do nothing: whatever is not in the state file is in the log."""

    async def make_durable(self, packed: bytes) -> Callable[[], None]:
        """Write a received snapshot to the state file, unless the file is already newer.

        Verifies first that `install` will accept it, because the old file may be our only copy of the state.
        Returns the function that replaces the state in memory. Raises ValueError.
        """
        meta, data = await run_in_steps(_unpack_state_in_steps(packed))
        received = await run_in_steps(self._load_copy(data))
        async with self._writing:
            await self._make_durable(meta, packed)
        return partial(self.adopt, received, data)

    def _load(self, data: memoryview) -> Steps[None]:
        """Like `load`, but raise ValueError for bad data, so that a bad snapshot does not stop this replica."""
        try:
            yield from self.load_in_steps(data)
        except StorageError:
            raise  # The state is intact, but a newer version wrote it.
        except Exception as error:
            raise ValueError(f"the state cannot be read: {error!r}") from error

    async def _make_durable(self, meta: SnapshotMeta, packed: bytes) -> None:
        if meta.index > self._durable:
            await self._directory.replace(STATE_FILE, packed)
            self._durable, self.size_bytes = meta.index, len(packed)


class _StateSink(BytesSink):
    """Receives a snapshot in memory, and writes it to the state file when it is complete."""

    def __init__(self, machine: InMemoryMachine) -> None:
        super().__init__(check=lambda packed: None)  # `make_durable` verifies it, in steps.
        self._machine = machine
        self.adopt: Callable[[], None] | None = None  # This is set once the snapshot is durable.

    async def finish(self) -> None:
        await super().finish()
        self.adopt = await self._machine.make_durable(self.data)


def _unpack_state_in_steps(packed: bytes) -> Steps[tuple[SnapshotMeta, memoryview]]:
    contents = yield from unpack_file_in_steps(MAGIC, FORMAT_VERSION, packed)
    if len(contents) < META.size:
        raise ValueError("cut short")
    return SnapshotMeta(*META.unpack_from(contents)), contents[META.size :]


class StateFile:
    """A `repair.StateStore` for the state file in `directory`. `make` creates the state machine."""

    def __init__(self, directory: Directory, make: Callable[[], StateMachine]) -> None:
        self._directory, self._make = directory, make

    def open(self) -> StateMachine:
        return self._make()

    async def quarantine(self) -> None:
        names = self._directory.names()
        if STATE_FILE not in names:
            return
        if QUARANTINED_STATE_FILE in names:
            await self._directory.remove([STATE_FILE])
        else:
            await self._directory.rename(STATE_FILE, QUARANTINED_STATE_FILE)

    async def delete_quarantined(self) -> None:
        if QUARANTINED_STATE_FILE in self._directory.names():
            await self._directory.remove([QUARANTINED_STATE_FILE])
