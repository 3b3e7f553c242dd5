"""Garbage collection of the committed participants of two-phase commit that no clerk has acknowledged.

A clerk acknowledges a participant with its next transaction in the same shard. So a short-lived clerk leaves
all of its participants behind, and they may arrive as fast as the group commits. The leader therefore collects
them in pages, whose queries and deletions share log entries, and each round takes all that are overdue.

A participant may be deleted once no key of its whole transaction is undecided in any group. Until then, the
recovery of another participant may need its status (`transaction_recovery.py`). Each step may be interrupted or
run twice.
"""

import asyncio
import logging
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from math import ceil
from operator import itemgetter

from shardkv.raft import RaftError
from shardkv.server.participant_client import ParticipantClient, Request
from shardkv.shardctrler.shard_map import Gid, ShardId
from shardkv.state.machine import ShardMachine
from shardkv.state.txn.participant import Participant, ParticipantState
from shardkv.wire.kv.frames import MalformedFrame
from shardkv.wire.kv.transactions import ParticipantStatus, ResolveAction, unresolved_start

log = logging.getLogger(__name__)


@dataclass(frozen=True)
class CollectorOptions:
    """The timing and the limits of the garbage collection of committed participants."""

    # A busy clerk acknowledges a committed participant within this time.
    committed_seconds: float = 60.0
    # The pause before a round. It grows by the same amount for each `participants_per_pause` participants that
    # the last round had to leave, because a dead group may leave very many.
    pause_seconds: float = 1.0
    participants_per_pause: int = 4000
    # The participants of one page. Preparing or applying its requests takes a few milliseconds.
    page_participants: int = 128
    # A round has one worker for this many pages. Clients wait behind the pages in progress, so there are few of
    # them, but their share of the log grows with the backlog.
    pages_per_worker: int = 8
    max_workers: int = 16


OPTIONS = CollectorOptions()

Key = tuple[ShardId, bytes, int]  # The shard, the session and the participant's number.
Transaction = tuple[bytes, int, bytes]  # The session, the first number and the packed participant list.


class ParticipantCollector:
    """Deletes committed participants. The leader runs `run` for as long as it has participants."""

    def __init__(self, machine: ShardMachine, client: ParticipantClient) -> None:
        self._machine, self._client = machine, client

    async def run(self) -> None:
        """Collect in rounds, until this is cancelled."""
        first_seen_at: dict[Key, float] = {}
        left_count = 0
        while True:
            await asyncio.sleep(OPTIONS.pause_seconds * (1 + left_count // OPTIONS.participants_per_pause))
            now = asyncio.get_running_loop().time()
            first_seen_at = await self._scan(first_seen_at, now)
            overdue = [key for key, since in first_seen_at.items() if now - since >= OPTIONS.committed_seconds]
            left_count = len(overdue) - await self._collect(overdue)

    async def _scan(self, earlier: dict[Key, float], now: float) -> dict[Key, float]:
        """Return when each committed participant of a served shard was first seen."""
        first_seen_at: dict[Key, float] = {}
        committed = ParticipantState.COMMITTED
        for shard, participants in list(self._machine.participants.by_shard.items()):
            descriptor = self._machine.ownership.descriptors.get(shard)
            if descriptor is None or not descriptor.serves:
                continue
            for session, number, state in participants.states():
                if state is committed:
                    key = shard, session, number
                    first_seen_at[key] = earlier.get(key, now)
            await asyncio.sleep(0)
        return first_seen_at

    async def _collect(self, overdue: list[Key]) -> int:
        """Run one round, and return the number of deleted participants."""
        # In this order, a transaction's participants share a page, and so their queries.
        overdue.sort(key=itemgetter(1, 2))
        size = OPTIONS.page_participants
        pages = (overdue[at : at + size] for at in range(0, len(overdue), size))
        unreachable: set[Gid] = set()  # The round's later pages do not wait for these groups again.
        wanted_workers = ceil(len(overdue) / (size * OPTIONS.pages_per_worker))
        workers = []
        async with asyncio.TaskGroup() as tasks:
            for _ in range(min(wanted_workers, OPTIONS.max_workers)):
                workers.append(tasks.create_task(self._collect_pages(pages, unreachable)))
                await asyncio.sleep(0)  # Each page begins in a loop iteration of its own.
        return sum(worker.result() for worker in workers)

    async def _collect_pages(self, pages: Iterator[Sequence[Key]], unreachable: set[Gid]) -> int:
        deleted_count = 0
        for page in pages:
            try:
                deleted_count += await self._collect_page(page, unreachable)
            except (RaftError, MalformedFrame) as error:  # The next round tries again.
                log.debug("cannot delete committed participants: %s", error)
            await asyncio.sleep(0)  # A page that skips all of its groups has not yielded.
        return deleted_count

    async def _collect_page(self, page: Sequence[Key], unreachable: set[Gid]) -> int:
        committed = list(self._still_committed(page))
        transactions = {_transaction_of(participant): participant for _, participant in committed}
        undecided = await self._find_undecided(transactions, unreachable)
        deletions = [
            (shard, Request(each.session, each.number, each.issued_ms, each.first_key, ResolveAction.FORGET))
            for shard, each in committed
            if _transaction_of(each) not in undecided
        ]
        await self._client.propose(deletions)
        return len(deletions)

    def _still_committed(self, page: Sequence[Key]) -> Iterator[tuple[ShardId, Participant]]:
        for shard, session, number in page:
            participants = self._machine.participants.by_shard.get(shard)
            participant = participants.find(session, number) if participants is not None else None
            if participant is not None and participant.state is ParticipantState.COMMITTED:
                yield shard, participant

    async def _find_undecided(
        self, transactions: dict[Transaction, Participant], unreachable: set[Gid]
    ) -> set[Transaction]:
        """Those of these committed transactions for whose decision some shard may still wait.

        All their participants have prepared before this call. So a shard where one is not prepared now has
        applied the decision, and will never need it again.
        """
        # Each span is the keys of a participant that are not checked yet: a query for its start, and its end.
        spans: list[tuple[Transaction, Request, bytes]] = []
        for transaction, each in transactions.items():
            for number in each.participant_list.numbers:
                start, end = each.participant_list.span(number)
                query = Request(each.session, number, each.issued_ms, start, ResolveAction.QUERY_UNDECIDED)
                spans.append((transaction, query, end))
        undecided: set[Transaction] = set()
        while spans:
            replies = await self._client.query([query for _, query, _ in spans], skipped=unreachable)
            unreachable |= replies.unreachable
            queried, spans = spans, []
            for transaction, query, end in queried:
                status, decided_until = replies.statuses.get(query, (None, b""))
                if status is not ParticipantStatus.SETTLED:
                    undecided.add(transaction)
                elif (next_key := unresolved_start(decided_until, end)) is not None:
                    spans.append((transaction, query._replace(key=next_key), end))  # It spans several shards.
        return undecided


def _transaction_of(participant: Participant) -> Transaction:
    return participant.session, participant.participant_list.first, participant.participant_list.packed
