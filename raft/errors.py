"""The exceptions of the `raft` package.

RaftError
├── NotLeader         This replica does not lead. Try `leader` (0 if unknown).
├── Busy              A limit was reached. Nothing was queued; retry later.
├── OutOfSpace        The disks of a quorum are nearly full. Nothing was queued.
├── EntryTooLarge     No message could carry the entry to a follower. Nothing was queued.
├── Transferring      A leadership transfer is in progress. Nothing was queued.
├── EntryOverwritten  Another leader's entry replaced this one, which will never be applied.
├── OutcomeUnknown    Leadership was lost with the entry in flight. It may still be applied.
└── Stopped           This replica has stopped, on request or because of a fault.
PeerFault             A peer's message contradicts this replica's state, and was rejected.
StorageError
├── CorruptLog        The log is corrupt or incomplete. The error names the file and offset.
├── CorruptEntry      An entry changed in this replica's memory before it was written.
├── CorruptState      A file of the state machine is corrupt, but the log is intact.
├── NewerFormat       A file has a format that this installation cannot read.
├── DirectoryInUse    Another process holds the data directory.
├── WrongMembers      This replica and its leader were bootstrapped with different members.
└── WrongDirectory    The directory belongs to another replica or cluster.
"""

from math import ceil

from shardkv.wire.calls import busy_text
from shardkv.wire.util.error_kind import ErrorWithKind


class RaftError(Exception):
    """This replica did not execute a request, or the outcome is unknown."""


class NotLeader(RaftError):
    """This replica does not lead. `leader` is the ID of the last known leader, or 0 if there is none."""

    def __init__(self, leader: int = 0) -> None:
        super().__init__(f"not the leader; try replica {leader}" if leader else "not the leader")
        self.leader = leader


class Busy(RaftError):
    """A bounded queue is full. Nothing was queued."""

    def __init__(self, *args: object, retry_after: float = 0.0) -> None:
        super().__init__(*args)
        self.retry_after = retry_after  # Seconds until a retry can succeed, or 0 if there is no estimate.

    @classmethod
    def after(cls, reason: str, seconds: float) -> Busy:
        """The error for a request that may be repeated after `seconds`.

        A reply carries only the text, so that has the delay too. Both are rounded up to milliseconds.
        """
        return cls(busy_text(reason, seconds), retry_after=ceil(seconds * 1000) / 1000)


class OutOfSpace(RaftError):
    """The disks are nearly full, so operations that grow the state are rejected. Nothing was queued."""


class EntryTooLarge(RaftError):
    """No message could carry the entry to a follower, so it would block the log. Nothing was queued."""


class Transferring(RaftError):
    """The leader accepts no proposals during a leadership transfer. Nothing was queued."""


class EntryOverwritten(RaftError):
    """Another leader's entry has replaced this one, so it will never be applied."""


class OutcomeUnknown(RaftError):
    """This replica lost leadership while the entry was in its log. The entry may still be committed."""


class Stopped(RaftError):
    """The replica has stopped and serves no requests."""


class PeerFault(Exception):
    """A message that no healthy peer sends. It was rejected and changed nothing (`message_checks.py`)."""

    def __init__(self, sender: int, reason: str) -> None:
        super().__init__(f"replica {sender} {reason}")
        self.sender = sender


class StorageError(ErrorWithKind, kind="StorageError"):
    """The disk or its contents cannot be used."""


class CorruptLog(StorageError, kind="CorruptLog"):
    """The log is corrupt, or lacks something that it once had, so the replica cannot run."""

    def __init__(self, file: str, offset: int, reason: str) -> None:
        self.detail = f"corrupt at byte {offset}: {reason}"
        self.finding = f"{file}: {self.detail}"
        super().__init__(
            f"{self.finding}. The replica may have lost votes or entries. Move its data directory away, start "
            "the replica on an empty directory with its usual command, and add it again with "
            "`shardkv admin member replace GID N N=HOST:PORT`, where N is its number. If its group has no "
            "other replica, keep the directory, and run `shardkv recover` on it instead"
        )
        self.file, self.offset, self.reason = file, offset, reason


class CorruptEntry(StorageError, kind="CorruptEntry"):
    """An entry failed its checksum just before it was written, so it has changed in this replica's memory.

    The entry was intact when it arrived, so this machine's memory cannot be trusted. The replica stops before
    the corruption reaches its disk.
    """

    def __init__(self, index: int) -> None:
        super().__init__(f"entry {index} changed in memory before it was written: check this machine's memory")
        self.index = index


class CorruptState(StorageError, kind="CorruptState"):
    """A file of the state machine is corrupt. The log is intact, so the other replicas can repair this one.

    The replica stops serving at once, because other data that it has read may be wrong too.
    """

    def __init__(self, file: str, reason: str) -> None:
        super().__init__(f"{file}: corrupt: {reason}")
        self.file, self.reason = file, reason


class NewerFormat(StorageError, kind="NewerFormat"):
    """A file has a format that this installation cannot read. It is not corrupt, and must be kept."""

    def __init__(self, file: str, reason: str) -> None:
        super().__init__(f"{file}: {reason}")
        self.file = file


class DirectoryInUse(StorageError, kind="DirectoryInUse"):
    """Another running process holds the data directory."""


class WrongMembers(StorageError, kind="WrongMembers"):
    """This replica and its leader were bootstrapped with different members, so quorums might not overlap."""


class WrongDirectory(StorageError, kind="WrongDirectory"):
    """The data directory belongs to another replica, group, cluster or format version."""
