"""Computes the accounts for a restore: those of the restored time, less all access that was withdrawn later.

The versions of the accounts come from the archiver's records and from the cluster's backups. The last version
from before the restored time is the base. Each later version can only restrict it. So a user keeps only the
permissions that it has had without interruption, and a name that was removed and added again stays removed.

*Accounts* are the users, their quotas, and the revoked certificates. `history/account_records.py` stores their
versions, and orders them by *position*. A user has a role, key prefixes, and perhaps a *verifier*, which is
what servers keep in place of its token. For a restore to 12:00:

    at 12:00          later versions             restored
    read-write        read-only, then admin      read-only
    prefix a/         prefixes a/x/ and b/       prefix a/x/
    any user          removed, then added again  no user
    no user           added                      no user; `skipped_grants` reports it
    token 1           token 2                    token 2, because token 1 was withdrawn
    no token          token 1                    no token
    any certificate   revoked                    revoked

Quotas are those of the base. Access control is enabled if it is in the base or in the newest version.
"""

from collections.abc import Callable
from operator import itemgetter

from shardkv.shardctrler import shardctrler_pb2 as pb
from shardkv.shardctrler.access.accounts import Accounts, Role, User, is_certificate
from shardkv.wire.security.secrets import Verifier
from shardkv.wire.util.key_text import escape_key
from shardkv_addons.backup.history.account_records import (
    AccountRecord,
    Position,
    list_records,
    read_record,
    record_in_backup,
)
from shardkv_addons.backup.manifest import Damaged, Missing
from shardkv_addons.backup.restoring.restore_point import RestorePoint
from shardkv_addons.backup.stores.store import Store

ROLES = (Role.READ_ONLY, Role.READ_WRITE, Role.ADMIN)  # Each role may do all that the earlier ones may.
ALL_KEYS = (b"",)  # These prefixes are equivalent to having none.


class RestoredAccounts:
    """Takes the records of one cluster in the order of their positions, and folds them. It does no I/O."""

    def __init__(self, time_ms: int) -> None:
        self._time_ms = time_ms
        self._base = Accounts()  # The last version from before the restored time.
        self._newest = self._base  # The last version of all.
        self._users: dict[str, User] = {}  # These are the base's users, restricted by all later records.
        self._revoked: dict[bytes, pb.Revocation] = {}  # The revocations of all versions, by their ids.
        # The names and verifiers of the tokens that were replaced after the restored time.
        self._replaced_tokens: set[tuple[str, Verifier]] = set()
        self.is_archived = False  # Whether any record is from the archiver, and not from a backup.

    def add(self, record: AccountRecord) -> None:
        self._newest = record.accounts
        self._revoked |= record.accounts.revoked
        if record.time_ms <= self._time_ms:
            self._base = record.accounts
            self._users = record.accounts.all_users
            return
        later = record.accounts.all_users
        restricted = [self._restrict(user, later.get(name)) for name, user in self._users.items()]
        self._users = {user.name: user for user in restricted if user is not None}

    def _restrict(self, user: User, later: User | None) -> User | None:
        """The user with only the permissions that its later version has too, or None if there are none."""
        if later is None:
            return None
        prefixes = _common_prefixes(user, later)
        if prefixes is None:
            return None
        role = min(user.role, later.role, key=ROLES.index)
        return User(user.name, role, prefixes, self._next_verifier(user, later))

    def _next_verifier(self, user: User, later: User) -> Verifier | None:
        """The verifier of the user's token, once the later version has been taken into account."""
        if user.verifier is None:
            return None  # A first token replaces nothing. It is a new way to log in.
        # A recovery of the controllers may bring back a replaced token.
        if later.verifier == user.verifier or (user.name, later.verifier) in self._replaced_tokens:
            return user.verifier
        self._replaced_tokens.add((user.name, user.verifier))
        return later.verifier

    def accounts(self) -> Accounts:
        """The accounts to restore."""
        quotas = self._base.quotas
        for name in quotas.users.keys() - self._users.keys():
            quotas = quotas.without_user(name)
        enabled = self._base.enabled or self._newest.enabled
        return Accounts(self._base.version, enabled, self._users, quotas, self._revoked)

    def applied_changes(self) -> list[str]:
        """Describe what was withdrawn after the restored time, and stays withdrawn."""
        changes = []
        for name, before in sorted(self._base.all_users.items()):
            user = self._users.get(name)
            if user is None:
                changes.append(f"user {name!r} is removed")
                continue
            if _has_more_permissions(before, than=user):
                changes.append(f"user {name!r} is restricted to {_describe_permissions(user)}")
            if user.verifier != before.verifier:
                fate = "replaced" if user.has_token else "removed"
                changes.append(f"the token of user {name!r} is {fate}")
        for id in sorted(self._revoked.keys() - self._base.revoked.keys()):
            revocation = self._revoked[id]
            if not is_certificate(revocation):
                continue
            changes.append(
                f"certificate {revocation.serial} of {revocation.host or revocation.user} is revoked"
            )
        return changes

    def skipped_grants(self) -> list[str]:
        """Describe what the newest record grants beyond the restored accounts."""
        grants = []
        for name, newest in sorted(self._newest.all_users.items()):
            user = self._users.get(name)
            if user is None:
                grants.append(f"user {name!r} with {_describe_permissions(newest)}")
                continue
            if _has_more_permissions(newest, than=user):
                grants.append(f"{_describe_permissions(newest)} for user {name!r}")
            if newest.verifier and not user.verifier:
                grants.append(f"a token for user {name!r}")
        return grants


def _prefixes(user: User) -> tuple[bytes, ...]:
    return user.prefixes or ALL_KEYS


def _common_prefixes(user: User, later: User) -> tuple[bytes, ...] | None:
    """The prefixes of the keys that both may access. No such key gives None, as no prefixes mean all keys."""
    if later.may_access(_prefixes(user)):
        return user.prefixes
    # Two prefixes have common keys only if one begins with the other, and those are the keys of the longer one.
    candidates = dict.fromkeys(user.prefixes + later.prefixes)
    common = tuple(prefix for prefix in candidates if user.may_access([prefix]) and later.may_access([prefix]))
    return common or None


def _has_more_permissions(user: User, than: User) -> bool:
    return ROLES.index(user.role) > ROLES.index(than.role) or not than.may_access(_prefixes(user))


def _describe_permissions(user: User) -> str:
    keys = " and ".join(f"'{escape_key(prefix)}'" for prefix in user.prefixes) or "all keys"
    return f"the role {user.role.value} on {keys}"


async def read_accounts(
    store: Store, point: RestorePoint, warn: Callable[[str], None]
) -> RestoredAccounts | None:
    """Fold all versions of the cluster's accounts. Returns None if there is no readable one.

    Raises BackupError, also if the newest record is corrupt, because it may withdraw access.
    """
    restored: RestoredAccounts | None = None
    groups = set(point.cluster.groups)
    unreadable: list[Damaged] = []  # No readable version has followed these records yet.
    backed_up = await _records_in_backups(store, point, warn)
    kept = min((record.position for record in backed_up), default=None)
    # The archiver's records may be many, so they are given by name, and read one at a time.
    sources: list[tuple[Position, str | AccountRecord]] = [*await list_records(store, point.cluster.name, kept)]
    sources += [(record.position, record) for record in backed_up]
    for _, source in sorted(sources, key=itemgetter(0)):
        try:
            record = await read_record(store, source) if isinstance(source, str) else source
        except Missing:
            continue  # It was just pruned, so a backup supersedes it.
        except Damaged as error:
            unreadable.append(error)
            continue
        if groups.isdisjoint(record.groups):
            continue  # It is of another cluster with the same name.
        # A rebuilt map forgets old groups, so later records may have only the new ones.
        groups |= record.groups
        # A round records the accounts just before it reads the logs, so going back would lose its record.
        restored = restored or RestoredAccounts(point.requested_ms or point.time_ms)
        restored.add(record)
        restored.is_archived |= isinstance(source, str)
        while unreadable:
            warn(f"a record of the users is skipped, so check `shardkv admin user list`: {unreadable.pop()}")
    if unreadable:
        raise Damaged(
            f"{unreadable[-1]}. It is the newest record of users and revocations. To restore without it, "
            "delete that object, and afterwards repeat the latest removals and revocations"
        )
    return restored


async def _records_in_backups(
    store: Store, point: RestorePoint, warn: Callable[[str], None]
) -> list[AccountRecord]:
    """The accounts in the restored backup and in all later ones."""
    by_chunk: dict[str, AccountRecord] = {}
    backups = point.cluster.backups
    for manifest in backups[backups.index(point.manifest) :]:
        if manifest.controllers and manifest.controllers not in by_chunk:
            try:
                by_chunk[manifest.controllers] = await record_in_backup(store, manifest)
            except Damaged as error:
                warn(f"the users and revocations of backup {manifest.id} are skipped: {error}")
    return list(by_chunk.values())
