"""The command `health`, which checks a replica or node. Container probes take the fast path in `probe.py`."""

import asyncio
import os
from collections.abc import Callable
from contextlib import closing
from functools import partial
from ssl import SSLCertVerificationError, SSLContext, SSLError

import click

from shardkv.wire.util.address import single_address
from shardkv_ops.admin.errors import REJECTED, UNREACHABLE, Failed, convert_errors
from shardkv_ops.admin.retrying import retry
from shardkv_ops.cli.operate import probe
from shardkv_ops.cli.shared.common import Seconds, handle_errors, output_option_with, wait_options
from shardkv_ops.cli.shared.options import find_tls, tls_options
from shardkv_ops.cli.shared.output import defer_json
from shardkv_ops.cli.shared.progress import Progress


@click.command()
@click.argument("address", metavar="HOST:PORT")
@click.option("--alive", is_flag=True, help="Succeed if the process replies at all, even without a leader.")
@click.option("--ready", is_flag=True, help="Succeed only if its replicas vote and have caught up.")
@wait_options("Repeat the check until it succeeds. A server's invalid certificate ends the wait.")
@click.option("--timeout", type=Seconds(), default=probe.TIMEOUT, show_default=True, help="Timeout in seconds.")
@partial(tls_options, must_exist=False)
@output_option_with("ok, status")
@handle_errors
def health(
    address: str, alive: bool, ready: bool, wait: bool, wait_timeout: float, timeout: float, output: str
) -> None:
    """Check whether the replica or node at HOST:PORT is healthy. A healthy replica knows its group's leader.

    A node is SERVING if its port serves gRPC, which takes one healthy replica of a group. A member of a cluster
    that is assigned none is healthy too, with the status NO_REPLICAS.

    --ready is for readiness probes: if all nodes are READY, any one of them may stop. A node is ready once the
    replicas that belong at its address vote and have caught up, or have been rebuilt elsewhere. The controllers
    must confirm that once after each start, also for an empty node. After that, neither lag nor an outage of
    the controllers on other nodes makes it unready. A replica that exits, loses its leader or runs out of disk
    space does. The error gives the reason.

    On the server's own machine or in its pod, --alive and --ready use no TLS files. So a bad renewal cannot
    fail the probes of a server that has kept its old files.

    \b
    Example:
      shardkv health 127.0.0.1:7400
    """
    if alive and ready:
        raise click.UsageError("give either --alive or --ready")
    with convert_errors(ValueError, click.UsageError):
        target = single_address(address)
    if wait:
        check = partial(_check, target, min(timeout, wait_timeout), alive, ready, output)
        status = _wait_for(check, wait_timeout, output)
    else:
        status = _check(target, timeout, alive, ready, output)
    if output != "json":
        click.echo(status)


def _check(address: str, timeout: float, alive: bool, ready: bool, output: str) -> str:
    """Return the status of a successful check. Raises Failed."""
    try:
        status, failure = probe.judge(address, timeout, _load_tls, alive, ready)
    except probe.NoReply as error:
        raise Failed(str(error), UNREACHABLE) from error.__cause__
    if output == "json":
        defer_json({"ok": not failure, "status": status})
    if failure:
        raise Failed(failure, REJECTED)
    return status


def _wait_for(check: Callable[[], str], seconds: float, output: str) -> str:
    async def attempt() -> str:
        return check()

    # A check blocks the event loop, and `asyncio.run` would postpone Ctrl-C until its end.
    with Progress(output) as progress, closing(asyncio.new_event_loop()) as loop:
        return loop.run_until_complete(retry(attempt, _may_recover, seconds, progress.show))


def _may_recover(error: Exception) -> bool:
    """Other subclasses of SSLError mean a closed connection, as from a process that stops."""
    is_tls_mismatch = type(error.__cause__) in (SSLError, SSLCertVerificationError)
    return isinstance(error, Failed) and not is_tls_mismatch


def _load_tls() -> SSLContext | None:
    """Raises BadCertificate, or UsageError for a missing file, as the parser does for other commands."""
    tls = find_tls()
    if tls is None:
        return None
    for name, path in tls.files().items():
        if not os.path.exists(path):
            raise click.UsageError(f"--tls-{name}: the file {path} does not exist")
    return tls.client()
