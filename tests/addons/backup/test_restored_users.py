"""A restore adds disabled users, quotas and access control, and changes nothing that the cluster has."""

import asyncio
from types import SimpleNamespace
from unittest import mock

import pytest

from shardkv.access.callers import authenticate_token, user_of
from shardkv.shardctrler import shardctrler_pb2 as pb
from shardkv.shardctrler.access import accounts as accounts_module
from shardkv.shardctrler.access.accounts import FORCE_ADVICE, Accounts, Role
from shardkv.shardctrler.access.quotas import Quota
from shardkv.shardctrler.features import DISABLED_USERS_LEVEL
from shardkv.shardctrler.rejections import AdminRejection, RejectionCode
from shardkv.wire.security.auth import Caller, Login
from shardkv.wire.security.secrets import Verifier
from shardkv_addons.backup.admin.restore_settings import accounts_to_restore, restore_users
from shardkv_addons.backup.history.account_records import AccountRecord
from shardkv_addons.backup.manifest import BackupError, Damaged
from shardkv_addons.backup.restoring.restored_accounts import RestoredAccounts
from shardkv_ops.admin.errors import Failed
from tests.shardctrler.sample_messages import request
from tests.sim.processes import CONTROLLER
from tests.sim.workloads.console import Console
from tests.sim.world import World, in_world


def user(name, role, token, *prefixes):
    return pb.SetUser(
        name=name, create=True, role=role, prefixes=prefixes, verifier=Verifier.of(token).encode()
    )


SAVED = (
    Accounts()
    .with_user(user("old", "admin", "saved"))
    .with_user(user("app", "read-write", "saved", b"app/"))
    .with_quota(pb.Quota(user="app", operations=1))
    .with_access_control(True)
)
RESTORED = Accounts().with_restored(SAVED.encode())


def session_of(world):
    return SimpleNamespace(controller=world.controller, dialer=world._dialer)


def folded(accounts):
    restored = RestoredAccounts(0)
    restored.add(AccountRecord(accounts, 1, 0, set()))
    return restored


def can_log_in(accounts, name):
    """Whether the user is admitted with its token, and with a certificate."""
    by_token = authenticate_token(accounts, "?", Login(name, "saved"))
    return [user_of(accounts, caller) is not None for caller in (by_token, Caller("?", user=name))]


def test_a_restored_user_logs_in_only_once_it_is_enabled() -> None:
    assert RESTORED.enabled and Accounts.decode(RESTORED.encode()) == RESTORED
    assert can_log_in(RESTORED, "app") == can_log_in(RESTORED, "old") == [False, False]
    enabled = RESTORED.with_enabled_users(["app"])
    assert can_log_in(enabled, "app") == [True, True] and can_log_in(enabled, "old") == [False, False]
    assert enabled.users["app"] == SAVED.users["app"] and enabled.quotas == SAVED.quotas
    assert enabled.with_restored(SAVED.encode()) is enabled
    with pytest.raises(AdminRejection, match="no user 'other'"):
        RESTORED.with_enabled_users(["app", "other"])


def test_a_release_that_does_not_know_disabled_users_sees_none_of_them() -> None:
    known_fields = pb.Accounts.FromString(RESTORED.encode())
    known_fields.ClearField("disabled_users")
    assert known_fields.enabled and not known_fields.users


def test_a_disabled_user_can_be_changed_or_removed_and_keeps_its_name() -> None:
    changed = RESTORED.with_user(pb.SetUser(name="app", role="read-only"))
    changed = changed.with_quota(pb.Quota(user="app", operations=2))
    assert changed.disabled_users["app"].role is Role.READ_ONLY and not changed.users
    removed = RESTORED.without_user("app")
    assert list(removed.all_users) == ["old"] and not removed.quotas.users
    with pytest.raises(AdminRejection, match="already exists"):
        RESTORED.with_user(user("app", "admin", "new"))
    with pytest.raises(AdminRejection, match="already has users"):
        RESTORED.imported(pb.ExportedState(accounts=SAVED.encode()).SerializeToString())


def test_only_a_cluster_without_an_enabled_admin_may_stay_without_one() -> None:
    assert RESTORED.with_revocations(request(1), "").revoked
    with pytest.raises(AdminRejection, match="no user would be an admin"):
        RESTORED.with_enabled_users(["old"]).without_user("old")


def test_invalid_accounts_are_rejected(monkeypatch) -> None:
    with pytest.raises(AdminRejection, match="malformed"):
        Accounts().with_restored(b"\xff")
    monkeypatch.setattr(accounts_module, "MAX_USERS", 2)
    with pytest.raises(AdminRejection, match="would be 3 users"):
        Accounts().with_user(user("root", "admin", "own")).with_restored(SAVED.encode())
    with pytest.raises(AdminRejection, match="already 2 users"):
        RESTORED.with_user(user("root", "admin", "own"))


def test_a_backup_of_disabled_users_restores_them() -> None:
    assert folded(RESTORED).accounts().users == SAVED.users


def test_without_its_users_a_restore_still_closes_the_cluster() -> None:
    manifest = SimpleNamespace(id="b1", controllers="digest")
    saved = SAVED.with_revocations(request(1), "")
    assert accounts_to_restore(manifest, folded(saved), False) == Accounts(enabled=True, revoked=saved.revoked)
    with pytest.raises(Damaged, match="--no-merge-users"):
        accounts_to_restore(manifest, None, True)
    assert accounts_to_restore(manifest, None, False) == Accounts(enabled=True)


@in_world(groups=(1,), controllers=1, replicas=1)
async def test_the_cluster_wins_and_revocations_are_united(world: World) -> None:
    saved = SAVED.with_revocations(request(1), "")
    for name in ("root", "both"):
        saved = saved.with_user(user(name, "read-write", "saved"))
    for whose in ({"user": "root"}, {"user": "both"}, {"prefix": b"a"}, {"prefix": b"b"}):
        saved = saved.with_quota(pb.Quota(operations=1, **whose))
    machine = (await world.leader(CONTROLLER)).controller.machine
    for change in (
        {"set_user": user("root", "admin", "own")},
        {"set_user": user("both", "read-only", "own")},
        {"set_quota": pb.Quota(user="both", operations=2)},
        {"set_quota": pb.Quota(prefix=b"b", operations=2)},
        {"revoke": request(2).SerializeToString()},
    ):
        await world.controller.admin(pb.AdminRequest(**change), 60.0)
    own = machine.accounts.users
    for is_archived in (False, True):
        done, left = await restore_users(session_of(world), saved, is_archived)
        assert "restored 2 users" in done and "access control is on" in done and "restored 1 revocation" in done
        assert "`shardkv admin user enable --all`" in left
        assert ("the archiver's last round" in left) == is_archived
    merged = machine.accounts
    assert merged.enabled and merged.users == own and merged.disabled_users == SAVED.users
    assert merged.quotas.users == {"app": Quota(1), "both": Quota(2)}
    assert merged.quotas.prefixes == {b"a": Quota(1), b"b": Quota(2)}
    assert len(merged.revoked) == 2 and machine.level >= DISABLED_USERS_LEVEL


@in_world(groups=(1,), controllers=1, replicas=1)
async def test_an_admin_lists_and_enables_the_restored_users(world: World) -> None:
    console, machine = Console(world), (await world.leader(CONTROLLER)).controller.machine
    await restore_users(session_of(world), SAVED)
    assert "`shardkv admin user enable`: app, old" in (await console.type("admin", "user", "list")).stdout
    for words, exit_code, enabled in (
        ([], 2, []),
        (["app", "absent"], 1, []),
        (["app"], 0, ["app"]),
        (["app"], 0, ["app"]),
        (["--all"], 0, ["app", "old"]),
        (["--all"], 0, ["app", "old"]),
    ):
        done = await console.type("admin", "user", "enable", *words)
        assert (done.exit_code, sorted(machine.accounts.users)) == (exit_code, enabled), done.output
    assert "disabled" not in (await console.type("admin", "user", "list")).stdout


@in_world(groups=(1,), controllers=1, replicas=1)
async def test_no_user_returns_without_the_revocations(world: World) -> None:
    saved = SAVED.with_revocations(request(1), "")
    server = (await world.leader(CONTROLLER)).controller
    rejection = AdminRejection(RejectionCode.UNSAFE, f"it would be locked out{FORCE_ADVICE}")
    server.host.preflight = guard = mock.AsyncMock(side_effect=rejection)
    with pytest.raises(Failed, match=r"stays closed.*locked out\. Once that is solved, repeat the restore"):
        await restore_users(session_of(world), saved)
    assert not server.machine.accounts.all_users
    sent = pb.Revoke.FromString(guard.call_args.args[0].revoke)
    assert sent.allows_silent and not sent.force
    with pytest.raises(BackupError, match=r"stays closed.*access control were not restored"):
        await restore_users(session_of(world), SAVED)

    server.host.preflight = mock.AsyncMock(return_value="a controller was skipped")
    _, left = await restore_users(session_of(world), saved)
    assert "a controller was skipped" in left
    restored = server.machine.accounts
    assert restored.disabled_users == saved.users and restored.revoked == saved.revoked


@pytest.mark.costly
@in_world(groups=(1,), controllers=1, users=True)
async def test_a_restore_waits_until_every_replica_enforces_access_control(world: World) -> None:
    frozen = world.of(1)[0]
    frozen.host.pause()
    restoring = asyncio.create_task(restore_users(session_of(world), SAVED))
    await asyncio.wait([restoring], timeout=20)
    assert not restoring.done()
    with pytest.raises(BackupError, match=f"{frozen.address} may not enforce access control"):
        await restoring

    # Now the cluster has access control, so a dead machine is no obstacle.
    world.kill(frozen, power=False)
    _, left = await restore_users(session_of(world), SAVED)
    assert f"not confirmed by {frozen.address}" in left
