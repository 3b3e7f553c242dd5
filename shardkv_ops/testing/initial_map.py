"""`InitialMap`, with which the fixtures undo a test's changes of the shard map.

The changes are undone one by one. A new cluster would be simpler, but an application may keep its clerk from
one test to the next.
"""

from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from shardkv.shardctrler.shard_map import Config
    from shardkv_ops.admin.api.blocking_admin import ShardAdmin


class InitialMap:
    """The groups, the boundaries and the owners with which each test begins."""

    def __init__(self, config: Config) -> None:
        self._groups = {gid: group.addresses for gid, group in config.groups.items()}
        self._owners = {shard.start: shard.gid for shard in config.shards()}
        self.num = config.num  # The latest configuration that is known to have this map.

    def restore(self, admin: ShardAdmin) -> set[int]:
        """Change the map back. Returns the groups that had joined since. They leave, but still run."""
        gids = admin.query().groups.keys()
        for gid in self._groups.keys() - gids:
            admin.join(gid, self._groups[gid], wait=True)
        if joined := gids - self._groups.keys():
            # A leave would also wait for a snapshot that a test has left open, so only the steps below wait.
            admin.leave(*joined)
        for start in sorted(self._owners.keys() - {shard.start for shard in admin.query().shards}):
            admin.split(start, wait=True)

        first, *_ = shards = admin.query().shards
        for shard in shards:
            if shard.start in self._owners:
                first = shard  # The initial shard consists of this one and its following pieces.
            admin.move(shard.id, self._owners[first.start], wait=True)
            if shard is not first:
                admin.merge(first.id, shard.id, wait=True)
            admin.unpin(first.id)  # Moves and merges pin it.
        self.num = admin.query().num
        return joined
