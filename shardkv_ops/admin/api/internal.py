"""The interface for administration that add-ons use beyond `ShardAdmin`. Programs must not import it.

A command gets an `Administration` from `cli/interface.py`. Unlike a `ShardAdmin`, it keeps its connections
between calls, and connects as all commands do. It takes and returns only public and built-in types, apart from
the sample of a bulk write.
"""

from collections.abc import Callable

from shardkv_ops.admin.api.calls import to_shard_map
from shardkv_ops.admin.api.drivers import public_errors
from shardkv_ops.admin.api.results import ShardMap
from shardkv_ops.admin.data.key_sample import KeySample
from shardkv_ops.admin.data.pre_split import make_room
from shardkv_ops.admin.session import Session
from shardkv_ops.admin.shard_map.following import MapFollower
from shardkv_ops.admin.shard_map.temporary_boundaries import remove_boundaries


class Administration:
    """Reads the shard map, and adapts it to a load. `timeout` limits each request."""

    def __init__(self, session: Session, timeout: float) -> None:
        self._session, self._timeout = session, timeout

    async def query(self) -> ShardMap:
        """Return the current map. Its errors are those of the controllers' client, which end a command."""
        return to_shard_map(await self._session.controller.query(None, self._timeout))

    async def query_if_changed(self, num: int) -> ShardMap | None:
        """Return the current map, or cheaply None if that is still configuration `num`. Raises ShardKVError."""
        with public_errors():
            if (await self._session.controller.query_groups(self._timeout)).num == num:
                return None
            return await self.query()

    async def follow(
        self, since: int, on_change: Callable[[int, str], None], on_moves_ended: Callable[[float, str], None]
    ) -> None:
        """Describe what happens to the map after configuration `since`, through any outage, until cancelled.

        `on_change` also gets the number of the new configuration, and `on_moves_ended` the Unix time.
        """
        await MapFollower(self._session, since, on_change, on_moves_ended).run()

    async def make_room(self, sample: KeySample, notify: Callable[[str], None]) -> None:
        """Before a bulk write, spread its shards if a disk would get tight. Raises Failed if it cannot fit."""
        await make_room(self._session, sample, notify)

    async def remove_boundaries(
        self, before: ShardMap, keys: list[bytes] | None, show: Callable[[str], None]
    ) -> list[bytes]:
        """After a temporary load, undo the balancer's splits since `before`. Returns the boundaries that stay.

        `keys` is a sample of the load's keys, or None if they may be in any shard. Raises ShardKVError.
        """

        def is_affected(boundary: bytes) -> bool:
            return keys is None or before.shard_for(boundary) in used_shards

        used_shards = set(map(before.shard_for, keys or ()))
        with public_errors():
            return await remove_boundaries(self._session, before.num, is_affected, self._timeout, show)
