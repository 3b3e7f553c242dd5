"""The task queues of one channel: each is a `clerk.queue`, whose jobs are messages.

A delivery holds the job's claim, which the clerk renews. An acknowledgement finishes the job, and a rejection
with `requeue` retries it. Each consumer has a thread that claims jobs. An outbox sends the outcomes.

A *job* is an item of shardkv's own work queue (`client/queues/`). Its claim reserves it for one worker. If that
worker dies, the claim expires, and the job is delivered again. Each delivery is an *attempt*. A job that has
used up its attempts is *buried* (`burials.py`). An *envelope* is kombu's form of a message.

A message passes through three threads:

    the consumer's    `_fetch` takes slots of the prefetch limit (`prefetch.py`), claims at most one job for
                      each, and puts the deliveries into the inbox (`inbox.py`).
    the connection's  `_deliver` passes the message to Celery. Later, `settle` frees its slot, and puts its
                      outcome into the outbox (`outbox.py`).
    the outbox's      `_send` reports the outcomes to the cluster (`settlements.py`).

In a worker, a task also passes through `task_starter.py` between `_deliver` and `settle`.
"""

import logging
import threading
import time
from collections.abc import Callable
from dataclasses import dataclass, replace
from functools import partial

from kombu import uuid

from shardkv import Atomic, ClerkClosed, Job, Queue, ShardKVError
from shardkv_addons.celery import internals, messages
from shardkv_addons.celery.attempts import read_attempts
from shardkv_addons.celery.inbox import Delivery, Inbox
from shardkv_addons.celery.local_consumers import LocalConsumers, local_consumers
from shardkv_addons.celery.messages import Envelope
from shardkv_addons.celery.options import MAX_ATTEMPTS, MAX_TTL_SECONDS, TUNING, BrokerOptions
from shardkv_addons.celery.outbox import Outbox
from shardkv_addons.celery.prefetch import Prefetch
from shardkv_addons.celery.settlements import HeldJob, Outcome, Settlement, send_settlements
from shardkv_addons.celery.start_records import StartRecord, StartRecords
from shardkv_addons.celery.starts import Start, put_again, send_starts
from shardkv_addons.celery.store import Store

log = logging.getLogger("shardkv.celery.queues")


@dataclass(frozen=True, slots=True)
class Consumer:
    """One call of `consume`. With `no_ack`, a job is finished as soon as it is delivered."""

    queue: Queue[bytes]
    callback: Callable[[Envelope], None]
    no_ack: bool
    stopped: threading.Event
    local: LocalConsumers


class TaskQueues:
    def __init__(self, store: Store, options: BrokerOptions, inbox: Inbox) -> None:
        self._store = store
        self._options = options
        self._inbox = inbox
        self._queues: dict[str, Queue[bytes]] = {}
        self._prefetch = Prefetch()
        # The unacknowledged jobs by delivery tag. Each occupies one slot of `_prefetch`.
        self._held: dict[str, HeldJob] = {}
        self._undelivered: dict[str, Delivery] = {}  # Those that are still in the inbox, oldest first.
        self._outbox: Outbox[Settlement | Start] = Outbox(self._send)
        self._consumers: set[threading.Event] = set()  # The events that stop the running consumers.
        self._counts_starts = False
        self._is_closed = False
        self._have_ends_waited = False  # Whether the previous batch has left ended records for this one.
        self._next_sweep = 0.0  # When a batch with starts deletes the ended records of the other queues too.
        # This hook sees each delivery, and may put it off until its start is committed (`strategies.py`).
        self.defer: Callable[[Envelope, HeldJob, Callable[[], None]], bool] = lambda *_: False
        # This hook sees each task that was buried and is claimed again, before its delivery (`burials.py`).
        self.on_put_back: Callable[[str, Envelope], None] = lambda *_: None
        self.records = StartRecords(store)  # A worker's step replaces them with its own.
        self._queue_options = options

    def queue(self, name: str) -> Queue[bytes]:
        if name not in self._queues:
            # If two threads get here, both use the queue that was stored first.
            self._queues.setdefault(name, self._store.queue(name, self._queue_options))
        return self._queues[name]

    def set_prefetch_limit(self, count: int) -> None:
        self._prefetch.set_limit(count)

    def put(
        self, name: str, envelope: Envelope, *, within: Atomic | None = None, timeout: float | None = None
    ) -> None:
        """Add a job. This is not safe to repeat (`publications.py`)."""
        delay = messages.seconds_until_eta(envelope)
        if messages.is_reply(envelope):
            # Each caller has its own queue for replies, so a worker must not keep an object for each.
            queue = self._store.queue(name, self._queue_options)
            expires = _result_ttl()
        else:
            queue = self.queue(name)
            expires = None
        queue.put(messages.encode(envelope), delay=delay, expires=expires, within=within, timeout=timeout)

    def get(self, name: str) -> Envelope | None:
        """Claim one message now, whatever the prefetch limit, or return None if there is none."""
        queue = self.queue(name)
        local = local_consumers(self._store, name)
        with local.claiming:
            for claimant in local.claimants:
                if claimant.give_back_one(name):
                    break
            while jobs := queue.take(1, wait=0):
                self._prefetch.overdraw()
                envelope = self._hold(HeldJob(name, queue, jobs[0]))
                if envelope is not None:
                    return envelope
        return None

    def give_back_one(self, name: str) -> bool:
        """Release the queue's oldest undelivered message, and return whether there was one."""
        for tag, delivery in self._undelivered.copy().items():
            held = self._held.get(tag)
            if held is not None and held.queue_name == name and self._inbox.withdraw_task(delivery):
                del self._undelivered[tag]
                self._prefetch.arrive(1)
                self._release_now(tag, held)
                return True
        return False

    def requeue(self, delivery_tag: str) -> None:
        """Retry a task. A reply keeps its place instead, and no attempt counts.

        Each poll of `rpc://` requeues a state such as STARTED. The next poll must find it again, and it must
        neither be buried nor follow the task's final state.
        """
        held = self._held.get(delivery_tag)
        envelope = None if held is None else messages.decode(held.job.payload)
        if held is not None and envelope is not None and messages.is_reply(envelope):
            self._release_now(delivery_tag, held)
        else:
            self.settle(delivery_tag, Outcome.RETRY)

    def _release_now(self, delivery_tag: str, held: HeldJob) -> None:
        try:
            held.queue.release(held.job)
        finally:
            self.settle(delivery_tag, Outcome.RELEASE)  # The outbox repeats a release that has failed.

    def consume(self, name: str, callback: Callable[[Envelope], None], no_ack: bool) -> Callable[[], None]:
        """Start to pass the queue's messages to `callback`, through the inbox. Return a function that stops."""
        local = local_consumers(self._store, name)
        consumer = Consumer(self.queue(name), callback, no_ack, threading.Event(), local)
        self._consumers.add(consumer.stopped)
        thread_name = f"shardkv-celery-{name}"
        threading.Thread(target=self._fetch, args=(name, consumer), name=thread_name, daemon=True).start()
        return partial(self._prefetch.stop, consumer.stopped)

    def settle(self, delivery_tag: str, outcome: Outcome) -> None:
        """Report the outcome of a delivery in the background. A broadcast has no job, and is ignored."""
        held = self._held.pop(delivery_tag, None)
        if held is None:
            return
        if held.record is None:
            self._outbox.add(Settlement(held, outcome))
        elif held.is_in_pool:
            pass  # Celery acknowledges the task at its start, but the record stays until its end.
        elif held.is_finished and outcome is Outcome.FINISH:
            self.records.end(held.record)
            self.delete_ended_records()
        elif self._is_closed:
            self._send([Settlement(held, outcome)])
        else:
            self._outbox.add(Settlement(held, outcome))
            return  # The slot stays used until the job is back, so that the next claim finds that job first.
        self._prefetch.release(1)

    def close(self) -> None:
        """Send the remaining acknowledgements, and give back the jobs whose tasks may start again."""
        self._is_closed = True
        self._outbox.close()
        prepared: list[Settlement | Start] = []
        # This copy must outlive the closing of the queues. The clerk does not release a job that was dropped.
        held_jobs = self._held.copy()
        for tag, held in held_jobs.items():
            if held.record is not None and _may_start(held):
                continue
            self._held.pop(tag, None)
            # Closing a queue releases its jobs, but knows nothing of the writes that precede a start.
            if held.record is not None or held.attempts is not None:
                prepared.append(Settlement(held, Outcome.RELEASE))
        self._send(prepared)
        for name, queue in self._queues.items():
            try:
                queue.close()
            except ShardKVError as error:
                log.warning("the tasks of queue %r return only when their claims expire: %s", name, error)

    # ---- For a worker's task starter

    def count_attempts_by_starts(self) -> None:
        """Let `attempts.py` decide about burials instead of the queues. Call this before `consume`."""
        self._counts_starts = True
        max_deliveries = min(self._options.max_attempts + TUNING.spare_deliveries, MAX_ATTEMPTS)
        self._queue_options = replace(self._options, max_attempts=max_deliveries)
        self._queues.clear()

    def gather_slots_while(self, has_backlog: Callable[[], bool]) -> None:
        """Let free slots gather while the caller has a backlog, or while claimed tasks wait in the inbox."""
        self._prefetch.has_backlog = lambda: bool(self._undelivered) or has_backlog()

    def share_by(self, idle_slots: Callable[[], float]) -> None:
        """Leave new tasks to other workers for a moment, unless the caller can start them (`prefetch.py`)."""
        self._prefetch.idle_slots = idle_slots

    def stop_claiming(self) -> None:
        """End all consumers, and give back the tasks that are still in the inbox."""
        for stopped in list(self._consumers):
            self._prefetch.stop(stopped)
        for tag in list(self._undelivered):
            self.settle(tag, Outcome.RELEASE)

    def check_backlog(self) -> None:
        """Claim further tasks now if the backlog has ended, or a slot has become idle."""
        self._prefetch.check_backlog()

    def delivered_tags(self) -> set[str]:
        """The tags of the unacknowledged messages that have left the inbox. Any thread may call this."""
        return self._held.copy().keys() - self._undelivered.copy().keys()

    def held(self, delivery_tag: str) -> HeldJob | None:
        return self._held.get(delivery_tag)

    def start(self, start: Start, batch_size: int = 1) -> None:
        """Commit the writes that precede a task's start in the background, after all earlier outcomes.

        `batch_size` is the number of starts that could share the commit.
        """
        if not start.acks_late:
            start.held.record = self.records.new_record(start.held.queue_name, start.held.job.id)
        self._outbox.add(start)
        self._outbox.hurry(batch_size)

    def delete_ended_records(self) -> None:
        """Delete the records of ended tasks in the background. Any thread may call this."""
        if self.records.has_ended:
            self._outbox.add()

    def call_soon(self, function: Callable[[], None]) -> None:
        """Call the function on the connection's thread."""
        self._inbox.put_tasks([function])

    # ---- The thread of a consumer

    def _fetch(self, name: str, consumer: Consumer) -> None:
        share_until = time.monotonic() + TUNING.share_seconds  # Other workers may be starting too.
        while slots := self._prefetch.acquire(consumer.stopped, share_until):
            try:
                with consumer.local.claiming:
                    consumer.local.claimants.add(self)
                    has_claimed = self._claim(name, consumer, slots)
                if not has_claimed:
                    # An idle queue waits without slots, so that the other queues can use them.
                    consumer.queue.wait(self._options.claim_ttl)
                    share_until = time.monotonic() + TUNING.share_seconds
            except ClerkClosed:  # The channel is closed, or the program is exiting.
                break
            except Exception as error:  # Without this thread, the worker would idle for ever.
                if not consumer.stopped.is_set():
                    log.warning("cannot take tasks from queue %r, and will try again: %r", name, error)
                consumer.stopped.wait(TUNING.retry_seconds)
        self._consumers.discard(consumer.stopped)

    def _claim(self, name: str, consumer: Consumer, slots: int) -> bool:
        """Claim jobs for the acquired slots, put them into the inbox, and return whether there were any."""
        jobs: list[Job[bytes]] = []
        try:
            jobs = consumer.queue.take(slots, wait=0)
        finally:
            self._prefetch.release(slots - len(jobs))
            self._prefetch.arrive(slots - len(jobs))
        decoded = [self._hold(HeldJob(name, consumer.queue, job)) for job in jobs]
        envelopes = [envelope for envelope in decoded if envelope is not None]
        try:
            if self._counts_starts:
                envelopes = self._bury_exhausted(name, jobs, envelopes)
            revoked = self._read_task_keys(envelopes)
        except BaseException:
            for envelope in envelopes:
                self.settle(envelope["properties"]["delivery_tag"], Outcome.RELEASE)
            self._prefetch.arrive(len(jobs))
            raise
        self._prefetch.arrive(len(jobs) - len(envelopes))
        tags = [envelope["properties"]["delivery_tag"] for envelope in envelopes]
        deliveries = [partial(self._leave_inbox, consumer, envelope, revoked) for envelope in envelopes]
        self._undelivered.update(zip(tags, deliveries, strict=True))
        self._inbox.put_tasks(deliveries)
        return bool(jobs)

    def _hold(self, held: HeldJob) -> Envelope | None:
        """Give the job a delivery tag, and return its envelope. Delete a job that is not a message."""
        tag = uuid()
        self._held[tag] = held
        job = held.job
        envelope = messages.decode(job.payload)
        if envelope is None:
            log.error("job %s is not a Celery message, and is deleted: %r", job.id, job.payload[:200])
            self.settle(tag, Outcome.FINISH)
            return None
        envelope["properties"]["delivery_tag"] = tag
        envelope["properties"]["delivery_info"]["redelivered"] = job.attempt > 1
        return envelope

    def _bury_exhausted(self, name: str, jobs: list[Job[bytes]], envelopes: list[Envelope]) -> list[Envelope]:
        """Read the jobs' counts, bury those without attempts left, and return the envelopes of the others."""
        counts = read_attempts(self._store, name, jobs, self._options.max_attempts)
        remaining = []
        for envelope in envelopes:
            tag = envelope["properties"]["delivery_tag"]
            held = self._held.get(tag)
            if held is None:  # The channel has been closed.
                continue
            held.attempts = counts.get(held.job.id)
            if held.attempts is not None and held.attempts.is_exhausted:
                self.settle(tag, Outcome.RETRY)
            else:
                remaining.append(envelope)
        return remaining

    def _read_task_keys(self, envelopes: list[Envelope]) -> set[str]:
        """Report the tasks that were put back, and return the ids of the revoked ones, with one round trip."""
        tasks, key = (
            {task_id: each for each in envelopes if (task_id := messages.task_id(each))},
            self._store.key,
        )
        found = self._store.clerk.multi_get(
            [key(kind, each) for each in tasks for kind in ("revoked", "buried")]
        )
        for task_id, envelope in tasks.items():
            if found[key("buried", task_id)] is not None:
                self.on_put_back(task_id, envelope)
        return {task_id for task_id in tasks if found[key("revoked", task_id)] is not None}

    # ---- The thread that drains the connection's events

    def _leave_inbox(self, consumer: Consumer, envelope: Envelope, revoked: set[str]) -> None:
        """Deliver a message. It counts as backlog until the task starter has it, so that there is no gap."""
        tag = envelope["properties"]["delivery_tag"]
        try:
            self._deliver(consumer, envelope, revoked)
        finally:
            del self._undelivered[tag]
            self._prefetch.arrive(1)

    def _deliver(self, consumer: Consumer, envelope: Envelope, revoked: set[str]) -> None:
        tag = envelope["properties"]["delivery_tag"]
        held = self._held.get(tag)
        if consumer.stopped.is_set() or held is None or not (held.job.held or held.is_finished):
            self.settle(tag, Outcome.RELEASE)
            return
        if self.defer(envelope, held, partial(self._deliver, consumer, envelope, revoked)):
            return
        held.ends_with_ack = held.is_finished
        task_id = messages.task_id(envelope)
        if task_id is not None and task_id in revoked:
            internals.mark_revoked(task_id)
        if consumer.no_ack:
            self.settle(tag, Outcome.FINISH)
        try:
            consumer.callback(envelope)
        except Exception:
            # The error ends the worker. Unless the attempt counts, this message would end every worker in turn.
            held.is_in_pool = held.is_finished  # A start record has no count, so it stays, and is buried.
            self.settle(tag, Outcome.RETRY)
            raise

    # ---- The thread of the outbox

    def _send(self, items: list[Settlement | Start]) -> list[Settlement | Start]:
        """Send the outcomes first, because a task that starts may block this process or kill it."""
        starts = [item for item in items if isinstance(item, Start)]
        settlements = [item for item in items if isinstance(item, Settlement)]
        unsent = send_settlements(self._store, [each for each in settlements if not each.held.is_finished])
        # A start whose outcome is unknown cannot commit after the job's settlement, so this finds its record.
        for settlement in settlements:
            if settlement.held.record is not None and settlement not in unsent:
                self._settle_record(settlement.held, settlement.held.record, settlement.outcome)
        starting = {start.held.queue_name for start in starts if not start.acks_late}
        self._send_ends(has_start=bool(starting))
        # A start deletes only the records of its own queue, and a busy worker has a start in every batch.
        if starting and time.monotonic() >= self._next_sweep:
            self._next_sweep = time.monotonic() + TUNING.sweep_seconds
            self.records.delete_ended(except_in=starting)
        return [*unsent, *send_starts(self._store, self.records, starts)]

    def _send_ends(self, has_start: bool) -> None:
        """Delete the records of ended tasks. They wait for one batch, because a start can share its commit."""
        have_waited, self._have_ends_waited = self._have_ends_waited, False
        if has_start or not self.records.has_ended:
            return
        if have_waited or self._is_closed:
            self.records.delete_ended()
        else:
            self._have_ends_waited = True
            self._outbox.add()

    def _settle_record(self, held: HeldJob, record: StartRecord, outcome: Outcome) -> None:
        if outcome is Outcome.FINISH:
            self.records.end(record)
        else:
            put_again(self._store, held)
        self._prefetch.release(1)


def _may_start(held: HeldJob) -> bool:
    """Whether a task may have started, or may still start, although its channel closes."""
    # A warm shutdown has waited for the pool, so a strategy has acknowledged all tasks that it has started.
    is_warm_shutdown = internals.is_stopping() and not internals.is_terminating()
    return held.is_in_pool or (held.ends_with_ack and not is_warm_shutdown)


def _result_ttl() -> float | None:
    """The TTL of the reply that is being published, or None if it does not expire."""
    seconds = internals.rpc_result_expires()
    return seconds if seconds is not None and 0 < seconds <= MAX_TTL_SECONDS else None
