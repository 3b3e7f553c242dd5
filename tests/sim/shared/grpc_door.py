"""The calls of the service `KV`, from a caller that repeats its writes as docs/guide/grpc.md advises."""

import asyncio
from collections.abc import AsyncIterator, Iterator, Sequence
from contextlib import aclosing, contextmanager, suppress
from dataclasses import dataclass
from functools import partial
from itertools import combinations
from typing import Any

from shardkv import shardkv_pb2 as pb
from tests.sim.shared import messages
from tests.sim.shared.access import User
from tests.sim.shared.checker import WrongReply
from tests.sim.shared.door import Door, Run, each_key, exactly, failed_expectation, listed, scanned
from tests.sim.shared.draws import END, START, end_of
from tests.sim.shared.history import DENIED, DONE, NO_EFFECT, UNKNOWN, Call, Outcome
from tests.sim.shared.model import COUNTED, IMPOSSIBLE, READS, Operation
from tests.sim.shared.past_changes import HistoryListing
from tests.sim.shared.transaction_door import record_results

BATCH_KINDS = ("get", "get", "ttl", "put", "put", "append", "delete", "cas", "incr", "expire")
KINDS = (*BATCH_KINDS, "put_if", "delete_if")
TXN_WRITES = ("put", "put", "append", "delete", "incr", "expire")
# These are the reasons of grpc.md. An empty one stands for a lost reply. Any other reason fails the seed.
INCONCLUSIVE = ("", "outcome-unknown", "session-expired")
IMPOSSIBLE_WRITES = ("not-a-number", "overflow")
FINAL = ("conflict", *IMPOSSIBLE_WRITES)
REJECTIONS = (
    "not-reachable",
    "locked",
    "busy",
    "out-of-space",
    "denied",
    "refused",
    "snapshot-expired",
    "changes-lost",
)

TIMEOUTS = (0.3, 0.6, 1.0, 3.0)
ATTEMPTS = 4
LOSS_RATE = 0.25  # A caller stops waiting for this share of the replies to its writes.
LOSS_SECONDS = (0.001, 0.004, 0.02, 0.05)
LAST_DELIMITER = b"1"  # No key continues after this byte, so a listing with it has all keys.
KEPT_WRITES = 20  # A caller may repeat this many finished writes later.


class Failed(Exception):
    """A call has failed. If its caller has repeated it, the reason describes only the last attempt."""

    def __init__(self, reason: str, text: str = "") -> None:
        assert reason in (*INCONCLUSIVE, *FINAL, *REJECTIONS), f"a call has failed with {reason}: {text}"
        super().__init__(reason, text)
        self.reason, self.is_repeated = reason, False

    @property
    def outcome(self) -> Outcome:
        """grpc.md: "If your own code repeated the write, an earlier call may have applied it"."""
        if self.reason in INCONCLUSIVE or (self.is_repeated and self.reason not in FINAL):
            return UNKNOWN
        return DENIED if self.reason == "denied" else NO_EFFECT


@dataclass
class Write:
    """A write that may be repeated. It is complete once it has its reply."""

    method: str
    request: Any
    has_identity: bool
    is_repeated: bool = False  # Whether the caller's own code has repeated it, and not gRPC.
    reply: Any = None


class GrpcDoor(Door):
    MARKED_SHARE = 0.5  # For this share of the writes, it is gRPC that repeats them, and marks them so.

    def __init__(self, run: Run, name: str, user: User, channel) -> None:
        """`channel` is a `Channel` of `front_ends.py`."""
        super().__init__(run, name, user)
        self.channel = channel
        self._session, self._seq = self.rng.randbytes(16), 0
        self._kept: list[Write] = []

    def actions(self):
        return {
            self.single: 6,
            self.batch: 5,
            self.txn: 4,
            self.read_txn: 1,
            self.read_stale: 0.2,
            self.repeat_late: 1,
            self.reuse_identity: 0.5,
            self.scan: 1.5,
            self.list_keys: 0.7,
            self.list_history: 0.3,
            self.count: 0.5,
            self.delete_range: 0.5,
            self.snapshot: 0.5,
        }

    @contextmanager
    def calling(self, name: str, operations: Sequence[Operation], **properties: object) -> Iterator[Call]:
        """Record the call in the block, with the outcome that its error gives, and suppress that error."""
        call = self.begin(name, operations, **properties)
        try:
            yield call
        except Failed as failure:
            self.end(call, failure.outcome)
        else:
            self.end(call)

    # ---- Attempts

    async def send(self, method: str, request: Any, earlier_attempts: int = 0) -> Any:
        return await self.channel.call(self.user, method, request, self.rng.choice(TIMEOUTS), earlier_attempts)

    def stream(self, method: str, request: Any) -> AsyncIterator[Any]:
        return self.channel.stream(self.user, method, request)

    def new_write(self, method: str, request: Any) -> Write:
        if self.rng.random() < 0.2:
            return Write(method, request, has_identity=False)
        if self.rng.random() < 0.1:
            self._session, self._seq = self.rng.randbytes(16), 0
        self._seq += 1
        kept = [each.request.identity for each in self._kept if hasattr(each.request, "identity")]
        acked_below = min([self._seq, *(each.seq for each in kept if each.session == self._session)])
        request.identity.CopyFrom(pb.Identity(session=self._session, seq=self._seq, acked_below=acked_below))
        return Write(method, request, has_identity=True)

    async def complete(self, write: Write) -> Any:
        """Send a write, again if it has an identity and its outcome is unknown. Raises Failed."""
        is_marked = self.rng.random() < self.MARKED_SHARE
        for attempt in range(ATTEMPTS):
            write.is_repeated = attempt > 0 and not is_marked
            try:
                write.reply = await self._attempt(write, attempt if is_marked else 0)
                break
            except Failed as failure:
                failure.is_repeated = write.is_repeated
                # gRPC repeats even a write without an identity, which must not be applied again.
                may_repeat = write.has_identity or (is_marked and not attempt)
                if not may_repeat or failure.reason not in INCONCLUSIVE or attempt == ATTEMPTS - 1:
                    raise
            self.history.counts["repetitions after a lost reply"] += 1
        if write.has_identity and not getattr(write.reply, "errors", 0):
            self._kept.append(write)
            if len(self._kept) > KEPT_WRITES:
                self._kept.pop(self.rng.randrange(KEPT_WRITES))
        return write.reply

    async def _attempt(self, write: Write, earlier_attempts: int) -> Any:
        sending = self.send(write.method, write.request, earlier_attempts)
        if self.rng.random() >= LOSS_RATE:
            return await sending
        with suppress(TimeoutError, Failed):
            await asyncio.wait_for(sending, self.rng.choice(LOSS_SECONDS))
        raise Failed("")

    async def repeat_late(self, most: int = 2) -> None:
        """kv.proto: "Each repetition gets the first reply, except for the reads of a `Batch`".

        If it were applied again, the checker would find no call for its change.
        """
        for write in self.rng.sample(self._kept, min(most, len(self._kept))):
            with suppress(Failed):
                reply = await self.send(write.method, write.request)
                if not messages.is_repeated_reply(write.reply, reply):
                    raise WrongReply(f"{self.name}: {write} was repeated, and has now got {reply}")
                self.history.counts["late repetitions"] += 1

    async def reuse_identity(self) -> None:
        """guarantees.md: "A different request with a used id is refused" by a shard that knows it."""
        requests = [each.request for each in self._kept if hasattr(each.request, "key")]
        if requests:
            first = self.rng.choice(requests)
            other = pb.AppendRequest(key=first.key, value=b"under a reused identity", identity=first.identity)
            with suppress(Failed):
                await self.send("Append", other)
                raise WrongReply(f"{self.name}: {other} has succeeded with the identity of {first}")
            self.history.counts["reused identities"] += 1

    # ---- Keys

    async def single(self) -> None:
        operation = self.draws.operation(KINDS)
        method, request = messages.request_of(operation, want_version=self.rng.random() < 0.6)
        with self.calling(method, [operation]) as call:
            try:
                is_read = operation.kind in READS
                reply = await (self.send(method, request) if is_read else self._write(method, request))
            except Failed as failure:
                if failure.reason not in IMPOSSIBLE_WRITES:
                    raise
                operation.result = IMPOSSIBLE
            else:
                messages.record_reply(call, request, reply)

    async def read_stale(self) -> None:
        """kv.proto: such a read "may miss the latest writes"."""
        key = self.draws.key()
        with suppress(Failed):
            reply = await self.send("Get", pb.GetRequest(key=key, stale=True))
            if all(change.value != messages.value_of(reply) for change in self.history.changes[key]):
                raise WrongReply(f"a stale read has found {reply}, which {key!r} has never had")

    async def _write(self, method: str, request: Any) -> Any:
        return await self.complete(self.new_write(method, request))

    async def batch(self) -> None:
        """kv.proto: the operations "are not atomic, but those on one key take effect in order"."""
        operations = self.draws.operations(BATCH_KINDS, 6)
        calls = [self.begin("Batch", [operation]) for operation in operations]
        request = messages.batch_request(operations, want_versions=self.rng.random() < 0.6)
        write = self.new_write("Batch", request)
        if write.has_identity and _reads_before_writing(operations):
            with suppress(Failed):  # grpc.md: such a batch "is refused".
                raise WrongReply(f"{request} has got {await self.send('Batch', write.request)}")
            for call in calls:
                self.end(call, NO_EFFECT)
            return
        try:
            reply = await self.complete(write)
        except Failed as failure:
            # grpc.md: "If the whole call fails, some writes may have been applied."
            is_denied = failure.reason == "denied" and not all(map(self.user.may, operations))
            for call in calls:
                self.end(call, NO_EFFECT if is_denied else UNKNOWN)
            return
        if reply.errors != sum(result.HasField("error") for result in reply.results):
            raise WrongReply(f"a batch has miscounted its errors: {reply}")
        for call, sent, result in zip(calls, request.operations, reply.results, strict=True):
            self.end(call, self._record_batch_result(call, sent, result, write))
        ordered: list[Call] = []
        for call in calls:
            call.after = [each for each in ordered if each.operations[0].key == call.operations[0].key]
            if call.outcome is DONE:
                ordered.append(call)

    def _record_batch_result(self, call: Call, sent: Any, result: Any, write: Write) -> Outcome:
        if not result.HasField("error"):
            kind = sent.WhichOneof("what")
            assert result.HasField(kind), f"a batch has got {result} for {sent}"
            messages.record_reply(call, getattr(sent, kind), getattr(result, kind))
        elif result.error.reason in IMPOSSIBLE_WRITES:
            call.operations[0].result = IMPOSSIBLE
        else:
            failure = Failed(result.error.reason, result.error.message)
            failure.is_repeated = write.is_repeated
            return failure.outcome
        return DONE

    async def txn(self) -> None:
        reads = [Operation("get", key) for key in self.draws.keys(2) if self.rng.random() < 0.4]
        writes = self.draws.operations(TXN_WRITES, 4)
        await self._transact(reads, writes[:1] if self.rng.random() < 0.2 else writes)

    async def read_txn(self) -> None:
        keys = self.draws.wide_keys if self.rng.random() < 0.5 else self.draws.keys(4)
        await self._transact([Operation("get", key) for key in keys], writes=[])

    async def _transact(self, reads: list[Operation], writes: list[Operation]) -> None:
        expectations = self.draws.expectations()
        request = messages.txn_request(reads, expectations, writes, want_results=self.rng.random() < 0.5)
        with self.calling("Txn", [*reads, *expectations, *writes]) as call:
            reply = await (self._write if writes else self.send)("Txn", request)
            if not reply.incomplete:
                for read, found in zip(reads, reply.read, strict=True):
                    read.result = messages.value_of(found)
            if not reply.done:
                call.operations = [*reads, failed_expectation(expectations, reply.unexpected)]
            elif request.want_results and not reply.incomplete:
                conditions = len(request.write) - len(writes)  # The expected versions come first.
                if reply.results[:conditions] != [0] * conditions:
                    raise WrongReply(f"{request} has got {reply}")
                record_results(writes, reply.results[conditions:])

    # ---- Ranges. Each call has one page, which is atomic.

    async def scan(self) -> None:
        request = self._draw_scan()
        start, end = request["start"], request["end"]
        with self.calling("Scan", each_key("get", start, end), start=start) as call:
            reply = await self.send("Scan", pb.ScanRequest(**request))
            call.start = reply.next if reply.more and request["reverse"] else start
            call.operations = _page_reads(reply, **request)

    def _draw_scan(self) -> dict[str, Any]:
        start, end = self.draws.range()
        reverse, keys_only = self.rng.random() < 0.5, self.rng.random() < 0.3
        limit = self.rng.choice([0, 0, 1, 3])
        return {"start": start, "end": end, "limit": limit, "reverse": reverse, "keys_only": keys_only}

    async def list_keys(self) -> None:
        family = self.draws.family()
        with self.calling("List", each_key("exists", family, end_of(family)), is_atomic=False) as call:
            call.operations = await self._list(call, family, "List", lambda request: request)

    async def _list(self, call: Call, family: bytes, method: str, wrap) -> list[Operation]:
        found, reply = [], pb.ListReply(more=True)
        delimiter = self.rng.choice([b"", b"/", LAST_DELIMITER])
        while reply.more:
            limit = self.rng.choice([0, 1, 2])
            request = pb.ListRequest(prefix=family, delimiter=delimiter, start=reply.next, limit=limit)
            reply = await self.send(method, wrap(request))
            if 0 < limit < len(reply.keys):
                raise WrongReply(f"a page of up to {limit} keys has {reply.keys}")
            found += reply.keys
        return listing_reads(call, family, delimiter, found)

    async def list_history(self) -> None:
        listing = HistoryListing(self._run, *self.draws.range(4))
        request = pb.HistoryRequest(start=listing.start, end=listing.end, allow_gaps=True)
        reads = each_key("get", listing.start, listing.end)
        with self.calling("History", reads, start=listing.start, is_atomic=False):
            async with aclosing(self.stream("History", request)) as replies:
                async for reply in replies:
                    listing.on_change(*messages.change_of(reply.change))
            listing.on_end()

    async def count(self) -> None:
        start, end = self.draws.range()
        with self.calling("Count", each_key("exists", start, end), start=start) as call:
            reply = await self.send("Count", pb.CountRequest(start=start, end=end))
            call.operations = each_key("exists", start, reply.next if reply.more else end, result=COUNTED)
            call.total = exactly(reply.count)

    async def delete_range(self) -> None:
        start, end = self.draws.range(6)
        request = pb.DeleteRangeRequest(start=start, end=end, limit=self.rng.choice([0, 0, 1, 2]))
        # Until the reply has arrived, nobody knows where the page ends.
        with self.calling("DeleteRange", each_key("delete", start, end), start=start, is_atomic=False) as call:
            reply = await self._write("DeleteRange", request)
            if 0 < request.limit < reply.deleted:
                raise WrongReply(f"{request} has got {reply}")
            call.operations = each_key("delete", start, reply.next if reply.more else end, result=COUNTED)
            call.total, call.is_atomic = exactly(reply.deleted), True

    async def snapshot(self) -> None:
        start, end = (START, END) if self.rng.random() < 0.5 else self.draws.range()
        with self.calling("OpenSnapshot", each_key("get", start, end), start=start) as call:
            token = (await self.send("OpenSnapshot", pb.OpenSnapshotRequest(start=start, end=end))).snapshot
            opened_at = self.history.now()
            await self.think()
            read = self._read_snapshot if (start, end) == (START, END) else self._read_whole_snapshot
            call.operations = await read(token, call, start, end)
            await self.send("CloseSnapshot", pb.CloseSnapshotRequest(snapshot=token))
        if call.outcome is DONE:
            call.ended = opened_at

    async def _read_snapshot(self, token: str, call: Call, start: bytes, end: bytes) -> list[Operation]:
        scan, keys = self._draw_scan(), self.draws.keys(6)
        page = await self.send("SnapshotScan", pb.SnapshotScanRequest(snapshot=token, **scan))
        reads = _page_reads(page, **scan)
        reply = await self.send("SnapshotGet", pb.SnapshotGetRequest(snapshot=token, keys=keys))
        for key, found in zip(keys, reply.values, strict=True):
            reads.append(Operation("get", key, result=messages.value_of(found)))
        if self.rng.random() < 0.5:
            wrap = partial(_in_snapshot, token)
            return reads + await self._list(call, self.draws.family(), "SnapshotList", wrap)
        start, end = self.draws.range()
        reply = await self.send("SnapshotCount", pb.SnapshotCountRequest(snapshot=token, start=start, end=end))
        call.total = exactly(reply.count)
        return reads + each_key("exists", start, reply.next if reply.more else end, result=COUNTED)

    async def _read_whole_snapshot(self, token: str, call: Call, start: bytes, end: bytes) -> list[Operation]:
        """kv.proto: "An empty bound is that of the snapshot"."""
        scan = self._draw_scan() | {"start": b"", "end": b""}
        reads, page = [], pb.ScanReply(more=True)
        while page.more:
            scan["end" if scan["reverse"] else "start"] = page.next
            page = await self.send("SnapshotScan", pb.SnapshotScanRequest(snapshot=token, **scan))
            reads += _page_reads(page, **scan | {"start": scan["start"] or start, "end": scan["end"] or end})
        reply = await self.send("SnapshotCount", pb.SnapshotCountRequest(snapshot=token))
        call.total = exactly(reply.count)
        return reads + each_key("exists", start, reply.next if reply.more else end, result=COUNTED)


def _in_snapshot(token: str, request: pb.ListRequest) -> pb.SnapshotListRequest:
    return pb.SnapshotListRequest(snapshot=token, list=request)


def listing_reads(
    call: Call, family: bytes, delimiter: bytes, found: Sequence[bytes], limit: int | None = None
) -> list[Operation]:
    if delimiter != LAST_DELIMITER:
        return listed(call, family, found)
    return scanned(family, end_of(family), [(key, True) for key in found], limit, False, "exists")


def _reads_before_writing(operations: Sequence[Operation]) -> bool:
    pairs = combinations(operations, 2)
    return any(
        first.key == later.key and first.kind in READS and later.kind not in READS for first, later in pairs
    )


def _page_reads(
    page: pb.ScanReply, start: bytes, end: bytes, limit: int, reverse: bool, keys_only: bool
) -> list[Operation]:
    """The reads of all keys up to where the next page begins."""
    if limit and len(page.items) > limit:
        raise WrongReply(f"a page of up to {limit} keys has {page.items}")
    if page.more:
        start, end = (page.next, end) if reverse else (start, page.next)
    if keys_only:
        if any(item.value for item in page.items):
            raise WrongReply(f"a page of keys has values: {page.items}")
        return scanned(start, end, [(item.key, True) for item in page.items], None, reverse, "exists")
    values = scanned(start, end, [(item.key, item.value) for item in page.items], None, reverse, "get")
    versions = [Operation("version", item.key, result=item.version) for item in page.items]
    return values + versions
