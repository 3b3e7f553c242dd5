"""Moves that cannot continue, and maps without groups: no key is unavailable for longer than necessary."""

import json
import os
import signal

import grpc
import pytest

from bench.live import LiveCluster, attempt, free_port_base
from shardkv.shardctrler import controller_pb2_grpc as ctl_grpc
from shardkv.shardctrler import shardctrler_pb2 as ctl
from tests.check.procedures import Procedure
from tests.helpers.waiting import until

pytestmark = pytest.mark.processes


@pytest.mark.timeout(180)
def test_the_last_group_leaves_only_by_force_and_then_no_shard_is_served() -> None:
    with LiveCluster(groups=2, controllers=1, replicas=1) as live:
        attempt(live, "put", "k", "v")
        before = live.json("admin", "query")
        both = attempt(live, "admin", "leave", "1", "2")
        assert both.returncode == 1 and "refused (LastGroup)" in both.stderr and "--force" in both.stderr
        assert live.json("admin", "query") == before, "the request was rejected, and changed nothing"
        assert attempt(live, "admin", "leave", "2", "--wait").returncode == 0
        last = attempt(live, "admin", "leave", "1", "--wait")
        assert last.returncode == 1 and "LastGroup" in last.stderr
        forced = attempt(live, "admin", "leave", "1", "--force", "--wait", "-o", "json")
        assert forced.returncode == 3 and "no shard serves" in forced.stderr
        assert json.loads(forced.stdout)["served"] is False
        status = attempt(live, "admin", "status")
        assert ": 0 of 8 shards serve" in status.stdout
        assert (
            "! 8 of 8 shards have no group" in status.stdout and "group 1 still has their data" in status.stdout
        )
        addresses = ",".join(live.cluster().addresses("group", 1))
        assert attempt(live, "admin", "join", "1", addresses, "--wait").returncode == 0
        assert attempt(live, "get", "k").stdout == "v"


@pytest.mark.timeout(180)
def test_a_shard_migrating_to_a_dead_group_is_still_served_and_can_be_moved_back() -> None:
    """The command names the group that the shard waits for, and rejects a split while that would not help."""
    with LiveCluster(groups=2, controllers=1, replicas=1) as live:
        attempt(live, "put", "!", "v")
        shards = live.json("admin", "query")["shards"]
        first, gid = shards[0]["id"], shards[0]["gid"]
        for process in live.cluster().processes:
            if process.role == "group" and process.gid == 3 - gid:
                os.kill(process.pid, signal.SIGKILL)
        moved = attempt(live, "admin", "move", f"{first}", f"{3 - gid}", "--wait", "--wait-timeout", "1")
        way_out = f"`shardkv admin move {first} {gid}`"
        assert moved.returncode == 3 and way_out in moved.stderr
        assert attempt(live, "get", "!").stdout == "v"
        assert way_out in attempt(live, "admin", "status").stdout
        for cut in (("split", f"{first}", "'5"), ("merge", f"{first}")):
            refused = attempt(live, "admin", *cut)
            assert refused.returncode == 1 and way_out in refused.stderr and "--force" in refused.stderr
        own = next(shard for shard in shards if shard["gid"] == gid and shard["id"] != first)
        assert attempt(live, "admin", "split", f"{own['id']}", own["start"] + "5").returncode == 0
        assert attempt(live, "admin", "move", f"{first}", f"{gid}").returncode == 0
        assert attempt(live, "admin", "split", f"{first}", "'5").returncode == 0
        assert attempt(live, "get", "!").stdout == "v"


@pytest.mark.timeout(180)
def test_each_step_of_the_procedure_ends_a_move_to_a_dead_group():
    procedure = Procedure("A move does not end")
    symptom = procedure.symptom("lending")
    with LiveCluster(groups=2, controllers=1, replicas=1) as live:
        live.run("put", "!", "v")
        shard = live.json("admin", "query")["shards"][0]
        source, target = shard["gid"], 3 - shard["gid"]
        cluster = live.cluster()
        cluster.stop([each for each in cluster.processes if each.gid == target])

        def cancel():
            live.run(*procedure.arguments(step=2, SHARD=shard["id"], SOURCE=source))

        for remedy, owner in (cancel, source), (live.up, target):
            live.run("admin", "move", str(shard["id"]), str(target))
            until(lambda: symptom in live.run("status", check=False))
            remedy()
            until(lambda: symptom not in live.run("status", check=False))
            assert live.json("admin", "query")["shards"][0]["gid"] == owner
            assert live.run("get", "!") == "v"


@pytest.mark.timeout(180)
def test_a_group_that_is_not_running_joins_with_a_warning_and_leaves_without_harm() -> None:
    """A mistyped address does no harm: the old groups go on serving the shards, and `leave` takes them back."""
    with LiveCluster(groups=1, controllers=1, replicas=1, ephemeral=True) as live:
        for key in "!5Iaz":
            attempt(live, "put", key, "v")
        nobody, own = f"127.0.0.1:{free_port_base(1)}", live.cluster().addresses("group", 1)[0]
        refused = attempt(live, "admin", "join", "2", own, "--timeout", "1")
        assert refused.returncode == 1 and f"{own} is a replica of group 1, not of group 2" in refused.stderr
        joined = attempt(live, "admin", "join", "2", nobody, "--timeout", "1")
        assert joined.returncode == 0 and "group 2 does not answer yet" in joined.stderr
        assert "`shardkv admin leave 2`" in joined.stderr
        assert len({shard["gid"] for shard in live.json("admin", "query")["shards"]}) == 2
        assert live.run("scan").count("v") == 5
        left = attempt(live, "admin", "leave", "2", "--wait")
        assert left.returncode == 0, left.stderr
        assert live.run("scan").count("v") == 5
        assert {shard["gid"] for shard in live.json("admin", "query")["shards"]} == {1}


@pytest.mark.timeout(180)
def test_grpc_has_the_guards_of_the_command():
    """A gRPC request must not make keys unreachable where the command would reject or delay it."""
    with LiveCluster(groups=2, controllers=1, replicas=1, ephemeral=True) as live:
        live.run("put", "!", "v")
        shards = live.json("admin", "query")["shards"]
        first, gid = shards[0]["id"], shards[0]["gid"]
        (down,) = live.cluster().addresses("group", 3 - gid)
        nobody = f"127.0.0.1:{free_port_base(1)}"
        with grpc.insecure_channel(live.controllers[0]) as channel:

            def ask(**operation):
                stub = ctl_grpc.ControllerStub(channel)
                now = stub.Admin(
                    ctl.AdminRequest(session=os.urandom(16), seq=1, pin=ctl.Pin(shard=999))
                ).clock_ms
                request = ctl.AdminRequest(session=os.urandom(16), seq=1, issued_ms=now, **operation)
                return stub.Admin(request, timeout=60)

            def join(gid, *addresses):
                return ask(join=ctl.Join(groups=[ctl.Group(gid=gid, addresses=addresses)]))

            for number, address, why in (
                (2**64 - 1, nobody, "is not a group number"),
                (7, "nowhere", "'nowhere' is not host:port"),
                (7, down, f"{down} is a replica of group {3 - gid}, not of group 7"),
                (7, live.controllers[0], "is a controller"),
            ):
                refused = join(number, address)
                assert refused.refusal and why in refused.message, refused
            mistyped = join(7, nobody)
            assert not mistyped.refusal and "group 7 does not answer yet" in mistyped.message
            assert not ask(leave=ctl.Leave(gids=[7])).refusal
            live.run("admin", "rebalance", "--wait")
            assert live.run("get", "!") == "v"

            for process in live.cluster().processes:
                if process.address == down:
                    os.kill(process.pid, signal.SIGKILL)
            first = live.json("admin", "query")["shards"][0]["id"]
            assert not ask(move=ctl.MoveShard(shard=first, gid=3 - gid)).refusal
            refused = ask(split=ctl.SplitShard(shard=first, key=b"'5"))
            assert refused.refusal == "Unsafe" and f"`shardkv admin move {first} {gid}`" in refused.message
            assert not ask(split=ctl.SplitShard(shard=first, key=b"'5", force=True)).refusal
