"""The commands `lock`, which runs a program under a distributed lock like `etcdctl lock`, and `holder`."""

import os
import signal
import sys
import threading
from collections.abc import Iterator
from contextlib import closing, contextmanager, suppress

import click

from shardkv.client._sync.keys import Keys
from shardkv.client.coordination.locks import DEFAULT_TTL, Lock, lease_end
from shardkv.client.errors import LockLost, LockTimeout, ShardKVError
from shardkv.wire.kv.ttl import MAX_HOLD_MS, MIN_HOLD_MS
from shardkv.wire.util.key_text import json_bytes
from shardkv.wire.util.platform import IS_POSIX
from shardkv_ops.admin.errors import REJECTED, Failed, convert_errors
from shardkv_ops.cli.data.lock_supervisor import (
    FORWARDED_SIGNALS,
    TERMINAL_SIGNALS,
    Supervisor,
    Survivors,
    install_handler,
)
from shardkv_ops.cli.shared.clerk import open_clerk
from shardkv_ops.cli.shared.common import MAX_NUMBER, Duration, report_outcome
from shardkv_ops.cli.shared.key_arguments import escaped_option, format_key, key_bytes, warn_about_escapes
from shardkv_ops.cli.shared.options import cluster_options
from shardkv_ops.cli.shared.output import escaped, print_line

# The exit statuses of shells: command not found, not executable, and the base that a signal's number adds to.
NOT_FOUND, NOT_RUNNABLE, SIGNAL_STATUS_BASE = 127, 126, 128
REPORT_WAIT_SECONDS = 1.0  # After waiting this long for the lock, the command prints who holds it.


@click.command()
@click.argument("name")
@click.argument("command", nargs=-1, required=True, type=click.UNPROCESSED)
@click.option(
    "--ttl",
    type=Duration(MIN_HOLD_MS // 1000, MAX_HOLD_MS // 1000),
    default=DEFAULT_TTL,
    show_default=True,
    help="Seconds after which the lock becomes free if this machine dies.",
)
@click.option("--wait", type=Duration(0, MAX_NUMBER), help="Seconds to wait for the lock. Default: no limit.")
@click.option(
    "-E",
    "--conflict-exit-code",
    type=click.IntRange(0, 255),
    default=REJECTED,
    show_default=True,
    help="The exit status if others hold the lock for all of --wait.",
)
@click.option(
    "--keep-daemons",
    is_flag=True,
    help="If COMMAND exits by itself, let all its descendants run on without the lock, like `flock -o`.",
)
@click.option(
    "--kill-daemons", is_flag=True, help="When COMMAND exits, also end the processes that it has detached."
)
@click.option("--text", default="", help="Text for `holder`, such as this machine's name.")
@escaped_option
@cluster_options()
def lock(
    name: str,
    command: tuple[str, ...],
    ttl: float,
    wait: float | None,
    conflict_exit_code: int,
    keep_daemons: bool,
    kill_daemons: bool,
    text: str,
    timeout: float,
    output: str,
) -> None:
    """Run COMMAND while this machine holds the lock NAME.

    The exit status is that of COMMAND, or that of -E if others held the lock for too long. SHARDKV_FENCE has
    the lock's fencing token. If the lock is lost or cannot be renewed, COMMAND and all its descendants are
    terminated, and the exit status is 1. Descendants that outlive COMMAND by a second are terminated before
    the lock is released, unless COMMAND has exited by itself and they are detached.

    A process is detached if it or its parent has its own session (`setsid`), or ignores or handles SIGHUP
    (`nohup`). If `shardkv lock` itself runs under `nohup`, all descendants are.

    A supervisor process sends the signals. Descendants that outlive COMMAND get SIGTERM, and SIGKILL 10 seconds
    later. If `shardkv lock` gets SIGTERM or SIGHUP, the processes get the same signal, and the lock is held
    until they exit.

    The processes also get SIGTERM in three other cases: when 75% of the TTL has passed without a renewal, when
    `shardkv lock` is killed, and when a renewal finds that the key was deleted. SIGKILL follows after 10% of
    the TTL, or at most 10 seconds. If the supervisor is killed too, Linux kills COMMAND, but not its
    descendants.

    The supervisor cannot signal another user's processes, such as those under sudo, so it holds the lock until
    they exit. On macOS, it looks for new descendants every 0.2 seconds. It misses a process whose parent starts
    it and exits between two of these checks.

    \b
    Example:
      shardkv lock nightly --wait 60 -- ./make-report
    """
    del output  # The output is that of COMMAND, so `-o` affects only how `main` reports a failure.
    if not IS_POSIX:
        raise Failed("`shardkv lock` needs Linux or macOS: on Windows, use `clerk.lock` in a Python program")
    if keep_daemons and kill_daemons:
        raise click.UsageError("give either --keep-daemons or --kill-daemons")
    survivors = Survivors.ALL if keep_daemons else Survivors.NONE if kill_daemons else Survivors.DETACHED
    key = key_bytes(name)
    supervisor = Supervisor(command, ttl)
    # Turn signals into KeyboardInterrupt, so that the lock is released at once.
    install_handler((*FORWARDED_SIGNALS, *TERMINAL_SIGNALS), signal.default_int_handler)
    try:
        with (
            closing(supervisor),
            open_clerk(timeout, Keys) as clerk,
            _report_waiting(clerk, key) as end_of_waiting,
            clerk.lock(key, ttl=ttl, wait=wait, text=os.fsencode(text)) as held,
        ):
            end_of_waiting.set()
            status = _run(supervisor, command[0], held, survivors)
    except ValueError as error:  # NAME is an ordinary key, not a lock.
        raise Failed(str(error)) from None
    except LockTimeout as error:
        raise Failed(str(error), conflict_exit_code, error.kind) from None
    except LockLost:
        raise Failed(f"{name}: the lock was lost before the command had ended") from None
    sys.exit(status)


@contextmanager
def _report_waiting(clerk: Keys, key: bytes) -> Iterator[threading.Event]:
    """Print who holds the lock, unless the caller sets the yielded event within a second."""
    is_over, name = threading.Event(), format_key(key)

    def notify() -> None:
        if is_over.wait(REPORT_WAIT_SECONDS):
            return
        with suppress(ShardKVError, ValueError):  # The attempt to acquire the lock reports these errors itself.
            current = clerk.holder(key)
            if current is not None and not is_over.is_set():
                who = f"{current.text!r} holds" if current.text else "somebody holds"
                print_line(f"shardkv: waiting for {name}, which {who} (fence {current.fence})", err=True)

    threading.Thread(target=notify, daemon=True).start()
    try:
        yield is_over
    finally:
        is_over.set()


def _run(supervisor: Supervisor, program: str, held: Lock, survivors: Survivors) -> int:
    """Run the command until its process tree has ended. Returns its exit status, as a shell would report it."""
    try:
        result = supervisor.run(
            {"SHARDKV_FENCE": str(held.fence)}, lambda: (lease_end(held), held.lost.is_set()), survivors
        )
    except OSError as error:
        status = NOT_FOUND if isinstance(error, FileNotFoundError) else NOT_RUNNABLE
        raise Failed(f"{program}: {error.strerror}", status, "Refused") from None
    if result.was_ended:
        raise LockLost("the lease was not renewed in time")
    return result.return_code if result.return_code >= 0 else SIGNAL_STATUS_BASE - result.return_code


@click.command()
@click.argument("name")
@escaped_option
@cluster_options("fence, held, name, text (fence and text are null if nobody holds the lock)")
def holder(name: str, timeout: float, output: str) -> None:
    """Print the fencing token and text of lock NAME. Exit with 1 if the lock is free.

    \b
    Example:
      shardkv holder nightly-report
    """
    key = key_bytes(name)
    # A ValueError means that NAME is an ordinary key, not a lock.
    with open_clerk(timeout, Keys) as clerk, convert_errors(ValueError, Failed):
        current = clerk.holder(key)
    if current is None:
        warn_about_escapes(name)
    report_outcome(
        output,
        current is not None,
        f"{name}: nobody holds it",
        name=json_bytes(key),
        held=current is not None,
        fence=None if current is None else current.fence,
        text=None if current is None else current.text,
    )
    if current is not None and output != "json":
        click.echo(f"{current.fence}\t{escaped(current.text)}")
