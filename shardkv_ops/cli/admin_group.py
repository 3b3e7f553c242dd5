"""The command group `admin`, which says where each of its commands is."""

import click

from shardkv_ops.cli.shared.common import LazyGroup

# The lazily loaded subcommands, as "module:attribute", so that `admin join` does not import them all.
LAZY_COMMANDS = {
    "abort-restore": "shardkv_addons.backup.cli.abort_restore:abort_restore",
    "access": "shardkv_ops.cli.access.users:access",
    "assign": "shardkv_ops.cli.shard_map.change_map:assign",
    "auto": "shardkv_ops.cli.shard_map.balancing:auto",
    "check": "shardkv_ops.cli.operate.check:check",
    "damage": "shardkv_ops.cli.operate.members:damage",
    "heat": "shardkv_ops.cli.shard_map.heat:heat",
    "history": "shardkv_ops.cli.shard_map.map_history:history",
    "join": "shardkv_ops.cli.shard_map.change_map:join",
    "leave": "shardkv_ops.cli.shard_map.change_map:leave",
    "member": "shardkv_ops.cli.operate.members:member",
    "merge": "shardkv_ops.cli.shard_map.change_map:merge",
    "move": "shardkv_ops.cli.shard_map.change_map:move",
    "move-rate": "shardkv_ops.cli.shard_map.move_rate:move_rate",
    "node": "shardkv_ops.cli.operate.nodes:node",
    "pin": "shardkv_ops.cli.shard_map.balancing:pin",
    "query": "shardkv_ops.cli.shard_map.query:query",
    "quota": "shardkv_ops.cli.access.quotas:quota",
    "raise-level": "shardkv_ops.cli.operate.raise_level:raise_level",
    "rebalance": "shardkv_ops.cli.shard_map.change_map:rebalance",
    "rebuild-map": "shardkv_ops.cli.shard_map.rebuild_map:rebuild_map",
    "retain": "shardkv_ops.cli.data.history:retain",
    "revoke": "shardkv_ops.cli.access.revoke:revoke",
    "scatter": "shardkv_ops.cli.shard_map.change_map:scatter",
    "split": "shardkv_ops.cli.shard_map.change_map:split",
    "status": "shardkv_ops.cli.operate.status:status",
    "transfer-leader": "shardkv_ops.cli.operate.members:transfer_leader",
    "tx": "shardkv_ops.cli.data.transactions:admin_tx",
    "unpin": "shardkv_ops.cli.shard_map.balancing:unpin",
    "user": "shardkv_ops.cli.access.users:user",
}


@click.group(cls=LazyGroup, lazy=LAZY_COMMANDS)
def admin() -> None:
    """Administer the map, groups, replicas, users and quotas.

    \b
    Examples:
      shardkv admin query
      shardkv admin move 3 2 --wait
    """
