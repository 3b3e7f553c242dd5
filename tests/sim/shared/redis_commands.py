"""Draws Redis commands, each with its operations in the model, and the meaning of its reply."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from math import inf
from random import Random

from tests.sim.shared.clerk_door import ANY_TTL
from tests.sim.shared.door import exactly
from tests.sim.shared.draws import LONG_TTL, PREFIX, Draws
from tests.sim.shared.history import Call
from tests.sim.shared.messages import milliseconds
from tests.sim.shared.model import COUNTED, UNSEEN, Between, Not, Operation

READS = ("GET", "GET", "MGET", "MGET", "STRLEN", "TYPE", "TTL", "PTTL")
WRITES = ("SET", "SET", "SETEX", "PSETEX", "SETNX", "MSET", "MSET", "APPEND", "GETSET", "GETDEL", "GETEX")
COUNTERS = ("INCR", "DECR", "INCRBY", "DECRBY")
EXPIRIES = ("EXPIRE", "PEXPIRE")
UNCONDITIONAL = (*READS, *WRITES, *COUNTERS, *EXPIRIES)
TOTALS = ("DEL", "UNLINK", "EXISTS", "TOUCH")  # A call has only one total, so a transaction has one of these.
CONDITIONAL = ("SET XX", "MSETNX", "PERSIST", "PEXPIRE NX", "PEXPIRE XX", "PEXPIRE GT", "PEXPIRE LT")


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
        elif not self.is_conditional:
            for operation, result in zip(self.operations, self.results(reply), strict=False):
                operation.result = result
        elif not reply and self.words[0] == "MSETNX":
            call.operations = [Operation("exists", each.key, result=COUNTED) for each in self.operations]
            call.total = range(1, len(call.operations) + 1)
        elif not reply:
            condition = self.operations[0]
            call.operations = [Operation(condition.kind, condition.key, result=Not(condition.result))]


def name_of(key: bytes) -> bytes:
    return key.removeprefix(PREFIX)


def draw_command(name: str, keys: Sequence[bytes], draws: Draws, rng: Random) -> Command:
    """A command with this name on one or all of the keys."""
    key = rng.choice(keys)
    if name in CONDITIONAL:
        command = _conditional(name, key, keys, draws)
        command.is_conditional = True
        return command
    if name in TOTALS:
        kind = "delete" if name in ("DEL", "UNLINK") else "exists"
        return Command((name, *map(name_of, keys)), [Operation(kind, each, result=COUNTED) for each in keys])
    return _read(name, key, keys) if name in READS else _write(name, key, keys, draws, rng)


def _read(name: str, key: bytes, keys: Sequence[bytes]) -> Command:
    words = name, name_of(key)
    match name:
        case "GET":
            return Command(words, [Operation("get", key)])
        case "MGET":
            return Command((name, *map(name_of, keys)), [Operation("get", each) for each in keys], list)
        case "STRLEN":
            return Command(words, [Operation("length", key)])
        case "TYPE":
            return Command(words, [Operation("exists", key)], lambda reply: [reply == "+string"])
    unit = 1.0 if name == "TTL" else 0.001
    return Command(words, [Operation("ttl", key)], lambda reply: [_ttl_of(reply, unit)])


def _ttl_of(reply: int, unit: float) -> object:
    return {-2: None, -1: inf}.get(reply, Between((reply - 0.5) * unit, (reply + 0.5) * unit))


def _write(name: str, key: bytes, keys: Sequence[bytes], draws: Draws, rng: Random) -> Command:
    words, value = (name, name_of(key)), draws.value()
    ttl = LONG_TTL * rng.randint(1, 99) if name in ("SETEX", "EXPIRE") else draws.ttl()
    time = round(ttl) if name in ("SETEX", "EXPIRE") else milliseconds(ttl)
    get = Operation("get", key)
    match name:
        case "SET":
            return _set(draws.operation(("put", "put", "put keeping the ttl", "cas"), key), rng)
        case "SETEX" | "PSETEX":
            return Command((*words, time, value), [Operation("put", key, value, ttl)], _no_results)
        case "SETNX":
            return Command((*words, value), [Operation("cas", key, value)])
        case "MSET":
            return _mset(name, keys, draws)
        case "APPEND":
            append = draws.operation(("append",), key)
            return Command((*words, append.argument), [append])
        case "GETSET":
            return Command((*words, value), [get, Operation("put", key, value)])
        case "GETDEL":
            return Command(words, [get, Operation("delete", key)])
        case "GETEX" if rng.random() < 0.3:
            return Command((*words, "PERSIST"), [get, Operation("expire", key)])
        case "GETEX":
            return Command((*words, "PX", time), [get, Operation("expire", key, ttl=ttl)])
        case "INCR" | "DECR":
            return Command(words, [Operation("incr", key, 1 if name == "INCR" else -1)])
        case "INCRBY" | "DECRBY":
            amount = rng.randint(-9, 99)
            return Command((*words, amount), [Operation("incr", key, amount if name == "INCRBY" else -amount)])
        case "EXPIRE" | "PEXPIRE" if rng.random() < 0.1:
            return Command((*words, 0), [Operation("delete", key)])
    return Command((*words, time), [Operation("expire", key, ttl=ttl)])


def _set(write: Operation, rng: Random) -> Command:
    write.expected = None
    words = ["SET", name_of(write.key), write.argument]
    words += {"put": [], "put keeping the ttl": ["KEEPTTL"], "cas": ["NX"]}[write.kind]
    if write.ttl is not None:
        words += ["PX", milliseconds(write.ttl)]
    if rng.random() < 0.2:
        return Command((*words, "GET"), [Operation("get", write.key), write])
    return Command(tuple(words), [write], lambda reply: [reply is not None if write.kind == "cas" else UNSEEN])


def _mset(name: str, keys: Sequence[bytes], draws: Draws) -> Command:
    puts = [Operation("put", key, draws.value()) for key in keys]
    return Command(
        (name, *(word for put in puts for word in (name_of(put.key), put.argument))), puts, _no_results
    )


def _conditional(name: str, key: bytes, keys: Sequence[bytes], draws: Draws) -> Command:
    match name.split():
        case ["SET", option]:
            put = Operation("put", key, draws.value())
            return Command(
                ("SET", name_of(key), put.argument, option), [Operation("exists", key, result=True), put]
            )
        case ["MSETNX"]:
            command = _mset(name, keys, draws)
            command.operations[:0] = [Operation("exists", each, result=False) for each in keys]
            return command
        case ["PERSIST"]:
            return Command(
                (name, name_of(key)), [Operation("ttl", key, result=ANY_TTL), Operation("expire", key)]
            )
    ttl, option = draws.ttl(), name.split()[1]
    needed = {"NX": inf, "XX": ANY_TTL, "GT": Between(0.0, ttl), "LT": Between(ttl, inf)}[option]
    operations = [Operation("ttl", key, result=needed), Operation("expire", key, ttl=ttl)]
    return Command(("PEXPIRE", name_of(key), milliseconds(ttl), option), operations)


def _no_results(reply: object) -> Sequence[object]:
    return ()
