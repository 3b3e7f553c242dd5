"""A result that can be awaited or entered with `async with`, like that of aiohttp's `session.get`."""

from collections.abc import Awaitable, Callable, Generator
from typing import Any, Protocol


class Closable(Protocol):
    async def __aenter__(self) -> object: ...

    async def close(self) -> None: ...


class Opening[T: Closable]:
    """Opens a resource when it is awaited or entered. The end of an `async with` block closes the resource."""

    def __init__(self, open: Callable[[], Awaitable[T]]) -> None:
        self._open = open

    def __await__(self) -> Generator[Any, None, T]:
        return self._open().__await__()

    async def __aenter__(self) -> T:
        self._resource = await self._open()
        await self._resource.__aenter__()
        return self._resource

    async def __aexit__(self, *exception: object) -> None:
        await self._resource.close()
