"""A small model of two-phase commit across groups, with every fault except those inside Raft.

The rules are production code: the participant and its lock table (`shardkv/state/txn/participant.py`),
session entries and replicated time (`wire/sessions.py`), and the coordinator's decisions
(`client/core/commit/participants.py`). One log entry is one call here. A shard moves atomically, with its
session entries and participants, because that is how a migration looks to clients. Everything else uses
messages that may be delayed, duplicated or lost. `tx_walk.py` chooses the steps.

Every key holds a list, and every write appends to it, so the final values give the order of all writes.
"""

from collections.abc import Callable, Iterator, Sequence
from contextlib import nullcontext
from functools import partial
from itertools import pairwise
from math import inf
from random import Random

from shardkv.client.core.commit.participants import Attempt, Decision, PartSession, span_of, split_to_fit
from shardkv.shardctrler.shard_map import KeyRange, overlap
from shardkv.state.txn.participant import (
    Participant,
    ParticipantShard,
    ParticipantState,
    ShardParticipants,
    decide,
    lies_in,
    prepare,
)
from shardkv.wire.kv.frames import APPEND
from shardkv.wire.kv.transactions import (
    Body,
    ParticipantStatus,
    Prepare,
    ResolveAction,
    fingerprint,
    fingerprint_of_pairs,
    unpack_participant_reply,
    unresolved_start,
)
from shardkv.wire.sessions import SessionClock, SessionEntry
from tests.check.serializability import Appended, Outcome

KEYS = [b"a", b"b", b"c", b"d", b"e", b"f"]
TTL_MS = 200
# After this many steps, a clerk stops waiting for votes and queries the participants' status.
VOTE_TIMEOUT_STEPS = 60

OnReply = Callable[[bytes | None], None]


class Group:
    """A group, whose clock never goes back, and drifts further and further from the other groups' clocks."""

    def __init__(self, world: World) -> None:
        self.world, self.clock, self.ahead = world, SessionClock(TTL_MS), 0

    def enter(self) -> None:
        self.clock.advance(1000 + self.world.time + self.ahead)


class Shard(KeyRange):
    """A shard, independent of its group. It implements the store that its participants use."""

    max_value = 1 << 20

    def __init__(self, world: World, start: bytes, end: bytes, group: Group) -> None:
        self.world, self.start, self.end, self.group = world, start, end, group
        self.parts, self.records = ShardParticipants(), dict[bytes, SessionEntry]()

    def get(self, key: bytes) -> bytes | None:
        return self.world.data.get(key)

    def walk(self, start: bytes, end: bytes) -> Iterator[tuple[bytes, bytes]]:
        return self.world.pairs(start, end)

    def deadline_version(self, key: bytes) -> bytes | None:
        return None

    def record_vote(self, participant: Participant) -> None:
        """The model has no change log."""

    def committing(self, participant: Participant) -> nullcontext[None]:
        return nullcontext()

    def has_ttl(self, key: bytes) -> bool:
        return False

    def put(self, key: bytes, value: bytes | None, ttl_ms: int, is_rewritten: bool) -> None:
        assert value is not None and self.contains(key), "a key must be written at the shard that contains it"
        self.world.data[key] = value

    def save(self, part: Participant) -> None:
        """Check that the part's encoding decodes to the same part."""
        assert Participant.decode(part.session, part.number, part.encode()) == part

    def delete(self, session: bytes, numbers: Sequence[int]) -> None: ...

    def find_session(self, session: bytes) -> SessionEntry | None:
        return self.records.get(session)

    def touch_session(self, session: bytes, issued_ms: int) -> SessionEntry:
        record = self.records.setdefault(session, SessionEntry())
        record.used_ms = max(record.used_ms, self.group.clock.used_ms(issued_ms))
        return record

    def may_begin(self, issued_ms: int) -> bool:
        return self.group.clock.may_begin(issued_ms)

    def sweep(self) -> None:
        for session, record in list(self.records.items()):
            if self.group.clock.has_expired(record.used_ms):
                del self.records[session]

    # ---- Log entries

    def prepare(self, session: bytes, number: int, asked: Prepare, body: Body, acked: int) -> bytes:
        self.group.enter()
        known = self.parts.find(session, number)
        reply = prepare(self._places(body), session, number, asked, body, acked)
        if known is None and reply[0] == ParticipantStatus.YES:
            self.world.voted(session, number)
        return reply

    def _places(self, body: Body) -> list[ParticipantShard]:
        """Return the shards of a participant that was sent to this one, or nothing if they are not all in this
        group.
        """
        if lies_in(body, self):
            return [ParticipantShard(self.parts, self, self)]
        pieces = [(key, key + b"\0") for key in body.keys] + [(start, end) for start, end, _ in body.ranges]
        found = {
            id(shard): shard
            for shard in [self, *self.world.shards]
            if any(overlap(shard.start, shard.end, *piece) for piece in pieces)
        }.values()
        is_here = all(shard.group is self.group for shard in found)
        return [ParticipantShard(shard.parts, shard, shard) for shard in found] if is_here else []

    def settle(self, session: bytes, number: int, action: ResolveAction, issued_ms: int) -> bytes:
        self.group.enter()
        reply = self.parts.resolve(self, self, session, number, action, issued_ms)
        if reply[0] == ParticipantStatus.ABORTED:
            self.world.first_statuses.add((session, number))
        return reply

    # ---- Splits, merges and moves

    def split(self, at: bytes) -> Shard:
        half = Shard(self.world, at, self.end, self.group)
        self.end = at
        half.records = {session: SessionEntry.decode(each.encode()) for session, each in self.records.items()}
        self.parts.split(self, half.parts, half, at)
        return half

    def merge(self, other: Shard) -> None:
        self.end = other.end
        for session, record in other.records.items():
            self.records.setdefault(session, SessionEntry()).merge(record)
        self.parts.merge(self, other.parts, other)

    def move(self, group: Group) -> None:
        """Move a shard with its replicated time, so that the new group's clock is not behind the old one's."""
        group.clock.advance(self.group.clock.now_ms)
        self.group = group


class World:
    def __init__(self, rng: Random, shards: int) -> None:
        # `now` counts steps. `time` is the wall time, which stops at the end of a walk.
        self.rng, self.now, self.time = rng, 0, 0
        self.data: dict[bytes, bytes] = {}
        self.groups = [Group(self) for _ in range(3)]
        bounds = [b"", *KEYS[2::2], b""]
        self.shards = [
            Shard(self, start, end, group)
            for (start, end), group in zip(pairwise(bounds), self.groups, strict=True)
        ]
        self.in_flight: list[Callable[[], None]] = []
        self.history: list[Appended] = []
        self.first_statuses: set[tuple[bytes, int]] = set()

    def shard_of(self, key: bytes) -> Shard:
        return next(shard for shard in self.shards if shard.contains(key))

    def pairs(self, start: bytes, end: bytes) -> Iterator[tuple[bytes, bytes]]:
        return (
            (key, self.data[key]) for key in KEYS if key in self.data and KeyRangeOf(start, end).contains(key)
        )

    def send(
        self, key: bytes, request: Callable[[Shard], bytes], on_reply: Callable[[bytes | None, int], None]
    ) -> None:
        """Send to the group that has `key` now. If the key is elsewhere when the message arrives, the reply is
        None.
        """
        group = self.shard_of(key).group

        def deliver() -> None:
            shard = self.shard_of(key)
            reply = request(shard) if shard.group is group else None
            clock_ms = group.clock.now_ms
            self.in_flight.append(lambda: on_reply(reply, clock_ms))

        self.in_flight.append(deliver)

    def voted(self, session: bytes, number: int) -> None:
        assert (session, number) not in self.first_statuses, "a vote has changed"
        self.first_statuses.add((session, number))

    def prepared(self) -> list[tuple[Shard, Participant]]:
        return [
            (shard, part)
            for shard in self.shards
            for part in shard.parts
            if part.state is ParticipantState.PREPARED
        ]


class KeyRangeOf(KeyRange):
    def __init__(self, start: bytes, end: bytes) -> None:
        self.start, self.end = start, end


class Transaction:
    """A caller's transaction: it has read some keys, and possibly a range, and appends to some keys."""

    def __init__(self, world: World, name: str) -> None:
        rng = world.rng
        self.world, self.name, self.called = world, name, world.now
        self.keys = rng.sample(KEYS, rng.choice((1, 2, 2, 3)))
        self.writes = self.keys[:2] if rng.random() < 0.85 else []
        self.is_blind = bool(self.writes) and rng.random() < 0.2
        if self.is_blind:
            self.keys = self.writes
        self.range: tuple[bytes, bytes] | None = None
        if not self.is_blind and rng.random() < 0.3:
            shard = rng.choice(world.shards)  # A page of a scan lies in one shard.
            self.range = shard.start, shard.end
        self.read: dict[bytes, bytes | None] = {}
        self.page: list[tuple[bytes, bytes]] | None = None
        self.steps = 0
        self.attempt: Attempt | None = None

    def read_next(self) -> bool:
        """Read one more key, at its own point in time. Returns False if none is left. Waits for locked keys."""
        left = [key for key in self.keys if key not in self.read] if not self.is_blind else []
        if left:
            key = self.world.rng.choice(left)
            if self.world.shard_of(key).parts.lock_table.allows_read([key]):
                self.read[key] = self.world.data.get(key)
            return True
        if self.range is not None and self.page is None:
            if all(shard.parts.lock_table.allows_range_read(*self.range) for shard in self.world.shards):
                self.page = list(self.world.pairs(*self.range))
            return True
        return False

    def bodies(self) -> list[tuple[bytes, bytes, Body]]:
        """For each shard or each group, the range of keys that it covers, and its part of the transaction."""
        token = f"{self.name};".encode()
        shares = []
        places = [[shard] for shard in self.world.shards]
        if self.world.rng.random() < 0.5:
            places = [
                [each for each in self.world.shards if each.group is group] for group in self.world.groups
            ]
        for shards in places:
            keys = sorted(key for key in self.keys if any(shard.contains(key) for shard in shards))
            expected = tuple(
                (key, None if (seen := self.read[key]) is None else fingerprint(seen))
                for key in keys
                if key in self.read
            )
            writes = tuple((APPEND, key, token) for key in keys if key in self.writes)
            ranges: tuple[tuple[bytes, bytes, bytes], ...] = ()
            if self.range is not None and any(shard.contains(self.range[0] or b"\0") for shard in shards):
                assert self.page is not None
                ranges = ((*self.range, fingerprint_of_pairs(self.page)),)
            if keys or ranges:
                # A limit of 0 gives as many participants as possible.
                max_bytes = self.world.rng.choice([0, 1 << 20])
                shares += [
                    (*span_of(each), each) for each in split_to_fit(Body(expected, ranges, writes), max_bytes)
                ]
        return shares

    def to_history(self, outcome: Outcome, returned: float) -> Appended:
        token = f"{self.name};".encode()
        reads: dict[bytes, bytes | None] = dict(self.read)
        if self.page is not None and self.range is not None:
            reads |= dict.fromkeys(key for key in KEYS if KeyRangeOf(*self.range).contains(key)) | dict(
                self.page
            )
        return Appended(self.name, self.called, returned, outcome, reads, dict.fromkeys(self.writes, token))


class Clerk:
    """The coordinator: reads, sends the prepares, decides by the votes, and notifies all shards."""

    def __init__(self, world: World, name: str) -> None:
        self.world, self.name = world, name
        self.max_seen_ms, self.calls, self.sessions = 0, 0, 0
        self.numbers = self._new_session()
        self.current: Transaction | None = None
        self.closing: list[DecisionBroadcast] = []
        self.is_dead, self.asleep_until = False, 0

    def _new_session(self) -> PartSession:
        self.sessions += 1
        return PartSession(f"{self.name}/{self.sessions}".encode())

    def step(self, begin: bool = True) -> None:
        if self.is_dead or self.world.now < self.asleep_until:
            return
        for closing in list(self.closing):
            if closing.is_over:
                closing.attempt.session.acknowledge(closing.attempt.participants.first)
                self.closing.remove(closing)
            elif self.world.rng.random() < 0.5:
                closing.send_next()
        if self.current is not None:
            self._advance(self.current)
        elif begin:
            self.calls += 1
            if self.world.rng.random() < 0.45:
                self._plain_call(self.world.rng.choice(KEYS))
            else:
                self.current = Transaction(self.world, f"{self.name}.{self.calls}")

    def _plain_call(self, key: bytes) -> None:
        """Make an ordinary atomic call on one key, unless a transaction has locked it (`Status.LOCKED`)."""
        world, marks, name = self.world, self.world.shard_of(key).parts.lock_table, f"{self.name}.{self.calls}"
        value = world.data.get(key)
        if world.rng.random() < 0.5:
            if marks.allows_read([key]):
                world.history.append(Appended(name, world.now, world.now, reads={key: value}))
        elif marks.allows_write([key]):
            token = f"{name};".encode()
            world.data[key] = (value or b"") + token
            world.history.append(Appended(name, world.now, world.now, appends={key: token}))

    def _advance(self, transaction: Transaction) -> None:
        transaction.steps += 1
        attempt = transaction.attempt
        if attempt is None:
            if transaction.read_next():
                return
            shares = transaction.bodies()
            spans = tuple((first, end) for first, end, _ in shares)
            attempt = transaction.attempt = Attempt(self.numbers, spans, self.max_seen_ms)
            self.shares = [body for _, _, body in shares]
        if attempt.decision is None:
            if transaction.steps < VOTE_TIMEOUT_STEPS and not attempt.in_doubt:
                self._prepare(attempt)
            else:
                number = self.world.rng.choice(attempt.participants.numbers)
                key = attempt.participants.span(number)[0]
                query_or_abort = partial(
                    _settle, attempt.session.id, number, ResolveAction.QUERY_OR_ABORT, attempt.issued_ms
                )
                self.world.send(key, query_or_abort, partial(self._on_reply, attempt, number))
        self._conclude(transaction, attempt)

    def _prepare(self, attempt: Attempt) -> None:
        session, acked = attempt.session.id, attempt.session.acked_below
        for number, body in zip(attempt.participants.numbers, self.shares, strict=True):
            if number not in attempt.statuses and self.world.rng.random() < 0.5:
                asked, key = (
                    Prepare(attempt.issued_ms, attempt.participants, b""),
                    attempt.participants.span(number)[0],
                )

                def request(
                    shard: Shard, number: int = number, asked: Prepare = asked, body: Body = body
                ) -> bytes:
                    return shard.prepare(session, number, asked, body, acked)

                self.world.send(key, request, partial(self._on_reply, attempt, number))

    def _on_reply(self, attempt: Attempt, number: int, reply: bytes | None, clock_ms: int) -> None:
        self.max_seen_ms = max(self.max_seen_ms, clock_ms)
        if reply is not None:
            attempt.record_status(number, *unpack_participant_reply(reply))

    def _conclude(self, transaction: Transaction, attempt: Attempt) -> None:
        decision = attempt.decision
        if decision is None:
            return
        self.current = None
        if decision is Decision.FORGOTTEN:  # It was never acknowledged.
            self.world.history.append(transaction.to_history(Outcome.UNKNOWN, inf))
            self.numbers = self._new_session()
            return
        outcome = Outcome.DONE if decision is Decision.COMMIT else Outcome.NOT_DONE
        self.world.history.append(transaction.to_history(outcome, self.world.now))
        self.closing.append(DecisionBroadcast(self.world, attempt, decision is Decision.COMMIT))

    def die(self) -> None:
        self.is_dead = True
        if self.current is not None and self.current.attempt is not None:
            self.world.history.append(self.current.to_history(Outcome.UNKNOWN, inf))


def _settle(session: bytes, number: int, action: ResolveAction, issued_ms: int, shard: Shard) -> bytes:
    return shard.settle(session, number, action, issued_ms)


class Broadcast:
    """Sends a request to each shard that has keys of a transaction's participants in turn, wherever it is
    now.
    """

    action: ResolveAction

    def __init__(
        self, world: World, session: bytes, issued_ms: int, spans: Sequence[tuple[int, bytes, bytes]]
    ) -> None:
        self.world, self.session, self.issued_ms = world, session, issued_ms
        self.left: dict[int, bytes] = {number: start for number, start, _ in spans}
        self.ends = {number: end for number, _, end in spans}

    @property
    def is_over(self) -> bool:
        return not self.left

    def send_next(self) -> None:
        number = self.world.rng.choice(list(self.left))
        key = self.left[number]
        ask = partial(_settle, self.session, number, self.action, self.issued_ms)
        self.world.send(key, ask, partial(self.on_reply, number, key))

    def on_reply(self, number: int, asked: bytes, reply: bytes | None, _: int) -> None:
        if reply is None or self.left.get(number) != asked:
            return
        status, settled = unpack_participant_reply(reply)
        if status is ParticipantStatus.SETTLED:
            rest = unresolved_start(settled, self.ends[number])
            if rest is None:
                del self.left[number]
            else:
                self.left[number] = rest


class DecisionBroadcast(Broadcast):
    """Sends COMMIT or ABORT to all shards."""

    def __init__(self, world: World, attempt: Attempt, commit: bool) -> None:
        whole = attempt.participants
        spans = [(number, *whole.span(number)) for number in whole.numbers]
        super().__init__(world, attempt.session.id, attempt.issued_ms, spans)
        self.attempt, self.action = attempt, ResolveAction.COMMIT if commit else ResolveAction.ABORT


class CollectionCheck(Broadcast):
    """Checks whether any key of a committed transaction is still unresolved."""

    action = ResolveAction.QUERY_UNDECIDED

    def __init__(self, world: World, part: Participant) -> None:
        spans = [(number, *part.participant_list.span(number)) for number in part.participant_list.numbers]
        super().__init__(world, part.session, part.issued_ms, spans)
        self.found_one = False

    def on_reply(self, number: int, asked: bytes, reply: bytes | None, _: int) -> None:
        if reply is not None and unpack_participant_reply(reply)[0] is ParticipantStatus.YES:
            self.found_one = True
        super().on_reply(number, asked, reply, _)


class LeaderTasks:
    """The leaders' tasks for participants whose clerk is unreachable: resolve prepared ones, and collect
    committed ones.
    """

    def __init__(self, world: World) -> None:
        self.world = world
        self.statuses: dict[tuple[bytes, int], dict[int, ParticipantStatus]] = {}
        self.collecting: dict[tuple[bytes, int], CollectionCheck] = {}

    def resolve(self) -> None:
        prepared = self.world.prepared()
        if not prepared:
            return
        shard, part = self.world.rng.choice(prepared)
        statuses = self.statuses.setdefault((part.session, part.number), {})
        left = [
            number
            for number in part.participant_list.numbers
            if number != part.number and number not in statuses
        ]
        if left:
            number = self.world.rng.choice(left)
            query_or_abort = partial(
                _settle, part.session, number, ResolveAction.QUERY_OR_ABORT, part.issued_ms
            )
            self.world.send(
                part.participant_list.span(number)[0], query_or_abort, partial(self._on_reply, statuses, number)
            )
            return
        del self.statuses[part.session, part.number]
        shard.settle(part.session, part.number, decide(statuses.values()), part.issued_ms)

    def _on_reply(
        self, statuses: dict[int, ParticipantStatus], number: int, reply: bytes | None, _: int
    ) -> None:
        if reply is not None:
            statuses.setdefault(number, unpack_participant_reply(reply)[0])

    def collect(self) -> None:
        committed = [
            (shard, part)
            for shard in self.world.shards
            for part in shard.parts
            if part.state is ParticipantState.COMMITTED
        ]
        if not committed:
            return
        shard, part = self.world.rng.choice(committed)
        check = self.collecting.setdefault((part.session, part.number), CollectionCheck(self.world, part))
        if check.found_one or check.is_over:
            del self.collecting[part.session, part.number]
            if not check.found_one:
                shard.settle(part.session, part.number, ResolveAction.FORGET, part.issued_ms)
        else:
            check.send_next()
