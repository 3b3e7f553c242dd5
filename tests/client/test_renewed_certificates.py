"""Clerks at a real cluster whose certificates are revoked, with and without a renewal."""

import asyncio
import shutil
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor

import pytest

from bench.live import Appenders, LiveCluster
from shardkv import (
    AsyncShardClerk,
    DeadlineExceeded,
    LockLost,
    PermissionDenied,
    ShardClerk,
    Synced,
    Tls,
    Unavailable,
)
from shardkv_ops.process.certificates import Authority
from tests.helpers.waiting import until
from tests.wire.certificates import certify, flags

pytestmark = pytest.mark.processes

# The clerk exists before the fork. Afterwards, both processes must get onto the direct path again.
FORKING = """
import os, sys
if sys.argv[1] == "gevent":
    from gevent import monkey
    monkey.patch_all()
sys.modules["cryptography"] = None
from shardkv import ShardClerk, Tls

def count_directly():
    expected, before = int(clerk.get(key, b"0")), clerk._direct.completed.total()
    while clerk._direct.completed.total() < before + 10:
        expected += 1
        assert clerk.incr(key) == expected

key = sys.argv[1]
clerk = ShardClerk(sys.argv[2:], tls=Tls(f"{key}.pem", f"{key}.key", "ca.pem"))
os.chdir("/")
count_directly()
print("ready", flush=True)
sys.stdin.readline()
if not os.fork():
    count_directly()
    os._exit(0)
assert os.wait()[1] == 0
count_directly()
"""


class Scene:
    def __init__(self, live, node):
        self.live, self.node, self.authority = live, node, Authority(node.ca.parent)

    def issue(self, user):
        directory = self.authority.directory
        self.authority.for_user(user, directory / user)
        return Tls(directory / f"{user}.pem", directory / f"{user}.key", self.node.ca)

    def revoke(self, user, renews):
        old = shutil.copy(self.authority.directory / f"{user}.pem", self.authority.directory / "old.pem")
        if renews:
            self.issue(user)
        self.live.run("admin", "revoke", str(old), *flags(self.node))


@pytest.fixture(scope="module")
def scene(tmp_path_factory):
    node = certify(tmp_path_factory.mktemp("pki"), "node")
    options = {"tls_cert": node.cert, "tls_key": node.key, "tls_ca": node.ca}
    with LiveCluster(groups=1, replicas=3, controllers=1, shards=2, **options) as live:
        yield Scene(live, node)


def test_after_a_renewal_nothing_fails_and_each_write_in_flight_is_applied_once(scene):
    tls, controllers = scene.issue("app"), scene.live.controllers

    async def count_until_done():
        async with AsyncShardClerk(controllers, tls=tls) as clerk:
            expected = 0
            while not waiter.done():
                expected += 1
                assert await clerk.incr("count") == expected

    with ThreadPoolExecutor() as pool, ShardClerk(controllers, tls=tls) as clerk:
        watch, mirror = clerk.watch(prefix="w/", synced=True), clerk.mirror(prefix="w/")
        while not isinstance(watch.next(10), Synced):
            pass
        with clerk.lock("lock"):
            waiter = pool.submit(clerk.lock("lock").acquire)
            counter = pool.submit(asyncio.run, count_until_done())
            appenders = Appenders(clerk).start()
            appenders.wait_for_progress()
            old = [each._stream for each in list(clerk._dialer._connections.values()) if each._stream]
            scene.revoke("app", renews=True)
            until(lambda: not any(each._connection._stream is each for each in old))
            appenders.wait_for_progress()
            clerk.put("w/1", "after")
            assert watch.next(10).value == b"after"
            until(lambda: mirror.get("w/1") == b"after")
        assert waiter.result(10)
        counter.result(10)
        appenders.stop()
        appenders.verify()
        assert not appenders.errors


@pytest.mark.parametrize("kind", ["threads", "gevent"])
def test_the_direct_path_and_a_forked_child_use_the_renewed_certificate(scene, kind):
    scene.issue(kind)
    command = [sys.executable, "-c", FORKING, kind, *scene.live.controllers]
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "text": True}
    with subprocess.Popen(command, cwd=scene.authority.directory, **pipes) as program:
        try:
            assert program.stdout.readline() == "ready\n"
            scene.revoke(kind, renews=True)
            program.communicate("\n", timeout=60)
        finally:
            program.kill()
    assert program.returncode == 0


def test_without_a_renewal_everything_raises_promptly_although_a_replica_is_down(scene):
    controllers, cluster = scene.live.controllers, scene.live.cluster()
    with (
        ThreadPoolExecutor() as pool,
        ShardClerk(controllers, tls=scene.node) as other,
        ShardClerk(controllers, timeout=60, tls=scene.issue("thief")) as clerk,
        other.lock("taken"),
    ):
        watch, mirror = clerk.watch(prefix="quiet/", synced=True), clerk.mirror(prefix="quiet/")
        while not isinstance(watch.next(10), Synced):
            pass
        waiter = pool.submit(clerk.lock("taken").acquire)
        with pytest.raises(LockLost), clerk.lock("held", ttl=5) as held:
            scene.revoke("thief", renews=False)
            cluster.kill(next(process for process in cluster.processes if process.role == "group"))
            with pytest.raises(PermissionDenied, match="reject this client's certificate"):
                watch.next(15)
            with pytest.raises(PermissionDenied, match="reject this client's certificate"):
                waiter.result(15)
            with pytest.raises(PermissionDenied):
                mirror.wait(lambda: False, 15)  # The clerk's thread ends the mirror after the watch.
            with pytest.raises(PermissionDenied):
                len(mirror)
            until(lambda: not held.held)
        with pytest.raises((DeadlineExceeded, Unavailable), match="may have expired or be revoked"):
            clerk.get("key", timeout=1)
        scene.issue("thief")
        assert clerk.get("key") is None, "the clerk itself recovers"
