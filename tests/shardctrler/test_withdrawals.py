"""The certificates of removed users, withdrawn secrets, and the credentials of decommissioned nodes."""

import asyncio
import ssl
from datetime import UTC, datetime
from pathlib import Path
from time import time
from types import SimpleNamespace
from unittest import mock

import pytest

from shardkv.access.callers import user_of
from shardkv.shardctrler import shardctrler_pb2 as pb
from shardkv.shardctrler.access.accounts import MAX_REVOCATIONS, NO_TOKEN, Accounts
from shardkv.shardctrler.client import AdminRefused, BadQuery
from shardkv.shardctrler.nodes_pb2 import Node
from shardkv.shardctrler.rejections import AdminRejection, RejectionCode
from shardkv.wire.calls import Code, ok_reply, reject
from shardkv.wire.security.auth import Caller, issued_ms
from shardkv.wire.security.secrets import Verifier, key_id
from shardkv.wire.security.tls import BadCertificate, Tls, TlsFiles
from shardkv.wire.status import Certificates, ReplicaStatus
from shardkv_addons.backup.admin.restore_settings import (
    enables_access_control,
    renew_restored_secret,
    with_recorded_revocations,
)
from shardkv_ops.admin.access.revocations import read_given, remember_revocations
from shardkv_ops.process.certificates import Authority
from shardkv_ops.process.cluster_wide import lingering_access
from shardkv_ops.process.cluster_wide.lingering_access import RETRY_SECONDS, LingeringAccess
from shardkv_ops.process.secret_file import fresh_secret
from tests.shardctrler.sample_messages import request
from tests.sim.nodes.node_world import with_nodes
from tests.sim.processes import CONTROLLER
from tests.sim.workloads.console import Console
from tests.sim.world import in_world


class Cluster:
    """Gives the simulated controllers one secret, and runs their `LingeringAccess`."""

    def __init__(self, world, has_secret=True):
        self.world, self.secret = world, fresh_secret()
        self.can_renew = True
        self._tasks = []
        self.servers = [each.server for each in world.of(CONTROLLER) if each.server]
        for server in self.servers:
            if has_secret:
                server.host.secrets, server.host.renew_secret = lambda: [self.secret], self._renew
            self._tasks.append(asyncio.create_task(LingeringAccess(server, server.outward_dialer).run()))

    def __enter__(self):
        return self

    def __exit__(self, *_):
        for task in self._tasks:
            assert task.cancel(), task.exception()

    async def _renew(self):
        if not self.can_renew:
            return reject(Code.BAD_REQUEST, "a node does not reply")
        self.secret = fresh_secret()
        return ok_reply(b"")

    @property
    def accounts(self):
        return max((server.machine.accounts for server in self.servers), key=lambda each: each.version)

    async def change(self, **operation):
        """Returns the warning."""
        return (await self.world.controller.change(pb.AdminRequest(**operation), 10.0))[1]

    async def add_admins(self):
        for name in ("root", "ann"):
            await self.change(set_user=admin(name))
        await self.change(access_control={"enabled": True})


def admin(name):
    return pb.SetUser(name=name, create=True, role="admin", verifier=Verifier.of(name).encode())


# ---- The secret


@pytest.mark.parametrize(
    "operation",
    [
        {"remove_user": {"name": "ann"}},
        {"set_user": {"name": "ann", "role": "read-only"}},
        {"set_user": {"name": "ann", "verifier": Verifier.of("new").encode()}},
        {"set_user": {"name": "ann", "verifier": NO_TOKEN.encode()}},
    ],
    ids=["removal", "demotion", "new token", "no token"],
)
@in_world(groups=(1,))
async def test_a_renewal_that_fails_is_reported_until_a_later_leader_has_made_it(world, *, operation):
    with Cluster(world) as cluster:
        await cluster.add_admins()
        old, cluster.can_renew = cluster.secret, False
        assert "a node does not reply" in await cluster.change(**operation)
        try:
            repeated = await cluster.change(**operation)
        except AdminRefused as error:
            repeated = str(error)
        assert "The old secret keeps an admin's permissions" in repeated
        assert not await cluster.change(set_user=admin("bob")), "another user's change is complete"

        world.kill(next(each for each in world.of(CONTROLLER) if each.server.replica.is_leader))
        await asyncio.sleep(30)
        assert cluster.secret == old
        cluster.can_renew = True
        await asyncio.sleep(15)
        renewed = cluster.secret
        assert renewed != old
        if "set_user" in operation:
            assert not await cluster.change(**operation)
        await asyncio.sleep(30)
        assert cluster.secret == renewed


@in_world(groups=(1,))
async def test_no_renewal_follows_a_rejected_request_or_a_new_secret_by_hand(world):
    with Cluster(world) as cluster:
        await cluster.change(set_user=admin("root"))
        cluster.can_renew = False
        with pytest.raises(AdminRefused, match="still off"):
            await cluster.change(access_control={"enabled": True})
        with pytest.raises(BadQuery, match="does not reply"):
            await world.controller.renew_secret(10.0)
        assert not cluster.accounts.withdrawn_secrets

        assert await cluster.change(access_control={"enabled": True, "force": True})
        by_hand = cluster.secret = fresh_secret()
        cluster.can_renew = True
        await asyncio.sleep(30)
        assert cluster.secret == by_hand


@in_world(groups=(1,))
async def test_enabling_access_control_again_warns_of_the_old_secret_and_does_not_claim_that_it_is_off(world):
    with Cluster(world) as cluster:
        await cluster.change(set_user=admin("root"))
        cluster.can_renew = False
        await cluster.change(access_control={"enabled": True, "force": True})
        assert "The old secret keeps" in await cluster.change(access_control={"enabled": True})


@in_world(groups=(1,))
async def test_a_secret_is_recorded_as_withdrawn_even_if_its_renewal_succeeds_at_once(world):
    with Cluster(world) as cluster:
        await cluster.add_admins()
        old = cluster.secret
        assert not await cluster.change(remove_user={"name": "ann"})
        assert cluster.secret != old and key_id(old).hex() in cluster.accounts.withdrawn_secrets


@in_world(groups=(1,))
async def test_the_leader_polls_slowly_for_a_withdrawn_secret_until_every_process_has_replied(world):
    silent = world.of(1)[0]
    with (
        Cluster(world) as cluster,
        mock.patch.object(lingering_access, "take_census", wraps=lingering_access.take_census) as census,
    ):
        old = cluster.secret
        await world.crash(silent)
        await cluster.add_admins()
        renewed = cluster.secret
        await asyncio.sleep(6 * RETRY_SECONDS)
        assert 2 <= census.call_count <= 6 and cluster.secret == renewed

        await world.start(silent)  # It has missed the first renewal, but follows the next.
        silent.server.host.status = lambda: ReplicaStatus(
            secrets=[key_id(old if cluster.secret == renewed else cluster.secret).hex()]
        )
        await asyncio.sleep(3 * RETRY_SECONDS)
        assert cluster.secret != renewed
        census.reset_mock()
        await asyncio.sleep(3 * RETRY_SECONDS)
        assert not census.called


@in_world(groups=(1,))
async def test_a_restore_renews_the_secret_if_it_enables_access_control_or_the_secret_was_withdrawn(world):
    session = SimpleNamespace(controller=world.controller)

    async def renews(saved):
        before = cluster.secret
        assert not await renew_restored_secret(session, saved, await enables_access_control(session, saved))
        return cluster.secret != before

    def having_withdrawn(secret):
        return Accounts(enabled=True, revoked={bytes(16): pb.Revocation(secret_ids=[key_id(secret)])})

    assert not await renew_restored_secret(session, Accounts(), True), "this cluster has no secret yet"
    with Cluster(world) as cluster:
        assert not await renews(Accounts())
        assert await renews(Accounts(enabled=True))
        await cluster.add_admins()
        assert not await renews(having_withdrawn("another secret"))
        assert await renews(having_withdrawn(cluster.secret))

        old, cluster.can_renew = cluster.secret, False
        assert "a node does not reply" in await renew_restored_secret(session, Accounts(), True)
        cluster.can_renew = True
        await asyncio.sleep(15)
        assert cluster.secret != old


# ---- The certificates of a removed user


@in_world(groups=(1,))
async def test_a_certificate_from_before_a_removal_never_logs_in_as_a_later_user(world):
    def logs_in(accounts, name, certified_ms):
        return user_of(accounts, Caller(user=name, certified_ms=certified_ms)) is not None

    with Cluster(world, has_secret=False) as cluster:
        for server in cluster.servers:
            server.host.status = lambda: ReplicaStatus(certificates=Certificates())
        await cluster.add_admins()
        before_removal = cluster.accounts
        await cluster.change(remove_user={"name": "ann"})
        with pytest.raises(AdminRefused, match="no user would be an admin"):
            await cluster.change(remove_user={"name": "root"})
        await cluster.change(set_user=admin("ann"))
        assert (await world.controller.users(10.0))["revoked"] == []

        removed_ms = cluster.accounts.removed_ms["ann"]
        outdated = Accounts(version=99, users=before_removal.users)
        for accounts in (Accounts.decode(cluster.accounts.encode()), outdated.united(cluster.accounts)):
            assert not logs_in(accounts, "ann", removed_ms) and logs_in(accounts, "ann", removed_ms + 1)
            assert logs_in(accounts, "ann", None), "a token needs no new certificate"
            assert logs_in(accounts, "root", 0)


def test_only_our_own_certificates_are_known_to_be_backdated(tmp_path):
    before_ms = int(time() * 1000)
    Authority(tmp_path).for_user("ann", tmp_path / "ann")
    decoded = ssl._ssl._test_decode_cert(str(tmp_path / "ann.pem"))
    assert before_ms <= issued_ms(decoded) <= time() * 1000

    foreign = decoded | {"notBefore": "Jan  1 00:00:00 2030 GMT", "notAfter": "Jan  1 00:00:00 2031 GMT"}
    assert issued_ms(foreign) == 1000 * datetime(2030, 1, 1, tzinfo=UTC).timestamp()
    for year in (1, 1969):
        assert issued_ms(foreign | {"notBefore": f"Jan  1 00:00:00 {year} GMT"}) == 0


def test_removed_users_count_towards_the_limit_of_revocations_only_for_the_previous_release():
    full = Accounts().with_revocations(request(*range(1, MAX_REVOCATIONS + 1)), "")
    removal = pb.Revoke(certificates=[{"id": bytes(16), "removed_user": "ann", "removed_ms": 5}])
    assert full.with_revocations(removal, "").removed_ms == {"ann": 5}
    with pytest.raises(AdminRejection, match="at most"):
        full.with_revocations(removal, "", counts_all=True)


# ---- The directory of certificates


def test_old_and_new_folders_of_nodes_and_a_restore_get_the_recorded_revocations(tmp_path):
    def files(host):
        return Tls(pki / host / "node.pem", pki / host / "node.key", pki / host / "ca.pem")

    pki = tmp_path / "pki"
    authority = Authority(pki)
    authority.ensure()
    for host in ("stolen", "lost", "old"):
        authority.for_node("c", [host])
    stolen, lost = (read_given(files(host).cert)[0].revocation for host in ("stolen", "lost"))
    running = TlsFiles(files("old"))
    running.on_revocations = mock.Mock()

    assert "no directory" in remember_revocations([tmp_path / "stolen.pem"], [stolen])
    assert not remember_revocations([pki], [stolen])
    assert not remember_revocations([pki / "ca.pem"], [lost])
    authority.for_node("c", ["new"])
    asyncio.run(running.reload_if_changed())
    running.on_revocations.assert_called_once()
    for each in (running, TlsFiles(files("old")), TlsFiles(files("new"))):
        assert each.revoked == {stolen.id, lost.id}
    assert with_recorded_revocations(Accounts(), files("new")).revoked == {stolen.id: stolen, lost.id: lost}

    (pki / "revoked.json").write_text("[{")
    with pytest.raises(BadCertificate, match="corrupt"):
        authority.for_node("c", ["next"])


# ---- Decommissioned nodes


def certify(nodes, *serials):
    """Let the nodes report these certificates. With 0, a node has only the secret."""
    for node, serial in zip(nodes, serials, strict=True):
        certificate = request(serial).certificates[0].SerializeToString() if serial else b""
        node.agent.credentials = {"access": Node.HELD, "certificate": certificate}.copy


async def decommission(world, node):
    """Returns what has become of the node's access."""
    id = await world.admin(decommission=node.address)
    await world.until(lambda: world.table.nodes[id].state == Node.REMOVED)
    await asyncio.sleep(20)
    return world.table.nodes[id].access


@pytest.mark.costly
@with_nodes(slots=(1, 1, 1, 1, 1))
async def test_a_certificate_is_revoked_with_the_last_node_that_uses_it(world):
    certify(world.nodes, 1, 2, 3, 4, 4)
    await world.rest()
    with Cluster(world, has_secret=False) as cluster:
        assert await decommission(world, world.nodes[3]) == Node.SHARED
        assert not cluster.accounts.revoked
        world.lose_node(world.nodes[4])
        await asyncio.sleep(10)
        assert await decommission(world, world.nodes[4]) == Node.ENDED
        assert list(cluster.accounts.revoked) == [(4).to_bytes(16)]


@pytest.mark.costly
@with_nodes(slots=(1, 1, 1, 1))
async def test_a_decommission_warns_if_no_directory_records_its_revocation(world):
    certify(world.nodes, 1, 2, 3, 4)
    await world.rest()
    tls = SimpleNamespace(ca=Path("/nonexistent/ca.pem"))
    with (
        Cluster(world, has_secret=False),
        mock.patch("shardkv_ops.cli.operate.nodes.find_tls", return_value=tls),
    ):
        result = await Console(world).type("admin", "node", "decommission", world.nodes[3].address, "--wait")
    assert "its certificate is revoked" in result.stdout and "a new node accepts" in result.stderr


@pytest.mark.costly
@with_nodes()
async def test_the_certificate_of_a_pod_stays_valid_although_the_other_nodes_report_different_ones(world):
    pod = world.add_node(host="shardkv-3.shardkv.default.svc")
    await world.until(lambda: len(world.table.nodes) == 4)
    certify(world.nodes, 1, 2, 3, 4)
    await world.rest()
    with Cluster(world, has_secret=False) as cluster:
        assert await decommission(world, pod) == Node.SHARED
        assert not cluster.accounts.revoked


@pytest.mark.costly
@with_nodes(slots=(1, 1, 1, 1))
async def test_a_rejected_revocation_is_retried_unless_a_replica_uses_the_certificate(world):
    certify(world.nodes, 1, 2, 3, 4)
    await world.rest()
    reply = pb.AdminReply(refusal=RejectionCode.BAD_REQUEST, message="too many revocations")
    with Cluster(world, has_secret=False), mock.patch.object(LingeringAccess, "_revoke", return_value=reply):
        assert await decommission(world, world.nodes[3]) == Node.HELD
        reply.refusal = RejectionCode.UNSAFE
        await world.until(lambda: any(node.access == Node.SHARED for node in world.table.nodes.values()))


@pytest.mark.costly
@with_nodes(slots=(1, 1, 1, 1))
async def test_the_secret_of_a_decommissioned_node_is_renewed_once_that_is_possible(world):
    certify(world.nodes, 0, 0, 0, 0)
    await world.rest()
    with Cluster(world) as cluster:
        old, cluster.can_renew = cluster.secret, False
        assert await decommission(world, world.nodes[3]) == Node.HELD
        cluster.can_renew = True
        await asyncio.sleep(15)
        assert cluster.secret != old
        assert [node.access for node in world.table.nodes.values()].count(Node.ENDED) == 1


@pytest.mark.costly
@pytest.mark.parametrize("serial", [0, 3], ids=["secret", "certificate"])
@with_nodes(slots=(1, 1, 1, 1))
async def test_a_machine_with_a_new_disk_keeps_its_credentials(world, *, serial):
    certify(world.nodes, *((1, 2, 4, 3) if serial else (0, 0, 0, 0)))
    await world.rest()
    node = world.nodes[3]
    old_id = node.agent.node.id
    world.wipe_node(node)
    await world.until(lambda: len(world.table.nodes) == 5)
    certify([node], serial)
    await asyncio.sleep(10)
    with Cluster(world, has_secret=not serial) as cluster:
        await world.admin(decommission=f"{old_id:016x}")
        await world.until(lambda: world.table.nodes[old_id].access == Node.SHARED)
        assert not cluster.accounts.revoked
