"""The command `init`, which founds a cluster of nodes, or gives it new controllers (`node/founding.py`)."""

from __future__ import annotations

import asyncio
import secrets
from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass
from functools import cache
from random import Random, SystemRandom

import click

from shardkv.admin.errors import UNREACHABLE, Failed
from shardkv.admin.session import Session
from shardkv.admin.tokens import new_token, verifier_of
from shardkv.cli.common import AmbiguousSeconds, PrintableText, Seconds, handle_errors, output_option_with
from shardkv.cli.node_login import node_login
from shardkv.cli.options import controllers_option, encryption_login, find_controllers, find_tls
from shardkv.cli.output import print_json, print_line, warn
from shardkv.cli.progress import ProgressLine
from shardkv.cli.session import with_session
from shardkv.node.founding import CannotFound, NodeUnreachable, found_cluster, recover_cluster
from shardkv.observe.collecting.overview import AwaitedShards
from shardkv.shardctrler import nodes_pb2 as pb
from shardkv.shardctrler.client import ControllerUnavailable
from shardkv.shardctrler.nodes.client import list_nodes
from shardkv.shardctrler.nodes.options import REPLACE_AFTER_SECONDS
from shardkv.wire.calls import Dialer, HandshakeFailed
from shardkv.wire.rpc.candidates import Candidate, candidates_of
from shardkv.wire.rpc.lookups import resolver_of
from shardkv.wire.rpc.resolver import Resolver
from shardkv.wire.security.auth import NodeLogin, Operator

POLL_SECONDS = 0.5
RECOVERY_ADVICE = (
    "Start it, and repeat the command. Or leave it out of --controllers, and then never start it on a disk "
    "that still has a controller"
)


@dataclass(frozen=True)
class _LimitedDialer:
    """Limits each call to `--timeout`. Cancelling a whole attempt would not name the node that is silent."""

    dialer: Dialer
    max_seconds: float

    async def call(self, address: str, method: str, payload: bytes, timeout: float) -> bytes:
        return await self.dialer.call(address, method, payload, min(timeout, self.max_seconds))

    @property
    def resolver(self) -> Resolver | None:
        return resolver_of(self.dialer)

    def candidates(self, address: str) -> Sequence[Candidate]:
        return candidates_of(self.dialer, address)

    async def close(self) -> None:
        await self.dialer.close()


@click.command()
@click.option("--admin", type=PrintableText(), help="Create this admin, and turn on access control.")
@click.option("--no-access-control", is_flag=True, help="Let every client do everything, without a login.")
@click.option(
    "--replace-after",
    type=Seconds(),
    default=REPLACE_AFTER_SECONDS,
    show_default=True,
    help="Seconds after which the replicas of an unreachable node are replaced.",
)
@click.option(
    "--recover", is_flag=True, help="All controllers have lost their disks: start empty ones on these nodes."
)
@controllers_option
@click.option("--timeout", type=Seconds(), default=120.0, show_default=True, help="Timeout in seconds.")
@output_option_with("cluster, is_new, ok, token (shown only here; null unless this command has created it)")
@handle_errors
def init(
    admin: str | None,
    no_access_control: bool,
    replace_after: float,
    recover: bool,
    controllers: str | None,
    timeout: float,
    output: str,
) -> None:
    """Found a cluster on running nodes, and wait until it serves.

    Give the nodes' addresses as --controllers, and log in with a node's certificate or the secret. All nodes
    that they name in --join must be running. If other machines can reach the nodes, choose --admin or
    --no-access-control. The admin logs in with the token that is printed, or with a certificate of that name.

    Repeating the command finishes an interrupted founding, and otherwise changes nothing.

    \b
    Example:
      shardkv init --controllers 10.0.0.1:7400,10.0.0.2:7400,10.0.0.3:7400 --admin root \\
        --secret-file data/secret
    """
    if [bool(admin), no_access_control, recover].count(True) > 1:
        raise click.UsageError("give only one of --admin, --no-access-control and --recover")
    if isinstance(replace_after, AmbiguousSeconds):
        warn(replace_after.warning("--replace-after", ", and even a reboot may cost a node its replicas"))
    addresses = find_controllers(controllers)
    login = node_login()
    may_found = isinstance(login, NodeLogin) if find_tls() else isinstance(login, Operator | None)
    if not may_found:
        raise click.UsageError("log in with a node's certificate or, without TLS, with --secret-file")
    cluster = login.member.cluster if isinstance(login, NodeLogin) else secrets.token_hex(8)
    token = new_token()
    rng = Random(SystemRandom().getrandbits(128))

    @cache
    def make_verifier() -> bytes:
        """Only a new founding calls this, so a repeated command needs neither option."""
        if admin and login is None:
            raise click.UsageError("--admin needs nodes with TLS or a secret, and the same for this command")
        return verifier_of(token, encryption_login()) if admin else b""

    def on_exposed() -> None:
        if not admin and not no_access_control:
            raise click.UsageError(
                "other machines can reach the nodes: give --admin NAME, or --no-access-control"
            )

    async def run(session: Session) -> None:
        deadline = asyncio.get_running_loop().time() + timeout
        dialer = _LimitedDialer(session.dialer, timeout)

        async def attempt() -> tuple[pb.Founding, bool]:
            if recover:
                return await recover_cluster(dialer, addresses)
            return await found_cluster(
                dialer,
                addresses,
                cluster,
                rng,
                admin or "",
                make_verifier,
                replace_after,
                on_exposed=on_exposed,
            )

        advice = RECOVERY_ADVICE if recover else "Start it, and repeat the command"
        founding, is_new = await _retry(attempt, deadline, advice, output)
        has_made_verifier = make_verifier.cache_info().currsize > 0
        if has_made_verifier and founding.verifier == make_verifier():
            is_new = True  # An earlier attempt of this command has begun the founding.
        shown = token if is_new and admin else None
        if output != "json":
            for line in _describe(founding, is_new, recover, shown):
                print_line(line)
        is_ready = True  # A repeated command has changed nothing, so it does not wait.
        if is_new or recover:
            is_ready = await _wait_until_ready(session, recover, deadline)
        if output == "json":
            print_json({"ok": is_ready, "cluster": founding.cluster, "is_new": is_new, "token": shown})
        if not is_ready:
            text = (
                f"the cluster is founded, but is not ready after {timeout:g} s: see `shardkv admin node list`"
            )
            raise Failed(f"{text}, and the nodes' logs", UNREACHABLE)
        if output != "json" and is_new and not recover:
            print_line("every shard serves")

    with_session(controllers, run, lambda: login)


async def _retry(
    attempt: Callable[[], Awaitable[tuple[pb.Founding, bool]]], deadline: float, advice: str, output: str
) -> tuple[pb.Founding, bool]:
    """Repeat an attempt while a node may still be starting, and show which one is missing. Raises Failed."""
    with ProgressLine(output) as progress:
        while True:
            try:
                return await attempt()
            except CannotFound as error:
                if not isinstance(error, NodeUnreachable) or isinstance(error.__cause__, HandshakeFailed):
                    raise Failed(str(error)) from None
                if asyncio.get_running_loop().time() + POLL_SECONDS >= deadline:
                    raise Failed(f"{error}. {advice}", UNREACHABLE) from None
                progress.show(f"waiting: {error}")
            await asyncio.sleep(POLL_SECONDS)


def _describe(founding: pb.Founding, is_new: bool, recover: bool, token: str | None) -> list[str]:
    if recover:
        return [
            f"cluster {founding.cluster} has new controllers. Unless that is done already, run `shardkv admin "
            "rebuild-map` with this login, and then `shardkv admin node resume`"
        ]
    if not is_new:
        return [f"cluster {founding.cluster} is already founded, and keeps its admins and settings"]
    lines = [f"founded cluster {founding.cluster} on {', '.join(node.address for node in founding.nodes)}"]
    if token:
        lines.append(f"the token of {founding.admin} cannot be shown again: {token}")
    return lines


async def _wait_until_ready(session: Session, recover: bool, deadline: float) -> bool:
    """Wait until all replicas admit clients or, after a recovery, until the controllers have a leader."""
    awaited = AwaitedShards()
    while (left := deadline - asyncio.get_running_loop().time()) > 0:
        with suppress(ControllerUnavailable):
            if recover:
                await list_nodes(session.controller, left)
                return True
            overview = await session.overview(left, with_sizes=False)
            awaited.update(overview)
            if overview.config.groups and not awaited.ids and overview.replicas_know_users():
                return True
        await asyncio.sleep(POLL_SECONDS)
    return False
