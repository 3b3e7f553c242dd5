"""Both proxies while access control is turned on and off, and while users are removed.

Everything is on loopback. The proxies take their address for a public one, and 127.0.0.2 for another machine.
"""

import asyncio
from contextlib import AsyncExitStack, closing
from types import SimpleNamespace

import pytest

from shardkv.shardctrler.cluster_probe import ClusterProbe, Verdict
from shardkv.testing import ThrowawayCluster
from shardkv_addons.http.proxy import HttpProxy
from shardkv_addons.proxy.logins import OPTIONS, Logins
from shardkv_addons.resp.proxy import RedisProxy
from tests.addons.resp.raw_client import encode_commands

pytestmark = pytest.mark.processes

HERE, THERE = "127.0.0.1", "127.0.0.2"


@pytest.fixture(scope="module")
def cluster():
    with ThrowawayCluster(ephemeral=False) as cluster:
        cluster.run("admin", "user", "add", "root", "--role", "admin")
        yield cluster


@pytest.fixture
def run(cluster, monkeypatch):
    """A function that runs a scenario with both proxies, while access control is off at first."""
    monkeypatch.setattr("shardkv_addons.proxy.server.is_loopback", lambda host: False)
    monkeypatch.setattr("shardkv.wire.security.other_machines.is_loopback", HERE.__eq__)

    async def admin(line):
        return (await asyncio.to_thread(cluster.run, "admin", *line.split())).strip()

    async def main(scenario, is_open):
        await admin("access disable")
        async with AsyncExitStack() as stack:
            redis, http = RedisProxy(cluster.controllers, 30), HttpProxy(cluster.controllers, 30)
            for proxy in redis, http:
                await proxy.open(HERE, 0, is_open=is_open)
                stack.push_async_callback(proxy.close)

            async def connect(source):
                pairs = [
                    await asyncio.open_connection(HERE, proxy.port, local_addr=(source, 0))
                    for proxy in (redis, http)
                ]
                for _, writer in pairs:
                    stack.enter_context(closing(writer))
                return Caller(*pairs)

            await scenario(SimpleNamespace(admin=admin, connect=connect))

    return lambda scenario, is_open=False: asyncio.run(main(scenario, is_open))


class Caller:
    """One connection to each proxy."""

    def __init__(self, redis, http):
        self._redis, self._http = redis, http

    async def redis(self, *command):
        return (await self.pipeline([command]))[0]

    async def pipeline(self, commands):
        self._redis[1].write(encode_commands(commands))
        return [await self._read_reply() for _ in commands]

    async def _read_reply(self):
        """The text of a bulk string, or else the first word of the reply."""
        reader = self._redis[0]
        word = (await reader.readline()).split()[0].decode()
        if word.startswith("$") and word != "$-1":
            return (await reader.readexactly(int(word[1:]) + 2))[:-2].decode()
        return word

    async def http(self, target, login=""):
        """The status of a GET."""
        reader, writer = self._http
        header = f"Authorization: Bearer {login}\r\n" if login else ""
        writer.write(f"GET {target} HTTP/1.1\r\nHost: localhost\r\n{header}\r\n".encode())
        head = await reader.readuntil(b"\r\n\r\n")
        await reader.readexactly(int(head.split(b"Content-Length: ")[1].split()[0]))
        return int(head.split()[1])


def test_other_machines_are_served_only_while_access_control_is_on(run):
    async def scenario(site):
        login = "ada:" + await site.admin("user add ada --role read-only")
        local = await site.connect(HERE)
        assert (await local.redis("GET", "k"), await local.http("/v1/kv/k")) == ("$-1", 404)
        for command, header in (("GET", "k"), ""), (("AUTH", login), login), (("INFO",), ""):
            other = await site.connect(THERE)
            assert await other.redis(*command) == "-DENIED"
            assert [await other.http(path, header) for path in ("/v1/kv/k", "/metrics")] == [403, 403]
        assert await other.http("/health") == 200

        await site.admin("access enable")
        other = await site.connect(THERE)
        assert (await other.redis("GET", "k"), await other.http("/v1/kv/k")) == ("-NOAUTH", 401)
        assert await other.redis("SCRIPT", "EXISTS", "name") == "-NOAUTH"
        assert (await other.redis("AUTH", login), await other.http("/v1/kv/k", login)) == ("+OK", 404)
        assert await other.redis("GET", "k") == "$-1"

        await site.admin("access disable")
        async with asyncio.timeout(30):
            while await other.redis("GET", "k") != "-DENIED":
                await asyncio.sleep(0.1)
            while await other.http("/v1/kv/k", login) != 403:
                await asyncio.sleep(0.1)

    run(scenario)


# None of these would write, because the key `text` is permanent and no number, and `none` is absent.
IDLE_WRITES = [
    *("GETDEL none", "INCRBYFLOAT text 1", "SET none v XX", "SET text v NX GET", "PERSIST text", "GETEX text"),
    *("GETEX none EX 9", "EXPIRE text 9 XX", "RENAME none a", "COPY none a", "MSETNX text v", "SET a b c"),
    "EVALSHA 0 0",
]


def test_a_read_only_user_is_denied_writes_that_would_change_nothing(run, monkeypatch):
    monkeypatch.setitem(vars(OPTIONS), "recheck_seconds", 30)
    commands = [*map(str.split, IDLE_WRITES), ["SETRANGE", "text", 0, ""]]

    async def scenario(site):
        reader, writer = await site.connect(HERE), await site.connect(HERE)
        logins = [
            f"{role}:" + await site.admin(f"user add {role} --role {role}")
            for role in ("read-only", "read-write")
        ]
        await site.admin("access enable")
        assert [await reader.redis("AUTH", logins[0]), await writer.redis("AUTH", logins[1])] == ["+OK"] * 2
        assert await writer.redis("SET", "text", "abc") == "+OK"
        for command in commands:
            assert await reader.redis(*command) == "-NOPERM" != await writer.redis(*command), command
            mixed = await reader.pipeline([["GET", "text"], command] * 8)
            assert mixed == ["abc", "-NOPERM"] * 8, command
        for command in commands[0], commands[-1]:
            assert await reader.pipeline([["MULTI"], command, ["EXEC"]]) == ["+OK", "+QUEUED", "-NOPERM"]
        assert await reader.pipeline([["MULTI"], ["TOUCH", "text"], ["EXEC"]]) == ["+OK", "+QUEUED", "*1"]

        await site.admin("user set read-write --role read-only")
        async with asyncio.timeout(30):
            while await writer.redis("GETDEL", "none") != "-NOPERM":
                await asyncio.sleep(0.1)

    run(scenario)


def test_a_known_user_on_another_machine_waits_for_no_check(run, monkeypatch):
    async def hang(probe, dialer):
        await asyncio.Event().wait()

    async def scenario(site):
        login = "eve:" + await site.admin("user add eve --role read-only")
        await site.admin("access enable")
        assert await (await site.connect(THERE)).http("/v1/kv/k", login) == 404
        monkeypatch.setattr(ClusterProbe, "ask", hang)
        monkeypatch.setattr(Logins.confirm, "__defaults__", (None,))  # It now waits without a limit.
        monkeypatch.setitem(vars(OPTIONS), "cache_seconds", -1)
        async with asyncio.timeout(30):
            assert await (await site.connect(THERE)).http("/v1/kv/k", login) == 404

    run(scenario)


def test_a_proxy_serves_other_machines_without_access_control_if_it_is_told_to(run):
    async def scenario(site):
        other = await site.connect(THERE)
        assert (await other.redis("GET", "k"), await other.http("/v1/kv/k")) == ("$-1", 404)

    run(scenario, is_open=True)


def test_a_removed_user_gets_no_reply_that_the_proxy_gives_by_itself(run):
    async def scenario(site):
        await site.admin("access enable")
        for first in ("AUTH", "HELLO", "INFO"):
            login = "bob:" + await site.admin("user add bob --role read-only")
            caller = await site.connect(HERE)
            assert (await caller.redis("AUTH", login), await caller.http("/metrics", login)) == ("+OK", 200)
            assert "keyspace_hits" in await caller.redis("INFO")
            await site.admin("user remove bob")
            if first == "AUTH":
                assert await caller.redis("AUTH", login) == "-WRONGPASS"
            else:
                assert await caller.redis(first) == "-NOAUTH"
            assert await caller.http("/metrics", login) == 401

    run(scenario)


def test_a_proxy_that_is_cut_off_shows_its_statistics_to_nobody(run, monkeypatch):
    async def get_no_verdict(probe, dialer):
        return Verdict.UNKNOWN

    async def scenario(site):
        caller = await site.connect(HERE)
        assert "keyspace_hits" in await caller.redis("INFO") and await caller.http("/metrics") == 200
        monkeypatch.setattr(ClusterProbe, "ask", get_no_verdict)
        await site.admin("access enable")
        info = await caller.redis("INFO")
        assert "loading:0" in info and "keyspace_hits" not in info
        assert await caller.http("/metrics") == 503

    run(scenario)
