"""Counts a task's attempts by its starts, so that it is not buried for the crashes of other tasks.

A plain queue counts each delivery. But a Celery worker prefetches tasks and runs several at once, so its death
says little about any one of them. Therefore a worker keeps its own count of a job's *failures*:

- The first delivery counts whether or not the task starts. So a task that succeeds at once costs no write.
- A later delivery counts only if the task starts. Just before that, the worker writes the number of failures
  that the job will have if the worker dies. A release restores the earlier number.
- If the worker dies during a last attempt that has shared it with another task, that one may be the cause. So
  the task gets one extra attempt, which runs alone in its worker (`task_starter.py`). A rejection, or the death
  of a child process, is the task's own failure, and earns no extra attempt.

So with 5 as `max_attempts`, a job with 5 failures runs alone, and one with 6 is buried. With 1, even the first
delivery counts only if the task starts, and there is no extra attempt.

For a task with its own `Strategy`, each delivery to that strategy counts as a start (`strategies.py`).

The count is not written atomically with the job. It decides only about burials, never about who runs a task.
"""

from dataclasses import dataclass

from shardkv import Job
from shardkv_addons.celery.options import TUNING
from shardkv_addons.celery.store import Store


@dataclass(slots=True)
class Attempts:
    """The stored count of one claimed job."""

    store: Store
    key: str
    max_attempts: int
    failures: int  # The number before this delivery.
    is_counted: bool = False  # Whether the stored number may include this delivery.

    @property
    def is_exhausted(self) -> bool:
        return self.failures > self.max_attempts

    @property
    def is_last(self) -> bool:
        return self.failures + 1 >= self.max_attempts

    @property
    def is_last_of_several(self) -> bool:
        return self.is_last and self.max_attempts > 1

    @property
    def must_run_alone(self) -> bool:
        return self.is_last_of_several and self.failures >= self.max_attempts

    def count_start(self, is_alone: bool) -> None:
        self.is_counted = True
        crash_buries = is_alone or self.max_attempts == 1
        self._write(self.max_attempts + 1 if crash_buries else self.failures + 1)

    def count_failure(self) -> None:
        self._write(self.failures + 1)

    def undo_start(self) -> None:
        if self.is_counted:
            self._write(self.failures)

    def delete(self) -> None:
        self.store.clerk.delete(self.key)

    def _write(self, failures: int) -> None:
        self.store.clerk.put(self.key, str(failures), ttl=TUNING.attempts_ttl_seconds)


def read_attempts(
    store: Store, queue_name: str, jobs: list[Job[bytes]], max_attempts: int
) -> dict[str, Attempts]:
    """Return the counts by the ids of the jobs. A first delivery has none, unless it is also the last."""
    uncounted_failures = 0 if max_attempts == 1 else 1
    counted = [job for job in jobs if job.attempt > uncounted_failures]
    if not counted:
        return {}
    keys = {job.id: store.key("attempts", queue_name, job.id) for job in counted}
    stored = store.clerk.multi_get(keys.values())
    counts = {}
    for job_id, key in keys.items():
        value = stored[key] or b""
        failures = int(value) if value.isdigit() else uncounted_failures
        counts[job_id] = Attempts(store, key, max_attempts, failures)
    return counts
