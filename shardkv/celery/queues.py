"""The task queues of one channel: each is a `clerk.queue`, whose jobs are messages.

A delivery holds the job's claim, which the clerk renews. An acknowledgement finishes the job, and a rejection
with `requeue` retries it. Each consumer has a thread that claims jobs. An outbox sends the outcomes.

A *job* is an item of shardkv's own work queue (`client/queues/`). A *claim* reserves it for one worker. If that
worker dies, the claim expires, and the job is delivered again. Each delivery is an *attempt*. A job that has
used up its attempts is *buried* (`burials.py`). An *envelope* is kombu's form of a message.

A message passes through three threads:

    the consumer's    `_fetch` takes slots of the prefetch limit (`prefetch.py`), claims at most one job for
                      each, and puts the deliveries into the inbox (`inbox.py`).
    the connection's  `_deliver` passes the message to Celery. Later, `settle` frees its slot, and puts its
                      outcome into the outbox (`outbox.py`).
    the outbox's      `_send_settlements` reports the outcomes to the cluster.
"""

from __future__ import annotations

import logging
import threading
from collections import defaultdict
from collections.abc import Callable
from dataclasses import dataclass
from enum import Enum, auto
from functools import partial

from celery.worker import state as worker_state
from kombu.utils.uuid import uuid

from shardkv import ClaimLost, ClerkClosed, Job, Queue, ShardKVError, ValueTooLarge
from shardkv.celery import messages
from shardkv.celery.errors import too_large
from shardkv.celery.inbox import Inbox
from shardkv.celery.messages import Envelope
from shardkv.celery.options import TUNING, BrokerOptions
from shardkv.celery.outbox import Outbox
from shardkv.celery.prefetch import Prefetch
from shardkv.celery.revocations import Revocations
from shardkv.celery.store import Store

log = logging.getLogger(__name__)


class Outcome(Enum):
    FINISH = auto()  # The job is deleted.
    RETRY = auto()  # The job returns to its queue, and the attempt counts.
    RELEASE = auto()  # The job returns to its queue, and the attempt does not count.


@dataclass(frozen=True, slots=True)
class Settlement:
    """The outcome of a job, which the cluster has yet to learn."""

    queue: Queue[bytes]
    job: Job[bytes]
    outcome: Outcome


@dataclass(frozen=True, slots=True)
class Consumer:
    """One call of `consume`. With `no_ack`, a job is finished as soon as it is delivered."""

    queue: Queue[bytes]
    callback: Callable[[Envelope], None]
    no_ack: bool
    stopped: threading.Event


class TaskQueues:
    def __init__(self, store: Store, options: BrokerOptions, revocations: Revocations, inbox: Inbox) -> None:
        self._store = store
        self._options = options
        self._revocations = revocations
        self._inbox = inbox
        self._queues: dict[str, Queue[bytes]] = {}
        self._prefetch = Prefetch()
        # The unacknowledged jobs by delivery tag. Each occupies one slot of `_prefetch`.
        self._held: dict[str, tuple[Queue[bytes], Job[bytes]]] = {}
        self._outbox = Outbox(_send_settlements)

    def queue(self, name: str) -> Queue[bytes]:
        if name not in self._queues:
            # If two threads get here, both use the queue that was stored first.
            self._queues.setdefault(name, self._store.queue(name, self._options))
        return self._queues[name]

    def set_prefetch_limit(self, count: int) -> None:
        self._prefetch.set_limit(count)

    def put(self, name: str, envelope: Envelope) -> None:
        delay = messages.seconds_until_eta(envelope)
        try:
            self.queue(name).put(messages.encode(envelope), delay=delay)
        except ValueTooLarge as error:
            raise too_large(messages.describe(envelope), error) from None
        task_id = messages.task_id(envelope)
        if task_id is not None:
            self._revocations.note_delay(task_id, delay)

    def get(self, name: str) -> Envelope | None:
        """Claim one message now, whatever the prefetch limit, or return None if there is none."""
        queue = self.queue(name)
        while jobs := queue.take(1, wait=0):
            self._prefetch.overdraw()
            envelope = self._hold(queue, jobs[0])
            if envelope is not None:
                return envelope
        return None

    def consume(self, name: str, callback: Callable[[Envelope], None], no_ack: bool) -> Callable[[], None]:
        """Start to pass the queue's messages to `callback`, through the inbox. Return a function that stops."""
        consumer = Consumer(self.queue(name), callback, no_ack, threading.Event())
        thread_name = f"shardkv-celery-{name}"
        threading.Thread(target=self._fetch, args=(name, consumer), name=thread_name, daemon=True).start()
        return partial(self._prefetch.stop, consumer.stopped)

    def settle(self, delivery_tag: str, outcome: Outcome) -> None:
        """Report the outcome of a delivery in the background. A broadcast has no job, and is ignored."""
        held = self._held.pop(delivery_tag, None)
        if held is not None:
            self._outbox.add(Settlement(*held, outcome))
            self._prefetch.release(1)

    def close(self) -> None:
        """Send the remaining acknowledgements, and release all other jobs."""
        self._outbox.close()
        self._held.clear()
        for name, queue in self._queues.items():
            try:
                queue.close()
            except ShardKVError as error:
                log.warning("the tasks of queue %r return only when their claims expire: %s", name, error)

    # ---- The thread of a consumer

    def _fetch(self, name: str, consumer: Consumer) -> None:
        while slots := self._prefetch.acquire(consumer.stopped):
            try:
                if not self._claim(consumer, slots):
                    # An idle queue waits without slots, so that the other queues can use them.
                    consumer.queue.wait(self._options.claim_ttl)
            except ClerkClosed:  # The channel is closed, or the program is exiting.
                return
            except Exception as error:  # Without this thread, the worker would idle for ever.
                if not consumer.stopped.is_set():
                    log.warning("cannot take tasks from queue %r, and will try again: %r", name, error)
                consumer.stopped.wait(TUNING.retry_seconds)

    def _claim(self, consumer: Consumer, slots: int) -> bool:
        """Claim jobs for the acquired slots, put them into the inbox, and return whether there were any."""
        jobs: list[Job[bytes]] = []
        try:
            jobs = consumer.queue.take(slots, wait=0)
        finally:
            self._prefetch.release(slots - len(jobs))
        held = [self._hold(consumer.queue, job) for job in jobs]
        envelopes = [envelope for envelope in held if envelope is not None]
        try:
            revoked = self._revoked_among(envelopes)
        except BaseException:
            for envelope in envelopes:
                self.settle(envelope["properties"]["delivery_tag"], Outcome.RELEASE)
            raise
        self._inbox.put_tasks([partial(self._deliver, consumer, envelope, revoked) for envelope in envelopes])
        return bool(jobs)

    def _hold(self, queue: Queue[bytes], job: Job[bytes]) -> Envelope | None:
        """Give the job a delivery tag, and return its envelope. Delete a job that is not a message."""
        tag = uuid()
        self._held[tag] = queue, job
        envelope = messages.decode(job.payload)
        if envelope is None:
            log.error("job %s is not a Celery message, and is deleted: %r", job.id, job.payload[:200])
            self.settle(tag, Outcome.FINISH)
            return None
        envelope["properties"]["delivery_tag"] = tag
        envelope["properties"]["delivery_info"]["redelivered"] = job.attempt > 1
        return envelope

    def _revoked_among(self, envelopes: list[Envelope]) -> set[str]:
        task_ids = [messages.task_id(envelope) for envelope in envelopes]
        return self._revocations.among(filter(None, task_ids))

    # ---- The thread that drains the connection's events

    def _deliver(self, consumer: Consumer, envelope: Envelope, revoked: set[str]) -> None:
        tag = envelope["properties"]["delivery_tag"]
        if consumer.stopped.is_set():
            self.settle(tag, Outcome.RELEASE)
            return
        task_id = messages.task_id(envelope)
        if task_id in revoked:
            worker_state.revoked.add(task_id)  # The worker then discards the task, and records its state.
        if consumer.no_ack:
            self.settle(tag, Outcome.FINISH)
        try:
            consumer.callback(envelope)
        except Exception:
            # The error ends the worker. Unless the attempt counts, this message would end every worker in turn.
            self.settle(tag, Outcome.RETRY)
            raise


def _send_settlements(settlements: list[Settlement]) -> list[Settlement]:
    """Send the outcomes in as few transactions as possible, and return those that must be sent again.

    Repeating one is safe, because the queue applies it only while this worker has the job's claim.
    """
    groups: defaultdict[tuple[Queue[bytes], Outcome], list[Settlement]] = defaultdict(list)
    for settlement in settlements:
        groups[settlement.queue, settlement.outcome].append(settlement)
    unsent = []
    for (queue, outcome), group in groups.items():
        # A queue retries only one job at a time.
        batches = [[each] for each in group] if outcome is Outcome.RETRY else [group]
        for batch in batches:
            try:
                _apply(queue, outcome, [each.job for each in batch])
            except ClaimLost as error:
                lost = ", ".join(job.id for job in error.jobs)
                log.warning("the claims of these jobs have ended, so their tasks may run again: %s", lost)
            except ShardKVError as error:
                log.warning("cannot acknowledge tasks, and will try again: %s", error)
                unsent += batch
    return unsent


def _apply(queue: Queue[bytes], outcome: Outcome, jobs: list[Job[bytes]]) -> None:
    match outcome:
        case Outcome.FINISH:
            queue.finish(*jobs)
        case Outcome.RETRY:
            queue.retry(*jobs)
        case Outcome.RELEASE:
            queue.release(*jobs)
