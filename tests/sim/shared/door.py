"""The base class of the callers. Each door to the cluster has a subclass, whose actions record their calls."""

import asyncio
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import dataclass
from math import inf
from random import Random

from tests.sim.loop import world_time
from tests.sim.shared.access import User, check_permissions
from tests.sim.shared.checker import WrongReply
from tests.sim.shared.draws import Draws, end_of, keys_in
from tests.sim.shared.history import DONE, UNKNOWN, Call, History, Outcome
from tests.sim.shared.model import COUNTED, READS, Not, Operation

# All callers begin their actions near the multiples of this time, so that few calls make many conflicts.
ROUND_SECONDS = 0.125
SPREAD_SECONDS = 0.015


@dataclass
class Run:
    """What all callers and observers of a seed share."""

    rng: Random
    history: History
    draws: Draws
    is_over: bool = False
    has_all_logs: bool = False  # Whether changes are retained, and no fault may have trimmed a group's log.


class Door:
    def __init__(self, run: Run, name: str, user: User) -> None:
        self.name, self.user = name, user
        self.rng, self.history, self.draws = run.rng, run.history, run.draws
        self._run = run
        self._in_doubt: dict[Call, float] = {}  # The writes of unknown outcome, with the ends of their calls.

    def actions(self) -> dict[Callable[[], Awaitable[None]], float]:
        """What a caller does, with the usual weights."""
        raise NotImplementedError

    async def call_until_over(self) -> None:
        actions = self.actions()
        weights = [weight * self.rng.choice([0.3, 1, 1, 3]) for weight in actions.values()]
        while not self._run.is_over:
            await self.rng.choices(list(actions), weights)[0]()
            await asyncio.sleep(-world_time() % ROUND_SECONDS + self.rng.uniform(0, SPREAD_SECONDS))

    async def think(self) -> None:
        """Pause within an action, sometimes for a whole round of the other callers."""
        await asyncio.sleep(self.rng.choice([0, 0.005, 0.02, ROUND_SECONDS]))

    def begin(self, name: str, operations: Sequence[Operation], **properties: object) -> Call:
        call = Call(self.name, name, list(operations), self.history.now(), **properties)
        self.history.calls.append(call)
        return call

    def must_follow(self, call: Call, in_doubt_since: float) -> bool:
        """Whether a write whose call has ended at that time cannot take effect after `call` on its keys."""
        return False

    def _follow_in_doubt_writes(self, call: Call) -> None:
        keys = {each.key for each in call.operations}
        earlier = [
            write
            for write, ended in self._in_doubt.items()
            if self.must_follow(call, ended)
            and any(each.key in keys and each.kind not in READS for each in write.operations)
        ]
        call.after = list(dict.fromkeys([*call.after, *earlier]))
        self.history.counts["calls behind an in-doubt write"] += bool(earlier) and call.outcome is DONE
        if call.outcome is UNKNOWN:
            self._in_doubt[call] = self.history.now()

    def end(self, call: Call, outcome: Outcome = DONE) -> None:
        call.outcome = outcome
        call.ended = inf if outcome is UNKNOWN else self.history.now()
        self._follow_in_doubt_writes(call)
        check_permissions(call, self.user)
        self.history.counts[f"calls: {outcome.value}"] += 1
        self.history.counts[f"calls through {self.name}"] += outcome is DONE


# ---- The operations of calls on several keys


def each_key(kind: str, start: bytes, end: bytes, **fields: object) -> list[Operation]:
    return [Operation(kind, key, **fields) for key in keys_in(start, end)]


def exactly(total: int) -> range:
    return range(total, total + 1)


def failed_expectation(expectations: Sequence[Operation], key: bytes | None) -> Operation:
    """What a transaction has learned if it reports this key as unexpected."""
    for expectation in expectations:
        if expectation.key == key:
            return Operation(expectation.kind, key, result=Not(expectation.result))
    raise WrongReply(f"{key!r} is unexpected, but the expectations are {expectations}")


def scanned(
    start: bytes, end: bytes, found: Sequence[tuple[bytes, object]], limit: int | None, reverse: bool, kind: str
) -> list[Operation]:
    """The reads of a scan. `found` has its keys, each with the result of a read of this kind."""
    keys, results = keys_in(start, end)[:: -1 if reverse else 1], dict(found)
    if [key for key, _ in found] != [key for key in keys if key in results] or len(found) > (limit or inf):
        raise WrongReply(f"a scan from {start!r} to {end!r} with {limit=} and {reverse=} has found {found}")
    if len(found) == limit:
        keys = keys[: keys.index(found[-1][0]) + 1]
    if_absent = False if kind == "exists" else None
    return [Operation(kind, key, result=results.get(key, if_absent)) for key in keys]


def listed(call: Call, family: bytes, found: Sequence[bytes]) -> list[Operation]:
    """The reads of a listing of one level. A family has one subtree, whose keys count for the call's total."""
    subtree = family + b"/"
    names = {key: subtree if key.startswith(subtree) else key for key in keys_in(family, end_of(family))}
    if list(found) != [name for name in dict.fromkeys(names.values()) if name in found]:
        raise WrongReply(f"a listing of {family!r} has found {found}")
    call.total = range(1, len(names)) if subtree in found else exactly(0)
    return [
        Operation("exists", key, result=COUNTED if names[key] == subtree else key in found) for key in names
    ]
