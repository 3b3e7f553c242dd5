"""Draws Redis commands, each with its operations in the model, and the meaning of its reply."""

import re
import time
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from functools import partial
from math import inf
from random import Random

from redis.lock import Lock

from tests.sim.shared.clerk_door import ANY_TTL
from tests.sim.shared.door import exactly
from tests.sim.shared.draws import LONG_TTL, PREFIX, Draws
from tests.sim.shared.history import Call
from tests.sim.shared.model import COUNTED, IMPOSSIBLE, UNSEEN, Between, Not, Operation, Satisfying

STRING_READS = ("GET", "GET", "GET", "MGET", "MGET", "STRLEN", "GETRANGE", "TYPE")
READS = (*STRING_READS, "TTL", "PTTL", "PTTL", "EXPIRETIME", "PEXPIRETIME")
PUTS = ("SET", "SET NX", "SET NX", "SETEX", "PSETEX", "SETNX")
WRITES = (
    *PUTS,
    "SET",
    "SET",
    "SET",
    "MSET",
    "MSET",
    "APPEND",
    "GETSET",
    "GETDEL",
    "GETEX",
    "GETEX",
    "SETRANGE",
)
COUNTERS = ("INCR", "DECR", "INCRBY", "DECRBY", "INCRBYFLOAT")
EXPIRIES = {"EXPIRE": "EX", "PEXPIRE": "PX", "EXPIREAT": "EXAT", "PEXPIREAT": "PXAT"}  # Each has its unit.
UNCONDITIONAL = (*READS, *WRITES, *COUNTERS, *EXPIRIES)
TOTALS = ("DEL", "UNLINK", "EXISTS", "TOUCH")  # A call has only one total, so a transaction has one of these.
CONDITIONAL = ("SET XX", "SET XX", "PERSIST", "EVAL", *(f"EXPIRE {each}" for each in ("NX", "XX", "GT", "LT")))
ALL_COMMANDS = (*UNCONDITIONAL, *TOTALS, *CONDITIONAL, "MSETNX")

UNIT_SECONDS = {"EX": 1.0, "PX": 0.001, "EXAT": 1.0, "PXAT": 0.001}
PAST_SHARE = 0.15  # This share of the times has passed already, where a command allows that.
REPEATED_KEY_SHARE = 0.2  # This share of the commands with several keys names one of them twice.


@dataclass
class Command:
    words: tuple[object, ...]
    operations: list[Operation]
    results: Callable[[object], Sequence[object]] = lambda reply: [reply]  # Those of the first operations.
    is_conditional: bool = False  # Its first operations are expectations, and the reply says whether they held.

    def record(self, reply: object, call: Call) -> None:
        """Record a reply that is no error."""
        if self.words[0] in TOTALS:
            call.total = exactly(reply)
        elif self.is_conditional and self.words[0] == "MSETNX" and not reply:
            call.operations = [Operation("exists", each.key, result=COUNTED) for each in self.operations]
            call.total = range(1, len(call.operations) + 1)
        elif self.is_conditional and reply in (0, None):
            condition, *skipped = self.operations
            condition.result = Not(condition.result)
            call.operations = [each for each in call.operations if each not in skipped]
        else:
            for operation, result in zip(self.operations, self.results(reply), strict=False):
                operation.result = result


def name_of(key: bytes) -> bytes:
    return key.removeprefix(PREFIX)


def draw_command(name: str, keys: Sequence[bytes], draws: Draws, rng: Random) -> Command:
    """A command with this name on one or all of the keys. It must be sent at once."""
    key = rng.choice(keys)
    if rng.random() < REPEATED_KEY_SHARE:
        keys = [*keys, key]
    if name in (*CONDITIONAL, "MSETNX"):
        command = _conditional(name, key, keys, draws, rng)
        command.is_conditional = True
        return command
    if name in TOTALS:
        kind = "delete" if name in ("DEL", "UNLINK") else "exists"
        return Command((name, *map(name_of, keys)), [Operation(kind, each, result=COUNTED) for each in keys])
    if name in COUNTERS:
        return _counter(name, key, rng)
    return _read(name, key, keys, rng) if name in READS else _write(name, key, keys, draws, rng)


# ---- Times


def _draw_time(unit: str, draws: Draws, rng: Random) -> tuple[int, float]:
    """A time in this unit, and its TTL. A timestamp lies far ahead, so that it cannot pass during its call."""
    ttl = draws.ttl() if unit == "PX" else rng.choice([LONG_TTL * rng.randint(1, 99)] * 3 + [1.0])
    origin = 0.0
    if unit.endswith("AT"):
        ttl, origin = max(ttl, LONG_TTL), time.time()
    number = round((origin + ttl) / UNIT_SECONDS[unit])
    return number, number * UNIT_SECONDS[unit] - origin


def _draw_expiry(key: bytes, unit: str, may_be_past: bool, draws: Draws, rng: Random) -> tuple[int, Operation]:
    """A time in this unit, and what it does to a key."""
    if may_be_past and rng.random() < PAST_SHARE:
        origin = time.time() if unit.endswith("AT") else 0.0
        return int(origin / UNIT_SECONDS[unit]) - rng.choice([0, 5]), Operation("delete", key)
    number, ttl = _draw_time(unit, draws, rng)
    return number, Operation("expire", key, ttl=ttl)


def _ttl_of(name: str, sent_at: float, reply: int) -> list[object]:
    """The TTL in a reply, which is rounded to its unit."""
    unit = 0.001 if name.startswith("P") else 1.0
    low, high = (reply - 0.5) * unit, (reply + 0.5) * unit
    if name.endswith("EXPIRETIME"):  # The proxy has added the time of day, in whole milliseconds.
        low, high = low - time.time(), high - sent_at + 0.001
    return [{-2: None, -1: inf}.get(reply, Between(low, high))]


# ---- Reads


def _read(name: str, key: bytes, keys: Sequence[bytes], rng: Random) -> Command:
    words = name, name_of(key)
    match name:
        case "GET":
            return Command(words, [Operation("get", key)])
        case "MGET":
            return Command((name, *map(name_of, keys)), [Operation("get", each) for each in keys], list)
        case "STRLEN":
            return Command(words, [Operation("length", key)])
        case "GETRANGE":
            offsets = rng.randint(-5, 3), rng.randint(-5, 5)
            return Command((*words, *offsets), [Operation("get", key)], partial(_with_substring, *offsets))
        case "TYPE":
            return Command(words, [Operation("exists", key)], lambda reply: [reply == "+string"])
    return Command(words, [Operation("ttl", key)], partial(_ttl_of, name, time.time()))


def _with_substring(first: int, last: int, reply: bytes) -> list[object]:
    def substring(value: bytes) -> bytes:
        start, stop = (max(0, len(value) + each) if each < 0 else each for each in (first, last))
        return b"" if last < first < 0 else value[start : stop + 1]

    return [
        Satisfying(f"bytes {first} to {last} are {reply!r}", lambda value: substring(value or b"") == reply)
    ]


# ---- Writes


def _write(name: str, key: bytes, keys: Sequence[bytes], draws: Draws, rng: Random) -> Command:
    words, value, get = (name, name_of(key)), draws.value(), Operation("get", key)
    match name:
        case "SET":
            return _set(draws.operation(("put", "put", "put keeping the ttl", "cas"), key), draws, rng)
        case "SET NX":  # This is how programs take a lock.
            return _set(Operation("cas", key, value, draws.ttl()), draws, rng)
        case "SETEX" | "PSETEX":
            number, ttl = _draw_time("EX" if name == "SETEX" else "PX", draws, rng)
            return Command((*words, number, value), [Operation("put", key, value, ttl)], _no_results)
        case "SETNX":
            return Command((*words, value), [Operation("cas", key, value)])
        case "MSET":
            return _mset(name, keys, draws)
        case "APPEND":
            append = draws.operation(("append",), key)
            return Command((*words, append.argument), [append])
        case "SETRANGE":
            offset, patch = rng.randint(0, 5), rng.choice([b"7", b"7", b"42", b""])
            rewrite = Operation("rewrite", key, partial(_overwrite, offset, patch))
            return Command((*words, offset, patch), [rewrite if patch else Operation("length", key)])
        case "GETSET":
            return Command((*words, value), [get, Operation("put", key, value)])
        case "GETDEL":
            return Command(words, [get, Operation("delete", key)])
        case "GETEX":
            return _getex(key, draws, rng)
    number, expiry = _draw_expiry(key, EXPIRIES[name], True, draws, rng)
    return Command((*words, number), [expiry])


def _set(write: Operation, draws: Draws, rng: Random) -> Command:
    write.expected = None
    words = ["SET", name_of(write.key), write.argument]
    words += {"put": [], "put keeping the ttl": ["KEEPTTL"], "cas": ["NX"]}[write.kind]
    if write.ttl is not None:
        unit = rng.choice(["PX", *UNIT_SECONDS])
        may_be_past = write.kind == "put" and unit.endswith("AT")
        number, expiry = _draw_expiry(write.key, unit, may_be_past, draws, rng)
        write.ttl = expiry.ttl
        write = expiry if expiry.kind == "delete" else write
        words += [unit, number]
    if rng.random() < 0.2:
        return Command((*words, "GET"), [Operation("get", write.key), write])
    return Command(tuple(words), [write], lambda reply: [reply is not None if write.kind == "cas" else UNSEEN])


def _getex(key: bytes, draws: Draws, rng: Random) -> Command:
    words, get = ("GETEX", name_of(key)), Operation("get", key)
    match rng.choice([None, "PERSIST", "PERSIST", *UNIT_SECONDS]):
        case None:
            return Command(words, [get])
        case "PERSIST":
            return Command((*words, "PERSIST"), [get, Operation("expire", key)])
        case unit:
            number, expiry = _draw_expiry(key, unit, unit.endswith("AT"), draws, rng)
            return Command((*words, unit, number), [get, expiry])


def _mset(name: str, keys: Sequence[bytes], draws: Draws) -> Command:
    puts = [Operation("put", key, draws.value()) for key in keys]
    pairs = [word for put in puts for word in (name_of(put.key), put.argument)]
    return Command((name, *pairs), puts, _no_results)


def _counter(name: str, key: bytes, rng: Random) -> Command:
    words, amount = (name, name_of(key)), rng.randint(-9, 99)
    if name == "INCRBYFLOAT":  # Only whole numbers have exact sums.
        text = rng.choice([f"{amount}", f"{amount}.0", f"{amount * 10}e-1"])
        return Command((*words, text), [Operation("rewrite", key, partial(_add_float, amount))])
    sign = 1 if name.startswith("INCR") else -1
    if name in ("INCR", "DECR"):
        return Command(words, [Operation("incr", key, sign)])
    return Command((*words, amount), [Operation("incr", key, sign * amount)])


def _overwrite(offset: int, patch: bytes, value: bytes | None) -> tuple[object, bytes]:
    result = bytearray((value or b"").ljust(offset, b"\0"))
    result[offset : offset + len(patch)] = patch
    return len(result), bytes(result)


def _add_float(amount: int, value: bytes | None) -> tuple[object, bytes]:
    if value is not None and not re.fullmatch(rb"-?[0-9]+", value):
        return IMPOSSIBLE, value
    total = b"%d" % (int(value or 0) + amount)
    return total, total


# ---- Writes with a condition that the model lacks


def _conditional(name: str, key: bytes, keys: Sequence[bytes], draws: Draws, rng: Random) -> Command:
    match name.split():
        case ["SET", option]:
            command = _set(draws.operation(("put", "put keeping the ttl"), key), draws, rng)
            operations = [Operation("exists", key, result=True), *command.operations]
            return Command((*command.words, option), operations, lambda reply: [True, *command.results(reply)])
        case ["MSETNX"]:
            command = _mset(name, keys, draws)
            command.operations[:0] = [Operation("exists", each, result=False) for each in keys]
            return command
        case ["PERSIST"]:
            operations = [Operation("ttl", key, result=ANY_TTL), Operation("expire", key)]
            return Command((name, name_of(key)), operations, _no_results)
        case ["EVAL"]:
            return _lock_script(key, draws, rng)
    name, option = rng.choice(["EXPIRE", "PEXPIRE"]), name.split()[1]
    number, ttl = _draw_time(EXPIRIES[name], draws, rng)
    needed = {"NX": inf, "XX": ANY_TTL, "GT": Between(0.0, ttl), "LT": Between(ttl, inf)}[option]
    operations = [Operation("ttl", key, result=needed), Operation("expire", key, ttl=ttl)]
    return Command((name, name_of(key), number, option), operations, _no_results)


def _lock_script(key: bytes, draws: Draws, rng: Random) -> Command:
    """redis-py releases or renews a lock if its key has the holder's token."""
    holding = Operation("get", key, result=draws.expectation("get", key).result or b"1")
    script, write, arguments = Lock.LUA_RELEASE_SCRIPT, Operation("delete", key), [holding.result]
    if rng.random() < 0.5:
        number, write = _draw_expiry(key, "PX", False, draws, rng)
        script, arguments = Lock.LUA_REACQUIRE_SCRIPT, [holding.result, number]
    return Command(("EVAL", script.encode(), 1, name_of(key), *arguments), [holding, write], _no_results)


def _no_results(reply: object) -> Sequence[object]:
    return ()
