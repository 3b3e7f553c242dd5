"""The command `admin check`: an online consistency check that compares the digests of each group's replicas.

The comparison itself is in `shardkv_ops/observe/collecting/consistency_check.py`.
"""

import asyncio
from collections.abc import Sequence

import click

from shardkv.shardctrler.nodes.constants import CONTROLLERS
from shardkv.wire.util.key_text import json_bytes
from shardkv.wire.util.text import plural
from shardkv_ops.admin.errors import UNREACHABLE, Failed
from shardkv_ops.admin.session import Session
from shardkv_ops.cli.shared.common import FiniteRange, Number
from shardkv_ops.cli.shared.options import cluster_options
from shardkv_ops.cli.shared.output import defer_json, print_line, print_table
from shardkv_ops.cli.shared.progress import following
from shardkv_ops.cli.shared.session import with_session
from shardkv_ops.observe.collecting.consistency_check import (
    STALL_TIMEOUT_SECONDS,
    CheckNotStarted,
    Difference,
    GroupCheck,
    check_controllers,
    check_group,
)
from shardkv_ops.observe.diagnosing.diagnosis import unwritable_groups


@click.command()
@click.argument("gids", nargs=-1, type=Number(0), metavar="[GID…]")
@click.option(
    "--patience",
    type=FiniteRange(1, 1e6),
    default=STALL_TIMEOUT_SECONDS,
    show_default=True,
    help="Seconds to wait for a replica that makes no progress.",
)
@cluster_options("groups, not_reachable, ok")
def check(gids: tuple[int, ...], patience: float, timeout: float, output: str) -> None:
    """Compare the replicas of each group while they serve. Group 0 means the controllers.

    Give GIDs to compare only these groups. --timeout applies to the start: the comparison then runs as long as
    it makes progress. Exit status 0: all replicas replied and have the same data. 1: a replica differs or could
    not be compared. 3: a group has no reachable leader.

    \b
    Examples:
      shardkv admin check
      shardkv admin check 1 2
    """

    async def run(session: Session) -> tuple[list[GroupCheck], dict[int, str]]:
        groups = (await session.overview(timeout, with_sizes=False, may_be_brief=True)).groups
        unknown = sorted(set(gids) - {CONTROLLERS} - set(groups))
        if unknown:
            raise Failed(f"there is no group {unknown[0]}; `shardkv admin query` lists the groups")
        found: list[GroupCheck] = []
        failed: dict[int, str] = {}
        read: dict[str, int] = {}  # The number of pairs that each replica has read.

        async def check_one(gid: int, addresses: Sequence[str]) -> None:
            try:
                found.append(
                    await check_group(session.dialer, gid, addresses, patience, read.__setitem__, timeout)
                )
            except CheckNotStarted as error:
                failed[gid] = str(error)

        async def controllers() -> None:
            try:
                found.append(await check_controllers(session.dialer, session.addresses, patience))
            except CheckNotStarted as error:
                failed[CONTROLLERS] = str(error)

        checks = [check_one(gid, list(groups[gid])) for gid in sorted(groups) if not gids or gid in gids]
        if not gids or CONTROLLERS in gids:
            checks.append(controllers())
        with following(lambda: f"the replicas have read {sum(read.copy().values()):,} pairs"):
            await asyncio.gather(*checks)
        if failed:
            # A check begins with an entry in the log. If a group accepts none, that is the better reason.
            unwritable = unwritable_groups(await session.overview(timeout))
            failed |= {gid: reason for gid, reason in unwritable.items() if gid in failed}
        return sorted(found, key=lambda group: group.gid), failed

    found, failed = with_session(run)
    agree = all(group.agrees for group in found)
    if output == "json":
        groups = [_group_json(group) for group in found]
        defer_json({"ok": agree and not failed, "groups": groups, "not_reachable": failed})
    else:
        rows = [(_group_name(group.gid), *row) for group in found for row in _rows(group)]
        print_table(("group", "replica", "index", "keys", "digest", "verdict"), rows)
        for group in found:
            for difference in group.differences():
                print_line(f"! {_describe_difference(group, difference)}")
    if not agree:
        raise Failed(_explain_disagreement(found))
    if failed:
        raise Failed(
            "; ".join(f"{_group_name(gid)} could not be checked: {reason}" for gid, reason in failed.items()),
            UNREACHABLE,
        )


def _explain_disagreement(found: Sequence[GroupCheck]) -> str:
    """Say whether replicas differ, or only could not be compared."""
    differing = [_group_name(group.gid) for group in found if any(group.differences())]
    if differing:
        return f"the replicas of {', '.join(differing)} differ"
    missing = [address for group in found for address in sorted(group.not_compared)]
    return (
        f"no difference was found, but {', '.join(missing)} could not be compared. `shardkv status` shows "
        "their problems: repeat the command once these are solved"
    )


def _group_name(gid: int) -> str:
    return f"group {gid}" if gid != CONTROLLERS else "the controller"


def _rows(group: GroupCheck) -> list[tuple[object, ...]]:
    differences = list(group.differences())
    index = group.started.index
    rows: list[tuple[object, ...]] = []
    for address, report in sorted(group.replicas.items()):
        if report.failure:
            rows.append((address, index, "-", "-", f"NOT COMPARED: {report.failure}"))
            continue
        keys = "-" if group.gid == CONTROLLERS else f"{report.keys:,}"
        rows.append((address, index, keys, report.combined.hex()[:16], _verdict(group, address, differences)))
    return rows


def _verdict(group: GroupCheck, address: str, differences: Sequence[Difference]) -> str:
    if any(address in difference.outliers for difference in differences):
        return "DIFFERS from the others"
    if any(not difference.outliers for difference in differences):
        return "DIFFERS: no majority"
    if len(group.started.members) == 1:
        return "only replica: nothing to compare with"
    compared = len(group.replicas) - len(group.not_compared)
    return "agrees" if compared > 1 else "no other replica replied"


def _describe_difference(group: GroupCheck, difference: Difference) -> str:
    """Describe a difference between replicas, and what to do about it."""
    digests = "; ".join(
        f"{address}: {plural(digest.pairs, 'pair')}, {digest.value.hex()}"
        for address, digest in sorted(difference.digests.items())
    )
    if group.gid == CONTROLLERS:
        digests = "; ".join(f"{at}: {digest.value.hex()}" for at, digest in sorted(difference.digests.items()))
        start = f"the controller: the replicas differ ({digests})"
    else:
        start = f"group {group.gid}, {difference.where}: the replicas differ ({digests})"
    if not difference.outliers:
        return (
            f"{start}. No majority agrees, so nothing tells which one is right: stop writing there, and "
            "compare `shardkv scan` with the newest backup"
        )
    outliers = ", ".join(difference.outliers)
    return (
        f"{start}. The majority agrees against {outliers}, but that replica may have the only copy of a write: "
        "stop it and copy its directory, and then `shardkv admin member replace` it"
    )


def _group_json(group: GroupCheck) -> dict[str, object]:
    differences = list(group.differences())
    return {
        "gid": group.gid,
        "index": group.started.index,
        "agrees": group.agrees,
        "replicas": {
            address: {"not_compared": report.failure}
            if report.failure
            else {
                "keys": report.keys,
                "digest": report.combined.hex(),
                "verdict": _verdict(group, address, differences),
            }
            for address, report in sorted(group.replicas.items())
        },
        "differences": [
            {
                "shard": None if difference.key_range is None else difference.key_range.shard,
                "start": None if difference.key_range is None else json_bytes(difference.key_range.start),
                "end": None if difference.key_range is None else json_bytes(difference.key_range.end),
                "odd": list(difference.outliers),
                "replicas": {
                    address: {"pairs": digest.pairs, "digest": digest.value.hex()}
                    for address, digest in sorted(difference.digests.items())
                },
            }
            for difference in differences
        ],
    }
