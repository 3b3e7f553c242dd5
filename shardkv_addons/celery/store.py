"""The part of a cluster that one Celery application uses: a clerk and a key prefix, both from a URL.

The URL is that of `ShardClerk.from_url`, with the further option `prefix`. Without hosts, it stands for
`ShardClerk.from_env`. These keys lie below the prefix:

    queues/QUEUE/…                  a `clerk.queue` of messages
    queues/QUEUE/in-progress/…      the start records of the running tasks without `acks_late`
    workers/WORKER                  the heartbeat of a worker, with a TTL
    bindings/EXCHANGE/QUEUE/KEY     a route, until it is unbound; that of a temporary queue has a TTL
    temporary/QUEUE/BINDING         that TTL in seconds, for the consumers that have not declared the queue
    exchanges/EXCHANGE              the type of a topic or fanout exchange, until the exchange is deleted
    broadcasts/EXCHANGE/KEY/ID      a command, a reply or an event, with a TTL
    revoked/TASK                    a revocation, with a TTL
    delayed/TASK                    a task with a distant ETA; it expires at that time
    attempts/QUEUE/JOB              the number of failures of a redelivered task, with a TTL
    reported/QUEUE/POSITION         marks a buried job whose failure has been reported
    buried/TASK                     marks its task until a worker claims it again, with a TTL
    burials/QUEUE                   the lock of the worker that is failing the queue's buried tasks
    results/TASK, groups/GROUP      results, until `result_expires`
    chords/GROUP/…                  the state of a chord, with a TTL
"""

import re
from dataclasses import dataclass
from functools import cache
from urllib.parse import quote, unquote_plus

from celery.exceptions import ImproperlyConfigured

from shardkv import Queue, ShardClerk
from shardkv_addons.celery.options import BrokerOptions

SCHEME = "shardkv://"
DEFAULT_PREFIX = "celery/"
_DATABASE_NUMBER = re.compile(r":\d+/\d+$")


@dataclass(frozen=True, slots=True)
class Store:
    clerk: ShardClerk
    prefix: str

    def key(self, *parts: str) -> str:
        """Join the parts below the prefix. They are escaped, so that no name reaches into another's keys."""
        return self.prefix + "/".join(quote(part, safe="@") for part in parts)

    def folder(self, *parts: str) -> str:
        """Return the prefix of all keys that begin with these parts."""
        return self.key(*parts, "")

    def queue(self, name: str, options: BrokerOptions) -> Queue[bytes]:
        return self.clerk.queue(
            self.key("queues", name), ttl=options.claim_ttl, max_attempts=options.max_attempts
        )


def open_store(url: object, setting: str) -> Store:
    """Return the store of the URL in Celery's `setting`. This contacts no server.

    Raises ImproperlyConfigured, whose message never contains a token.
    """
    if not isinstance(url, str) or not url.startswith(SCHEME):
        raise ImproperlyConfigured(f"{setting} must be a URL such as {SCHEME}127.0.0.1:7400")
    address, _, query = url.partition("?")
    prefixes, clerk_options = [], []
    for option in query.split("&") if query else ():
        name, _, value = option.partition("=")
        if name == "prefix":
            prefixes.append(unquote_plus(value))
        else:
            clerk_options.append(option)
    if len(prefixes) > 1 or "" in prefixes:
        raise ImproperlyConfigured(f"the option prefix in {setting} must appear once, and not be empty")
    if _DATABASE_NUMBER.search(address):
        raise ImproperlyConfigured(
            f"{setting} ends with a database number, as for Redis: remove it, and add ?prefix=PREFIX/ if "
            "several applications share the cluster"
        )
    try:
        clerk = _shared_clerk(address, "&".join(clerk_options))
    except ValueError as error:
        hint = ". Celery's URL also has the option prefix" if clerk_options else ""
        raise ImproperlyConfigured(f"{setting} is invalid: {error}{hint}") from None
    return Store(clerk, prefixes[0] if prefixes else DEFAULT_PREFIX)


@cache
def _shared_clerk(address: str, query: str) -> ShardClerk:
    """Celery opens many connections and backends. They share one clerk, which survives a fork."""
    if address == SCHEME and not query:
        return ShardClerk.from_env()
    return ShardClerk.from_url(f"{address}?{query}")
