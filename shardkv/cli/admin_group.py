"""The command group `admin`, which says where each of its commands is."""

import click

from shardkv.cli.shared.common import LazyGroup

# The lazily loaded subcommands, as "module:attribute", so that `admin join` does not import them all.
LAZY_COMMANDS = {
    "abort-restore": "backups.abort_restore:abort_restore",
    "access": "access.users:access",
    "assign": "shard_map.change_map:assign",
    "auto": "shard_map.balancing:auto",
    "check": "operate.check:check",
    "damage": "operate.members:damage",
    "heat": "shard_map.heat:heat",
    "history": "shard_map.map_history:history",
    "join": "shard_map.change_map:join",
    "leave": "shard_map.change_map:leave",
    "member": "operate.members:member",
    "merge": "shard_map.change_map:merge",
    "move": "shard_map.change_map:move",
    "move-rate": "shard_map.move_rate:move_rate",
    "node": "operate.nodes:node",
    "pin": "shard_map.balancing:pin",
    "query": "shard_map.query:query",
    "quota": "access.quotas:quota",
    "raise-level": "operate.raise_level:raise_level",
    "rebalance": "shard_map.change_map:rebalance",
    "rebuild-map": "shard_map.rebuild_map:rebuild_map",
    "retain": "data.history:retain",
    "revoke": "access.revoke:revoke",
    "scatter": "shard_map.change_map:scatter",
    "split": "shard_map.change_map:split",
    "status": "operate.status:status",
    "transfer-leader": "operate.members:transfer_leader",
    "tx": "data.transactions:admin_tx",
    "unpin": "shard_map.balancing:unpin",
    "user": "access.users:user",
}


@click.group(cls=LazyGroup, lazy={name: f"shardkv.cli.{where}" for name, where in LAZY_COMMANDS.items()})
def admin() -> None:
    """Administer the map, groups, replicas, users and quotas.

    \b
    Examples:
      shardkv admin query
      shardkv admin move 3 2 --wait
    """
