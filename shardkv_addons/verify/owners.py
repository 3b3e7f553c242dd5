"""The tasks that make the calls of `shardkv verify`. Each owns a few subjects, as `judge.py` requires.

In a *round*, an owner reads one subject, writes it, and reads it back. The first read finds what was lost since
the last round, before the write hides it. Now and then, an *audit* scans all of the owner's keys. It checks the
subjects that are seldom or never written again, and finds deleted keys that have returned.

An owner reads through other clerks than it writes, so that no session or connection can hide a stale read. But
it always writes through the same one. That is how it leaves no key behind: a clerk sends a delete only once the
servers have applied or fenced off its earlier writes to the key (`client/core/operation_table.py`).
"""

import asyncio
import re
import time
from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from random import Random
from typing import TypeVar

from shardkv import AsyncShardClerk, DeadlineExceeded, OutcomeUnknown, ShardKVError, ShardMap, Unavailable
from shardkv.client.core.operations import Consistency
from shardkv.client.internal import router_of
from shardkv.shardctrler.shard_map import quote_key
from shardkv.wire.util.backoff import delay_after
from shardkv.wire.util.limits import TokenBucket
from shardkv.wire.util.tasks import run_each
from shardkv_addons.verify.judge import (
    Call,
    Counter,
    Kind,
    Register,
    RetiredSubjects,
    State,
    Subject,
    Violation,
    Write,
)
from shardkv_addons.verify.report import Report

T = TypeVar("T")

AUDIT_SECONDS = 5.0  # The minimum interval between two audits of an owner.
RETRY_SECONDS = (0.05, 1.0)  # The bounds of the backoff between the starts of two failed attempts.
BURST_SECONDS = 0.1  # The load catches up with this much of its rate after a delay.
ROUND_CALLS = 4  # A typical round makes this many calls. An owner's first round counts as such.
RACING_SHARE = 0.25  # An atomic read runs beside this share of the transfers.
MAX_DEBT_SECONDS = 1.0  # Unpaced calls count toward the rate, unless they delay the next round by more.
CONCURRENT_DELETES = 16


def now() -> float:
    return asyncio.get_running_loop().time()


class Pacer:
    """Limits the rate of calls, and begins the owners' rounds in order.

    An owner that waits for a dead group begins no rounds, so the others get its share of the rate.
    """

    def __init__(self, rate: float) -> None:
        self._bucket = TokenBucket(rate, rate * BURST_SECONDS, now())
        self._queue = asyncio.Lock()
        self._released = asyncio.Event()

    async def wait_for_round(self, calls: int) -> None:
        """`calls` is the number that the owner has made in its last round."""
        async with self._queue:
            self._bucket.take(calls, now())
            with suppress(TimeoutError):
                async with asyncio.timeout(self._bucket.wait(now())):
                    await self._released.wait()

    def charge(self, calls: int) -> None:
        """Count calls that were not paced."""
        if self._bucket.wait(now()) < MAX_DEBT_SECONDS:
            self._bucket.take(calls, now())

    def release(self) -> None:
        """Let no owner wait any longer."""
        self._released.set()


@dataclass
class Environment:
    """What the owners of a run share."""

    clerks: Sequence[AsyncShardClerk]
    consistency: Consistency
    rng: Random
    pacer: Pacer
    report: Report
    shard_map: ShardMap  # The newest one that the run has seen.
    acknowledged: set[str] = field(default_factory=set)  # Each `Owner.kind_of_write` that has succeeded.
    probes: set[Owner] = field(default_factory=set)  # See `Owner._choose_probe`.


class Owner:
    def __init__(
        self, shared: Environment, kind: type[Subject], prefixes: tuple[bytes, ...], max_subjects: int = 1
    ) -> None:
        """Each subject has one key below each of the `prefixes`."""
        self.prefixes = prefixes
        self.is_ending = False  # Set this to make the owner go on to its final reads.
        self.has_acknowledged_write = False
        self.may_have_keys = False
        self.has_read_all = False
        self.first_error: ShardKVError | None = None
        self.last_error: ShardKVError | None = None  # It is None if the last attempt has succeeded.
        self._shared, self._kind, self._max_subjects = shared, kind, max_subjects
        self._writer = shared.rng.randrange(len(shared.clerks))
        self._subjects: list[Subject] = []  # From the oldest to the newest.
        self._generations = 0
        self._retired = RetiredSubjects()
        self._garbage: list[bytes] = []  # The keys of retired subjects that are still to be deleted.
        self._audited_at = now()
        self._calls = self._failures = 0  # The calls of this attempt, and the failed attempts in a row.
        # When the first read, and the first write, began that no successful one has followed.
        self._waiting_since: dict[str, float] = {}

    @property
    def waiting_since(self) -> float | None:
        return min(self._waiting_since.values(), default=None)

    def groups(self) -> list[int]:
        """The group of each prefix. The clerk knows best: during a move, the map already names the target."""
        locate = router_of(self._shared.clerks[self._writer]).locate
        return [locate(prefix)[1] or self._shared.shard_map.shard_for(prefix).gid for prefix in self.prefixes]

    def kind_of_write(self) -> str:
        """Each kind takes another path through the servers. That of a transfer changes if a shard moves."""
        if len(self.prefixes) == 1:
            return "increment" if self._kind is Counter else "put"
        return "transfer within a group" if len(set(self.groups())) == 1 else "transfer across groups"

    async def run(self, starts_at_once: bool) -> None:
        """Make rounds until `is_ending`, then read and delete all keys. This never gives up: cancel it."""
        if starts_at_once:
            await self._attempt(self._round)
        while not self.is_ending:
            # A probe, and an owner that has timed out, are not paced. So an outage's end is noticed at any
            # rate.
            if self in self._shared.probes:
                self._shared.pacer.charge(self._calls)
            elif not self._has_timed_out():
                await self._shared.pacer.wait_for_round(self._calls or ROUND_CALLS)
            if not self.is_ending:
                await self._attempt(self._round)
        while self.may_have_keys or self._has_timed_out():  # Only a reply shows that an outage has ended.
            await self._attempt(self._finish)
        self._shared.probes.discard(self)

    async def _attempt(self, work: Callable[[], Awaitable[None]]) -> None:
        """A failed call proves nothing, and ends the attempt."""
        began, self._calls = now(), 0
        try:
            await work()
            self.last_error, self._failures = None, 0
        except ShardKVError as error:
            self.first_error, self.last_error = self.first_error or error, error
        self._choose_probe()
        if self.last_error is not None:
            await asyncio.sleep(began + delay_after(self._failures, RETRY_SECONDS) - now())
            self._failures += 1

    def _has_timed_out(self) -> bool:
        return isinstance(self.last_error, DeadlineExceeded | Unavailable)

    def _choose_probe(self) -> None:
        """Of the owners that a group rejects, as with a full disk, only one measures the outage: its *probe*.

        Rejections come at once, so the others must keep to the rate. Their wait for a round is no outage.
        """
        probes = self._shared.probes
        probes.discard(self)
        if self._has_timed_out():
            return
        is_candidate = self.last_error is not None and len(self.prefixes) == 1
        if is_candidate and all(probe.groups() != self.groups() for probe in probes):
            probes.add(self)
        else:
            self._waiting_since.clear()

    # ---- The steps

    async def _round(self) -> None:
        await self._replace_spent_subjects()
        if now() - self._audited_at >= AUDIT_SECONDS:
            await self._audit()
            await self._replace_spent_subjects()
        subject = self._choose_subject()
        await self._check(subject)
        if subject.is_certain:
            await self._write_and_read_back(subject)

    async def _finish(self) -> None:
        """Read all keys and delete them. The next call finds out whether they are gone."""
        await self._replace_spent_subjects()
        await self._audit()
        self.has_read_all = True
        if not self._subjects and not self._garbage:
            self.may_have_keys = False
        elif not self._subjects:
            await asyncio.sleep(max(RETRY_SECONDS))  # A deleted key is back, and may be so again and again.
        for subject in list(self._subjects):
            self._retire(subject)

    def _choose_subject(self) -> Subject:
        """Prefer the newest subjects, so that values last for anything from one round to the whole run."""
        subjects, rng = self._subjects, self._shared.rng
        # The oldest register is never written again, so it stays from the first seconds of the run.
        writable = subjects[1:] if self._kind is Register and subjects and subjects[0].writes else subjects
        if writable and (len(subjects) == self._max_subjects or rng.random() < 0.5):
            age = int((len(writable) + 1) ** rng.random())  # This is log-uniform, from 1 to their number.
            return writable[-min(age, len(writable))]
        self._generations += 1
        keys = tuple(b"%s%d" % (prefix, self._generations) for prefix in self.prefixes)
        subjects.append(self._kind(keys, self._generations))
        return subjects[-1]

    async def _replace_spent_subjects(self) -> None:
        """Retire the subjects that must not be written again, after a last read, and delete their keys."""
        for subject in [each for each in self._subjects if each.is_deleted or not each.is_certain]:
            if not subject.is_violated:
                await self._check(subject)
            self._retire(subject)
        if self._garbage:
            await run_each(list(self._garbage), self._delete_garbage, CONCURRENT_DELETES)

    def _retire(self, subject: Subject) -> None:
        self._subjects.remove(subject)
        if not subject.is_certain:
            self._retired.excuse(subject.generation)
        if not subject.is_certain or any(subject.expected):
            self._garbage += subject.keys

    async def _delete_garbage(self, key: bytes) -> None:
        await self._call("write", self._shared.clerks[self._writer].delete(key))
        self._shared.report.counts.deletes += 1
        self._garbage.remove(key)
        self._retired.record_delete(key, Call(time.time(), self._writer, "delete", "acknowledged"))

    async def _audit(self) -> None:
        """Scan and judge all keys. No write is pending, so the scans need not be atomic."""
        assert not self._garbage and all(subject.is_certain for subject in self._subjects)
        reader = self._choose_reader()
        stored: dict[bytes, bytes] = {}
        for prefix in self.prefixes:
            stored |= await self._call("read", _scan_subjects(self._shared.clerks[reader], prefix))
        self._audited_at = now()
        for subject in self._subjects:
            found = tuple(stored.pop(key, None) for key in subject.keys)
            if not subject.allows(found):
                subject.record(Call(time.time(), reader, "scan", found))
                await self._diagnose(subject, found)
        for key, value in stored.items():
            generation = int(key.rpartition(b".")[2])
            if violation := self._retired.judge(key, generation, Call(time.time(), reader, "scan", (value,))):
                self._report(violation)
            self._garbage.append(key)

    # ---- Writes

    async def _write_and_read_back(self, subject: Subject) -> None:
        write = subject.begin_write(self._shared.rng)
        request = _describe_write(write)
        could_have_keys, self.may_have_keys = self.may_have_keys, True
        try:
            reply = await self._write_beside_read(subject, write)
        except OutcomeUnknown:
            subject.record(Call(time.time(), self._writer, request, "unknown outcome"))
            raise
        except ShardKVError as error:
            self.may_have_keys = could_have_keys
            subject.reject(Call(time.time(), self._writer, request, f"rejected: {error}"))
            raise
        call = Call(
            time.time(), self._writer, request, "acknowledged" if reply is None else f"returned {reply}"
        )
        subject.acknowledge(call)
        self.has_acknowledged_write = True
        self._shared.acknowledged.add(self.kind_of_write())
        if subject.is_deleted:
            self._retired.record_delete(subject.keys[0], call)
        try:
            if not subject.is_violated:
                await self._check(subject)
        finally:
            # The read comes first, because it tells a lost or repeated write from a reply that is only wrong.
            if reply != write.reply and not subject.is_violated:
                self._report(subject.violate(Kind.WRONG_REPLY))

    async def _write_beside_read(self, subject: Subject, write: Write) -> int | None:
        """Let an atomic read race with some transfers. It must see all of the transfer, or nothing."""
        writing = self._call("write", self._send(subject.keys, write))
        if write.operation != "transfer" or self._shared.rng.random() >= RACING_SHARE:
            return await writing
        reply, read_error = await asyncio.gather(writing, self._check(subject), return_exceptions=True)
        if read_error is not None and not isinstance(read_error, ShardKVError):
            raise read_error
        if isinstance(reply, BaseException):
            raise reply
        return reply

    async def _send(self, keys: tuple[bytes, ...], write: Write) -> int | None:
        clerk, counts = self._shared.clerks[self._writer], self._shared.report.counts
        reply: int | None = None
        match write.operation:
            case "put":
                assert write.after[0] is not None
                await clerk.put(keys[0], write.after[0])
                counts.puts += 1
            case "delete":
                reply = await clerk.delete(keys[0])
                counts.deletes += 1
            case "incr":
                reply = await clerk.incr(keys[0], write.amount)
                counts.increments += 1
            case "transfer":
                reply = await clerk.atomic().add(keys[0], -write.amount).add(keys[1], write.amount).commit()
                counts.transfers += 1
        return reply

    # ---- Reads

    async def _check(self, subject: Subject) -> None:
        """Read a subject, and judge the result."""
        consistency = self._shared.consistency
        if consistency == "stale" and subject.pending is None:
            found = await self._read(subject, "stale")
            if subject.allows(found):
                return
            if not subject.is_old(found):
                await self._diagnose(subject, found)
                return
        # An old value is legal for a stale read, but does not show that the last write has applied.
        found = await self._read(subject, "leader" if consistency == "stale" else consistency)
        if not subject.allows(found):
            await self._diagnose(subject, found)

    async def _diagnose(self, subject: Subject, found: State) -> None:
        """Report a forbidden result. A second read only helps to name it, so it may fail or be cancelled."""
        found_again = None
        try:
            if not _needs_atomic_read(subject):
                with suppress(ShardKVError):
                    found_again = await self._read(subject, "leader")
        finally:
            self._report(subject.violate(subject.diagnose(found, found_again)))

    async def _read(self, subject: Subject, consistency: Consistency) -> State:
        reader = self._choose_reader()
        clerk = self._shared.clerks[reader]
        if _needs_atomic_read(subject):
            request = "read_atomic"
            by_key = await self._call("read", clerk.read_atomic(subject.keys))
            found = tuple(by_key[key] for key in subject.keys)
        else:
            request = "get" if consistency == "leader" else f"get ({consistency})"
            values = [await self._call("read", clerk.get(key, consistency=consistency)) for key in subject.keys]
            found = tuple(values)
        subject.record(Call(time.time(), reader, request, found))
        return found

    # ---- Helpers

    def _choose_reader(self) -> int:
        count = len(self._shared.clerks)
        return (self._writer + self._shared.rng.randrange(1, count)) % count

    async def _call(self, access: str, call: Awaitable[T]) -> T:
        """Count a "read" or a "write", and measure its wait. A group with a full disk still serves reads."""
        counts = self._shared.report.counts
        self._calls += 1
        self._waiting_since.setdefault(access, now())
        try:
            result = await call
        except OutcomeUnknown:
            counts.unknown += 1
            raise
        except ShardKVError:
            counts.failed += 1
            raise
        self._waiting_since.pop(access, None)
        if access == "read":
            counts.reads += 1
        return result

    def _report(self, violation: Violation) -> None:
        places = zip(self.prefixes, self.groups(), strict=True)
        gids = [gid for prefix, gid in places if any(key.startswith(prefix) for key in violation.keys)]
        self._shared.report.add_violation(violation, gids)


def _needs_atomic_read(subject: Subject) -> bool:
    """A pending transfer may apply between the reads of its two keys."""
    return subject.pending is not None and len(subject.keys) > 1


async def _scan_subjects(clerk: AsyncShardClerk, prefix: bytes) -> dict[bytes, bytes]:
    """After a split at one of the owner's keys, the keys of another site may begin with the prefix too."""
    pairs = clerk.scan(prefix=prefix)
    return {key: value async for key, value in pairs if re.fullmatch(rb"\d+", key.removeprefix(prefix))}


def _describe_write(write: Write) -> str:
    if write.operation == "put":
        return f"put {quote_key(write.after[0] or b'')}"
    return f"{write.operation} {write.amount}" if write.amount else write.operation
