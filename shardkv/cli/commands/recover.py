"""The command `recover`, for a group that has permanently lost its quorum. See `shardkv.admin.recovery`."""

from __future__ import annotations

import asyncio
from pathlib import Path

import click

from shardkv.admin.errors import Failed, convert_errors
from shardkv.admin.recovery import recover_replica
from shardkv.cli.common import NonEmptyPath, handle_errors, output_option_with
from shardkv.cli.output import print_result
from shardkv.raft.errors import StorageError
from shardkv.wire.util.address import single_address


@click.command()
@click.argument("data", type=NonEmptyPath(path_type=Path, file_okay=False, exists=True))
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
@output_option_with("done, ok")
@handle_errors
def recover(data: Path, address: str, writes_may_be_lost: bool, force: bool, output: str) -> None:
    """Make the replica in DATA the only voter of its group.

    This is the last resort if a majority of a group's disks is lost. `shardkv status` names the surviving
    replica with the newest log. Stop it or its node, run this command, and start it again. With nodes, the
    planner then adds new replicas. Otherwise add them with `admin member add`. Former members that start again
    are ignored until you add them too.

    The files keep the owner of DATA, even if you are root.

    \b
    Example:
      shardkv recover data --writes-may-be-lost --address 10.0.0.1:7401
    """
    if not writes_may_be_lost:
        raise click.UsageError("confirm with --writes-may-be-lost")
    with convert_errors(ValueError, click.UsageError, "--address: "):
        own_address = single_address(address) if address else ""
    try:
        summary = asyncio.run(recover_replica(data, own_address, force))
    except (StorageError, OSError) as error:
        raise Failed(str(error)) from None
    print_result(output, {"ok": True, "done": summary}, summary)
