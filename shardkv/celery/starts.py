"""The writes that precede a task's start. This runs on the thread of an outbox (`outbox.py`).

Without `acks_late`, a task runs at most once. So its job is finished first, and only the worker whose commit
has deleted the job may run it. With `acks_late`, a repeated attempt is counted first (`attempts.py`).
"""

from __future__ import annotations

import logging
import time
from collections import defaultdict
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass

from shardkv import ClaimLost, ClerkClosed, OutcomeUnknown, Queue, SessionExpired, ShardClerk, ShardKVError
from shardkv.celery.internals import is_terminating
from shardkv.celery.options import TUNING
from shardkv.celery.outages import outlast_outage
from shardkv.celery.settlements import HeldJob

log = logging.getLogger(__name__)


@dataclass(slots=True, eq=False)
class Start:
    """A task for which the pool has a free slot. `on_done` is called once the cluster has decided about it."""

    held: HeldJob
    acks_late: bool
    is_alone: bool
    on_done: Callable[[], None]
    may_be_finished: bool = False  # Whether the outcome of a commit could not be resolved.

    @property
    def is_allowed(self) -> bool:
        return self.held.job.held if self.acks_late else self.held.is_finished


def send_starts(clerk: ShardClerk, starts: list[Start]) -> list[Start]:
    """Send the writes in as few transactions as possible, and return the starts that must be sent again."""
    groups: defaultdict[tuple[Queue[bytes], bool], list[Start]] = defaultdict(list)
    for start in starts:
        groups[start.held.queue, start.acks_late].append(start)
    unsent = []
    for (queue, acks_late), group in groups.items():
        for first in range(0, len(group), TUNING.max_batch):
            batch = group[first : first + TUNING.max_batch]
            try:
                if acks_late:
                    _count(batch)
                else:
                    _finish(clerk, queue, batch)
            except ShardKVError as error:
                log.warning("cannot start tasks, and will try again: %s", error)
                unsent += batch
                continue
            for start in batch:
                start.on_done()
    return unsent


def put_again(clerk: ShardClerk, held: HeldJob) -> None:
    """Return a task to its old place, because its job was finished for a start that has not followed."""

    def put() -> None:
        atomic = clerk.atomic()
        held.queue.reinstate(held.job, within=atomic)
        try:
            atomic.commit()
        except OutcomeUnknown as unknown:
            if not _has_committed(clerk, unknown):
                raise

    try:
        outlast_outage(put)
    except ShardKVError as error:
        log.error("job %s may be lost, because it cannot be returned to its queue: %s", held.job.id, error)


def _count(batch: list[Start]) -> None:
    for start in batch:
        if start.held.attempts is not None and start.held.job.held:
            start.held.attempts.count_start(start.is_alone)


def _finish(clerk: ShardClerk, queue: Queue[bytes], batch: list[Start]) -> None:
    """Finish those of the jobs that this worker still has, and set their `is_finished`."""
    while batch:
        try:
            _finish_all(clerk, queue, batch)
            break
        except ClaimLost as error:
            lost = [start for start in batch if start.held.job in error.jobs]
        for start in lost:
            # If this worker's own commit may have ended the claim, a second run is better than none.
            start.held.is_finished = start.may_be_finished
        batch = [start for start in batch if start not in lost]
    for start in batch:
        start.held.is_finished = True


def _finish_all(clerk: ShardClerk, queue: Queue[bytes], batch: list[Start]) -> None:
    """Finish all of the jobs or none."""
    jobs = [start.held.job for start in batch]
    try:
        queue.finish(*jobs, atomic=clerk.atomic())
    except OutcomeUnknown as unknown:
        has_committed = _has_committed(clerk, unknown)
        if has_committed is None:
            log.error(
                "cannot learn whether these jobs were acknowledged: %s", ", ".join(job.id for job in jobs)
            )
            for start in batch:
                start.may_be_finished = True
        if not has_committed:
            raise
        with suppress(ShardKVError):
            queue.release(*jobs)  # The jobs are gone, so this only ends the renewals.


def _has_committed(clerk: ShardClerk, unknown: OutcomeUnknown) -> bool | None:
    """Wait for a transaction's outcome. Return None if the servers have forgotten it, or in a cold shutdown."""
    while unknown.claim is not None and not is_terminating():
        try:
            return clerk.settle(unknown)
        except (SessionExpired, ClerkClosed):
            break
        except ShardKVError as error:
            log.warning("cannot learn the outcome of a write, and will try again: %s", error)
        time.sleep(TUNING.retry_seconds)
    return None
