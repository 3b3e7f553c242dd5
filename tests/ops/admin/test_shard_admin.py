"""`ShardAdmin` and `AsyncShardAdmin` change the map of real processes, and report each failure by its type."""

import asyncio
import json
import os
import pickle
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from unittest import mock

import pytest

from shardkv import (
    AsyncShardAdmin,
    ClerkClosed,
    Login,
    MapChangeRefused,
    MapChangeUnfinished,
    OutcomeUnknown,
    PermissionDenied,
    ShardAdmin,
    Unavailable,
)
from shardkv.testing import SHARDKV, ThrowawayCluster
from shardkv.wire.calls import Unreachable
from shardkv.wire.rpc import attempts
from shardkv_ops.admin.api.calls import with_argument_names

pytestmark = pytest.mark.processes


@pytest.fixture(scope="module")
def cluster():
    with ThrowawayCluster(groups=2, shards=4) as cluster:
        yield cluster


def test_keys_survive_each_change_of_the_map_through_shard_admin(cluster):
    with cluster.admin() as admin, cluster.clerk() as clerk:
        clerk.put("orders/1", "kept")
        before = admin.query()
        plan = admin.leave(2, dry_run=True)
        assert plan.moves and not plan.changed and admin.query() == before
        left = admin.leave(2, wait=True)
        assert [(move.shard, move.source, move.target) for move in left.moves] == [
            (move.shard, 2, 1) for move in plan.moves
        ]
        assert left.changed and not admin.leave(2, wait=True).changed
        assert admin.join(2, before.groups[2], wait=True).moves

        shard = admin.query().shard_for("orders/")
        assert admin.move(shard.id, 3 - shard.gid, dry_run=True).moves[0].size is not None
        assert admin.move(shard.id, 3 - shard.gid, wait=True).changed
        assert admin.split(shard.id, "orders/", dry_run=True).new_shards
        (right,) = admin.split(shard.id, "orders/", wait=True).new_shards
        assert admin.query().shard_for(b"orders/").id == right
        assert admin.query().shard_for("orders").id == shard.id
        admin.merge(shard.id, right, dry_run=True)
        assert admin.merge(shard.id, right, wait=True).changed
        assert not admin.merge(shard.id, right, if_needed=True).changed
        admin.unpin(shard.id)
        assert "pinned" not in cluster.run("admin", "auto")
        admin.pin(shard.id)
        assert f"pinned shards: {shard.id}" in cluster.run("admin", "auto")
        assert len(admin.rebalance(wait=True).moves) == 1

        status = admin.status()
        assert (status.health, status.problems, status.serving, status.shards) == ("healthy", (), 4, 4)
        assert clerk.get("orders/1") == b"kept"
    with pytest.raises(ClerkClosed):
        admin.query()


def test_a_refusal_has_its_kind_and_a_bad_argument_sends_nothing(cluster):
    admin = cluster.admin()
    before = admin.query()
    with pytest.raises(MapChangeRefused) as refused:
        admin.move(before.shards[0].id, 99)
    assert pickle.loads(pickle.dumps(refused.value)).kind == "UnknownGroup"
    for call in (
        lambda: admin.join(3, []),
        lambda: admin.merge(1, 0),
        lambda: admin.split(1, 5),
        lambda: admin.split(1),
        lambda: admin.split(),
        lambda: admin.assign(1),
        lambda: admin.assign("1", prefix="a"),
        lambda: admin.assign(1, prefix="a", end="b"),
        lambda: admin.scatter("abc"),
        lambda: admin.scatter([]),
        lambda: admin.scatter(["a", 5]),
        lambda: admin.set_balancer(None),
        lambda: admin.set_group_count(None),
        lambda: admin.set_group_count(-1),
        lambda: admin.move(-1, 1),
        lambda: admin.leave(2, wait=True, wait_timeout="1"),
        lambda: admin.leave(2, wait_timeout=1),
    ):
        with pytest.raises((TypeError, ValueError)):
            call()
    assert admin.query() == before


def test_a_refusal_names_arguments_instead_of_options(cluster):
    admin = cluster.admin()
    shard = admin.query().shards[0]
    with pytest.raises(MapChangeRefused, match="Add wait=True to"):
        admin.move(shard.id, shard.gid)
    with pytest.raises(MapChangeRefused, match="use force=True and"):
        admin.leave(1, 2, dry_run=True)
    command = "run `shardkv admin leave 2 --wait`, or use --wait-timeout"
    assert with_argument_names(command) == command


def test_threads_event_loops_and_a_forked_child_share_an_admin(cluster):
    with (
        mock.patch.dict(os.environ, cluster.environment),
        mock.patch("shardkv.client.endpoint.clusters_from_env"),
    ):
        admin, async_admin = ShardAdmin.from_env(), AsyncShardAdmin.from_env()
    before = admin.query()
    with ThreadPoolExecutor(4) as pool:
        splits = list(pool.map(lambda shard: admin.split(shard.id, shard.start + b"\x01"), before.shards))
    assert sorted(split.num for split in splits) == [before.num + n for n in (1, 2, 3, 4)]

    async def query_both():
        return admin.query() == await async_admin.query()

    assert asyncio.run(query_both()) and asyncio.run(query_both())
    if not (child := os.fork()):
        try:
            admin.merge(before.shards[0].id, *splits[0].new_shards)
        finally:
            os._exit(0)
    os.waitpid(child, 0)
    assert admin.query().num == before.num + 5


def test_lost_replies_apply_a_change_once_and_leave_its_outcome_unknown(cluster):
    admin, attempt = cluster.admin(timeout=1), attempts.attempt
    before = admin.query()

    async def lose_reply(dialer, address, method, payload, *rest):
        reply = await attempt(dialer, address, method, payload, *rest)
        if method == "ctl.admin":
            raise Unreachable("the reply is lost")
        return reply

    shard = before.shard_for("zz")
    with mock.patch.object(attempts, "attempt", lose_reply), pytest.raises(OutcomeUnknown):
        admin.split(shard.id, "zz")
    again = cluster.admin().split(shard.id, "zz", if_needed=True)
    assert (again.num, again.changed) == (before.num + 1, False)


def test_a_wait_that_ends_says_that_the_map_has_changed(cluster):
    admin = cluster.admin()
    shard = next(shard for shard in admin.query().shards if shard.gid == 1)
    with cluster.pause_leader(1), pytest.raises(MapChangeUnfinished) as unfinished:
        admin.move(shard.id, 2, wait=True, wait_timeout=0.1)
    assert admin.move(shard.id, 2, wait=True).num == unfinished.value.num


def test_an_admin_outlives_its_controller_but_not_all_of_them():
    with ThrowawayCluster(controllers=3) as cluster:
        admin = ShardAdmin([cluster.leader(0).address], timeout=30)
        shard = admin.query().shard_for("zz")
        cluster.kill_leader(0)
        assert admin.split(shard.id, "zz", wait=True).changed
        assert admin.status().health == "degraded"
        cluster.cluster().stop_all()
        admin.timeout = 0.3
        for call in (admin.query, admin.status, admin.rebalance, lambda: admin.pin(shard.id)):
            with pytest.raises(Unavailable):
                call()


def test_with_access_control_only_an_admin_changes_the_map():
    with ThrowawayCluster() as cluster:
        tokens = {}
        for name, role in (("root", "admin"), ("app", "read-write")):
            added = cluster.run("admin", "user", "add", name, "--role", role, "-o", "json")
            tokens[name] = json.loads(added)["token"]
        cluster.run("admin", "access", "enable")
        before, balancing = cluster.admin().query(), cluster.run("admin", "auto")
        shard = before.shard_for("zz")
        calls = (
            lambda admin: admin.split(shard.id, "zz"),
            lambda admin: admin.split("zz"),
            lambda admin: admin.split(shard.start),
            lambda admin: admin.assign(1, prefix="zz"),
            lambda admin: admin.assign(1, start=shard.start),
            lambda admin: admin.scatter(["y", "z"]),
            lambda admin: admin.set_balancer("on"),
            lambda admin: admin.set_group_count(2),
        )
        for login in (None, Login("root", tokens["app"]), Login("app", tokens["app"])):
            for call in calls:
                with pytest.raises(PermissionDenied):
                    call(ShardAdmin(cluster.controllers, login=login))
        assert cluster.admin().query() == before and cluster.run("admin", "auto") == balancing
        root = ShardAdmin(cluster.controllers, login=Login("root", tokens["root"]))
        assert root.split(shard.id, "zz", wait=True).changed


def test_an_admin_connects_with_tls(tmp_path):
    subprocess.run([*SHARDKV, "certs", str(tmp_path / "pki")], check=True, capture_output=True)
    files = {"cert": "node.pem", "key": "node.key", "ca": "ca.pem"}
    with ThrowawayCluster(
        **{f"tls_{kind}": tmp_path / "pki" / name for kind, name in files.items()}
    ) as cluster:
        admin = cluster.async_admin()
        shard = cluster.admin().query().shard_for("zz")
        assert asyncio.run(admin.split(shard.id, "zz", wait=True)).changed
        assert asyncio.run(admin.status()).health == "healthy"
        with pytest.raises(Unavailable):
            ShardAdmin(cluster.controllers, timeout=0.3).query()


def test_a_clerk_loads_no_admin_and_an_admin_needs_no_extra(cluster):
    program = """
import sys
sys.modules |= dict.fromkeys("click rich grpc rocksdict google_crc32c prometheus_client cryptography".split())
from shardkv import ShardClerk
assert not [name for name in sys.modules if name.startswith(("shardkv_ops.admin", "shardkv_ops.observe"))]
from shardkv import ShardAdmin
admin = ShardAdmin(sys.argv[1])
assert admin.status().shards and admin.leave(2, dry_run=True).moves and admin.rebalance(wait=True)
"""
    subprocess.run([sys.executable, "-c", program, cluster.controllers[0]], check=True, timeout=60)
