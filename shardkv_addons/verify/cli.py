"""The command `verify`: a load that checks every reply. `run.py` has the load, and `judge.py` its rules."""

import logging
import os
import re
import secrets
import shlex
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

from shardkv.client import AsyncShardClerk, PermissionDenied, ShardKVError
from shardkv.client.core.operations import Consistency
from shardkv.shardctrler.shard_map import Config, quote_key
from shardkv.wire.util.text import plural
from shardkv_addons.verify.placement import NAME_PATTERN
from shardkv_addons.verify.report import Report
from shardkv_addons.verify.run import Plan, Verification
from shardkv_addons.verify.sweep import delete_run, find_foreign_key
from shardkv_ops.admin.errors import REJECTED, UNREACHABLE, USAGE, Failed, explain_error
from shardkv_ops.admin.session import Session
from shardkv_ops.cli.shared.common import FiniteRange, Seconds
from shardkv_ops.cli.shared.key_arguments import key_bytes
from shardkv_ops.cli.shared.options import (
    cluster_options,
    find_controllers,
    find_login,
    find_tls,
    given_connection_options,
)
from shardkv_ops.cli.shared.output import (
    defer_json,
    ignoring_write_errors,
    print_deferred_json,
    print_line,
    print_result,
    warn,
)
from shardkv_ops.cli.shared.session import with_session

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
@cluster_options(
    "ok, verdict, name, seconds, counts, violations, groups, shards, left_out, not_checked, keys_left (the "
    "verdict is passed, violated or none, and the progress goes to standard error); with --clean: deleted"
)
def verify(
    seconds: float,
    rate: float,
    prefix: str,
    consistency: Consistency,
    no_transfers: bool,
    yes: bool,
    clean: str | None,
    timeout: float,
    output: str,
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
    plan = Plan(name, seconds, rate, key_bytes(prefix), consistency, not no_transfers, timeout)
    if clean is not None:
        _clean(plan, output)
        return
    # The clerks would log each slow call and unknown outcome, which the run reports in bounded form.
    if not (client_log := logging.getLogger("shardkv.client")).handlers:
        client_log.addHandler(logging.NullHandler())
    with _errors_as_no_verdict():
        config = with_session(partial(_prepare, plan, is_allowed=yes or bool(prefix)))
        report = _run(plan, config, output)
    _print_summary(plan, report, output)
    if report.verdict == "none":
        raise Failed(f"no verdict: {'; '.join(report.obstacles)}", UNREACHABLE, "NoVerdict")
    if report.verdict == "violated":
        sys.exit(REJECTED)


def _print_summary(plan: Plan, report: Report, output: str) -> None:
    """The exit status must show the verdict, even if nobody reads the output."""
    with ignoring_write_errors(sys.stdout):
        if output == "json":
            defer_json(report.as_json())
            if report.verdict != "none":  # Otherwise the error is added to the document.
                print_deferred_json()
        else:
            for line in report.summary():
                print_line(line)
    if report.may_have_left_keys:
        with ignoring_write_errors(sys.stderr):
            warn(f"shardkv: keys of this run may be left: `{_clean_command(plan)}` deletes them")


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


def _new_clerk(plan: Plan) -> AsyncShardClerk:
    return AsyncShardClerk(find_controllers(), timeout=plan.timeout, tls=find_tls(), login=find_login())


async def _prepare(plan: Plan, session: Session, is_allowed: bool) -> Config:
    """Return the shard map. Unless `is_allowed`, raise Failed if the cluster may have keys of applications."""
    config = await session.controller.query(None, plan.timeout)
    if is_allowed:
        return config
    try:
        async with _new_clerk(plan) as clerk:
            key = await find_foreign_key(clerk, config)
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
    return config


def _run(plan: Plan, config: Config, output: str) -> Report:
    def show(line: str) -> None:
        with ignoring_write_errors(sys.stderr if output == "json" else sys.stdout):
            try:
                print_line(line, err=output == "json")
            except OSError as error:
                # The keys must still be deleted. If Ctrl-C has ended the reader, the load has stopped already.
                verification.stop(f"the run ended early, because it could not write its output ({error})")
                raise

    async def run(session: Session) -> Report:
        async with _new_clerk(plan) as first, _new_clerk(plan) as second, _new_clerk(plan) as third:
            return await verification.run([first, second, third], session.controller, config)

    verification = Verification(plan, Random(), show)
    with _stopping_at_signals(verification):
        verification.report.announce(
            f"run {plan.name}: if it leaves keys, `{_clean_command(plan)}` deletes them"
        )
        return with_session(run)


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


def _clean_command(plan: Plan) -> str:
    prefix = ["--prefix", os.fsdecode(plan.prefix)] if plan.prefix else []
    return shlex.join(["shardkv", "verify", "--clean", plan.name, *prefix, *given_connection_options()])


def _clean(plan: Plan, output: str) -> None:
    if not re.fullmatch(NAME_PATTERN, plan.name):
        raise click.UsageError("--clean: give the eight digits that follow /shardkv-verify/ in the run's keys")

    async def delete(session: Session) -> tuple[int, ShardKVError | None]:
        config = await session.controller.query(None, plan.timeout)
        async with _new_clerk(plan) as clerk:
            return await delete_run(clerk, config, plan.name, plan.prefix)

    with _errors_as_no_verdict():
        deleted, error = with_session(delete)
    summary = f"deleted {plural(deleted, 'key')} of run {plan.name}"
    if error is not None:
        advice = (
            "Give the run's --prefix and user" if isinstance(error, PermissionDenied) else "Repeat the command"
        )
        raise Failed(f"{summary}, but others may be left ({error}). {advice}", UNREACHABLE)
    print_result(output, {"deleted": deleted}, summary)
    if not deleted:
        warn(f"shardkv: run {plan.name} has no keys left. If you expected some, check its name and --prefix")
