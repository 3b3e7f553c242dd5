"""The rules of revocations: the stored list, the choice of certificates, and the check of the processes."""

from pathlib import Path

import pytest

from shardkv.shardctrler import shardctrler_pb2 as pb
from shardkv.shardctrler.access.accounts import MAX_REVOCATION_BYTES, MAX_REVOCATIONS, Accounts
from shardkv.shardctrler.features import POLICY_LEVEL
from shardkv.shardctrler.rejections import AdminRejection
from shardkv.wire.util.steps import run_at_once
from shardkv_ops.admin.access.revocations import read_directory, read_given, restore_revocations, select
from shardkv_ops.admin.errors import Failed
from shardkv_ops.process.certificates import Authority
from tests.shardctrler.sample_messages import request
from tests.sim.processes import CONTROLLER
from tests.sim.world import World, in_world


def test_the_list_is_bounded_and_only_grows() -> None:
    one = Accounts().with_revocations(request(1), "")
    assert one.with_revocations(request(1), "") is one
    assert Accounts.decode(one.encode()) == one
    for version in (0, 1, 2):  # An older release stores the accounts without their revocations.
        assert Accounts(version).united(one).revoked == one.united(Accounts(version)).revoked == one.revoked
    with pytest.raises(AdminRejection, match="at most"):
        one.with_revocations(request(*range(2, MAX_REVOCATIONS + 2)), "")


def test_the_list_can_be_filled_to_its_limit() -> None:
    full = Accounts().with_revocations(request(*range(MAX_REVOCATIONS)), "")
    assert len(full.revoked) == MAX_REVOCATIONS


def test_a_revocation_needs_a_whole_id_and_names_of_a_bounded_size() -> None:
    longest = "u" * (MAX_REVOCATION_BYTES - 21)  # The id and the encoding take the rest.
    assert request(1, user=longest).certificates[0].ByteSize() == MAX_REVOCATION_BYTES
    assert Accounts().with_revocations(request(1, user=longest), "").revoked
    wrong_ids = [pb.Revoke(certificates=[{"id": bytes(size)}]) for size in (15, 17)]
    for malformed in (request(1, user=longest + "u"), *wrong_ids):
        with pytest.raises(AdminRejection, match="malformed, or its names are too long"):
            Accounts().with_revocations(malformed, "")


@pytest.mark.parametrize(("version", "is_enabled"), [(0, True), (1, True), (2, False)])
def test_another_copy_adds_its_revocations_but_replaces_the_rest_only_if_it_is_newer(
    version, is_enabled
) -> None:
    other = Accounts(version, revoked=Accounts().with_revocations(request(1), "").revoked)
    united = Accounts(version=1, enabled=True).united(other)
    assert (united.enabled, united.revoked) == (is_enabled, other.revoked)


def test_the_last_admin_keeps_a_certificate_unless_forced() -> None:
    accounts = (
        Accounts().with_user(pb.SetUser(name="root", create=True, role="admin")).with_access_control(True)
    )
    own = (1).to_bytes(16)
    for user in ("root", "its certificate has another name"):
        with pytest.raises(AdminRejection, match="no admin"):
            accounts.with_revocations(request(1, user=user, caller=own), "root")
    for fields in ({"caller": own, "force": True}, {"caller": own, "certified": ["root"]}, {"caller": b"new"}):
        assert accounts.with_revocations(request(1, user="root", **fields), "root").revoked


def test_mistaken_names_and_files_select_nothing(tmp_path: Path) -> None:
    Authority(tmp_path).ensure()
    Authority(tmp_path).for_node("c", ["::1", "localhost"])
    issued = read_directory(tmp_path)
    assert len(select(issued, ["0::1"], [], False)) == 1 and not select(issued, ["::1"], [], True)
    for nodes, users in ((["::1", "localhost"], []), ([], ["node"])):
        with pytest.raises(Failed, match="nothing is revoked"):
            select(issued, nodes, users, False)
    for name, cause in (("ca.pem", "of a CA"), ("ca.key", "not a certificate")):
        with pytest.raises(Failed, match=cause):
            read_given(tmp_path / name)


@in_world(groups=(1,), controllers=1, replicas=1)
async def test_a_backup_keeps_revocations(world: World) -> None:
    server = (await world.leader(CONTROLLER)).controller
    await world.controller.admin(pb.AdminRequest(revoke=request(2).SerializeToString()), 60.0)
    lines = await restore_revocations(world.controller, request(1).certificates, None, 60.0)
    assert lines == ("restored 1 revocation", "") and server.machine.level >= POLICY_LEVEL
    assert len(Accounts.decode(run_at_once(server.machine.export()).accounts).revoked) == 2
