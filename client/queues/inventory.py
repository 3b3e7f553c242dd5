"""Calls that pass over a whole queue: counting its jobs, and purging it. They run on the core's event loop."""

from dataclasses import dataclass

from shardkv.client.core.requests import SCAN_PAGE_PAIRS
from shardkv.client.queues.claims import delete_job
from shardkv.client.queues.clock import NS_PER_SECOND
from shardkv.client.queues.keys import JobRange, claim_key, due_ns_of
from shardkv.client.queues.options import JOBS_PER_COMMIT
from shardkv.client.queues.store import JobScan, ListedJob, Store


@dataclass(frozen=True, slots=True)
class QueueStats:
    """The numbers of a queue's jobs, from `Queue.stats`. They are not a snapshot."""

    waiting: int
    """The jobs that are due, and that no worker has claimed."""
    delayed: int
    """The jobs that are not due yet."""
    running: int
    """The jobs that a worker has claimed."""
    buried: int
    """The jobs that have used up their attempts."""
    oldest_age: float | None
    """The seconds since the oldest waiting job became due, or None if no job waits."""


def _scan_all(store: Store, jobs: JobRange, timeout: float) -> JobScan:
    return JobScan(store, jobs, jobs.start, SCAN_PAGE_PAIRS, timeout)


async def count_jobs(store: Store, jobs: JobRange, timeout: float) -> QueueStats:
    """Count the jobs of one list as if it were the whole queue, so `buried` is 0."""
    now_ns = store.clerk_core.job_clock.now_ns()
    waiting = delayed = running = 0
    oldest_age = None
    scan = _scan_all(store, jobs, timeout)
    while (job := await scan.next()) is not None:
        if not job.has_payload:
            continue
        age_ns = now_ns - due_ns_of(job.key)
        if job.is_claimed:
            running += 1
        elif age_ns < 0:
            delayed += 1
        else:
            waiting += 1
            if oldest_age is None:
                oldest_age = age_ns / NS_PER_SECOND
    return QueueStats(waiting, delayed, running, 0, oldest_age)


async def purge_jobs(store: Store, jobs: JobRange, timeout: float) -> int:
    """Delete the jobs without a claim, and return their number.

    A range delete would also remove claimed jobs, and could stop between a job and its stamp.
    """
    purged = 0
    batch: list[ListedJob] = []
    scan = _scan_all(store, jobs, timeout)
    while (job := await scan.next()) is not None:
        if not job.is_claimed:
            batch.append(job)
        if len(batch) == JOBS_PER_COMMIT:
            purged += await _delete_unclaimed(store, batch, timeout)
            batch = []
    return purged + await _delete_unclaimed(store, batch, timeout)


async def _delete_unclaimed(store: Store, batch: list[ListedJob], timeout: float) -> int:
    while batch:
        transaction = store.transaction()
        for job in batch:
            transaction.expect_absent(claim_key(job.key))
            delete_job(transaction, job.key)
        if await transaction.commit(timeout):
            return sum(job.has_payload for job in batch)
        batch = [job for job in batch if claim_key(job.key) != transaction.unexpected]
    return 0
