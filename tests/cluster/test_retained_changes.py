"""Retained changes with real processes: a stopped consumer misses nothing, also with a released clerk."""

import json
import re
import sys
import time

import grpc
import pytest
from click.testing import CliRunner

from shardkv import Login, PermissionDenied, ShardClerk, Synced
from shardkv.shardctrler.controller_pb2_grpc import ControllerStub
from shardkv.shardctrler.shardctrler_pb2 import QueryRequest
from shardkv.testing import ThrowawayCluster
from shardkv_ops.cli.main import main
from tests.compat.releases import LAST_RELEASE, code_of, run_with
from tests.ops.cli.commands import forget

pytestmark = [pytest.mark.processes, pytest.mark.timeout(180)]

RELEASED_CONSUMER = """
import json, sys
from shardkv import ShardClerk
with ShardClerk(sys.argv[1].split(",")) as clerk, clerk.watch("cfg/", after=sys.argv[2]) as events:
    changes = [events.next(30) for _ in range(int(sys.argv[3]))]
print(json.dumps([(change.key.hex(), change.value.hex()) for change in changes]))
"""


def by_key(changes):
    return sorted(changes, key=lambda change: change[0])


def run(cluster, *words):
    forget()
    return CliRunner().invoke(main, words, env=cluster.environment)


def test_a_consumer_resumes_after_a_move_a_split_and_a_restart_of_everything(tmp_path_factory, tmp_path):
    with ThrowawayCluster(groups=2, shards=1, ephemeral=False) as cluster:
        assert run(cluster, "admin", "retain").stdout == "no changes are retained\n"
        assert "'cfg/' are retained for 2h" in run(cluster, "admin", "retain", "cfg/", "--for", "2h").stdout
        clerk, since, expected, values = ShardClerk(cluster.controllers), time.time(), [], {}
        with clerk.watch("cfg/", synced=True) as events:
            token = next(event for event in events if isinstance(event, Synced)).token

        def write(round):
            with clerk.batch() as batch:
                for n in range(1000):
                    key, value = b"cfg/%03d\xff" % (n % 700), b"%d.%d " % (round, n) * 40
                    batch.put(key, value)
                    expected.append((key, value, values.get(key)))
                    values[key] = value

        for round, step in enumerate(("move 1 2 --wait", "split 1 cfg/300", "move 2 1 --wait")):
            write(round)
            assert run(cluster, "admin", *step.split()).exit_code == 0
        write(3)
        clerk.close()
        cluster.run("down", "--data", str(cluster.directory))
        cluster.up()

        with ShardClerk(cluster.controllers) as clerk:
            with clerk.watch("cfg/", after=token, previous=True, reset=False) as events:
                changes = [events.next(30) for _ in expected]
            assert by_key((each.key, each.value, each.previous) for each in changes) == by_key(expected)
            arguments = [",".join(cluster.controllers), token, str(len(expected))]
            old = run_with(
                code_of(LAST_RELEASE, tmp_path_factory),
                [sys.executable, "-P", "-c", RELEASED_CONSUMER, *arguments],
            )
            assert old.returncode == 0, old.stderr
            assert by_key(json.loads(old.stdout)) == by_key([k.hex(), v.hex()] for k, v, _ in expected)
            past = clerk.history("cfg/", since=since)
            assert by_key((each.key, each.value, each.previous) for each in past) == by_key(expected)

            clerk.put("cfg/0-new", "mistake")
            clerk.delete(b"cfg/001\xff")
            mistake = next(iter(clerk.history("cfg/0-new", since=since))).time
            clerk.undo("cfg/", since=mistake)
            assert dict(clerk.scan(prefix="cfg/")) == values

        listing = run(cluster, "history", "cfg/699", "--since", "1h")
        assert [line.split("\t")[2] for line in listing.stdout.splitlines()] == ["created", *["changed"] * 3]
        assert listing.exit_code == 1 and "covers these keys only from" in listing.stderr
        assert re.search(r"group 2 retains [\d.]+ MB of changes, since", run(cluster, "status").stdout)
        assert "for its retained changes until" in run(cluster, "admin", "leave", "2", "--wait").stdout

        backup = f"file://{tmp_path}/backup"
        cluster.run("backup", "create", backup)
        with ThrowawayCluster() as restored:
            restored.run("restore", backup)
            rule = json.loads(run(restored, "admin", "retain", "-o", "json").stdout)
            assert (rule["prefixes"], rule["seconds"], len(rule["groups"])) == (["cfg/"], 7200, 1)

        run(cluster, "admin", "user", "add", "root", "--role", "admin")
        added = run(
            cluster, *["admin", "user", "add", "app", "--role", "read-only", "--prefix", "cfg/1", "-o", "json"]
        )
        assert added.exit_code == 0, added.stderr
        cluster.run("admin", "access", "enable")
        with ShardClerk(cluster.controllers, login=Login("app", json.loads(added.stdout)["token"])) as app:
            assert list(app.history("cfg/1", since=since, allow_gaps=True))
            with pytest.raises(PermissionDenied):
                list(app.history("cfg/", since=since, allow_gaps=True))
        with grpc.insecure_channel(cluster.controllers[0]) as channel:
            login = [("authorization", f"Bearer app:{json.loads(added.stdout)['token']}")]
            config = ControllerStub(channel).Query(QueryRequest(latest=True), metadata=login, timeout=30)
        assert config.retention.prefixes == [b"cfg/1"]
