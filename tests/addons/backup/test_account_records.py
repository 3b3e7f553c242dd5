"""The archiver records each version of the accounts, and a restore applies the records."""

import asyncio
import shutil
from unittest import mock

import pytest

from bench.live import LiveCluster, attempt
from shardkv.shardctrler import shardctrler_pb2 as pb
from shardkv.shardctrler.access.accounts import Accounts
from shardkv.shardctrler.client import AccessDenied, AdminRefused
from shardkv.shardctrler.rejections import AdminRejection
from shardkv_addons.backup.archiving.archiver import Archiver
from shardkv_addons.backup.history.account_records import AccountRecorder, list_records, read_record
from shardkv_addons.backup.manifest import BackupError, Damaged
from shardkv_addons.backup.stores.clusters import registered_groups
from shardkv_addons.backup.stores.encryption import BackupKey, EncryptedStore
from shardkv_ops.admin.access import revocations
from shardkv_ops.admin.errors import Failed
from tests.addons.backup.archived_logs import START, Cluster, single_group_log
from tests.addons.backup.in_memory import InMemory
from tests.shardctrler.sample_messages import request
from tests.sim.world import World, in_world


class Controllers(Cluster):
    """They have accounts, and export them with their claims."""

    def __init__(self):
        super().__init__(single_group_log())
        self.accounts, self.exports, self.claims = Accounts(), 0, {(1, 1)}

    def add_admin(self, name):
        self.accounts = self.accounts.with_user(pb.SetUser(name=name, role="admin", create=True))

    async def incarnations(self, timeout):
        return self.claims

    async def users(self, timeout):
        return {"version": self.accounts.version, "users": self.accounts.list_users()}

    async def export_state(self, who, timeout):
        self.exports += 1
        claims = [{"gid": gid, "incarnation": incarnation} for gid, incarnation in self.claims]
        config = {"num": 1, "groups": [{"gid": 1, "addresses": ["a:1"]}], "claims": claims}
        return pb.ExportedState(format=1, accounts=self.accounts.encode(), config=config).SerializeToString()

    async def change(self, request, timeout):
        try:
            self.accounts = self.accounts.with_revocations(pb.Revoke.FromString(request.revoke), "operator")
        except AdminRejection as rejected:
            raise AdminRefused(rejected.kind, str(rejected)) from None
        return 1, ""


def poller(controllers, store):
    """A function that polls once, and returns all records."""
    recorder = AccountRecorder(controllers, controllers, store, lambda: None)

    async def poll():
        await recorder.poll("c", 10)
        return [await read_record(store, name) for _, name in await list_records(store, "c")]

    return lambda: asyncio.run(poll())


def test_each_version_is_recorded_once_encrypted_and_by_the_clocks_of_the_groups():
    controllers, plain = Controllers(), InMemory()
    store = EncryptedStore(plain, BackupKey(bytes(32)))
    poll = poller(controllers, store)
    assert poll() == poll() and controllers.exports == 1
    controllers.add_admin("administrator")
    controllers.log.now_ms = START
    _, record = poll()
    assert (record.accounts, record.time_ms, record.groups) == (controllers.accounts, START, {(1, 1)})
    controllers.log.now_ms += 1
    assert len(poller(controllers, store)()) == 2, "a restart repeats no record"
    assert not any(b"administrator" in stored for stored in plain.objects.values())
    plain.objects[min(plain.objects)] = b"not encrypted"
    with pytest.raises(Damaged, match="is corrupt"):
        poll()


def test_the_same_version_of_another_history_is_recorded_too():
    store = InMemory()
    for count, (name, incarnation) in enumerate([("a", 1), ("b", 1), ("b", 2)], 1):
        controllers = Controllers()
        controllers.add_admin(name)
        controllers.claims = {(1, incarnation)}
        assert len(poller(controllers, store)()) == count


def test_controllers_without_their_map_are_not_recorded():
    controllers = Controllers()
    poll = poller(controllers, InMemory())
    with mock.patch.object(controllers, "claims", set()):
        assert not poll()
    assert poll()


def test_a_failure_of_the_controllers_is_logged_once_and_retried(caplog):
    controllers = Controllers()
    poll = poller(controllers, InMemory())
    for count in (1, 2):
        controllers.add_admin(f"admin{count}")
        with mock.patch.object(controllers, "export_state", side_effect=AccessDenied("no login")):
            assert len(poll()) == len(poll()) == count - 1
        assert len(poll()) == caplog.text.count("cannot archive users") == count


def test_a_round_fails_without_its_record_but_archives_the_logs():
    cluster, store = Cluster(single_group_log()), InMemory()
    recorder = mock.Mock(poll=mock.AsyncMock(side_effect=BackupError("not written")))
    archiver = Archiver(cluster, cluster, store, accounts=recorder)
    asyncio.run(archiver.start())
    with pytest.raises(BackupError, match="not written"):
        asyncio.run(archiver.run_round())
    assert any(name.endswith("watermark") for name in store.objects)


@in_world(groups=(1,), controllers=1, replicas=1)
async def test_an_exported_state_identifies_its_cluster(world: World) -> None:
    state = pb.ExportedState.FromString(await world.controller.export_state(None, 30))
    assert registered_groups(state.config) == await world.controller.incarnations(30) != set()


def test_a_restore_with_the_secret_revokes_an_old_certificate_of_the_only_admin(monkeypatch):
    controllers = Controllers()
    controllers.add_admin("root")
    controllers.accounts = controllers.accounts.with_access_control(True)
    saved = Accounts().with_revocations(request(1, user="root"), "")

    def restore_with_certificate(number):
        monkeypatch.setattr(revocations, "certificate_id", lambda shown: number.to_bytes(16))
        asyncio.run(revocations.restore_revocations(controllers, list(saved.revoked.values()), None, 10))

    with pytest.raises(Failed, match="no admin would have a certificate left"):
        restore_with_certificate(1)
    restore_with_certificate(2)
    assert controllers.accounts.revoked == saved.revoked


@pytest.mark.processes
def test_a_lost_cluster_is_restored_from_a_location_that_its_successor_has_used_too(tmp_path):
    store = (str(tmp_path / "store"), "--key-file", str(tmp_path / "key"))

    def add_user(live, name):
        return live.json("admin", "user", "add", name, "--role", "read-write")

    def accounts_of(live):
        return [user["name"] for user in live.json("admin", "user", "list")["users"]]

    with LiveCluster(groups=1, replicas=1, controllers=1) as old, old.clerk() as clerk:
        old.json("backup", "key", store[-1])
        add_user(old, "removed")
        old.json("backup", "create", *store)
        clerk.put("archived", "1")
        add_user(old, "kept")
        old.json("backup", "archive", *store, "--once")
        moment = old.json("backup", "put-back", *store, "--at", "latest")["moment"]
        old.json("admin", "user", "remove", "removed")
        add_user(old, "late")
        old.json("backup", "archive", *store, "--once")
    with LiveCluster(groups=1, replicas=1, controllers=1) as new:
        for command in (("create",), ("archive", "--once")):
            refused = attempt(new, "backup", *command, *store)
            assert refused.returncode == 1 and "belongs to another cluster" in refused.stderr
        # An earlier release would have written its backup there.
        new.json("backup", "create", str(tmp_path / "own"), *store[1:])
        shutil.copytree(tmp_path / "own", store[0], dirs_exist_ok=True)
        lost, successor = (each["cluster_label"] for each in new.json("backup", "list", *store))
        failed = attempt(new, "restore", *store, "--at", "latest")
        assert failed.returncode == 1 and lost in failed.stderr and "--cluster" in failed.stderr
        assert new.json("backup", "put-back", *store)["cluster_label"] == successor
        done = new.json("restore", *store, "--cluster", lost, "--at", moment)
        assert (done["keys"], done["cluster_label"], accounts_of(new)) == (1, lost, ["kept"])
        assert done["applied_changes"] == ["user 'removed' is removed"]
        assert done["skipped_grants"] == ["user 'late' with the role read-write on all keys"]
