"""A backup store in memory."""

from collections.abc import AsyncIterator
from datetime import UTC, datetime

from shardkv_addons.backup.manifest import Missing
from shardkv_addons.backup.stores.store import ObjectInfo, Store


class InMemory(Store):
    def __init__(self) -> None:
        super().__init__("memory:")
        self.objects: dict[str, bytes] = {}

    async def put(self, name: str, data: bytes) -> None:
        self.objects[name] = data

    async def put_new(self, name: str, data: bytes) -> bool:
        if name in self.objects:
            return False
        self.objects[name] = data
        return True

    async def get(self, name: str) -> bytes:
        if name not in self.objects:
            raise Missing(f"{name} is missing")
        return self.objects[name]

    async def delete(self, name: str) -> None:
        self.objects.pop(name, None)

    async def list(self, prefix: str) -> AsyncIterator[ObjectInfo]:
        for name, data in list(self.objects.items()):
            if name.startswith(prefix):
                yield ObjectInfo(name, len(data), datetime.now(UTC))
