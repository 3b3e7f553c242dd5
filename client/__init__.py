"""The client library: `ShardClerk`, `AsyncShardClerk`, and their errors.

Applications use `from shardkv import ShardClerk`. In a checkout, `from client import ShardClerk` gives the same
class.

The API. Begin with `keys.py`, and follow its `put` through the layers below:

    clerk.py            `AsyncShardClerk`, with its parts: `keys.py` to `namespace_api.py`, and the driver
    keys.py             get, put, scan and the other calls on keys and ranges
    transactions.py     transactions
    snapshots/api.py    read snapshots
    queues/api.py       work queues
    undo/api.py         undo
    namespace_api.py    typed views of a key prefix; `comparison.py` compares their values
    locks.py            the objects that `lock`, `semaphore` and `register` return
    watching.py         the iterators that `watch` returns
    mirror.py           the local cache that `mirror` returns
    codecs.py           the codecs of namespaces; `typed_json.py` has the one for models and dataclasses
    type_schema.py      the aliases and excluded fields of such a type
    errors.py           the exceptions
    generics.py         the type variables of keys and values

`scripts/unasync.py` generates the blocking API in `_sync/` from `clerk.py` and its parts, so `ShardClerk` is in
`_sync/clerk.py`. Each generated file names the file to edit instead. `_sync/driver.py` is written by hand.

The layers below the API, in the order in which a call passes them:

    requests.py         checks the arguments, and builds operations
    operations.py       defines an operation, and the sessions by which servers recognize a retried write
    _async/driver.py    passes an operation to the core, and waits for it; `_sync/driver.py` does so for threads
    core.py             admits the operation, and passes it to the table, the transport and the deadlines
    operation_table.py  keeps it until it ends, and orders the writes to each key
    transport/          routes it, sends it in a frame with others, handles the reply, and retries it
    deadlines.py        times it out

The protocols of transactions are in `txn/`, and those of locks and watches in `coordination/`. Other calls
have their logic in these files:

    entries.py          reads a value together with its TTL
    pipelining.py       executes a batch of writes with one waiter
    namespaces.py       translates the keys and values of a namespace
    fan_out.py          cuts a range read into pieces along the shards; `counting.py` counts keys in rounds
    empty_shards.py     lets a scan or a deletion skip a long run of empty shards
    listing.py          lists one level of a key hierarchy
    history.py          merges the groups' change logs
    history_survey.py   finds the groups whose logs are needed; `history_plan.py` chooses the part of each log

These support the clerk as a whole:

    endpoint.py         reads the connection settings from arguments, a URL or the environment
    limits.py           learns the servers' size limits
    legacy.py           has the fallbacks for older servers
    waiting.py          lets a blocking call wait for the background thread
    finalizers.py       frees what an interrupted caller has left behind
    forks.py            detects a fork
    internal.py         is what the gateway, the proxies and the commands use beyond the public API

The `.pyi` files have no code. They show type checkers the former paths of modules (`shardkv/_former_paths.py`).
"""

import sys

from shardkv._former_paths import register_former_paths
from shardkv.client._sync.clerk import ShardClerk
from shardkv.client._sync.keys import Batch
from shardkv.client._sync.namespaces import Namespace, NamespaceAtomic, NamespaceSnapshot, NamespaceTransaction
from shardkv.client._sync.queues import Queue
from shardkv.client._sync.snapshots import Snapshot
from shardkv.client._sync.transactions import Atomic, Transaction
from shardkv.client.change_history.pager import PastChange
from shardkv.client.clerk import AsyncShardClerk
from shardkv.client.coordination.locks import AsyncLock, Holder, Lock
from shardkv.client.entries import Entry
from shardkv.client.errors import (
    BadRequest,
    BatchDenied,
    BatchError,
    BatchTooLarge,
    BeingRestored,
    Busy,
    ChangesLost,
    Claim,
    ClaimLost,
    ClerkClosed,
    CounterOverflow,
    DeadlineExceeded,
    DecodeError,
    ForkedClerk,
    KeyTooLarge,
    LockLost,
    LockTimeout,
    NotANumber,
    OutcomeUnknown,
    OutOfSpace,
    Overloaded,
    PartlyDeleted,
    PermissionDenied,
    SessionExpired,
    ShardKVError,
    SnapshotExpired,
    Stale,
    TransactionClosed,
    TransactionConflict,
    TransactionMisused,
    TransactionTooLarge,
    Unavailable,
    UndoConflict,
    ValueTooLarge,
)
from shardkv.client.keys import AsyncBatch
from shardkv.client.mirrors.api import AsyncMirror, Mirror
from shardkv.client.namespace.api import (
    AsyncNamespace,
    AsyncNamespaceAtomic,
    AsyncNamespaceSnapshot,
    AsyncNamespaceTransaction,
)
from shardkv.client.namespace.codecs import BYTES, JSON, TEXT, Codec
from shardkv.client.namespace.translation import NamespaceBatch
from shardkv.client.namespace.typed_json import TypedJson
from shardkv.client.queues.api import AsyncQueue
from shardkv.client.queues.inventory import QueueStats
from shardkv.client.queues.jobs import BuriedJob, Job
from shardkv.client.snapshots.api import AsyncSnapshot
from shardkv.client.txn.api import AsyncAtomic, AsyncTransaction
from shardkv.client.undo.results import UndoOutcome, UndoResult
from shardkv.client.watches.api import AsyncWatch, Watch
from shardkv.client.watches.manager import Change, Reset, Synced
from shardkv.wire.kv.frames import Limits
from shardkv.wire.kv.versions import ANY_VERSION
from shardkv.wire.security.auth import Login, Operator
from shardkv.wire.security.tls import BadCertificate, Tls

__all__ = [
    "ANY_VERSION",
    "BYTES",
    "JSON",
    "TEXT",
    "AsyncAtomic",
    "AsyncBatch",
    "AsyncLock",
    "AsyncMirror",
    "AsyncNamespace",
    "AsyncNamespaceAtomic",
    "AsyncNamespaceSnapshot",
    "AsyncNamespaceTransaction",
    "AsyncQueue",
    "AsyncShardClerk",
    "AsyncSnapshot",
    "AsyncTransaction",
    "AsyncWatch",
    "Atomic",
    "BadCertificate",
    "BadRequest",
    "Batch",
    "BatchDenied",
    "BatchError",
    "BatchTooLarge",
    "BeingRestored",
    "BuriedJob",
    "Busy",
    "Change",
    "ChangesLost",
    "Claim",
    "ClaimLost",
    "ClerkClosed",
    "Codec",
    "CounterOverflow",
    "DeadlineExceeded",
    "DecodeError",
    "Entry",
    "ForkedClerk",
    "Holder",
    "Job",
    "KeyTooLarge",
    "Limits",
    "Lock",
    "LockLost",
    "LockTimeout",
    "Login",
    "Mirror",
    "Namespace",
    "NamespaceAtomic",
    "NamespaceBatch",
    "NamespaceSnapshot",
    "NamespaceTransaction",
    "NotANumber",
    "Operator",
    "OutOfSpace",
    "OutcomeUnknown",
    "Overloaded",
    "PartlyDeleted",
    "PastChange",
    "PermissionDenied",
    "Queue",
    "QueueStats",
    "Reset",
    "SessionExpired",
    "ShardClerk",
    "ShardKVError",
    "Snapshot",
    "SnapshotExpired",
    "Stale",
    "Synced",
    "Tls",
    "Transaction",
    "TransactionClosed",
    "TransactionConflict",
    "TransactionMisused",
    "TransactionTooLarge",
    "TypedJson",
    "Unavailable",
    "UndoConflict",
    "UndoOutcome",
    "UndoResult",
    "ValueTooLarge",
    "Watch",
]

register_former_paths("shardkv.client")

if __name__ == "client":
    # A checkout exposes the same modules under shorter names. Loading them twice would duplicate each error
    # class.
    for _name, _module in list(sys.modules.items()):
        if _name.startswith("shardkv.client."):
            sys.modules[_name.removeprefix("shardkv.")] = _module
            _child = _name.split(".")[2]
            globals()[_child] = sys.modules[f"shardkv.client.{_child}"]
