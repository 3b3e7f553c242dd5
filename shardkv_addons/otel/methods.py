"""The table that says how each public method of the client is traced, or why it is not.

A `with` block and a subscript need no row, because they call one of these methods. Locks and transactions
identify their callers by the frames above their public methods, so a wrapper must not stand there. They are
traced at the private methods below, which also reaches functions that were decorated before `instrument()`.
"""

from collections.abc import Callable, Iterator
from functools import partial
from typing import NamedTuple

from shardkv import client
from shardkv.client.watches.feeds import Feed
from shardkv_addons.otel.calls import (
    AcquireCall,
    BatchCall,
    Call,
    CommitCall,
    Function,
    PrivateCall,
    ReleaseCall,
    Tracing,
    TransactionCall,
)
from shardkv_addons.otel.wrappers import wrap_background, wrap_call, wrap_eager, wrap_lazy


class Traced(NamedTuple):
    operation: str = "{}"  # The name of the span. The braces stand for the name of the method.
    wrap: Callable[..., Function] = wrap_call
    call: type[Call] = Call
    at: str = ""  # The private method that is wrapped instead of the public one.


# The reasons why a method has no span of its own.
LOCAL = "It sends nothing."
BUFFERED = "It only collects a write or a condition, which the commit or the batch sends."
DELEGATED = "It calls a traced method, whose span covers it."
LIFECYCLE = "It opens or closes a clerk or a stream, which is no operation on the database."
STREAMED = "It reads or awaits what a stream receives in the background."

CLERKS = (client.ShardClerk, client.AsyncShardClerk)
NAMESPACES = (client.Namespace, client.AsyncNamespace)
TRANSACTIONS = (client.Transaction, client.AsyncTransaction)
TRANSACTION_VIEWS = (client.NamespaceTransaction, client.AsyncNamespaceTransaction)
ATOMICS = (client.Atomic, client.AsyncAtomic, client.NamespaceAtomic, client.AsyncNamespaceAtomic)
BATCHES = (client.Batch, client.AsyncBatch)
SNAPSHOTS = (client.Snapshot, client.AsyncSnapshot, client.NamespaceSnapshot, client.AsyncNamespaceSnapshot)

# Each key of an inner dict has the names of some methods.
METHODS: dict[tuple[type, ...], dict[str, Traced | str]] = {
    (*CLERKS, *NAMESPACES): {
        "get exists ttl get_entry get_entries multi_get read_atomic count watch mirror": Traced(),
        "put append delete pop cas put_if_absent put_if delete_if incr expire": Traced(),
        "delete_range delete_prefix undo holder": Traced(),
        "scan scan_entries list_keys ttls history": Traced(wrap=wrap_lazy),
        "transact": DELEGATED,
        "atomic batch namespace queue lock register semaphore": LOCAL,
    },
    (client.ShardClerk, client.Namespace): {"snapshot": Traced()},
    (client.AsyncShardClerk, client.AsyncNamespace): {"snapshot": Traced(wrap=wrap_lazy)},
    CLERKS: {
        "limits settle": Traced(),
        "transactional": Traced("transaction", call=TransactionCall, at="_retry"),
        "answered_by_group transaction": LOCAL,
        "close from_env from_url": LIFECYCLE,
    },
    NAMESPACES: {"transactional": DELEGATED, "full_key within": LOCAL},
    (*TRANSACTIONS, *TRANSACTION_VIEWS): {
        "get get_many multi_get get_entry get_entries scan list_keys count incr": Traced("transaction.{}"),
        "put append delete add expire": BUFFERED,
    },
    TRANSACTIONS: {
        "commit": Traced("transaction.{}", call=CommitCall, at="_commit"),  # This is the block's end.
        "settle saw_one_moment": Traced("transaction.{}"),
        "require": BUFFERED,
    },
    ATOMICS: {
        "commit execute": Traced("atomic.{}"),
        "expect expect_absent expect_version require put append delete add expire": BUFFERED,
        "close": LOCAL,
    },
    (*BATCHES, client.NamespaceBatch): {"put append delete cas put_if_absent put_if incr expire": BUFFERED},
    BATCHES: {"execute": Traced("batch", call=BatchCall)},
    SNAPSHOTS: {
        "get get_entry multi_get count close": Traced("snapshot.{}"),
        "scan list_keys": Traced("snapshot.{}", wrap_lazy),
    },
    (client.Lock, client.AsyncLock): {
        "acquire": Traced("lock.{}", call=AcquireCall, at="_acquire"),
        "release": Traced("lock.{}", call=ReleaseCall, at="_release"),
        "update": Traced("lock.{}"),
    },
    (client.Queue, client.AsyncQueue): {
        "put reinstate": Traced("queue.{}", wrap_eager),
        "take wait finish retry release size stats purge put_back discard": Traced("queue.{}"),
        "buried": Traced("queue.{}", wrap_lazy),
        "close": Traced("queue.{}", call=PrivateCall, at="_close"),
    },
    (client.Mirror, client.AsyncMirror): {
        "put_if delete_if": Traced("mirror.{}"),
        "get get_entry keys values items wait": STREAMED,
        "begin close": LIFECYCLE,
    },
    (client.Watch,): {"next send": STREAMED, "close throw": LIFECYCLE},
    (client.AsyncWatch,): {"next asend": STREAMED, "close aclose athrow": LIFECYCLE},
}


class Patch(NamedTuple):
    owner: type
    name: str
    original: Function
    wrapper: Function


def make_patches(tracing: Tracing) -> Iterator[Patch]:
    """Yield a wrapper for each method that is traced. This changes no class."""
    for cls, name, how in rows():
        if isinstance(how, Traced):
            make_call = partial(how.call, tracing, how.operation.format(name))
            yield _patch(cls, how.at or name, partial(how.wrap, tracing=tracing, make_call=make_call))
    # Reading a watch or a mirror has no span, but may start its stream again, or resume it.
    yield _patch(Feed, "_call_on_loop", wrap_background)


def rows() -> Iterator[tuple[type, str, Traced | str]]:
    """Yield each class with the name of each of its methods, and with how that is traced or why it is not."""
    for classes, methods in METHODS.items():
        for names, how in methods.items():
            yield from ((cls, name, how) for cls in classes for name in names.split())


def _patch(cls: type, name: str, wrap: Callable[[Function], Function]) -> Patch:
    # The wrapper goes into the class that defines the method, because `pickle` looks for it there.
    owner = next(base for base in cls.__mro__ if name in vars(base))
    original = getattr(owner, name)
    return Patch(owner, name, original, wrap(original))
