"""The commands `admin member …`, `admin transfer-leader` and `admin damage`, which concern single replicas.

The logic is in `shardkv_ops.admin.members.membership` and `shardkv_ops.admin.members.leader_transfer`.
"""

import time
from collections.abc import Callable, Mapping
from contextlib import suppress
from functools import partial

import click
from click.core import ParameterSource

from shardkv.shardctrler.client import NO_CHANGES, AccessDenied, BadQuery, ControllerUnavailable
from shardkv.wire.calls import Rejection
from shardkv.wire.status import Damage, DamageEvent
from shardkv.wire.util.address import single_address
from shardkv.wire.util.text import format_time
from shardkv_ops.admin.errors import INTERRUPTED, Failed, convert_errors
from shardkv_ops.admin.members.leader_transfer import transfer_leadership
from shardkv_ops.admin.members.membership import (
    Members,
    change_members,
    with_added,
    with_promoted,
    with_removed,
    with_replaced,
)
from shardkv_ops.admin.members.replicas import group_name, query_replicas, require_leader
from shardkv_ops.admin.session import Session
from shardkv_ops.cli.shared.common import MAX_NUMBER, Number, Seconds, timeout_option
from shardkv_ops.cli.shared.options import cluster_options, find_local_cluster
from shardkv_ops.cli.shared.output import print_json, print_line, print_result, print_table
from shardkv_ops.cli.shared.session import with_session
from shardkv_ops.local.adoption import sync_members
from shardkv_ops.observe.collecting.overview import Overview
from shardkv_ops.observe.diagnosing.node_summary import placement_problems
from shardkv_ops.observe.symptoms.login_problems import role_if_rejected
from shardkv_ops.observe.symptoms.replica_problems import describe_repair
from shardkv_ops.planning.client import list_nodes, node_history
from shardkv_ops.planning.corrupt_logs import CorruptLogFinding, find_corrupt_logs

GID = Number(0)

PLACEMENT_SECONDS = 2.0  # The timeout of each call that checks the placement after a change.

change_timeout_option = click.option(
    "--timeout",
    type=Seconds(),
    default=120.0,
    show_default=True,
    help="Timeout in seconds. By default, the wait continues while a new replica is catching up.",
)
force_option = click.option(
    "--force",
    is_flag=True,
    help="Change the members even if fewer than a majority of the new members are reachable.",
)


@click.group()
def member() -> None:
    """Show and change the replicas of a group.

    GID is the number of the group; 0 means the controllers.

    \b
    Example:
      shardkv admin member list 1
    """


@member.command("list")
@click.argument("gid", type=GID)
@timeout_option
@cluster_options("a list of address, member, replica, role", has_timeout=False)
def list_members(gid: int, timeout: float, output: str) -> None:
    """List the replicas of group GID, as reported by its leader.

    \b
    Example:
      shardkv admin member list 1
    """

    async def run(session: Session) -> list[dict[str, object]]:
        rejections: dict[str, Rejection] = {}
        replicas = await query_replicas(session, gid, timeout, rejections)
        members = require_leader(gid, replicas).members

        def role_of(address: str) -> str:
            if address in rejections:
                return role_if_rejected(rejections[address])
            status = replicas.get(address)
            return status.role if status else "no answer"

        # During joint consensus, `outgoing` is the whole old configuration, including the voters that stay.
        leaving = {node: address for node, address in members.outgoing.items() if node not in members.voters}
        by_kind = {"voter": members.voters, "leaving": leaving, "learner": members.learners}
        return [
            {"replica": int(node), "address": address, "member": kind, "role": role_of(address)}
            for kind, nodes in by_kind.items()
            for node, address in nodes.items()
        ]

    rows = with_session(run)
    if output == "json":
        print_json(rows)
    else:
        print_table(("replica", "address", "member", "role"), [tuple(row.values()) for row in rows])


def _parse_new_replica(text: str) -> tuple[str, str]:
    """Parse NUMBER=HOST:PORT into a replica number and an address. Raises UsageError."""
    number, equals, address = text.partition("=")
    advice = ""
    if not equals or not number.isascii() or not number.isdecimal() or not 0 < int(number) <= MAX_NUMBER:
        with suppress(ValueError):
            advice = f": add the new replica's number, as in 4={single_address(text)}"
        raise click.UsageError(f"{text!r} is not NUMBER=HOST:PORT{advice}")
    with convert_errors(ValueError, click.UsageError, f"replica {number}: "):
        return str(int(number)), single_address(address)


@member.command()
@click.argument("gid", type=GID)
@click.argument("newcomer", metavar="NUMBER=HOST:PORT")
@click.option("--learner", is_flag=True, help="Add the replica without a vote. `member promote` gives it one.")
@change_timeout_option
@cluster_options("changed, learners, members, ok", has_timeout=False)
def add(gid: int, newcomer: str, learner: bool, timeout: float, output: str) -> None:
    """Add a new replica to group GID. Start it with --join first.

    \b
    Example:
      shardkv admin member add 1 4=10.0.0.4:7401
    """
    number, address = _parse_new_replica(newcomer)
    target = partial(with_added, number=number, address=address, learner=learner)
    _change_and_report(gid, target, timeout, output, force=True, number=number, address=address)


@member.command()
@click.argument("gid", type=GID)
@click.argument("replica", type=Number())
@change_timeout_option
@cluster_options("changed, learners, members, ok", has_timeout=False)
def promote(gid: int, replica: int, timeout: float, output: str) -> None:
    """Give the learner REPLICA of group GID a vote. The command waits until the learner has caught up.

    \b
    Example:
      shardkv admin member promote 1 4
    """
    number = str(replica)
    target = partial(with_promoted, gid=gid, number=number)
    _change_and_report(gid, target, timeout, output, force=True, number=number)


@member.command()
@click.argument("gid", type=GID)
@click.argument("replica", type=Number())
@force_option
@change_timeout_option
@cluster_options("changed, learners, members, ok", has_timeout=False)
def remove(gid: int, replica: int, force: bool, timeout: float, output: str) -> None:
    """Remove REPLICA from group GID. Stop its process afterwards.

    \b
    Example:
      shardkv admin member remove 1 3
    """
    target = partial(with_removed, gid=gid, replica=str(replica))
    _change_and_report(gid, target, timeout, output, force=force)


@member.command()
@click.argument("gid", type=GID)
@click.argument("replica", type=Number())
@click.argument("newcomer", metavar="NUMBER=HOST:PORT")
@force_option
@change_timeout_option
@cluster_options("changed, learners, members, ok", has_timeout=False)
def replace(gid: int, replica: int, newcomer: str, force: bool, timeout: float, output: str) -> None:
    """Replace REPLICA of group GID with NUMBER=HOST:PORT.

    REPLICA may be running or lost. First start the new replica with --join and a new number. If the old replica
    has a new disk or a new address, keep its number: start it with its usual command, and give the same number
    twice.

    \b
    Examples:
      shardkv admin member replace 1 3 4=10.0.0.9:7400
      shardkv admin member replace 1 3 3=10.0.0.3:7400
    """
    number, address = _parse_new_replica(newcomer)
    target = partial(with_replaced, gid=gid, replica=str(replica), number=number, address=address)
    _change_and_report(
        gid, target, timeout, output, force=force, number=number, address=address, replacing=True
    )


def _change_and_report(
    gid: int,
    target: Callable[[Members], Members],
    timeout: float,
    output: str,
    *,
    force: bool,
    number: str | None = None,
    address: str | None = None,
    replacing: bool = False,
) -> None:
    """Run `change_members` and print the result. For the cluster in ./data, also update its manifest."""
    requested: list[Members] = []
    is_default = click.get_current_context().get_parameter_source("timeout") is ParameterSource.DEFAULT

    async def run(session: Session) -> tuple[Members, bool]:
        members, changed = await change_members(
            session,
            gid=gid,
            target=target,
            number=number,
            address=address,
            force=force,
            timeout=timeout,
            replacing=replacing,
            on_request=requested.append,
            waits_for_progress=is_default,
        )
        await _warn_of_placement(session, gid, members)
        return members, changed

    try:
        members, changed = with_session(run)
    except KeyboardInterrupt:
        if not requested:
            raise
        text = "interrupted: the change may still happen. Run the command again to complete it"
        raise Failed(f"{text}, or see `shardkv admin member list {gid}`", INTERRUPTED, "Interrupted") from None
    cluster = find_local_cluster()
    if cluster is not None:
        sync_members(cluster, {gid: {int(node): at for node, at in members.all_replicas().items()}})
        cluster.save()
    if output == "json":
        print_json({"ok": True, "changed": changed, "members": members.voters, "learners": members.learners})
    else:
        print_line(
            ("" if changed else "nothing to change: ")
            + f"{group_name(gid)} has the replicas {_format_members(members.voters)}"
            + (f"; the learners {_format_members(members.learners)}" if members.learners else "")
        )
        if replacing and number in members.learners:
            print_line(
                f"replica {number} has no vote: `shardkv admin member promote {gid} {number}` gives it one"
            )


async def _warn_of_placement(session: Session, gid: int, members: Members) -> None:
    """Warn if the group now depends on one host. The change is done, so an error does not fail the command."""
    controller = session.controller
    with suppress(AccessDenied, BadQuery, ControllerUnavailable):
        config = await controller.query(None, PLACEMENT_SECONDS)
        await controller.changes(NO_CHANGES, 0.0, PLACEMENT_SECONDS)  # This fetches the controllers' voters.
        voters = {group.gid: group.addresses for group in config.groups.values()}
        voters |= {0: controller.address_list.voters, gid: tuple(members.voters.values())}
        nodes = await list_nodes(controller, PLACEMENT_SECONDS)
        for problem in placement_problems(voters, nodes, [gid]):
            print_line(f"shardkv: {problem}", err=True)


def _format_members(members: Mapping[str, str]) -> str:
    return ", ".join(f"{node} at {members[node]}" for node in sorted(members, key=int))


# ---- Leadership transfer


@click.command("transfer-leader")
@click.argument("gid", type=Number(0))
@click.argument("replica", type=Number(), required=False)
@cluster_options("former, leader, ok")
def transfer_leader(gid: int, replica: int | None, timeout: float, output: str) -> None:
    """Make another replica the leader of group GID.

    GID 0 means the controllers. REPLICA is the number of the new leader. The default is the replica that is
    most up to date. The command returns once the new leader is elected, so you can then stop the machine of the
    old one.

    \b
    Examples:
      shardkv admin transfer-leader 1
      shardkv admin transfer-leader 0 2
    """
    former, now = with_session(lambda session: transfer_leadership(session, gid, replica, timeout))
    if replica and now.replica != replica:
        raise Failed(f"replica {now.replica} leads {group_name(gid)} now, not replica {replica}: try again")
    change = " already" if now is former else f", instead of {former.leader}"
    line = f"replica {now.replica} at {now.leader} leads {group_name(gid)}{change}"
    print_result(output, {"ok": True, "former": former.leader, "leader": now.leader}, line)


# ---- Reports of corruption


@click.command()
@cluster_options(
    "a list of address, found, history, leader, now_ms, process, repaired, state_lost, suspect_disk (empty "
    "if no replica has found corruption)"
)
def damage(timeout: float, output: str) -> None:
    """List the corrupt files that replicas have found.

    Repaired files are included. A replica that finds corruption in its database stops serving and repairs
    itself from the other replicas. One with a corrupt Raft log does not start, and is listed only if a node
    runs it. The exit status is 0 even if there is corruption. The table names the replicas that do not reply.

    \b
    Example:
      shardkv admin damage
    """

    async def run(session: Session) -> tuple[Overview, list[CorruptLogFinding]]:
        overview = await session.overview(timeout)
        history = await node_history(session.controller, timeout) if overview.nodes.nodes else []
        return overview, find_corrupt_logs(overview.nodes, history)

    overview, logs = with_session(run)
    replicas = [
        (_process_name(gid), address, status)
        for gid in (0, *sorted(overview.groups))
        for address, status in overview.replicas(gid).items()
    ]
    reports = [(name, at, status.damage) for name, at, status in replicas if status and status.damage]
    if output == "json":
        reports += [(_process_name(log.gid), log.address, _as_damage(log)) for log in logs]
        print_json([{"process": name, "address": at, **report.as_json()} for name, at, report in reports])
        return
    if not reports and not logs:
        click.echo("no replica that replies has found corruption")
    for name, address, report in reports:
        print_line(f"{name}: {address}")
        for item in report.history:
            is_last = item is report.last
            state = describe_repair(report) if is_last and report.state_lost else _describe_repair(item)
            # A table would break these long cells in the middle of words.
            print_line(f"  {format_time(item.found_ms)}  {item.file}: {item.why}")
            print_line(f"      {state}")
    for log in logs:
        _print_corrupt_log(log)
    for name, address, report in reports:
        if report.suspect_disk:
            print_line(f"! {name}: {address}: replace the disk: it is the likely cause")
    explained = {log.address for log in logs if not log.is_replaced}
    for name, address, status in replicas:
        if not status and address not in explained:
            print_line(f"{name}: {address} does not reply. If it has exited, its log says why")


def _process_name(gid: int) -> str:
    return f"group {gid}" if gid else "controller"


def _print_corrupt_log(log: CorruptLogFinding) -> None:
    print_line(f"{_process_name(log.gid)}: {log.address}")
    when = f"{format_time(log.planned_ms)}  " if log.planned_ms else ""
    print_line(f"  {when}{log.file}: {log.reason}")
    if log.is_replaced:
        print_line("      the replica has been replaced")
    else:
        print_line("      the replica cannot start, and must be replaced: `shardkv status` shows the progress")


def _as_damage(log: CorruptLogFinding) -> Damage:
    """A corrupt log in the form of a replica's own report, so that all items of the JSON have the same keys."""
    event = DamageEvent(
        file=log.file, why=log.reason, found_ms=log.planned_ms, set_aside=False, repaired_ms=0, repaired_from=0
    )
    return Damage(
        now_ms=int(time.time() * 1000),
        found=1,
        repaired=int(log.is_replaced),
        suspect_disk=False,
        history=[event],
        state_lost=not log.is_replaced,
        leader=0,
    )


def _describe_repair(item: DamageEvent) -> str:
    if not item.repaired_ms:
        return "by a later repair"
    source = f" from replica {item.repaired_from}" if item.repaired_from else ""
    return f"repaired{source} at {format_time(item.repaired_ms)}"
