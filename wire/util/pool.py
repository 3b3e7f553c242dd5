"""A reference-counted pool of clerks, one per login, in least-recently-used order.

The gRPC gateway acts for many users, and each user needs a clerk with its own login. The owner of the pool
decides when idle clerks are evicted.
"""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import Callable, Hashable
from typing import Generic, Protocol, TypeVar


class Closable(Protocol):
    async def close(self) -> None: ...


K = TypeVar("K", bound=Hashable)
C = TypeVar("C", bound=Closable)


class ClerkPool(Generic[K, C]):
    """Clerks by login. `create` makes the clerk of a login on its first use."""

    def __init__(self, create: Callable[[K], C]) -> None:
        self._create = create
        self.clerks: dict[K, C] = {}  # The least recently used clerk comes first.
        self._references = Counter[C]()
        self._closing: set[asyncio.Task[None]] = set()

    def acquire(self, login: K) -> C:
        """Return the clerk of `login`. The caller must `release` it."""
        clerk = self.clerks[login] = self.clerks.pop(login, None) or self._create(login)
        self._references[clerk] += 1
        return clerk

    def release(self, clerk: C) -> bool:
        """Returns whether the clerk is idle now."""
        self._references[clerk] -= 1
        return not self._references[clerk]

    def evict(self, login: K) -> None:
        """Remove an idle clerk, and close it in the background."""
        del self._references[self.clerks[login]]
        closing = asyncio.create_task(self.clerks.pop(login).close())
        self._closing.add(closing)
        closing.add_done_callback(self._closing.discard)

    async def close(self) -> None:
        await asyncio.gather(*(clerk.close() for clerk in self.clerks.values()), *self._closing)
