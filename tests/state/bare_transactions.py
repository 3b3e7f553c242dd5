"""A group's transactions without a state machine, so that a test sees their replies, charges and reads."""

from collections import Counter
from typing import NamedTuple

from shardkv.state import journal, layout
from shardkv.state.barriers import Barrier, Barriers
from shardkv.state.deduplication import SessionStore
from shardkv.state.locks import Locks
from shardkv.state.txn.group_participants import GroupParticipants
from shardkv.state.txn.single_group import SingleGroupTransactions
from shardkv.state.write_context import OK_PREFIX
from shardkv.state.writes import FrameWriter
from shardkv.wire.kv import frames
from shardkv.wire.kv.features import Feature
from shardkv.wire.kv.frames import PREPARE, PUT, SETTLE, Section, Status
from shardkv.wire.kv.key_ranges import KeyRanges
from shardkv.wire.kv.snapshots import ID_BYTES
from shardkv.wire.kv.transactions import (
    Body,
    ParticipantList,
    ParticipantStatus,
    Prepare,
    ResolveAction,
    fingerprint_of_pairs,
    pack,
    pack_prepare,
    pack_resolve,
)
from tests.state.bare_expiry import BareExpiry

SESSION = b"t" * 16
ISSUED_MS = 1000
MAX_VALUE_BYTES = 1 << 20

YES = OK_PREFIX + bytes([ParticipantStatus.YES])
NO_LOCKED = OK_PREFIX + bytes([ParticipantStatus.NO, Status.LOCKED])
ABORTED = OK_PREFIX + bytes([ParticipantStatus.ABORTED])
COMMITTED = OK_PREFIX + bytes([ParticipantStatus.COMMITTED])
SPREAD = OK_PREFIX + bytes([ParticipantStatus.SPREAD])
EXPIRED = OK_PREFIX + bytes([ParticipantStatus.EXPIRED])


class Request(NamedTuple):
    number: int
    kind: int
    key: bytes
    value: bytes


def puts(*keys, value=b"2", reads=()):
    """A transaction that puts `keys`, and expects the value that `BareExpiry.put` writes at each of `reads`."""
    return Body(expected=tuple((key, b"1") for key in reads), writes=tuple((PUT, key, value) for key in keys))


def range_read(start, end, pairs=()):
    return Body(ranges=((start, end, fingerprint_of_pairs(pairs)),))


def prepare(number, body, kind=PREPARE, issued_ms=ISSUED_MS, spans=((b"", b""),)):
    value = pack_prepare(Prepare(issued_ms, ParticipantList(number, spans), pack(body)))
    return Request(number, kind, body.primary_key, value)


def resolve(number, action=ResolveAction.COMMIT, key=b"a"):
    return Request(number, SETTLE, key, pack_resolve(action, ISSUED_MS))


class BareTransactions(BareExpiry):
    """Transactions and locks on the three shards of `BareExpiry`."""

    def restart(self):
        super().restart()
        self.batch.has_versions = self.level >= Feature.VERSIONS.level
        self.sessions = SessionStore(self.batch)
        self.barriers = Barriers(self.engine, self.batch)
        self.locks = Locks(self.batch, self.expiry, self.clock)
        self.participants = GroupParticipants(
            self.ownership, self.batch, self.sessions, self.clock, self.expiry, self.barriers
        )
        self.transactions = SingleGroupTransactions(
            self.ownership, self.batch, self.participants.lock_table, self.expiry, Counter()
        )

    def commit(self):
        self.sessions.store()
        super().commit()

    def put_permanent(self, *keys):
        self.batch.write(keys, [b"1"] * len(keys))
        self.commit()

    def send(self, *requests, to=None, session=SESSION, acked_below=0, spent_bytes=0):
        """Apply a section at the shard `to`, or else that of its first key, and set `charged_bytes`.

        `spent_bytes` is the part of the frame's work budget that earlier sections have used.
        """
        numbers, kinds, keys, values = map(list, zip(*requests, strict=True))
        descriptor = to or self.served_descriptor(keys[0])
        section = Section(descriptor.shard, session, acked_below, bytes(kinds), numbers, keys, values)
        writer = FrameWriter(
            self.batch, MAX_VALUE_BYTES, frames.VERSION, self.transactions, self.expiry, self.locks
        )
        writer.charged_bytes = spent_bytes
        replies = self.participants.apply(descriptor, section, writer)
        self.charged_bytes = writer.charged_bytes - spent_bytes
        self.commit()
        return replies

    def open_session(self, key=b"a"):
        """Create the session entry at the key's shard, without which no prepare takes the fast path."""
        self.send(resolve(0, ResolveAction.QUERY_OR_ABORT, key))

    def raise_barrier(self, start, end):
        self.barriers.add(1, Barrier(bytes(ID_BYTES), KeyRanges.of([(start, end)])))

    def stored_participants(self):
        """The stored size of each participant, by its shard and number."""
        sizes = {}
        for item, stored in self.batch.scan(*layout.ALL_PARTICIPANTS):
            shard, _, number = layout.parse_participant_key(item)
            sizes[shard, number] = len(stored)
        return sizes

    def journaled(self, shard, position=0):
        self.commit()
        return [item for _, item in journal.since(self.engine, shard, position)]
