"""Finds the certificates to revoke, in files and in the directory of a CA, and sends revocations."""

from __future__ import annotations

from collections.abc import Collection, Iterable
from contextlib import suppress
from dataclasses import dataclass
from datetime import UTC, datetime
from ipaddress import ip_address
from pathlib import Path

from cryptography import x509

from shardkv.admin.errors import Failed
from shardkv.process.certificates import RECORDS
from shardkv.shardctrler import shardctrler_pb2 as pb
from shardkv.shardctrler.access.accounts import FORCE_ADVICE, Role
from shardkv.shardctrler.client import (
    AccessDenied,
    AdminRefused,
    BadQuery,
    ControllerClient,
    ControllerUnavailable,
)
from shardkv.wire.security.auth import certificate_id, common_name
from shardkv.wire.security.tls import Tls, summarize
from shardkv.wire.util.text import plural


@dataclass(frozen=True)
class Issued:
    """A certificate of a user or a server."""

    revocation: pb.Revocation
    holder: tuple[object, ...]  # A renewal has the same value.
    created: tuple[datetime, int]  # The file's time orders the certificates of one second.
    is_expired: bool


def read_certificates(file: Path) -> list[Issued]:
    """The certificates in a PEM file, without those of CAs. Raises OSError, ValueError."""
    found = []
    for certificate in x509.load_pem_x509_certificates(file.read_bytes()):
        extensions = [each.value for each in certificate.extensions]
        if any(isinstance(each, x509.BasicConstraints) and each.ca for each in extensions):
            continue
        names = [name for each in extensions if isinstance(each, x509.SubjectAlternativeName) for name in each]
        hosts = [str(name.value) for name in names if isinstance(name, x509.DNSName | x509.IPAddress)]
        shown = summarize(certificate)
        revocation = pb.Revocation(
            id=certificate_id(shown),
            serial=shown["serialNumber"],
            issuer=certificate.issuer.rfc4514_string(),
            user=common_name(shown),
            host=hosts[0] if hosts else "",  # The other hosts are names that all nodes share.
        )
        holder = certificate.subject, revocation.host, shown["subjectAltName"]
        created = certificate.not_valid_before_utc, file.stat().st_mtime_ns
        found.append(Issued(revocation, holder, created, certificate.not_valid_after_utc <= datetime.now(UTC)))
    return found


def read_given(file: Path) -> list[Issued]:
    """Like `read_certificates`, but the file must have one. Raises Failed, OSError."""
    try:
        if found := read_certificates(file):
            return found
    except ValueError:
        raise Failed(f"{file} is not a certificate in PEM format, so nothing is revoked") from None
    raise Failed(f"{file} is the certificate of a CA, which cannot be revoked: give one that it has signed")


def read_directory(directory: Path) -> list[Issued]:
    """The records of a CA, and the files of an older release, which kept none. Raises Failed, OSError."""
    found = [each for file in (directory / RECORDS).glob("*.pem") for each in read_given(file)]
    for file in (*directory.glob("*.pem"), *directory.glob("*/node.pem")):
        with suppress(ValueError):  # The file may be a revocation list.
            found += read_certificates(file)
    return list({each.revocation.id: each for each in reversed(found)}.values())


def select(
    issued: Collection[Issued], nodes: Iterable[str], users: Iterable[str], keep_newest: bool
) -> list[Issued]:
    """The certificates of these nodes and users. Raises Failed if one of them has none."""
    chosen = []
    for field, name in [*(("host", node) for node in nodes), *(("user", user) for user in users)]:
        spelling = _canonical_host if field == "host" else str
        known = {getattr(each.revocation, field) for each in issued} - {""}
        names = {each for each in known if spelling(each) == spelling(name)}
        if not names:
            raise Failed(
                f"the directory has no certificate for the {field} {name!r}, so nothing is revoked. It has "
                f"{', '.join(sorted(known)) or 'none for any ' + field}. You can also give a certificate's file"
            )
        chosen += [each for each in issued if getattr(each.revocation, field) in names]
    newest = {each.holder: each for each in sorted(chosen, key=lambda each: each.created)}
    return [each for each in chosen if not (keep_newest and each is newest[each.holder])]


def _canonical_host(host: str) -> str:
    try:
        return str(ip_address(host))
    except ValueError:
        return host.lower().removesuffix(".")


def _own_certificate(tls: Tls | None) -> bytes:
    return certificate_id(tls.shown() if tls is not None else None)


async def send_revocations(
    controller: ControllerClient, request: pb.Revoke, tls: Tls | None, timeout: float
) -> str:
    """Returns a warning, which may be empty. Raises AdminRefused, AccessDenied, BadQuery,
    ControllerUnavailable.
    """
    request.caller = _own_certificate(tls)
    _, warning = await controller.change(pb.AdminRequest(revoke=request.SerializeToString()), timeout)
    return warning


async def restore_revocations(
    controller: ControllerClient, state: bytes, tls: Tls | None, timeout: float
) -> tuple[str, str]:
    """Add the revocations of an `ExportedState` to the cluster's own. Returns two lines for the operator: what
    was done, and a warning, which may be empty. Raises Failed.
    """
    revoked = pb.Accounts.FromString(pb.ExportedState.FromString(state).accounts).revoked
    count = plural(len(revoked), "revocation")
    # This is not forced, because the new cluster may itself use one of the certificates.
    request = pb.Revoke(certificates=revoked, allows_silent=True)
    try:
        if _own_certificate(tls) not in {each.id for each in revoked}:
            # The caller can still administer the cluster. If it has logged in with the secret, the controllers
            # cannot know that, and would take an admin's old certificate for the last one.
            users = (await controller.users(timeout))["users"]
            request.certified.extend(user["name"] for user in users if user["role"] == Role.ADMIN.value)
        warning = await send_revocations(controller, request, tls, timeout)
    except (AdminRefused, AccessDenied, BadQuery, ControllerUnavailable) as error:
        reason = str(error).removesuffix(FORCE_ADVICE)
        raise Failed(
            f"the cluster stays closed, because the backup's {count} could not be restored: {reason}. "
            "Once that is solved, repeat the restore"
        ) from None
    return f"restored {count}", warning
