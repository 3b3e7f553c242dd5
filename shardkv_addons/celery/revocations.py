"""Revocations that are stored in the cluster.

Celery keeps a revocation only in the memory of the running workers, and for three hours. A delayed task waits
in the cluster, so it can outlast both. Therefore the sender of a `revoke` command also writes a key for each
task, and a worker reads the keys of the tasks that it claims.
"""

from collections.abc import Iterable
from typing import Any

from shardkv import Batch
from shardkv_addons.celery.messages import MAX_DELAY_SECONDS
from shardkv_addons.celery.store import Store

REVOKING_COMMANDS = ("revoke", "terminate")


class Revocations:
    def __init__(self, store: Store, ttl: float) -> None:
        self._store = store
        self._ttl = ttl

    def note_delay(self, task_id: str, delay: float) -> None:
        """Record when a task is due, so that a revocation of it can last until then.

        Shorter delays need no record: a revocation outlasts them by at least half of its TTL.
        """
        if delay > self._ttl / 2:
            self._store.clerk.put(self._store.key("delayed", task_id), b"", ttl=delay)

    def add(self, command: dict[str, Any], batch: Batch) -> None:
        """If the remote control command revokes tasks, add their revocations to the batch."""
        if command.get("method") not in REVOKING_COMMANDS:
            return
        named = command["arguments"].get("task_id")  # A command names one task, several or none.
        if named is None:
            return
        is_several = isinstance(named, Iterable) and not isinstance(named, str)
        task_ids = [str(each) for each in named] if is_several else [str(named)]
        delay_keys = {task_id: self._store.key("delayed", task_id) for task_id in task_ids}
        delays = self._store.clerk.get_entries(delay_keys.values())
        for task_id, key in delay_keys.items():
            delay = delays[key]
            seconds_until_due = 0 if delay is None else min(delay.ttl or 0, MAX_DELAY_SECONDS)
            batch.put(self._store.key("revoked", task_id), b"", ttl=seconds_until_due + self._ttl)
