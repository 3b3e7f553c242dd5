"""The options that name a backup store, and the output that all commands for backups share."""

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import partial, wraps
from pathlib import Path

import click

from shardkv.wire.util.platform import raise_open_file_limit
from shardkv.wire.util.text import format_size, plural
from shardkv_addons.backup.stores.encryption import EncryptedStore, read_key_file
from shardkv_addons.backup.stores.open import open_store
from shardkv_addons.backup.stores.store import Store
from shardkv_ops.cli.shared.common import FiniteRange, NonEmptyPath
from shardkv_ops.cli.shared.output import print_line
from shardkv_ops.cli.shared.progress import following

MEGABYTE = 1_000_000

url_argument = click.argument("url", metavar="URL")
rate_option = click.option(
    "--rate", type=FiniteRange(0, 1e6), default=0.0, help="Speed limit in MB/s; 0 is no limit."
)

_opened_stores: list[Store] = []  # The stores that this command has opened.


def _reporting_foreign_files[T](command: Callable[..., T]) -> Callable[..., T]:
    """Decorate a command so that it reports the unknown files (`.DS_Store`, copies) ignored in a store."""

    @wraps(command)
    def run(*arguments: object, **options: object) -> T:
        try:
            return command(*arguments, **options)
        finally:
            while _opened_stores:
                store = _opened_stores.pop()
                if store.foreign:
                    others = len(store.foreign) - 1
                    more = f" and {plural(others, 'other')} are" if others else " is"
                    print_line(
                        f"! {store.url}: {min(store.foreign)}{more} not from shardkv, and ignored", err=True
                    )

    return run


def store_options[T](command: Callable[..., T]) -> Callable[..., T]:
    """Add the options that configure a backup store, as `open_given_store` takes them."""
    command = _reporting_foreign_files(command)
    command = click.option(
        "--key-file",
        envvar="SHARDKV_BACKUP_KEY_FILE",
        type=NonEmptyPath(path_type=Path, dir_okay=False),
        help="File with the key that encrypts everything at URL. `shardkv backup key` creates one.",
    )(command)
    command = click.option(
        "--region",
        envvar="AWS_REGION",
        default="",
        help="Region of the S3 bucket. Credentials come from AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY.",
    )(command)
    return click.option(
        "--endpoint",
        envvar="AWS_ENDPOINT_URL",
        default="",
        help="URL of the S3 server, if it is not Amazon's.",
    )(command)


def open_given_store(
    url: str, endpoint: str, region: str, key_file: Path | None, create: bool = False
) -> Store:
    """Open the store at `url`, with encryption if there is a key. Writers pass `create`. Raises BackupError."""
    # A command may connect to every replica, but the usual soft limit is only 1,024, or 256 on macOS.
    raise_open_file_limit()
    store = open_store(url, endpoint, region, create)
    store.on_wait = print_note
    _opened_stores.append(store)
    return store if key_file is None else EncryptedStore(store, read_key_file(key_file))


def print_note(line: str) -> None:
    """Print a line on stderr about a wait, a retry or a scheduled step."""
    click.echo(f"backup: {line}", err=True)


@contextmanager
def counting_bytes(*verbs: str) -> Iterator[list[Callable[[int], None]]]:
    """Show how many bytes were "loaded" or the like. Yields a function for each verb, which adds bytes."""
    sizes = dict.fromkeys(verbs, 0)

    def add(verb: str, size: int) -> None:
        sizes[verb] += size

    with following(lambda: ", ".join(f"{format_size(size)} {verb}" for verb, size in sizes.items())):
        yield [partial(add, verb) for verb in verbs]
