"""Rejects backups and restores while the controllers' map may lack groups, as after `shardkv recover`.

Both bypass the gate of a recovered group, so they would use its outdated shards in place of their owner's.
"""

from shardkv.shardctrler.client import ControllerClient, ControllerUnavailable
from shardkv.shardctrler.shard_map import Config
from shardkv.wire.rpc.interface import Dialer
from shardkv.wire.rpc.status import fetch_status
from shardkv_addons.backup.manifest import BackupError
from shardkv_ops.observe.symptoms.replica_problems import ProblemKind, map_problems


async def query_complete_map(controller: ControllerClient, dialer: Dialer, timeout: float) -> Config:
    """The current map. Raises BackupError if it awaits a rebuild, ControllerUnavailable, AccessDenied."""
    config = await controller.query(None, timeout)
    await check_complete_map(controller.last_address, dialer, timeout)
    return config


async def check_complete_map(address: str, dialer: Dialer, timeout: float) -> None:
    """Raises BackupError if the map of the controller at `address` awaits a rebuild, ControllerUnavailable."""
    status = await fetch_status(dialer, address, "ctl.status", timeout)
    if status is None:
        raise ControllerUnavailable(f"controller {address} has not sent its status")
    for problem in map_problems({address: status}):
        if problem.kind in (ProblemKind.MAP_IN_DOUBT, ProblemKind.LOST_MAP):
            raise BackupError(f"a backup or restore could miss groups now: {problem}")
