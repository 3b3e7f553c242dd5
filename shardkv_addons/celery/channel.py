"""kombu's channel: it maps the operations of AMQP to task queues and broadcasts.

An exchange's name and type decide which of the two carries its messages (`ExchangeRole`).

kombu is Celery's messaging library. A producer publishes a message to an *exchange*, and *bindings* say which
queues get it (`routes.py`). A task queue stores a message until one consumer acknowledges it (`queues.py`). A
*broadcast* goes to all current subscribers, and needs no acknowledgement (`broadcasts.py`).

    role      exchange                         carries                    `basic_publish`
    EVENTS    the option `event_exchange`      monitoring events          sends in the background
    REPLIES   reply.NAMESPACE.pidbox           replies to commands        sends in the background
    COMMANDS  NAMESPACE.pidbox, a fanout       commands such as `revoke`  waits for the cluster
    FANOUT    any other fanout                 tasks for every worker     waits for the cluster
    QUEUES    all others, and the default one  tasks for one worker       waits for the cluster

`store.py` lists the keys. A *folder* is a key prefix that ends with "/". `outlast_outage_in_task` repeats a
call during an outage of the cluster, but only inside a running task (`outages.py`). `publications.py` sees to
it that no message is stored twice.
"""

import logging
import os
from collections.abc import Callable
from contextvars import ContextVar
from enum import Enum, auto
from functools import cache, partial
from typing import Any, NamedTuple

from kombu import serialization, uuid
from kombu.transport import virtual

from shardkv import BatchDenied, PermissionDenied, ShardKVError
from shardkv_addons.celery import messages
from shardkv_addons.celery.broadcasts import BackgroundPublisher, Subscription, add_broadcast, put_broadcast
from shardkv_addons.celery.errors import BroadcastFailed, PublicationFailed, TooLarge
from shardkv_addons.celery.inbox import Inbox
from shardkv_addons.celery.internals import RpcCaller
from shardkv_addons.celery.messages import Envelope
from shardkv_addons.celery.options import BrokerOptions
from shardkv_addons.celery.outages import outlast_outage_in_task
from shardkv_addons.celery.publications import Publication, Write, prepare, raise_earlier_failure
from shardkv_addons.celery.queues import TaskQueues
from shardkv_addons.celery.replies import ReplyConsumer
from shardkv_addons.celery.revocations import Revocations
from shardkv_addons.celery.routes import Route, Routes
from shardkv_addons.celery.settlements import Outcome
from shardkv_addons.celery.store import Store
from shardkv_addons.celery.temporary_queues import TemporaryQueues

log = logging.getLogger("shardkv.celery.channel")

# The id of this thread's last command that expects replies. kombu sends a command on one connection, and then
# collects its replies on another.
_awaited_ticket: ContextVar[str | None] = ContextVar("awaited_ticket", default=None)


class DeclaredQueue(NamedTuple):
    """AMQP's reply to the declaration of a queue."""

    queue: str
    message_count: int
    consumer_count: int


class ExchangeRole(Enum):
    QUEUES = auto()  # The exchange routes messages into queues. All other roles are broadcasts.
    FANOUT = auto()
    COMMANDS = auto()
    REPLIES = auto()
    EVENTS = auto()


class Channel(virtual.Channel):
    """One channel of a connection (`transport.py`).

    The inherited `self.state` has the exchanges and bindings that were declared in this process, in memory.
    `self._routes` has those that are stored in the cluster, for all producers.
    """

    supports_fanout = True  # The base class then passes each new binding to `_queue_bind`.
    from_transport_options = ()

    def __init__(self, connection: Any, store: Store, options: BrokerOptions, inbox: Inbox) -> None:
        super().__init__(connection)
        self._store = store
        self._options = options
        self._inbox = inbox
        self._pid = os.getpid()
        self._routes = Routes(store)
        self._temporary: TemporaryQueues = connection.temporary_queues
        self._revocations = Revocations(store, options.revocation_ttl)
        self._tasks = TaskQueues(store, options, inbox)
        self._background = BackgroundPublisher(store)
        # The functions that end a consumer, by its tag.
        self._stops: dict[str, list[Callable[[], object]]] = {}

    @property
    def task_queues(self) -> TaskQueues:
        return self._tasks

    def close(self) -> None:
        # A forked child has none of the channel's threads, and its parent still holds the tasks.
        if self.closed or self._is_inherited():
            return
        for consumer_tag in list(self._stops):
            self.basic_cancel(consumer_tag)
        self._tasks.close()
        self._background.close()
        super().close()

    def _is_inherited(self) -> bool:
        """Whether this process is a forked child of the one that opened the channel."""
        return self._pid != os.getpid()

    # ---- Exchanges and bindings

    def _role(self, exchange: str) -> ExchangeRole:
        if exchange == self._options.event_exchange:
            return ExchangeRole.EVENTS
        # `kombu.pidbox.Mailbox` names its exchanges NAMESPACE.pidbox and reply.NAMESPACE.pidbox.
        if exchange.startswith("reply.") and exchange.endswith(".pidbox"):
            return ExchangeRole.REPLIES
        if self.typeof(exchange).type != "fanout":
            return ExchangeRole.QUEUES
        return ExchangeRole.COMMANDS if exchange.endswith(".pidbox") else ExchangeRole.FANOUT

    def _broadcast_folder(self, exchange: str, routing_key: str) -> str:
        """A reply has one recipient. All subscribers of another exchange watch the same keys."""
        recipient = routing_key if self._role(exchange) is ExchangeRole.REPLIES else "all"
        return self._store.folder("broadcasts", exchange, recipient)

    def _queue_bind(self, exchange: str, routing_key: str, pattern: str | None, queue: str) -> None:
        role = self._role(exchange)
        kind = self.typeof(exchange).type
        try:
            if role is ExchangeRole.QUEUES:
                prepare(partial(self._temporary.bind, exchange, (routing_key, pattern, queue)))
            if role in (ExchangeRole.QUEUES, ExchangeRole.FANOUT) and kind != "direct":
                prepare(partial(self._routes.set_type, exchange, kind))
        except BaseException:
            # The base class has already noted the binding, and would skip the next attempt to store it.
            self.state.binding_delete(queue, exchange, routing_key)
            raise

    def queue_unbind(self, queue: str, exchange: str, routing_key: str = "", **kwargs: Any) -> None:
        self.state.binding_delete(queue, exchange, routing_key)
        self._temporary.unbind(exchange, queue, routing_key)

    def get_table(self, exchange: str) -> list[Route]:
        return prepare(partial(self._routes.table, exchange))

    def exchange_delete(self, exchange: str, *args: Any, **kwargs: Any) -> None:
        self._routes.delete_exchange(exchange)
        self.state.exchanges.pop(exchange, None)

    # ---- Queues

    def prepare_queue_arguments(self, arguments: dict[str, Any], **kwargs: Any) -> dict[str, Any]:
        """Pass a queue's `expires` on to `queue_declare`, in milliseconds as in AMQP."""
        expires = kwargs.get("expires")
        return {**arguments, "x-expires": 1000 * float(expires)} if expires else arguments

    def queue_declare(self, queue: str | None = None, passive: bool = False, **kwargs: Any) -> Any:
        """Count the messages only on request, because every producer declares its queue."""
        name = queue or f"amq.gen-{uuid()}"
        arguments = kwargs.get("arguments") or {}
        expires = float(arguments.get("x-expires") or 0) / 1000
        is_exclusive = bool(kwargs.get("exclusive"))
        if expires or is_exclusive or kwargs.get("auto_delete"):
            self._temporary.declare(name, expires, is_exclusive)
            prepare(partial(self._temporary.renew, name))
        return DeclaredQueue(name, self._size(name) if passive else 0, 0)

    def queue_delete(self, queue: str, if_unused: bool = False, if_empty: bool = False, **kwargs: Any) -> None:
        if if_empty and self._size(queue):
            return
        self._temporary.forget(queue)
        self._routes.unbind_queue(queue)
        self._purge(queue)
        self.state.queue_bindings_delete(queue)

    def after_reply_message_received(self, queue: str) -> None:
        """Delete the replies that were collected, or the caller's next command would receive them again."""
        for exchange, routing_key, _ in self.state.queue_bindings(queue):
            if self._role(exchange) is ExchangeRole.REPLIES:
                self._store.clerk.delete_prefix(self._broadcast_folder(exchange, routing_key))
        self.state.queue_bindings_delete(queue)

    def _size(self, queue: str) -> int:
        return self._tasks.queue(queue).size()

    def _purge(self, queue: str) -> int:
        return self._tasks.queue(queue).purge()

    # ---- Publishing

    def basic_publish(self, message: Envelope, exchange: str, routing_key: str, **kwargs: Any) -> None:
        raise_earlier_failure(message)
        if exchange and exchange not in self.state.exchanges:
            # Celery's producers do not declare the exchange of a `Broadcast` queue, or one given by name.
            kind = prepare(partial(self._routes.type_of, exchange))
            if kind != "direct":
                self.exchange_declare(exchange, kind, durable=True)
        role = self._role(exchange) if exchange else ExchangeRole.QUEUES
        command = _decode_command(message) if role is ExchangeRole.COMMANDS else {}
        self._inplace_augment_message(message, exchange, routing_key)
        if message["properties"].get("priority"):
            _warn_of_priorities()
        if role is ExchangeRole.QUEUES:
            self._enqueue(message, exchange, routing_key)
            return
        folder = self._broadcast_folder(exchange, routing_key)
        if role is ExchangeRole.FANOUT:
            self._fan_out(folder, message)
        elif role is ExchangeRole.COMMANDS or self._is_inherited():
            if "ticket" in command:
                _awaited_ticket.set(command["ticket"])
            # Only the reads are repeated. A failed write raises BatchError, which does not count as an outage.
            outlast_outage_in_task(partial(self._broadcast, folder, message, command))
        else:
            self._background.publish(folder, message)

    def _enqueue(self, message: Envelope, exchange: str, routing_key: str) -> None:
        """Add a job to each queue of the message."""
        if exchange:
            lookup = partial(
                self.typeof(exchange).lookup, exchange=exchange, routing_key=routing_key, default=None
            )
            prepare(partial(self._temporary.renew_routes_to, exchange, lookup))
        queues = self._lookup(exchange, routing_key) if exchange else [routing_key]
        writes: list[Write] = [partial(self._tasks.put, queue, message) for queue in queues]
        Publication(self._store.clerk, message).send(writes)
        task_id = messages.task_id(message)
        if task_id is None:
            return
        delay = messages.seconds_until_eta(message)
        try:
            outlast_outage_in_task(partial(self._revocations.note_delay, task_id, delay))
        except ShardKVError as error:  # If this reached kombu, it would publish the task again.
            log.warning("task %s is sent, but a revocation of it may expire before its ETA: %s", task_id, error)

    def _put(self, queue: str, message: Envelope, **kwargs: Any) -> None:
        self._enqueue(message, "", queue)

    def _fan_out(self, folder: str, message: Envelope) -> None:
        """Write a task for all workers. As for a command, a failed write raises a BatchError."""
        write = partial(put_broadcast, self._store.clerk, folder, message)
        try:
            Publication(self._store.clerk, message).send([write])
        except TooLarge:
            raise
        except PermissionDenied as error:
            raise BatchDenied([error]) from error
        except ShardKVError as error:
            cause = error.__cause__ if isinstance(error, PublicationFailed) else error
            assert isinstance(cause, ShardKVError), "a publication fails only because of the clerk's error"
            raise BroadcastFailed([cause]) from cause

    def _broadcast(self, folder: str, message: Envelope, command: dict[str, Any]) -> None:
        """Write the broadcast. A command that revokes tasks also stores that (`revocations.py`)."""
        try:
            with self._store.clerk.batch() as batch:
                self._revocations.add(command, batch)
                add_broadcast(batch, folder, message)
        except TooLarge as error:
            # A starting worker greets the others with all revocations that it knows. An error would stop it.
            if command.get("method") != "hello":
                raise
            log.warning("this worker starts without synchronizing with the others: %s", error)

    # ---- Consuming

    def basic_qos(self, prefetch_size: int = 0, prefetch_count: int = 0, apply_global: bool = False) -> None:
        super().basic_qos(prefetch_size, prefetch_count, apply_global)
        self._tasks.set_prefetch_limit(prefetch_count)

    def basic_consume(
        self, queue: str, no_ack: bool, callback: Callable[[Any], None], consumer_tag: str, **kwargs: Any
    ) -> None:
        def deliver(envelope: Envelope) -> None:
            callback(self.Message(envelope, channel=self))

        stops = self._stops.setdefault(consumer_tag, [])
        caller = RpcCaller.behind(callback)
        if caller is not None and no_ack:
            stops.append(self._consume_replies(queue, deliver, caller))
            return
        routing_keys: dict[str, list[str]] = {}
        for exchange, routing_key, _ in self.state.queue_bindings(queue):
            routing_keys.setdefault(exchange, []).append(routing_key)
        stops.append(self._temporary.hold(queue, has_own_bindings=bool(routing_keys)))
        roles = {exchange: self._role(exchange) for exchange in routing_keys}
        for exchange, role in roles.items():
            if role is not ExchangeRole.QUEUES:
                stops.append(self._subscribe(queue, exchange, routing_keys[exchange], deliver))
        # A task can also be sent to a queue by its name. Only Celery's own broadcasts never are.
        carries_tasks = any(role in (ExchangeRole.QUEUES, ExchangeRole.FANOUT) for role in roles.values())
        if carries_tasks or not roles:
            stops.append(self._tasks.consume(queue, deliver, no_ack))

    def _consume_replies(
        self, queue: str, deliver: Callable[[Envelope], None], caller: RpcCaller
    ) -> Callable[[], None]:
        """Deliver the results of `rpc://` while the connection is drained. Return a function that stops."""
        transport = self.connection
        consumer = transport.reply_consumer = ReplyConsumer(self._store, self._options, queue, deliver, caller)

        def stop() -> None:
            transport.reply_consumer = None
            consumer.stop()

        return stop

    def _subscribe(
        self, queue: str, exchange: str, routing_keys: list[str], deliver: Callable[[Envelope], None]
    ) -> Callable[[], None]:
        """Deliver the exchange's broadcasts that match `routing_keys`. Return a function that stops."""
        kind = self.typeof(exchange)
        table = [kind.prepare_bind(queue, exchange, routing_key, None) for routing_key in routing_keys]
        awaited_ticket = _awaited_ticket.get() if self._role(exchange) is ExchangeRole.REPLIES else None

        def deliver_if_bound(envelope: Envelope) -> bool:
            routing_key = envelope["properties"]["delivery_info"].get("routing_key") or ""
            if not kind.lookup(table, exchange, routing_key, None):
                return False
            deliver(envelope)
            # kombu sets a late reply to an earlier command aside. It must not use up the caller's `limit`.
            return awaited_ticket is None or envelope["headers"].get("ticket", awaited_ticket) == awaited_ticket

        folder = self._broadcast_folder(exchange, routing_keys[0])
        subscription = Subscription(self._store, folder, self._inbox, deliver_if_bound)
        # A new worker must not obey an old `shutdown`. But a caller subscribes to replies only after it has
        # sent its command, when some may have arrived.
        subscription.start(skip_existing=self._role(exchange) is not ExchangeRole.REPLIES)
        return subscription.stop

    def basic_cancel(self, consumer_tag: str) -> None:
        """Stop the consumer without waiting, because Celery calls this in a signal handler."""
        for stop in self._stops.pop(consumer_tag, ()):
            stop()

    def basic_get(self, queue: str, no_ack: bool = False, **kwargs: Any) -> Any:
        self._temporary.renew(queue)
        if not any(self.state.queue_bindings(queue)):
            self._temporary.renew_stored(queue)
        envelope = self._tasks.get(queue)
        if envelope is None:
            return None
        message = self.Message(envelope, channel=self)
        if no_ack:
            self.basic_ack(message.delivery_tag)
        return message

    def basic_ack(self, delivery_tag: str, multiple: bool = False) -> None:
        self._tasks.settle(delivery_tag, Outcome.FINISH)

    def basic_reject(self, delivery_tag: str, requeue: bool = False) -> None:
        if requeue:
            self._tasks.requeue(delivery_tag)
        else:
            self._tasks.settle(delivery_tag, Outcome.FINISH)

    def basic_recover(self, requeue: bool = False) -> None:
        raise NotImplementedError("shardkv does not support basic_recover: close the channel instead")


@cache
def _warn_of_priorities() -> None:
    """The cache limits this to one warning per process."""
    log.warning(
        "shardkv ignores the priority of a task: send urgent tasks to a separate queue that has its own workers"
    )


def _decode_command(message: Envelope) -> dict[str, Any]:
    """Decode a command that this process has just serialized, so its format can be trusted."""
    content_type = message["content-type"]
    command = serialization.loads(
        message["body"], content_type, message["content-encoding"], accept=[content_type]
    )
    return command if isinstance(command, dict) else {}
