"""The command group `admin`, which says where each of its commands is."""

from __future__ import annotations

import click

from shardkv.cli.common import LazyGroup

# The lazily loaded subcommands, as "module:attribute", so that `admin join` does not import them all.
LAZY_COMMANDS = {
    "abort-restore": "abort_restore:abort_restore",
    "access": "users:access",
    "auto": "balancing:auto",
    "check": "check:check",
    "damage": "members:damage",
    "heat": "heat:heat",
    "history": "map_history:history",
    "join": "change_map:join",
    "leave": "change_map:leave",
    "member": "members:member",
    "merge": "change_map:merge",
    "move": "change_map:move",
    "move-rate": "move_rate:move_rate",
    "node": "nodes:node",
    "pin": "balancing:pin",
    "query": "query:query",
    "quota": "quotas:quota",
    "raise-level": "raise_level:raise_level",
    "rebalance": "change_map:rebalance",
    "rebuild-map": "rebuild_map:rebuild_map",
    "retain": "history:retain",
    "revoke": "revoke:revoke",
    "split": "change_map:split",
    "status": "status:status",
    "transfer-leader": "members:transfer_leader",
    "tx": "transactions:admin_tx",
    "unpin": "balancing:unpin",
    "user": "users:user",
}


@click.group(
    cls=LazyGroup, lazy={name: f"shardkv.cli.commands.{where}" for name, where in LAZY_COMMANDS.items()}
)
def admin() -> None:
    """Administer the map, groups, replicas, users and quotas.

    \b
    Examples:
      shardkv admin query
      shardkv admin move 3 2 --wait
    """
