"""A restore into a cluster with users: `--merge-users` adds what it lacks, and changes nothing that it has."""

import asyncio
from types import SimpleNamespace
from unittest import mock

import pytest

from shardkv.admin.errors import Failed
from shardkv.admin.restore_settings import restore_users, warn_of_skipped_users
from shardkv.backup.manifest import BackupError, Damaged
from shardkv.cli.output import warn
from shardkv.shardctrler import shardctrler_pb2 as pb
from shardkv.shardctrler.access.accounts import FORCE_ADVICE, Accounts, Role
from shardkv.shardctrler.access.quotas import Quota
from shardkv.shardctrler.rejections import AdminRejection, RejectionCode
from shardkv.wire.security.secrets import Verifier
from tests.shardctrler.sample_messages import request
from tests.sim.processes import CONTROLLER
from tests.sim.world import World, in_world


def user(name, role, token, *prefixes):
    return pb.SetUser(
        name=name, create=True, role=role, prefixes=prefixes, verifier=Verifier.of(token).encode()
    )


def test_the_cluster_wins_and_revocations_are_united(capsys) -> None:
    saved = Accounts().with_revocations(request(1), "")
    for each in (("root", "read-write"), ("old", "admin"), ("both", "read-write")):
        saved = saved.with_user(user(*each, "saved"))
    saved = saved.with_user(user("app", "read-write", "saved", b"app/")).with_access_control(True)
    for whose in ({"user": "root"}, {"user": "app"}, {"user": "both"}, {"prefix": b"a"}, {"prefix": b"b"}):
        saved = saved.with_quota(pb.Quota(operations=1, **whose))
    state = pb.ExportedState(format=1, accounts=saved.encode()).SerializeToString()
    store = SimpleNamespace(get_chunk=mock.AsyncMock(return_value=state))

    @in_world(groups=(1,), controllers=1, replicas=1)
    async def scenario(world: World) -> None:
        machine = (await world.leader(CONTROLLER)).controller.machine
        manifest = SimpleNamespace(controllers="digest")
        await warn_of_skipped_users(world, store, manifest, None, warn)
        assert "--merge-users" not in capsys.readouterr().err
        for change in (
            {"set_user": user("root", "admin", "own")},
            {"set_user": user("both", "read-only", "own")},
            {"set_quota": pb.Quota(user="both", operations=2)},
            {"set_quota": pb.Quota(prefix=b"b", operations=2)},
            {"revoke": request(2).SerializeToString()},
        ):
            await world.controller.admin(pb.AdminRequest(**change), 60.0)
        own = machine.accounts.users
        await warn_of_skipped_users(world, store, manifest, None, warn)
        assert "repeat the command with --merge-users" in capsys.readouterr().err
        done, left = await restore_users(world, store, manifest, is_merging=False)
        assert "with --merge-users" in left and machine.accounts.users == own
        for added in ("2 users and 2 quotas", "0 users and 0 quotas"):
            done, left = await restore_users(world, store, manifest, is_merging=True)
            assert f"added {added}" in done and "restored 1 revocation" in done
            assert "later users and revocations are missing" in left and "is OFF here" in left
            assert "the quota of 'root' was not added" in left and "user 'root'" not in left
        merged = machine.accounts
        assert merged.users == saved.users | own and merged.users["root"].role is Role.ADMIN
        assert merged.quotas.users == {"app": Quota(1), "both": Quota(2)}
        assert merged.quotas.prefixes == {b"a": Quota(1), b"b": Quota(2)}
        assert len(merged.revoked) == 2

    scenario()


@pytest.mark.parametrize("is_merging", [False, True])
def test_no_user_returns_without_the_revocations(is_merging: bool) -> None:
    saved = Accounts().with_revocations(request(1), "").with_user(user("app", "read-write", "saved"))
    state = pb.ExportedState(format=1, accounts=saved.encode()).SerializeToString()
    store, manifest = SimpleNamespace(get_chunk=mock.AsyncMock(return_value=state)), mock.Mock()

    @in_world(groups=(1,), controllers=1, replicas=1)
    async def scenario(world: World) -> None:
        server = (await world.leader(CONTROLLER)).controller
        rejection = AdminRejection(RejectionCode.UNSAFE, f"it would be locked out{FORCE_ADVICE}")
        server.host.preflight = guard = mock.AsyncMock(side_effect=rejection)
        with pytest.raises(Failed, match=r"stays closed.*locked out\. Once that is solved, repeat the restore"):
            await restore_users(world, store, manifest, is_merging)
        assert not server.machine.accounts.users
        sent = pb.Revoke.FromString(guard.call_args.args[0].revoke)
        assert sent.allows_silent and not sent.force

        server.host.preflight = mock.AsyncMock(return_value="")
        with mock.patch.object(server._admin, "allow_revocations", return_value="a controller was skipped"):
            _, left = await restore_users(world, store, manifest, is_merging)
        assert "a controller was skipped" in left
        assert server.machine.accounts.users == saved.users and server.machine.accounts.revoked == saved.revoked

    scenario()


def restore_unreadable_users(error: BackupError, is_merging: bool) -> tuple[str, str]:
    store = SimpleNamespace(get_chunk=mock.AsyncMock(side_effect=error))
    return asyncio.run(restore_users(None, store, mock.Mock(), is_merging))


@pytest.mark.parametrize(("kind", "is_merging"), [(BackupError, False), (BackupError, True), (Damaged, True)])
def test_a_restore_fails_if_it_cannot_read_which_certificates_are_revoked(kind, is_merging: bool) -> None:
    with pytest.raises(BackupError, match=r"not read: no chunk\. Repeat the restore"):
        restore_unreadable_users(kind("no chunk"), is_merging)


def test_corrupt_users_do_not_keep_a_plain_restore_from_its_keys() -> None:
    _, warning = restore_unreadable_users(Damaged("no chunk"), is_merging=False)
    assert "revocations and access control were not restored: no chunk" in warning
