"""The options and the output that `restore` and `backup put-back` share. Both rebuild an earlier state."""

import shlex
import subprocess
import sys
import tempfile
from collections.abc import Awaitable, Callable, Iterator
from contextlib import contextmanager
from dataclasses import replace
from pathlib import Path

import click
from click.core import ParameterSource

from shardkv.wire.util.scratch import locked_directory
from shardkv.wire.util.text import format_time
from shardkv_addons.backup.restoring.restore_point import LATEST, RestorePoint, TargetTime
from shardkv_ops.cli.shared.common import NonEmptyPath
from shardkv_ops.cli.shared.output import print_line

# Releases up to 0.17 use only "shardkv-restore-" and take no lock, so their directories must not match.
SCRATCH_PREFIX = "shardkv-restore-scratch-"
DELETE_AT_END_OF_INPUT = "import shutil, sys; sys.stdin.read(); shutil.rmtree(sys.argv[1], ignore_errors=True)"

scratch_option = click.option(
    "--scratch",
    type=NonEmptyPath(path_type=Path, file_okay=False, exists=True),
    help=(
        "Directory with space for the data of all groups. The default is the system's directory for "
        "temporary files."
    ),
)
cluster_option = click.option(
    "--cluster",
    default="",
    metavar="CLUSTER",
    help="Use the backups of this cluster, as `shardkv backup list` shows it, if URL has those of several.",
)


@contextmanager
def scratch_directory(parent: Path | None) -> Iterator[Path]:
    """A private directory for decrypted data, which does not outlive the command.

    If the command is killed, a child process sees its pipe close, and deletes the directory. If both die, as in
    a power cut, the next command that uses `parent` deletes it.
    """
    parent_path = str(parent or tempfile.gettempdir())
    with locked_directory(parent_path, SCRATCH_PREFIX) as path, start_cleaner(path):
        yield path


def start_cleaner(path: Path) -> subprocess.Popen[bytes]:
    """Start the child that deletes `path` once its input is closed."""
    return subprocess.Popen(
        [sys.executable, "-I", "-S", "-c", DELETE_AT_END_OF_INPUT, str(path)],
        stdin=subprocess.PIPE,
        stdout=subprocess.DEVNULL,
        stderr=subprocess.DEVNULL,
        start_new_session=True,  # It must survive a signal to the command's process group.
    )


async def run_at_complete_time[T](
    attempt: Callable[[RestorePoint, Path], Awaitable[T]],
    point: RestorePoint,
    scratch: Path,
    warn: Callable[[str], None],
) -> tuple[RestorePoint, T]:
    """Run `attempt`, and repeat it a little earlier after an `IncompleteCut`. Also returns the point used.

    Each attempt gets a new directory in `scratch`. One that fails in this way has not written to the cluster.
    """
    from shardkv_addons.backup.restoring.cut_window import IncompleteCut  # It imports RocksDB.

    requested_ms = point.time_ms
    while True:  # Each attempt has an earlier time, and that of the backup is complete.
        try:
            with tempfile.TemporaryDirectory(dir=scratch, ignore_cleanup_errors=True) as directory:
                return point, await attempt(point, Path(directory))
        except IncompleteCut as error:
            point = replace(point, time_ms=error.earlier_ms, requested_ms=requested_ms)
            earlier = f"{format_time(point.time_ms)}, which is {requested_ms - point.time_ms} ms earlier"
            warn(f"{error.reason}: using {earlier}")


def parse_target_time(context: click.Context, parameter: click.Parameter, value: str | None) -> TargetTime:
    """Parse an ISO 8601 time, UTC by default, into milliseconds since the epoch, or the word "latest"."""
    if value is None:
        return None
    if value == LATEST:
        return LATEST
    from shardkv_ops.cli.shared.times import parse_iso_time  # It imports the whole clerk.

    try:
        at_ms = parse_iso_time(parameter, value)
        format_time(at_ms)  # This raises if the time zone shifts the time out of the years 1 to 9999.
        return at_ms
    except ValueError, OverflowError:
        raise click.BadParameter(f"{value!r} is not a time like 2026-11-25T12:34:56Z, or `latest`") from None


# An advised command repeats these options. It has another time, and must not show a login.
REPEATED_OPTIONS = ("endpoint", "region", "key_file", "controllers", "scratch")


def repeated_command(*words: str) -> str:
    """The command `shardkv WORDS`, with the running command's options for the store and the cluster."""
    context = click.get_current_context()
    options = []
    for option in context.command.params:
        name = str(option.name)
        if name in REPEATED_OPTIONS and context.get_parameter_source(name) is ParameterSource.COMMANDLINE:
            options += [option.opts[0], str(context.params[name])]
    return shlex.join(["shardkv", *words, *options])


def warn_and_keep(warnings: list[str], line: str) -> None:
    """Print a warning at once, while the user can still interrupt, and keep it for the JSON output."""
    if line not in warnings:  # A second attempt repeats the warnings of the first.
        warnings.append(line)
        print_line(f"! {line}", err=True)


def point_json(point: RestorePoint) -> dict[str, object]:
    """Return the JSON fields that say where restored keys come from."""
    return {
        "id": point.manifest.id,
        "cluster": point.cluster.name,
        "cluster_label": point.cluster.label,
        "moment": format_time(point.time_ms),
    }
