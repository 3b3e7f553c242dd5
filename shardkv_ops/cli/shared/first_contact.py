"""Ends a command early if a rejected certificate keeps it from reaching the controllers at all.

A server that stops or sheds connections looks like one that rejects our certificate, so the rejections must
persist. After the first reply, a command waits as in any outage: a long one must survive a renewal.

The servers may be about to reload their files, such as a renewed certificate or a new CA. A script waits for
that by giving --timeout. The command then ends early only for a defect of our certificate that no reload cures.
"""

import asyncio
from contextlib import suppress
from functools import cached_property

from shardkv.shardctrler.client import AccessDenied, ControllerClient
from shardkv.wire.calls import (
    CertificateRejected,
    ConnectionBroken,
    HandshakeFailed,
    Reason,
)
from shardkv.wire.security.certificate_checks import Defect, DefectKind, client_defect
from shardkv.wire.security.tls import BadCertificate, Tls

REJECTION_SECONDS = 2.0  # Rejections are final once they have lasted this long.
VERIFICATION_FAILED = "certificate verify failed"  # OpenSSL says this if we reject the peer's certificate.
LASTING_DEFECTS = (DefectKind.EXPIRED, DefectKind.USAGE)  # No server accepts these, whatever its CA file is.


def fail_on_rejected_certificate(
    controller: ControllerClient, tls: Tls | None, waits_for_renewal: bool = False
) -> None:
    """Make the client's calls raise AccessDenied once the rejections are final. No caller retries that."""
    if tls is not None:
        controller.before_first_reply = _Rejections(controller.addresses, tls, waits_for_renewal).record


class _Rejections:
    """They are final if every address was tried, and a majority has failed because of either certificate."""

    def __init__(self, addresses: tuple[str, ...], tls: Tls, waits_for_renewal: bool) -> None:
        self._addresses = set(addresses)
        self._tls = tls
        self._waits_for_renewal = waits_for_renewal
        self._tried: set[str] = set()
        self._rejecting: set[str] = set()
        self._since = 0.0  # When the first of `_rejecting` began to reject.

    def record(self, address: str, error: Exception) -> None:
        """Record a failed attempt. Raises AccessDenied if the rejections are final."""
        self._tried.add(address)
        is_ours = isinstance(error, CertificateRejected)
        is_theirs = VERIFICATION_FAILED in str(error) and not self._waits_for_renewal
        if is_ours and self._waits_for_renewal:
            is_ours = self._defect is not None and self._defect.kind in LASTING_DEFECTS
        if not is_ours and not is_theirs:
            self._rejecting.discard(address)
            if isinstance(error, ConnectionBroken | HandshakeFailed):
                self._rejecting.clear()  # A server that closes connections at other steps too is shedding them.
            return
        now = asyncio.get_running_loop().time()
        if not self._rejecting:
            self._since = now
        self._rejecting.add(address)
        is_majority = 2 * len(self._rejecting & self._addresses) > len(self._addresses)
        if is_majority and self._tried >= self._addresses and now - self._since >= REJECTION_SECONDS:
            cause = self._describe_ours() if is_ours else self._describe_theirs()
            raise AccessDenied(f"no controller replied, because {cause} ({error})", Reason.CERTIFICATE_REJECTED)

    @cached_property
    def _defect(self) -> Defect | None:
        """The servers give no reason, but most defects show in our own files."""
        with suppress(BadCertificate):
            return client_defect(self._tls)
        return None

    def _describe_ours(self) -> str:
        if self._defect is not None:
            return f"the servers reject our certificate: {self._defect.text}"
        return f"the servers reject our certificate {self._tls.cert}"

    def _describe_theirs(self) -> str:
        return f"the servers' certificates fail the check against {self._tls.ca}"
