"""What a group's replica needs from the process that hosts it."""

from typing import Protocol

from shardkv.wire.status import ReplicaStatus, Throttling


class GroupHost(Protocol):
    """`process/serving/group_process.py::GroupProcess` implements this, and the simulator has its own.

    A server does not call its host from its constructor, so the host may be the object that creates it.
    """

    def status(self) -> ReplicaStatus:
        """The process's fields of the status, such as its version and its connections."""

    def throttled(self) -> list[Throttling]:
        """The callers that this process's quotas throttle."""

    def users_version(self) -> int | None:
        """The version of the local copy of the users, or None if there is no copy."""

    async def refresh_users(self) -> None:
        """Fetch the latest users, if a controller replies soon."""

    def users_copy(self, may_be_behind: bool = False) -> bytes:
        """That copy, sealed for another process, or empty. Raises Busy if a peer has a newer one."""

    def sample_cpu(self) -> tuple[int, int, int]:
        """The machine's id, its CPU usage in percent since the last call, and its number of CPUs. 0 means
        unknown.
        """

    async def handle_secret_step(self, payload: bytes) -> bytes:
        """Reply to one step of a secret rotation (`wire/security/secret_rotation.py`)."""
