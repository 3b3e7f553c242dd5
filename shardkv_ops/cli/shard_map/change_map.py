"""The commands that change the shard map: `admin join`, `leave`, `move`, `split` and their like."""

import asyncio
from collections.abc import Callable, Collection, Mapping
from functools import partial
from typing import Any

import click
from click.core import ParameterSource

from shardkv.shardctrler import shardctrler_pb2 as pb
from shardkv.shardctrler.client import AdminRefused, ControllerUnavailable
from shardkv.shardctrler.rejections import RejectionCode
from shardkv.shardctrler.shard_map import Change, Group, Shard
from shardkv.wire.util.address import split_addresses
from shardkv_ops.admin.errors import INTERRUPTED, Failed, convert_errors
from shardkv_ops.admin.session import Session
from shardkv_ops.admin.shard_map.arranger import Arranger
from shardkv_ops.admin.shard_map.layouts import Assignment, Layout, Scattering
from shardkv_ops.admin.shard_map.map_changes import spread_after, submit_when_arrived
from shardkv_ops.admin.shard_map.map_wait import (
    WAIT_SECONDS,
    MapWait,
    WaitOutcome,
    awaited_shards,
    concerned_shards,
)
from shardkv_ops.admin.shard_map.move_cost import MoveCost, find_outgoing
from shardkv_ops.admin.shard_map.repetition import are_declared_lost
from shardkv_ops.admin.shard_map.superseded import SupersededMoves
from shardkv_ops.cli.shard_map.map_preview import dry_run_option, preview_change
from shardkv_ops.cli.shared.common import (
    MAX_NUMBER,
    Number,
    Seconds,
    handle_errors,
    output_option_with,
    timeout_option,
)
from shardkv_ops.cli.shared.departed_groups import print_departed
from shardkv_ops.cli.shared.key_arguments import escaped_option, key_bytes
from shardkv_ops.cli.shared.map_changes import changes_json, merges_json, print_changes
from shardkv_ops.cli.shared.options import controllers_option, find_local_cluster
from shardkv_ops.cli.shared.output import (
    defer_json,
    print_line,
    warn,
)
from shardkv_ops.cli.shared.progress import Progress
from shardkv_ops.cli.shared.session import with_session
from shardkv_ops.cli.shared.waiting import show_waiting
from shardkv_ops.observe.collecting.overview import AwaitedShards, Overview

wait_option = click.option(
    "--wait",
    is_flag=True,
    help="Wait until every shard serves, except for those that begin to move later. Shards that are stuck "
    "and unrelated to this change are skipped too. The command also succeeds if the map has its change "
    "already.",
)
wait_timeout_option = click.option(
    "--wait-timeout",
    type=Seconds(),
    default=WAIT_SECONDS,
    help="Timeout of --wait in seconds. By default, --wait gives up only after 600 s without progress.",
)
if_needed_option = click.option(
    "--if-needed",
    is_flag=True,
    help="Succeed if the map has this change already, so that a script can run again. --wait implies this.",
)
force_option = click.option(
    "--force", is_flag=True, help="Change the shard even if it is moving to an unreachable group."
)


def _change_map(
    request: pb.AdminRequest | Layout | None,
    timeout: float,
    output: str,
    wait: bool,
    wait_timeout: float,
    leaving: Collection[int] = (),
    concerns: Callable[[Shard], bool] | None = None,
    if_needed: bool = False,
    has_changed: bool = False,
    dry_run: bool = False,
) -> None:
    """Send a change of the map and print what it caused. With `wait`, then wait until every shard is served.

    With `wait` or `if_needed`, a change that is made already is no error, and is waited for like a new one.

    If `request` is None, nothing is changed, and the command only waits. `has_changed` says that it has made
    its change in another way. The wait includes the snapshots and backups that read from the `leaving` groups.

    A fault fails the wait only if it holds up a shard of the command: one that it has changed, one that a
    leaving group still has, or one that `concerns` selects. By default, those are the request's
    `concerned_shards`, or all shards if there is no request.

    With `dry_run`, only print what the change would cause.
    """
    if dry_run:
        with_session(lambda session: preview_change(session, request, timeout, output, wait or if_needed))
        return
    # This gets the new configuration's number, so that a later failure can say that the change was made.
    made: list[int] = []
    is_limited = click.get_current_context().get_parameter_source("wait_timeout") != ParameterSource.DEFAULT
    if isinstance(request, Layout):
        concerns, may_cancel_moves = request.concerns, isinstance(request, Assignment | Scattering)
    else:
        concerns = concerns or (concerned_shards(request) if request is not None else None)
        may_cancel_moves = request is not None and request.WhichOneof("op") not in ("split", "merge")

    async def submit(session: Session) -> tuple[int, list[Change], float]:
        """Return the resulting configuration, the changes, and the time at which their moves began."""

        async def wait_for(awaited: AwaitedShards, began_at: float) -> WaitOutcome:
            map_wait = MapWait(session, awaited, timeout, wait_timeout, is_limited, began_at)
            return await _wait_with_progress(map_wait, (), output)

        waiting = wait_for if wait else None
        if isinstance(request, Layout):
            arranger = Arranger(session, timeout, _print_warning, waiting, wait_timeout)
            num, changed = await arranger.arrange(request)
            made.append(num)
            return num, changed, arranger.moves_began_at
        before, num = await submit_when_arrived(
            session, request, timeout, _print_warning, wait or if_needed, waiting, wait_timeout
        )
        made.append(num)
        made_at = asyncio.get_running_loop().time()
        with Progress(output) as progress:
            seconds = wait_timeout if wait else None
            num = await spread_after(
                session, request, num, timeout, seconds, progress.show, warn, _print_warning
            )
        return num, await session.changes_between(before, num, timeout), made_at

    async def run(session: Session) -> None:
        outgoing = await find_outgoing(session) if wait and may_cancel_moves else ()
        num, changed, made_at = await submit(session)
        if output == "json":
            defer_json({"ok": True, "num": num, "changed": has_changed or bool(changed)})
            defer_json(changes_json(changed) | {"merges": merges_json(changed)})
        else:
            print_changes(changed)
        outcome = WaitOutcome()
        cost = MoveCost(changed, made_at, outgoing)
        superseded = SupersededMoves(changed, num, leaving, concerns)
        if wait:
            map_wait = MapWait(session, awaited_shards(changed, concerns), timeout, wait_timeout, is_limited)
            outcome = await _wait_with_progress(map_wait, leaving, output, cost, superseded)
        has_summary = cost.seconds is not None and not superseded.reason
        if output != "json":
            click.echo(_describe_result(num, outcome))
            if has_summary:
                click.echo(cost.describe())
        elif wait:
            defer_json(_wait_json(outcome, leaving) | {"moved": cost.as_json() if has_summary else None})
        for warning in filter(None, [superseded.warning, outcome.warning]):
            warn(f"shardkv: {warning}")
        outcome.check(num)
        if output != "json":
            print_departed(outcome.departed)

    try:
        with_session(run)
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


def _print_warning(text: str) -> None:
    print_line(f"shardkv: {text}", err=True)


async def _wait_with_progress(
    wait: MapWait,
    leaving: Collection[int],
    output: str,
    cost: MoveCost | None = None,
    superseded: SupersededMoves | None = None,
) -> WaitOutcome:
    def on_overview(overview: Overview) -> None:
        show_waiting(progress, overview, moves=wait.moves)
        if cost is not None:
            cost.update(overview, wait.moves)
        if superseded is not None:
            superseded.update(overview, wait.moves.awaited.ids)

    with Progress(output) as progress:
        outcome = await wait.until_served(leaving, on_overview, progress.show)
    if not outcome.is_served or not leaving:
        return outcome
    with Progress(output) as progress:
        return await wait.until_departed(leaving, progress.show)


def _wait_json(outcome: WaitOutcome, leaving: Collection[int]) -> dict[str, object]:
    fields: dict[str, object] = {"served": outcome.is_served}
    if leaving:
        fields["left"] = {str(group.gid): group.as_json() for group in outcome.departed}
    return fields


def _describe_result(num: int, outcome: WaitOutcome) -> str:
    if not outcome.is_served:
        return f"configuration {num}"
    served = "the shards of this command serve" if outcome.skipped else "every shard serves"
    return f"configuration {num}, {served}"


def _change_options(command: Callable[..., Any]) -> Callable[..., Any]:
    """Add the options that all commands that change the map take."""
    json_option = output_option_with(
        "changed, merges, moves, num, ok, splits (num: the resulting configuration; with --wait also served "
        "and moved, and for leave also left)"
    )
    for option in (controllers_option, timeout_option, json_option, wait_option, wait_timeout_option):
        command = option(command)
    return command


@click.command()
@click.argument("groups", nargs=-1, required=True, metavar="GID ADDR,ADDR,… [GID ADDR,…]…")
@click.option(
    "--if-new",
    is_flag=True,
    help="Skip groups that have joined already, so that a script can run again. "
    "Warn if such a group has other addresses.",
)
@dry_run_option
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
    rebalance`.

    \b
    Example:
      shardkv admin join 3 10.0.0.7:7400,10.0.0.8:7400,10.0.0.9:7400 --wait
    """
    if len(groups) % 2:
        raise click.UsageError(
            "give each group its number and its addresses, as in `shardkv admin join 3 10.0.0.7:7400`"
        )
    request = pb.AdminRequest(join=pb.Join())
    named: set[int] = set()
    joined: Mapping[int, Group] = {}
    if if_new:
        config = with_session(lambda session: session.controller.query(None, options["timeout"]))
        joined = config.groups
    for gid, addresses in zip(groups[::2], groups[1::2], strict=True):
        if not gid.isascii() or not gid.isdecimal() or not 0 < int(gid) <= MAX_NUMBER:
            raise click.UsageError(
                f"{gid!r} is not a group number: give GID ADDR,ADDR,… with a GID of 1 or more"
            )
        with convert_errors(ValueError, click.UsageError, f"group {gid}: "):
            parsed = split_addresses(addresses)
        named.add(int(gid))
        if int(gid) not in joined:
            request.join.groups.add(gid=int(gid), addresses=parsed)
        else:
            _warn_of_other_addresses(joined[int(gid)], parsed)
    _start_departed(request.join, options["dry_run"])
    remaining = request if request.join.groups else None
    _change_map(remaining, **options, concerns=lambda shard: shard.gid in named, if_needed=if_new)


def _warn_of_other_addresses(group: Group, given: Collection[str]) -> None:
    if set(given) != set(group.addresses):
        _print_warning(
            f"group {group.gid} has already joined with the addresses {','.join(group.addresses)}, so "
            f"{','.join(given)} is ignored: `shardkv admin member replace` changes a group's replicas"
        )


def _start_departed(join: pb.Join, dry_run: bool) -> None:
    """Start the stopped processes of each group of a local cluster that joins again."""
    cluster = find_local_cluster()
    if cluster is None:
        return
    from shardkv_ops.local.supervision import wait_listening

    for group in join.groups:
        if group.gid not in cluster.left or set(group.addresses).isdisjoint(
            cluster.addresses("group", group.gid)
        ):
            continue
        processes = f"the processes of group {group.gid}, which were stopped after it had left"
        if dry_run:
            warn(f"the real command first starts {processes}")
        else:
            warn(f"starting {processes}")
            wait_listening(cluster.start_left(group.gid))


@click.command()
@click.argument("gids", nargs=-1, required=True, type=Number())
@click.option(
    "--force",
    is_flag=True,
    help="Remove the last group too: no shard serves until another group joins. "
    "Remove a group that is down even if a shard that is moving to it cannot return. "
    "Remove a group even if its data does not fit on the other groups' disks.",
)
@click.option(
    "--data-is-lost",
    is_flag=True,
    help=(
        "All disks of these groups are lost: show which keys are lost with them. With --yes, the cluster "
        "continues without these groups and keys. All other groups must reply. One that has left, but may "
        "still have some of the keys, must reply or be named too."
    ),
)
@click.option("--yes", is_flag=True, help="Confirm --data-is-lost.")
@if_needed_option
@dry_run_option
@_change_options
@handle_errors
def leave(gids: tuple[int, ...], force: bool, data_is_lost: bool, yes: bool, **options: Any) -> None:
    """Remove groups from the cluster. Their shards move to the remaining groups.

    `shardkv status` shows when the processes of such a group can be stopped. --wait also waits for the
    snapshots and backups that still read from it, such as a running `dump`, and for the archiver of its log.

    A group that had retained keys (`admin retain`) keeps serving their changes for the retention time, and must
    run until then. --wait does not wait for that, but prints the time. A shorter rule releases it sooner.

    In a cluster of nodes, the planner adds no group after a leave, until you run `admin node groups`.

    \b
    Example:
      shardkv admin leave 2 --wait
    """
    if data_is_lost:
        # Without --yes, this form is a dry run anyway.
        _leave_without_data(gids, yes and not options["dry_run"], options)
    elif yes:
        raise click.UsageError("--yes is only for --data-is-lost")
    else:
        _change_map(pb.AdminRequest(leave=pb.Leave(gids=gids, force=force)), **options, leaving=gids)


def _leave_without_data(gids: tuple[int, ...], yes: bool, options: Mapping[str, Any]) -> None:
    from shardkv_ops.cli.shard_map.rebuild_preview import preview_or_rebuild, report_unchanged

    timeout, output = options["timeout"], options["output"]
    may_repeat = options["wait"] or options["if_needed"]
    is_repeated = may_repeat and with_session(partial(are_declared_lost, gids=gids, timeout=timeout))
    if is_repeated:
        report_unchanged(output, "the data of these groups is declared lost already")
        _print_warning("only the first run lists the lost keys, which `shardkv backup put-back` restores")
    else:
        num = preview_or_rebuild(yes, timeout, output, lost=gids, will_wait=options["wait"])
        if num is not None:
            print_line(f"configuration {num} goes on without these groups")
    if yes and options["wait"]:
        _change_map(None, **options, has_changed=not is_repeated)


@click.command()
@click.argument("shard", type=Number(0))
@click.argument("gid", type=Number(0))
@if_needed_option
@dry_run_option
@_change_options
@handle_errors
def move(shard: int, gid: int, **options: Any) -> None:
    """Move a shard to a group, and pin it there.

    With --wait or --if-needed, a shard that is assigned to the group already is only pinned.

    \b
    Example:
      shardkv admin move 3 2 --wait
    """
    request = pb.AdminRequest(move=pb.MoveShard(shard=shard, gid=gid))
    _change_map(request, **options)


@click.command()
@click.argument("gid", type=Number(0))
@click.option("--prefix", help="The keys that begin with this.")
@click.option("--start", help="The keys from this one on.")
@click.option("--end", help="The keys below this one.")
@escaped_option
@dry_run_option
@_change_options
@handle_errors
def assign(gid: int, prefix: str | None, start: str | None, end: str | None, **options: Any) -> None:
    """Give a prefix or a range of keys to a group.

    The command splits at both ends of the range, moves the shards between them, and pins them. It can be
    repeated, which also finishes an interrupted run.

    \b
    Examples:
      shardkv admin assign 2 --prefix orders/ --wait
      shardkv admin assign 1 --start a --end m
    """
    bounds = [None if key is None else key_bytes(key) for key in (start, end, prefix)]
    with convert_errors(ValueError, click.UsageError):
        layout = Assignment(gid, *bounds)
    _change_map(layout, **options)


@click.command()
@click.argument("keys", nargs=-1, required=True)
@escaped_option
@dry_run_option
@_change_options
@handle_errors
def scatter(keys: tuple[str, ...], **options: Any) -> None:
    """Split at several keys, and spread the pieces.

    Each key begins a piece, and the last piece ends where its shard does. The groups get the pieces in turn,
    beginning after the group that has the keys below the first one. The pieces end up unpinned, even if they
    were pinned: the balancer may move or split them, but does not merge them.

    The command can be repeated, which also finishes an interrupted run, or includes a new group.

    \b
    Example:
      shardkv admin scatter user/25 user/50 user/75 --wait
    """
    with convert_errors(ValueError, click.UsageError):
        layout = Scattering(map(key_bytes, keys))
    _change_map(layout, **options)


@click.command()
@click.argument("shard", type=Number(0), nargs=-1, metavar="[SHARD]")
@click.argument("key")
@escaped_option
@force_option
@if_needed_option
@dry_run_option
@_change_options
@handle_errors
def split(shard: tuple[int, ...], key: str, force: bool, **options: Any) -> None:
    """Split a shard in two. The new shard begins at KEY.

    Without SHARD, the command splits whichever shard has the key, and succeeds if one begins there already.

    A moving shard is split once it has arrived. Without --wait, the command waits for that only within
    --timeout, and then changes nothing.

    \b
    Example:
      shardkv admin split user/5000 --wait
    """
    if len(shard) > 1:
        raise click.UsageError("give one key: `shardkv admin scatter` splits at several")
    if not shard:
        with convert_errors(ValueError, click.UsageError):
            layout = Layout((key_bytes(key),), force)
        _change_map(layout, **options)
        return
    request = pb.AdminRequest(split=pb.SplitShard(shard=shard[0], key=key_bytes(key), force=force))
    try:
        _change_map(request, **options)
    except AdminRefused as error:
        if error.kind == RejectionCode.KEY_OUTSIDE_SHARD:  # The controller's message shortens long keys.
            error.args = (f"{error}. `shardkv admin query --escaped` shows the exact boundaries",)
        raise


@click.command()
@click.argument("shard", type=Number(0))
@click.argument("right", type=Number(), required=False)
@force_option
@if_needed_option
@dry_run_option
@_change_options
@handle_errors
def merge(shard: int, right: int | None, force: bool, **options: Any) -> None:
    """Merge a shard with its right neighbour, and pin it. Both must belong to the same group.

    In a script, name that neighbour as RIGHT. Without it, a repeated command merges the next neighbour too.

    Moving shards are merged once they have arrived. Without --wait, the command waits for that only within
    --timeout, and then changes nothing.

    \b
    Example:
      shardkv admin merge 3 4 --wait
    """
    if options["if_needed"] and right is None:
        raise click.UsageError("--if-needed requires both shards, as in `shardkv admin merge 3 4 --if-needed`")
    request = pb.AdminRequest(merge=pb.MergeShard(shard=shard, right=right, force=force))
    _change_map(request, **options)


@click.command()
@dry_run_option
@_change_options
@handle_errors
def rebalance(**options: Any) -> None:
    """Give each group about the same number of shards. The command makes as few moves as possible.

    If there are fewer shards than groups, the largest shards are split at their median keys.

    \b
    Example:
      shardkv admin rebalance --wait
    """
    _change_map(pb.AdminRequest(rebalance=pb.Rebalance()), **options)
