"""kombu's transport: one connection to the broker, with its channels.

It is asynchronous. Background threads talk to the cluster and outlast its outages, so a worker's event loop
neither waits for a task to be claimed or acknowledged, nor has to reconnect.
"""

import os
from functools import partial
from typing import Any

from celery.exceptions import ImproperlyConfigured
from kombu.transport import virtual

import shardkv
from shardkv_addons.celery.channel import Channel
from shardkv_addons.celery.errors import RetriesEnded
from shardkv_addons.celery.inbox import Inbox
from shardkv_addons.celery.masking import without_token
from shardkv_addons.celery.options import broker_options
from shardkv_addons.celery.outages import OUTAGE_ERRORS
from shardkv_addons.celery.publications import prepare
from shardkv_addons.celery.replies import ReplyConsumer
from shardkv_addons.celery.routes import Routes
from shardkv_addons.celery.store import open_store
from shardkv_addons.celery.temporary_queues import TemporaryQueues


class Transport(virtual.Transport):
    """The transport for `shardkv://` URLs. Raises ImproperlyConfigured for invalid settings."""

    can_parse_url = True  # kombu then passes the whole URL as the host name.
    driver_type = driver_name = "shardkv"
    connection_errors = (*virtual.Transport.connection_errors, *OUTAGE_ERRORS, RetriesEnded)
    implements = virtual.Transport.implements.extend(
        asynchronous=True, exchange_type=frozenset({"direct", "topic", "fanout"})
    )

    def __init__(self, client: Any, **kwargs: Any) -> None:
        _reject_foreign_settings(client)
        self.options = broker_options(client.transport_options)
        self.store = open_store(client.hostname, "broker_url")
        super().__init__(client, **kwargs)
        self.temporary_queues = TemporaryQueues(Routes(self.store))
        # The backend `rpc://` opens a connection for this one consumer, which then replaces the inbox.
        self.reply_consumer: ReplyConsumer | None = None
        self._inbox = Inbox()
        self._pid = os.getpid()
        self._loop: Any = None  # The worker's event loop, if this connection is registered with it.

    def driver_version(self) -> str:
        return shardkv.__version__

    def as_uri(self, uri: str, include_password: bool = False, mask: str = "**") -> str:
        return uri if include_password else without_token(uri, mask)

    def establish_connection(self) -> Transport:
        """Read a key, so that a wrong address, login or prefix is an error now, and not an idle worker."""
        try:
            prepare(partial(self.store.clerk.get, self.store.folder("queues")))
        except shardkv.PermissionDenied as error:
            advice = f"All keys begin with {self.store.prefix!r}, which the URL's option prefix changes"
            raise shardkv.PermissionDenied(f"{error}. {advice}") from None
        return self

    def create_channel(self, connection: Any) -> Channel:
        channel = Channel(connection, self.store, self.options, self._inbox)
        self.channels.append(channel)
        return channel

    def close_connection(self, connection: Any) -> None:
        if self._pid != os.getpid():  # A forked child shares the event loop's poller with its parent.
            return
        super().close_connection(connection)
        self.unregister_from_event_loop(connection, self._loop)
        self._inbox.close()
        self.temporary_queues.close()

    def register_with_event_loop(self, connection: Any, loop: Any) -> None:
        # An iteration of the loop costs about as much as a delivery, so each runs several.
        loop.add_reader(self._inbox.readable_socket(), self._inbox.deliver_waiting)
        self._loop = loop

    def unregister_from_event_loop(self, connection: Any, loop: Any) -> None:
        if self._loop is not None:
            self._loop.remove(self._inbox.readable_socket())
            self._loop = None

    def drain_events(self, connection: Any, timeout: float | None = None) -> None:
        source = self.reply_consumer or self._inbox
        if not source.deliver_one(timeout):
            raise TimeoutError("no message arrived before the timeout")


def _reject_foreign_settings(client: Any) -> None:
    """Reject the settings for other brokers that would otherwise be ignored."""
    if client.ssl:
        raise ImproperlyConfigured(
            "shardkv does not use broker_use_ssl: remove it, and add tls_cert, tls_key and tls_ca to the URL"
        )
    if client.userid or client.password:
        raise ImproperlyConfigured(
            "shardkv does not use broker_user and broker_password: remove them, and add user and token_file "
            "to the URL"
        )
    if client.alt:
        raise ImproperlyConfigured(
            "shardkv takes one URL as broker_url: list the controllers in it, as in shardkv://a:7400,b:7400"
        )
