"""Checks "persist before replying": every vote and acknowledgement must be backed by bytes that survive a power
loss.

A message is checked when it is sent, not after a crash that may or may not come. The checker recovers the log
and the state file from the bytes that are certainly durable, with the production recovery code, and compares
the message with the result. So a missing sync is detected without relying on luck.
"""

from collections.abc import Mapping, Sequence
from random import Random
from typing import Any

from shardkv.raft.errors import CorruptState, StorageError
from shardkv.raft.machine import STATE_FILE
from shardkv.raft.protocol.messages import (
    AppendReply,
    Envelope,
    Index,
    InstallSnapshotReply,
    RequestVote,
    RequestVoteReply,
)
from shardkv.raft.wal import RecoveredLog, open_wal
from tests.sim.checks.raft_files import unpack_state
from tests.sim.environment.disk import SimDisk

SAMPLE = 8  # At most one in this many append acknowledgements is checked. All other messages are.


class FrozenDirectory:
    """A snapshot of a disk's files, as a `Directory` that discards all writes."""

    def __init__(self, files: Mapping[str, bytes]) -> None:
        self._files = files

    def names(self) -> list[str]:
        return sorted(self._files)

    def read(self, name: str) -> bytes:
        return self._files[name]

    async def rewrite_tail(self, name: str, offset: int, data: bytes) -> None: ...

    async def remove(self, names: Sequence[str]) -> None: ...


def recover(files: Mapping[str, bytes]) -> RecoveredLog:
    """The log that a replica would recover from these files. Raises StorageError."""
    opening: Any = open_wal(FrozenDirectory(files), Random(1))  # type: ignore[arg-type]
    try:
        opening.send(None)
    except StopIteration as done:
        wal, recovered = done.value
        wal.close()
        return recovered
    opening.close()
    raise AssertionError("the log is read without waiting")


def read_state(files: Mapping[str, bytes]) -> Index:
    """The last entry in the state file; 0 if there is no file. Raises DamagedState."""
    try:
        return unpack_state(files[STATE_FILE])[0].index if STATE_FILE in files else 0
    except ValueError as error:
        raise CorruptState(STATE_FILE, str(error)) from None


def state_index(files: Mapping[str, bytes]) -> Index:
    """Return the last entry in the state file, or 0 if the file is missing or corrupt."""
    try:
        return read_state(files)
    except CorruptState:
        return 0


class DurabilityChecker:
    """Checks the messages of one disk's replica. It draws no random numbers, so it does not change the
    traces.
    """

    def __init__(self, disk: SimDisk) -> None:
        self._disk = disk
        self._version = -1
        self._recovered = RecoveredLog()
        self._state: Index = 0
        self._last_state: tuple[bytes | None, Index] = None, 0  # The last state file read, and its index.
        self._acknowledged = 0
        self._next_check = SAMPLE
        self._removals_unjudged = 0
        self.checked = 0
        disk.on_remove = self.check_removal

    def check(self, envelope: Envelope) -> None:
        """Raise AssertionError if a power failure now would undo the vote or acknowledgement in this
        message.
        """
        if self._disk.log_is_corrupt:
            return  # The replica decided this before the corruption, and will not start again with this log.
        message, term = envelope.message, envelope.term
        match message:
            case RequestVote(pre=False):
                self._recover_disk()
                saved = self._recovered.hard_state
                assert (saved.term, saved.voted_for) == (term, envelope.sender) or saved.term > term, (
                    f"{envelope.sender} campaigns in term {term}, its disk has {saved}"
                )
            case RequestVoteReply(pre=False, granted=True):
                self._recover_disk()
                saved = self._recovered.hard_state
                assert (saved.term, saved.voted_for) == (term, envelope.to) or saved.term > term, (
                    f"{envelope.sender} votes for {envelope.to} in term {term}, its disk has {saved}"
                )
            case AppendReply(success=True, match_index=index) if index > 0:
                self._acknowledged += 1
                if self._acknowledged >= self._next_check:
                    self._recover_disk()
                    self._check_entry(envelope, index)
                    # A check reads the whole log, so check a long one less often. Otherwise checks cost more
                    # than the scenario.
                    pause = max(SAMPLE, len(self._recovered.entries) // 2)
                    self._next_check = self._acknowledged + pause
            case InstallSnapshotReply(done=True, last_index=index):
                self._recover_disk()
                self._check_entry(envelope, index)
            case _:
                pass

    def _check_entry(self, envelope: Envelope, index: Index) -> None:
        last = max(self._recovered.last_index, self._state)
        assert last >= index, f"{envelope.sender} acknowledges entry {index}, its disk has those up to {last}"
        term = self._recovered.hard_state.term
        # A snapshot's entries are committed, so no older leader can revoke what `done` acknowledges.
        assert term >= envelope.term or isinstance(envelope.message, InstallSnapshotReply), (
            f"{envelope.sender} speaks in term {envelope.term}, its disk has {term}"
        )

    def check_removal(self, names: Sequence[str]) -> None:
        """The log may drop only entries that the durable state has."""
        if self._disk.log_is_corrupt or not any(name.startswith("wal-") for name in names):
            return
        self._removals_unjudged -= 1
        if self._removals_unjudged >= 0:
            return
        # If hundreds of segments are removed one by one, each check would read all the others.
        self._removals_unjudged = sum(name.startswith("wal-") for name in self._disk.names) // 8
        kept = self._disk.kept
        files = {name: data for name, data in kept.items() if name not in names}
        before = recover(kept)
        try:
            recovered = recover(files)
        except StorageError as error:
            raise AssertionError(f"after the removal of {names} the log is broken: {error}") from None
        ends = [(log.base_index, log.base_term, log.last_index) for log in (before, recovered)]
        assert ends[0] == ends[1], f"the removal of {names} changes the log from {ends[0]} to {ends[1]}"
        if self._disk.has_flipped(STATE_FILE):
            # A bit flipped after the state was synced. The next start detects it, and the peers repair it.
            return
        state = self._state_index(files)
        assert state >= recovered.base_index, (
            f"{names} go, the log then begins after {recovered.base_index}, the durable state ends at {state}"
        )

    def _recover_disk(self) -> None:
        self.checked += 1
        if self._version != self._disk.version:
            files = self._disk.kept
            self._recovered, self._state = recover(files), self._state_index(files)
            self._version = self._disk.version

    def _state_index(self, files: Mapping[str, bytes]) -> Index:
        """The state file is large, and changes far less often than the log."""
        if files.get(STATE_FILE) != self._last_state[0]:
            self._last_state = files.get(STATE_FILE), state_index(files)
        return self._last_state[1]
