"""Restores what a backup has besides keys: the retention rule, revocations, users and quotas.

The cluster rejects clients until a restore is complete, and only until then can the restore be repeated. So a
failure that must keep the cluster closed raises an error, and any other becomes a warning.
"""

from __future__ import annotations

from collections.abc import Callable
from contextlib import suppress
from functools import partial

from shardkv.admin.backups import CONTROLLER_TIMEOUT_SECONDS, FindLogin
from shardkv.admin.errors import Failed
from shardkv.admin.retention import set_rule
from shardkv.admin.session import Session
from shardkv.admin.tokens import new_token, verifier_of
from shardkv.admin.unconfirmed import unconfirmed_warning
from shardkv.backup.manifest import BackupError, Damaged, Manifest
from shardkv.backup.restoring.merge_users import merge_users
from shardkv.backup.restoring.restored_accounts import RestoredAccounts
from shardkv.backup.stores.store import Store
from shardkv.shardctrler import shardctrler_pb2 as ctl
from shardkv.shardctrler.access._lost_changes import WHAT_TO_REPEAT
from shardkv.shardctrler.client import AccessDenied, AdminRefused, BadQuery, ControllerUnavailable
from shardkv.shardctrler.rejections import RejectionCode
from shardkv.wire.security.tls import Tls

LATER_REVOCATIONS = (
    "revocations made after the backup were not restored, unless a later backup has them: check `shardkv admin "
    "revoke --list`, and repeat those that are missing"
)
LATER_USERS = (
    "users and tokens that were removed after the newest backup have returned, and later users and revocations "
    f"are missing: check `shardkv admin user list` and `shardkv admin revoke --list`, and {WHAT_TO_REPEAT}"
)
UNARCHIVED_CHANGES = (
    "any users, tokens and certificates that were withdrawn after the archiver's last round have returned: "
    f"check `shardkv admin user list` and `shardkv admin revoke --list`, and {WHAT_TO_REPEAT}"
)
BY_HAND = (
    "`shardkv admin user add` and `shardkv admin quota set` create them, and `shardkv admin access enable` "
    "turns access control on"
)


async def restore_retention(
    session: Session, store: Store, manifest: Manifest, warn: Callable[[str], None]
) -> None:
    """Restore the retention rule, unless the cluster has one."""
    try:
        state = await store.get_chunk(manifest.controllers) if manifest.controllers else b""
        rule = ctl.ExportedState.FromString(state).config.retention
        if not rule.prefixes:
            return
        config = await session.controller.query(None, CONTROLLER_TIMEOUT_SECONDS)
        if config.retention is None:
            await set_rule(session, rule, CONTROLLER_TIMEOUT_SECONDS)
    except (AdminRefused, AccessDenied, ControllerUnavailable, BackupError, Failed) as error:
        warn(f"check the retention rule with `shardkv admin retain`, because it may be missing: {error}")


async def warn_of_skipped_users(
    session: Session,
    store: Store,
    manifest: Manifest,
    accounts: RestoredAccounts | None,
    warn: Callable[[str], None],
) -> None:
    """Warn, while the restore can still be repeated, if the cluster will reject the backup's users."""
    if accounts is None and not manifest.controllers:
        return
    # The later steps of the restore report these errors.
    with suppress(AccessDenied, BadQuery, ControllerUnavailable, BackupError):
        saved = _accounts_in(await _state_to_restore(store, manifest, accounts))
        if not saved.users and not saved.quotas:
            return
        existing = await session.controller.users(CONTROLLER_TIMEOUT_SECONDS)
        if existing["users"]:
            warn(
                "! the cluster has users, so the backup's users and quotas will be skipped. To add them, press "
                "Ctrl-C and repeat the command with --merge-users. A completed restore cannot be repeated"
            )


async def restore_users(
    session: Session,
    store: Store,
    manifest: Manifest,
    is_merging: bool,
    accounts: RestoredAccounts | None = None,
    tls: Tls | None = None,
    encryption_login: FindLogin = lambda: None,
) -> tuple[str, str]:
    """Restore revocations, users and quotas: those in `accounts`, or else the backup's own.

    Returns a message about what was restored, and one about what was not. Raises Failed or BackupError if the
    cluster must stay closed.
    """
    if accounts is None and not manifest.controllers:
        return "", f"this backup has no users, quotas and access control: {BY_HAND}"
    try:
        state = await _state_to_restore(store, manifest, accounts)
    except BackupError as error:
        if isinstance(error, Damaged) and not is_merging:  # No repetition can help, and the keys are intact.
            return "", (
                f"users, quotas, revocations and access control were not restored: {error}. By hand, {BY_HAND}"
            )
        raise BackupError(f"the users and revocations were not read: {error}. Repeat the restore") from None

    revocations_done = revocations_warning = ""
    try:
        if _accounts_in(state).revoked:
            # The import is late, because it needs the package cryptography.
            from shardkv.admin.revocations import restore_revocations

            # Revocations come first, and their failure ends the restore before it opens the cluster. So no
            # revoked certificate ever reads the data.
            revocations_done, revocations_warning = await restore_revocations(
                session.controller, state, tls, CONTROLLER_TIMEOUT_SECONDS
            )
        add_users = partial(merge_users, session.controller) if is_merging else session.controller.import_state
        users_done, users_warning = await add_users(state, encryption_login(), CONTROLLER_TIMEOUT_SECONDS)
    except (AdminRefused, AccessDenied, ControllerUnavailable, BackupError, ValueError) as error:
        if is_merging:  # The cluster is still closed, so the restore can be repeated.
            raise BackupError(f"the users were not merged: {error}. Repeat the restore") from None
        users_done = ""
        users_warning = f"users, quotas and access control were not restored: {error}. By hand, {BY_HAND}"
        if isinstance(error, AdminRefused) and error.kind == RejectionCode.USER_EXISTS:
            users_warning += ". Or restore into an empty cluster again, with --merge-users"

    is_archived = accounts is not None and accounts.is_archived
    has_users = is_merging or bool(users_done)
    unknown_changes = _describe_unknown_changes(has_users, is_archived, has_tls=tls is not None)
    warnings = users_warning, revocations_warning, unconfirmed_warning(session.controller), unknown_changes
    return _join(users_done, revocations_done), _join(*warnings)


async def import_user(session: Session, user: ctl.User, encryption_login: FindLogin) -> str:
    """Create a user of shardkv 0.1, and return its new token."""
    token = new_token()
    change = ctl.SetUser(
        name=user.name,
        create=True,
        role=user.role,
        verifier=verifier_of(token, encryption_login()),
        set_prefixes=True,
        prefixes=user.prefixes,
    )
    try:
        await session.controller.change(ctl.AdminRequest(set_user=change), CONTROLLER_TIMEOUT_SECONDS)
    except AdminRefused:  # An interrupted run has created the user, and has not printed its token.
        change.create = False
        await session.controller.change(ctl.AdminRequest(set_user=change), CONTROLLER_TIMEOUT_SECONDS)
    return token


async def _state_to_restore(store: Store, manifest: Manifest, accounts: RestoredAccounts | None) -> bytes:
    """The `ExportedState` with the given accounts, or else with the backup's own. Raises BackupError."""
    return accounts.exported_state() if accounts is not None else await store.get_chunk(manifest.controllers)


def _accounts_in(state: bytes) -> ctl.Accounts:
    return ctl.Accounts.FromString(ctl.ExportedState.FromString(state).accounts)


def _describe_unknown_changes(has_users: bool, is_archived: bool, has_tls: bool) -> str:
    """Warn of access that may have been withdrawn after the newest record of the accounts."""
    if not has_users and not has_tls:
        return ""  # No user has returned, and the cluster has no certificates to revoke.
    if is_archived:
        return UNARCHIVED_CHANGES
    return LATER_USERS if has_users else LATER_REVOCATIONS


def _join(*messages: str) -> str:
    return "; ".join(message for message in messages if message)
