"""Finds the consumers that a queue has in this process, so that `basic_get` can reach what they have claimed.

A consumer claims messages in the background, even while nobody drains its connection. The result backend
`rpc://` has such a consumer shortly after `get()`, and polls the same queue on another connection for
`ready()`. So a poll first makes a local consumer give back a message that still waits in its inbox.
"""

import os
import threading
from typing import Protocol
from weakref import WeakSet, WeakValueDictionary

from shardkv_addons.celery.store import Store


class Claimant(Protocol):
    def give_back_one(self, name: str) -> bool:
        """Release the queue's oldest undelivered message, and return whether there was one."""


class LocalConsumers:
    """The channels that consume one queue, or have done so."""

    def __init__(self) -> None:
        # Consumers and polls hold this lock while they claim. So a poll misses no message that is on its way to
        # an inbox, and no local consumer takes the message that was given back. It also guards `claimants`.
        self.claiming = threading.Lock()
        self.claimants: WeakSet[Claimant] = WeakSet()
        # Setting this asks the latest consumer of `rpc://` to stop as soon as it is idle (`replies.py`).
        self.superseded = threading.Event()


_by_queue: WeakValueDictionary[tuple[Store, str], LocalConsumers] = WeakValueDictionary()
_lock = threading.Lock()


def local_consumers(store: Store, name: str) -> LocalConsumers:
    """Return the queue's entry, which lasts as long as a caller keeps it."""
    with _lock:
        return _by_queue.setdefault((store, name), LocalConsumers())


def _forget_the_parent() -> None:
    """A forked child has none of its parent's consumers, and may have inherited a lock that is held."""
    global _by_queue, _lock
    _by_queue, _lock = WeakValueDictionary(), threading.Lock()


if hasattr(os, "register_at_fork"):
    os.register_at_fork(after_in_child=_forget_the_parent)
