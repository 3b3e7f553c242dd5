"""WATCH as optimistic concurrency control: the keys that a client watches, and what EXEC expects of them.

A client computes its writes from what it reads after WATCH. So equal values at WATCH and at EXEC prove nothing:
the client may have read a change that was then undone (the ABA problem). EXEC therefore compares versions too.

Versions do not show every change: an absent key has none, and a new deadline leaves the version as it is. For
such keys, EXEC also expects that the group has recorded no touch since WATCH (`state/touches.py`).

A group below `Feature.TOUCHES` records none. Its keys are *observed* instead: EXEC also fails if a command of
the same connection has found one in another state. Delete in 0.19.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from dataclasses import replace
from typing import NamedTuple, assert_never

from shardkv.client._async.clerk import AsyncShardClerk
from shardkv.client.core.operations import READ_TRAFFIC
from shardkv.resp.commands.keyspace import RangeWork
from shardkv.resp.dispatch import Work
from shardkv.resp.replies import Reply
from shardkv.resp.transaction import plan_reads
from shardkv.resp.work import (
    AtomicWork,
    MultiKeyWork,
    ReadModifyWrite,
    Step,
    TransactionalWork,
    TransactionContext,
)
from shardkv.wire.kv.entries import WireEntry
from shardkv.wire.kv.frames import GET, TTL, Status
from shardkv.wire.kv.transactions import fingerprint, fingerprint_of_entry
from shardkv.wire.kv.versions import fingerprint_of_position, fingerprint_of_version


class KeyState(NamedTuple):
    """What WATCH has found at a key."""

    value_fingerprint: bytes | None  # None if the key was absent.
    has_ttl: bool


class WatchedKeys:
    """The watched keys of one connection, from its first WATCH until EXEC or UNWATCH."""

    def __init__(self) -> None:
        self.keys: set[bytes] = set()
        self.states: dict[bytes, KeyState] = {}  # Only the observed keys have one.
        self.expected: list[tuple[bytes, bytes | None]] = []  # The commit must find these fingerprints.
        self.has_seen_change = False

    def add(self, key: bytes, entry: WireEntry | None, position: bytes | None) -> None:
        """Watch a key. `position` is that of its group's touches, if the group has them."""
        self.keys.add(key)
        has_ttl = entry is not None and entry.ttl_ms is not None
        if position is None:
            self.states[key] = KeyState(None if entry is None else fingerprint(entry.value), has_ttl)
        elif entry is None or has_ttl:
            # A permanent key needs no position, because the removal of a TTL gives it a new version.
            self.expected.append((key, fingerprint_of_position(position)))
        if entry is None:
            self.expected.append((key, None))
            return
        if entry.stamp is None:
            self.expected.append((key, fingerprint(entry.value)))
        else:
            self.expected.append((key, fingerprint_of_entry(entry.value, entry.stamp)))
        if entry.version is not None:
            self.expected.append((key, fingerprint_of_version(entry.version)))

    # ---- Comparing what the connection finds

    def on_result(self, step: Step, status: int, value: bytes) -> None:
        """Compare the result of a read or of a blind write with what WATCH has found."""
        kind, key = step[:2]
        if key not in self.states:
            return
        if status == Status.NOT_FOUND:
            self._on_value(key, None)
        elif kind == GET:
            self._on_value(key, value)
        else:
            self._on_present(key, has_ttl=kind == TTL and bool(value))

    def _on_value(self, key: bytes, value: bytes | None) -> None:
        found = None if value is None else fingerprint(value)
        self.has_seen_change |= found != self.states[key].value_fingerprint

    def _on_present(self, key: bytes, has_ttl: bool = False) -> None:
        """A key that had a TTL needs no comparison of it, because the commit expects its exact deadline."""
        state = self.states[key]
        self.has_seen_change |= state.value_fingerprint is None or (has_ttl and not state.has_ttl)

    async def _compare_in(self, tx: TransactionContext, keys: Iterable[bytes]) -> None:
        for key in keys:
            if key in self.states:
                self._on_value(key, await tx.get(key))
                if await tx.left_ms(key) >= 0:
                    self._on_present(key, has_ttl=True)

    # ---- Observing commands

    def needs_transaction(self, step: Step) -> bool:
        """Whether this is a write to a watched key. Even its error can tell the client about the key."""
        return step[3] != READ_TRAFFIC and step[1] in self.states and not self.has_seen_change

    def observed(self, work: Work, prefix: bytes) -> Work:
        """The same work, which also compares what it finds. `prefix` is that of the command's database."""
        if not self.states or self.has_seen_change:
            return work
        match work:
            case tuple():
                return self._in_transaction(work) if self.needs_transaction(work) else self._observed_step(work)
            case MultiKeyWork(steps):
                return replace(work, steps=self._observed_steps(steps))
            case AtomicWork(writes) if self.states.keys().isdisjoint(plan_reads([work])):
                return replace(work, writes=self._observed_steps(writes))
            case AtomicWork() | ReadModifyWrite():
                return self._in_transaction(work)
            case RangeWork():
                return self._observed_listing(work, prefix)
            case _:
                assert_never(work)

    def _observed_steps(self, steps: Sequence[Step]) -> list[Step]:
        return [self._observed_step(step) if step[1] in self.states else step for step in steps]

    def _observed_step(self, step: Step) -> Step:
        def to_reply(status: int, value: bytes) -> Reply:
            self.on_result(step, status, value)
            return step[4](status, value)

        return (*step[:4], to_reply)

    def _in_transaction(self, work: TransactionalWork) -> ReadModifyWrite:
        """Compare the keys that the work reads before it runs, and those that it has written afterwards."""
        reads = plan_reads([work])

        async def run(tx: TransactionContext) -> Reply:
            await self._compare_in(tx, reads)
            reply = await tx.do_work(work)
            await self._compare_in(tx, tx.written_keys())
            return reply

        # In a shared transaction, it could take another command's write for a change, although that then fails.
        return ReadModifyWrite(list(reads), run, reads_ttls=any(reads.values()), may_share_transaction=False)

    def _observed_listing(self, work: RangeWork, prefix: bytes) -> RangeWork:
        async def run(clerk: AsyncShardClerk) -> Reply:
            reply = await work.run(clerk)
            for name in _listed_names(reply):
                if prefix + name in self.states:
                    self._on_present(prefix + name)
            return reply

        return replace(work, run=run)


def _listed_names(reply: Reply) -> list[bytes]:
    """The keys in the reply of SCAN, which has a cursor before them, or of KEYS."""
    match reply:
        case [_, [*names]] | [*names]:
            return [name for name in names if isinstance(name, bytes)]
    return []
