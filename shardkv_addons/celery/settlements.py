"""Reports to the cluster how deliveries have ended. This runs on the thread of an outbox (`outbox.py`)."""

import logging
from collections import defaultdict
from dataclasses import dataclass
from enum import Enum, auto

from shardkv import ClaimLost, Job, Queue, ShardKVError
from shardkv_addons.celery.attempts import Attempts
from shardkv_addons.celery.options import BrokerOptions
from shardkv_addons.celery.start_records import StartRecord
from shardkv_addons.celery.store import Store

log = logging.getLogger("shardkv.celery.settlements")


class Outcome(Enum):
    FINISH = auto()  # The job is deleted.
    RETRY = auto()  # The attempt counts. The job returns to its queue, or is buried after its last attempt.
    RELEASE = auto()  # The job returns to its queue, and the attempt does not count.


@dataclass(slots=True, eq=False)
class HeldJob:
    """A delivered job that its consumer has neither acknowledged nor rejected."""

    queue_name: str
    queue: Queue[bytes]
    job: Job[bytes]
    attempts: Attempts | None = None  # It is None if only the queue counts this delivery.
    record: StartRecord | None = None  # A task without `acks_late` gets it before the commit of its start.
    is_finished: bool = False  # Whether that record is known to have replaced the job (`starts.py`).
    is_in_pool: bool = False  # Whether the pool has got the task, so that it may have started.
    ends_with_ack: bool = False  # Whether a task's own `Strategy` has it, so that only its settlement is seen.


@dataclass(frozen=True, slots=True)
class Settlement:
    """The outcome of a job, which the cluster has yet to learn."""

    held: HeldJob
    outcome: Outcome


def send_settlements(store: Store, settlements: list[Settlement]) -> list[Settlement]:
    """Send the outcomes in as few transactions as possible, and return those that must be sent again.

    Repeating one is safe, because the queue applies it only while this worker has the job's claim.
    """
    groups: defaultdict[tuple[Queue[bytes], Outcome], list[Settlement]] = defaultdict(list)
    for settlement in settlements:
        groups[settlement.held.queue, settlement.outcome].append(settlement)
    unsent = []
    for (queue, outcome), group in groups.items():
        # A queue retries only one job at a time.
        batches = [[each] for each in group] if outcome is Outcome.RETRY else [group]
        for batch in batches:
            try:
                _apply(store, queue, outcome, [each.held for each in batch])
            except ClaimLost as error:
                lost = ", ".join(job.id for job in error.jobs)
                log.warning("the claims of these jobs have ended, so their tasks may run again: %s", lost)
            except ShardKVError as error:
                log.warning("cannot acknowledge tasks, and will try again: %s", error)
                unsent += batch
    return unsent


def _apply(store: Store, queue: Queue[bytes], outcome: Outcome, batch: list[HeldJob]) -> None:
    jobs = [held.job for held in batch]
    counts = [held.attempts for held in batch if held.attempts is not None]
    match outcome:
        case Outcome.FINISH:
            queue.finish(*jobs)
            for attempts in counts:
                attempts.delete()
        case Outcome.RETRY:
            _retry(store, *batch)
        case Outcome.RELEASE:
            for attempts in counts:
                attempts.undo_start()
            queue.release(*jobs)


def _retry(store: Store, held: HeldJob) -> None:
    if held.attempts is None:
        held.queue.retry(held.job)
    elif not held.attempts.is_last:
        held.attempts.count_failure()
        held.queue.retry(held.job)
    else:
        held.attempts.delete()  # A job that is put back keeps its id, and must have all its attempts again.
        # A queue object that allows only one attempt buries every job that it retries.
        store.queue(held.queue_name, BrokerOptions(max_attempts=1)).retry(held.job)
