"""The interface of a chaos run's workload: the callers that run during the faults, and the check of their
history.
"""

from collections.abc import Sequence
from typing import Protocol

from shardkv.client import AsyncShardClerk


class Load(Protocol):
    """Callers that run until `end` is called."""

    async def begin(
        self, clerks: Sequence[AsyncShardClerk], replicas: Sequence[str], http_proxies: Sequence[str]
    ) -> None:
        """Start the callers on all clerks, before any fault. The addresses are for gRPC and HTTP callers."""

    def answered(self) -> int:
        """The number of answered calls so far."""

    def progress(self) -> str:
        """A short progress report."""

    async def end(self) -> None:
        """Return once every caller has finished its current call."""

    async def read_all(self, clerk: AsyncShardClerk) -> None:
        """Read all data at the end, so that no loss goes unnoticed."""

    def verify(self) -> bool:
        """Print the counts and the verdict, within a bounded time. Returns whether all guarantees held."""
