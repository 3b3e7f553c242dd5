"""Transaction recovery: resolves two-phase commits whose coordinator (the clerk) has died, so that their keys
do not stay locked.

As in CockroachDB's Parallel Commits, there is no stored decision: a transaction is committed if and only if all
participants have prepared. When a participant stays prepared for longer than a live clerk would need, the
group's leader *resolves* it. It sends a query-or-abort to every other participant; one that has not voted yet
can then never vote yes. From these statuses the leader decides for its own shard, and every other leader would
decide the same (`decide` in `state/txn/participant.py`). Each step may be interrupted or run twice.
Committed participants lock nothing, and `participant_collector.py` deletes them.

If a group is unreachable, its transactions stay undecided and their keys stay locked until it replies.

A participant may span several shards of this group. One task then handles all of them.
"""

import asyncio
import json
import logging
from collections import Counter
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field
from functools import partial
from heapq import nsmallest
from math import inf
from random import Random

from shardkv.raft import RaftError, Replica
from shardkv.server.cluster_time.service import ClusterTime
from shardkv.server.participant_client import ParticipantClient, Request
from shardkv.server.participant_collector import ParticipantCollector
from shardkv.server.service import CallHandler, Service, StatusRequest
from shardkv.shardctrler.client import ControllerClient
from shardkv.state.machine import ShardMachine
from shardkv.state.txn.participant import PREPARED, Participant, ParticipantState, decide
from shardkv.wire.calls import ok_reply
from shardkv.wire.kv.frames import MalformedFrame
from shardkv.wire.kv.key_ranges import KeyRanges
from shardkv.wire.kv.transactions import (
    ParticipantStatus,
    ResolveAction,
)
from shardkv.wire.rpc.interface import Dialer
from shardkv.wire.status import ReplicaStatus, Undecided
from shardkv.wire.util.tasks import cancel, cancel_and_wait

log = logging.getLogger(__name__)


@dataclass(frozen=True)
class RecoveryOptions:
    """The timeouts and limits of the recovery of abandoned transactions."""

    # The interval between two scans of the participants. It grows by the same amount for each
    # `participants_per_interval` participants, because a dead group may leave very many.
    # A dead clerk's locks last for up to two intervals longer than `prepared_seconds`. With the backoff of
    # those who wait for them, that must stay below a second.
    scan_seconds: float = 0.1
    # The scan interval grows by one step for this many participants.
    participants_per_interval: int = 4000
    # A scan only steps over committed participants, so this many of them count as one.
    committed_per_prepared: int = 10
    # The number of participants that a scan checks per event loop iteration.
    participants_per_iteration: int = 1000
    # A live clerk decides a prepared participant within this time. If clerks are currently slow because of
    # load, the timeout grows to twice the time of the slowest one, up to the maximum.
    prepared_seconds: float = 0.5
    # The timeout for a prepared participant never grows beyond this.
    max_prepared_seconds: float = 5.0
    # Each scan multiplies the time of the slowest clerk by this, so that the timeout shrinks again.
    slowest_decay: float = 0.96
    # If a participant stays prepared for this long, a read fence does not wait for the group's locks.
    stalled_seconds: float = 1.0
    # After this long, the status reports a prepared transaction as stuck.
    stuck_seconds: float = 10.0
    # The number of recovery tasks that run at a time.
    max_tasks: int = 64
    # The minimum interval between the starts of two tasks for the same participant.
    retry_seconds: float = 1.0
    # A reply lists at most this many participants, the oldest ones.
    max_listed: int = 1000
    # Keys in a reply are truncated to this length.
    max_key_characters: int = 200
    # After this long, a forced decision gives up, and the reply shows what is undecided.
    decide_seconds: float = 8.0


OPTIONS = RecoveryOptions()

# The shard, the session, the participant's number and its state.
ParticipantKey = tuple[int, bytes, int, ParticipantState]


class _GroupUnreachable(Exception):
    """Another participant's group is currently unreachable."""


@dataclass(slots=True)
class Findings:
    """What the leader has found out about a transaction while trying to resolve one of its participants."""

    # The statuses of the other participants, by number.
    statuses: dict[int, ParticipantStatus] = field(default_factory=dict)
    reason: str = ""  # Why the last task ended without a decision.


class TransactionResolver(Service):
    """Resolves and garbage-collects participants while this replica leads. Call `on_state_change` whenever the
    state may have changed.
    """

    def __init__(
        self,
        replica: Replica,
        machine: ShardMachine,
        controller: ControllerClient,
        dialer: Dialer,
        rng: Random,
        time: ClusterTime,
        is_arriving: Callable[[bytes, int], bool],
    ) -> None:
        """`is_arriving` returns whether the transaction with a session and part number is still arriving."""
        self._replica, self._machine = replica, machine
        self._client = ParticipantClient(machine.gid, replica, controller, dialer, rng, time)
        self._collector = ParticipantCollector(machine, self._client)
        self._collector_task: asyncio.Task[None] | None = None  # It runs for as long as the scan does.
        self._scan_task: asyncio.Task[None] | None = None
        # When this leader first saw each prepared participant.
        self._first_seen_at: dict[ParticipantKey, float] = {}
        self.is_stalled = False  # Whether the last scan has found a participant older than `stalled_seconds`.
        # A decaying maximum of the seconds that clerks took to decide a participant.
        self._slowest_seconds = 0.0
        self._tasks: dict[ParticipantKey, asyncio.Task[ResolveAction | None]] = {}
        self._due: list[ParticipantKey] = []  # The overdue participants, as a stack: the last one is next.
        self._tried_at: dict[ParticipantKey, float] = {}  # When the last task for each participant started.
        self._findings: dict[ParticipantKey, Findings] = {}
        self._is_arriving = is_arriving
        self.decided = Counter[str]()  # Counts the COMMIT and ABORT decisions of recovery since the start.

    def on_state_change(self) -> None:
        """Start scanning if this replica leads and has participants. This is cheap if there are none."""
        if self._machine.participants.by_shard and self._scan_task is None and self._replica.is_leader:
            self._scan_task = asyncio.get_running_loop().create_task(self._scan())

    def status(self, request: StatusRequest) -> ReplicaStatus:
        return ReplicaStatus(undecided=request.visibility.redact_undecided(self.stuck()))

    async def stop(self) -> None:
        self._due = []
        await cancel_and_wait(*self._tasks.values(), self._scan_task, self._collector_task)

    def stuck(self) -> Undecided:
        """Summarize the stuck transactions that lock keys here: their number, the oldest one, and the reason.
        The result is empty if there are none.
        """
        now = asyncio.get_running_loop().time()
        overdue = [
            (since, key) for key, since in self._first_seen_at.items() if now - since >= OPTIONS.stuck_seconds
        ]
        if not overdue:
            return Undecided()
        since, key = min(overdue)
        participant = self._find(*key)
        if participant is None:
            return Undecided()
        return Undecided(
            count=len(overdue),
            seconds=now - since,
            shard=key[0],
            key=participant.first_key.decode(errors="backslashreplace"),
            why=self.findings(key).reason or "the other groups are being queried",
        )

    def findings(self, key: ParticipantKey) -> Findings:
        return self._findings.get(key) or Findings()

    async def decide(self, key: ParticipantKey, seconds: float) -> ResolveAction | None:
        """Resolve a participant now, even if its clerk may still be alive. Returns None if the other
        participants do not reply in time.
        """
        task = self._start(key)
        done, _ = await asyncio.wait([task], timeout=seconds)
        return task.result() if done and not task.cancelled() else None

    def start(self, key: ParticipantKey) -> None:
        """Like `decide`, without waiting for the decision."""
        if key in self._tasks or len(self._tasks) < OPTIONS.max_tasks:
            self._start(key)

    def is_unchanged(self, key: ParticipantKey) -> bool:
        """Whether the participant is still in that state, in a shard that this group serves."""
        return self._find(*key) is not None

    def prepared_writers(self, ranges: KeyRanges) -> Iterator[ParticipantKey]:
        """The prepared participants that write a key in these ranges."""
        for shard in self._machine.snapshot_steps.shards_with_prepared_writes(ranges):
            participants = self._machine.participants.by_shard[shard]
            for session, number, state in participants.states():
                participant = participants.find(session, number) if state is PREPARED else None
                if participant is not None and any(map(ranges.span_of, participant.writes)):
                    yield shard, session, number, state

    # ---- Scanning and resolving

    async def _scan(self) -> None:
        """Start tasks for overdue participants, while there are participants and this replica leads."""
        self._collector_task = asyncio.get_running_loop().create_task(self._collector.run())
        try:
            while self._replica.is_leader and self._machine.participants.by_shard:
                now = asyncio.get_running_loop().time()
                prepared, committed_count = self._served_participants()
                first_seen_at, overdue = await self._find_overdue(prepared, now)
                self._record_scan(first_seen_at, now)
                # Recently tried participants come last, because thousands may be waiting for a dead group.
                self._due = sorted(overdue, key=lambda key: self._tried_at.get(key, -inf), reverse=True)
                self._start_due()
                cost = len(prepared) + committed_count // OPTIONS.committed_per_prepared
                intervals = 1 + cost // OPTIONS.participants_per_interval
                await asyncio.sleep(OPTIONS.scan_seconds * intervals)
        finally:
            self._first_seen_at = {}
            self.is_stalled = False
            self._due = []
            self._scan_task = None
            cancel(*self._tasks.values(), self._collector_task)

    def _served_participants(self) -> tuple[list[ParticipantKey], int]:
        """The prepared participants of the served shards, and the number of the committed ones."""
        prepared: list[ParticipantKey] = []
        committed_count = 0
        for shard, participants in self._machine.participants.by_shard.items():
            descriptor = self._machine.ownership.descriptors.get(shard)
            if descriptor is None or not descriptor.serves:
                continue
            for session, number, state in participants.states():
                if state is PREPARED:
                    prepared.append((shard, session, number, state))
                else:
                    committed_count += 1
        return prepared, committed_count

    async def _find_overdue(
        self, participants: list[ParticipantKey], now: float
    ) -> tuple[dict[ParticipantKey, float], list[ParticipantKey]]:
        """Return when each participant was first seen, and those that need a task now."""
        prepared_seconds = max(OPTIONS.prepared_seconds, 2 * self._slowest_seconds)
        prepared_seconds = min(prepared_seconds, OPTIONS.max_prepared_seconds)
        first_seen_at: dict[ParticipantKey, float] = {}
        overdue: list[ParticipantKey] = []
        visited: set[tuple[bytes, int, ParticipantState]] = set()
        for scanned, key in enumerate(participants, 1):  # Hot path: there are thousands under load.
            if scanned % OPTIONS.participants_per_iteration == 0:
                await asyncio.sleep(0)
            # A participant that spans several shards is tracked only under the first of them.
            without_shard = key[1:]
            if without_shard in visited:
                continue
            visited.add(without_shard)
            session, number, _ = without_shard
            since = first_seen_at[key] = self._first_seen_at.get(key, now)
            age = now - since
            if age < prepared_seconds or self._is_arriving(session, number):
                continue
            is_cooling_down = now - self._tried_at.get(key, -inf) < OPTIONS.retry_seconds
            if not is_cooling_down and key not in self._tasks:
                overdue.append(key)
        return first_seen_at, overdue

    def _record_scan(self, first_seen_at: dict[ParticipantKey, float], now: float) -> None:
        """Measure how long clerks took for the participants that are gone now, and forget those."""
        # If recovery has tried a participant, its age says nothing about the speed of live clerks.
        ended_by_clerks = self._first_seen_at.keys() - first_seen_at.keys() - self._tried_at.keys()
        waited = [now - self._first_seen_at[key] for key in ended_by_clerks]
        self._slowest_seconds = max([*waited, OPTIONS.slowest_decay * self._slowest_seconds])
        self._first_seen_at = first_seen_at
        self.is_stalled = now - min(first_seen_at.values(), default=now) >= OPTIONS.stalled_seconds
        self._tried_at = {key: at for key, at in self._tried_at.items() if key in first_seen_at}
        self._findings = {key: findings for key, findings in self._findings.items() if key in first_seen_at}

    def _start_due(self) -> None:
        while self._due and len(self._tasks) < OPTIONS.max_tasks:
            self._start(self._due.pop())

    def _start(self, key: ParticipantKey) -> asyncio.Task[ResolveAction | None]:
        """Start the task for a participant, unless it is already running."""
        if key in self._tasks:
            return self._tasks[key]
        loop = asyncio.get_running_loop()
        self._tried_at[key] = loop.time()
        task = self._tasks[key] = loop.create_task(self._run(key))
        task.add_done_callback(partial(self._on_task_done, key))
        return task

    def _on_task_done(self, key: ParticipantKey, _: asyncio.Task[ResolveAction | None]) -> None:
        del self._tasks[key]
        self._start_due()

    async def _run(self, key: ParticipantKey) -> ResolveAction | None:
        """Resolve a participant. Returns the decision, if one was made."""
        try:
            return await self._resolve(key)
        except (RaftError, MalformedFrame, _GroupUnreachable) as error:
            # The next scan tries again.
            shard, _, number, _ = key
            log.debug("cannot resolve participant %d of a transaction in shard %d: %s", number, shard, error)
            return None

    async def _resolve(self, key: ParticipantKey) -> ResolveAction | None:
        """Query or abort all other participants, and apply the resulting decision here."""
        participant = self._find(*key)
        if participant is None:
            return None
        statuses = self._findings.setdefault(key, Findings()).statuses
        unreachable: _GroupUnreachable | None = None
        for number in participant.participant_list.numbers:
            if number == participant.number:
                continue
            start, _ = participant.participant_list.span(number)
            query = Request(
                participant.session, number, participant.issued_ms, start, ResolveAction.QUERY_OR_ABORT
            )
            replies = await self._client.query([query])
            if query in replies.statuses:
                statuses[number], _ = replies.statuses[query]
                continue
            # Operators see the reason during the search among earlier owners, which can take long.
            self._findings.setdefault(key, Findings()).reason = replies.reason
            if (status := await self._client.query_source(query)) is not None:
                statuses[number] = status
            else:
                unreachable = _GroupUnreachable(replies.reason)
        action = decide(statuses.values())
        has_committed_elsewhere = ParticipantStatus.COMMITTED in statuses.values()
        if unreachable is not None and action is ResolveAction.COMMIT and not has_committed_elsewhere:
            # The unreachable participant may have voted no. A commit is only certain without its vote if
            # another participant has already committed. An abort needs just one no.
            raise unreachable
        participant = self._find(*key)  # It may have been decided or migrated during the queries.
        if participant is None:
            return None
        log.info(
            "recovered an abandoned transaction: %s, participant %d in shard %d",
            action.name,
            participant.number,
            key[0],
        )
        await self._resolve_in_all_shards(participant, action)
        self.decided[action.name] += 1
        return action

    def _find(self, shard: int, session: bytes, number: int, state: ParticipantState) -> Participant | None:
        """The participant, if it is still in that state and this group serves its shard."""
        descriptor = self._machine.ownership.descriptors.get(shard)
        participants = self._machine.participants.by_shard.get(shard)
        if descriptor is None or not descriptor.serves or participants is None:
            return None
        participant = participants.find(session, number)
        return participant if participant is not None and participant.state is state else None

    async def _resolve_in_all_shards(self, participant: Participant, action: ResolveAction) -> None:
        """Apply a resolve action to a participant in all shards of this group that hold keys of it."""
        for shard, participants in list(self._machine.participants.by_shard.items()):
            piece = participants.find(participant.session, participant.number)
            if piece is None:
                continue
            # The list of shards is from before the earlier proposals, so check that this one is still served.
            if self._find(shard, participant.session, participant.number, piece.state) is piece:
                request = Request(piece.session, piece.number, piece.issued_ms, piece.first_key, action)
                await self._client.propose([(shard, request)])


# ---- Inspection by operators
#
# The outcome of a transaction is not stored in one place, but follows from the statuses of all its
# participants. So the reply includes what the leader has found out about the other participants. Forcing a
# decision queries those statuses again, and never guesses: if a group is unreachable, the transaction stays
# undecided.


MAX_NAME_BYTES = 64  # The maximum length of a transaction's name in a request.


def transaction_name(session: bytes, first: int) -> str:
    """The name of a transaction for operators."""
    return f"{session.hex()}-{first}"


class UndecidedTransactions(Service):
    """Lists the transactions that lock keys in this group, with reasons, and resolves one on request."""

    def __init__(self, replica: Replica, machine: ShardMachine, resolver: TransactionResolver) -> None:
        self._replica, self._machine, self._resolver = replica, machine, resolver

    def handlers(self) -> dict[str, CallHandler]:
        return {"kv.undecided": self._on_undecided}

    async def _on_undecided(self, payload: bytes) -> bytes:
        if len(payload) > MAX_NAME_BYTES:
            raise ValueError("the name of the transaction is too long")
        await self._replica.read_barrier()
        self._replica.check_leader()  # Only the leader has the other groups' replies.
        listing = await self.handle(payload.decode())
        return ok_reply(json.dumps(listing).encode())

    async def handle(self, name: str) -> dict[str, object]:
        """Resolve the named transaction if possible, and then list the undecided participants here."""
        actions = list[ResolveAction | None]()
        if name:
            wanted = [
                key
                for key, participant in self._prepared()
                if transaction_name(participant.session, participant.participant_list.first) == name
            ]
            actions = await asyncio.gather(
                *(self._resolver.decide(key, OPTIONS.decide_seconds) for key in wanted)
            )
        waiting = self._prepared()
        oldest = nsmallest(OPTIONS.max_listed, waiting, key=lambda each: (each[1].issued_ms, each[0][:3]))
        listed = [self._describe(key, participant) for key, participant in oldest]
        return {
            "count": len(waiting),
            "parts": listed,
            "decided": [action.name for action in actions if action is not None],
        }

    def _prepared(self) -> list[tuple[ParticipantKey, Participant]]:
        return [
            ((shard, participant.session, participant.number, participant.state), participant)
            for shard, participants in self._machine.participants.by_shard.items()
            for participant in participants
            if participant.state is ParticipantState.PREPARED
        ]

    def _describe(self, key: ParticipantKey, participant: Participant) -> dict[str, object]:
        findings = self._resolver.findings(key)
        return {
            "transaction": transaction_name(participant.session, participant.participant_list.first),
            "shard": key[0],
            "part": participant.number - participant.participant_list.first + 1,
            "parts": len(participant.participant_list.spans),
            "seconds": max(0, self._replica.now_ms() - participant.issued_ms) / 1000,
            "key": participant.first_key.decode(errors="backslashreplace")[: OPTIONS.max_key_characters],
            "keys": len({*participant.writes, *participant.reads}) + len(participant.ranges),
            "heard": {
                str(number - participant.participant_list.first + 1): status.name
                for number, status in sorted(findings.statuses.items())
            },
            "why": findings.reason,
        }
