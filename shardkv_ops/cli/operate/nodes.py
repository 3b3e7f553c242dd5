"""The commands `admin node …`, which show and retire nodes, and control their planner."""

import asyncio
from collections.abc import Awaitable, Callable, Sequence
from functools import partial
from typing import Any

import click

from shardkv.shardctrler import nodes_pb2 as pb
from shardkv.shardctrler.client import AccessDenied, AdminRefused, ControllerUnavailable
from shardkv.shardctrler.nodes.state import RUNNING, describe_replica
from shardkv.shardctrler.rejections import RejectionCode
from shardkv.shardctrler.shardctrler_pb2 import Revocation
from shardkv.wire.calls import Reason
from shardkv.wire.rpc.interface import Dialer
from shardkv.wire.security.auth import Operator, certificate_id
from shardkv.wire.util.address import host_of
from shardkv.wire.util.text import plural
from shardkv_ops.admin.access.unconfirmed import not_enforced
from shardkv_ops.admin.errors import INTERRUPTED, UNREACHABLE, Failed
from shardkv_ops.admin.retrying import retry
from shardkv_ops.admin.session import Session
from shardkv_ops.cli.operate.node_table import print_nodes
from shardkv_ops.cli.shared.common import PrintableText, Seconds, wait_options
from shardkv_ops.cli.shared.node_login import node_login
from shardkv_ops.cli.shared.options import cluster_options, find_tls
from shardkv_ops.cli.shared.output import print_json, print_line, print_result, warn
from shardkv_ops.cli.shared.progress import Progress
from shardkv_ops.cli.shared.session import with_session
from shardkv_ops.cli.shared.waiting import MAX_REASONS
from shardkv_ops.observe.diagnosing.node_summary import node_notes, node_problems, nodes_json
from shardkv_ops.observe.symptoms.pods import pod_of
from shardkv_ops.planning.client import MAX_GROUPS, list_nodes, node_admin
from shardkv_ops.planning.lines import doing_of
from shardkv_ops.planning.names import describe_identities, on_host
from shardkv_ops.planning.options import OPTIONS
from shardkv_ops.planning.shortages import Shortage, find_shortages

POLL_SECONDS = 1.0
ACCESS_SECONDS = 20.0  # How long `--wait` gives the controllers to end the access of a decommissioned node.

FetchList = Callable[[], Awaitable[pb.NodeList]]


@click.group()
def node() -> None:
    """Show and retire the machines of a cluster of nodes.

    HOST is a node's host, its HOST:PORT, or its id. Each disk that a node has started on has an id of its own.
    The planner places and replaces the replicas.

    \b
    Example:
      shardkv admin node list
    """


def _request(timeout: float, **operation: Any) -> int:
    request = pb.NodeAdminRequest(**operation)
    return with_session(lambda session: node_admin(session.controller, request, timeout), node_login)


def _listed(timeout: float) -> pb.NodeList:
    return with_session(lambda session: list_nodes(session.controller, timeout), node_login)


@node.command("list")
@cluster_options("nodes, planner")
def list_command(timeout: float, output: str) -> None:
    """Show the nodes, and what the planner is doing or why it waits.

    \b
    Example:
      shardkv admin node list
    """
    listed = _listed(timeout)
    if output == "json":
        print_json(nodes_json(listed))
        return
    print_nodes(listed)
    for line in node_notes(listed) if listed.nodes else ["this cluster was started by hand, and has no nodes"]:
        print_line(line)
    for problem in node_problems(listed):
        print_line(f"! {problem}")


@node.command("decommission")
@cluster_options("id, ok")
@click.argument("host", type=PrintableText())
@click.option(
    "--wait",
    is_flag=True,
    help="Show the progress, and wait until the node has no replicas and all groups have all of their voters. "
    "If the planner cannot add a missing voter, only warn.",
)
@click.option("--wait-timeout", type=Seconds(), help="Timeout of --wait in seconds. By default there is none.")
@click.option("--cancel", is_flag=True, help="Keep the node. It gets its share of the replicas again.")
@click.option(
    "--dry-run",
    is_flag=True,
    help="Change nothing. Print the replicas that would move, or the refusal that the command would get. The "
    "JSON also has dry_run and replicas.",
)
def decommission(
    host: str, wait: bool, wait_timeout: float | None, cancel: bool, dry_run: bool, timeout: float, output: str
) -> None:
    """Move all replicas off a node, and retire it for good.

    This also works for a node that is down. It is rejected at once if the remaining nodes cannot take the
    replicas.

    The controllers then revoke the node's certificate, unless another node uses it. They renew the cluster's
    secret once all remaining nodes reply, unless a new node has the same address. --wait says if the
    certificate or secret stays valid for these reasons, and fails if it does so for another.

    If HOST has several nodes, or has had several disks, the command lists them and asks for an id.

    \b
    Example:
      shardkv admin node decommission 10.0.0.1 --wait
    """
    if cancel and wait:
        raise click.UsageError("give either --wait or --cancel")
    if cancel and dry_run:
        raise click.UsageError("give either --dry-run or --cancel")
    listed = _listed(timeout)
    if dry_run:
        _print_decommission_plan(listed, _request(timeout, can_decommission=host), output)
        return
    id = _request(timeout, **{"cancel" if cancel else "decommission": host})
    document = {"ok": True, "id": f"{id:016x}"}
    if cancel:
        print_result(output, document, f"node {host} stays in the cluster")
        return
    goes_on = f"node {host} is being decommissioned: `shardkv admin node list` shows the progress"
    address = next((each.node.address for each in listed.nodes if each.node.id == id), "")
    if not wait:
        print_result(output, document, goes_on)
        print_line("add --wait to learn whether its certificate or secret stays valid", err=output == "json")
        return
    try:
        listed, shortages = with_session(
            lambda session: asyncio.wait_for(_wait_until_done(session, id, timeout, output), wait_timeout),
            node_login,
        )
    except TimeoutError:
        raise Failed(f"the wait has ended after {wait_timeout:g} s, but {goes_on}", UNREACHABLE) from None
    except KeyboardInterrupt:
        raise Failed(f"interrupted, but {goes_on}", INTERRUPTED, "Interrupted") from None
    for shortage in shortages:
        warn(f"shardkv: {shortage}, and the planner adds none: `shardkv status` says why")
    neighbours = on_host(listed, address) if address else []
    others = [each for each in neighbours if each.node.id != id and each.node.state != pb.Node.REMOVED]
    retired = _node_in(listed, id)
    if retired.access == pb.Node.HELD:
        raise not_enforced(
            f"node {host} is decommissioned, but its {'certificate' if retired.certificate else 'secret'} may "
            "still work. The controllers go on trying, for which they need the remaining nodes: start or "
            "decommission those that `shardkv status` names, and repeat this command"
        )
    if retired.access == pb.Node.ENDED and retired.certificate and (tls := find_tls()) is not None:
        from shardkv_ops.admin.access.revocations import (
            remember_revocations,  # This needs the package cryptography.
        )

        if warning := remember_revocations([tls.ca], [Revocation.FromString(retired.certificate)]):
            warn(f"shardkv: {warning}")
    is_shared = any(each.node.address == address for each in others)
    print_result(
        output, document, f"node {host} is decommissioned{'' if is_shared else ', and can be stopped'}"
    )
    print_line(_credentials_advice(retired, host, others), err=output == "json")


def _print_decommission_plan(listed: pb.NodeList, id: int, output: str) -> None:
    """Name no targets, because the planner chooses each one only when its move begins."""
    on_node = [replica for each in listed.nodes if each.node.id == id for replica in each.replicas]
    moving = [replica for replica in on_node if replica.state in RUNNING]
    if output == "json":
        replicas = [{"gid": each.gid, "replica": each.replica, "address": each.address} for each in moving]
        print_json({"ok": True, "id": f"{id:016x}", "dry_run": True, "replicas": replicas})
        return
    for replica in moving:
        print_line(f"{describe_replica(replica)} moves to another node")
    print_line(f"dry run: nothing was changed. The node has {plural(len(moving), 'replica')} to move")


def _node_in(listed: pb.NodeList, id: int) -> pb.Node:
    return next((each.node for each in listed.nodes if each.node.id == id), pb.Node())


def _credentials_advice(retired: pb.Node, name: str, others: Sequence[pb.NodeStatus]) -> str:
    """What has become of a retired node's credentials, which the `others` on its host may share."""
    host = host_of(retired.address) if retired.address else name
    revoke = f"an admin runs `shardkv admin revoke pki --node {host}` (pki is the directory of `shardkv certs`)"
    if retired.access == pb.Node.ENDED:
        if not retired.certificate:
            return "the cluster has a new secret, so replace your own copies with the file of a remaining node"
        return "its certificate is revoked" + ("" if others else f". Earlier ones work until {revoke}")
    if others:
        return f"keep its machine. Its credentials stay valid, as its host has {describe_identities(others)}"
    if pod_of(retired.address):
        return "its certificate stays valid, because pods share it. Remove its pod and its claim"
    if retired.access == pb.Node.SHARED:
        return "its certificate stays valid, because another node may use it: revoke it once none does"
    if find_tls() is not None:
        return f"its certificates stay valid until {revoke}"
    return "its secret stays valid until you run `shardkv admin access renew-secret`"


async def _wait_until_done(
    session: Session, id: int, timeout: float, output: str
) -> tuple[pb.NodeList, list[Shortage]]:
    """Wait for a decommission. Returns the last list of nodes, and the shortages of voters that remain."""
    listed = pb.NodeList()
    shortages: list[Shortage] = []
    with Progress(output) as progress:

        async def fetch_list() -> pb.NodeList:
            nonlocal listed
            while True:
                try:
                    listed = await list_nodes(session.controller, timeout)
                    return listed
                except ControllerUnavailable as error:  # The node's own controller may be moving.
                    if error.reason is Reason.CERTIFICATE_REJECTED and _shares_credentials(
                        _node_in(listed, id)
                    ):
                        raise AccessDenied(str(error), error.reason) from None
                    progress.show(f"waiting: {error}")

        await _wait_removed(fetch_list, id, progress)
        try:
            _, shortages = await _wait_for_voters(fetch_list, session.dialer, progress)
            deadline = asyncio.get_running_loop().time() + ACCESS_SECONDS
            while _node_in(listed, id).access == pb.Node.HELD and asyncio.get_running_loop().time() < deadline:
                progress.show("ending the node's access")
                await asyncio.sleep(POLL_SECONDS)
                await fetch_list()
        except AccessDenied:
            if not _shares_credentials(_node_in(listed, id)):
                raise
            _node_in(listed, id).access = pb.Node.ENDED
        return listed, shortages


def _shares_credentials(retired: pb.Node) -> bool:
    """Whether this command logs in with the node's certificate or secret, and so loses its access too."""
    if retired.state != pb.Node.REMOVED or retired.access != pb.Node.HELD:
        return False
    if isinstance(node_login(), Operator):
        return True
    tls = find_tls()
    return tls is not None and certificate_id(tls.shown()) == Revocation.FromString(retired.certificate).id


async def _wait_for_voters(
    fetch_list: FetchList, dialer: Dialer, progress: Progress
) -> tuple[pb.NodeList, list[Shortage]]:
    """Wait while the planner adds missing voters. Returns the last list, and the shortages that remain.

    A recovery has removed the voters of a lost disk already. So that disk is retired at once, and only then can
    its successor get replicas. A shortage may also outlast this wait, as until a second disk is retired.
    """
    clock = asyncio.get_running_loop().time
    busy_at = clock()
    while True:
        listed = await fetch_list()
        shortages = await find_shortages(listed, dialer, OPTIONS.call_seconds)
        if any(shortage.has_learner for shortage in shortages):
            busy_at = clock()
        # The planner runs a round in this time, even if it is idle and a new leader must wait for the nodes.
        is_planner_stuck = clock() - busy_at > OPTIONS.unreachable_seconds + OPTIONS.idle_round_seconds
        if not shortages or is_planner_stuck:
            return listed, shortages
        progress.show("; ".join(map(str, shortages[:MAX_REASONS])))
        await asyncio.sleep(POLL_SECONDS)


async def _wait_removed(fetch_list: FetchList, id: int, progress: Progress) -> None:
    total = 0
    while True:
        listed = await fetch_list()
        status = next((each for each in listed.nodes if each.node.id == id), None)
        if status is None or status.node.state == pb.Node.REMOVED:
            return
        if status.node.state != pb.Node.DRAINING:
            raise Failed(f"the decommission of {status.node.address} was cancelled")
        left = sum(replica.state in RUNNING for replica in status.replicas)
        # The planner's own count also has the replicas that only wait for their deletion.
        doing = [line for line in doing_of(listed) if line.kind != pb.LineFields.DECOMMISSIONING]
        total, reasons = max(total, left), [*listed.waits, *doing][:MAX_REASONS]
        progress.show("; ".join([f"{plural(left, 'replica')} to move", *reasons]), total - left, total + 1)
        await asyncio.sleep(POLL_SECONDS)


@node.command("can-stop")
@cluster_options("ok")
@click.argument("host", type=PrintableText())
@wait_options("Wait until it can, also while the controllers are unreachable. Other errors end the wait.")
def can_stop(host: str, wait: bool, wait_timeout: float, timeout: float, output: str) -> None:
    """Exit with 0 only if a node can be stopped now.

    That is so if every group and the controllers keep a majority of caught-up voters without it, and these can
    reach each other. A host stands for all nodes on it, and HOST:PORT or an id for all disks that were used at
    that address.

    \b
    Example:
      shardkv admin node can-stop 10.0.0.1 --wait
    """

    async def run(session: Session) -> None:
        if not wait:
            return await _check_can_stop(session, host, timeout)
        attempt = partial(_check_can_stop, session, host, min(timeout, wait_timeout))
        with Progress(output) as progress:
            await retry(attempt, _may_stop_later, wait_timeout, progress.show)

    with_session(run, node_login)
    print_result(output, {"ok": True}, f"node {host} can be stopped")


async def _check_can_stop(session: Session, host: str, timeout: float) -> None:
    """Raises AdminRefused, ControllerUnavailable."""
    await node_admin(session.controller, pb.NodeAdminRequest(can_stop=host), timeout)


def _may_stop_later(error: Exception) -> bool:
    is_unsafe = isinstance(error, AdminRefused) and error.kind == RejectionCode.UNSAFE
    return is_unsafe or isinstance(error, ControllerUnavailable)


@node.command("pause")
@cluster_options("ok")
def pause(timeout: float, output: str) -> None:
    """Keep the planner from changing anything, even to repair.

    \b
    Example:
      shardkv admin node pause
    """
    _request(timeout, pause=True)
    print_result(output, {"ok": True}, "the planner is paused")


@node.command("resume")
@cluster_options("ok")
def resume(timeout: float, output: str) -> None:
    """Let the planner go on after `pause` or a recovery.

    \b
    Example:
      shardkv admin node resume
    """
    _request(timeout, pause=False)
    print_result(output, {"ok": True}, "the planner runs")


@node.command("groups")
@cluster_options("ok")
@click.argument("count", type=click.IntRange(0, MAX_GROUPS))
def groups(count: int, timeout: float, output: str) -> None:
    """Fix the number of groups at COUNT. With 0, it follows the slots again.

    \b
    Example:
      shardkv admin node groups 4
    """
    _request(timeout, groups=count)
    rule = f"is {count}" if count else "follows the slots"
    print_result(output, {"ok": True}, f"the number of groups {rule}")
