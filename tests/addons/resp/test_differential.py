"""Sends the same seeded commands to the proxy and to a real `redis-server`, and compares the replies."""

import platform
import time
from concurrent.futures import ThreadPoolExecutor
from itertools import cycle
from random import Random

import pytest

from shardkv_addons.resp.commands.floats import add_floats
from shardkv_addons.resp.dispatch import COMMANDS
from shardkv_addons.resp.replies import CommandError
from tests.addons.resp import watch_cases
from tests.addons.resp.raw_client import RawClient
from tests.helpers.real_redis import redis_server

VALUES = ["0", "7", "-3", "007", "1.5", " 1", "", "text", b"\0\xff\r\n", 2**63 - 1, -(2**63)]
INTEGERS = [0, 1, -1, 2, 5, -4, 100, "+1", "01", "-0", "x", "", 2**63, -(2**63)]
BAD_TIMES = [0, -1, "x", "1.5", 2**63 - 1, -(2**63)]
# The tolerance for each reply that depends on the time. Valid times differ by much more than that.
TOLERANCES = {"TTL": 300, "EXPIRETIME": 300, "PTTL": 300_000, "PEXPIRETIME": 300_000}
NOT_COMPARED = {"SCAN", "EVAL", "EVALSHA"}  # Cursors are opaque, and `test_packages.py` runs the scripts.


@pytest.fixture(scope="module")
def redis_port():
    with redis_server() as port:
        yield port


@pytest.fixture
def real(redis_port):
    with RawClient(redis_port) as client:
        client("FLUSHALL")
        yield client


class Generator:
    """Generates commands, mostly valid ones, on a few keys in both groups."""

    def __init__(self, seed, suffix=""):
        self.rng, self.suffix = Random(seed), suffix
        self._hours = self.rng.sample(range(1, 50_000), 49_999)  # No two deadlines are close to each other.

    def key(self):
        return self.rng.choice("abcxyz") + self.suffix

    def time(self, unit):
        if self.rng.random() < 0.15:
            return self.rng.choice(BAD_TIMES if unit != "PXAT" else [*BAD_TIMES[:4], 1])
        seconds = 3600 * self._hours.pop() + (int(time.time()) if unit.endswith("AT") else 0)
        return seconds * (1000 if unit.startswith("P") else 1)

    def options(self, words):
        found = []
        for word in self.rng.choices(words, k=self.rng.choice([0, 1, 1, 2, 3])):
            found += [word.lower(), self.time(word)] if word[:2] in ("EX", "PX") else [word]
        return found

    def makers(self):
        rng, key, units = self.rng, self.key, ["EX", "PX", "EXAT", "PXAT"]

        def value():
            return rng.choice(VALUES)

        def keys():
            return [key() for _ in range(rng.randint(1, 3))]

        def pairs():
            return [word for each in keys() for word in (each, value())]

        def expire(unit):
            return lambda: [key(), self.time(unit), *self.options(["NX", "XX", "GT", "LT", "GT", "LT", "no"])]

        return {
            **dict.fromkeys(["GET", "STRLEN", "TYPE", "INCR", "DECR", "GETDEL", "PERSIST"], lambda: [key()]),
            **dict.fromkeys(TOLERANCES, lambda: [key()]),
            **dict.fromkeys(["SETNX", "GETSET", "APPEND"], lambda: [key(), value()]),
            **dict.fromkeys(["INCRBY", "DECRBY"], lambda: [key(), rng.choice(INTEGERS)]),
            **dict.fromkeys(["MGET", "DEL", "UNLINK", "EXISTS", "TOUCH"], keys),
            **dict.fromkeys(["MSET", "MSETNX"], pairs),
            **dict.fromkeys(["RENAME", "RENAMENX"], lambda: [key(), key()]),
            **dict(zip(["EXPIRE", "PEXPIRE", "EXPIREAT"], map(expire, units), strict=False)),
            "PEXPIREAT": expire("PXAT"),
            "SET": lambda: [key(), value(), *self.options([*units, "NX", "XX", "GET", "KEEPTTL", "PERSIST"])],
            "SETEX": lambda: [key(), self.time("EX"), value()],
            "PSETEX": lambda: [key(), self.time("PX"), value()],
            "GETEX": lambda: [key(), *self.options([*units, "PERSIST", "KEEPTTL"])],
            "INCRBYFLOAT": lambda: [key(), rng.choice(["0.5", "-2", "3e2", "inf", "nan", "x", ""])],
            "GETRANGE": lambda: [key(), rng.choice(INTEGERS), rng.choice(INTEGERS)],
            "SETRANGE": lambda: [key(), rng.choice(INTEGERS), value()],
            "COPY": lambda: [key(), key(), *rng.choice([[], ["replace"], ["DB", 1], ["DB", "x"], ["DB"]])],
            "KEYS": lambda: [rng.choice(["?", "[a-c]", "[^x]", "z"]) + self.suffix],
            "DBSIZE": list,
            "FLUSHDB": lambda: rng.choice([[], ["ASYNC"], ["x"], ["SYNC", "x"], ["x"], ["x"]]),
        }

    def commands(self, count, without=()):
        """Commands come in short runs of one name, so that the proxy has something to batch."""
        makers = {name: make for name, make in self.makers().items() if name not in without}
        names, found = [*makers, *["SET"] * 6], []
        while len(found) < count:
            name = self.rng.choice(names)
            for _ in range(self.rng.choice([1, 1, 2, 4])):
                arguments = makers[name]()
                found.append([name, *(arguments[:-1] if self.rng.random() < 0.02 else arguments)])
        return found


def assert_same(commands, ours, theirs):
    for at, (command, our, their) in enumerate(zip(commands, ours, theirs, strict=True)):
        if command[0] in TOLERANCES and isinstance(their, int) and their > 0:
            their = pytest.approx(their, abs=TOLERANCES[command[0]])
        elif command[0] == "KEYS" and isinstance(their, list):
            their = sorted(their)
        assert our == their, commands[max(0, at - 12) : at + 1]


def state(suffix=""):
    return [[name, key + suffix] for key in "abcxyz" for name in ("GET", "TTL")]


def test_the_generator_covers_the_command_table():
    assert {*Generator(0).makers(), *NOT_COMPARED} == {name.decode() for name in COMMANDS}


@pytest.mark.processes
@pytest.mark.parametrize("seed", range(2))
def test_pipelines_get_the_same_replies(proxy, real, seed):
    commands = [*Generator(seed).commands(1200), *state(), ["SELECT", 1], *state()]
    assert_same(commands, proxy.pipeline(commands), real.pipeline(commands))


@pytest.mark.processes
def test_transactions_get_the_same_replies(proxy, real):
    """A command that fails aborts the proxy's transaction, so Redis first shows which commands succeed."""
    generator = Generator(2)
    for _ in range(120):
        commands = generator.commands(generator.rng.randint(1, 8), without=("KEYS", "DBSIZE", "FLUSHDB"))
        done = [
            (command, reply)
            for command, reply in zip(commands, real.pipeline(commands), strict=True)
            if not str(reply).startswith("-ERR")
        ]
        commands, theirs = [command for command, _ in done], [reply for _, reply in done]
        assert_same(commands, proxy.pipeline([["MULTI"], *commands, ["EXEC"]])[-1], theirs)
        assert_same(state(), proxy.pipeline(state()), real.pipeline(state()))


@pytest.mark.processes
@pytest.mark.parametrize(
    "script",
    [
        "SET a 1; WATCH a; EXPIRE a 100; MULTI; PING; EXEC",
        "SET a 1 EX 100; WATCH a z; PERSIST a; MULTI; SET z 1; EXEC; GET z",
        "SET a 1 EX 100; WATCH a z; MULTI; INCR a; UNWATCH; INCR z; EXEC",
        "WATCH a; EXEC; SET a 1; MULTI; DEL a; EXEC; GET a",
        "WATCH a; SET a 1; UNWATCH; MULTI; MULTI; WATCH a; GET a; EXEC; DISCARD",
        "MULTI; SET a 1; GET; EXEC; GET a; MULTI; EXEC",
        "MULTI; SET a 1; WATCH; EXEC; GET a",
        "WATCH a; MULTI; SET a 1; EXEC x; GET a; EXEC; SET a 2; EXEC x; MULTI; GET a; EXEC",
        "SCRIPT EXISTS; SCRIPT FLUSH x; SCRIPT FLUSH async",
        "SELECT x; SELECT -1; SELECT 1; SET a 1; RESET; GET a",
        "SCAN x; SCAN 0 COUNT 0; SCAN 0 COUNT x; SCAN 0 MATCH; SET a 1; SCAN 0 TYPE list; SCAN 0 COUNT 50",
        "CLIENT GETNAME; CLIENT SETNAME é; CLIENT SETNAME a; CLIENT GETNAME; HELLO x; HELLO 4; HELLO 2 x",
        "PING a b; ECHO; TIME x; AUTH a b c; QUIT now",
    ],
)
def test_connection_commands_get_the_same_replies(proxy, real, script):
    commands = [command.split() for command in script.split(";")]
    assert_same(commands, proxy.pipeline(commands), real.pipeline(commands))


@pytest.mark.processes
def test_watches_stop_the_same_transactions(proxy, real, two_groups, redis_port):
    scripts = [*watch_cases.ABORTING, *watch_cases.ABORTING_WITH_VERSIONS]
    scripts += [*watch_cases.ABORTING_WITH_TOUCHES, *watch_cases.COMMITTING]
    with RawClient(two_groups) as other_at_proxy, RawClient(redis_port) as other_at_redis:
        for number, (script, queued) in enumerate(zip(scripts, cycle(watch_cases.TRANSACTIONS))):
            ours = watch_cases.play(proxy, other_at_proxy, script, queued.format(number))
            assert ours == watch_cases.play(real, other_at_redis, script, queued.format(number)), script
            assert (ours[-1] != "*-1") == (script in watch_cases.COMMITTING), script


@pytest.mark.processes
@pytest.mark.parametrize(
    "data",
    [
        b"*-10\r\n*0\r\n\r\nPING\n",
        b"SET a 1\r\nGET a\r\n*1\r\nfoo\r\nPING\r\n",
        b"PING\r\n*2\r\n$4\r\nECHO\r\n$-3\r\n",
        b'ECHO "a"b\r\n',
        b"QUIT\r\nSET a 1\r\n",
    ],
)
def test_unusual_bytes_get_the_same_replies(proxy, real, data):
    for client in (proxy, real):
        client.socket.sendall(data + b"QUIT\r\n")
    assert proxy.file.read() == real.file.read()


@pytest.mark.processes
@pytest.mark.skipif(platform.machine() != "x86_64", reason="not applicable: `long double` differs here")
def test_floats_are_added_as_in_redis(real):
    rng = Random(3)
    special = [
        "0x1.8p1",
        ".5",
        "5.",
        ".",
        "1e",
        "+1",
        "-0",
        "1e4932",
        "2e4932",
        "1e-4950",
        "1e-4960",
        "1_0",
        "1 ",
    ]

    def number():
        if rng.random() < 0.2:
            return rng.choice([*special, "-inf", "1e" + "9" * 30, "0e99999", "1" * 4500])
        return f"{rng.uniform(-9, 9):.{rng.randrange(20)}f}e{rng.randrange(-20, 25)}"

    for left, right in [("0.1", "0.2"), *((number(), number()) for _ in range(1500))]:
        try:
            ours = add_floats(left.encode(), right.encode())
        except CommandError as error:
            ours = f"-{error}"
        assert ours == real.pipeline([["SET", "a", left], ["INCRBYFLOAT", "a", right]])[1], (left, right)


def concurrently(port, pipelines):
    def run(commands):
        with RawClient(port) as client:
            return [
                reply for at in range(0, len(commands), 10) for reply in client.pipeline(commands[at : at + 10])
            ]

    with ThreadPoolExecutor(len(pipelines)) as pool:
        return list(pool.map(run, pipelines))


@pytest.mark.processes
def test_concurrent_clients_with_their_own_keys_get_the_same_replies(proxy, real, two_groups, redis_port):
    pipelines = [
        Generator(10 + number, str(number)).commands(200, without=("DBSIZE", "FLUSHDB")) + state(str(number))
        for number in range(4)
    ]
    ours, theirs = concurrently(two_groups, pipelines), concurrently(redis_port, pipelines)
    for each in zip(pipelines, ours, theirs, strict=True):
        assert_same(*each)


@pytest.mark.processes
@pytest.mark.parametrize(
    "commands",
    [
        [["INCR", "a"], ["INCR", "z"]],
        [["INCRBYFLOAT", "a", "0.5"], ["APPEND", "z", "x"]],
        [["SETNX", "a{}", 1], ["SET", "z{}", 1, "NX"], ["MSETNX", "b{}", 1, "y{}", 1]],
        [["SET", "a", 1], ["SET", "a", 1, "XX", "KEEPTTL"], ["SETRANGE", "a", 0, 1]],
        [["EXPIRE", "c{}", 1000, "NX"], ["DEL", "d{}", "x{}"], ["GETDEL", "e{}"], ["RENAME", "f{}", "w{}"]],
    ],
)
def test_racing_clients_get_the_same_replies_in_some_order(proxy, real, two_groups, redis_port, commands):
    """Each command is atomic, so the multiset of its replies does not depend on which client wins a race."""
    rounds = [[str(word).format(number) for word in command] for number in range(15) for command in commands]
    found = []
    for client, port in ((proxy, two_groups), (real, redis_port)):
        client.pipeline([["SET", f"{letter}{number}", 1] for letter in "cdefx" for number in range(15)])
        replies = concurrently(port, [rounds] * 4)
        found.append(sorted(str(pair) for each in replies for pair in zip(rounds, each, strict=True)))
    assert found[0] == found[1]
