"""The writes that precede a task's start. This runs on the thread of an outbox (`outbox.py`).

Without `acks_late`, a task starts at most once. So its job is replaced by a start record first
(`start_records.py`), and only the worker whose commit has done that may run it. With `acks_late`, a repeated
attempt is counted first (`attempts.py`).
"""

import logging
from collections import defaultdict
from collections.abc import Callable, Iterator
from dataclasses import dataclass

from shardkv import ClaimLost, Queue, ShardKVError
from shardkv_addons.celery.options import TUNING
from shardkv_addons.celery.outages import outlast_outage
from shardkv_addons.celery.settlements import HeldJob
from shardkv_addons.celery.start_records import StartRecord, StartRecords
from shardkv_addons.celery.store import Store

log = logging.getLogger("shardkv.celery.starts")


@dataclass(slots=True, eq=False)
class Start:
    """A task for which the pool has a free slot. `on_done` is called once the cluster has decided about it."""

    held: HeldJob
    acks_late: bool
    is_alone: bool
    on_done: Callable[[], None]

    @property
    def is_allowed(self) -> bool:
        return self.held.job.held if self.acks_late else self.held.is_finished


def send_starts(store: Store, records: StartRecords, starts: list[Start]) -> list[Start]:
    """Send the writes in as few transactions as possible, and return the starts that must be sent again."""
    groups: defaultdict[tuple[Queue[bytes], bool], list[Start]] = defaultdict(list)
    for start in starts:
        groups[start.held.queue, start.acks_late].append(start)
    unsent = []
    for (queue, acks_late), group in groups.items():
        for batch in _batches(group):
            try:
                if acks_late:
                    _count(batch)
                else:
                    _replace_jobs(store, records, queue, [start.held for start in batch])
            except ShardKVError as error:
                log.warning("cannot start tasks, and will try again: %s", error)
                unsent += batch
                continue
            for start in batch:
                start.on_done()
    return unsent


def put_again(store: Store, held: HeldJob) -> None:
    """Return a task that has not started to its old place, if it has a start record.

    The transaction expects the record and deletes it, so it is safe to repeat.
    """
    key = _record_of(held).key(store)

    def put() -> None:
        entry = store.clerk.get_entry(key)
        if entry is None:  # The job is back already, was never replaced, or has been buried.
            return
        atomic = store.clerk.atomic().expect_version(key, entry.version).delete(key)
        held.queue.reinstate(held.job, within=atomic)
        atomic.commit()

    try:
        outlast_outage(put)
    except ShardKVError as error:
        log.error(
            "job %s cannot return to its queue, so it is buried when this worker ends: %s", held.job.id, error
        )


def _batches(starts: list[Start]) -> Iterator[list[Start]]:
    batch: list[Start] = []
    size = 0
    for start in starts:
        payload_bytes = len(start.held.job.payload)
        if batch and (len(batch) == TUNING.max_start_batch or size + payload_bytes > TUNING.max_start_bytes):
            yield batch
            batch, size = [], 0
        batch.append(start)
        size += payload_bytes
    yield batch


def _count(batch: list[Start]) -> None:
    for start in batch:
        if start.held.attempts is not None and start.held.job.held:
            start.held.attempts.count_start(start.is_alone)


def _replace_jobs(store: Store, records: StartRecords, queue: Queue[bytes], batch: list[HeldJob]) -> None:
    """Replace those of the jobs that this worker still has by start records, and set their `is_finished`.

    This is safe to repeat after any error. If an earlier commit was applied, it has ended the claims itself.
    Nobody else writes this worker's records, so a record shows that the commit was this worker's.
    """
    while batch:
        try:
            with records.deleting_ended(batch[0].queue_name) as atomic:
                for held in batch:
                    atomic.put(_record_of(held).key(store), held.job.payload)
                queue.finish(*[held.job for held in batch], atomic=atomic)
            break
        except ClaimLost as error:
            lost = [held for held in batch if held.job in error.jobs]
        for held in lost:
            held.is_finished = _exists(store, _record_of(held))
        batch = [held for held in batch if held not in lost]
    for held in batch:
        held.is_finished = True


def _exists(store: Store, record: StartRecord) -> bool:
    """Whether the record is stored. Another worker may have buried it during an outage."""
    values = store.clerk.read_atomic([record.key(store), record.buried_key(store)])
    return any(value is not None for value in values.values())


def _record_of(held: HeldJob) -> StartRecord:
    assert held.record is not None, "a start without acks_late has a record"
    return held.record
