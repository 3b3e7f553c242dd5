"""Decides whether a map in which `rebuild-map` finds nothing to repair is known to be right.

A script continues once the command succeeds. So it is not enough that the groups which have replied agree: no
other group may have keys, and none may still be finding out which keys it has.
"""

from collections.abc import Collection, Sequence

from shardkv.shardctrler import shardctrler_pb2 as pb
from shardkv.shardctrler.machine import ControllerMachine
from shardkv.shardctrler.recovery.foreign_groups import fetch_holdings
from shardkv.shardctrler.recovery.rebuild import pending_migrations
from shardkv.shardctrler.rejections import AdminRejection, RejectionCode
from shardkv.shardctrler.shard_map import Gid
from shardkv.wire.rpc.interface import Dialer


async def fetch_named(dialer: Dialer, address: str) -> pb.Holdings:
    """The holdings of a group that the operator has named. Raises AdminRejection."""
    holdings = await fetch_holdings(dialer, [address])
    if isinstance(holdings, str):
        raise AdminRejection(
            RejectionCode.UNSAFE, f"the map cannot be compared with the group at {address}, which {holdings}"
        )
    return holdings


def check_intact(
    machine: ControllerMachine, found: Sequence[pb.Holdings], silent: Collection[Gid], foreign: Collection[Gid]
) -> None:
    """Raises AdminRejection if the map may be wrong.

    `found` includes all groups of the map. `silent` has the departed groups that have not replied, and
    `foreign` the groups that have called with another history.
    """
    strays = {each.group.gid for each in found if not machine.is_history_of(each.group, each.config_num)}
    strays.update(foreign)
    if strays:
        raise AdminRejection(
            RejectionCode.UNSAFE,
            f"group {min(strays)} does not follow this map, and a rebuild cannot change that: see "
            "`shardkv status`",
        )
    holders = {shard.holder for shard in machine.config.in_order}
    for migration in pending_migrations(found):
        holders |= {migration.source.gid, migration.target.gid}
    if needed := holders.intersection(silent):
        raise AdminRejection(
            RejectionCode.UNSAFE,
            f"group {min(needed)} has left, but may still have some of the keys, so it must reply first: see "
            "`shardkv status`",
        )
    if recovering := [each.group.gid for each in found if each.is_recovering]:
        raise AdminRejection(
            RejectionCode.OUTDATED,
            f"group {recovering[0]} is still checking its shards after a recovery: repeat the command once "
            "`shardkv status` no longer reports that",
        )
