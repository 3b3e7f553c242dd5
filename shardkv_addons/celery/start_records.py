"""Start records: how a task without `acks_late` starts at most once, and yet is never lost unnoticed.

One transaction deletes the task's job and writes a *start record*, which holds the job's payload (`starts.py`).
No queue delivers a record, so the task cannot start again, whatever happens to its worker. The worker deletes
the record when the task has ended, and keeps a *heartbeat* key alive for as long as it runs:

    queues/QUEUE/in-progress/WORKER/POSITION    a start record, which sorts next to the head of its queue
    workers/WORKER                              the heartbeat, with `claim_ttl` as its TTL

If a heartbeat is missing for long, another worker fails the tasks of those records, and turns each record into
a buried job at the same position (`burials.py`). But a silent worker may only be paused or partitioned. Its
tasks then go on, their results replace the failures, and it deletes the buried jobs together with the records.
"""

import logging
import secrets
import threading
import time
from collections import defaultdict, deque
from collections.abc import Container, Iterator
from contextlib import contextmanager
from dataclasses import dataclass

from shardkv import Atomic, ShardKVError
from shardkv_addons.celery.options import TUNING
from shardkv_addons.celery.store import Store

HEARTBEATS_PER_TTL = 3

log = logging.getLogger("shardkv.celery.start_records")


@dataclass(frozen=True, slots=True)
class StartRecord:
    queue_name: str
    worker_id: str
    position: str  # As in a job's key, a time in nanoseconds precedes the job's id.

    def key(self, store: Store) -> str:
        return store.key("queues", self.queue_name, "in-progress", self.worker_id, self.position)

    def buried_key(self, store: Store) -> str:
        return store.key("queues", self.queue_name, "dead", self.position)


def records_without_heartbeat(store: Store, queue_name: str) -> list[StartRecord]:
    folder = store.folder("queues", queue_name, "in-progress")
    records = []
    for key in store.clerk.scan(prefix=folder, keys_only=True):
        worker_id, _, position = key.decode(errors="replace").removeprefix(folder).partition("/")
        records.append(StartRecord(queue_name, worker_id, position))
    heartbeats = store.clerk.multi_get({store.key("workers", record.worker_id) for record in records})
    return [record for record in records if heartbeats[store.key("workers", record.worker_id)] is None]


class StartRecords:
    """The records of one worker. It outlasts the worker's connections, and any thread may use it."""

    def __init__(self, store: Store) -> None:
        self._store = store
        self._worker_id = secrets.token_hex(8)
        # The records that have yet to be deleted, by queue. They cannot pile up, because each start takes some.
        self._ended: defaultdict[str, deque[StartRecord]] = defaultdict(deque)

    def new_record(self, queue_name: str, job_id: str) -> StartRecord:
        """Choose the key of a record. This writes nothing."""
        return StartRecord(queue_name, self._worker_id, f"{time.time_ns():016x}{job_id}")

    def end(self, record: StartRecord) -> None:
        """Note that the record's task has ended, so that the next commit deletes the record."""
        self._ended[record.queue_name].append(record)

    @property
    def has_ended(self) -> bool:
        return any(self._ended.copy().values())

    @contextmanager
    def deleting_ended(self, queue_name: str) -> Iterator[Atomic]:
        """Yield a transaction that deletes some of the queue's ended records. The block must commit it."""
        ended = self._ended[queue_name]
        taken: list[StartRecord] = []
        atomic = self._store.clerk.atomic()
        try:
            while len(taken) < TUNING.max_start_batch and (record := _pop(ended)):
                taken.append(record)
                atomic.delete(record.key(self._store)).delete(record.buried_key(self._store))
            yield atomic
        except BaseException:
            ended.extend(taken)
            raise

    def delete_ended(self, except_in: Container[str] = ()) -> None:
        """Delete the ended records, apart from those of some queues. After an error, they stay for later."""
        for queue_name, ended in self._ended.copy().items():
            if queue_name in except_in:
                continue
            try:
                while ended:
                    with self.deleting_ended(queue_name) as atomic:
                        atomic.commit()
            except ShardKVError as error:
                log.warning("cannot record that tasks have ended, and will try again: %s", error)

    def send_heartbeats(self, ttl: float, stopped: threading.Event) -> None:
        """Run until the event is set. The last heartbeat then expires."""
        clerk, key = self._store.clerk, self._store.key("workers", self._worker_id)
        interval = ttl / HEARTBEATS_PER_TTL
        pause = 0.0
        while not stopped.wait(pause):
            try:
                # Unlike a put, a new TTL is accepted even if the disks are low, or the quota is used up.
                if not clerk.expire(key, ttl):
                    clerk.put(key, b"", ttl=ttl)
            except ShardKVError as error:
                log.warning("cannot send this worker's heartbeat, and will try again: %s", error)
                pause = min(TUNING.retry_seconds, interval)
            else:
                pause = interval


def _pop(records: deque[StartRecord]) -> StartRecord | None:
    try:
        return records.popleft()
    except IndexError:
        return None
