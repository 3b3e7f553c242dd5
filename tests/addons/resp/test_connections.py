"""How the proxy handles connections and logins, and what it reports about itself."""

import asyncio
import re
import socket
import ssl
import time

import pytest
import redis
from click.testing import CliRunner

from shardkv.testing import ThrowawayCluster
from shardkv.wire.rpc import acceptor
from shardkv_addons.resp.dispatch import COMMANDS
from shardkv_addons.resp.proxy import RedisProxy
from shardkv_addons.resp.session import SESSION_COMMANDS
from shardkv_ops.cli.main import main
from shardkv_ops.local.ports import free_port_base
from tests.addons.resp.raw_client import RawClient, encode_commands
from tests.check.sources import ROOT
from tests.helpers.live_files import contents
from tests.helpers.runners import on_a_real_loop
from tests.sim.environment.network import SimDialer
from tests.sim.world import in_world


def test_the_manual_lists_exactly_the_commands_of_the_table():
    page = (ROOT / "docs/addons/redis.md").read_text()
    section = page.partition("## Commands")[2].partition("\n## ")[0]
    listed = re.findall(r"`([A-Z]+)`", "".join(line for line in section.splitlines() if line.startswith("|")))
    assert sorted(listed) == sorted(name.decode() for name in [*COMMANDS, *SESSION_COMMANDS])


@pytest.mark.processes
def test_an_inline_command_gets_a_reply_however_short_it_is(proxy):
    proxy.socket.sendall(b"PING\n")
    assert proxy.read() == "+PONG"


@pytest.mark.costly
@on_a_real_loop
async def test_a_connection_that_has_sent_nothing_outlives_the_default_login_deadline():
    proxy, loop = RedisProxy(["127.0.0.1:1"], 1.0), asyncio.get_running_loop()
    await proxy._acceptor.open("127.0.0.1", 0)
    reader, writer = await asyncio.open_connection("127.0.0.1", proxy.port)
    while not proxy._acceptor.status().strangers:
        await asyncio.sleep(0.01)
    clock = loop.time
    loop.time = lambda: clock() + 100 * acceptor.OPTIONS.login_timeout_seconds
    await asyncio.sleep(2 * acceptor.OPTIONS.check_seconds)
    writer.write(b"QUIT\n")
    assert await reader.read() == b"+OK\r\n"
    writer.close()
    await proxy.close()


@on_a_real_loop
async def test_a_connection_has_tcp_keepalive():
    proxy = RedisProxy(["127.0.0.1:1"], 1.0)
    await proxy._acceptor.open("127.0.0.1", 0)
    reader, writer = await asyncio.open_connection("127.0.0.1", proxy.port)
    writer.write(b"CLIENT ID\n")
    assert await reader.readline() == b":1\r\n"
    (connection,) = proxy._connections
    accepted = connection._transport.get_extra_info("socket")
    assert accepted.getsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE)
    if hasattr(socket, "TCP_KEEPIDLE"):
        assert accepted.getsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPIDLE) == 120
    writer.close()
    await proxy.close()


@pytest.mark.costly
@pytest.mark.parametrize("timeout", [0.5, 4.0])
@in_world(groups=(1,), replicas=1, controllers=1)
async def test_a_login_takes_at_most_the_timeout_while_the_controllers_are_down(world, *, timeout, monkeypatch):
    world.kill(world.of(0)[0])
    monkeypatch.setattr(
        "shardkv_addons.proxy.server.TcpDialer", lambda **_: SimDialer(world.network, "proxy:1")
    )
    proxy, clock = RedisProxy(world.controllers, timeout), asyncio.get_running_loop().time
    began = clock()
    await proxy.log_in(b"ada", b"token")
    assert clock() - began <= timeout + 0.1
    await proxy.close()


@pytest.mark.parametrize(
    "login",
    [
        ["AUTH", ""],
        ["AUTH", "token"],
        ["AUTH", "shop:"],
        ["auth", "shop", ""],
        ["AUTH", "", "token"],
        ["AUTH", b"\xff", "token"],
        ["AUTH", "shop", b"\0"],
        ["hello", 2, "auth", "default", ":token"],
    ],
)
def test_no_command_runs_with_the_previous_login_after_a_malformed_one(login, monkeypatch):
    async def admit(proxy, login):
        return login and proxy.acquire_clerk(login)

    async def scenario():
        proxy = RedisProxy(["127.0.0.1:1"], 1.0)
        await proxy._acceptor.open("127.0.0.1", 0)
        reader, writer = await asyncio.open_connection("127.0.0.1", proxy.port)
        writer.write(encode_commands([["AUTH", "service", "token"], login, ["PING"], ["QUIT"]]))
        replies = (await reader.read()).splitlines()
        writer.close()
        await proxy.close()
        assert [reply.split()[0] for reply in replies] == [b"+OK", b"-WRONGPASS"]

    monkeypatch.setattr(RedisProxy, "_admit", admit)
    asyncio.run(scenario())


@pytest.mark.processes
def test_a_scan_cursor_still_works_after_a_conversion_to_float(proxy):
    proxy("MSET", *(word for number in range(3500) for word in (number, 1)))
    cursor, found = 0, []
    while cursor or not found:
        text, keys = proxy("SCAN", cursor)
        cursor, found = int(float(text)), found + keys
    assert len(set(found)) == 3500


@pytest.mark.processes
@pytest.mark.parametrize("protocol", [2, 3])
def test_info_reports_the_statistics_and_time_the_clock(proxy, two_groups, protocol):
    with redis.Redis(port=two_groups, protocol=protocol) as client:
        before = client.info()
        client.set("a", 1, ex=100)
        client.set("z", 1)
        assert (client.get("a"), client.mget("z", "none")) == (b"1", [b"1", None])
        after = client.info()
        grown = {name: after[name] - before[name] for name in ("keyspace_hits", "keyspace_misses")}
        assert grown == {"keyspace_hits": 2, "keyspace_misses": 1}
        assert after["total_commands_processed"] == before["total_commands_processed"] + 5
        assert (after["tcp_port"], after["loading"], after["role"]) == (two_groups, 0, "master")
        assert after["connected_clients"] >= 1 and after["used_memory"] > 0
        assert client.info("keyspace") == {"db0": {"keys": 2, "expires": 1, "avg_ttl": 0}}
        began = int(time.time())
        assert began <= client.time()[0] <= time.time()


@pytest.mark.processes
def test_large_pipelines_and_a_close_after_sending_work_over_tls(tmp_path):
    assert CliRunner().invoke(main, ["certs", str(tmp_path)]).exit_code == 0
    port, files = free_port_base(1), {"tls_cert": "node.pem", "tls_key": "node.key", "tls_ca": "ca.pem"}
    with (
        ThrowawayCluster(redis_port=port, **{name: tmp_path / file for name, file in files.items()}),
        redis.Redis("127.0.0.1", port, ssl=True, ssl_ca_certs=tmp_path / "ca.pem", socket_timeout=60) as client,
    ):
        pipeline, values = (
            client.pipeline(transaction=False),
            [bytes([number]) * 900_000 for number in range(25)],
        )
        for value in values:
            pipeline.set("a", value).get("a")
        assert pipeline.execute()[1::2] == values

        # Python closes a TLS socket without a close_notify alert. Its commands still run.
        context, address = ssl.create_default_context(cafile=tmp_path / "ca.pem"), ("127.0.0.1", port)
        with context.wrap_socket(socket.create_connection(address), server_hostname="127.0.0.1") as sender:
            sender.sendall(encode_commands([["PING"]]))
            assert sender.recv(7) == b"+PONG\r\n"
            sender.sendall(encode_commands([["INCRBYFLOAT", "sent", 1]] * 5))
        deadline = time.monotonic() + 60
        while client.get("sent") != b"5":
            assert time.monotonic() < deadline
            time.sleep(0.02)


@pytest.mark.processes
def test_correct_logins_are_not_audited_as_denied():
    port = free_port_base(1)
    with ThrowawayCluster(redis_port=port, ephemeral=False) as cluster:
        cluster.run("admin", "user", "add", "root", "--role", "admin")
        token = cluster.run(
            "admin", "user", "add", "app", "--role", "read-write", "--prefix", "redis/1/"
        ).strip()
        cluster.run("admin", "access", "enable")
        for login in (["AUTH", "app", token], ["HELLO", 2, "AUTH", "app", token]):
            with RawClient(port) as client:
                commands = [["CLIENT", "SETNAME", "x"], login, ["INFO"], ["SELECT", 1], ["GET", "a"]]
                assert client.pipeline(commands)[-2:] == ["+OK", None]
        with RawClient(port) as client:
            assert client("AUTH", "app", token) == "+OK"
            assert client("SET", "a", 1).startswith("-NOPERM")

        def denials():
            logs = contents(cluster.directory, "*audit*").values()
            return [line for log in logs for line in log.decode().splitlines() if '"denied"' in line]

        deadline = time.monotonic() + 20
        while not any("write" in line for line in denials()):
            assert time.monotonic() < deadline
            time.sleep(0.1)
        assert not [line for line in denials() if '"app"' in line and "write" not in line]
        assert all('"app"' in line for line in denials())
