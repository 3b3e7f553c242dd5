"""Building blocks for all commands: error reporting, parameter types, and lazy loading of commands.

A failure is reported as one line on stderr; `shardkv_ops.admin.errors` lists the exit statuses. With `-o json`,
stdout always has one document: the command's result, or {"ok": false, "error": {"kind", "message", "status"}}.
A command that fails after it has a result prints both in one document (`output.py::defer_json`).
"""

import importlib
import math
import sys
from collections.abc import Callable, Mapping, Sequence
from functools import wraps
from itertools import pairwise
from typing import Any, cast

import click

from shardkv.wire.util.address import bare_host, without_credentials
from shardkv_ops.admin.errors import (
    INTERRUPTED,
    MAX_ARGUMENT_CHARACTERS,
    REJECTED,
    Failed,
    convert_errors,
    explain_error,
    kind_of,
)
from shardkv_ops.cli.shared.ignored_options import warn_of_ignored
from shardkv_ops.cli.shared.output import (
    escaped,
    ignoring_write_errors,
    is_streaming_json,
    print_deferred_json,
    print_json,
    printed_json,
)

# The largest group, shard or replica number: it must fit into a signed 64-bit integer.
MAX_NUMBER = (1 << 63) - 1
# If this environment variable is set, an unexpected error prints its traceback.
TRACEBACK_VARIABLE = "SHARDKV_TRACEBACK"
# The names of the host on which `shardkv up` starts its clusters. It never uses another loopback address.
LOCAL_HOSTS = {"127.0.0.1", "[::1]", "localhost"}


def wants_json(arguments: Sequence[str]) -> bool:
    """Return whether the command line has `-o json`. This also works for a line that click cannot parse."""
    return any(argument in ("-ojson", "--output=json") for argument in arguments) or any(
        pair in (("-o", "json"), ("--output", "json")) for pair in pairwise(arguments)
    )


def sanitize_error(text: str, arguments: Sequence[str]) -> str:
    """Shorten long arguments in an error message, escape their line breaks, and remove logins from URLs."""
    text = without_credentials(text)
    for argument in arguments:
        for given in map(without_credentials, {argument, argument.partition("=")[2]}):
            if len(given) > MAX_ARGUMENT_CHARACTERS or "\n" in given:
                truncated = f"{given[:MAX_ARGUMENT_CHARACTERS]}… ({len(given)} characters)"
                shown = escaped(truncated if len(given) > MAX_ARGUMENT_CHARACTERS else given)
                text = text.replace(given, shown).replace(repr(given)[1:-1], shown)
    return text


def report_failure(text: str, status: int, kind: str, as_json: bool) -> None:
    """Print an error on stderr.

    With `as_json`, also print an error document, unless the command has already printed its result.
    """
    # Keep line breaks, but escape other control characters: text from other processes must not move the cursor.
    with ignoring_write_errors(sys.stderr):
        click.echo("shardkv: " + "\n".join(map(escaped, text.split("\n"))), err=True)
    # Ctrl-C is the normal end of a series of updates, so its readers expect no document for that.
    breaks_off_updates = is_streaming_json() and status != INTERRUPTED
    if as_json and (breaks_off_updates or not printed_json()):
        # The failure may be that stdout is not writable. The error is on stderr already.
        with ignoring_write_errors(sys.stdout):
            print_deferred_json(ok=False, error={"kind": kind, "message": text, "status": status})


def report_outcome(output: str, succeeded: bool, reason: str, **fields: object) -> None:
    """Print `fields` if the output is JSON. Unless the command succeeded, exit with 1.

    Without JSON, such a failure prints `reason` on stderr.
    """
    if output == "json":
        print_json(fields)
        if not succeeded:
            sys.exit(REJECTED)
    elif not succeeded:
        raise Failed(reason)


def handle_errors[T](command: Callable[..., T]) -> Callable[..., T]:
    """Turn a command's expected errors into `Failed`, which `cli/main.py` reports without a traceback.

    Before the command runs, warn of the options that it will ignore.
    """

    @wraps(command)
    def run(*arguments: Any, **options: Any) -> T:
        warn_of_ignored()
        try:
            result = command(*arguments, **options)
            print_deferred_json()
            return result
        except Exception as error:
            explained = explain_error(error, _is_on_this_machine())
            if explained is None:
                raise
            text, status = explained
            kind = kind_of(error)
            raise Failed(text, status, kind) from error

    return run


def _is_on_this_machine() -> bool:
    """Whether --controllers may name a cluster of `shardkv up`. Without it, commands use ./data."""
    controllers = click.get_current_context().params.get("controllers")
    if not isinstance(controllers, str):
        return True
    hosts = {address.rpartition(":")[0] for address in controllers.replace(",", " ").split()}
    return hosts <= LOCAL_HOSTS


def parsed_with(parse: Callable[[Any], object]) -> Callable[[click.Context, click.Parameter, Any], object]:
    """Return a click callback that converts a value with `parse`, and reports a ValueError as a usage error."""
    return convert_errors(ValueError, click.BadParameter)(lambda _, __, value: parse(value))


def parse_nodes(values: Sequence[str]) -> tuple[str, ...]:
    """Return the hosts of a repeated option `--node HOST,…`. Raises ValueError."""
    return tuple(bare_host(host.strip()) for value in values for host in value.split(","))


class NonEmptyPath(click.Path):
    """A non-empty path. An empty one, as from an unset variable, would mean the working directory."""

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> Any:
        if value == "":
            self.fail("it is empty", param, ctx)
        return super().convert(value, param, ctx)


class PrintableText(click.ParamType):  # type: ignore[type-arg]
    """A name: non-empty, printable text that can be encoded as UTF-8."""

    name = "text"

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> str:
        text = str(value)
        if not text or not text.isprintable():
            self.fail("use only printable characters (UTF-8)", param, ctx)
        return text


class Number(click.ParamType):  # type: ignore[type-arg]
    """A group, shard or replica number. Unlike `click.IntRange`, it omits its huge maximum from `--help`."""

    name = "number"

    def __init__(self, minimum: int = 1) -> None:
        self._minimum = minimum

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> int:
        try:
            number = int(value)
        except ValueError:
            numbers = (
                ": `shardkv admin member list GID` shows the numbers of the replicas" if ":" in value else ""
            )
            self.fail(f"{value!r} is not a number{numbers}", param, ctx)
        if not self._minimum <= number <= MAX_NUMBER:
            self.fail(f"{value} is not a number from {self._minimum} to {MAX_NUMBER}", param, ctx)
        return number


class Seconds(click.ParamType):  # type: ignore[type-arg]
    """A finite, positive duration in seconds, or with a unit. `noun` names the quantity in error messages."""

    name = "seconds"

    def __init__(self, noun: str = "number of seconds", may_be_zero: bool = False) -> None:
        self._noun, self._may_be_zero = noun, may_be_zero

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> float:
        try:
            seconds = self._number(value)
        except ValueError:
            self.fail(f"{value!r} is not a {self._noun}", param, ctx)
        if not (0 < seconds < math.inf or (self._may_be_zero and seconds == 0)):
            bound = "of 0 or more" if self._may_be_zero else "above 0"
            self.fail(f"{value} is not a {self._noun} {bound}", param, ctx)
        if _lacks_unit(value) and seconds < AmbiguousSeconds.BELOW:
            return AmbiguousSeconds(seconds)
        return min(seconds, float(1 << 31))  # Timers do not accept much larger values.

    def _number(self, value: Any) -> float:
        return parse_seconds(value) if isinstance(value, str) else float(value)


class FiniteRange(click.FloatRange):
    """A number in a range. click's own range accepts `nan`, which is neither below nor above anything."""

    name = "number"  # Error messages use this name.

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> float:
        number: float = super().convert(value, param, ctx)
        if not math.isfinite(number):
            self.fail(f"{value} is not a number", param, ctx)
        return number


# The units of a duration, each with its length in seconds.
UNITS = {"ms": 0.001, "s": 1, "m": 60, "h": 3600, "d": 86_400}


def parse_seconds(text: str) -> float:
    """Parse a duration such as "90" or "5m" into seconds. Raises ValueError."""
    unit = next((name for name in UNITS if text.endswith(name)), "")
    try:
        return float(text.removesuffix(unit)) * UNITS.get(unit, 1)
    except ValueError:
        raise ValueError(f"{text!r} is no time: give seconds, or a unit, like 90, 5m, 12h, 7d") from None


class UnitlessSeconds(float):
    """A duration that was given without a unit."""


class AmbiguousSeconds(UnitlessSeconds):
    """A duration that was given without a unit, and is so small that hours or days may have been meant."""

    BELOW = 100

    def warning(self, option: str, consequence: str = "") -> str:
        """Say how the option was read. `consequence` continues that sentence."""
        return (
            f"shardkv: {option} {self:g} has no unit, so it counts as seconds{consequence}. Add the unit that "
            f"you mean: {self:g}s, {self:g}m, {self:g}h or {self:g}d"
        )


def _lacks_unit(value: object) -> bool:
    return isinstance(value, str) and not value.endswith(tuple(UNITS))


class Duration(FiniteRange):
    """Seconds as a number, or with a unit: 90, 250ms, 90s, 5m, 12h, 7d."""

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> float:
        try:
            seconds = parse_seconds(value) if isinstance(value, str) else value
        except ValueError as error:
            self.fail(str(error), param, ctx)
        lacks_unit = _lacks_unit(value)
        if lacks_unit and 0 < seconds < (self.min or 0):
            self.fail(
                f"{value} has no unit, so it counts as seconds, and the minimum is {self.min:g}s. Add one of "
                f"the units m, h and d, as in {value}m",
                param,
                ctx,
            )
        checked = super().convert(seconds, param, ctx)
        return UnitlessSeconds(checked) if lacks_unit else checked


def output_option_with(fields: str = "") -> Callable[[Callable[..., Any]], Callable[..., Any]]:
    """Return the option `-o`. `fields` lists the keys of the command's JSON output, for the help text."""
    return click.option(
        "-o",
        "--output",
        type=click.Choice(["table", "json"]),
        default="table",
        help="Output format: a table for people, or JSON for scripts" + (f": {fields}." if fields else "."),
    )


def if_exists_option(noun: str) -> Callable[[Callable[..., Any]], Callable[..., Any]]:
    """Return the option `--if-exists` for a command that removes a `noun`."""
    return click.option(
        "--if-exists", is_flag=True, help=f"Succeed if there is no such {noun}, so that a script can run again."
    )


def wait_options(text: str) -> Callable[[Callable[..., Any]], Callable[..., Any]]:
    """Return the options `--wait`, with this help, and `--wait-timeout` for a command that retries."""
    wait = click.option("--wait", is_flag=True, help=text)
    wait_timeout = click.option(
        "--wait-timeout", type=Seconds(), default=600.0, show_default=True, help="Timeout of --wait in seconds."
    )
    return lambda command: wait(wait_timeout(command))


# The option `-o` without a list of keys, for commands that run until they are stopped.
output_option = output_option_with()
timeout_option = click.option(
    "--timeout",
    envvar="SHARDKV_TIMEOUT",
    type=Seconds(),
    default=10.0,
    show_default=True,
    help="Timeout in seconds.",
)


# ---- Lazy loading of commands
#
# `shardkv get` must not import the server, the backups and the load generator, which would cost several times
# the CPU of the request itself. Only the `--help` of a group below the root imports all of its commands.
#
# An installation has only the packages of its extras. A command whose packages are missing is still listed, and
# fails when it is used.


class MissingCommand(click.Command):
    """A command that cannot be imported. Using it raises the ModuleNotFoundError."""

    def __init__(self, name: str, error: ModuleNotFoundError) -> None:
        super().__init__(name, short_help=f"(Needs the package {error.name}.)")
        self._error = error

    def parse_args(self, ctx: click.Context, args: list[str]) -> list[str]:
        if ctx.resilient_parsing:  # The shell is completing the command line.
            return []
        raise self._error


class LazyGroup(click.Group):
    """A command group that imports each command on first use. `lazy` maps its name to "module:attribute"."""

    def __init__(self, *arguments: Any, lazy: Mapping[str, str] | None = None, **options: Any) -> None:
        super().__init__(*arguments, **options)
        self._lazy = dict(lazy or {})

    def list_commands(self, ctx: click.Context) -> list[str]:
        return sorted({*super().list_commands(ctx), *self._lazy})

    def get_command(self, ctx: click.Context, cmd_name: str) -> click.Command | None:
        if cmd_name not in self._lazy:
            return super().get_command(ctx, cmd_name)
        module, attribute = self._lazy[cmd_name].split(":")
        try:
            return cast(click.Command, getattr(importlib.import_module(module), attribute))
        except ModuleNotFoundError as error:
            return MissingCommand(cmd_name, error)
