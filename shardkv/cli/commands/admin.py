"""The command group `admin`, and its commands that show or change the shard map."""

from __future__ import annotations

import asyncio
import heapq
from collections.abc import Callable, Collection, Iterable, Mapping
from dataclasses import asdict, dataclass
from typing import Any

import click
from click.core import ParameterSource

from shardkv.admin.errors import INTERRUPTED, UNREACHABLE, Failed, convert_errors
from shardkv.admin.retention import describe_change_logs, warnings_for_leave
from shardkv.admin.session import Session
from shardkv.admin.spread import spread_shards
from shardkv.cli.common import (
    MAX_NUMBER,
    LazyGroup,
    Number,
    Seconds,
    handle_errors,
    output_option_with,
    timeout_option,
)
from shardkv.cli.keys import escaped_option, is_escaped, key_bytes
from shardkv.cli.map_changes import changes_json, print_changes
from shardkv.cli.node_table import print_nodes
from shardkv.cli.options import controllers_option, find_local_cluster
from shardkv.cli.output import (
    console,
    format_boundary,
    json_bytes,
    print_fields,
    print_json,
    print_line,
    print_result,
    print_table,
    warn,
)
from shardkv.cli.progress import ProgressLine, show_waiting
from shardkv.cli.session import with_session
from shardkv.cli.status_table import print_groups, print_replicas
from shardkv.observe.collecting.node_reports import report_rows
from shardkv.observe.collecting.overview import (
    POLL_INTERVAL_SECONDS,
    AwaitedShards,
    Overview,
    has_many_shards,
    wait_until_served,
)
from shardkv.observe.diagnosing.departed import DepartedGroup, find_departed
from shardkv.observe.diagnosing.diagnosis import (
    diagnose_controllers,
    headline,
    notes,
    problems,
    status_json,
    unserved_reasons,
)
from shardkv.observe.diagnosing.folding import fold_lines, fold_problems, has_many_groups
from shardkv.observe.diagnosing.migrations import MoveProgress, describe_migrations
from shardkv.observe.diagnosing.throttling import describe_throttling, throttled_users
from shardkv.shardctrler import shardctrler_pb2 as pb
from shardkv.shardctrler.balance.state import BALANCER_USER, MODES
from shardkv.shardctrler.client import AdminRefused, ControllerUnavailable
from shardkv.shardctrler.codec import change_from_pb
from shardkv.shardctrler.nodes.client import node_history
from shardkv.shardctrler.rejections import RejectionCode
from shardkv.shardctrler.shard_map import RETURN_REASON, Change, Config, Shard, summarize_change
from shardkv.wire.status import BalancerStatus, Statuses, reachable
from shardkv.wire.util.address import split_addresses
from shardkv.wire.util.key_text import escape_key
from shardkv.wire.util.text import format_size, format_time, plural

wait_option = click.option(
    "--wait",
    is_flag=True,
    help="Wait until every shard serves, except for those that begin to move later, and for unrelated ones "
    "that a fault holds up.",
)
wait_timeout_option = click.option(
    "--wait-timeout",
    type=Seconds(),
    default=600.0,
    help="Timeout of --wait in seconds. By default, --wait gives up only after 600 s without progress.",
)

force_option = click.option(
    "--force", is_flag=True, help="Change the shard even if it is moving to an unreachable group."
)
RELEASE_SECONDS = 1.0  # Time for a migration's source to delete its copy once the target serves.
MAX_REASONS = 3  # An error names no more than this many reasons why shards are not served.


# The lazily loaded subcommands, as "module:attribute", so that `admin join` does not import them all.
LAZY_COMMANDS = {
    "access": "users:access",
    "auto": "admin:auto",
    "check": "check:check",
    "damage": "members:damage",
    "rebuild-map": "rebuild_map:rebuild_map",
    "heat": "heat:heat",
    "history": "admin:history",
    "member": "members:member",
    "move-rate": "move_rate:move_rate",
    "node": "nodes:node",
    "pin": "admin:pin",
    "quota": "quotas:quota",
    "raise-level": "raise_level:raise_level",
    "retain": "history:retain",
    "revoke": "revoke:revoke",
    "transfer-leader": "members:transfer_leader",
    "tx": "transactions:admin_tx",
    "unpin": "admin:unpin",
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


def _change_map(
    request: pb.AdminRequest | None,
    controllers: str | None,
    timeout: float,
    output: str,
    wait: bool,
    wait_timeout: float,
    leaving: Collection[int] = (),
    concerns: Callable[[Shard], bool] | None = lambda shard: False,
) -> None:
    """Send a change of the map and print what it caused. With `wait`, then wait until every shard is served.

    If `request` is None, nothing is changed, and the command only waits. The wait includes the snapshots and
    backups that read from the groups in `leaving`.

    A fault fails the wait only if it holds up a shard of the command: one that it has changed, one that a
    leaving group still has, or one that `concerns` selects. If `concerns` is None, every shard counts.
    """
    # This gets the new configuration's number, so that a later failure can say that the change was made.
    made: list[int] = []
    is_limited = click.get_current_context().get_parameter_source("wait_timeout") != ParameterSource.DEFAULT
    operation = request.WhichOneof("op") if request is not None else None

    async def run(session: Session) -> None:
        before = 0  # The changes after this configuration are printed.
        if operation in (None, "rebalance"):  # These may not create a new configuration.
            before = num = (await session.controller.query(None, timeout)).num
        if request is not None:
            for line in await warnings_for_leave(session, leaving, timeout):
                print_line(f"shardkv: {line}", err=True)
            num, warning = await session.controller.change(request, timeout)
            before = before or num - 1
            if warning:
                print_line(f"shardkv: {warning}", err=True)
                await _check_logins(session, [group.gid for group in request.join.groups], timeout)
        made.append(num)
        if operation in ("join", "rebalance"):
            try:
                with ProgressLine(output) as progress:
                    num = await spread_shards(
                        session, num, timeout, wait_timeout if wait else timeout / 2, progress.show, warn
                    )
            except Failed as error:
                if wait:
                    raise
                # The requested change itself has succeeded, so only warn.
                print_line(f"shardkv: {error}", err=True)
        changed = await session.changes_between(before, num, timeout)
        if output != "json":
            print_changes(changed)
        outcome = _WaitOutcome()
        if wait:
            awaited = _awaited_shards(changed, concerns)
            outcome = await _wait_for_change(
                session, awaited, leaving, timeout, wait_timeout, is_limited, output
            )
        if output == "json":
            waited: dict[str, object] = {}
            if wait:
                waited["served"] = outcome.is_served
            if wait and leaving:
                waited["left"] = {str(group.gid): group.as_json() for group in outcome.departed}
            print_json({"ok": not outcome.failure, "num": num, **waited, **changes_json(changed)})
        elif outcome.is_served and outcome.skipped:
            click.echo(f"configuration {num}, the shards of this command serve")
        else:
            click.echo(f"configuration {num}" + (", every shard serves" if outcome.is_served else ""))
        if outcome.skipped:
            others = plural(outcome.skipped, "unrelated shard")
            warn(f"shardkv: a fault holds up {others}; `shardkv admin status` shows why")
        if outcome.failure:
            raise Failed(f"configuration {num} is made, but {outcome.failure}", UNREACHABLE)
        if output != "json":
            _print_departed(outcome.departed, controllers)

    try:
        with_session(controllers, run)
    except KeyboardInterrupt:
        if not made:
            raise
        text = (
            f"configuration {made[0]} is made, and its moves go on; `shardkv admin status` shows how far they "
            "are"
        )
        raise Failed(text, INTERRUPTED, "Interrupted") from None
    except ControllerUnavailable as error:
        if not made:
            raise
        raise error.after(f"configuration {made[0]} is made") from None


@dataclass(frozen=True, slots=True)
class _WaitOutcome:
    """What --wait has found. The default stands for a command without it."""

    is_served: bool = False  # Whether every awaited shard is served.
    skipped: int = 0  # The number of unrelated shards that a fault holds up.
    departed: Collection[DepartedGroup] = ()  # Those of the leaving groups that are running or still needed.
    failure: str = ""  # This says what was still missing when the wait ended.


def _awaited_shards(changes: Collection[Change], concerns: Callable[[Shard], bool] | None) -> AwaitedShards:
    """The shards to wait for. The command's own are those in `changes`, and those that `concerns` selects."""
    if concerns is None:
        return AwaitedShards()
    changed = {move.shard for change in changes for move in change.moves}
    for change in changes:
        if change.split is not None:
            changed |= {change.split.shard, change.split.new_shard}
        if change.merge is not None:
            changed.add(change.merge.shard)
    return AwaitedShards(lambda shard: shard.id in changed or concerns(shard))


async def _wait_for_change(
    session: Session,
    awaited: AwaitedShards,
    leaving: Collection[int],
    timeout: float,
    wait_timeout: float,
    is_limited: bool,
    output: str,
) -> _WaitOutcome:
    """Wait until every shard is served, and then until nothing reads from the groups in `leaving`."""
    moves = MoveProgress(asyncio.get_running_loop().time, awaited)
    while True:
        if not await _wait_until_served(session, moves, timeout, wait_timeout, is_limited, output):
            waited_for = f"{wait_timeout:g} s" + ("" if is_limited else " without progress")
            return _WaitOutcome(failure=await _explain_unserved(session, timeout, waited_for))
        # A leaving group may have the only data of a shard that an earlier command has moved.
        holders = await session.departed(leaving, timeout) if leaving and awaited.skipped else []
        still_held = awaited.skipped.intersection(shard for group in holders for shard in group.shards)
        if not still_held:
            break
        awaited.require(still_held)
    skipped = len(awaited.skipped)
    if not leaving:
        return _WaitOutcome(is_served=True, skipped=skipped)
    deadline = _wait_deadline(moves, wait_timeout, is_limited)
    departed = await _wait_for_departed(session, leaving, timeout, deadline, output)
    busy = _describe_busy(departed)
    failure = f"the wait has ended: {busy}" if busy else ""
    return _WaitOutcome(is_served=True, skipped=skipped, departed=departed, failure=failure)


def _describe_busy(departed: Iterable[DepartedGroup]) -> str:
    """Describe the departed groups whose readers are worth waiting for. Empty if there are none."""
    return "; ".join(str(group) for group in departed if group.readers and not group.has_lost_archiver)


async def _explain_unserved(session: Session, timeout: float, waited_for: str) -> str:
    """Explain why not every shard is served after --wait."""
    if not (await session.controller.query(None, timeout)).groups:
        return (
            "no shard serves, because the cluster has no group: add one with `shardkv admin join`, "
            "or in a cluster of nodes with `shardkv admin node groups`"
        )
    waits = unserved_reasons(await session.overview(timeout))[:MAX_REASONS]
    return f"not every shard serves after {waited_for}; `shardkv admin status` shows which" + (
        f": {'; '.join(waits)}" if waits else ""
    )


def _wait_deadline(moves: MoveProgress, wait_timeout: float, is_limited: bool) -> float:
    return (moves.began_at if is_limited else moves.advanced_at) + wait_timeout


async def _wait_until_served(
    session: Session, moves: MoveProgress, timeout: float, wait_timeout: float, is_limited: bool, output: str
) -> bool:
    """Wait until every shard is served, and show what is missing meanwhile.

    `timeout` applies to each request. Unless `is_limited`, `wait_timeout` counts from the latest progress. The
    wait outlasts an outage of the controllers, and raises ControllerUnavailable if it ends during one.
    """
    clock = asyncio.get_running_loop().time
    has_groups = True
    with ProgressLine(output) as progress:

        async def fetch() -> Overview:
            nonlocal has_groups
            while True:
                try:
                    overview = await session.overview(timeout, with_sizes=False)
                    break
                except ControllerUnavailable:
                    if clock() >= _wait_deadline(moves, wait_timeout, is_limited):
                        raise
                    progress.show("waiting for the controllers")
            has_groups = bool(overview.config.groups)
            moves.update(overview)
            show_waiting(progress, overview, moves=moves)
            return overview

        left = wait_timeout
        while not await wait_until_served(fetch, left, lambda serving, total: None, awaited=moves.awaited):
            left = _wait_deadline(moves, wait_timeout, is_limited) - clock()
            if is_limited or left <= 0 or not has_groups:
                return False
        return True


async def _check_logins(session: Session, gids: Collection[int], timeout: float) -> None:
    """Fail if a group that has just joined has the wrong secret. Controllers before 0.4 only warn about it."""
    overview = await session.overview(timeout, with_sizes=False) if gids else Overview(Config())
    for gid in gids:
        for address, problem in overview.login_problems(gid).items():
            advice = overview.login_advice(address)
            raise Failed(f"group {gid} has joined, but cannot serve: {address} {problem}. {advice}")


async def _wait_for_departed(
    session: Session, gids: Collection[int], timeout: float, deadline: float, output: str
) -> list[DepartedGroup]:
    """Wait until `deadline` for the readers of these groups, and briefly for them to delete migrated shards."""
    clock = asyncio.get_running_loop().time
    released_at = clock() + RELEASE_SECONDS
    with ProgressLine(output) as progress:
        while True:
            departed = await session.departed(gids, timeout)
            busy = _describe_busy(departed)
            if all(group.can_stop for group in departed) or clock() >= (deadline if busy else released_at):
                return departed
            if busy:
                progress.show(f"waiting: {busy}")
            await asyncio.sleep(POLL_INTERVAL_SECONDS[1 if busy else 0])


def _print_departed(departed: Collection[DepartedGroup], controllers: str | None) -> None:
    """Print whether each group can be stopped, and for a group of a local cluster, with which command."""
    cluster = find_local_cluster(controllers) if departed else None
    for group in departed:
        print_line(str(group))
        if group.can_stop and cluster is not None and group.gid in cluster.gids():
            print_line(f"`{cluster.stop_command(group.gid)}` stops them")


def _change_options(command: Callable[..., Any]) -> Callable[..., Any]:
    """Add the options that all commands that change the map take."""
    json_option = output_option_with(
        "moves, num, ok, splits (num: the new configuration; with --wait also served, and for leave also left)"
    )
    for option in (controllers_option, timeout_option, json_option, wait_option, wait_timeout_option):
        command = option(command)
    return command


@admin.command()
@click.argument("groups", nargs=-1, required=True, metavar="GID ADDR,ADDR,… [GID ADDR,…]…")
@click.option(
    "--if-new", is_flag=True, help="Skip groups that have joined already, so that a script can run again."
)
@_change_options
@handle_errors
def join(groups: tuple[str, ...], if_new: bool, **options: Any) -> None:
    """Add groups to the cluster. Each gets an even share of the shards.

    If there are fewer shards than groups, the largest shards are split at their median keys. The command prints
    which key ranges move to which group.

    Start the replicas first (`shardkv serve group`), with the cluster's --secret-file or TLS files: a group
    that rejects the controllers' login cannot join. An unreachable group can join, but until it replies, the
    shards that it should get stay where they are.

    An empty shard is split in the middle of its range. If a split fails or is interrupted, run `shardkv admin
    rebalance`. If you repeat the command with --wait while the shards are still moving, it waits for them.

    \b
    Example:
      shardkv admin join 3 10.0.0.7:7400,10.0.0.8:7400,10.0.0.9:7400 --wait
    """
    if len(groups) % 2:
        raise click.UsageError(
            "give each group its number and its addresses, as in `shardkv admin join 3 10.0.0.7:7400`"
        )
    request = pb.AdminRequest(join=pb.Join())
    named: dict[int, set[str]] = {}  # The addresses of each group on the command line.
    joined: Collection[int] = ()
    if if_new:
        config = with_session(
            options["controllers"], lambda session: session.controller.query(None, options["timeout"])
        )
        joined = config.groups
    for gid, addresses in zip(groups[::2], groups[1::2], strict=True):
        if not gid.isascii() or not gid.isdecimal() or not 0 < int(gid) <= MAX_NUMBER:
            raise click.UsageError(
                f"{gid!r} is not a group number: give GID ADDR,ADDR,… with a GID of 1 or more"
            )
        with convert_errors(ValueError, click.UsageError, f"group {gid}: "):
            parsed = split_addresses(addresses)
        named[int(gid)] = set(parsed)
        if int(gid) not in joined:
            request.join.groups.add(gid=int(gid), addresses=parsed)
    cluster = find_local_cluster(options["controllers"])
    if cluster is not None:
        from shardkv.process.supervision import wait_listening

        for group in request.join.groups:
            if group.gid in cluster.left and set(group.addresses) & set(cluster.addresses("group", group.gid)):
                warn(f"starting the processes of group {group.gid}, which were stopped after it had left")
                wait_listening(cluster.start_left(group.gid))

    def concerns(shard: Shard) -> bool:
        return shard.gid in named

    try:
        _change_map(request if request.join.groups else None, **options, concerns=concerns)
    except AdminRefused as error:
        if error.kind != RejectionCode.DUPLICATE_GROUP or not options["wait"]:
            raise
        overview = _fetch_overview(options)
        in_map = {gid: set(group.addresses) for gid, group in overview.config.groups.items() if gid in named}
        if in_map != named or not _is_unfinished(overview, concerns):
            raise
        _change_map(None, **options, concerns=concerns)


def _fetch_overview(options: Mapping[str, Any]) -> Overview:
    return with_session(
        options["controllers"], lambda session: session.overview(options["timeout"], with_sizes=False)
    )


def _is_unfinished(overview: Overview, concerns: Callable[[Shard], bool]) -> bool:
    """Whether one of the selected shards has yet to be served by its owner, so that waiting may help."""
    return any(concerns(shard) and not overview.has_lost_disks(shard.gid) for shard in overview.unserved())


@admin.command()
@click.argument("gids", nargs=-1, required=True, type=Number())
@click.option(
    "--force",
    is_flag=True,
    help="Remove the last group too: no shard serves until another group joins. "
    "Remove a group that is down even if it may have the only data of a shard. "
    "Remove a group even if its data does not fit on the other groups' disks.",
)
@click.option(
    "--data-is-lost",
    is_flag=True,
    help=(
        "All disks of these groups are lost: show which keys are lost with them. With --yes, the cluster "
        "continues without these groups and keys."
    ),
)
@click.option("--yes", is_flag=True, help="Confirm --data-is-lost.")
@_change_options
@handle_errors
def leave(gids: tuple[int, ...], force: bool, data_is_lost: bool, yes: bool, **options: Any) -> None:
    """Remove groups from the cluster. Their shards move to the remaining groups.

    `shardkv status` shows when the processes of such a group can be stopped. --wait also waits for the
    snapshots and backups that still read from it, such as a running `dump`, and for the archiver of its log.

    A group takes its retained changes (`admin retain`) with it. To lose none, move its shards away first, and
    wait for the retention time.

    For a day after a group has left, `status` keeps contacting it. Later it does so only while some shard is
    not being served. If the group's machines are off, this delays `status` by about a second.

    \b
    Example:
      shardkv admin leave 2 --wait
    """
    if data_is_lost:
        from shardkv.cli.map_rebuild import preview_or_rebuild

        num = preview_or_rebuild(options["controllers"], yes, options["timeout"], options["output"], lost=gids)
        if num is not None:
            print_line(f"configuration {num} goes on without these groups")
        if num is not None and options["wait"]:
            _change_map(None, **options, concerns=None)
        return
    if yes:
        raise click.UsageError("--yes is only for --data-is-lost")
    try:
        _change_map(pb.AdminRequest(leave=pb.Leave(gids=gids, force=force)), **options, leaving=gids)
    except AdminRefused as error:
        warning = _still_needed(gids, options) if error.kind == RejectionCode.UNKNOWN_GROUP else ""
        if not warning:
            raise
        if not options["wait"]:
            raise Failed(warning, kind=error.kind) from None
        print_line(warning, err=True)
        _change_map(None, **options, leaving=gids)


def _still_needed(gids: Collection[int], options: Mapping[str, Any]) -> str:
    """Return a warning if these groups have left but are still needed, or else ""."""

    async def run(session: Session) -> str:
        overview = await session.overview(options["timeout"], with_sizes=False)
        known = {gid for gid, _ in await session.controller.incarnations(options["timeout"])}
        if not set(gids) <= known - overview.config.groups.keys():
            return ""
        if not overview.unserved():
            departed = await session.departed(gids, options["timeout"])
            return "; ".join(str(group) for group in departed if group.readers)
        named = ", ".join(f"group {gid}" for gid in sorted(gids))
        has, them = ("has", "it") if len(gids) == 1 else ("have", "them")
        return (
            f"{named} {has} left, but may still have the only data of a shard: stop {them} only when every "
            "shard serves (`shardkv admin status`)"
        )

    return with_session(options["controllers"], run)


@admin.command()
@click.argument("shard", type=Number(0))
@click.argument("gid", type=Number(0))
@_change_options
@handle_errors
def move(shard: int, gid: int, **options: Any) -> None:
    """Move a shard to a group, and pin it there.

    If you repeat the command with --wait while the shard is still moving, it waits for that move.

    \b
    Example:
      shardkv admin move 3 2 --wait
    """

    def concerns(each: Shard) -> bool:
        return each.id == shard

    try:
        _change_map(pb.AdminRequest(move=pb.MoveShard(shard=shard, gid=gid)), **options)
    except AdminRefused as error:
        if error.kind != RejectionCode.ALREADY_THERE or not _is_unfinished(_fetch_overview(options), concerns):
            raise
        if not options["wait"]:
            error.args = (
                f"shard {shard} is already assigned to group {gid}, which does not serve it yet: add --wait to "
                "wait for that",
            )
            raise
        _change_map(None, **options, concerns=concerns)


@admin.command()
@click.argument("shard", type=Number(0))
@click.argument("key")
@escaped_option
@force_option
@_change_options
@handle_errors
def split(shard: int, key: str, force: bool, **options: Any) -> None:
    """Split a shard in two. The new shard begins at KEY.

    \b
    Example:
      shardkv admin split 1 user/5000 --wait
    """
    request = pb.AdminRequest(split=pb.SplitShard(shard=shard, key=key_bytes(key), force=force))
    try:
        _change_map(request, **options)
    except AdminRefused as error:
        if error.kind == RejectionCode.KEY_OUTSIDE_SHARD:  # The controller's message shortens long keys.
            error.args = (f"{error}. `shardkv admin query --escaped` shows the exact boundaries",)
        raise


@admin.command()
@click.argument("shard", type=Number(0))
@force_option
@_change_options
@handle_errors
def merge(shard: int, force: bool, **options: Any) -> None:
    """Merge a shard with its right neighbour, and pin it. Both must belong to the same group.

    \b
    Example:
      shardkv admin merge 3 --wait
    """
    _change_map(pb.AdminRequest(merge=pb.MergeShard(shard=shard, force=force)), **options)


@admin.command()
@_change_options
@handle_errors
def rebalance(**options: Any) -> None:
    """Give each group about the same number of shards. The command makes as few moves as possible.

    If there are fewer shards than groups, the largest shards are split at their median keys.

    \b
    Example:
      shardkv admin rebalance --wait
    """
    _change_map(pb.AdminRequest(rebalance=pb.Rebalance()), **options, concerns=None)


def config_json(config: Config) -> dict[str, object]:
    return {
        "num": config.num,
        "shards": [
            {
                "id": shard.id,
                "start": json_bytes(shard.start),
                "end": json_bytes(shard.end),
                "gid": shard.gid,
                "epoch": shard.epoch,
            }
            for shard in config.shards()
        ],
        "groups": {str(gid): list(group.addresses) for gid, group in sorted(config.groups.items())},
        # The incarnation that each group has registered, and the configuration in which it joined.
        "incarnations": {
            str(gid): f"{config.claims[gid]:016x}" for gid in sorted(config.groups) if gid in config.claims
        },
        "joined": {str(gid): group.joined for gid, group in sorted(config.groups.items())},
    }


@admin.command()
@click.argument("num", required=False, type=Number(0))
@escaped_option
@controllers_option
@timeout_option
@output_option_with("groups, incarnations, joined, num, shards")
@handle_errors
def query(num: int | None, controllers: str | None, timeout: float, output: str) -> None:
    """Show the map: configuration NUM, or the latest one.

    The table shortens long keys. With --escaped, the command prints only the shards, with tabs between the
    columns, and each key exactly as other commands read it with that option. With over 1,000 shards, a terminal
    shows only the groups in place of the table. A pipe gets every shard.

    \b
    Examples:
      shardkv admin query
      shardkv admin query 4 -o json
    """

    config = with_session(controllers, lambda session: session.controller.query(num, timeout))
    if output == "json":
        print_json(config_json(config))
        return
    if is_escaped():
        for shard in config.shards():
            print_fields(shard.id, escape_key(shard.start), escape_key(shard.end), shard.gid)
        return
    if console().is_terminal and has_many_shards(config):
        _print_map_summary(config)
        return
    click.echo(f"configuration {config.num}")
    print_table(
        ("shard", "from", "to", "group"),
        [
            (shard.id, format_boundary(shard.start) or "-", format_boundary(shard.end) or "-", shard.gid or "-")
            for shard in config.shards()
        ],
    )
    print_table(
        ("group", "addresses"),
        [(gid, " ".join(group.addresses)) for gid, group in sorted(config.groups.items())],
    )


def _print_map_summary(config: Config) -> None:
    counts = config.counts()
    print_table(
        ("group", "shards", "addresses"),
        [(gid, counts[gid], " ".join(group.addresses)) for gid, group in sorted(config.groups.items())],
    )
    click.echo(
        f"configuration {config.num}: {plural(len(config.by_id), 'shard')}, {plural(len(counts), 'group')}"
    )
    click.echo(f"`shardkv admin query {config.num} | less` lists every shard")


PROXY_PROTOCOLS = {"redis": "Redis", "http": "HTTP"}  # By the role of the process.


def _local_proxies(role: str, addresses: Iterable[str]) -> list[str]:
    """Return the URLs of this machine's proxies of a role. There are none without the server's packages."""
    try:
        from shardkv.process.local_cluster import proxy_urls
    except ModuleNotFoundError:
        return []
    return proxy_urls(role, addresses)


@admin.command()
@controllers_option
@timeout_option
@output_option_with(
    "config_num, controllers, groups, http, left, node_reports, nodes, notes, planner, problems, redis, "
    "serving, shards, throttled (serving: how many of the shards are served; left: the groups that have left, "
    "each with can_stop)"
)
@handle_errors
def status(controllers: str | None, timeout: float, output: str) -> None:
    """Show the processes, the leaders and the moving shards.

    A group that has left is shown for as long as it is needed, and for a day after it left if it is running.
    Proxies (`serve redis`, `serve http`) are shown only if they run on this machine.

    If the controllers are down, any node shows what is alive and what to do, and the exit status is 3.

    \b
    Examples:
      shardkv status
      shardkv admin status -o json
    """

    async def run(session: Session) -> tuple[Overview, list[DepartedGroup]]:
        overview = await session.diagnosis(timeout, may_be_brief=output != "json")
        if overview.failure is None:
            return overview, await find_departed(overview, session.controller, session.dialer, timeout)
        if overview.has_nodes:
            return overview, []
        reason = diagnose_controllers(overview)
        if reason is None:
            raise overview.failure
        raise Failed(f"{overview.failure}\n! {reason}", UNREACHABLE)

    overview, departed = with_session(controllers, run)
    proxies = {role: _local_proxies(role, overview.controllers) for role in PROXY_PROTOCOLS}
    # The controllers' own errors would only name single attempts, and those of old nodes advise `init`.
    failure = f"the controllers did not serve the map within {timeout:g} s" if overview.failure else ""
    if output == "json":
        left = {str(group.gid): group.as_json() for group in departed}
        kind = "Unreachable" if diagnose_controllers(overview) else "ControllerUnavailable"
        error = {"kind": kind, "message": failure, "status": UNREACHABLE}
        result = {"ok": False, "error": error} if failure else {}
        throttled = [entry.as_json() for entry in throttled_users(overview)]
        print_json(result | status_json(overview) | proxies | {"left": left, "throttled": throttled})
    else:
        _print_status(overview, departed, proxies, controllers)
    if failure:
        raise Failed(failure, UNREACHABLE)


def _print_status(
    overview: Overview, departed: list[DepartedGroup], proxies: dict[str, list[str]], controllers: str | None
) -> None:
    groups = [(f"group {gid}", replicas) for gid, replicas in sorted(overview.groups.items())]
    groups += [(f"group {group.gid} (left)", group.replicas) for group in departed]
    # A script gets the same table at any size.
    is_piped = not console().is_terminal
    is_compact = not is_piped and has_many_groups(overview)
    if is_compact:
        print_groups(overview, groups)
        click.echo("`shardkv status | less` lists every replica, move and note")
    else:
        click.echo(headline(overview))
        print_replicas(overview, groups)
    for line in fold_lines(overview, describe_change_logs(overview), is_piped):
        print_line(line)
    print_nodes(overview.nodes)
    if overview.failure is not None:
        print_table(("node", "state", "replicas"), report_rows(overview.reports))
    if is_compact:  # Above the tables, the headline would scroll off the screen.
        click.echo(headline(overview))
    for role, urls in proxies.items():
        if urls:
            print_line(f"{PROXY_PROTOCOLS[role]} clients: {' '.join(urls)}")
    for line in fold_lines(overview, describe_migrations(overview), is_piped):
        print_line(line)
    _print_departed(departed, controllers)
    snapshots = [f"{name}: {line}" for name, replicas in groups if (line := _describe_read_snapshots(replicas))]
    for line in fold_lines(overview, snapshots, is_piped):
        print_line(line)
    for entry in throttled_users(overview):
        print_line(describe_throttling(entry))
    for note in fold_lines(overview, notes(overview), is_piped):
        print_line(note)
    for problem in fold_problems(overview, problems(overview), is_piped):
        print_line(f"! {problem}")


def _describe_read_snapshots(replicas: Statuses) -> str:
    """Summarize a group's open read snapshots, by the replica that has the most. Empty if there are none."""
    reports = [status.read_snapshots for status in replicas.values() if status]
    count = max((report.open for report in reports), default=0)
    if not count:
        return ""
    seconds = max(report.oldest_seconds for report in reports)
    size = max(report.held_bytes for report in reports)
    return f"{plural(count, 'open snapshot')}, the oldest for {seconds} s, holding about {format_size(size)}"


@admin.command("abort-restore")
@controllers_option
@output_option_with("ok, shards")
@handle_errors
def abort_restore(controllers: str | None, output: str) -> None:
    """Delete what an interrupted restore has written. Then open the shards to clients.

    \b
    Example:
      shardkv admin abort-restore
    """
    from shardkv.backup.restoring.cluster_writer import abort

    shards = with_session(controllers, lambda session: abort(session.controller, session.dialer))
    line = f"{plural(shards, 'shard is', 'shards are')} empty and open to clients"
    print_result(output, {"ok": True, "shards": shards}, line if shards else "no restore is under way")


# ---- Automatic balancing, pins and the history of the map


# The default number of changes that `history` shows.
DEFAULT_HISTORY_LENGTH = 20


@click.command()
@click.argument("mode", required=False, type=click.Choice(MODES))
@controllers_option
@timeout_option
@output_option_with("done, mode, notes, pinned, waits, would")
@handle_errors
def auto(mode: str | None, controllers: str | None, timeout: float, output: str) -> None:
    """Show what automatic balancing does, or set its MODE.

    on: the cluster splits, merges and moves shards by size and load. dry-run: it only reports what it would
    change, in `admin status` and the log. off: it changes nothing.

    An imbalance must last 3 seconds before a small shard moves, and up to 30 seconds before a large one does. A
    moved shard stays at its new group for at least 10 minutes, and does not return to its old group for 30
    minutes. In a cluster of N groups, each group sends or receives at most 12 + 4N shards an hour. A group with
    many shards or much data may make about one more move for each of its shards. None of these limits delays a
    move away from a disk that is 80% full.

    A group whose writes take three times as long as those of other groups gets no shards until it has been fast
    for 30 seconds. A group is drained if, for 30 seconds, its requests take over 0.1 seconds and five times as
    long as those of other groups. It gives away one shard every 30 seconds. It then gets none for 30 minutes,
    unless you run `admin rebalance`.

    \b
    Examples:
      shardkv admin auto
      shardkv admin auto dry-run
    """

    async def run(session: Session) -> BalancerStatus:
        if mode is not None:
            await session.controller.admin(pb.AdminRequest(set_auto=pb.SetAuto(mode=mode)), timeout)
        try:
            statuses = reachable(await session.controller_statuses(timeout)).values()
            if not statuses:
                raise ControllerUnavailable("no controller replied")
        except ControllerUnavailable as error:
            raise (error if mode is None else error.after(f"the mode is now {mode}")) from None
        leader = max(statuses, key=lambda status: (status.is_leader, status.applied_index))
        if not leader.auto:
            raise Failed(
                "the controllers' leader runs a version without automatic balancing: upgrade the controllers"
            )
        return leader.auto | BalancerStatus(mode=mode or leader.auto.mode)

    state = with_session(controllers, run)
    if output == "json":
        print_json(state.as_json())
        return
    print_line(f"mode: {state.mode}")
    if state.pinned:
        print_line(f"pinned shards: {', '.join(map(str, state.pinned))}")
    if state.would:
        print_line(f"dry run: would {state.would}")
    if state.waits:
        print_line(f"no change now: {state.waits}")
    for note in state.notes:
        print_line(note)
    if state.done:
        print_table(
            ("time", "configuration", "change", "reason"),
            [
                (
                    format_time(done.at_ms),
                    done.num,
                    f"{done.kind} shard {done.shard}",
                    done.reason,
                )
                for done in state.done
            ],
        )


def _pin_command(name: str, pinned: bool, done: str, help: str) -> click.Command:
    """Create the command `pin` or `unpin`. They differ only in their texts and in one flag of the request."""

    @click.command(name, help=f"{help}\n\n\b\nExample:\n  shardkv admin {name} 3")
    @click.argument("shard", type=Number(0))
    @controllers_option
    @timeout_option
    @output_option_with("ok")
    @handle_errors
    def command(shard: int, controllers: str | None, timeout: float, output: str) -> None:
        request = pb.AdminRequest(pin=pb.Pin(shard=shard, pinned=pinned))
        with_session(controllers, lambda session: session.controller.admin(request, timeout))
        print_result(output, {"ok": True}, f"shard {shard} {done}")

    return command


pin = _pin_command(
    "pin",
    True,
    "is pinned",
    "Protect SHARD from automatic splits, merges and moves. `admin move` and `admin merge` also pin a shard.",
)
unpin = _pin_command(
    "unpin",
    False,
    "is no longer pinned",
    "Allow automatic changes of SHARD again. If `admin split` has made the boundary at which SHARD begins, the "
    "balancer may then merge across that boundary too.",
)


@click.command()
@click.option(
    "--last",
    type=click.IntRange(1, 10_000),
    default=DEFAULT_HISTORY_LENGTH,
    show_default=True,
    help="Number of changes to show.",
)
@controllers_option
@timeout_option
@output_option_with("changes (a list of at_ms, by, num, what, why; at_ms is null and by empty if unknown)")
@handle_errors
def history(last: int, controllers: str | None, timeout: float, output: str) -> None:
    """Show the last changes of the map, with time and user. Automatic changes have their reasons.

    In a cluster of nodes, this includes the planner's last steps, which have no configuration number.

    \b
    Example:
      shardkv admin history --last 5
    """

    async def run(session: Session) -> list[_HistoryEntry]:
        num = (await session.controller.query(None, timeout)).num
        found: list[pb.Change] = []
        before_first = max(0, num - last)
        while before_first + len(found) < num:
            page = await session.controller.history(before_first + len(found), timeout)
            if not page:
                break
            found += page
        changes = [
            _HistoryEntry(
                each.num, each.at_ms or None, _author(each), summarize_change(change_from_pb(each)), each.reason
            )
            for each in found[:last]
        ]
        steps = [
            _HistoryEntry(None, each.at_ms, each.user, each.what, each.reason)
            for each in await node_history(session.controller, timeout)
        ]
        # Merging keeps the order within each list, even where a time is unknown or a clock was wrong.
        merged = list(heapq.merge(steps, changes, key=lambda entry: entry.at_ms or 0))
        return merged[-last:]

    entries = with_session(controllers, run)
    if output == "json":
        print_json({"changes": [asdict(entry) for entry in entries]})
        return
    print_table(
        ("configuration", "when", "user", "change", "reason"),
        [(each.num or "-", each.when, each.by or "-", each.what, each.why) for each in entries],
    )


@dataclass(frozen=True, slots=True)
class _HistoryEntry:
    """A change of the map, or without `num` a step that concerns nodes. The names are the keys in JSON."""

    num: int | None
    at_ms: int | None
    by: str
    what: str
    why: str

    @property
    def when(self) -> str:
        """The time for a table. Older versions recorded none."""
        return format_time(self.at_ms) if self.at_ms else "-"


def _author(change: pb.Change) -> str:
    """The admin whose command has caused a change, which is empty if unknown, or else the cluster itself."""
    is_automatic = not change.user and change.reason not in ("", RETURN_REASON)
    return BALANCER_USER if is_automatic else change.user
