"""The state of a chord: a barrier that counts each member once, however often that member is delivered.

In Celery, a *chord* is a group of tasks (the *header*, which consists of *members*) and a *callback* that runs
once all of them have finished. `backend.py` makes the calls, and sends the callback.

These keys lie below chords/GROUP/:

    size                the number of members, which Celery sets before it sends the last one
    members/INDEX/TASK  the outcome of a member
    added/TASK          a member that `add_to_chord` has added later
    buried/TASK         a buried member, until it is put back or has an outcome; `FIRST` fails the callback
    count               the number of keys in members/, minus the number in added/
    header              the shape of the header, only if that has nested groups
    sender              the member that sends the callback
    done                the callback has been sent or has failed; all other keys are then deleted

A record and its change of `count` are one transaction, which requires that the record is new. So each call here
is safe to repeat. The chord is complete when `count` equals `size`. For example, with a size of 2 and one
added member, `count` starts at -1, so it takes three outcomes.
"""

from dataclasses import dataclass

from shardkv import Transaction
from shardkv_addons.celery.options import TUNING
from shardkv_addons.celery.store import Store

FIRST = b"first"


@dataclass(frozen=True, slots=True)
class CompleteChord:
    outcomes: list[bytes]  # These are in the order of the header.
    header: bytes | None


class Chord:
    def __init__(self, store: Store, group_id: str, ttl: float) -> None:
        self._store = store
        self._clerk = store.clerk
        self._group_id = str(group_id)
        self._ttl = ttl

    def begin(self, header: bytes | str | None) -> None:
        """Forget any earlier run: a frozen chord can be sent again with the same ids."""
        self._clerk.delete_prefix(self._key(""))
        if header is not None:
            self._clerk.put(self._key("header"), header, ttl=self._ttl)

    def set_size(self, size: int) -> None:
        self._clerk.put(self._key("size"), str(size), ttl=self._ttl)

    def add_member(self, task_id: str) -> None:
        key = self._key("added", task_id)
        atomic = self._clerk.atomic().expect_absent(key)
        atomic.put(key, b"", ttl=self._ttl)
        atomic.add(self._key("count"), -1, ttl=self._ttl)
        atomic.commit()

    def record(self, task_id: str, index: int | None, outcome: bytes | str) -> bool:
        """Record a member's outcome unless it has one, and return whether the chord is complete."""
        key = self._member_key(task_id, index)
        count_key = self._key("count")
        size_key = self._key("size")
        atomic = self._clerk.atomic().expect_absent(key).expect_absent(self._key("done"))
        atomic.put(key, outcome, ttl=self._ttl)
        atomic.add(count_key, 1, ttl=self._ttl)
        # Adding 0 reads the size in the same transaction. It gives 0 while the size is unknown.
        atomic.add(size_key, 0, ttl=self._ttl)
        atomic.delete(self._key("buried", task_id))  # Its worker may only have been paused.
        results = atomic.execute()
        if results is not None:  # None means that an `expect_absent` has failed, so nothing was written.
            _, count, size, _ = results
        else:
            # A repeated member checks again, because its first run may have died before it sent the callback.
            values = self._clerk.read_atomic([count_key, size_key])
            count = int(values[count_key] or 0)
            size = int(values[size_key] or 0)
        return size > 0 and count == size

    def bury(self, task_id: str) -> bool:
        """Return whether this member must fail the callback, because no other one was buried before it."""
        key = self._key("buried", task_id)

        def record(tx: Transaction) -> bool:
            role = tx.get(key)
            if role is None:
                role = b"" if tx.scan(prefix=self._key("buried", ""), limit=1) else FIRST
                tx.put(key, role, ttl=self._ttl)
            return role == FIRST

        return self._clerk.transact(record)

    def put_back(self, task_id: str) -> bool:
        """Return whether the member was buried, and no other one still is."""
        was_buried = self._clerk.delete(self._key("buried", task_id))
        return was_buried and not self._clerk.count(prefix=self._key("buried", ""))

    def is_waiting_for(self, task_id: str, index: int | None) -> bool:
        """Whether the member has yet to record its outcome, or some member has yet to send the callback."""
        keys = [self._member_key(task_id, index), self._key("count"), self._key("size"), self._key("done")]
        values = self._clerk.read_atomic(keys)
        outcome, count, size, done = (values[key] for key in keys)
        return done is None and (outcome is None or count == size)

    def elect_sender(self, task_id: str) -> bool:
        """Return whether this member is the one that sends the callback of the complete chord.

        All members that repeat `record` after an outage may find the chord complete. The first to get here
        wins. It wins again if it is redelivered, because it may have died before it sent the callback.
        """
        size = self._clerk.get(self._key("size"))
        if size is None:
            return False
        key = self._key("sender")
        atomic = self._clerk.atomic().expect_absent(key).expect_absent(self._key("done"))
        # If `begin` has started a new run meanwhile, a winner from the old one would keep it from finishing.
        atomic.expect(self._key("count"), size)
        atomic.put(key, task_id, ttl=self._ttl)
        return atomic.commit() or self._clerk.get(key) == task_id.encode()

    def read(self) -> CompleteChord | None:
        """Read a complete chord. Return None if another worker has finished it, or sent it again."""
        header = self._clerk.get(self._key("header"))
        outcomes = [value for _, value in self._clerk.scan(prefix=self._key("members", ""))]
        size = int(self._clerk.get(self._key("size")) or 0)
        added = self._clerk.count(prefix=self._key("added", ""))
        if size == 0 or len(outcomes) != size + added:
            return None  # If `begin` has deleted the records, the new run sends the callback.
        # `finish` writes this key before it deletes the others. If it is absent now, nothing was missing.
        if self._clerk.get(self._key("done")) is not None:
            return None
        return CompleteChord(outcomes, header)

    def finish(self) -> None:
        done = self._key("done")
        self._clerk.put(done, b"", ttl=TUNING.finished_chord_ttl_seconds)
        # "0" is the character after "/", so the two ranges hold all keys of the chord except `done`.
        self._clerk.delete_range(self._key(""), done)
        self._clerk.delete_range(done + "\0", self._key() + "0")

    def _member_key(self, task_id: str, index: int | None) -> str:
        position = "last" if index is None else f"{index:012}"  # The members' keys sort in the header's order.
        return self._key("members", position, task_id)

    def _key(self, *parts: str) -> str:
        return self._store.key("chords", self._group_id, *parts)
