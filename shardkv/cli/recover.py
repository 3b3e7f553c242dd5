"""recover: lets one replica continue alone after its group has lost its quorum for good."""

from __future__ import annotations

import asyncio
import os
import random
import socket
from collections.abc import Sequence
from pathlib import Path
from random import Random

import click

from shardkv.cli.common import Failed, Place, handled, output_of
from shardkv.cli.output import print_json, say
from shardkv.process.identity import read_identity
from shardkv.process.options import IDENTITY
from shardkv.process.wiring import store_of
from shardkv.raft.damage import DamageBook
from shardkv.raft.disk import RealDirectory
from shardkv.raft.errors import StorageError
from shardkv.raft.protocol.membership import Membership
from shardkv.raft.protocol.messages import Entry
from shardkv.raft.recover import make_alone
from shardkv.raft.replica import membership_of, wall_ms
from shardkv.shardctrler.machine import ControllerMachine
from shardkv.shardctrler.machine import in_doubt as map_in_doubt
from shardkv.state.machine import ShardMachine, in_doubt
from shardkv.wire.address import only_address, split_address

CONNECT_SECONDS = 1.0


@click.command()
@click.argument("data", type=Place(path_type=Path, file_okay=False, exists=True))
@click.option(
    "--address",
    default="",
    metavar="HOST:PORT",
    help="Address of the replica. Required if the group's members never changed.",
)
@click.option(
    "--writes-may-be-lost",
    is_flag=True,
    required=True,
    help="Confirm that you lose the writes that only the lost replicas had.",
)
@click.option(
    "--force", is_flag=True, help="Continue even if another replica of the group accepts connections."
)
@output_of("done, ok")
@handled
def recover(data: Path, address: str, writes_may_be_lost: bool, force: bool, output: str) -> None:
    """Make the replica in DATA the only voter of its group.

    Use this as the last resort, if the disks of a majority of a group are lost. `shardkv status` names the
    remaining replica with the newest log: stop it first. Then start it with its usual command, and add new replicas with
    `admin member add`. The others take no part if they start again, until you add them too.

    The files keep the owner of DATA, also if you are root.
    """
    if not writes_may_be_lost:
        raise click.UsageError("confirm with --writes-may-be-lost")
    try:
        where = only_address(address) if address else ""
    except ValueError as error:
        raise click.UsageError(f"--address: {error}") from None
    try:
        said = asyncio.run(_recover(data, where, force))
    except (StorageError, OSError) as error:
        raise Failed(str(error)) from None
    if output == "json":
        print_json({"ok": True, "done": said})
    else:
        say(said)


def _one_below(data: Path) -> str:
    """For somebody who gives the directory of a whole cluster."""
    below = next(data.glob(f"*/{IDENTITY}"), None)
    return f". Choose one below it, such as {below.parent}" if below is not None else ""


def _check_stopped(before: Membership, own: int) -> None:
    """The others may have newer writes, and a majority of them needs no recovery. Raises Failed if one is there."""
    for node in before.everyone():
        if node == own or not (address := before.addresses.get(node, "")):
            continue
        try:
            socket.create_connection(split_address(address), CONNECT_SECONDS).close()
        except OSError:
            continue
        raise Failed(
            f"replica {node} accepts connections at {address}: if it has its old data, the group may need no recovery. "
            "Stop it first, or use --force if it is another program"
        )


def _give_back(data: Path) -> None:
    """Give files that we have made as root to the owner of the directory, because the service runs as that user."""
    owner = data.stat()
    if os.geteuid() or not owner.st_uid:
        return
    for directory, names, files in os.walk(data):
        for path in (Path(directory, name) for name in (*names, *files)):
            if path.lstat().st_uid == 0:
                os.chown(path, owner.st_uid, owner.st_gid, follow_symlinks=False)


async def _recover(data: Path, address: str, force: bool) -> str:
    try:
        return await _make_alone(data, address, force)
    finally:
        _give_back(data)


async def _make_alone(data: Path, address: str, force: bool) -> str:
    directory = RealDirectory(data)
    try:
        identity = read_identity(directory, str(data))
        if identity is None:
            raise Failed(
                f"{data} is not the data directory of a replica: it has no {IDENTITY}{_one_below(data)}"
            )
        if DamageBook.load(directory).present is not None:
            raise Failed(f"{data}: the state of this replica is damaged: choose a replica without damage")
        machine = store_of(directory, identity.gid, identity.engine == "memory").open()
        try:
            known = membership_of(machine, Membership.of(identity.first))
            rng = Random(random.SystemRandom().getrandbits(128))

            def command(entries: Sequence[Entry]) -> bytes:
                if isinstance(machine, ControllerMachine):
                    return map_in_doubt(machine)
                return in_doubt(machine, entries, wall_ms()) if isinstance(machine, ShardMachine) else b""

            index, before = await make_alone(
                directory,
                rng,
                identity.replica,
                identity.incarnation,
                address,
                machine.applied,
                known,
                command,
                lambda before: None if force else _check_stopped(before, identity.replica),
            )
        except ValueError as error:
            raise Failed(f"{error}: give --address") from None
        finally:
            machine.close()
    finally:
        directory.close()
    others = ", ".join(str(node) for node in before.everyone() if node != identity.replica)
    return (
        f"replica {identity.replica} of group {identity.gid} is the group's only voter from entry {index} on. "
        f"Never start {f'replicas {others}' if others else 'the others'} again on their old data. Start this replica as before"
        + (
            ""
            if identity.gid
            else ", then run `shardkv admin rebuild-map`: the groups may know newer changes of the map"
        )
    )
