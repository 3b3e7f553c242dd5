"""Redis and shardkv behind one interface, so that a scenario can disturb either. Both sync each write."""

import os
import signal
from contextlib import ExitStack, contextmanager
from itertools import count

import redis
from kombu import Connection

from tests.addons.celery.site import CLAIM_TTL, WAIT
from tests.helpers.real_redis import free_port, redis_server
from tests.helpers.waiting import until

QUEUE = "main"
TIMEOUT = 5  # The timeout of the clerks, in seconds.

_numbers = count()


@contextmanager
def paused(pid):
    """Suspend a process, or a process group if `pid` is negative."""
    os.kill(pid, signal.SIGSTOP)
    try:
        yield
    finally:
        os.kill(pid, signal.SIGCONT)


class ShardKV(ExitStack):
    """A fresh prefix in a cluster that has one replica."""

    may_crash_workers = False

    def __init__(self, cluster, claim_ttl=CLAIM_TTL):
        super().__init__()
        prefix = f"run-{next(_numbers)}/"
        self.url = f"shardkv://{cluster.controllers[0]}?prefix={prefix}&timeout={TIMEOUT}"
        self.settings = {"broker_transport_options": {"claim_ttl": claim_ttl}}
        self._claim_ttl = claim_ttl
        self._cluster = cluster
        self._clerk = self.enter_context(cluster.clerk(WAIT))
        self._queue = self._clerk.queue(f"{prefix}queues/{QUEUE}")
        self._records = f"{prefix}queues/{QUEUE}/in-progress/"

    def waiting_and_held(self):
        stats = self._queue.stats()
        return stats.waiting, stats.running

    def has_unfinished_tasks(self):
        """Whether tasks wait, are held, or have started without `acks_late` and have no outcome yet."""
        return any(self.waiting_and_held()) or self._clerk.count(prefix=self._records) > 0

    def stalled(self):
        return self._cluster.pause_leader()

    @contextmanager
    def down(self):
        self._cluster.kill_leader()
        try:
            yield
        finally:
            self._cluster.up()

    def outlast_claims(self):
        """Wait until the claims that nobody renews have expired, by the group's own clock."""
        self._clerk.put("canary", "", ttl=1.5 * self._claim_ttl)
        until(lambda: self._clerk.get("canary") is None, poll_seconds=0.2)

    def return_held_tasks(self):
        """They return by themselves."""


class Redis(ExitStack):
    """A fresh server, with Celery's default visibility timeout of an hour."""

    may_crash_workers = True  # With kombu 5.7, a worker that holds tasks can exit when it loses the server.

    def __init__(self, directory):
        super().__init__()
        self._directory, self._port = directory, free_port()
        self.url = f"redis://127.0.0.1:{self._port}"
        self.settings = {"broker_transport": "redis", "broker_transport_options": {}}
        self._start()

    def _start(self):
        options = ["--port", self._port, "--dir", self._directory]
        self.enter_context(redis_server(*options, "--appendonly", "yes", "--appendfsync", "always"))
        self._client = self.enter_context(redis.Redis("127.0.0.1", self._port, socket_timeout=WAIT))

    def waiting_and_held(self):
        return tuple(self._client.pipeline().llen(QUEUE).hlen("unacked").execute())

    def has_unfinished_tasks(self):
        return any(self.waiting_and_held())

    def stalled(self):
        return paused(self._client.info()["process_id"])

    @contextmanager
    def down(self):
        self.close()
        yield
        self._start()

    def outlast_claims(self):
        """No scenario lasts as long as the visibility timeout."""

    def return_held_tasks(self):
        """Do what a worker does once the visibility timeout has passed."""
        with Connection(self.url) as connection:
            for tag in self._client.hkeys("unacked"):
                connection.default_channel.qos.restore_by_tag(tag)
