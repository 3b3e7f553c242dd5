"""The command `verify`: a load that checks every reply. `run.py` has the load, and `judge.py` its rules."""

import logging
import re
import secrets
import signal
import sys
import threading
import time
import traceback
from collections.abc import Iterator
from contextlib import contextmanager
from functools import partial
from math import inf
from random import Random

import click

from shardkv import PermissionDenied, ShardKVError, ShardMap
from shardkv.client.core.operations import Consistency
from shardkv.shardctrler.shard_map import quote_key
from shardkv.wire.util.text import plural
from shardkv_addons.verify.placement import NAME_PATTERN
from shardkv_addons.verify.report import Report
from shardkv_addons.verify.run import Plan, Verification
from shardkv_addons.verify.sweep import delete_run, find_foreign_key
from shardkv_ops.admin.api.internal import Administration
from shardkv_ops.admin.errors import REJECTED, UNREACHABLE, USAGE, Failed, explain_error
from shardkv_ops.cli.interface import Invocation, cluster_command
from shardkv_ops.cli.shared.common import FiniteRange, Seconds
from shardkv_ops.cli.shared.output import (
    ignoring_write_errors,
)

MAX_RATE = 100_000
# A second signal within this time is a copy of the first: `timeout` signals its child and its process group.
REPEATED_SIGNAL_SECONDS = 0.5


@click.command()
@click.option(
    "--seconds", type=Seconds(), default=60.0, show_default=True, help="Duration of the load, such as 90 or 7d."
)
@click.option(
    "--rate",
    type=FiniteRange(1, MAX_RATE),
    default=200,
    show_default=True,
    help="Approximate number of calls per second. A slow cluster gets fewer.",
)
@click.option(
    "--prefix",
    default="",
    help="Keep all keys below this prefix, which no application should read. Only its shards are checked.",
)
@click.option(
    "--consistency",
    type=click.Choice(["leader", "any", "stale"]),
    default="leader",
    show_default=True,
    help="Which replicas serve reads, as for `get`. With `stale`, old values are allowed, and the final reads "
    "are still linearizable.",
)
@click.option("--no-transfers", is_flag=True, help="Run no transactions, so that no key is ever locked.")
@click.option(
    "--yes",
    is_flag=True,
    help="Put keys into every shard, even among those of applications. Their typed scans then fail on these "
    "keys, and any scan can stall on them while a group is down. --prefix avoids that.",
)
@click.option(
    "--clean",
    metavar="NAME",
    help="Generate no load, but delete the keys of the killed run NAME. This scans all keys below --prefix.",
)
@cluster_command(
    "ok, verdict, name, seconds, counts, violations, groups, shards, left_out, not_checked, keys_left (the "
    "verdict is passed, violated or none, and the progress goes to standard error); with --clean: deleted"
)
def verify(
    invocation: Invocation,
    seconds: float,
    rate: float,
    prefix: str,
    consistency: Consistency,
    no_transfers: bool,
    yes: bool,
    clean: str | None,
) -> None:
    """Check the cluster's guarantees under a load.

    Run it while you kill machines, upgrade or drain groups: it injects no faults itself. It puts, gets and
    deletes keys of its own in every shard, increments counters, and transfers amounts in transactions. It
    prints each outage of a second or more, and each lost or repeated write, stale or corrupt read, returning
    key and partial transaction.

    When its time ends, or at Ctrl-C or SIGTERM, it reads all its keys once more, deletes them, and gives a
    verdict. For that, it waits up to 45 s plus three timeouts for groups that are down. A second Ctrl-C ends it
    at once. It never changes other keys, but if the cluster has any, it needs --prefix or --yes.

    Exit status: 0 every reply was checked and is right, 1 a violation was found, 2 wrong usage, 3 no verdict.

    \b
    Example:
      shardkv verify --seconds 10m --prefix drill/
    """
    name = secrets.token_hex(4) if clean is None else clean
    plan = Plan(name, seconds, rate, invocation.key(prefix), consistency, not no_transfers, invocation.timeout)
    if clean is not None:
        _clean(invocation, plan)
        return
    # The clerks would log each slow call and unknown outcome, which the run reports in bounded form.
    if not (client_log := logging.getLogger("shardkv.client")).handlers:
        client_log.addHandler(logging.NullHandler())
    with _errors_as_no_verdict():
        shard_map = invocation.administer(partial(_prepare, invocation, is_allowed=yes or bool(prefix)))
        report = _run(invocation, plan, shard_map)
    _print_summary(invocation, plan, report)
    if report.verdict == "none":
        raise Failed(f"no verdict: {'; '.join(report.obstacles)}", UNREACHABLE, "NoVerdict")
    if report.verdict == "violated":
        sys.exit(REJECTED)


def _print_summary(invocation: Invocation, plan: Plan, report: Report) -> None:
    """The exit status must show the verdict, even if nobody reads the output."""
    with ignoring_write_errors(sys.stdout):
        # Without a verdict, the error is added to the document.
        print_report = invocation.report_so_far if report.verdict == "none" else invocation.report
        print_report(report.as_json(), *report.summary())
    if report.may_have_left_keys:
        with ignoring_write_errors(sys.stderr):
            invocation.warn(f"keys of this run may be left: {_advise_cleaning(invocation, plan)}")


@contextmanager
def _errors_as_no_verdict() -> Iterator[None]:
    """Other commands exit with 1 after a rejected login or a bug. Here, that would mean a violation."""
    try:
        yield
    except click.ClickException:
        raise
    except Exception as error:
        explained = (str(error), error.status) if isinstance(error, Failed) else explain_error(error)
        if explained is None:
            traceback.print_exc()
            explained = f"unexpected error: {error!r}. This is a bug in shardkv: please report it", REJECTED
        text, status = explained
        if status != REJECTED:
            raise
        raise Failed(f"no verdict: {text}", UNREACHABLE, "NoVerdict") from error


async def _prepare(invocation: Invocation, admin: Administration, is_allowed: bool) -> ShardMap:
    """Return the shard map. Unless `is_allowed`, raise Failed if the cluster may have keys of applications."""
    shard_map = await admin.query()
    if is_allowed:
        return shard_map
    try:
        async with invocation.open_async_clerk() as clerk:
            key = await find_foreign_key(clerk, shard_map)
    except PermissionDenied as error:
        raise Failed(
            f"access is denied ({error}). If this user is limited to a prefix, give --prefix"
        ) from None
    except ShardKVError as error:
        raise Failed(
            f"it is unknown whether the cluster has other keys ({error}). `shardkv status` shows which groups "
            "are down. To run nevertheless, give --prefix or --yes"
        ) from None
    if key is not None:
        text = (
            f"the cluster has other keys, such as {quote_key(key)}. This command never changes them, but its "
            "own keys would lie among them, where they can break a typed scan. Its transfers also keep keys "
            "locked while a group is down (--no-transfers avoids that). Give --prefix with a prefix that no "
            "application reads, or --yes to check every shard"
        )
        raise Failed(text, USAGE, "Usage")
    return shard_map


def _run(invocation: Invocation, plan: Plan, shard_map: ShardMap) -> Report:
    def show(line: str) -> None:
        with ignoring_write_errors(sys.stderr if invocation.output == "json" else sys.stdout):
            try:
                invocation.announce(line)
            except OSError as error:
                # The keys must still be deleted. If Ctrl-C has ended the reader, the load has stopped already.
                verification.stop(f"the run ended early, because it could not write its output ({error})")
                raise

    async def run(admin: Administration) -> Report:
        open_clerk = invocation.open_async_clerk
        async with open_clerk() as first, open_clerk() as second, open_clerk() as third:
            return await verification.run([first, second, third], admin, shard_map)

    verification = Verification(plan, Random(), show)
    with _stopping_at_signals(verification):
        verification.report.announce(
            f"run {plan.name}: if it leaves keys, {_advise_cleaning(invocation, plan)}"
        )
        return invocation.administer(run)


@contextmanager
def _stopping_at_signals(verification: Verification) -> Iterator[None]:
    """The first Ctrl-C or SIGTERM stops the load, and a later Ctrl-C abandons the run."""
    first_at = inf

    def receive(number: int, frame: object) -> None:
        nonlocal first_at
        first_at = min(first_at, time.monotonic())
        verification.stop()
        if number == signal.SIGINT and time.monotonic() - first_at > REPEATED_SIGNAL_SECONDS:
            verification.abandon()

    numbers = (signal.SIGINT, signal.SIGTERM) if threading.current_thread() is threading.main_thread() else ()
    previous = {number: signal.signal(number, receive) for number in numbers}
    try:
        yield
    finally:
        for number, handler in previous.items():
            signal.signal(number, handler)


def _advise_cleaning(invocation: Invocation, plan: Plan) -> str:
    prefix = ("--prefix", plan.prefix) if plan.prefix else ()
    return f"`{invocation.command_line('verify', '--clean', plan.name, *prefix)}` deletes them"


def _clean(invocation: Invocation, plan: Plan) -> None:
    if not re.fullmatch(NAME_PATTERN, plan.name):
        raise click.UsageError("--clean: give the eight digits that follow /shardkv-verify/ in the run's keys")

    async def delete(admin: Administration) -> tuple[int, ShardKVError | None]:
        shard_map = await admin.query()
        async with invocation.open_async_clerk() as clerk:
            return await delete_run(clerk, shard_map, plan.name, plan.prefix)

    with _errors_as_no_verdict():
        deleted, error = invocation.administer(delete)
    summary = f"deleted {plural(deleted, 'key')} of run {plan.name}"
    if error is not None:
        advice = (
            "Give the run's --prefix and user" if isinstance(error, PermissionDenied) else "Repeat the command"
        )
        raise Failed(f"{summary}, but others may be left ({error}). {advice}", UNREACHABLE)
    invocation.report({"deleted": deleted}, summary)
    if not deleted:
        invocation.warn(f"run {plan.name} has no keys left. If you expected some, check its name and --prefix")
