"""The secret file: the cluster's shared secrets, one per line, with optional comments. The process logs in with
the first one.

The process polls the file every few seconds, so an operator can rotate a secret without a restart
(docs/operations/security.md, "The secret"). If the file is unreadable or invalid, the process keeps its current
secrets, and logs an error.
"""

import asyncio
import logging
import secrets
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path

from shardkv.wire.security.secrets import Secrets, format_secret_line, parse_secret_file
from shardkv.wire.util.error_kind import ErrorWithKind
from shardkv.wire.util.files import replace_file
from shardkv.wire.util.text import plural
from shardkv.wire.util.text_files import UnreadableText, read_text

log = logging.getLogger("shardkv.process.secret_file")

WATCH_SECONDS = 4.0  # The docs promise that a change is read within 5 s.
MAX_BYTES = 16 << 10
MANIFEST, SECRET = "cluster.json", "secret"  # The files that `shardkv up` keeps in its directory.


class BadSecretFile(ErrorWithKind, kind="BadSecretFile"):
    """A secret file is missing or invalid. The text names the file and the problem."""


def read_secrets(path: Path) -> list[str]:
    """Read the secrets in a file. Raises BadSecretFile."""
    try:
        return parse_secret_file(read_text(path, MAX_BYTES))
    except UnreadableText as error:
        raise BadSecretFile(str(error)) from None
    except ValueError as error:
        raise BadSecretFile(f"{path}: {error}") from None


def write_secrets(path: Path, lines: Sequence[str]) -> None:
    """Replace the file atomically, readable only by its owner, and keep its comments on top. Raises OSError."""
    try:
        before = read_text(path, MAX_BYTES)
    except UnreadableText:  # The file is missing or corrupt.
        before = ""
    comments = [line for line in before.split("\n") if line.lstrip().startswith("#")]
    with suppress(ValueError):
        if parse_secret_file(before) == [before.strip()]:
            comments = []  # The only line was a secret, even if it began with #.
    replace_file(path, "".join(f"{line}\n" for line in (*comments, *map(format_secret_line, lines))).encode())


def local_cluster_secret_file(data: Path) -> Path | None:
    """The secret file of a cluster that `up` has started, if `data` is a process's directory in it."""
    found = data.resolve().parent / SECRET
    return found if found.exists() and found.with_name(MANIFEST).exists() else None


def fresh_secret() -> str:
    return secrets.token_urlsafe(32)


class SecretFile:
    """Keeps a running process's secrets equal to its secret file."""

    def __init__(self, path: Path, known: Secrets) -> None:
        self._path, self._known = path, known
        self._lock = asyncio.Lock()

    async def write(self, secrets: Sequence[str]) -> None:
        """Write new secrets to the file, and then use them (`wire/security/secret_rotation.py`). If this raises
        OSError, nothing has changed.
        """
        async with self._lock:
            if list(secrets) != list(self._known):
                await asyncio.to_thread(write_secrets, self._path, secrets)
                self._known.replace(secrets)

    async def watch(self) -> None:
        """Follow changes of the file for as long as this process runs."""
        last_error = ""
        while True:
            await asyncio.sleep(WATCH_SECONDS)
            async with self._lock:
                try:
                    found = await asyncio.to_thread(read_secrets, self._path)
                except BadSecretFile as error:
                    if str(error) != last_error:
                        log.error("%s; this process keeps its current secrets", error)
                    last_error = str(error)
                    continue
                last_error = ""
                if found != list(self._known):
                    log.info(
                        "the cluster's secrets have changed: %s accepted now", plural(len(found), "secret")
                    )
                    self._known.replace(found)
