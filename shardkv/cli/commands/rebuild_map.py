"""The command `admin rebuild-map`, which rebuilds the controllers' shard map from the state of the groups.

`admin leave --data-is-lost` uses the same two steps: preview the new map, and write it only with --yes.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any

import click

from shardkv.admin.errors import Failed, convert_errors
from shardkv.admin.replicas import CONTROLLERS
from shardkv.admin.session import Session
from shardkv.cli.common import handle_errors, output_option_with, timeout_option
from shardkv.cli.options import controllers_option, find_login, find_tls
from shardkv.cli.output import json_bytes, print_json, print_line
from shardkv.cli.session import with_session
from shardkv.wire.kv.key_ranges import KeyRanges
from shardkv.wire.security.auth import Credentials, Login, Member, NodeLogin, Operator, node_names_in
from shardkv.wire.security.secrets import Secrets
from shardkv.wire.util.address import split_addresses
from shardkv.wire.util.key_text import range_arguments


def _login() -> Login | Operator | NodeLogin | None:
    """Return the login that `find_login` finds, or else that of a controller, if the certificate allows it.

    New controllers have no users yet.
    """
    login, tls = find_login(), find_tls()
    if login is None and tls is not None:
        for name in node_names_in(tls.shown()):
            if name.group in (None, CONTROLLERS):
                return NodeLogin(Member(name.cluster, CONTROLLERS, name.replica or 1), Secrets())
    return login


@click.command("rebuild-map")
@click.argument("addresses", nargs=-1, metavar="[HOST:PORT…]")
@click.option("--yes", is_flag=True, help="Write the map. Without this option, the command only shows it.")
@click.option(
    "--data-is-lost",
    is_flag=True,
    help="Make empty shards of the keys that no group has. Use this only if all disks of their group are lost.",
)
@controllers_option
@timeout_option
@output_option_with(
    "configuration, found, lost, ok, refused (configuration is null if nothing was written; lost: a list "
    "of command, end, start)"
)
@handle_errors
def rebuild_map(
    addresses: tuple[str, ...],
    yes: bool,
    data_is_lost: bool,
    controllers: str | None,
    timeout: float,
    output: str,
) -> None:
    """Rebuild the controllers' shard map from the groups.

    Use this after the controllers have lost all their disks. First start the controllers on empty directories
    with their usual commands, including the same --cluster. The groups keep serving meanwhile, and the users
    are restored from them too. Groups find the controllers by themselves; give HOST:PORT for one that does not.

    Also run this after `shardkv recover` of a controller.

    \b
    Examples:
      shardkv admin rebuild-map
      shardkv admin rebuild-map 10.0.0.1:7401
    """
    with convert_errors(ValueError, click.UsageError):
        group_addresses = split_addresses(",".join(addresses)) if addresses else ()

    num = preview_or_rebuild(controllers, yes, timeout, output, group_addresses, data_is_lost, login=_login)
    if num is not None:
        print_line(
            f"the map is rebuilt as configuration {num}. The groups adopt it within seconds: `shardkv status`"
        )


def put_back_command(start: bytes, end: bytes) -> str:
    """The command that recovers a lost range. Only the location of the backups is left to fill in."""
    return f"shardkv backup put-back URL {range_arguments(start, end)} --before-loss"


def preview_or_rebuild(
    controllers: str | None,
    yes: bool,
    timeout: float,
    output: str,
    group_addresses: Sequence[str] = (),
    data_is_lost: bool = True,
    lost: Sequence[int] = (),
    login: Callable[[], Credentials] = find_login,
) -> int | None:
    """Print the rebuilt map, and write it if `yes` is set.

    Returns the new configuration's number, or None if nothing was written or the output is JSON.
    """

    async def run(session: Session) -> dict[str, Any]:
        preview = await session.controller.rebuild(group_addresses, data_is_lost, "", timeout, lost)
        if yes and "plan" in preview:
            return await session.controller.rebuild(
                group_addresses, data_is_lost, preview["plan"], timeout, lost
            )
        return preview

    reply = with_session(controllers, run, login)
    ranges = KeyRanges.of(
        (bytes.fromhex(start), bytes.fromhex(end)) for start, end in reply.get("lost", ())
    ).spans
    if output == "json":
        print_json(
            {
                "ok": "refused" not in reply,
                "found": reply["lines"],
                "configuration": reply.get("done"),
                "refused": reply.get("refused", ""),
                "lost": [
                    {
                        "start": json_bytes(start),
                        "end": json_bytes(end),
                        "command": put_back_command(start, end),
                    }
                    for start, end in ranges
                ],
            }
        )
    else:
        for line in reply["lines"]:
            print_line(line)
    if "refused" in reply:
        raise Failed(reply["refused"])
    if output != "json" and "done" not in reply:
        print_line("nothing is written yet. If this is right, run the command again with --yes")
    elif output != "json" and ranges:
        print_line("to bring back the lost keys, run this with the URL of your backups:")
        for start, end in ranges:
            print_line(f"  {put_back_command(start, end)}")
    elif output != "json" and lost and "lost" not in reply:  # Controllers before 0.6 do not list the ranges.
        print_line(
            "`shardkv backup put-back URL START END --escaped --before-loss` brings back the lost keys, and "
            "`shardkv admin query --escaped` shows START and END of each shard"
        )
    return None if output == "json" else reply.get("done")
