"""A command's umask: its files are private, except for those that hold no data and are meant to be shared."""

import os
from collections.abc import Iterator
from contextlib import contextmanager

import click

from shardkv.wire.util.file_permissions import set_private_umask

CALLERS_UMASK = "shardkv.umask"  # The key in click's `Context.meta`.


def make_files_private() -> None:
    """Set a private umask for the current command, and remember the caller's."""
    click.get_current_context().meta[CALLERS_UMASK] = set_private_umask()


@contextmanager
def callers_umask() -> Iterator[None]:
    """Create files with the permissions that any other program of the caller would give them."""
    private = os.umask(click.get_current_context().meta[CALLERS_UMASK])
    try:
        yield
    finally:
        os.umask(private)
