"""The client library: `ShardClerk`, `AsyncShardClerk`, and their errors.

Applications use `from shardkv import ShardClerk`. In a checkout, `from client import ShardClerk` gives the same
class.
"""

import sys

from shardkv.client._async.clerk import AsyncShardClerk
from shardkv.client._async.keys import AsyncBatch
from shardkv.client._async.namespaces import (
    AsyncNamespace,
    AsyncNamespaceAtomic,
    AsyncNamespaceSnapshot,
    AsyncNamespaceTransaction,
)
from shardkv.client._async.queues import AsyncQueue
from shardkv.client._async.snapshots import AsyncSnapshot
from shardkv.client._async.transactions import AsyncAtomic, AsyncTransaction
from shardkv.client._sync.clerk import ShardClerk
from shardkv.client._sync.keys import Batch
from shardkv.client._sync.namespaces import Namespace, NamespaceAtomic, NamespaceSnapshot, NamespaceTransaction
from shardkv.client._sync.queues import Queue
from shardkv.client._sync.snapshots import Snapshot
from shardkv.client._sync.transactions import Atomic, Transaction
from shardkv.client.codecs import BYTES, JSON, TEXT, Codec
from shardkv.client.coordination.locks import AsyncLock, Holder, Lock
from shardkv.client.coordination.mirror import AsyncMirror, Mirror
from shardkv.client.coordination.watch_iterators import AsyncWatch, Watch
from shardkv.client.coordination.watches import Change, Reset, Synced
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
    ValueTooLarge,
)
from shardkv.client.history import PastChange
from shardkv.client.namespaces import NamespaceBatch
from shardkv.client.queues.inventory import QueueStats
from shardkv.client.queues.jobs import BuriedJob, Job
from shardkv.client.undo.results import UndoOutcome, UndoResult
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
    "Unavailable",
    "UndoOutcome",
    "UndoResult",
    "ValueTooLarge",
    "Watch",
]

if __name__ == "client":
    # A checkout exposes the same modules under shorter names. Loading them twice would duplicate each error
    # class.
    for _name, _module in list(sys.modules.items()):
        if _name.startswith("shardkv.client."):
            sys.modules[_name.removeprefix("shardkv.")] = _module
            globals()[_name.split(".")[2]] = sys.modules[".".join(_name.split(".")[:3])]
