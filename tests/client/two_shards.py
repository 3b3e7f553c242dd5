"""Two shards of a fake group, which a clerk can be made to take for two groups."""

from dataclasses import replace

from shardkv.client.core.transport.router import Router
from shardkv.shardctrler.shard_map import Config, Group

LOW, HIGH = b"\x01", b"\xf0"


def separate_shards(router: Router) -> None:
    """Make the clerk route the second shard to another group. The frames of both groups arrive at the same
    machine.
    """
    assert router.config is not None
    one = router.config.groups[1]
    gids = {shard.id: 1 if shard.contains(LOW) else 2 for shard in router.config.by_id.values()}
    shards = [replace(router.config.by_id[id], gid=gid, holder=gid) for id, gid in gids.items()]
    router.config = Config.of(router.config.num, shards, [one, Group(2, one.addresses)])
    router._remember_addresses(router.config)
