"""The SSL context of a client's next connection, from its TLS files as they are now.

A client has no background task that polls. It checks its files before each dial (`reloading.py`). It needs only
the standard library for that, because client installations lack `cryptography`.

A client cannot know what the servers trust, so it verifies new files against its own CA file and revocation
list. But the client's own issuer may be missing from those. So new files only have to pass the checks that the
files in use pass (`Assurance`).
"""

import logging
import ssl
import time
from collections.abc import Callable
from dataclasses import dataclass
from enum import IntEnum
from math import inf
from typing import Any

from shardkv.wire.security.certificate_checks import Defect, DefectKind, client_defect, loaded_client_defect
from shardkv.wire.security.client_expiry import ExpiryWarner
from shardkv.wire.security.fork_safety import guard_handshakes
from shardkv.wire.security.reloading import Reloader, Snapshot
from shardkv.wire.security.tls_contexts import BadCertificate, Tls, with_absolute_paths

log = logging.getLogger(__name__)


@dataclass(frozen=True)
class ClientTlsOptions:
    """The times that govern how a client reloads its TLS files."""

    # A new connection waits this long for the file system, and then uses the files that were loaded last.
    refresh_timeout_seconds: float = 0.25
    # A file that has only lost its last PEM blocks counts as half written until it is this old.
    truncation_seconds: float = 10.0
    # For this long after a server has rejected our certificate, a new one may be from any CA. It must exceed
    # `ReloadOptions.retry_seconds`, so that the files are checked again within that time.
    rejection_seconds: float = 2.0


OPTIONS = ClientTlsOptions()


class Assurance(IntEnum):
    """The strictest check that a client's certificate passes. Each includes the ones before it."""

    NONE = 0
    VALID = 1  # It is valid now, and for clients.
    TRUSTED = 2  # The client's own CA file and revocation list accept it.


class RefreshingContexts:
    """Provides the SSL context for each new connection. Await `refresh` before each call."""

    def __init__(self, current: Callable[[], ssl.SSLContext], reloader: Reloader[Any]) -> None:
        self._current = current
        self._reloader = reloader
        self._rejected_at = -inf  # The time of the last `on_rejected`, by `time.monotonic`.

    def __call__(self) -> ssl.SSLContext:
        return self._current()

    async def refresh(self) -> None:
        await self._reloader.refresh(OPTIONS.refresh_timeout_seconds)

    def on_rejected(self) -> None:
        """Note that a server has apparently rejected the certificate in use."""
        self._rejected_at = time.monotonic()


@dataclass(frozen=True, slots=True)
class _Loaded:
    context: ssl.SSLContext
    # None for the first files. Their check takes a handshake, and most clients never need its result.
    assurance: Assurance | None


class ClientContexts(RefreshingContexts):
    """The contexts of a clerk or a command. Relative paths keep their meaning after a `chdir`."""

    def __init__(self, tls: Tls) -> None:
        """Load the files, even if servers would reject them. Raises BadCertificate."""
        self._tls = with_absolute_paths(tls)

        def load() -> _Loaded:
            return _Loaded(guard_handshakes(tls.client()), assurance=None)

        reloader = Reloader(tls, load, self._reload, _log_reload, _log_problem, OPTIONS.truncation_seconds)
        super().__init__(lambda: reloader.loaded.context, reloader)
        self._expiry = ExpiryWarner(self._tls.cert, self.refresh)

    async def refresh(self) -> None:
        await super().refresh()
        self._expiry.check(self._reloader.certificate_in_use)

    def _reload(self, in_use: Snapshot, found: Snapshot) -> _Loaded:
        """Load changed files. Raises BadCertificate if they are worse than those in use."""
        context = guard_handshakes(self._tls.client())
        defect = client_defect(self._tls)
        is_same_certificate = found.contents["cert"] == in_use.contents.get("cert")
        if defect is not None and defect.kind is DefectKind.REVOKED and is_same_certificate:
            # Keeping the old list would not undo that revocation, and we would still trust revoked servers.
            defect = None
        assurance = _assurance_of(defect)
        if defect is not None and assurance < self._required_assurance():
            raise BadCertificate(defect.text)
        return _Loaded(context, assurance)

    def _required_assurance(self) -> Assurance:
        """The check that new files must pass in order to replace those in use."""
        in_use = self._reloader.loaded
        required = in_use.assurance
        if required is None:
            required = _assurance_of(loaded_client_defect(self._tls, in_use.context))
        was_just_rejected = time.monotonic() - self._rejected_at < OPTIONS.rejection_seconds
        if was_just_rejected:
            # The servers reject the files in use, and may trust a CA that our CA file lacks.
            return min(required, Assurance.VALID)
        return required


def _log_reload(replaced: _Loaded) -> None:
    log.info("reloaded the TLS files")


def _log_problem(problem: str) -> None:
    log.warning("cannot use the changed TLS files, so the old ones stay in use: %s", problem)


def _assurance_of(defect: Defect | None) -> Assurance:
    if defect is None:
        return Assurance.TRUSTED
    return Assurance.VALID if defect.kind is DefectKind.UNTRUSTED else Assurance.NONE
