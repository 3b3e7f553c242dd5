"""A node's options, and the mistakes that it finds before it changes anything."""

import asyncio
import math
import os
import resource
import socket
from contextlib import ExitStack
from pathlib import Path
from unittest import mock

import pytest
from click.testing import CliRunner
from cryptography import x509

from shardkv.shardctrler import nodes_pb2 as pb
from shardkv.wire.util.checked_file import pack_file
from shardkv_ops.cli.main import main
from shardkv_ops.local.ports import free_port_base
from shardkv_ops.node import machine
from shardkv_ops.node.agent import MAGIC, NODE_FILE, VERSION
from shardkv_ops.node.checks import lock_ports
from shardkv_ops.node.options import SupervisorOptions, cgroup_limits, metrics_address, ports_of, slots_for
from shardkv_ops.observe.diagnosing.node_summary import placement_problems
from shardkv_ops.process.cluster_wide.preflight import PreflightChecks
from tests.ops.cli.commands import CLOSED_ADDRESS, forget
from tests.sim.environment.network import SimDialer
from tests.sim.workloads.console import Console
from tests.sim.world import in_world


@pytest.fixture(autouse=True)
def elsewhere(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr("shardkv_ops.cli.run.node.configure", lambda *_: None)


def run(line):
    forget()
    return CliRunner().invoke(main, line.split())


def contents():
    return {path: path.is_file() and path.read_bytes() for path in Path().rglob("*") if path.name != ".lock"}


def assert_rejected(options, cause):
    before = contents()
    result = run(f"node --address 127.0.0.1 --join {CLOSED_ADDRESS} --data data --slots 1 {options}")
    assert result.exit_code in (1, 2) and cause in result.stderr, result.output
    assert contents() == before


def tls(name, ca="pki/ca.pem"):
    return f"--tls-cert {name}.pem --tls-key {name}.key --tls-ca {ca}"


@pytest.mark.parametrize(
    ("options", "cause"),
    [
        ("--address 192.0.2.1", "needs TLS"),
        ("--address 0.0.0.0", "is every interface"),
        ("--address 127.0.0.1:7400", "is not the name or the address of a host"),
        ("--join 192.0.2.1:7400", "cannot reach 127.0.0.1"),
        ("--cache-mb 0", "--cache-mb"),
        ("--port 65530", "needs 23 ports"),
        (f"--zone {'z' * 65}", "at most 64"),
    ],
)
def test_wrong_options_are_rejected(options, cause):
    assert_rejected(options, cause)


def test_a_wrong_certificate_is_rejected():
    for line in ("pki --node 127.0.0.1", "pki --group 1 --name replica", "pki --client --name app", "other"):
        assert run(f"certs {line}").exit_code == 0
    for name in ("app", "replica"):
        assert_rejected(tls(f"pki/{name}"), "is not a node's")
    assert_rejected(tls("other/node"), "no CA in")
    assert_rejected(f"{tls('pki/127.0.0.1/node')} --address 127.0.0.2", "not valid for the host 127.0.0.2")
    stored = pb.NodeFile(id=1, founding=pb.Founding(id=1, cluster="old"))
    Path("data").mkdir()
    Path("data", NODE_FILE).write_bytes(pack_file(MAGIC, VERSION, stored.SerializeToString()))
    assert_rejected(tls("pki/127.0.0.1/node"), "belongs to cluster 'old'")


@pytest.mark.parametrize("file", ["cluster.json", "identity.json", "group-1/identity.json"])
def test_the_directory_of_a_hand_started_cluster_is_rejected(file):
    Path("data", file).parent.mkdir(parents=True)
    Path("data", file).touch()
    assert_rejected("", "started by hand")


def test_used_ports_are_rejected():
    port = free_port_base(40)
    with socket.create_server(("127.0.0.1", port + 5)):
        assert_rejected(f"--port {port}", f"port {port + 5} is in use")
    other = SupervisorOptions("127.0.0.1", port, (), Path("other"), 1)
    with ExitStack() as locks:
        lock_ports(other, other.describe(None), True, locks)
        assert_rejected(f"--port {port + 10}", "another node")


def test_a_node_with_fewer_slots_keeps_the_ports_of_its_replicas():
    replica = pb.Assignment(address="[::1]:7430")
    node = SupervisorOptions("::1", 7400, (), Path(), 1).describe(pb.NodeFile(replicas=[replica]))
    assert (node.address, node.last_port) == ("[::1]:7400", 7430)
    assert metrics_address(node, replica) == f"[::1]:{ports_of(node)[-1]}"


@pytest.mark.parametrize(
    ("cores", "gb", "slots"),
    [(16, 64, 15), (16, 4.5, 4), (8, 2, 2), (8, 1.99, 1), (1, 64, 1), (2.5, 64, 1), (8, 0.5, 1)],
)
def test_slots_leave_a_core_and_need_a_gigabyte_each(cores, gb, slots):
    assert slots_for(cores, gb * 1e9) == slots


@pytest.mark.parametrize(
    ("options", "cgroup_mib", "ulimit_mib", "cache_mb"),
    [
        ("--slots 2", math.inf, 0, 1856),
        ("--slots 2", 3072, 0, 192),
        ("--slots 2", 2048, 0, 64),
        ("--slots 2", 600, 0, 64),
        ("--slots 2", math.inf, 1024, 128),
        ("", 1536, 0, 128),
        ("--cache-mb 5", math.inf, 0, 5),
        ("--config node.toml", math.inf, 0, 7),
    ],
)
def test_the_cache_follows_the_memory_of_a_slot(options, cgroup_mib, ulimit_mib, cache_mb, monkeypatch):
    started, machine_of_16_gib = [], {"SC_PHYS_PAGES": 16 << 10, "SC_PAGE_SIZE": 1 << 20}

    async def supervise(options, on_ready):
        started.append(options)

    monkeypatch.setattr("shardkv_ops.cli.run.node.supervise", supervise)
    monkeypatch.setattr("shardkv_ops.node.options.cgroup_limits", lambda: (math.inf, cgroup_mib * 2**20))
    monkeypatch.setattr(os, "sysconf", machine_of_16_gib.get)
    monkeypatch.setattr(resource, "getrlimit", lambda kind: (ulimit_mib << 20 or resource.RLIM_INFINITY,) * 2)
    Path("node.toml").write_text("cache-mb = 7")
    result = run(f"node --address 127.0.0.1 --join {CLOSED_ADDRESS} --data data {options}")
    assert result.exit_code == 0, result.output
    assert (started[0].group_arguments, started[0].controller_arguments) == ((f"--cache-mb={cache_mb}",), ())


@pytest.mark.parametrize(
    ("groups", "files", "limits"),
    [
        ("0::/a/b", {"a/cpu.max": "400000 100000", "a/b/cpu.max": "max 100000", "a/b/memory.max": "7"}, (4, 7)),
        ("0::/hidden", {"cpu.max": "150000 100000", "memory.max": "max"}, (1.5, math.inf)),
        (
            "2:cpu,cpuacct:/a\n1:memory:/a",
            {
                "cpu,cpuacct/cpu.cfs_quota_us": "-1",
                "cpu,cpuacct/cpu.cfs_period_us": "100000",
                "cpu,cpuacct/a/cpu.cfs_quota_us": "300000",
                "cpu,cpuacct/a/cpu.cfs_period_us": "100000",
                "memory/a/memory.limit_in_bytes": "9",
            },
            (3, 9),
        ),
    ],
)
def test_the_limits_of_both_versions_of_cgroups_count(groups, files, limits, tmp_path):
    files = {f"sys/fs/cgroup/{name}": text for name, text in files.items()} | {"proc/self/cgroup": groups}
    for name, text in files.items():
        Path(name).parent.mkdir(parents=True, exist_ok=True)
        Path(name).write_text(f"{text}\n")
    assert cgroup_limits(tmp_path) == limits


@pytest.mark.parametrize(("size", "name"), [(10, "log"), (11, "log.1")])
def test_a_node_rotates_a_long_log_only_before_it_starts_the_replica(size, name, tmp_path, monkeypatch):
    """A running replica rotates it too. If both did, the new log could replace `log.1`."""
    monkeypatch.setattr(machine, "MAX_LOG_BYTES", 10)
    replica, directory = pb.Assignment(gid=1, replica=4, address="127.0.0.1:2"), Path("group-1-4")
    directory.mkdir()
    (directory / "identity.json").write_text("{}")
    (directory / "log").write_text("x" * size)
    assert machine._survey(tmp_path) == {directory.name: size + 2}
    assert (directory / "log").exists()

    def spawn(*_):
        raise OSError(" ".join(path.name for path in directory.glob("log*")))

    monkeypatch.setattr(machine, "spawn", spawn)
    node = machine.RealMachine(SupervisorOptions("127.0.0.1", 1, (), tmp_path, 1), pb.Node(), mock.Mock())
    assert asyncio.run(node.run(replica, "cluster", [])) == f"it cannot be started: {name}"


def test_a_ca_lasts_ten_years_or_as_long_as_requested():
    def days(file):
        certificate = x509.load_pem_x509_certificate(Path(file).read_bytes())
        return (certificate.not_valid_after_utc - certificate.not_valid_before_utc).days

    run("certs pki --node 10.0.0.1,db.example")
    run("certs short --ca-days 500")
    assert "keeps its lifetime" in run("certs short --ca-days 9").stderr
    assert [days(file) for file in ("pki/ca.pem", "pki/db.example/node.pem", "short/ca.pem")] == [
        3653,
        365,
        500,
    ]
    assert sorted(path.name for path in Path("pki/10.0.0.1").iterdir()) == ["ca.pem", "node.key", "node.pem"]


# ---- Placement


@pytest.mark.parametrize(
    ("voters", "found"),
    [
        ({0: "a:1 a:2 a:3", 1: "a:4 a:5 a:6"}, []),
        ({0: "localhost:1", 1: "127.0.0.1:4 127.0.0.1:5 [::1]:6"}, []),
        ({0: "c:1", 1: "a:1 b:1 c:2"}, []),
        ({0: "c:1", 1: "a:1 a:2 b:1 b:2 c:2"}, []),
        ({0: "c:1", 1: "a:1 a:2 b:1 c:2"}, ["host a has 2 of the 4 voters of group 1"]),
        ({0: "c:1 c:2 c:3", 1: "a:1 b:1 c:4"}, ["host c has 3 of the 3 voters of the controller group"]),
    ],
)
def test_a_host_with_a_majority_is_a_problem_unless_it_has_everything(voters, found):
    problems = placement_problems({gid: addresses.split() for gid, addresses in voters.items()})
    assert [problem.partition(",")[0] for problem in problems] == found


@pytest.mark.parametrize(("zones", "count"), [("xxx", 0), ("xxy", 1), ("xyz", 0), ("xxyz", 1)])
def test_a_zone_with_a_majority_is_a_problem_unless_it_is_the_only_one(zones, count):
    nodes = [{"node": {"zone": zone}, "replicas": [{"address": f"n{n}:1"}]} for n, zone in enumerate(zones)]
    problems = placement_problems({1: ["n0:1", "n1:1", "n2:1"]}, pb.NodeList(nodes=nodes))
    assert len(problems) == count and all(each.startswith("zone x has 2 of the 3") for each in problems)


@in_world(groups=(1,))
async def test_join_warns_of_a_host_with_a_majority(world):
    for process in world.of(0):
        dialer = SimDialer(world.network, process.address)
        process.server.host.preflight = PreflightChecks(process.server, dialer, world.overview).check
    peers = {1: "shared:1", 2: "shared:2", 3: "apart:1"}
    for replica in peers:
        await world.start(world._add(2, replica, peers))
    done = await Console(world).type("admin", "join", "2", ",".join(peers.values()))
    assert done.exit_code == 0 and "host shared has 2 of the 3 voters of group 2" in done.stderr, done.output
