"""Handles the exceptions that interrupt a transaction from outside, such as those of a signal handler."""

import asyncio

from shardkv.client.core.commit.tickets import QueueTicket
from shardkv.client.core.runtime.finalizers import call_when_collected
from shardkv.client.errors import ShardKVError


class WaitGuard:
    """A context manager around each wait of a transaction. All attempts of one function share it.

    The clerk's waits raise only ShardKVError. Any other exception has come from outside, so no inconsistent
    read has caused it, and a rerun must not hide it.
    """

    was_interrupted = False  # Whether such an exception has ended the last wait.

    def __enter__(self) -> None:
        pass

    def __exit__(self, kind: type[BaseException] | None, error: object, trace: object) -> None:
        self.was_interrupted = kind is not None and not issubclass(kind, ShardKVError)

    def adopt(self, ticket: QueueTicket, loop: asyncio.AbstractEventLoop) -> None:
        """Make the ticket leave its queues once no attempt exists, even if the clean-up is interrupted."""
        call_when_collected(self, loop, ticket.leave, lambda: not ticket.has_left)
