"""Disaster recovery after a group has permanently lost its quorum, like etcd's `--force-new-cluster`.

It works offline, on the data directory of one stopped replica, and makes that replica the only voter of its
group. Writes that only the lost replicas had are lost. The change of the log itself is in `raft/recover.py`.
"""

from __future__ import annotations

import os
import socket
from collections.abc import Sequence
from pathlib import Path
from random import Random

from shardkv.admin.errors import Failed
from shardkv.process.file_names import IDENTITY, NODE_FILE
from shardkv.process.identity import read_identity
from shardkv.process.wiring import store_of
from shardkv.raft.corruption import CorruptionHistory
from shardkv.raft.disk import RealDirectory
from shardkv.raft.errors import DirectoryInUse
from shardkv.raft.protocol.membership import Membership
from shardkv.raft.protocol.messages import Entry
from shardkv.raft.recover import force_single_voter
from shardkv.raft.replica import membership_of, wall_ms
from shardkv.shardctrler.machine import ControllerMachine
from shardkv.shardctrler.machine import recovered_command as map_in_doubt
from shardkv.shardctrler.nodes.state import name_of
from shardkv.state.machine import ShardMachine, recovery_command
from shardkv.wire.util.address import split_address

# The timeout of the connection attempt that tests whether another member is running.
CONNECT_SECONDS = 1.0


def _is_of_node(data: Path) -> bool:
    return (data.resolve().parent / NODE_FILE).is_file()


def _subdirectory_hint(data: Path) -> str:
    """Return a hint that names a replica's directory, if `data` is the directory of a whole cluster."""
    if (data / NODE_FILE).is_file():
        return ". It belongs to a node, and `shardkv status` names the directories below it to recover"
    below = next(data.glob(f"*/{IDENTITY}"), None)
    return f". Choose one below it, such as {below.parent}" if below is not None else ""


def _check_others_stopped(membership: Membership, own_id: int) -> None:
    """Raise Failed if another member accepts connections.

    That member may have newer writes, and a group whose majority is running needs no recovery.
    """
    for node in membership.members():
        if node == own_id or not (address := membership.addresses.get(node, "")):
            continue
        try:
            socket.create_connection(split_address(address), CONNECT_SECONDS).close()
        except OSError:
            continue
        raise Failed(
            f"replica {node} accepts connections at {address}: if it has its old data, the group may need no "
            "recovery. Stop it first, or use --force if it is another program"
        )


def _restore_ownership(data: Path) -> None:
    """Give files that were created as root to the directory's owner, because the service runs as that user."""
    owner = data.stat()
    if os.geteuid() or not owner.st_uid:
        return
    for directory, names, files in os.walk(data):
        for path in (Path(directory, name) for name in (*names, *files)):
            if path.lstat().st_uid == 0:
                os.chown(path, owner.st_uid, owner.st_gid, follow_symlinks=False)


async def recover_replica(data: Path, address: str, force: bool) -> str:
    """Make the stopped replica in `data` the only voter of its group. Returns instructions for the operator.

    `address` is the replica's own; it may be empty if the log records it. `force` skips the check that the
    other members are stopped. Raises Failed, StorageError, OSError.
    """
    is_of_node = _is_of_node(data)
    try:
        directory = RealDirectory(data)
    except DirectoryInUse as error:
        if is_of_node:
            raise Failed(f"{data} is in use: stop its node, which would restart the replica") from error
        raise
    try:
        identity = read_identity(directory, str(data))
        if identity is None:
            raise Failed(
                f"{data} is not the data directory of a replica: it has no {IDENTITY}{_subdirectory_hint(data)}"
            )
        if CorruptionHistory.load(directory).unrepaired is not None:
            raise Failed(f"{data}: the state of this replica is corrupt: choose a replica without corruption")
        machine = store_of(directory, identity.gid, identity.engine == "memory").open()
        try:
            membership = membership_of(machine, Membership.of(identity.first))
            rng = Random()

            def command(entries: Sequence[Entry]) -> bytes:
                """Return the command that records the recovery in the state machine."""
                if isinstance(machine, ControllerMachine):
                    return map_in_doubt(machine)
                return (
                    recovery_command(machine, entries, wall_ms()) if isinstance(machine, ShardMachine) else b""
                )

            index, before = await force_single_voter(
                directory,
                rng,
                identity.replica,
                identity.incarnation,
                address,
                machine.applied,
                membership,
                command,
                lambda before: None if force else _check_others_stopped(before, identity.replica),
            )
        except ValueError as error:
            raise Failed(f"{error}: give --address") from None
        finally:
            machine.close()
    finally:
        directory.close()
        _restore_ownership(data)
    lost = [str(node) for node in before.members() if node != identity.replica]
    others = f"replicas {', '.join(lost)}" if lost else "the others"
    if is_of_node:
        return (
            f"replica {identity.replica} of {name_of(identity.gid)} is the only voter from entry {index} on. "
            "Never start the other replicas' old disks again. Run any remaining `recover` commands for this "
            "node, and start the node. Then `shardkv status` names the next step"
        )
    never = f"replica {lost[0]} again on its" if len(lost) == 1 else f"{others} again on their"
    return (
        f"replica {identity.replica} of group {identity.gid} is the group's only voter from entry {index} "
        f"on. Never start {never} old data. Start this replica as before"
    ) + (
        ""
        if identity.gid
        else ", then run `shardkv admin rebuild-map`: the groups may know newer changes of the map"
    )
