"""`load --from` against real Redis servers: standalone, with ACLs, with TLS, and as a cluster."""

import time
from collections.abc import Iterator
from contextlib import ExitStack, closing
from pathlib import Path
from typing import Any

import pytest
import redis

from shardkv.client import ShardClerk
from shardkv.testing import ThrowawayCluster
from shardkv.wire.kv.frames import Limits
from shardkv.wire.kv.ttl import MAX_TTL_MS
from shardkv.wire.security.auth import NodeName
from shardkv_addons.load_dump.from_redis import RedisFailure, RedisSource
from shardkv_addons.load_dump.records import Report
from shardkv_ops.process.certificates import Authority
from tests.helpers.real_redis import free_port, redis_server
from tests.ops.cli.commands import run
from tests.wire.own_ca import new_ca, new_leaf, write_files

pytestmark = pytest.mark.processes


@pytest.fixture
def port() -> Iterator[int]:
    with redis_server() as found:
        yield found


@pytest.fixture
def client(port: int) -> Iterator[redis.Redis]:
    with redis.Redis("127.0.0.1", port) as connected:
        yield connected


def copy(url: str, report: Report | None = None) -> dict[bytes, tuple[bytes, float | None]]:
    with closing(RedisSource(url, report or Report())) as source:
        return {each.key: (each.value, each.ttl) for each in source.records(Limits(), b"")}


def test_strings_are_copied_and_everything_else_is_named(
    shardkv_cluster: ThrowawayCluster, shardkv_clerk: ShardClerk, client: redis.Redis, port: int
) -> None:
    client.mset({f"k{number}": b"\xff%d" % number for number in range(1500)})
    client.expire("k7", 1000)
    client.mset({"big": bytes(1 << 20), "huge": bytes(2 << 20), "x" * 4095: "fits only without the prefix"})
    client.rpush("queue", "a")
    client.set("elsewhere", "1")
    client.move("elsewhere", 3)
    url = f"redis://127.0.0.1:{port}"
    result = run(shardkv_cluster, "load", "--from", f"{url}/0?decode_responses=True", "--under", "copy/")
    assert result.exit_code == 1
    for part in (
        "1,501 keys were loaded, and these were not: ",
        "1 of type list, such as queue",
        "1 whose value is larger than 1,048,576 bytes, such as huge",
        "1 whose key is empty or longer than 4,096 bytes",
        "these databases were not copied: 3 (1 key)",
        "copy with --under redis/0/",
    ):
        assert part in result.stderr
    copied = dict(shardkv_clerk.scan(prefix="copy/"))
    assert (
        len(copied) == 1501 and copied[b"copy/k1499"] == b"\xff1499" and copied[b"copy/big"] == bytes(1 << 20)
    )
    assert [key for key, _ in shardkv_clerk.ttls(prefix="copy/")] == [b"copy/k7"]
    result = run(shardkv_cluster, "load", "--from", f"{url}?db=3&protocol=3", "--under", "redis/3/")
    assert result.exit_code == 0 and "under redis/3/, where the Redis proxy looks" in result.stderr
    assert shardkv_clerk.get("redis/3/elsewhere") == b"1"


@pytest.mark.parametrize("position", [0, 1, 2])
@pytest.mark.parametrize("change", ["DEL k", "SET k permanent", "SET k expiring EX 60"])
@pytest.mark.parametrize("initial", ["SET k permanent", "SET k expiring EX 60"])
def test_a_key_that_changes_between_two_commands_never_becomes_permanent(
    client: redis.Redis, port: int, monkeypatch: pytest.MonkeyPatch, initial: str, change: str, position: int
) -> None:
    client.execute_command(*initial.split())
    execute, changes = redis.client.Pipeline.execute, [change]

    def interleaved(pipeline: Any, **options: Any) -> list[Any]:
        if pipeline.command_stack and pipeline.command_stack[0][0][0] == "PTTL" and changes:
            pipeline.command_stack.insert(position, (tuple(changes.pop().split()), {}))
            replies = execute(pipeline, **options)
            return replies[:position] + replies[position + 1 :]
        return execute(pipeline, **options)

    monkeypatch.setattr(redis.client.Pipeline, "execute", interleaved)
    copied = copy(f"redis://127.0.0.1:{port}")
    assert not changes
    if change == "DEL k":
        assert copied == {}
    else:
        value, ttl = copied[b"k"]
        assert (ttl is None) == (value == b"permanent")


def test_a_ttl_of_more_than_ten_years_is_shortened(client: redis.Redis, port: int) -> None:
    client.set("a", "1", px=2 * MAX_TTL_MS)
    report = Report()
    assert copy(f"redis://127.0.0.1:{port}", report) == {b"a": (b"1", MAX_TTL_MS / 1000)}
    assert report.notes == ["TTLs of more than 10 years were shortened to 10 years"]


def test_a_sample_has_the_size_of_the_strings_unless_it_is_denied(client: redis.Redis, port: int) -> None:
    def sample(user: str) -> list[tuple[bytes, float]]:
        with closing(RedisSource(f"redis://{user}127.0.0.1:{port}", Report())) as source:
            return list(source.sample_sizes())

    assert sample("") == []
    client.rpush("queue", "a")
    assert sample("") == []
    client.delete("queue")
    client.mset({f"{number:04}": bytes(96) for number in range(3000)})
    assert sum(size for _, size in sample("")) == pytest.approx(300_000)
    client.execute_command("ACL", "SETUSER", "app", "on", ">p", "~*", "+@read", "-randomkey")
    assert sample("app:p@") == []


def test_a_read_only_user_copies_its_prefix(client: redis.Redis, port: int) -> None:
    client.mset({"app:1": "a", "app:2": "b", "other": "c"})
    client.execute_command("ACL", "SETUSER", "app", "on", ">p@ss", "~app:*", "+@read")
    url, report = f"redis://app:p%40ss@127.0.0.1:{port}", Report()
    assert copy(url, report) == {b"app:1": (b"a", None), b"app:2": (b"b", None)}
    assert not report.left_out and "1 key was not copied, because Redis's ACL denies it" in report.notes
    client.execute_command("ACL", "SETUSER", "app", "-get")
    with pytest.raises(RedisFailure, match=r"may not read any string: .*'get'"):
        copy(url)


@pytest.mark.parametrize(
    ("url", "reason"),
    [
        ("redis://app:hunter2@127.0.0.1:{}", "invalid username-password"),
        ("redis://127.0.0.1:{}?colour=hunter2", "an option in the URL is not valid: .*'colour'"),
        ("redis://127.0.0.1:{}/zero", "--from takes"),
        ("redis://127.0.0.1:{}/99", "DB index is out of range"),
        ("redis://127.0.0.1:{}#hunter2@127.0.0.1", "--from takes"),
    ],
)
def test_a_bad_url_is_explained_without_its_password(port: int, url: str, reason: str) -> None:
    with pytest.raises(RedisFailure, match=reason) as raised:
        copy(url.format(port))
    assert "hunter2" not in str(raised.value)


def test_tls_with_a_private_ca_and_a_client_certificate(tmp_path: Path) -> None:
    authority, secure = Authority(tmp_path), free_port()
    authority.for_process(NodeName("redis"), ["127.0.0.1"], tmp_path / "node")
    ca, cert, key = authority.certificate, tmp_path / "node.pem", tmp_path / "node.key"
    options = ["--tls-port", secure, "--tls-ca-cert-file", ca, "--tls-cert-file", cert, "--tls-key-file", key]
    with redis_server(*options) as port, redis.Redis("127.0.0.1", port) as client:
        client.set("a", "1")
        url = f"rediss://127.0.0.1:{secure}"
        assert copy(f"{url}?ssl_ca_certs={ca}&ssl_certfile={cert}&ssl_keyfile={key}") == {b"a": (b"1", None)}
        with pytest.raises(RedisFailure, match="certificate verify failed"):
            copy(url)


@pytest.mark.skipif(redis.VERSION < (7,), reason="this redis-py has no options for the verification")
def test_an_intermediate_ca_can_be_the_trust_anchor(tmp_path: Path) -> None:
    root, secure = new_ca("root"), free_port()
    ours, sibling = new_ca("ours", root), new_ca("sibling", root)
    tls = write_files(tmp_path, [new_leaf(ours), ours], [root])
    (tmp_path / "ours.pem").write_bytes(ours.pem)
    (tmp_path / "sibling.pem").write_bytes(sibling.pem)
    options = ["--tls-port", secure, "--tls-auth-clients", "no"]
    with redis_server(*options, "--tls-cert-file", tls.cert, "--tls-key-file", tls.key):
        # These certificates lack the key identifiers that Python demands.
        url = f"rediss://127.0.0.1:{secure}?ssl_exclude_verify_flags=VERIFY_X509_STRICT&ssl_ca_certs={tmp_path}"
        assert copy(f"{url}/ours.pem") == copy(f"{url}/ca.pem") == {}
        with pytest.raises(RedisFailure, match="certificate verify failed"):
            copy(f"{url}/sibling.pem")


def test_keys_are_loaded_from_a_redis_cluster_with_tls(tmp_path: Path) -> None:
    authority, secure = Authority(tmp_path), free_port()
    authority.for_process(NodeName("redis"), ["127.0.0.1"], tmp_path / "node")
    ca, cert, key = authority.certificate, tmp_path / "node.pem", tmp_path / "node.key"
    options = ["--tls-port", secure, "--tls-ca-cert-file", ca, "--tls-cert-file", cert, "--tls-key-file", key]
    options += ["--tls-cluster", "yes", "--cluster-enabled", "yes", "--cluster-port", free_port()]
    with redis_server(*options) as port, redis.Redis("127.0.0.1", port, protocol=2) as node:
        node.execute_command("CLUSTER", "ADDSLOTSRANGE", 0, 16383)
        while b"cluster_state:ok" not in node.execute_command("CLUSTER", "INFO"):
            time.sleep(0.05)
        node.set("a", "1")
        url = f"rediss://127.0.0.1:{secure}?ssl_ca_certs={ca}&ssl_certfile={cert}&ssl_keyfile={key}"
        assert copy(url) == {b"a": (b"1", None)}


def test_a_cluster_is_copied_whole_or_the_copy_fails() -> None:
    with ExitStack() as stack:
        buses = [free_port(), free_port()]
        ports = [
            stack.enter_context(redis_server("--cluster-enabled", "yes", "--cluster-port", bus))
            for bus in buses
        ]
        one, two = (stack.enter_context(redis.Redis("127.0.0.1", port, protocol=2)) for port in ports)
        url = f"redis://127.0.0.1:{ports[0]}/0"
        one.execute_command("CLUSTER", "ADDSLOTSRANGE", 0, 8191)
        with pytest.raises(RedisFailure, match="All slots must be assigned"):
            copy(url)
        two.execute_command("CLUSTER", "ADDSLOTSRANGE", 8192, 16383)
        one.execute_command("CLUSTER", "MEET", "127.0.0.1", ports[1], buses[1])
        while not all(b"cluster_state:ok" in node.execute_command("CLUSTER", "INFO") for node in (one, two)):
            time.sleep(0.05)
        cluster = stack.enter_context(redis.RedisCluster("127.0.0.1", ports[0]))
        for number in range(100):
            cluster.set(f"user:{number}", number)
        assert one.dbsize() and two.dbsize()
        assert copy(url) == {b"user:%d" % number: (b"%d" % number, None) for number in range(100)}
        with pytest.raises(RedisFailure, match="SELECT is not allowed in cluster mode"):
            copy(url.removesuffix("0") + "2")

        for node in (one, two):
            node.execute_command("ACL", "SETUSER", "app", "on", ">p", "~user:1*", "+@read")
        limited = url.replace("//", "//app:p@")
        with pytest.raises(RedisFailure, match="the user needs the commands CLUSTER SLOTS and COMMAND"):
            copy(limited)
        for node in (one, two):
            node.execute_command("ACL", "SETUSER", "app", "+cluster|slots", "+command")
        assert len(copy(limited)) == 11

        source = stack.enter_context(closing(RedisSource(url, Report())))
        records = source.records(Limits(), b"")
        next(records)
        one.execute_command("CLUSTER", "SETSLOT", 5, "MIGRATING", two.execute_command("CLUSTER", "MYID"))
        with pytest.raises(RedisFailure, match="slots of the cluster are moving"):
            list(records)


def test_the_named_database_of_a_valkey_cluster_is_copied_and_the_others_are_named() -> None:
    with ExitStack() as stack:
        buses, options = [free_port(), free_port()], ["--cluster-enabled", "yes", "--cluster-databases", 4]
        servers = [redis_server(*options, "--cluster-port", bus, program="valkey-server") for bus in buses]
        ports = [stack.enter_context(server) for server in servers]
        one, two = (stack.enter_context(redis.Redis("127.0.0.1", port, protocol=2)) for port in ports)
        one.execute_command("CLUSTER", "ADDSLOTSRANGE", 0, 8191)
        two.execute_command("CLUSTER", "ADDSLOTSRANGE", 8192, 16383)
        one.execute_command("CLUSTER", "MEET", "127.0.0.1", ports[1], buses[1])
        while not all(b"cluster_state:ok" in node.execute_command("CLUSTER", "INFO") for node in (one, two)):
            time.sleep(0.05)
        # The key "b" has a slot of the first node, and "a" one of the second.
        for port, key, databases in ((ports[0], "b", (0, 2)), (ports[1], "a", (0, 2, 3))):
            for database in databases:
                with redis.Redis("127.0.0.1", port, db=database, protocol=2) as node:
                    node.set(key, database)
        url, report = f"redis://127.0.0.1:{ports[0]}", Report()
        assert copy(f"{url}/2", report) == copy(f"{url}?db=2") == {b"a": (b"2", None), b"b": (b"2", None)}
        assert "these databases were not copied: 0 (2 keys), 3 (1 key)." in report.notes[0]
        assert copy(url) == {b"a": (b"0", None), b"b": (b"0", None)}
        with pytest.raises(RedisFailure, match="DB index is out of range"):
            copy(f"{url}/4")


def test_a_replica_is_copied_only_after_it_has_synchronized(port, client):
    def wait_for_link(status):
        while replica.info("replication")["master_link_status"] != status:
            time.sleep(0.02)

    client.set("a", "1")
    client.config_set("repl-diskless-sync-delay", 0)
    with (
        redis_server("--replicaof", "127.0.0.1", free_port()) as other,
        redis.Redis("127.0.0.1", other) as replica,
    ):
        replica.execute_command("ACL", "SETUSER", "reader", "on", ">pw", "~*", "+@read")
        url, report = f"redis://127.0.0.1:{other}", Report()
        with pytest.raises(RedisFailure, match="has not synchronized since it started"):
            copy(url)
        with pytest.raises(RedisFailure, match="is an empty replica"):
            copy(url.replace("//", "//reader:pw@"))
        replica.replicaof("127.0.0.1", port)
        wait_for_link("up")
        assert copy(url, report) == {b"a": (b"1", None)} and not report.notes
        replica.replicaof("127.0.0.1", free_port())
        wait_for_link("down")
        assert copy(url, report) == {b"a": (b"1", None)} and "may be stale" in report.notes[0]
