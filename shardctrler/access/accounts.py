"""Role-based access control: users with their roles and key prefixes, as the controllers store them. Pure.

    admin        May do everything.
    read-write   May get, scan and write keys that begin with one of the user's prefixes.
    read-only    May get and scan those keys.

A user without prefixes may use every key. Users authenticate with a token, of which only a verifier is stored
(`wire/security/secrets.py`), or with the common name in their certificate. No login is required until access
control is enabled, and enabling it requires an admin who can log in afterwards.

A restore adds its users as *disabled* ones, because any of them may have been removed after the last record of
the accounts. They are kept apart from `users`, so they have no permission.

The accounts also list the revocations. Most name one certificate. The others withdraw a cluster secret, or all
certificates that a removed user had (`withdrawals.py`). That list only grows, so its copies are united.
"""

from collections.abc import Collection, Iterable, Sequence
from dataclasses import dataclass, field, replace
from enum import Enum

from google.protobuf.message import DecodeError

from shardkv.shardctrler import shardctrler_pb2 as pb
from shardkv.shardctrler.access.quotas import Quotas
from shardkv.shardctrler.rejections import AdminRejection, RejectionCode
from shardkv.wire.kv.frames import after_prefix
from shardkv.wire.security.auth import CERTIFICATE_ID_BYTES, MAX_USER_NAME_LENGTH, PROCESS_NAME_PREFIX
from shardkv.wire.security.secrets import VERIFIER_BYTES, Verifier
from shardkv.wire.util.key_text import escape_key

MAX_USERS = 10_000
MAX_PREFIXES = 64
MAX_REVOCATIONS = 10_000
MAX_REVOCATION_BYTES = 2048
FORCE_ADVICE = ". With --force the command goes on"  # It ends each rejection that `revoke --force` overrides.
# The history and the audit log use these names for the balancer, the cluster's processes, and callers that have
# the cluster secret.
RESERVED_NAMES = ("auto", "node", "operator")
# This replaces the verifier of a revoked token. No token matches it, and every release can store it.
NO_TOKEN = Verifier.decode(bytes(VERIFIER_BYTES))


class Role(Enum):
    ADMIN = "admin"
    READ_WRITE = "read-write"
    READ_ONLY = "read-only"


@dataclass(frozen=True, slots=True)
class User:
    """A user account. Empty `prefixes` allow every key."""

    name: str
    role: Role
    prefixes: tuple[bytes, ...] = ()
    # The verifier of the user's token, or None if the user has no token.
    verifier: Verifier | None = field(default=None, repr=False)

    @property
    def has_token(self) -> bool:
        return self.verifier not in (None, NO_TOKEN)

    def may_write(self) -> bool:
        return self.role is not Role.READ_ONLY

    def may_access(self, keys: Iterable[bytes]) -> bool:
        return not self.prefixes or all(key.startswith(self.prefixes) for key in keys)

    def may_scan(self, start: bytes, end: bytes) -> bool:
        """Whether the user may access every key in [start, end). An empty end is open."""
        return not self.prefixes or prefixes_cover(self.prefixes, start, end)


def is_reserved_name(name: str) -> bool:
    """Whether the cluster itself uses this name, so that no new user may have it."""
    return name in RESERVED_NAMES or name.startswith(PROCESS_NAME_PREFIX)


def prefixes_cover(prefixes: Collection[bytes], start: bytes, end: bytes) -> bool:
    """Whether each key in [start, end) begins with one of the prefixes. An empty end is open."""
    while any(start.startswith(found := prefix) for prefix in prefixes):
        above = after_prefix(found)
        if not above or b"" < end <= above:
            return True
        start = above  # Another prefix may begin where this one ends.
    return False


@dataclass(frozen=True, slots=True)
class Accounts:
    """One version of the users, quotas and access control. Every change creates the next version."""

    version: int = 0
    enabled: bool = False
    users: dict[str, User] = field(default_factory=dict)
    quotas: Quotas = field(default_factory=Quotas)
    revoked: dict[bytes, pb.Revocation] = field(default_factory=dict)  # By the certificate's id.
    disabled_users: dict[str, User] = field(default_factory=dict)  # None of these names is in `users`.
    # These two are indexes of `revoked`: the time of each name's last removal, and the secrets' ids in hex.
    removed_ms: dict[str, int] = field(init=False, compare=False, repr=False)
    withdrawn_secrets: frozenset[str] = field(init=False, compare=False, repr=False)

    def __post_init__(self) -> None:
        entries = self.revoked.values()
        removals = sorted((each.removed_ms, each.removed_user) for each in entries if each.removed_user)
        secrets = frozenset(id.hex() for each in entries for id in each.secret_ids)
        object.__setattr__(self, "removed_ms", {name: at_ms for at_ms, name in removals})
        object.__setattr__(self, "withdrawn_secrets", secrets)

    def revoked_certificates(self) -> set[bytes]:
        """The ids of those revocations that name a single certificate."""
        return {id for id, each in self.revoked.items() if is_certificate(each)}

    def secrets_of(self, holder: str) -> set[bytes]:
        """The ids of the secrets that were withdrawn because `holder` may know them."""
        return {id for each in self.revoked.values() if each.secret_holder == holder for id in each.secret_ids}

    @property
    def all_users(self) -> dict[str, User]:
        return self.users | self.disabled_users

    def find_user(self, name: str) -> User | None:
        """The user with this name, even if it is disabled."""
        return self.users.get(name) or self.disabled_users.get(name)

    def next_version(self) -> Accounts:
        """The same accounts with a higher version, so that servers that have this version fetch them again."""
        return replace(self, version=self.version + 1)

    # ---- Changes, which raise AdminRejection if they are invalid

    def with_user(self, request: pb.SetUser) -> Accounts:
        """Create or change a user. Fields that the request leaves out stay as they are."""
        name = request.name
        if not 0 < len(name) <= MAX_USER_NAME_LENGTH or not name.isprintable() or ":" in name:
            raise AdminRejection(
                RejectionCode.BAD_USER,
                f"use 1 to {MAX_USER_NAME_LENGTH} printable characters without a colon for a user name",
            )
        existing = self.find_user(name)
        if existing is None and len(self.users) + len(self.disabled_users) >= MAX_USERS:
            raise AdminRejection(
                RejectionCode.TOO_MANY_USERS, f"there are already {MAX_USERS} users, which is the limit"
            )
        if existing is not None and request.create:
            raise AdminRejection(RejectionCode.USER_EXISTS, f"user {name!r} already exists")
        if existing is None and not request.create:
            raise AdminRejection(RejectionCode.UNKNOWN_USER, f"there is no user {name!r}")
        if len(request.prefixes) > MAX_PREFIXES or b"" in request.prefixes:
            raise AdminRejection(
                RejectionCode.BAD_USER,
                f"a user may have at most {MAX_PREFIXES} prefixes, and none of them may be empty",
            )
        role = existing.role if existing else None
        if request.role:
            role = next((each for each in Role if each.value == request.role), None)
        if role is None:
            raise AdminRejection(
                RejectionCode.BAD_USER, f"the role must be one of {', '.join(each.value for each in Role)}"
            )
        prefixes = tuple(request.prefixes) if request.set_prefixes or existing is None else existing.prefixes
        if prefixes and role is Role.ADMIN:
            raise AdminRejection(
                RejectionCode.BAD_USER, "an admin may use every key: only other roles can have prefixes"
            )
        verifier = existing.verifier if existing else None
        if request.verifier:
            try:
                verifier = Verifier.decode(request.verifier)
            except ValueError as error:
                raise AdminRejection(RejectionCode.BAD_USER, str(error)) from None
        user = User(name, role, prefixes, verifier)
        if name in self.disabled_users:
            return replace(self.next_version(), disabled_users=self.disabled_users | {name: user})
        return self._with_users(self.users | {name: user})

    def without_user(self, name: str) -> Accounts:
        self._require_users([name])
        return replace(
            self._with_users(_without(self.users, {name})),
            disabled_users=_without(self.disabled_users, {name}),
            quotas=self.quotas.without_user(name),
        )

    def with_enabled_users(self, names: Collection[str]) -> Accounts:
        """Let these users log in. Those that are enabled already stay as they are."""
        self._require_users(names)
        enabled = {name: self.disabled_users[name] for name in names if name in self.disabled_users}
        changed = self._with_users(self.users | enabled)
        return replace(changed, disabled_users=_without(self.disabled_users, enabled))

    def with_restored(self, data: bytes) -> Accounts:
        """Add the users and quotas of encoded accounts, and enable access control if those have it enabled.

        The new users are disabled. Existing users and quotas stay, so a repetition returns `self`. Access
        control may be enabled without an admin, because whoever restores is an admin or has the cluster secret.
        """
        try:
            saved = Accounts.decode(data)
        except DecodeError, ValueError:
            raise AdminRejection(RejectionCode.BAD_REQUEST, "the restored accounts are malformed") from None
        disabled_users = _without(saved.all_users, self.users) | self.disabled_users
        count = len(self.users) + len(disabled_users)
        if count > MAX_USERS:
            raise AdminRejection(
                RejectionCode.TOO_MANY_USERS, f"there would be {count} users, but the limit is {MAX_USERS}"
            )
        changed = replace(self, enabled=self.enabled or saved.enabled, disabled_users=disabled_users)
        admins, quotas = self.admins(), self.quotas
        for quota in saved.quotas.encode():
            is_limited = quota.user in quotas.users or quota.prefix in quotas.prefixes
            if not is_limited and quota.user not in admins:
                quotas = quotas.with_quota(quota)
        changed = replace(changed, quotas=quotas)
        return self if changed == self else changed.next_version()

    def imported(self, data: bytes) -> Accounts:
        """The next version, with the users and quotas from the exported state of another cluster.

        The `restore` of releases up to 0.17 requests this. Access control stays off until an admin enables it.
        """
        if self.all_users:
            raise AdminRejection(
                RejectionCode.USER_EXISTS, "the cluster already has users, so it takes none from a backup"
            )
        try:
            exported = Accounts.decode(pb.ExportedState.FromString(data).accounts)
        except DecodeError, ValueError:
            # An uncaught error would stop every controller at this entry, also after each restart.
            raise AdminRejection(
                RejectionCode.BAD_REQUEST, "this is not the state of a cluster's controllers"
            ) from None
        return replace(self, version=self.version + 1, users=exported.users, quotas=exported.quotas)

    def with_quota(self, request: pb.Quota) -> Accounts:
        user = self.find_user(request.user)
        if request.user and user is None:
            raise AdminRejection(RejectionCode.UNKNOWN_USER, f"there is no user {request.user!r}")
        if user is not None and user.role is Role.ADMIN:
            raise AdminRejection(
                RejectionCode.BAD_QUOTA, "an admin cannot have a quota, so that admins can always change quotas"
            )
        return replace(self, version=self.version + 1, quotas=self.quotas.with_quota(request))

    def without_quota(self, request: pb.Quota) -> Accounts:
        return replace(self, version=self.version + 1, quotas=self.quotas.without_quota(request))

    def with_revocations(self, request: pb.Revoke, caller: str, counts_all: bool = False) -> Accounts:
        """Revoke certificates for the user `caller`. Returns `self` if all are revoked already.

        Only single certificates count towards the limit, unless it `counts_all` entries, as release 0.17 does.
        """
        given = request.certificates
        if any(
            len(each.id) != CERTIFICATE_ID_BYTES or each.ByteSize() > MAX_REVOCATION_BYTES for each in given
        ):
            raise AdminRejection(
                RejectionCode.BAD_REQUEST, "a revocation is malformed, or its names are too long"
            )
        revoked = {each.id: each for each in given} | self.revoked
        if len(revoked) == len(self.revoked):
            return self
        if sum(counts_all or is_certificate(each) for each in revoked.values()) > MAX_REVOCATIONS:
            raise AdminRejection(
                RejectionCode.TOO_LARGE,
                f"a cluster stores at most {MAX_REVOCATIONS:,} revocations, and has {len(self.revoked):,}: use "
                "--tls-crl for more, or replace the CA",
            )
        # A token is no way in, because every connection needs a certificate.
        affected = {each.user for each in revoked.values()}
        affected = affected | {caller} if request.caller in revoked else affected - {caller}
        admins = self.admins()
        if self.enabled and not request.force and admins and admins <= affected - set(request.certified):
            raise AdminRejection(
                RejectionCode.NO_ADMIN,
                f"no admin would have a certificate left ({', '.join(sorted(admins))}): create a new "
                f"one with `shardkv certs`, and use it to revoke the old ones{FORCE_ADVICE}",
            )
        return replace(self, version=self.version + 1, revoked=revoked)

    def united(self, other: Accounts) -> Accounts:
        """The newer of two copies, with the revocations of both. Returns `self` if `other` adds nothing."""
        if other.version <= self.version and other.revoked.keys() <= self.revoked.keys():
            return self
        return replace(other if other.version > self.version else self, revoked=other.revoked | self.revoked)

    def with_access_control(self, enabled: bool) -> Accounts:
        """The next version, with access control enabled or disabled."""
        return self._require_admin(replace(self, version=self.version + 1, enabled=enabled))

    def revokes_admin(self, request: pb.AdminRequest) -> bool:
        """Whether this request takes admin permissions or a token from a caller, who may know the secret."""
        try:
            match request.WhichOneof("op"):
                case "remove_user":
                    after = self.without_user(request.remove_user.name)
                case "set_user":
                    after = self.with_user(request.set_user)
                    name = request.set_user.name
                    had_token = self.enabled and name in self.admins() and self.users[name].has_token
                    if had_token and after.users[name].verifier != self.users[name].verifier:
                        return True
                case "access_control":
                    return self.with_access_control(request.access_control.enabled).enabled and not self.enabled
                case _:
                    return False
        except AdminRejection:
            return False
        return bool(self.admins() - after.admins())

    def admins(self) -> set[str]:
        return {user.name for user in self.users.values() if user.role is Role.ADMIN}

    def _with_users(self, users: dict[str, User]) -> Accounts:
        return self._require_admin(replace(self, version=self.version + 1, users=users))

    def _require_users(self, names: Iterable[str]) -> None:
        for name in names:
            if name not in self.users and name not in self.disabled_users:
                raise AdminRejection(RejectionCode.UNKNOWN_USER, f"there is no user {name!r}")

    def _require_admin(self, changed: Accounts) -> Accounts:
        # After a restore, the holder of the cluster secret may be the only one who can administer the cluster.
        lacked_admin = self.enabled and not self.admins()
        if changed.enabled and not changed.admins() and not lacked_admin:
            raise AdminRejection(
                RejectionCode.NO_ADMIN,
                "no user would be an admin: create one first (`shardkv admin user add NAME --role admin`)",
            )
        return changed

    # ---- Encoding

    def encode(self) -> bytes:
        message = pb.Accounts(version=self.version, enabled=self.enabled, quotas=self.quotas.encode())
        message.users.extend(_encode_users(self.users))
        message.disabled_users.extend(_encode_users(self.disabled_users))
        message.revoked.extend(self.revoked[id] for id in sorted(self.revoked))
        return message.SerializeToString(deterministic=True)

    @classmethod
    def decode(cls, data: bytes) -> Accounts:
        """Raises DecodeError, ValueError."""
        message = pb.Accounts.FromString(data)
        return cls(
            version=message.version,
            enabled=message.enabled,
            users=_decode_users(message.users),
            quotas=Quotas.decode(message.quotas),
            revoked={each.id: each for each in message.revoked},
            disabled_users=_decode_users(message.disabled_users),
        )

    def list_users(self) -> Sequence[dict[str, object]]:
        """The users without their verifiers, for `admin user list`."""
        return [
            _list_entry(user) | ({"disabled": True} if name in self.disabled_users else {})
            for name, user in sorted(self.all_users.items())
        ]


def _without(users: dict[str, User], names: Collection[str]) -> dict[str, User]:
    return {name: user for name, user in users.items() if name not in names}


def _encode_users(users: dict[str, User]) -> list[pb.User]:
    return [
        pb.User(
            name=name,
            role=user.role.value,
            prefixes=user.prefixes,
            verifier=user.verifier.encode() if user.verifier else b"",
        )
        for name, user in sorted(users.items())
    ]


def _decode_users(messages: Iterable[pb.User]) -> dict[str, User]:
    """Raises ValueError."""
    return {
        user.name: User(
            user.name,
            Role(user.role),
            tuple(user.prefixes),
            Verifier.decode(user.verifier) if user.verifier else None,
        )
        for user in messages
    }


def is_certificate(revocation: pb.Revocation) -> bool:
    """Whether this entry of the revocations names a single certificate."""
    return not (revocation.removed_user or revocation.secret_ids)


def describe_revocation(revocation: pb.Revocation) -> dict[str, str]:
    """A revocation for `admin revoke`."""
    names = ("serial", "issuer", "user", "host")
    return {"id": revocation.id.hex(), **{name: getattr(revocation, name) for name in names}}


def _list_entry(user: User) -> dict[str, object]:
    """`prefixes` may be ambiguous, so the entry also has `escaped_prefixes` if they differ."""
    shown = [prefix.decode(errors="backslashreplace") for prefix in user.prefixes]
    exact = list(map(escape_key, user.prefixes))
    return {
        "name": user.name,
        "role": user.role.value,
        "prefixes": shown,
        **({} if exact == shown else {"escaped_prefixes": exact}),
        "token": user.has_token,
    }
