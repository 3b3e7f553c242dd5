"""The command `recover`, for a group that has permanently lost its quorum. See `members/recovery.py`."""

import asyncio
from pathlib import Path

import click

from shardkv.raft import StorageError
from shardkv.wire.util.address import single_address
from shardkv_ops.admin.errors import Failed, convert_errors
from shardkv_ops.admin.members.recovery import recover_replicas
from shardkv_ops.cli.shared.common import NonEmptyPath, handle_errors, output_option_with
from shardkv_ops.cli.shared.output import print_json, print_line


@click.command()
@click.argument(
    "data", nargs=-1, required=True, type=NonEmptyPath(path_type=Path, file_okay=False, exists=True)
)
@click.option(
    "--address",
    default="",
    metavar="HOST:PORT",
    help="Address of the replica. Needed only if the command asks for it.",
)
@click.option(
    "--writes-may-be-lost",
    is_flag=True,
    required=True,
    help="Confirm that you lose the writes that only the lost replicas had, or that a corrupt log has lost.",
)
@click.option(
    "--force",
    is_flag=True,
    help="Continue even if another replica of the group accepts connections, or its name's lookup fails, or if "
    "a corrupt log loses intact entries.",
)
@output_option_with("done, ok")
@handle_errors
def recover(data: tuple[Path, ...], address: str, writes_may_be_lost: bool, force: bool, output: str) -> None:
    """Make the replica in each DATA the only voter of its group.

    This is the last resort if a majority of a group's disks is lost. `shardkv status` names the surviving
    replicas with the newest logs. Run this command on their machine, or in their pod. It checks all directories
    before it stops or changes any. If it is interrupted, repeat it.

    A running node stops these replicas, and starts them again when the command ends, even if it is killed. The
    planner then adds new replicas.

    Without nodes, stop the replica first, start it again afterwards, and add others with `admin member add`.
    Former members that start again are ignored until you add them too.

    A recovered group serves nothing until the controllers have a complete map, which needs `admin rebuild-map`
    if they were recovered too. It holds back a shard that may have moved away until the target group replies.

    Recover a replica with a corrupt log only if its group has no intact one. It keeps the log's intact part.

    The files keep the owner of DATA, even if you are root.

    \b
    Examples:
      shardkv recover data/controller-1 data/group-1-4 --writes-may-be-lost
      shardkv recover data --writes-may-be-lost --address 10.0.0.1:7401
    """
    if not writes_may_be_lost:
        raise click.UsageError("confirm with --writes-may-be-lost")
    if address and len(data) > 1:
        raise click.UsageError("--address belongs to one replica: give only one directory with it")
    with convert_errors(ValueError, click.UsageError, "--address: "):
        own_address = single_address(address) if address else ""
    try:
        summary = asyncio.run(recover_replicas(data, own_address, force))
    except (StorageError, OSError) as error:
        if isinstance(error, FileNotFoundError) and error.filename is None:
            raise  # The working directory has been deleted, which `handle_errors` explains.
        raise Failed(str(error)) from None
    if output == "json":
        print_json({"ok": True, "done": summary})
        return
    for line in summary.splitlines():
        print_line(line)
