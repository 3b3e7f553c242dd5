"""The bootstep that a worker gets if shardkv is its broker. It does what a transport alone cannot do."""

import logging
import threading
from typing import Any

from celery import bootsteps
from celery.exceptions import ImproperlyConfigured

from shardkv_addons.celery import internals
from shardkv_addons.celery.burials import Burials
from shardkv_addons.celery.start_records import StartRecords
from shardkv_addons.celery.strategies import OwnStrategies
from shardkv_addons.celery.task_starter import TaskStarter
from shardkv_addons.celery.transport import Transport

# A buried task fails within this share of `claim_ttl`.
BURIAL_CHECK_SHARE = 1 / 3
# Within this time, a worker notices what no callback reports (`TaskStarter.audit`, `OwnStrategies.wake`).
DISPATCH_CHECK_SECONDS = 0.5

log = logging.getLogger("shardkv.celery.worker")


def prepare_worker(sender: Any, **_: Any) -> None:
    """Handle Celery's signal `worker_init`, whose sender is the worker."""
    if isinstance(sender.app.connection_for_read().transport, Transport):
        sender.app.steps["consumer"].add(WorkerStep)
        internals.allow_mingle(Transport.driver_type)


def check_step(sender: Any, **_: Any) -> None:
    """Handle Celery's signal `worker_ready`, whose sender is the worker's consumer."""
    is_ours = isinstance(sender.connection.transport, Transport)
    if is_ours and not any(isinstance(step, WorkerStep) for step in sender.steps):
        log.error(
            "this worker runs without shardkv's step, so its tasks can repeat, and buried ones do not fail. "
            "This version of Celery may not be compatible with shardkv"
        )


class WorkerStep(bootsteps.StartStopStep):
    """Installs `TaskStarter`, sends heartbeats, fails buried tasks, and hides the token from `inspect stats`.

    Each method gets the worker's consumer.
    """

    requires = ("celery.worker.consumer.tasks:Tasks",)

    def __init__(self, consumer: Any, **kwargs: Any) -> None:
        super().__init__(consumer, **kwargs)
        internals.check_worker(consumer)
        self._stopped = threading.Event()
        event_exchange = consumer.app.conf.event_exchange
        if event_exchange != internals.broker_of(consumer).transport.options.event_exchange:
            raise ImproperlyConfigured(
                f"the setting event_exchange is {event_exchange!r}, which shardkv must know too: set "
                "event_exchange in broker_transport_options to the same name"
            )
        self._starter = TaskStarter(consumer)
        self._dispatch_check: Any = None
        self._records: StartRecords | None = None
        self._has_shut_down = threading.Event()
        internals.route_requests(consumer, self._starter.submit)

    def start(self, consumer: Any) -> None:
        self._stopped = threading.Event()  # The thread of an earlier start keeps the old event.
        transport = consumer.connection.transport
        tasks = consumer.task_consumer.channel.task_queues
        tasks.records = self._records = self._records or self._begin_heartbeats(transport)
        self._starter.connect(tasks)
        strategies = OwnStrategies(consumer.task_consumer.channel, consumer.app)
        tasks.defer = strategies.defer

        def check_waiting_tasks() -> None:
            tasks.call_soon(self._starter.audit)
            strategies.wake()

        self._dispatch_check = consumer.timer.call_repeatedly(DISPATCH_CHECK_SECONDS, check_waiting_tasks)
        burials = Burials(transport.store, transport.options, consumer, consumer.task_consumer.channel)
        tasks.on_put_back = burials.withdraw_failure
        interval = transport.options.claim_ttl * BURIAL_CHECK_SHARE
        arguments = burials, consumer.task_consumer, interval, self._stopped
        threading.Thread(
            target=_check_queues, args=arguments, name="shardkv-celery-burials", daemon=True
        ).start()

    def _begin_heartbeats(self, transport: Transport) -> StartRecords:
        """They go on after `stop`, because tasks still run during a reconnection or a warm shutdown."""
        records = StartRecords(transport.store)
        arguments = transport.options.claim_ttl, self._has_shut_down
        threading.Thread(
            target=records.send_heartbeats, args=arguments, name="shardkv-celery-heartbeat", daemon=True
        ).start()
        return records

    def stop(self, consumer: Any) -> None:
        self._stopped.set()
        self._starter.stop()
        if self._dispatch_check is not None:
            self._dispatch_check.cancel()

    def shutdown(self, consumer: Any) -> None:
        self.stop(consumer)
        self._has_shut_down.set()

    def info(self, consumer: Any) -> dict[str, Any]:
        """Replace the entry of Celery's connection step, whose host name is the whole URL."""
        broker = internals.broker_of(consumer).info()
        broker["hostname"] = internals.broker_of(consumer).as_uri()
        del broker["password"]
        return {"broker": broker}


def _check_queues(burials: Burials, task_consumer: Any, interval: float, stopped: threading.Event) -> None:
    while not stopped.wait(interval):
        for queue in task_consumer.queues:
            for check in (burials.bury_tasks_of_lost_workers, burials.fail_buried_tasks):
                try:
                    check(queue.name)
                except Exception as error:  # The next check tries again.
                    log.warning("cannot check queue %r for buried tasks: %r", queue.name, error)
