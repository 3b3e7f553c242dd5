"""When to warn of TLS files that expire, and what to advise. Logs, `status` and the alerts all follow this.

Automatic renewers such as cert-manager replace a certificate when a third of its lifetime is left. Warnings
begin later than that, so they appear only if the renewal has failed.

The advice does not depend on who has issued the certificate, because a CA's name does not prove that.
"""

from collections.abc import Iterator
from datetime import UTC, datetime
from typing import TYPE_CHECKING, NamedTuple

from shardkv.wire.util.text import format_duration

if TYPE_CHECKING:
    from shardkv.wire.status import Certificates

DAY_SECONDS = 86_400.0
WARNING_SHARE = 1 / 4  # The warnings begin when this share of a lifetime is left.
WARNING_DAYS = 30  # They begin at most this long before the expiry.
WARNING_INTERVAL_SECONDS = DAY_SECONDS  # A log repeats a warning after this time.
AUTHORITY_DAYS = 3653  # The default lifetime of a CA from `shardkv certs` is ten years.

REVOCATION_LIST = "revocation list"
LIST_ADVICE = "get a current one from your CA, as with `openssl ca -gencrl`, and replace the file"
CLIENT_ADVICE = "renew it by repeating its `shardkv certs` command, or at your own CA, and replace the file"
_REPLACE = "Then replace the TLS files (under systemd, with `shardkv node --install`; in pods, in their Secret)"
INVALID_CERTIFICATE_ADVICE = (
    f"Renew that certificate, or its CA if that has expired, with `shardkv certs` or at your own CA. {_REPLACE}"
)


class ExpiryWarning(NamedTuple):
    """A server's file that has expired or soon will."""

    what: str
    expires_at: float
    advice: str


def warning_time(begins_at: float, expires_at: float) -> float:
    """Return when the warnings begin for something with this lifetime. All are Unix times in seconds."""
    lifetime_seconds = max(0.0, expires_at - begins_at)
    return expires_at - min(WARNING_SHARE * lifetime_seconds, WARNING_DAYS * DAY_SECONDS)


def expiry_warnings(files: Certificates, now: float) -> Iterator[ExpiryWarning]:
    """Yield the warnings that are due for a server: at most one for its chain, and one for its lists."""
    due = sorted((each for each in files.expiries if each.warn_at <= now), key=lambda each: each.expires_at)
    certificate = next((each for each in due if not each.is_revocation_list), None)
    if certificate is not None:
        advice = certificate_advice(certificate.ca)
        yield ExpiryWarning("TLS certificate or its CA", certificate.expires_at, advice)
    revocation_list = next((each for each in due if each.is_revocation_list), None)
    if revocation_list is not None:
        yield ExpiryWarning(REVOCATION_LIST, revocation_list.expires_at, LIST_ADVICE)


def describe_expiry(expires_at: float, now: float) -> str:
    """Return a phrase such as "expires in 5 hours, on 2030-12-31"."""
    day = f"{datetime.fromtimestamp(expires_at, UTC):%Y-%m-%d}"
    if expires_at <= now:
        return f"has EXPIRED on {day}"
    return f"expires in {format_duration(expires_at - now)}, on {day}"


def describe_invalid_certificate(fault: str) -> str:
    """Return a phrase that follows a server's address. `fault` is the result of `calls.certificate_fault`."""
    return f"is running, but its TLS certificate {fault}, so new connections to it fail"


def certificate_advice(expiring_ca: str) -> str:
    """`expiring_ca` is the subject of the CA that expires, or "" if the certificate itself does."""
    if not expiring_ca:
        return f"renew it by repeating its `shardkv certs` command, or at your own CA. {_REPLACE}"
    return (
        f"renew the CA {expiring_ca!r}. If `shardkv certs` has created it, repeat a `shardkv certs` command "
        f"with `--ca-days {AUTHORITY_DAYS}`, and if it is your own, renew it at its issuer. {_REPLACE}, "
        "and any client's file that contains that CA"
    )
