"""The calls of a Redis client: commands, pipelines, and transactions with `WATCH` or with a `once:` id."""

import asyncio
import re
from collections.abc import Sequence
from fnmatch import fnmatchcase
from math import inf

from shardkv_addons.proxy import logins
from shardkv_addons.resp import dispatch
from shardkv_addons.resp.mixed_batch import MIN_UNITS
from tests.addons.resp.raw_client import encode_commands
from tests.sim.shared import model, redis_commands
from tests.sim.shared.access import User
from tests.sim.shared.checker import WrongReply
from tests.sim.shared.door import ROUND_SECONDS, Door, Run, each_key, exactly
from tests.sim.shared.draws import END, KEYS, PREFIX, START
from tests.sim.shared.front_ends import SimRedisProxy, Socket
from tests.sim.shared.grpc_door import ATTEMPTS, KEPT_WRITES, LOSS_RATE, LOSS_SECONDS
from tests.sim.shared.history import DENIED, DONE, NO_EFFECT, UNKNOWN, Call, Outcome
from tests.sim.shared.model import COUNTED, IMPOSSIBLE, Between, Operation
from tests.sim.shared.redis_commands import (
    ALL_COMMANDS,
    CONDITIONAL,
    PUTS,
    READS,
    TOTALS,
    UNCONDITIONAL,
    WRITES,
    Command,
    name_of,
)

Words = Sequence[object]

GRACE_SECONDS = logins.OPTIONS.cache_seconds + logins.OPTIONS.recheck_seconds
LOST = "-UNKNOWN the reply was lost"
CONFLICT = "*-1"  # The reply of an EXEC whose watched keys have changed.
NOT_A_COUNTER = (
    "-ERR value is not an integer",
    "-ERR value is not a valid float",
    "-ERR increment or decrement",
)
# The commands of a pipeline. The proxy batches consecutive reads, and consecutive writes of some kinds.
PIPELINES = (*[ALL_COMMANDS] * 4, ("GET",), READS, PUTS, (*PUTS, "INCR", "PEXPIRE", "DEL"))
# The commands of a crowd on one key. Most of them read before they write.
UPDATES = (
    "GETSET",
    "GETSET",
    "GETDEL",
    "GETEX",
    "SETRANGE",
    "INCRBYFLOAT",
    "INCRBYFLOAT",
    "INCR",
    *CONDITIONAL,
)
CROWD_CONNECTIONS = 5
# In these patterns, F stands for the name of a family.
PATTERNS = (b"F*", b"F*", b"F*", b"F", b"F/?", b"F?", b"F/[^1]", b"*", b"*/1", b"[b-d]*", b"?/*2")
OTHER_DATABASE = 7  # Nobody writes to this one.
# The first words of the errors that faults can cause. Any other error fails the seed.
OUTCOMES = {
    "-UNKNOWN": UNKNOWN,
    "-UNAVAILABLE": NO_EFFECT,
    "-OOM": NO_EFFECT,
    "-EXECABORT": NO_EFFECT,
    "-NOPERM": DENIED,
}


def outcome_of(reply: object) -> Outcome:
    if not isinstance(reply, str) or reply.startswith("+"):
        return DONE
    assert reply.split()[0] in OUTCOMES, f"a command has failed with {reply}"
    return OUTCOMES[reply.split()[0]]


async def read_reply(reader: asyncio.StreamReader) -> object:
    """An int, bytes, None or a list. Any other reply is its line as a str, as in `raw_client.py`."""
    line = (await reader.readuntil(b"\r\n"))[:-2]
    kind, rest = line[:1], line[1:]
    if kind == b":":
        return int(rest)
    if kind == b"$":
        return None if rest == b"-1" else (await reader.readexactly(int(rest) + 2))[:-2]
    if kind == b"_":
        return None
    if kind in (b"*", b"%") and rest != b"-1":
        return [await read_reply(reader) for _ in range(int(rest) * (2 if kind == b"%" else 1))]
    return line.decode(errors="replace")


class RedisDoor(Door):
    def __init__(self, run: Run, name: str, user: User, proxies: Sequence[SimRedisProxy]) -> None:
        super().__init__(run, name, user)
        self._proxies = proxies
        self._crowds: dict[SimRedisProxy, list[RedisDoor]] = {}
        self._socket: Socket | None = None
        self._protocol = self.rng.choice([2, 3])
        self._kept: list[tuple[list[Words], object]] = []  # Finished transactions with ids, and their replies.

    def actions(self):
        return {
            self.pipeline: 10,
            self.batch: 3,
            self.write_and_read: 2,
            self.crowd: 4,
            self.read_many: 3,
            self.write_many: 2.5,
            self.multi: 2,
            self.multi_once: 2,
            self.repeat_late: 0.5,
            self.watch: 4,
            self.watch_in_pipeline: 1,
            self.copy: 1.5,
            self.multi_with_conditions: 1,
            self.abandon: 1,
            self.flush: 0.1,
            self.list_keys: 1,
            self.count: 0.3,
        }

    async def send(self, commands: Sequence[Words], may_lose: bool = False) -> list[object]:
        """Send a pipeline, and return its replies. After losing them, the client connects to any proxy."""
        if self._socket is None:
            await self._connect()
        if self.rng.random() < 0.2:  # The case of commands and options does not matter.
            commands = [[word.lower() if isinstance(word, str) else word for word in each] for each in commands]
        data = encode_commands(commands)
        cut = self.rng.choice([0, 0, self.rng.randrange(len(data))])
        self._socket.send(data[:cut], data[cut:])
        if may_lose and self.rng.random() < LOSS_RATE:
            await asyncio.sleep(self.rng.choice(LOSS_SECONDS))
            self._socket.hang_up()
            self._socket = None
            return [LOST] * len(commands)
        return [await read_reply(self._socket.reader) for _ in commands]

    async def _connect(self) -> None:
        self._socket = self.rng.choice(self._proxies).connect()
        self._in_doubt.clear()
        if self.user.login is not None:
            assert await self.send([("AUTH", self.user.name, self.user.login.token)]) == ["+OK"]
        if self._protocol == 3:
            await self._insist(("HELLO", 3))

    async def _insist(self, words: Words) -> None:
        """Send a command on the connection until it succeeds."""
        while outcome_of(*await self.send([words])) is not DONE:
            await asyncio.sleep(ROUND_SECONDS)

    def end(self, call: Call, outcome: Outcome = DONE) -> None:
        """redis.md: "A write that changes nothing can still succeed for a second" after the permission's loss.

        The model must then explain all other replies without the writes of this call.
        """
        if outcome is DONE and call.began <= self.user.read_only_since + GRACE_SECONDS:
            call.operations = [each for each in call.operations if each.kind in model.READS]
        super().end(call, outcome)

    def _end_commands(self, call: Call, commands: Sequence[Command], reply: object) -> None:
        """redis.md: a read-only user is denied "every write command", "even if it would change nothing"."""
        outcome = outcome_of(reply)
        has_write = any(command.words[0].encode() in dispatch.WRITES for command in commands)
        if outcome is DENIED and has_write and not (self.user.may_write or call.is_write):
            outcome = NO_EFFECT
        self.end(call, outcome)

    def must_follow(self, call: Call, in_doubt_since: float) -> bool:
        """A connection's calls end in the order of its commands, so even those of one pipeline must follow."""
        return call.is_write or call.name == "MULTI"

    def _draw(self, names: Sequence[str], keys: Sequence[bytes]) -> Command:
        return redis_commands.draw_command(self.rng.choice(names), keys, self.draws, self.rng)

    # ---- Commands

    async def pipeline(self) -> None:
        keys, names = self.draws.keys(3), self.rng.choice(PIPELINES)
        length = self.rng.choice([1, 1, 2, 5, MIN_UNITS] if names is ALL_COMMANDS else [2, 4])
        commands = [self._draw(names, keys) for _ in range(length)]
        await self._run_commands(commands, may_lose=length == 1)

    async def batch(self) -> None:
        """The proxy commits such a pipeline as one transaction, if all its conditions hold."""
        commands = []
        for key in self.draws.keys(5):
            is_absent = self.draws.expectation("get", key).result is None
            commands.append(
                self._draw(("SET NX", "SET NX", "SETNX") if is_absent else ("SETEX", "PSETEX"), [key])
            )
        await self._run_commands(commands)

    async def write_and_read(self, written: Sequence[bytes] = (), read: Sequence[bytes] = ()) -> None:
        """A mixed batch that writes some keys repeatedly, and only reads others, maybe in other groups."""
        written, read = written or self.draws.keys(2), read or self.draws.keys(2)
        commands = []
        for _ in range(MIN_UNITS // 2 + 1):
            commands.append(self._draw((*PUTS, *UPDATES), [self.rng.choice(written)]))
            commands.append(self._draw(READS, [self.rng.choice(read)]))
        await self._run_commands(commands)

    async def crowd(self) -> None:
        """Several connections to one proxy update one key at once, so that they share transactions."""
        proxy, key = self.rng.choice(self._proxies), self.draws.key()
        if proxy not in self._crowds:
            self._crowds[proxy] = [
                RedisDoor(self._run, self.name, self.user, [proxy]) for _ in range(CROWD_CONNECTIONS)
            ]
        for door in self._crowds[proxy]:
            door.user = self.user  # A tenant's permissions change.
        await asyncio.gather(*(door._update(key) for door in self._crowds[proxy]))

    async def _update(self, key: bytes) -> None:
        await asyncio.sleep(self.rng.choice([0, 0, 0, 0.002, 0.01]))
        if self.rng.random() < 0.7:
            await self._run_commands([self._draw(UPDATES, [key])], may_lose=True)
        else:
            await self._run_transaction(
                [self._draw(("GETSET",), [key]), *self._draw_transaction([key, self.draws.key()])]
            )

    async def read_many(self) -> None:
        for _ in range(3):
            await self._run_commands([self._draw(("MGET", "MGET", "MGET", "EXISTS"), self.draws.wide_keys)])

    async def write_many(self) -> None:
        command = self._draw(("MSET", "MSET", "DEL", "DEL"), self.draws.wide_keys)
        is_in_multi = command.words[0] == "DEL" and self.rng.random() < 0.5
        await (self._run_transaction if is_in_multi else self._run_commands)([command])

    async def _run_commands(self, commands: Sequence[Command], may_lose: bool = False) -> list[Call]:
        """redis.md: "A connection's commands take effect in the order in which they were sent"."""
        calls = [self.begin(command.words[0], command.operations) for command in commands]
        replies = await self.send([command.words for command in commands], may_lose)
        for number, (command, call, reply) in enumerate(zip(commands, calls, replies, strict=True)):
            # After `UNKNOWN`, only writes to the same keys keep their order (`must_follow`).
            call.after = [earlier for earlier in calls[:number] if earlier.outcome is DONE]
            if isinstance(reply, str) and reply.startswith(NOT_A_COUNTER):
                command.operations[0].result, reply = IMPOSSIBLE, None
            elif outcome_of(reply) is DONE:
                command.record(reply, call)
            self._end_commands(call, [command], reply)
        return calls

    async def list_keys(self) -> None:
        """redis.md: `KEYS` works "page by page". Like `SCAN`, it promises no order."""
        name = self.rng.choice(["KEYS", "SCAN"])
        pattern = self.rng.choice(PATTERNS).replace(b"F", name_of(self.draws.family()))
        prefix = PREFIX + re.match(rb"[^*?[]*", pattern)[0]  # The user must be allowed to read all of it.
        keys = [key for key in KEYS if key.startswith(prefix)]
        call = self.begin(f"{name} {pattern}", [Operation("exists", key) for key in keys], is_atomic=False)
        (reply,) = await self.send([(name, pattern)]) if name == "KEYS" else [await self._scan(pattern)]
        if outcome_of(reply) is DONE:
            matches = [name_of(key) for key in keys if fnmatchcase(name_of(key), pattern.replace(b"^", b"!"))]
            if sorted(reply) != [each for each in matches if each in reply]:
                raise WrongReply(f"{self.name}: {call.name} has found {reply}")
            for read in call.operations:
                read.result = name_of(read.key) in reply if name_of(read.key) in matches else read.result
        self.end(call, outcome_of(reply))

    async def _scan(self, pattern: bytes) -> object:
        options = self.rng.choice([(), ("COUNT", 2), ("TYPE", "string")])
        cursor, names = b"0", []
        while True:
            (reply,) = await self.send([("SCAN", cursor, "MATCH", pattern, *options)])
            if outcome_of(reply) is not DONE:
                return reply
            cursor, names = reply[0], names + reply[1]
            if cursor == b"0":
                return names

    async def count(self) -> None:
        call = self.begin("DBSIZE", each_key("exists", START, END, result=COUNTED), is_atomic=False)
        (reply,) = await self.send([("DBSIZE",)])
        call.total = exactly(reply) if outcome_of(reply) is DONE else None
        self.end(call, outcome_of(reply))

    async def flush(self) -> None:
        call = self.begin("FLUSHDB", each_key("delete", START, END), is_atomic=False)
        self.end(call, outcome_of(*await self.send([("FLUSHDB",)])))

    async def abandon(self) -> None:
        """Send commands that must have no effect, neither on the keys nor on the next transaction."""
        keys = self.draws.keys(2)
        queued = [("MULTI",), self._draw(WRITES, keys).words]
        match self.rng.choice(["discard", "abort", "unwatch", "other database"]):
            case "discard":
                await self.send([("WATCH", *map(name_of, keys))])
                await self._insist(queued[0])
                await self.send(queued[1:])
                await self._insist(("DISCARD",))
            case "abort":
                *_, reply = await self.send([*queued, ("GET",), ("EXEC",)])
                assert outcome_of(reply) is NO_EFFECT, f"a transaction with an invalid command has got {reply}"
            case "unwatch":
                await self.send([("WATCH", *map(name_of, keys))])
                await self._insist(("UNWATCH",))
            case "other database":
                await self._insist(("SELECT", OTHER_DATABASE))
                (reply,) = await self.send([("DEL", *map(name_of, keys))])
                assert outcome_of(reply) is not DONE or reply == 0, f"another database has {keys}"
                await self._insist(("SELECT", 0))
        await self.think()
        await self.multi()

    # ---- Transactions

    def _draw_transaction(self, keys: Sequence[bytes]) -> list[Command]:
        commands = [self._draw(UNCONDITIONAL, keys) for _ in range(self.rng.randint(1, 3))]
        if self.rng.random() < 0.3:
            commands.insert(self.rng.randrange(len(commands)), self._draw(TOTALS, keys))
        return commands

    def _begin_exec(self, name: str, commands: Sequence[Command], conditions: Sequence[Operation] = ()) -> Call:
        return self.begin(name, [*conditions, *(each for command in commands for each in command.operations)])

    def _end_exec(self, call: Call, commands: Sequence[Command], reply: object) -> None:
        if outcome_of(reply) is DONE:
            assert reply is not None, f"{self.name}: EXEC has reported a conflict, but no key is watched"
            for command, own_reply in zip(commands, reply, strict=True):
                command.record(own_reply, call)
        self._end_commands(call, commands, reply)

    async def multi(self) -> None:
        await self._run_transaction(self._draw_transaction(self.draws.keys(3)))

    async def _run_transaction(self, commands: Sequence[Command]) -> None:
        call = self._begin_exec("MULTI", commands)
        *_, reply = await self.send(_transaction(commands), may_lose=True)
        self._end_exec(call, commands, reply)

    async def multi_once(self) -> None:
        """redis.md: "A repetition within 10 minutes only returns the original replies"."""
        commands = self._draw_transaction(self.draws.keys(3))
        words = _transaction(commands)
        words.insert(-1, self._once())
        call, was_unknown = self._begin_exec("MULTI with once", commands), False
        for _ in range(ATTEMPTS):
            *_, reply = await self.send(words, may_lose=True)
            if outcome_of(reply) is not UNKNOWN:
                break
            was_unknown = True
        if outcome_of(reply) is DONE:
            self._kept = [*self._kept[-KEPT_WRITES:], (words, reply)]
            self._end_exec(call, commands, reply[:-1])
        elif outcome_of(reply) is DENIED and not self.user.may_write:  # The id is a write too.
            self.end(call, NO_EFFECT)
        else:
            self.end(call, UNKNOWN if was_unknown else outcome_of(reply))
            self._in_doubt.pop(call, None)  # Its earlier attempts may have used other connections.

    async def multi_with_conditions(self) -> None:
        """Only the replies show which conditions have held."""
        keys = self.draws.keys(2)
        if all(self.user.may(Operation("put", key)) for key in keys):
            commands = [self._draw(self.rng.choice([CONDITIONAL, WRITES]), keys) for _ in range(3)]
            call = self._begin_exec("MULTI with conditions", commands)
            self._end_exec(call, commands, await self._commit([command.words for command in commands]))

    async def copy(self) -> None:
        """Only a reply shows what was copied, so the transaction reads it first."""
        source, target = self.draws.key(), self.draws.key()
        name, *options = self.rng.choice(["RENAME", "RENAMENX", "COPY", "COPY REPLACE", "COPY DB 0"]).split()
        may_write = all(self.user.may(Operation("put", key)) for key in (source, target))
        if not may_write or (name == "COPY" and source == target):
            return
        # A RENAME of an absent key would abort the transaction.
        first = "TYPE" if name == "COPY" else "SETNX"
        commands = [self._draw((each,), [source]) for each in (first, "GET", "PTTL")]
        call = self._begin_exec(" ".join([name, *options]), commands)
        copying = name, name_of(source), name_of(target), *options
        *replies, is_copied = await self._commit([*(command.words for command in commands), copying])
        _, value, ttl_ms = replies
        if value is None or name == "RENAME" or options == ["REPLACE"]:
            assert bool(is_copied) == (value is not None), f"{copying} of {value!r} has got {is_copied}"
        else:
            call.operations.append(Operation("exists", target, result=not is_copied))
        if is_copied and source != target:
            call.operations.append(Operation("put", target, value, None if ttl_ms < 0 else ttl_ms / 1000))
            call.operations += [] if name == "COPY" else [Operation("delete", source)]
        self._end_exec(call, commands, replies)

    async def _commit(self, queued: Sequence[Words]) -> list[object]:
        """Repeat a transaction with an id until it has its replies."""
        words = [("MULTI",), *queued, self._once(), ("EXEC",)]
        while outcome_of(reply := (await self.send(words, may_lose=True))[-1]) is not DONE:
            await asyncio.sleep(ROUND_SECONDS)
        return reply[:-1]

    def _once(self) -> Words:
        return "ECHO", f"once:{self.rng.getrandbits(64)}"

    async def repeat_late(self) -> None:
        for words, first_reply in self.rng.sample(self._kept, min(1, len(self._kept))):
            *_, reply = await self.send(words)
            if outcome_of(reply) is DONE and reply != first_reply:
                raise WrongReply(f"{self.name}: {words} has first got {first_reply}, and then {reply}")
            self.history.counts["late repetitions"] += 1

    async def watch(self) -> None:
        """If the EXEC commits, no watched key was written or deleted, and all that was read of them holds."""
        keys, began = self.draws.keys(2), self.history.now()
        (reply,) = await self.send([("WATCH", *map(name_of, keys))])
        if outcome_of(reply) is not DONE:
            return
        conditions = [self._unchanged(key) for key in keys]
        if self.rng.random() < 0.5:  # A new TTL is no change of the key.
            conditions += await self._read([self._draw(("PTTL",), [key]) for key in keys])
        await self.think()
        conditions += await self._read_again(keys)
        if self.rng.random() < 0.2:  # The connection's own write counts like any other.
            await self._run_commands([self._draw(ALL_COMMANDS, keys)])
        await self.think()
        commands = self._draw_transaction([*keys, self.draws.key()][self.rng.choice([0, -1]) :])
        call = self._begin_exec("WATCH", commands, conditions)
        call.began = began  # The TTLs among the conditions were read since then.
        *_, reply = await self.send(_transaction(commands), may_lose=True)
        if reply in (CONFLICT, None):
            self.end(call, NO_EFFECT)
            self._check_conflict(keys, conditions, began)
        else:
            self._end_exec(call, commands, reply)

    async def _read(self, commands: Sequence[Command]) -> list[Operation]:
        calls = await self._run_commands(commands)
        return [read for call in calls if call.outcome is DONE for read in call.operations]

    async def _read_again(self, keys: Sequence[bytes]) -> list[Operation]:
        """Read watched keys in one of the ways that must reveal a change, and return what they have."""
        if self.rng.random() < 0.7:
            return await self._read([self._draw(READS, keys) for _ in range(self.rng.choice([1, 1, 2]))])
        name, key = self.rng.choice(["EXISTS", "KEYS"]), self.rng.choice(keys)
        call = self.begin(name, [read := Operation("exists", key)])
        (reply,) = await self.send([(name, name_of(key))])
        read.result = bool(reply)
        self.end(call, outcome_of(reply))
        return [read] if call.outcome is DONE else []

    def _check_conflict(self, keys: Sequence[bytes], conditions: Sequence[Operation], began: float) -> None:
        """redis.md: only for a key "that is absent or has a TTL" can `EXEC` fail needlessly."""
        without_ttl = {each.key for each in conditions if each.kind == "ttl" and each.result == inf}
        writes = [call for call in self.history.calls if call.ended > began and call.outcome in (DONE, UNKNOWN)]
        written = {each.key for call in writes if call.is_write for each in call.operations}
        is_quiet = all(self.history.changes[key][-1].time < began and key not in written for key in keys)
        if is_quiet and without_ttl.issuperset(keys):
            raise WrongReply(f"{self.name}: EXEC has failed, but nobody has written {keys} since {began:.4f}")

    def _unchanged(self, key: bytes) -> Operation:
        return Operation("last change", key, result=Between(0, self.history.changes[key][-1].version))

    async def watch_in_pipeline(self) -> None:
        """redis.md: if `WATCH` fails, the proxy "rejects all commands that arrive meanwhile"."""
        key, commands = self.draws.key(), self._draw_transaction(self.draws.keys(2))
        call = self._begin_exec("WATCH in a pipeline", commands, [Operation("get", key)])
        watch_reply, *_, reply = await self.send([("WATCH", name_of(key)), *_transaction(commands)])
        if outcome_of(watch_reply) is DONE and reply not in (CONFLICT, None):
            self._end_exec(call, commands, reply)
        elif isinstance(reply, list):
            raise WrongReply(f"{self.name}: WATCH has failed with {watch_reply}, but its EXEC has committed")
        else:
            self.end(call, NO_EFFECT)


def _transaction(commands: Sequence[Command]) -> list[Words]:
    return [("MULTI",), *(command.words for command in commands), ("EXEC",)]
