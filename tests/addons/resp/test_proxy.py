"""A Redis client gets the replies of Redis, in order, whatever else is in flight. All tests share one proxy."""

import random
import re
import socket
import threading
from contextlib import suppress

import pytest
import redis
from redis.backoff import NoBackoff
from redis.retry import Retry

from shardkv.testing import ClusterFailed, ThrowawayCluster
from shardkv.wire.util.address import split_address
from shardkv_ops.local.ports import free_port_base
from shardkv_ops.local.processes import REDIS_PROXY
from tests.helpers.waiting import until

pytestmark = pytest.mark.processes


@pytest.fixture(scope="module")
def cluster():
    with ThrowawayCluster(redis_port=free_port_base(1)) as made:
        yield made


@pytest.fixture(scope="module")
def port(cluster):
    (address,) = cluster.cluster().addresses(REDIS_PROXY, 0)
    return split_address(address)[1]


@pytest.fixture
def client(port):
    with redis.Redis(port=port, socket_timeout=30) as made:
        yield made
        made.flushdb()


def exchange_raw(port, data):
    """Send bytes as they are, and return everything that comes back."""
    with socket.create_connection(("127.0.0.1", port), 30) as line:
        line.sendall(data)
        line.shutdown(socket.SHUT_WR)
        return b"".join(iter(lambda: line.recv(1 << 16), b""))


class Model:
    """A dict that replies like Redis."""

    def __init__(self):
        self.values = {}

    def do(self, name, key, *arguments):
        before = self.values.get(key)
        match name:
            case "GET":
                return before
            case "SET":
                self.values[key] = arguments[0]
                return True
            case "SETNX":
                self.values.setdefault(key, arguments[0])
                return before is None
            case "INCRBY":
                self.values[key] = b"%d" % (int(before or 0) + arguments[0])
                return int(self.values[key])
            case "DEL":
                self.values.pop(key, None)
                return int(before is not None)
            case "EXISTS":
                return int(before is not None)
            case "STRLEN":
                return len(before or b"")
            case "MGET":
                return [before, *map(self.values.get, arguments)]
            case "EXPIRE":
                return before is not None
            case "TTL":
                return -2


def test_a_pipeline_replies_as_if_each_command_had_waited_for_the_previous_one(client):
    rng, model = random.Random(7), Model()
    calls = []
    for _ in range(1500):
        name = rng.choice(["GET", "SET", "SETNX", "INCRBY", "DEL", "EXISTS", "STRLEN", "MGET"])
        arguments = {
            "SET": [b"%d" % rng.randrange(100)],
            "SETNX": [b"%d" % rng.randrange(100)],
            "INCRBY": [rng.randrange(-5, 9)],
            "MGET": [b"k1", b"k2"],
        }
        calls.append((name, b"k%d" % rng.randrange(20), *arguments.get(name, ())))
    pipeline = client.pipeline(transaction=False)
    for call in calls:
        pipeline.execute_command(*call)
    assert pipeline.execute() == [model.do(*call) for call in calls]


def test_keys_expire_as_in_redis(client):
    assert client.set("short", 1, ex=100)
    assert 99 <= client.ttl("short") <= 100
    assert client.persist("short")
    assert (client.ttl("short"), client.ttl("none"), client.pttl("none")) == (-1, -2, -2)
    assert client.pexpire("short", 50_500)
    assert 0 < client.pttl("short") <= 50_500
    assert client.expire("short", 0)  # A TTL of 0 deletes the key.
    assert client.get("short") is None
    assert client.setex("setex", 50, "v")
    tries = [(40, "nx"), (400, "xx"), (40, "gt"), (4000, "lt")]
    assert [client.expire("setex", ttl, **{flag: True}) for ttl, flag in tries] == [False, True, False, False]
    assert client.set("lock", 1, nx=True, px=30_000)
    assert client.set("lock", 2, nx=True, px=30_000) is None
    assert client.expireat("setex", 1) == 1
    assert not client.exists("setex")
    with pytest.raises(redis.ResponseError, match="invalid expire time"):
        client.set("lock", 1, ex=0)


def test_a_scan_finds_every_key_once_however_many_there_are(client):
    names = [b"user:%04d" % n for n in range(2500)] + [b"\0", b"a", b"z"]
    pipeline = client.pipeline(transaction=False)
    for name in names:
        pipeline.set(name, 1)
    pipeline.execute()
    assert sorted(client.scan_iter()) == sorted(names) == sorted(client.keys())
    assert sorted(client.scan_iter(match="user:1*")) == names[1000:2000]
    assert client.dbsize() == len(names)
    with pytest.raises(redis.ResponseError, match="unknown cursor"):
        client.scan(cursor=12345)
    assert client.flushdb()
    assert client.keys() == []


def test_databases_are_prefixes_that_native_clerks_see(client, port, cluster):
    client.set("name", "Ada")
    with redis.Redis(port=port, db=3) as other, cluster.clerk() as clerk:
        other.set("name", "Grace")
        assert {key: clerk.get(key) for key in ("redis/0/name", "redis/3/name")} == {
            "redis/0/name": b"Ada",
            "redis/3/name": b"Grace",
        }
        other.flushdb()
    assert client.get("name") == b"Ada"


@pytest.mark.parametrize(
    ("command", "message"),
    [
        (["HSET", "a", "b", "c"], "strings only: HSET"),
        (["PUBLISH", "a", "b"], "no publish/subscribe"),
        (["CONFIG", "GET", "*"], "shardkv admin"),
        (["FLUSHALL"], "use FLUSHDB"),
        (["NONSENSE"], "unknown command 'NONSENSE'"),
        (["GET"], "wrong number of arguments for 'get'"),
        (["INCRBY", "a", "1.5"], "not an integer"),
        (["SET", "a", "b", "EX"], "syntax error"),
        (["SELECT", "-1"], "out of range"),
        (["SET", "a", "v" * (2 << 20)], "at most 1048576"),
        (["SET", "k" * 5000, "v"], "a key must have 1 to 4096"),
    ],
)
def test_an_unsupported_command_is_rejected_with_a_reason_and_the_connection_stays_open(
    client, command, message
):
    with pytest.raises(redis.ResponseError, match=re.escape(message)):
        client.execute_command(*command)
    assert client.get("a") is None


def test_a_client_may_send_and_close_its_side_before_it_reads(client, port):
    assert exchange_raw(port, b"SET n 41\r\nincr n\r\nGET n\r\n") == b"+OK\r\n:42\r\n$2\r\n42\r\n"
    assert exchange_raw(port, b"HELLO 3\r\nGET none\r\n").endswith(b"_\r\n")
    assert exchange_raw(port, b"*1\r\n!").startswith(b"-ERR Protocol error")


def test_a_web_page_cannot_send_commands_through_its_readers_browser(client, port):
    page = b"POST / HTTP/1.1\r\nHost: localhost\r\n\r\nSET stolen 1\r\n"
    with pytest.raises((ConnectionError, AssertionError)):
        assert exchange_raw(port, page) != b""
    assert client.get("stolen") is None


def test_a_client_that_reads_late_gets_every_reply(client, port):
    client.set("large", b"x" * (1 << 20))
    answers = exchange_raw(port, b"GET large\r\n" * 40)
    assert answers == (b"$1048576\r\n" + b"x" * (1 << 20) + b"\r\n") * 40


def test_a_proxy_keeps_its_port_while_it_runs(cluster, client):
    with pytest.raises(ClusterFailed, match="stop the cluster before you choose another port"):
        cluster.run("up", "--data", str(cluster.directory), "--detach", "--redis-port", str(free_port_base(1)))
    assert client.ping()


# ---- Transactions


def test_a_transaction_replies_like_redis_and_is_atomic(client):
    assert client.pipeline().incr("hits").expire("hits", 60).execute() == [1, True]
    commands = (
        client.pipeline().set("a", 1, ex=30).get("a").ttl("a").incr("a").append("a", "0").delete("a", "b")
    )
    assert commands.exists("a").set("n", 1, nx=True).set("n", 2, nx=True).get("n").ping().execute() == [
        *(True, b"1", 30, 2, 2, 1),
        *(0, True, None, b"1", True),
    ]
    many = {f"key{n}": str(n).encode() for n in range(4000)}
    assert client.mset(many)
    assert client.mget(many) == list(many.values())


def test_an_error_in_a_transaction_undoes_all_of_it(client):
    with pytest.raises(redis.exceptions.ExecAbortError, match="nothing was done"):
        client.pipeline().set("a", "x").incr("a").execute()
    with pytest.raises(redis.ResponseError, match="strings only"):
        client.pipeline().set("a", "x").hset("a", "b", "c").execute()
    with pytest.raises(redis.ResponseError, match="KEYS cannot be a part"):
        client.pipeline().set("a", "x").keys("*").execute()
    with pytest.raises(redis.ResponseError, match="SELECT cannot be a part"):
        client.pipeline().set("a", "x").execute_command("SELECT", 1).execute()
    with pytest.raises(redis.ResponseError, match="transaction=False"):
        client.pipeline().set("a", "x").mset({f"key{n}": n for n in range(17_000)}).execute()
    assert client.get("a") is None


def test_a_watched_key_that_has_changed_stops_the_transaction(client):
    with client.pipeline() as pipeline:
        for is_changed in (False, True):
            pipeline.watch("a")
            before = int(pipeline.get("a") or 0)
            if is_changed:
                client.set("a", 10)
            pipeline.multi()
            pipeline.set("a", before + 1)
            if is_changed:
                with pytest.raises(redis.WatchError):
                    pipeline.execute()
            else:
                assert pipeline.execute() == [True]
    assert client.get("a") == b"10"


class ReplyDroppingRelay:
    """A TCP relay that breaks after the first EXEC of each transaction: it was applied, but the reply is
    lost.
    """

    def __init__(self, port):
        self._port, self._met = port, set()
        self._listening = socket.create_server(("127.0.0.1", 0))
        self.port = self._listening.getsockname()[1]
        threading.Thread(target=self._accept, daemon=True).start()

    def _accept(self):
        with suppress(OSError):  # The listener was closed.
            while True:
                client, _ = self._listening.accept()
                upstream, lost = socket.create_connection(("127.0.0.1", self._port)), threading.Event()
                threading.Thread(target=self._send, args=(client, upstream, lost), daemon=True).start()
                threading.Thread(target=self._relay_replies, args=(client, upstream, lost), daemon=True).start()

    def _send(self, client, upstream, lost):
        with suppress(OSError):
            while sent := client.recv(1 << 16):
                if b"EXEC" in sent and sent not in self._met:
                    self._met.add(sent)
                    lost.set()
                upstream.sendall(sent)

    def _relay_replies(self, client, upstream, lost):
        with client, upstream, suppress(OSError):
            while reply := upstream.recv(1 << 16):
                if not lost.is_set():
                    client.sendall(reply)
                elif b"*" in reply:  # This array has all replies of the transaction.
                    client.shutdown(socket.SHUT_RDWR)
                    return

    def close(self):
        self._listening.close()


def test_a_transaction_with_an_id_is_applied_once_however_often_the_client_sends_it(client, port):
    way = ReplyDroppingRelay(port)
    with redis.Redis(port=way.port, protocol=2, retry=Retry(NoBackoff(), 3)) as unlucky:
        assert unlucky.pipeline().echo("once:order 17").incr("paid").execute() == [b"once:order 17", 1]
        # The client has resent it, and the proxy cannot detect that.
        assert unlucky.pipeline().incr("twice").execute() == [2]
    way.close()
    assert client.get("paid") == b"1"


# ---- Access control


def test_a_users_permissions_hold_at_the_proxy(cluster, port):
    def using(**login):
        return redis.Redis(port=port, socket_timeout=30, retry=Retry(NoBackoff(), 0), **login)

    with (
        using(password="of the old Redis") as app,
        pytest.raises(redis.exceptions.AuthenticationError, match="needs no login now"),
    ):
        app.ping()
    cluster.run("admin", "user", "add", "root", "--role", "admin")
    token = cluster.run("admin", "user", "add", "app", "--role", "read-write", "--prefix", "redis/1/").strip()
    cluster.run("admin", "access", "enable")
    try:
        for login in ({"username": "app", "password": token}, {"password": f"app:{token}"}):
            with using(db=1, **login) as app:
                assert app.set("mine", 1)
                assert app.get("mine") == b"1"
            with using(**login) as app, pytest.raises(redis.exceptions.NoPermissionError):
                app.set("mine", 1)
        with (
            using(username="app", password="wrong") as app,
            pytest.raises(redis.exceptions.AuthenticationError),
        ):
            app.ping()
        with using(db=1) as nobody, pytest.raises(redis.exceptions.AuthenticationError):
            nobody.get("mine")
    finally:
        cluster.run("admin", "access", "disable")

    def is_served_without_login():
        with using() as nobody, suppress(redis.exceptions.AuthenticationError):
            return nobody.get("mine") is None

    until(is_served_without_login)  # The proxy reuses its last check of anonymous clients for a second.
