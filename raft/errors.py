"""The exceptions of `raft`.

RaftError
├── NotLeader           this replica does not lead; ask `leader` (0 if unknown)
├── Busy                a limit was reached; nothing was queued, try again later
├── OutOfSpace          the disks of a quorum are nearly full; nothing was queued
├── Transferring        leadership is being handed over; nothing was queued
├── Lost                another leader's entry replaced this one; it will never be applied
├── OutcomeUnknown      leadership was lost with the entry in flight; it may still be applied
└── Stopped             this replica has stopped, by request or because of a fault
PeerFault               a peer's message contradicts what this replica knows for sure; it is refused
StorageError
├── CorruptLog          the log is damaged before its end; names file and offset
├── CorruptEntry        an entry changed in this replica's memory before it was written
├── DamagedState        a file of the state machine is damaged; the log is whole
├── DirectoryInUse      another process has the data directory
├── WrongMembers        this replica and its leader were first started with different lists of members
└── WrongDirectory      the directory belongs to another replica or cluster
"""

from __future__ import annotations


class RaftError(Exception):
    """This replica did not carry out a request, or does not know whether it did."""


class NotLeader(RaftError):
    """This replica does not lead. `leader` is the leader's number as far as this replica knows (0: unknown)."""

    def __init__(self, leader: int = 0) -> None:
        super().__init__(f"not the leader; try replica {leader}" if leader else "not the leader")
        self.leader = leader


class Busy(RaftError):
    """A bounded queue is full. Nothing was queued."""


class OutOfSpace(RaftError):
    """The disks are nearly full, so operations that make the state grow are refused. Nothing was queued."""


class Transferring(RaftError):
    """The leader is handing over, and accepts no proposals until then. Nothing was queued."""


class Lost(RaftError):
    """Another leader's entry has replaced this one, so it will never be applied."""


class OutcomeUnknown(RaftError):
    """This replica lost leadership while the entry was in its log. The entry may still be committed."""


class Stopped(RaftError):
    """The replica has stopped and answers no requests."""


class PeerFault(Exception):
    """A message that no undamaged peer sends. It was refused without any change (`message_checks.py`)."""

    def __init__(self, sender: int, why: str) -> None:
        super().__init__(f"replica {sender} {why}")
        self.sender = sender


class StorageError(Exception):
    """The disk or its contents cannot be used."""


class CorruptLog(StorageError):
    """The log is damaged before its end. The replica refuses to start."""

    def __init__(self, file: str, offset: int, why: str) -> None:
        super().__init__(
            f"{file}: damaged at byte {offset}: {why}. The replica may have lost votes or entries. Move its data "
            "directory away, start the replica on an empty directory with its usual command, and add "
            "it again with `shardkv admin member replace GID N N=HOST:PORT`, where N is its number"
        )
        self.file, self.offset, self.why = file, offset, why


class CorruptEntry(StorageError):
    """An entry failed its checksum just before it was written: it has changed in this replica's memory.

    The entry was intact when it arrived, so this machine's memory cannot be trusted. The replica
    stops before the damage reaches its disk.
    """

    def __init__(self, index: int) -> None:
        super().__init__(f"entry {index} changed in memory before it was written: check this machine's memory")
        self.index = index


class DamagedState(StorageError):
    """A file of the state machine is damaged. The log is whole, so the other replicas can repair this one.

    The replica stops serving at once, because other data that it has read may be wrong too.
    """

    def __init__(self, file: str, why: str) -> None:
        super().__init__(f"{file}: damaged: {why}")
        self.file, self.why = file, why


class NewerFormat(StorageError):
    """A file was written in a format that this installation cannot read. It is not corrupt, and must be kept."""

    def __init__(self, file: str, why: str) -> None:
        super().__init__(f"{file}: {why}")
        self.file = file


class DirectoryInUse(StorageError):
    """Another running process holds the data directory."""


class WrongMembers(StorageError):
    """This replica was first started with other members than its leader, so their quorums might not overlap."""


class WrongDirectory(StorageError):
    """The data directory belongs to another replica, group, cluster or format version."""
