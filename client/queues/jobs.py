"""`Job` and `BuriedJob`: what a program gets from a queue. The blocking and the async clerk share them."""

from collections.abc import Callable, Iterable
from functools import cached_property
from typing import Any, Generic
from weakref import ref

from shardkv.client.errors import ClaimLost, ForkedClerk
from shardkv.client.generics import ValueT
from shardkv.client.namespace.translation import Translator
from shardkv.client.queues.claims import JobClaim
from shardkv.client.queues.keys import JobRange, id_of
from shardkv.client.queues.worker import TakenJob, Worker


class StoredJob(Generic[ValueT]):
    """The common base of `Job` and `BuriedJob`."""

    def __init__(self, key: bytes, data: bytes, translator: Translator[Any, ValueT]) -> None:
        self._key, self._data = key, data
        self._translator: Translator[Any, ValueT] = translator

    @property
    def id(self) -> str:
        """The id that `put` has returned. A job keeps it when it is retried, buried or put back."""
        return id_of(self._key)

    @cached_property
    def payload(self) -> ValueT:
        """The payload, decoded by the queue's codec.

        It is decoded on first use, so that a bad payload raises DecodeError for this job alone.
        """
        return self._translator.decode_job(self._key, self._data, self if isinstance(self, Job) else None)


class Job(StoredJob[ValueT]):
    """A job that this worker has claimed with `Queue.take`.

    The clerk renews the claim until the job is finished, retried or released. If the program drops the object
    before that, the claim expires, as if the worker had died. A pickled copy has no claim.
    """

    def __init__(self, taken: TakenJob, translator: Translator[Any, ValueT], queue: object) -> None:
        super().__init__(taken.claim.job, taken.payload, translator)
        self._attempt = taken.claim.attempt
        self._claim: JobClaim | None = taken.claim
        self._queue = queue  # This keeps the clerk open, even if the program has no other reference to it.
        taken.claim.job_object = ref(self)

    def __repr__(self) -> str:
        return f"<Job {self.id}, attempt {self.attempt}>"

    def __getstate__(self) -> dict[str, object]:
        return vars(self) | {"_claim": None, "_queue": None}

    @property
    def attempt(self) -> int:
        """The number of this attempt. The first one has the number 1."""
        return self._attempt

    @property
    def held(self) -> bool:
        """Whether the claim is still valid, as far as this process can determine. It may end at any moment.

        If it is False because renewals have failed, `finish` still succeeds unless another worker has the job.
        """
        return self._claim is not None and self._claim.is_valid and not self._claim.keep_alive.is_inherited


class BuriedJob(StoredJob[ValueT]):
    """A job that has used up its attempts. Get one from `Queue.buried`."""

    def __init__(self, key: bytes, data: bytes, translator: Translator[Any, ValueT], version: int) -> None:
        super().__init__(key, data, translator)
        self._version = version

    def __repr__(self) -> str:
        return f"<BuriedJob {self.id}>"


async def take_jobs(
    worker: Worker, make_job: Callable[[TakenJob], Job[ValueT]], count: int, wait: float, timeout: float
) -> list[Job[ValueT]]:
    """Call `Worker.take`, and make the objects on the core's loop, where no signal can interrupt that."""
    return [make_job(taken) for taken in await worker.take(count, wait, timeout)]


def claims_of(jobs: Iterable[Job[Any]], live_jobs: JobRange) -> dict[JobClaim, Job[Any]]:
    """Return the jobs of one call by their claims. Raises TypeError, ValueError or ForkedClerk."""
    by_claim = {}
    for job in jobs:
        if not isinstance(job, Job):
            raise TypeError(f"pass each job from `take` as an argument, as in `finish(*jobs)`, not {job!r}")
        _check_is_in(job, live_jobs)
        claim = job._claim
        if claim is None:
            raise ValueError(
                f"job {job.id} is a copy, which has no claim: pass the object that `take` returned"
            )
        if claim.keep_alive.is_inherited:
            raise ForkedClerk(f"job {job.id} is held by the parent process")
        by_claim[claim] = job
    return by_claim


def key_and_version_of(job: BuriedJob[Any], buried_jobs: JobRange) -> tuple[bytes, int]:
    """Raises TypeError or ValueError."""
    if not isinstance(job, BuriedJob):
        raise TypeError(f"pass each job from `buried` as an argument, as in `put_back(*jobs)`, not {job!r}")
    _check_is_in(job, buried_jobs)
    return job._key, job._version


def stored_payload_of(job: StoredJob[Any]) -> bytes:
    return job._data


def claim_lost_error(jobs: list[Job[Any]]) -> ClaimLost:
    more = f" and {len(jobs) - 1} more" if len(jobs) > 1 else ""
    return ClaimLost(
        f"job {jobs[0].id}{more}: this worker has lost the claim, because the job was finished, released, "
        "deleted or restored, or another worker has taken it",
        jobs,
    )


def _check_is_in(job: StoredJob[Any], jobs: JobRange) -> None:
    if jobs.parse(job._key) is None:
        raise ValueError(f"job {job.id} belongs to another queue")
