"""A revocation locks out no replica by mistake, and no copy of the users loses one."""

import asyncio
import os
from unittest import mock

import pytest

from shardkv.access.accounts import AccountsFollower
from shardkv.shardctrler import shardctrler_pb2 as pb
from shardkv.shardctrler.access.accounts import Accounts
from shardkv.shardctrler.rejections import AdminRejection
from shardkv.wire.calls import Unreachable, ok_reply
from shardkv.wire.status import Certificates, ReplicaStatus
from shardkv_ops.admin.access.revocations import read_directory, read_given, select
from shardkv_ops.process.certificates import Authority
from shardkv_ops.process.cluster_wide.preflight import PreflightChecks
from shardkv_ops.process.cluster_wide.revocation_checks import check_revocation
from tests.doubles import dialer_double
from tests.shardctrler.sample_messages import request
from tests.sim.processes import CONTROLLER
from tests.sim.world import World, in_world

REVOKING = Accounts().with_revocations(request(1), "")
(ID,) = REVOKING.revoked


def test_a_replica_that_is_silent_or_uses_the_certificate_needs_force() -> None:
    status = ok_reply(ReplicaStatus(revoked_certificates=0, certificates=Certificates(id=ID.hex())).encode())

    async def only_controllers(address, method, *_):
        if method != "ctl.status":
            raise Unreachable("it is down")
        return status

    @in_world(groups=(1,), controllers=1, replicas=1)
    async def scenario(world: World) -> None:
        server = (await world.leader(CONTROLLER)).controller
        everyone = dialer_double(mock.AsyncMock(return_value=status))
        await check_revocation(server, everyone, [bytes(16)], force=False)
        for dialer, ids, cause in (
            (everyone, [ID], "would be locked out"),
            (dialer_double(only_controllers), [], "does not reply"),
        ):
            with pytest.raises(AdminRejection, match=cause):
                await check_revocation(server, dialer, ids, force=False)
            await check_revocation(server, dialer, ids, force=True)
        # A restore goes on without a silent process, but locks out no replica.
        silent = dialer_double(only_controllers)
        await check_revocation(server, silent, [], force=False, allows_silent=True)
        with pytest.raises(
            AdminRejection, match="would be locked out: give it a new certificate, or replace it"
        ):
            await check_revocation(server, silent, [ID], force=False, allows_silent=True)

        # A rebuilt map gets the revocations of all groups, not only those of the newest copy.
        reports = [pb.Holdings(accounts=each.encode()) for each in (REVOKING, Accounts(version=5))]
        assert Accounts.decode(server.foreign_groups._newest_users(reports)[0]).revoked == REVOKING.revoked

    scenario()


@in_world(groups=(1,), controllers=3, replicas=1)
async def test_a_late_process_prevents_no_revocation_and_a_frozen_one_hardly_delays_a_forced_one(world) -> None:
    server, clock = (await world.leader(CONTROLLER)).controller, asyncio.get_running_loop().time

    async def call(address, method, payload, timeout):
        if address == "ctl-3:1":
            await asyncio.sleep(min(delay, timeout))
            if delay > timeout:
                raise Unreachable("it timed out")
        return ok_reply(ReplicaStatus(revoked_certificates=0).encode())

    async def seconds_to_check(**options) -> float:
        began, revoke = clock(), request(1, **options).SerializeToString()
        await PreflightChecks(server, dialer_double(call), None).check(pb.AdminRequest(revoke=revoke))
        return clock() - began

    delay = 3.0
    assert await seconds_to_check() == pytest.approx(delay, abs=0.1)
    delay = 60.0
    assert await seconds_to_check(force=True) < 1.1 and await seconds_to_check(allows_silent=True) < 1.1
    with pytest.raises(AdminRejection, match=r"ctl-3:1 does not reply.*: start it, .*\. With --force"):
        await seconds_to_check()


def test_a_stored_copy_keeps_its_revocations_when_newer_users_arrive() -> None:
    async def main():
        store = mock.AsyncMock()
        follower = AccountsFollower(None, store, secured=True)
        await follower.update(REVOKING)
        await follower.update(Accounts(version=5))
        return AccountsFollower(store.call_args.args[0], store, secured=True)

    restarted = asyncio.run(main())
    assert restarted.accounts.version == 5 and ID in restarted.revoked


def test_keep_newest_spares_the_renewed_certificate(tmp_path) -> None:
    Authority(tmp_path).for_user("app", tmp_path / "app")
    (earlier,) = read_given(tmp_path / "app.pem")
    os.utime(*(tmp_path / "issued").iterdir(), (1, 1))  # Two files may get the same time from a coarse clock.
    Authority(tmp_path).for_user("app", tmp_path / "app")
    chosen = select(read_directory(tmp_path), [], ["app"], keep_newest=True)
    assert [each.revocation for each in chosen] == [earlier.revocation]
