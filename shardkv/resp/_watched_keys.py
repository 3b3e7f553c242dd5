"""WATCH as optimistic concurrency control: the keys that a client watches, and what EXEC expects of them.

A client computes its writes from what it reads after WATCH. So equal values at WATCH and at EXEC prove nothing:
the client may have read a change that was then undone (the ABA problem). EXEC therefore compares versions too.

Versions do not show every change. An absent key has none, a new deadline leaves the version as it is, and
groups below feature level 6 have no versions at all. So EXEC also fails if a command of the same connection has
found a watched key in another state.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from dataclasses import replace
from typing import NamedTuple, assert_never

from shardkv.client.clerk import AsyncShardClerk
from shardkv.client.operations import READ_TRAFFIC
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
from shardkv.wire.kv.versions import fingerprint_of_version


class KeyState(NamedTuple):
    """What WATCH has found at a key."""

    value_fingerprint: bytes | None  # None if the key was absent.
    has_ttl: bool


class WatchedKeys:
    """The watched keys of one connection, from its first WATCH until EXEC or UNWATCH."""

    def __init__(self) -> None:
        self.states: dict[bytes, KeyState] = {}
        self.expected: list[tuple[bytes, bytes | None]] = []  # The commit must find these fingerprints.
        self.has_seen_change = False

    def add(self, key: bytes, entry: WireEntry | None) -> None:
        if entry is None:
            self.states[key] = KeyState(None, has_ttl=False)
            self.expected.append((key, None))
            return
        state = self.states[key] = KeyState(fingerprint(entry.value), has_ttl=entry.ttl_ms is not None)
        if entry.stamp is None:
            self.expected.append((key, state.value_fingerprint))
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

        return RangeWork(run)


def _listed_names(reply: Reply) -> list[bytes]:
    """The keys in the reply of SCAN, which has a cursor before them, or of KEYS."""
    match reply:
        case [_, [*names]] | [*names]:
            return [name for name in names if isinstance(name, bytes)]
    return []
