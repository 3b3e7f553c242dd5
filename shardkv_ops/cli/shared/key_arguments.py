"""Keys as command-line arguments: they are literal, unless the command has the option `--escaped`."""

import os
import re

import click

from shardkv.wire.util.key_text import ESCAPED_OPTION, escape_key, unescape_key
from shardkv_ops.cli.shared.output import format_bytes, warn

LIKELY_ESCAPE = re.compile(r"\\(x[0-9a-f]{2}|u[0-9a-f]{4}|U[0-9a-f]{8})")


def _store_escaped(context: click.Context, parameter: click.Parameter, value: bool) -> None:
    context.meta[ESCAPED_OPTION] = value


escaped_option = click.option(
    ESCAPED_OPTION,
    is_flag=True,
    callback=_store_escaped,
    expose_value=False,
    help="In keys, \\xNN stands for a byte and \\\\ for a backslash.",
)


def is_escaped() -> bool:
    """Whether the running command was given `--escaped`."""
    context = click.get_current_context(silent=True)
    return context is not None and bool(context.meta.get(ESCAPED_OPTION))


def key_bytes(argument: str) -> bytes:
    """Return the key or prefix that an argument names. Raises UsageError."""
    typed = os.fsencode(argument)
    try:
        return unescape_key(typed) if is_escaped() else typed
    except ValueError as error:
        raise click.UsageError(f"{ESCAPED_OPTION}: {error}") from None


def format_key(key: bytes) -> str:
    """Format a key for output. With `--escaped`, `key_bytes` reads the result back exactly."""
    return escape_key(key) if is_escaped() else format_bytes(key)


def warn_about_escapes(*arguments: str | None) -> None:
    """Suggest `--escaped` after these arguments have matched no key, if they look like escaped ones."""
    if not is_escaped() and any(LIKELY_ESCAPE.search(argument or "") for argument in arguments):
        warn(f"shardkv: a backslash is an ordinary character here: for \\xNN as a byte, add {ESCAPED_OPTION}")
