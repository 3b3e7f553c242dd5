"""Finds the certificates to revoke, in files and in the directory of a CA, and sends revocations.

The controllers keep the list of revoked certificates (`shardctrler/access/accounts.py`). An operator gives a
certificate's file, or the name of a node or a user. A name is looked up in the CA's directory, where the
*records* are copies of the certificates that it has issued. `Revoker` takes these steps:

    read_given, read_directory  read the certificates
    Revoker.choose              selects by name, and skips those of CAs that are not trusted (`issuers.py`)
    request_for                 leaves out those that are already revoked
    send_revocations            sends the request
    remember_revocations        records them in the CA's directory, for new nodes and restores

A certificate's *holder* is its subject with its alternative names. `keep_newest` spares the newest certificate
of each named holder, as after a renewal. `certified` in a request lists the users who keep a valid certificate.
"""

from collections.abc import Callable, Collection, Iterable, Sequence
from contextlib import suppress
from dataclasses import dataclass
from datetime import UTC, datetime
from ipaddress import ip_address
from pathlib import Path

from cryptography import x509
from cryptography.x509.oid import ExtendedKeyUsageOID

from shardkv.shardctrler import shardctrler_pb2 as pb
from shardkv.shardctrler.access.accounts import (
    FORCE_ADVICE,
    NO_TOKEN,
    Role,
    describe_revocation,
    is_certificate,
)
from shardkv.shardctrler.client import (
    AccessDenied,
    AdminRefused,
    BadQuery,
    ControllerClient,
    ControllerUnavailable,
)
from shardkv.wire.security.auth import certificate_id, common_name
from shardkv.wire.security.certificate_chains import is_authority
from shardkv.wire.security.tls import Tls, summarize
from shardkv.wire.util.text import plural
from shardkv_ops.admin.access.issuers import Issuers, Trust, fetch_issuers
from shardkv_ops.admin.access.unconfirmed import not_enforced
from shardkv_ops.admin.errors import Failed
from shardkv_ops.admin.session import Session
from shardkv_ops.process.certificates import revocation_of
from shardkv_ops.process.revocation_records import (
    RECORDS,
    directories_near,
    from_description,
    record_revocations,
)


@dataclass(frozen=True)
class Issued:
    """A certificate of a user or a server."""

    revocation: pb.Revocation  # The entry that would revoke it. It need not be revoked.
    holder: tuple[object, ...]  # A renewal has the same value.
    created: tuple[datetime, int]  # The file's time orders the certificates of one second.
    can_connect: bool  # Whether its dates and usages allow a client to connect now.
    certificate: x509.Certificate


def read_certificates(file: Path) -> list[Issued]:
    """The certificates in a PEM file, without those of CAs. Raises OSError, ValueError."""
    found = []
    for certificate in x509.load_pem_x509_certificates(file.read_bytes()):
        if is_authority(certificate):
            continue
        revocation = revocation_of(certificate)
        holder = certificate.subject, revocation.host, summarize(certificate)["subjectAltName"]
        created = certificate.not_valid_before_utc, file.stat().st_mtime_ns
        found.append(Issued(revocation, holder, created, _can_connect(certificate), certificate))
    return found


def _can_connect(certificate: x509.Certificate) -> bool:
    with suppress(x509.ExtensionNotFound):
        usages = certificate.extensions.get_extension_for_class(x509.ExtendedKeyUsage).value
        if ExtendedKeyUsageOID.CLIENT_AUTH not in usages:
            return False
    return certificate.not_valid_before_utc <= datetime.now(UTC) < certificate.not_valid_after_utc


def read_given(file: Path) -> list[Issued]:
    """Like `read_certificates`, but the file must have one. Raises Failed, OSError."""
    try:
        found = read_certificates(file)
    except ValueError:
        raise Failed(f"{file} is not a certificate in PEM format, so nothing is revoked") from None
    if not found:
        raise Failed(f"{file} is the certificate of a CA, which cannot be revoked: give one that it has signed")
    return found


def read_directory(directory: Path) -> list[Issued]:
    """The records of a CA, and the files of an older release, which kept none. Raises Failed, OSError."""
    found = [each for file in (directory / RECORDS).glob("*.pem") for each in read_given(file)]
    for file in (*directory.glob("*.pem"), *directory.glob("*/node.pem")):
        with suppress(ValueError):  # The file may be a revocation list.
            found += read_certificates(file)
    # Of the copies of one certificate, the first that was found wins, because the last assignment does.
    by_id = {each.revocation.id: each for each in reversed(found)}
    return list(by_id.values())


def keep_trusted(
    path: Path, issued: Collection[Issued], issuers: Issuers, force: bool
) -> tuple[list[Issued], str]:
    """Those of the certificates from `path` that the cluster may accept, and a warning about the others.

    Raises Failed if none is left. With `force`, those whose issuer cannot be judged are kept.
    """
    judged = [(each, issuers.trust_in(each.certificate)) for each in issued]
    accepted = (Trust.TRUSTED, Trust.UNKNOWN) if force else (Trust.TRUSTED,)
    kept = [each for each, trust in judged if trust in accepted]
    doubtful = [(each, trust) for each, trust in judged if trust is not Trust.TRUSTED]
    if not doubtful:
        return kept, ""
    names = ", ".join(repr(name) for name in sorted({each.revocation.issuer for each, _ in doubtful}))
    cause = (
        f"{path} has {plural(len(doubtful), 'certificate')} from a CA that the cluster does not trust ({names})"
    )
    advice = "Give the files of this cluster's CA"
    if any(trust is Trust.UNKNOWN for _, trust in doubtful):
        advice += ". If that is an intermediate CA of it, append its certificate to the file, or add --force"
    if not kept:
        raise Failed(f"{cause}, so nothing is revoked. {advice}")
    if len(kept) == len(issued):
        return kept, f"{cause}: unless that is an intermediate CA of the cluster's, revoking has no effect"
    return kept, f"{cause}, which this command skips. {advice}"


def select(
    issued: Collection[Issued], nodes: Iterable[str], users: Iterable[str], keep_newest: bool
) -> list[Issued]:
    """The certificates of these nodes and users. Raises Failed if one of them has none."""
    chosen: list[Issued] = []
    for node in nodes:
        chosen += _with_name(issued, "host", node)
    for user in users:
        chosen += _with_name(issued, "user", user)
    oldest_first = sorted(chosen, key=lambda each: each.created)
    newest = {each.holder: each for each in oldest_first}
    # Two directories may have copies of one certificate, so the ids are compared.
    spared = {each.revocation.id for each in newest.values()} if keep_newest else set()
    return [each for each in chosen if each.revocation.id not in spared]


def _with_name(issued: Collection[Issued], field: str, name: str) -> list[Issued]:
    """The certificates whose `field`, "host" or "user", has this name. Raises Failed if there are none."""
    known = {getattr(each.revocation, field) for each in issued} - {""}
    if field == "host":  # A host has several spellings.
        matching = {host for host in known if _canonical_host(host) == _canonical_host(name)}
    else:
        matching = known & {name}
    if not matching:
        listing = ", ".join(sorted(known)) or f"none for any {field}"
        raise Failed(
            f"the directory has no certificate for the {field} {name!r}, so nothing is revoked. It has "
            f"{listing}. You can also give a certificate's file"
        )
    return [each for each in issued if getattr(each.revocation, field) in matching]


@dataclass(frozen=True)
class Choice:
    """What a `revoke` command has found in its files and directories."""

    chosen: list[Issued]  # The certificates to revoke.
    recorded: list[Issued]  # All certificates in the directories that are from a trusted CA.
    warnings: list[str]


def request_for(choice: Choice, already_revoked: set[str], force: bool) -> tuple[pb.Revoke, int]:
    """The request for the chosen certificates that are not revoked yet, and the number of the others.

    `already_revoked` has the ids of the cluster's revocations in hexadecimal.
    """
    chosen = {each.revocation.id.hex(): each.revocation for each in choice.chosen}
    new = [revocation for id, revocation in chosen.items() if id not in already_revoked]
    # The controllers refuse to lock out the last admin, so they must learn who keeps a usable certificate.
    revoked_afterwards = already_revoked | chosen.keys()
    usable = [each.revocation for each in choice.recorded if each.can_connect]
    certified = {each.user for each in usable if each.user and each.id.hex() not in revoked_afterwards}
    return pb.Revoke(certificates=new, force=force, certified=sorted(certified)), len(chosen) - len(new)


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
    """Send the request, and return the controllers' warning, which may be empty.

    Raises AdminRefused, AccessDenied, BadQuery, ControllerUnavailable.
    """
    request.caller = _own_certificate(tls)
    # If the caller logs in with the secret or a token, the controllers do not learn whom its certificate names.
    own_user = common_name(tls.shown()) if tls is not None else ""
    if own_user and all(each.id != request.caller for each in request.certificates):
        request.certified.append(own_user)
    _, warning = await controller.change(pb.AdminRequest(revoke=request.SerializeToString()), timeout)
    return warning


async def list_revocations(session: Session, timeout: float) -> list[dict[str, str]]:
    """Describe each certificate that the cluster has revoked."""
    accounts = await session.controller.users(timeout)
    return list(accounts["revoked"])


class Revoker:
    """Revokes the certificates in some files, and those of the named nodes and users in some directories."""

    def __init__(
        self,
        paths: Collection[Path],
        *,
        nodes: Collection[str],
        users: Collection[str],
        keep_newest: bool,
        force: bool,
    ) -> None:
        """Read the files and directories, which needs no cluster. Raises Failed, OSError."""
        self._paths = paths
        self._nodes = nodes
        self._users = users
        self._keep_newest = keep_newest
        self._force = force
        self._directories = {path: read_directory(path) for path in paths if path.is_dir()}
        self._files = {path: read_given(path) for path in paths if path not in self._directories}
        self._issued = [each for found in self._directories.values() for each in found]
        # A mistaken name is reported here, even if the cluster is unreachable.
        self._named = {each.revocation.id for each in select(self._issued, nodes, users, keep_newest=False)}

    def choose(self, issuers: Issuers) -> Choice:
        """Choose the named certificates in the directories, and all in the files. Raises Failed."""
        candidates: list[Issued] = []  # These are from the directories.
        given: list[Issued] = []  # These are from the files.
        warnings: list[str] = []
        for path, found in self._directories.items():
            wanted = [each for each in found if each.revocation.id in self._named]
            kept, warning = keep_trusted(path, wanted, issuers, self._force)
            candidates += kept
            warnings.append(warning)
        for path, found in self._files.items():
            kept, warning = keep_trusted(path, found, issuers, self._force)
            given += kept
            warnings.append(warning)
        # `keep_newest` must spare a trusted certificate, or its holder could be left without a valid one.
        chosen = select(candidates, self._nodes, self._users, self._keep_newest) + given
        recorded = [each for each in self._issued if issuers.trust_in(each.certificate) is Trust.TRUSTED]
        return Choice(chosen, recorded, [warning for warning in warnings if warning])

    async def revoke(
        self, session: Session, tls: Tls, timeout: float, warn: Callable[[str], None]
    ) -> tuple[list[dict[str, str]], int]:
        """Return descriptions of the newly revoked certificates, and the number that were revoked already."""
        listed = await list_revocations(session, timeout)
        already_revoked = {each["id"] for each in listed}
        issuers = await fetch_issuers(session, tls, self._paths, timeout)
        choice = self.choose(issuers)
        for warning in choice.warnings:
            warn(warning)
        request, earlier = request_for(choice, already_revoked, self._force)
        # A caller that revokes its own certificate can send nothing afterwards.
        is_last_call = any(each.id == _own_certificate(tls) for each in request.certificates)
        ends_tokens_first = is_last_call and not await self._is_lockout(session, request, timeout)
        failures = await self._end_tokens(session, timeout) if ends_tokens_first else []
        if warning := await send_revocations(session.controller, request, tls, timeout):
            warn(warning)
        if not ends_tokens_first:
            failures = await self._end_tokens(session, timeout)
        revoked = [*map(from_description, listed), *request.certificates]
        if warning := remember_revocations([*self._paths, tls.ca], revoked):
            warn(warning)
        if failures:
            raise not_enforced(f"the certificates and tokens are revoked, but {failures[0]}")
        return [describe_revocation(each) for each in request.certificates], earlier

    async def _is_lockout(self, session: Session, request: pb.Revoke, timeout: float) -> bool:
        """Whether the controllers will refuse to lock out the last admin, who must then keep its token too."""
        accounts = await session.controller.users(timeout)
        admins = {user["name"] for user in accounts["users"] if user["role"] == Role.ADMIN.value}
        is_guarded = accounts["enabled"] and not request.force
        return bool(is_guarded and admins.intersection(self._users) and admins.isdisjoint(request.certified))

    async def _end_tokens(self, session: Session, timeout: float) -> list[str]:
        """End the named users' tokens, except after a renewal. Returns the controllers' warnings."""
        if self._keep_newest or not self._users:
            return []
        warnings = []
        for user in (await session.controller.users(timeout))["users"]:
            if user["name"] in self._users and user["token"]:
                change = pb.SetUser(name=user["name"], verifier=NO_TOKEN.encode())
                _, warning = await session.controller.change(pb.AdminRequest(set_user=change), timeout)
                warnings.append(warning)
                if user["role"] == Role.ADMIN.value:
                    session.dialer.log_in_again()  # That has renewed the secret, which may be our login.
        return list(filter(None, warnings))


def remember_revocations(paths: Iterable[Path], revoked: Collection[pb.Revocation]) -> str:
    """Record revocations in the CA's directories near these paths. Returns a warning if there is none.

    Raises Failed, BadCertificate.
    """
    directories = directories_near(paths)
    try:
        for directory in directories:
            record_revocations(directory, revoked)
    except OSError as error:
        raise not_enforced(
            f"this cluster rejects the certificates, but new nodes would accept them, because {error.filename} "
            f"cannot be updated ({error.strerror}). Repeat the command once it can"
        ) from None
    if directories:
        return ""
    return (
        "no directory of `shardkv certs` has recorded the revocations, so a new node accepts these "
        "certificates until it has joined. Repeat the command where that directory is, or use --tls-crl"
    )


async def restore_revocations(
    controller: ControllerClient, revoked: Sequence[pb.Revocation], tls: Tls | None, timeout: float
) -> tuple[str, str]:
    """Add the revocations of a backup to the cluster's own. Returns two lines for the operator: what was done,
    and a warning, which may be empty. Raises Failed.
    """
    count = plural(sum(map(is_certificate, revoked)), "revocation")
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
