"""Small tools of the in-process tests."""

from contextlib import contextmanager

from celery._state import _task_stack
from celery.app.task import Context
from kombu import Consumer, Queue

from tests.addons.celery.site import WAIT


class Receiver:
    """A consumer that collects its messages without acknowledging them."""

    def __init__(self, connection, *queues: Queue | str, prefetch: int = 0, no_ack: bool = False) -> None:
        self.connection = connection
        self.channel = connection.channel()
        self.channel.basic_qos(0, prefetch)
        self._messages = []
        declared = [Queue(each) if isinstance(each, str) else each for each in queues]
        self.consumer = Consumer(self.channel, declared, on_message=self._messages.append, no_ack=no_ack)
        self.consumer.consume()

    def next(self):
        while not self._messages:
            self.connection.drain_events(timeout=WAIT)
        return self._messages.pop(0)


def send(app):
    return app.tasks["echo"].delay(None)


def reply(app, result, value, state="SUCCESS"):
    """Do what the task's worker would."""
    request = Context(id=result.id, reply_to=app.thread_oid, correlation_id=result.id)
    app.backend.store_result(result.id, value, state, request=request)


def stats(app, name: str = "celery"):
    transport = app.connection().transport
    return transport.store.queue(name, transport.options).stats()


def keys(clerk, prefix: str = "") -> list[str]:
    return [key.decode() for key in clerk.scan(prefix=f"celery/{prefix}", keys_only=True)]


def records(clerk) -> list[str]:
    """Return the keys of the start records."""
    return keys(clerk, "queues/celery/in-progress/")


@contextmanager
def inside_task(app, **request):
    """Make this thread look as if a worker ran a task on it."""
    task = app.tasks["add"]
    task.push_request(called_directly=False, **request)
    _task_stack.push(task)
    try:
        yield
    finally:
        _task_stack.pop()
        task.pop_request()
