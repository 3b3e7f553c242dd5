"""The operator's view of a running cluster: metrics, health, logs, and options from a file."""

import asyncio
import contextlib
import json
import os
import re
import signal
import socket
import subprocess
import threading
import time
import urllib.request
from itertools import pairwise
from pathlib import Path
from typing import Any

import grpc
import pytest
from grpc_health.v1 import health_pb2, health_pb2_grpc
from grpc_reflection.v1alpha.proto_reflection_descriptor_database import ProtoReflectionDescriptorDatabase
from rich.console import Console

from bench.live import SHARDKV, LiveCluster, free_port_base, in_background
from shardkv import kv_pb2_grpc as kv_grpc
from shardkv import shardkv_pb2 as pb
from shardkv.client import ShardClerk
from shardkv.shardctrler.nodes_pb2 import NodeList
from shardkv.shardctrler.shard_map import Config, Group, Shard
from shardkv.wire.calls import BUCKETS, USERS_NOT_LOADED, Code, HandshakeFailed, ok_reply, reject
from shardkv.wire.rpc.status import fetch_status
from shardkv_ops.cli.operate.top import Screen
from shardkv_ops.observe.collecting.group_load import Load, LoadTracker
from shardkv_ops.observe.collecting.overview import Overview, wait_until_served
from shardkv_ops.observe.diagnosing.diagnosis import (
    balancer_notes,
    problems,
    restore_problems,
    status_json,
    unserved_reasons,
)
from shardkv_ops.observe.diagnosing.migrations import describe_migrations
from shardkv_ops.observe.exporting.metrics import node_metrics
from shardkv_ops.observe.symptoms.replica_problems import ProblemKind
from tests.check.sources import ROOT
from tests.doubles.dialling import Scripted
from tests.ops.observe.scraping import scrape
from tests.ops.observe.statuses import overview_of, parsed, totals_of
from tests.sim.loop import run as in_virtual_time

pytestmark = pytest.mark.versions


@pytest.fixture(scope="module")
def live():  # type: ignore[no-untyped-def]
    with LiveCluster(groups=1, controllers=1, shards=4, metrics_port=free_port_base() + 20) as cluster:
        yield cluster


@pytest.mark.processes
def test_group_metrics_show_the_leader_the_load_and_the_lag(live: LiveCluster) -> None:
    with live.clerk() as clerk:
        for number in range(50):
            clerk.put(f"k{number}", "v")
        clerk.get("k1")
        assert clerk.atomic().expect("k1", "v").put("k1", "w").commit()
        assert not clerk.atomic().expect("k1", "v").put("k1", "x").commit()
    leader = live.leader(1)
    scraped = {p.address: scrape(p.metrics) for p in live.cluster().processes if p.role == "group"}
    assert len(scraped) == 3
    assert [address for address, each in scraped.items() if each["shardkv_raft_is_leader", ""]] == [
        leader.address
    ]
    own = scraped[leader.address]
    assert own["shardkv_operations_total", ""] >= 50
    outcomes = {key[1]: count for key, count in own.items() if key[0] == "shardkv_transactions_total"}
    assert outcomes == {"done": 1, "conflict": 1, "refused": 0}
    # Any replica may serve a read, and a follower replies to a write with a redirect to the leader.
    for method, min_count in (("kv.write", 50), ("kv.read", 1)):
        assert (
            sum(each.get(("shardkv_call_seconds_count", method), 0) for each in scraped.values()) >= min_count
        )
    assert own["shardkv_shards", "SERVING"] == 4 and own["shardkv_shards", "PULLING"] == 0
    assert {key for key in own if key[0] == "shardkv_raft_follower_lag_entries"} == {
        ("shardkv_raft_follower_lag_entries", str(n)) for n in (1, 2, 3) if n != leader.index + 1
    }
    for each in scraped.values():
        assert each["shardkv_raft_up", ""] == 1 and each["shardkv_raft_has_leader", ""] == 1
        assert each["shardkv_wal_append_seconds_count", ""] > 0
        assert each["shardkv_raft_members", "voters"] == 3
        assert each["shardkv_rocksdb_cur_size_all_mem_tables", ""] > 0
        assert each["process_resident_memory_bytes", ""] > 1 << 20


@pytest.mark.processes
def test_controller_metrics_show_how_much_each_group_should_serve(live: LiveCluster) -> None:
    (controller,) = [process for process in live.cluster().processes if process.role == "controller"]
    scraped = scrape(controller.metrics)
    assert scraped["shardkv_groups", ""] == 1
    assert scraped["shardkv_group_shards", "1"] == 4 and scraped["shardkv_group_shards", "none"] == 0
    assert scraped["shardkv_config_num", ""] >= 2


@pytest.mark.processes
def test_controller_metrics_show_how_old_the_backups_are(live: LiveCluster, tmp_path: Path) -> None:
    (controller,) = [process for process in live.cluster().processes if process.role == "controller"]

    def times() -> list[float]:
        scraped = scrape(controller.metrics)
        return [scraped[f"shardkv_{kind}_time_seconds", ""] for kind in ("backup", "archive")]

    assert times() == [0, 0]
    began = time.time()
    live.run("backup", "create", (tmp_path / "store").as_uri())
    assert times()[0] > began - 60 and times()[1] == 0
    live.run("backup", "archive", (tmp_path / "store").as_uri(), "--once")
    assert times()[1] >= began


@pytest.mark.processes
def test_status_shows_how_far_a_clock_is_ahead_of_the_others(live: LiveCluster) -> None:
    status = live.json("admin", "status")
    replies = [*status["controllers"].values(), *status["groups"]["1"].values()]
    assert all(abs(replica_status["wall_ahead_ms"]) < 1000 for replica_status in replies), (
        "they share one clock"
    )


@pytest.mark.processes
def test_the_dashboard_queries_only_existing_metrics(live: LiveCluster) -> None:
    names = {name for process in live.cluster().processes for name, _ in scrape(process.metrics)}
    names |= {family.name for family in node_metrics(NodeList())}  # This cluster has no nodes.
    dashboard = json.loads((ROOT / "deploy/grafana.json").read_text())
    asked = {
        name
        for panel in dashboard["panels"]
        for target in panel["targets"]
        for name in re.findall(r"\b(?:shardkv|process)_\w+", target["expr"])
    }
    assert len(asked) > 15 and asked <= names, asked - names


@pytest.mark.processes
def test_grpc_health_and_reflection_are_there_for_probes_and_grpcurl(live: LiveCluster) -> None:
    for process in live.cluster().processes:
        with grpc.insecure_channel(process.address) as channel:
            status = (
                health_pb2_grpc.HealthStub(channel).Check(health_pb2.HealthCheckRequest(), timeout=10).status
            )
            assert status == health_pb2.HealthCheckResponse.SERVING
            services = ProtoReflectionDescriptorDatabase(channel).get_services()
            service = "shardkv.shardkv.KV" if process.role == "group" else "shardkv.shardctrler.Controller"
            assert {service, "grpc.health.v1.Health"} <= set(services)


@pytest.mark.processes
def test_health_can_be_watched_and_unknown_services_are_not_found(live):
    leader = live.leader(1)
    with grpc.insecure_channel(leader.address) as channel:
        stub, asked = health_pb2_grpc.HealthStub(channel), health_pb2.HealthCheckRequest
        for service in ("", "shardkv.shardkv.KV"):
            assert (
                stub.Check(asked(service=service), timeout=10).status == health_pb2.HealthCheckResponse.SERVING
            )
        with pytest.raises(grpc.RpcError) as unknown:
            stub.Check(asked(service="nothing"), timeout=10)
        assert unknown.value.code() is grpc.StatusCode.NOT_FOUND
        updates = stub.Watch(asked(service="nothing"), timeout=60)
        assert next(updates).status == health_pb2.HealthCheckResponse.SERVICE_UNKNOWN
        updates.cancel()
        first, second = (stub.Watch(asked(), timeout=60) for _ in range(2))
        assert next(first).status == next(second).status == health_pb2.HealthCheckResponse.SERVING
        first.cancel()  # The other watch continues.
        others = [each for each in live.cluster().processes if each.gid == 1 and each.address != leader.address]
        for process in others:
            os.kill(process.pid, signal.SIGSTOP)
        try:
            assert next(second).status == health_pb2.HealthCheckResponse.NOT_SERVING, "it has no quorum"
        finally:
            for process in others:
                os.kill(process.pid, signal.SIGCONT)
        assert next(second).status == health_pb2.HealthCheckResponse.SERVING


@pytest.mark.processes
def test_grpc_reads_messages_as_large_as_a_value_may_be(live):
    """By default, gRPC rejects messages above 4 MiB, whatever value size the servers allow."""
    request = pb.PutRequest(key=b"k", value=bytes(16 << 20), identity=pb.Identity(session=b"s" * 16, seq=1))
    with grpc.insecure_channel(live.leader(1).address) as channel, pytest.raises(grpc.RpcError) as refused:
        kv_grpc.KVStub(channel).Put(request, timeout=30)
    assert refused.value.code() is grpc.StatusCode.INVALID_ARGUMENT, "shardkv's own limit is 1 MiB here"


@pytest.mark.processes
def test_the_metrics_have_the_format_that_the_client_asks_for(live):
    address = live.cluster().processes[0].metrics
    for accept, kind in (
        ("text/plain", "text/plain"),
        ("application/openmetrics-text; version=1.0.0", "application/openmetrics-text"),
    ):
        request = urllib.request.Request(f"http://{address}/metrics", headers={"Accept": accept})
        with urllib.request.urlopen(request, timeout=10) as answer:
            assert answer.headers["Content-Type"].startswith(kind)
            assert answer.read().endswith(b"# EOF\n") == (kind != "text/plain")


def put_until(over: threading.Event, clerk: ShardClerk) -> None:
    while not over.is_set():
        clerk.put("t", "v")


@pytest.mark.processes
def test_top_shows_roles_load_and_moves(live: LiveCluster) -> None:
    began = live.run("top", "--count", "1")
    assert "4 of 4 shards serve" in began and "leader" in began and "follower" in began
    with live.clerk() as clerk, clerk.lock("nightly"):
        over = threading.Event()
        writing = in_background(lambda: put_until(over, clerk))
        try:
            shown = live.run("top", "--count", "4", "--interval", "0.2")
            assert scrape(live.leader(1).metrics)["shardkv_locks", ""] == 1
        finally:
            over.set()
        writing()
    lines = [line.split() for line in shown.splitlines() if line.startswith("all ")]
    assert len(lines) == 4 and lines[0][5:] == ["-"] * 4, "a rate needs two samples"
    assert {line[3] for line in lines} == {"1"}, "a lock is held"
    assert any(line[7] not in "-0" and float(line[8]) > 0 for line in lines[1:]), (
        "the write rate and latency are shown"
    )
    assert all(len(line) <= 80 for line in shown.splitlines())
    assert live.json("status")["serving"] == 4


def test_a_process_that_has_just_started_is_not_unreachable() -> None:
    """It has not loaded the users yet, which `access enable` must not mistake for an outage."""

    answers = [reject(Code.RETRY, "users"), reject(Code.RETRY, "users"), ok_reply(b'{"role": "leader"}')]

    starting = Scripted(lambda *_: answers.pop(0))
    assert asyncio.run(fetch_status(starting, "here:1", "kv.status")).is_leader


@pytest.mark.parametrize("in_handshake", [False, True])
def test_a_process_that_waits_for_the_users_has_not_rejected_the_login(in_handshake: bool) -> None:
    def reply(*_: object) -> bytes:
        if in_handshake:
            raise HandshakeFailed(f"here:1: refused: {USERS_NOT_LOADED}")
        return reject(Code.RETRY, USERS_NOT_LOADED)

    overview = overview_of(Config(), {}, {1: {"here:1": None}})
    assert not asyncio.run(fetch_status(Scripted(reply), "here:1", "kv.status", 0.01, b"", overview.rejections))
    assert overview.role("here:1", None) == "waiting for users"
    (problem,) = (each for each in problems(overview) if "here:1" in str(each))
    assert "waiting for the users" in str(problem) and "rejects" not in str(problem)


@pytest.mark.costly
def test_a_leader_that_rejects_every_client_does_not_serve() -> None:
    """Otherwise `up` reports all shards as served while the first put still waits up to 2 s for the users to
    load.
    """
    config = Config.of(3, [Shard(1, b"", b"", 1, 3, 1)], [Group(1, ("a:1", "b:1"))])
    leader = {"role": "leader", "term": 1, "config_num": 3, "knows_users": True}
    leader |= {"commit_index": 5, "applied_index": 5}
    leader["shards"] = {"1": {"state": "SERVING", "epoch": 3, "waiting": 0}}
    follower = {"role": "follower", "knows_users": True, "commit_index": 5, "applied_index": 5}
    ready = overview_of(config, {}, {1: {"a:1": leader, "b:1": follower}})
    assert ready.served_counts() == (1, 1) and ready.replicas_know_users()
    started = overview_of(config, {}, {1: {"a:1": leader | {"knows_users": False}, "b:1": follower}})
    assert started.served_counts() == (0, 1) and not started.replicas_know_users()
    late = overview_of(config, {}, {1: {"a:1": leader, "b:1": follower | {"knows_users": False}}})
    assert late.served_counts() == (1, 1) and not late.replicas_know_users()

    text = "b:1 does not know the users yet, so it rejects every client"
    assert any(text in line for line in problems(late)) and not any(text in line for line in problems(ready))
    assert any("a:1 does not know the users yet" in line for line in unserved_reasons(started))
    assert not unserved_reasons(ready) and not unserved_reasons(late), "no shard waits for a follower"

    async def wait(*looks: Overview, all_replicas: bool) -> list[Overview]:
        left = list(looks)

        async def observe() -> Overview:
            return left.pop(0)

        assert await wait_until_served(observe, 10, lambda serving, total: None, all_replicas=all_replicas)
        return left

    assert asyncio.run(wait(started, late, ready, ready, all_replicas=True)) == [ready]
    # A follower that cannot reach the controllers keeps no `admin move --wait` waiting.
    assert asyncio.run(wait(started, late, ready, ready, all_replicas=False)) == [ready, ready]


def test_a_long_wait_polls_rarely() -> None:
    """Each poll costs every process time, and ten per second would delay their clients."""
    config = Config.of(3, [Shard(1, b"", b"", 1, 3, 1)], [Group(1, ("a:1",))])
    looks: list[float] = []

    async def observe() -> Overview:
        looks.append(asyncio.get_running_loop().time())
        return overview_of(config, {}, {1: {"a:1": None}})

    async def wait(timeout: float) -> float:
        looks.clear()
        assert not await wait_until_served(observe, timeout, lambda serving, total: None)
        return looks[-1] - looks[0]

    assert in_virtual_time(wait(0.35)) == pytest.approx(0.35) and len(looks) == 5
    assert in_virtual_time(wait(11.0)) == pytest.approx(11.0) and len(looks) < 40
    assert in_virtual_time(wait(600.0)) == pytest.approx(600.0)
    pauses = [after - before for before, after in pairwise(looks)]
    assert max(pauses) == pytest.approx(1.0), "the wait ends soon after the migration"


def test_a_stuck_move_is_detected_by_its_age() -> None:
    config = Config.of(3, [Shard(1, b"", b"", 2, 3, 2)], [Group(1, ("a:1",)), Group(2, ("b:1",))])
    source = {"role": "leader", "term": 1, "commit_index": 5, "applied_index": 5, "config_num": 3}
    source |= {"shards": {"1": {"state": "LENDING", "epoch": 3, "waiting": 0}}}
    target = source | {"shards": {"1": {"state": "PULLING", "epoch": 3, "waiting": 0}}}
    overview = overview_of(config, {}, {1: {"a:1": source}, 2: {"b:1": target, "c:1": None}})
    screen, console = Screen(), Console(width=120, record=True)
    screen.draw(overview, 100.0)
    console.print(screen.draw(overview, 142.0))
    shown = console.export_text()
    assert "shard 1: lending at group 1 for 42 s" in shown and "shard 1: pulling at group 2 for 42 s" in shown
    assert "no answer" in shown and "0 of 1 shards serve" in shown


def test_the_status_shows_the_progress_of_a_move_and_names_pinned_shards_that_are_too_large() -> None:
    config = Config.of(3, [Shard(1, b"", b"", 2, 3, 2)], [Group(2, ("b:1",))])
    row = {"state": "PULLING", "epoch": 3, "waiting": 0, "peer": 1, "copying": "data"}
    row |= {"copied_bytes": 30 << 20, "left_bytes": 10 << 20, "bytes_per_second": 4_000_000}
    leader = {"role": "leader", "term": 1, "shards": {"1": row}}
    auto = {"pinned": [1], "done": [], "would": "", "notes": []}
    overview = overview_of(
        config, {"c:1": {"role": "leader", "auto": auto, "wall_ms": 0}}, {2: {"b:1": leader}}
    )
    moving = "shard 1 is moving to group 2 from group 1: copying keys"
    assert describe_migrations(overview) == [f"{moving}, 75 % copied, about 3 s left"]
    source = {"role": "leader", "term": 1, "shards": {"1": {"state": "LENDING", "bytes": 60 << 20}}}
    new = overview_of(config, {}, {1: {"a:1": source}, 2: {"b:1": leader}})
    assert describe_migrations(new) == [f"{moving}, 50 % copied, about 8 s left"]
    for left in (0, 50_000):  # Table files give such estimates for a narrow range of keys.
        row["left_bytes"] = left
        assert describe_migrations(overview_of(config, {}, {2: {"b:1": leader}})) == [
            f"{moving}, 31.5 MB copied"
        ]
    assert not balancer_notes(overview)
    leader["shards"] = {"1": {"state": "SERVING", "epoch": 3, "waiting": 0, "bytes": 300 << 20}}
    overview.groups[2] = parsed({"b:1": leader})
    (line,) = balancer_notes(overview)
    assert "shard 1 is pinned and has about 300 MiB" in line and "admin unpin 1" in line


def test_the_first_status_of_a_stuck_move_shows_its_age() -> None:
    config = Config.of(3, [Shard(1, b"", b"", 2, 3, 2)], [Group(2, ("b:1",))])
    row = {"state": "PULLING", "epoch": 3, "waiting": 0, "stuck_seconds": 754.0, "why": "group 1 is gone"}
    target = {
        "role": "leader",
        "term": 1,
        "commit_index": 5,
        "applied_index": 5,
        "config_num": 3,
        "shards": {"1": row},
    }
    screen, console = Screen(), Console(width=120, record=True)
    console.print(screen.draw(overview_of(config, {}, {2: {"b:1": target}}), 100.0))
    assert "shard 1: pulling at group 2 for 754 s" in console.export_text()


@pytest.mark.parametrize(
    ("reason", "helps"),
    [
        ("unreachable", "`shardkv admin leave 1 --data-is-lost`"),
        (
            "no_space",
            "Give group 2 space. Group 1 has left, but",
        ),
    ],
)
def test_only_an_unreachable_group_that_has_left_may_have_lost_its_data(reason: str, helps: str) -> None:
    """If the target's disks are full, the advice must not be to give up the data of a running source."""
    config = Config.of(3, [Shard(1, b"", b"", 2, 3, 2)], [Group(2, ("b:1",))])
    row = {"state": "PULLING", "epoch": 3, "stuck_seconds": 754.0, "why": "any", "reason": reason, "peer": 1}
    target = {"role": "leader", "term": 1, "commit_index": 5, "applied_index": 5, "config_num": 3}
    target |= {"shards": {"1": row}}
    (line,) = (
        str(each)
        for each in problems(overview_of(config, {}, {2: {"b:1": target}}))
        if each.kind is ProblemKind.STUCK
    )
    assert helps in line and ("--data-is-lost" in line) == ("--data-is-lost" in helps)


def test_the_advice_for_a_stuck_migration_follows_its_reason_code_and_not_its_message() -> None:
    config = Config.of(3, [Shard(1, b"", b"", 2, 3, 2)], [Group(2, ("b:1",))])
    row = {"state": "PULLING", "stuck_seconds": 9.0, "peer": 1, "why": "does not answer", "reason": "no_space"}
    overview = overview_of(config, {}, {2: {"b:1": {"role": "leader", "shards": {"1": row}}}})
    (line,) = (problem for problem in problems(overview) if problem.kind is ProblemKind.STUCK)
    assert "Give group 2 space" in line and "--data-is-lost" not in line


def test_a_status_of_another_release_is_parsed_and_printed_unchanged() -> None:
    reply = {"role": "leader", "new": 1, "damage": None, "members": {"new": {}}, "shards": {"7": {"new": 2}}}
    overview = overview_of(Config(), {}, {1: {"a:1": reply, "a:2": None}})
    leader = overview.leader(1)
    assert leader.knows_users and leader.damage is None and not leader.shards[7].has_size
    assert status_json(overview)["groups"] == {"1": {"a:1": reply, "a:2": None}}


@pytest.mark.parametrize("body", [b"[]", b"{", b'{"shards": [1]}', b'{"shards": {"x": {}}}', b'{"members": 1}'])
def test_a_malformed_status_counts_as_no_reply(body: bytes) -> None:
    assert asyncio.run(fetch_status(Scripted(lambda *_: ok_reply(body)), "here:1", "kv.status")) is None


def test_shards_that_a_restore_has_closed_are_a_problem_with_advice() -> None:
    config = Config.of(2, [Shard(1, b"", b"m", 1, 2, 1), Shard(2, b"m", b"", 1, 2, 1)], [Group(1, ("a:1",))])
    leader = {"role": "leader", "term": 1, "shards": {"1": {"state": "RESTORING"}, "2": {"state": "SERVING"}}}
    (line,) = restore_problems(overview_of(config, {}, {1: {"a:1": leader}}))
    assert line.startswith("1 of 2 shards") and "`shardkv admin abort-restore`" in line
    leader["shards"] = {"1": {"state": "SERVING"}}
    assert restore_problems(overview_of(config, {}, {1: {"a:1": leader}})) == []


def status_of(role: str, latency: list[int], **shards: dict[str, object]) -> dict[str, Any]:
    rows = {shard.removeprefix("s"): {"state": "SERVING", **row} for shard, row in shards.items()}
    return {"role": role, "term": 1, "latency": {"writes": latency}, "shards": rows, **totals_of(rows)}


def test_load_is_the_difference_between_two_overviews() -> None:
    config = Config.of(2, [Shard(1, b"", b"", 1, 2, 1)], [Group(1, ("a:1", "b:1"))])
    none, loads = [0] * (len(BUCKETS) + 1), LoadTracker()

    def look(now: float, leads: dict[str, Any], follows: dict[str, Any]) -> Load:
        found = loads.update(overview_of(config, {}, {1: {"a:1": leads, "b:1": follows}}), now)
        assert found[0] == found[1], "the only group has the whole load"
        return found[0]

    first = look(
        10.0,
        status_of("leader", none, s1={"reads": 5, "writes": 900, "keys": 7, "bytes": 70}),
        status_of("follower", none, s1={"reads": 1, "writes": 900}),
    )
    assert first == Load(1, 7, 70)
    slow = [0, 98, 0, 0, 0, 0, 0, 2, *none[8:]]  # Two calls took between 20 and 50 ms.
    second = look(
        12.0,
        status_of("leader", slow, s1={"reads": 25, "writes": 1000}),
        status_of("follower", none, s1={"reads": 11, "writes": 1000}),
    )
    assert (second.reads, second.writes, second.read_ms) == (15, 50, None), (
        "replicas reply reads; each applies every write"
    )
    assert second.write_ms is not None and 20 < second.write_ms < 50
    restarted = look(
        14.0,
        status_of("leader", none, s1={"reads": 0, "writes": 3}),
        status_of("follower", none, s1={"reads": 11, "writes": 3}),
    )
    assert restarted.reads == 0 and restarted.writes is None, "the counters restart with the process"


def serve(*arguments: str, **environment: str) -> subprocess.Popen[str]:
    return subprocess.Popen(
        [*SHARDKV, "serve", *arguments],
        env=os.environ | environment,
        stdout=subprocess.PIPE,
        stderr=subprocess.PIPE,
        text=True,
    )


@pytest.mark.processes
def test_options_come_from_the_command_line_then_the_environment_then_a_file(tmp_path: Path) -> None:
    port = free_port_base()
    (tmp_path / "controller.toml").write_text(
        "id = 1\n"
        f'peers = ["127.0.0.1:{port}"]\n'
        f'data = "{tmp_path}/from-file"\n'
        'log-format = "text"\n'
        "shards = 3\n"
    )
    process = serve(
        "controller",
        "--config",
        str(tmp_path / "controller.toml"),
        "--data",
        str(tmp_path / "from-line"),
        SHARDKV_CONTROLLER_LOG_FORMAT="json",
    )
    try:
        assert process.stderr is not None
        lines = [json.loads(process.stderr.readline()) for _ in range(2)]
        assert lines[0]["message"] == f"listening on 127.0.0.1:{port}" and lines[0]["level"] == "INFO"
        assert lines[1]["message"] == "replica 1: replica 1 leads in term 1"
    finally:
        process.terminate()
        assert process.wait(20) == 0
        process.communicate()
    assert (tmp_path / "from-line").is_dir() and not (tmp_path / "from-file").exists()


@pytest.mark.processes
@pytest.mark.parametrize(
    ("text", "message"),
    [
        ("id = ", "is not valid TOML"),
        ('colour = "red"\n', "no such option: colour"),
        ('config = "x"\n', "no such option: config"),
    ],
)
def test_a_file_with_mistakes_is_rejected(tmp_path: Path, text: str, message: str) -> None:
    (tmp_path / "wrong.toml").write_text(text)
    process = serve("group", "--config", str(tmp_path / "wrong.toml"))
    _, stderr = process.communicate(timeout=30)
    assert process.returncode == 2 and message in stderr


@pytest.mark.processes
def test_silent_connections_to_the_metrics_cost_no_threads_and_are_closed(live: LiveCluster) -> None:
    process = live.cluster().processes[0]
    host, _, port = process.metrics.rpartition(":")

    def threads() -> int:
        lines = Path(f"/proc/{process.pid}/status").read_text().splitlines()
        return next(int(line.split()[1]) for line in lines if line.startswith("Threads:"))

    scrape(process.metrics)
    before = threads()
    with contextlib.ExitStack() as held:
        silent = [held.enter_context(socket.create_connection((host, int(port)), 10)) for _ in range(300)]
        assert scrape(process.metrics)
        assert threads() <= before + 2, "only the threads that render metrics may be added"
        for connection in silent[:50]:
            connection.settimeout(30)
            with contextlib.suppress(ConnectionResetError):
                assert connection.recv(1) == b"", "the oldest connections are closed"


@pytest.mark.processes
def test_a_metrics_port_that_is_taken_is_reported_in_one_line(live: LiveCluster, tmp_path: Path) -> None:
    taken = live.cluster().processes[0].metrics
    port = free_port_base()
    process = serve(
        "controller", "--id", "1", "--peers", f"127.0.0.1:{port}", "--data", str(tmp_path), "--metrics", taken
    )
    _, stderr = process.communicate(timeout=30)
    assert process.returncode == 1 and f"shardkv: cannot listen on {taken}" in stderr


def test_processes_open_to_unauthenticated_callers_are_a_problem_with_advice():
    config = Config.of(3, [Shard(1, b"", b"", 1, 3, 1)], [Group(1, ("10.0.0.1:1", "10.0.0.2:1"))])
    status = {"role": "leader", "term": 1, "commit_index": 5, "applied_index": 5, "shards": {}}

    def problems_without(*lacks):
        replicas = {at: status | {"lacks": list(lacks)} for at in ("10.0.0.1:1", "10.0.0.2:1")}
        return [
            line
            for line in problems(overview_of(config, {}, {1: replicas}))
            if "open to other machines" in line
        ]

    assert not problems_without()
    (plain,) = problems_without("TLS")
    assert plain.startswith("10.0.0.1:1 (and 1 more) is open") and "--tls-cert" in plain
    both = problems_without("TLS", "access control")
    assert len(both) == 2 and "`shardkv admin access enable`" in both[1]
