"""Restores what a backup has besides keys: the retention rule, the accounts and access control.

The cluster rejects clients until a restore is complete, and only until then can the restore be repeated. So a
failure that must keep the cluster closed raises an error, and any other becomes a warning.
"""

import asyncio
from collections.abc import Callable
from dataclasses import replace

from shardkv.shardctrler import shardctrler_pb2 as ctl
from shardkv.shardctrler.access.accounts import Accounts, Role
from shardkv.shardctrler.client import AccessDenied, AdminRefused, BadQuery, ControllerUnavailable
from shardkv.shardctrler.shard_map import Retention
from shardkv.wire.rpc.status import fetch_status
from shardkv.wire.security.sealing import sealed_verifier
from shardkv.wire.security.tls import Tls
from shardkv.wire.util.polling import Polls
from shardkv.wire.util.text import plural
from shardkv_addons.backup.admin.common import CONTROLLER_TIMEOUT_SECONDS, FindLogin
from shardkv_addons.backup.manifest import BackupError, Damaged, Manifest
from shardkv_addons.backup.restoring.restored_accounts import RestoredAccounts
from shardkv_addons.backup.stores.store import Store
from shardkv_ops.admin.access.tokens import new_token, verifier_of
from shardkv_ops.admin.access.unconfirmed import unconfirmed_warning
from shardkv_ops.admin.data.retention import format_period, format_size, set_rule
from shardkv_ops.admin.errors import Failed
from shardkv_ops.admin.session import Session
from shardkv_ops.process.revocation_records import directories_near, read_revocations

LATER_REVOCATIONS = (
    "revocations made after the backup were not restored, unless a later backup or the directory of your "
    "--tls-ca has them: check `shardkv admin revoke --list`, and repeat those that are missing"
)
DISABLED_USERS = (
    "the restored users are DISABLED, because users, tokens and certificates that were withdrawn after "
    "{record} are not known. Check `shardkv admin user list` and `shardkv admin revoke --list`, and repeat "
    "those changes. Then run `shardkv admin user enable --all`, or give it names"
)
NO_ACCOUNTS = (
    "this backup has no users, quotas and access control: `shardkv admin user add` and `shardkv admin quota "
    "set` create them, and `shardkv admin access enable` turns access control on"
)
CONFIRMATION_SECONDS = 60.0  # All processes must enforce access control within this time.
CONFIRMATION_BACKOFF_SECONDS = 1.0


async def restore_retention(
    session: Session,
    store: Store,
    manifest: Manifest,
    logged: ctl.Retention | None,
    warn: Callable[[str], None],
) -> str:
    """Restore the retention rule, unless the cluster has one. Returns a message about the resulting rule.

    `logged` is the rule that the replayed logs have, which replaces that of the backup.
    """
    try:
        rule = logged
        if rule is None:
            state = await store.get_chunk(manifest.controllers) if manifest.controllers else b""
            rule = ctl.ExportedState.FromString(state).config.retention
        if not rule.prefixes:
            return ""
        restored = Retention(tuple(rule.prefixes), rule.minutes, rule.max_bytes)
        existing = (await session.controller.query(None, CONTROLLER_TIMEOUT_SECONDS)).retention
        if existing is None:
            await set_rule(session, rule, CONTROLLER_TIMEOUT_SECONDS)
    except (AdminRefused, AccessDenied, ControllerUnavailable, BackupError, Failed) as error:
        warn(f"check the retention rule with `shardkv admin retain`, because it may be missing: {error}")
        return ""
    limits = f"for {format_period(restored)}, up to {format_size(restored)} in each group"
    if existing in (None, restored):  # An interrupted restore may have set it.
        return f"restored the retention rule: {restored.describe_keys()} {limits}"
    return f"the cluster keeps its own retention rule, instead of this one: {restored.describe_keys()} {limits}"


def accounts_to_restore(manifest: Manifest, restored: RestoredAccounts | None, is_merging: bool) -> Accounts:
    """What to add to the cluster's accounts. `restored` is from `read_accounts`. Raises BackupError."""
    if restored is not None:
        saved = restored.accounts()
        return saved if is_merging else Accounts(enabled=saved.enabled, revoked=saved.revoked)
    if not manifest.controllers:
        return Accounts()
    if is_merging:
        raise Damaged(
            f"the users and revocations of backup {manifest.id} are corrupt or missing. Choose another backup, "
            "or give --no-merge-users to restore only the keys, with access control on"
        )
    return Accounts(enabled=True)  # Access control may have been on.


def with_recorded_revocations(saved: Accounts, tls: Tls | None) -> Accounts:
    """Add the revocations in the directory of the caller's CA, which a backup may lack."""
    directories = directories_near([tls.ca]) if tls is not None else []
    recorded = {each.id: each for directory in directories for each in read_revocations(directory)}
    return replace(saved, revoked=recorded | saved.revoked)


async def enables_access_control(session: Session, saved: Accounts) -> bool:
    """Whether the restore turns access control on. Only an interrupted one leaves it on without an admin."""
    if not saved.enabled:
        return False
    before = await session.controller.users(CONTROLLER_TIMEOUT_SECONDS)
    has_admin = any(user["role"] == Role.ADMIN.value and "disabled" not in user for user in before["users"])
    return not (before["enabled"] and has_admin)


async def renew_restored_secret(session: Session, saved: Accounts, is_newly_enabled: bool) -> str:
    """Renew the secret as `access enable` does, or if the old cluster had withdrawn it. Returns a warning.

    This must be the last call of a restore, whose own login may be a copy of that secret.
    """
    if not is_newly_enabled and not saved.withdrawn_secrets:
        return ""
    only_ids = [] if is_newly_enabled else [bytes.fromhex(id) for id in saved.withdrawn_secrets]
    try:
        await session.controller.renew_secret(CONTROLLER_TIMEOUT_SECONDS, is_required=True, only_ids=only_ids)
    except (BadQuery, AccessDenied, ControllerUnavailable) as error:
        return f"the old secret keeps an admin's permissions until it is renewed: {error}"
    return ""


async def restore_users(
    session: Session,
    saved: Accounts,
    is_archived: bool = False,
    tls: Tls | None = None,
    encryption_login: FindLogin = lambda: None,
) -> tuple[str, str]:
    """Add revocations, disabled users and quotas to the cluster's own, and enable access control if it was on.

    `is_archived` says whether the archiver has recorded the accounts. Returns a message about what was
    restored, and one about what is left to do. Raises Failed or BackupError if the cluster must stay closed.
    """
    revocations_done = revocations_warning = users_done = users_warning = ""
    # A withdrawn secret would be renewed at once, and may be the one with which this restore has logged in.
    revoked = [each for each in saved.revoked.values() if not each.secret_ids]
    if revoked:
        # The import is late, because it needs the package cryptography.
        from shardkv_ops.admin.access.revocations import restore_revocations

        # Revocations come first, and their failure ends the restore before it opens the cluster. So no revoked
        # certificate ever reads the data.
        revocations_done, revocations_warning = await restore_revocations(
            session.controller, revoked, tls, CONTROLLER_TIMEOUT_SECONDS
        )
    later_changes = LATER_REVOCATIONS if tls is not None else ""
    if saved.users or saved.quotas.encode() or saved.enabled:
        try:
            before = await session.controller.users(CONTROLLER_TIMEOUT_SECONDS)
            users_warning = await _add_accounts(session, saved, before["enabled"], encryption_login)
            after = await session.controller.users(CONTROLLER_TIMEOUT_SECONDS)
        except (AdminRefused, AccessDenied, ControllerUnavailable) as error:
            raise BackupError(
                "the cluster stays closed, because users, quotas and access control were not restored: "
                f"{error}. Once that is solved, repeat the restore"
            ) from None
        disabled = sum("disabled" in user for user in after["users"])
        users_done = f"restored {plural(disabled, 'user')} and {plural(len(saved.quotas.encode()), 'quota')}"
        if before["users"]:
            users_done += "; existing users and quotas are unchanged"
        users_done += f"; access control is {'on' if after['enabled'] else 'off'}"
        if disabled:
            record = "the archiver's last round" if is_archived else "the newest backup"
            later_changes = DISABLED_USERS.format(record=record)
    warnings = users_warning, revocations_warning, unconfirmed_warning(session.controller), later_changes
    return _join(users_done, revocations_done), _join(*warnings)


async def _add_accounts(session: Session, saved: Accounts, was_enabled: bool, login: FindLogin) -> str:
    """Send the accounts until every process requires a login. Returns the controllers' warning, if any.

    A repetition changes nothing, but makes the controllers wait for the processes again.
    """
    controller = session.controller
    encoded = replace(saved, revoked={}).encode()
    async for _ in Polls(CONFIRMATION_SECONDS, CONFIRMATION_BACKOFF_SECONDS):
        request = ctl.AdminRequest(restore_accounts=sealed_verifier(encoded, login()))
        _, warning = await controller.change(request, CONTROLLER_TIMEOUT_SECONDS)
        lagging = list(controller.unconfirmed) if saved.enabled else []
        if was_enabled:
            # A dead machine must not prevent a restore. But an interrupted restore may have enabled access
            # control, so a process that runs and lags behind may still have it off.
            statuses = await asyncio.gather(*(fetch_status(session.dialer, at, "kv.status") for at in lagging))
            lagging = [address for address, status in zip(lagging, statuses, strict=True) if status]
        if not lagging:
            return warning
    raise BackupError(
        f"the cluster stays closed, because {', '.join(lagging)} may not enforce access control yet: "
        "`shardkv status` shows why. Then repeat the restore"
    )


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


def _join(*messages: str) -> str:
    return "; ".join(message for message in messages if message)
