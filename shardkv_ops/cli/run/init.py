"""The command `init`, which founds a cluster of nodes, or gives it new controllers (`node/founding.py`)."""

import secrets
from random import Random, SystemRandom

import click

from shardkv.shardctrler import nodes_pb2 as pb
from shardkv.wire.security.auth import NodeLogin, Operator
from shardkv_ops.admin.access.tokens import new_token, verifier_of
from shardkv_ops.admin.errors import UNREACHABLE, Failed
from shardkv_ops.admin.members.founding import FoundingRequest, FoundingRun
from shardkv_ops.admin.session import Session
from shardkv_ops.cli.shared.common import (
    AmbiguousSeconds,
    PrintableText,
    Seconds,
    handle_errors,
    output_option_with,
    wait_options,
)
from shardkv_ops.cli.shared.ignored_options import is_given
from shardkv_ops.cli.shared.node_login import node_login
from shardkv_ops.cli.shared.options import controllers_option, encryption_login, find_controllers, find_tls
from shardkv_ops.cli.shared.output import defer_json, print_line, warn
from shardkv_ops.cli.shared.progress import Progress
from shardkv_ops.cli.shared.session import with_session
from shardkv_ops.planning.options import REPLACE_AFTER_SECONDS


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
@wait_options("Wait for up to --wait-timeout instead of --timeout, and also if the cluster exists already.")
@controllers_option
@click.option("--timeout", type=Seconds(), default=120.0, show_default=True, help="Timeout in seconds.")
@output_option_with("cluster, is_new, ok, token (shown only here; null unless this command has created it)")
@handle_errors
def init(
    admin: str | None,
    no_access_control: bool,
    replace_after: float,
    recover: bool,
    wait: bool,
    wait_timeout: float,
    timeout: float,
    output: str,
) -> None:
    """Create a cluster on running nodes, and wait until it serves.

    Give the nodes' addresses as --controllers, and log in with a node's certificate or the secret. All nodes
    that they name in --join must reply: the command waits while they start. If other machines can reach the
    nodes, choose --admin or --no-access-control. The admin logs in with the token that is printed, or with a
    certificate of that name.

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
    find_controllers()  # Missing addresses are reported before a missing login.
    login = node_login()
    may_found = isinstance(login, NodeLogin) if find_tls() else isinstance(login, Operator | None)
    if not may_found:
        raise click.UsageError("log in with a node's certificate or, without TLS, with --secret-file")
    cluster = login.member.cluster if isinstance(login, NodeLogin) else secrets.token_hex(8)
    token = new_token()
    rng = Random(SystemRandom().getrandbits(128))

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

    request = FoundingRequest(
        cluster=cluster,
        admin=admin or "",
        make_verifier=make_verifier,
        replace_after_seconds=replace_after,
        on_exposed=on_exposed,
    )
    has_replace_after = is_given("replace_after")  # The thread of `run` has no click context.
    seconds = wait_timeout if wait else timeout

    async def run(session: Session) -> None:
        work = FoundingRun(session, seconds, call_timeout=timeout)
        with Progress(output) as progress:
            if recover:
                founding, is_new = await work.recover(progress.show)
            else:
                founding, is_new = await work.found(request, rng, progress.show)
        if not is_new and not recover and has_replace_after:
            warn("shardkv: --replace-after is ignored, because the cluster was founded earlier")
        shown = token if is_new and admin else None
        if output != "json":
            for line in _describe(founding, is_new, recover, shown):
                print_line(line)
        is_ready = True  # A repeated command has changed nothing, so it waits only if asked to.
        if is_new or recover or wait:
            is_ready = await work.wait_until_ready(is_recovery=recover)
        if output == "json":
            defer_json({"ok": is_ready, "cluster": founding.cluster, "is_new": is_new, "token": shown})
        if not is_ready:
            text = f"the cluster exists, but is not ready after {seconds:g} s: see `shardkv admin node list`"
            raise Failed(f"{text}, and the nodes' logs", UNREACHABLE)
        if output != "json" and (is_new or wait) and not recover:
            print_line("every shard serves")

    with_session(run, lambda: login)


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
