"""Records transactions and changes of TTLs in the change log's rows, which `undo` needs. Deterministic.

These *details* exist from `Feature.COMPLETE_ROWS` on. `history` uses only their times, and watches nothing.

A transaction is *announced* in a row, with an id and a range that covers all keys that it writes. Each of its
changes has that id. A single-group transaction is announced in the row of its changes.

A cross-group transaction is announced by each participant that writes a retained key, when that votes yes. The
last announcement is its time. The rows of its changes cannot serve for that, because each group applies them
whenever it learns the decision. The keys are locked from the vote until then, so this time keeps the order of
each key's changes.

Separate writes (`wire/kv/separate_writes.py`) are recorded as if each member had been committed by itself,
except that linked members are one transaction in two-phase commit.
"""

from collections.abc import Callable, Collection, Iterable, Iterator, Mapping
from contextlib import contextmanager
from hashlib import blake2b

from shardkv.state.change_rows import RowBuilder
from shardkv.state.expiry import Expiry
from shardkv.state.ownership import ShardDescriptor
from shardkv.state.timers import EXPIRY_ENTRY
from shardkv.state.values import ValueBatch
from shardkv.wire.kv.separate_writes import Write, name_of_label, span_of_label, strip_marks
from shardkv.wire.kv.transactions import ParticipantList
from shardkv.wire.kv.ttl import NO_EXPIRY
from shardkv.wire.kv.watches import Span


class DetailRecorder:
    """Adds the details to the row of the entry that is being applied. It implements `values.Details`."""

    def __init__(
        self,
        batch: ValueBatch,
        expiry: Expiry,
        prefixes: tuple[bytes, ...],
        current_row: Callable[[], RowBuilder],
    ) -> None:
        self._batch = batch
        self._expiry = expiry
        self._prefixes = prefixes
        self._current_row = current_row

    def retains_any(self, keys: Iterable[bytes]) -> bool:
        return any(key.startswith(self._prefixes) for key in keys)

    def record_ttl_changes(self, descriptor: ShardDescriptor, ttls_ms: Mapping[bytes, int]) -> None:
        keys = [key for key in ttls_ms if key.startswith(self._prefixes)]
        for key, expiry_entry in zip(keys, self._expiry.entries(keys), strict=True):
            if expiry_entry is None:
                is_recorded = ttls_ms[key] != NO_EXPIRY
            else:
                _, _, fencing_token = EXPIRY_ENTRY.unpack(expiry_entry)
                is_recorded = not fencing_token  # An undo leaves locks alone.
            if is_recorded:
                self._current_row().add_ttl_change(key, descriptor, expiry_entry)

    @contextmanager
    def single_group(self, keys: Collection[bytes]) -> Iterator[None]:
        # A transaction that changes one key cannot be divided, so it needs no name.
        if len(keys) < 2 or not self.retains_any(keys):
            yield
            return
        row = self._current_row()
        start, end = _span_of(keys)
        transaction = _id_of(start, self._batch.token_bound, row.index, len(row.row.transactions))
        row.announce(transaction, start, end)
        with row.naming(transaction):
            yield

    def record_vote(
        self, session: bytes, number: int, participants: ParticipantList, keys: Collection[bytes]
    ) -> None:
        if not self.retains_any(keys):
            return
        # The list has only the ranges of the other participants' keys, and not which of those they write.
        spans = [participants.span(other) for other in participants.numbers if other != number]
        starts, ends = zip(_span_of(keys), *spans, strict=True)
        end = max(ends) if all(ends) else b""  # An empty end is open.
        self._current_row().announce(_id_of(session, participants.first), min(starts), end)

    def record_member_votes(self, session: bytes, first_number: int, steps: Iterable[Write]) -> None:
        pairs = zip(*strip_marks(steps), strict=True)
        labels = {name_of_label(label): label for (_, key, _), label in pairs if key.startswith(self._prefixes)}
        for name, label in labels.items():
            self._current_row().announce(_id_of(session + name, first_number), *span_of_label(label))

    @contextmanager
    def cross_group(self, session: bytes, first_number: int, keys: Collection[bytes]) -> Iterator[None]:
        if not self.retains_any(keys):
            yield
            return
        row = self._current_row()
        with row.naming(_id_of(session, first_number)):
            yield
        row.allow_previous_ttls(keys)


def _span_of(keys: Collection[bytes]) -> Span:
    return min(keys), max(keys) + b"\0"


def _id_of(name: bytes, *numbers: int) -> int:
    """A transaction's id. It is a hash, which is short and does not reveal a session. It is never 0."""
    digest = blake2b(b"".join(each.to_bytes(8, "big") for each in numbers) + name, digest_size=8).digest()
    return int.from_bytes(digest, "big") >> 1 or 1  # SQLite's integers, in the plan of an undo, are signed.
