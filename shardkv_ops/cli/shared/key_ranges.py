"""Key ranges as command-line arguments: START and END, or `--prefix`."""

import shlex
from typing import TYPE_CHECKING

import click

from shardkv.client.core.requests import key_range
from shardkv_ops.cli.shared.key_arguments import key_bytes
from shardkv_ops.cli.shared.output import print_line

if TYPE_CHECKING:
    from shardkv.client._sync.keys import Keys


def parse_range(start: str, end: str, prefix: str | None) -> tuple[bytes, bytes]:
    """Return the key range given by START and END, or by --prefix."""
    if prefix is not None and (start or end):
        raise click.UsageError("--prefix cannot be combined with START or END")
    first, last = key_bytes(start), key_bytes(end)
    if last and first > last:  # A script may compute such a range, so only warn.
        print_line("shardkv: no key is in this range, because START is after END", err=True)
    return key_range(first, last, None if prefix is None else key_bytes(prefix))


def warn_about_wildcard(clerk: Keys, typed: str | None, for_all: str = "leave it out") -> None:
    """Warn that `*` is not a wildcard, if `typed` contains one and no key begins with `typed`.

    `for_all` is the advice for a star at the very beginning.
    """
    before, star, _ = (typed or "").partition("*")
    if star and not list(clerk.scan(*key_range(None, None, key_bytes(typed or "")), 1, keys_only=True)):
        advice = (
            f"--prefix {shlex.quote(before)} names all keys that begin with {before}" if before else for_all
        )
        print_line(
            f"shardkv: no key begins with {typed}: a star is an ordinary character here, so {advice}", err=True
        )
