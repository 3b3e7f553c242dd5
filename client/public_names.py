"""The client's public names.

Importing this module loads the whole client. So a running program imports nothing later, when the package may
have been upgraded, another thread may be forking, or the interpreter may be exiting.
"""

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
from shardkv.client.change_history.pager import PastChange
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
    ClusterReplaced,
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
from shardkv.client.mirrors.api import AsyncMirror, Mirror
from shardkv.client.namespace.codecs import BYTES, JSON, TEXT, Codec
from shardkv.client.namespace.translation import NamespaceBatch
from shardkv.client.namespace.typed_json import TypedJson
from shardkv.client.queues.inventory import QueueStats
from shardkv.client.queues.jobs import BuriedJob, Job
from shardkv.client.undo.results import UndoOutcome, UndoResult
from shardkv.client.watches.api import AsyncWatch, Watch
from shardkv.client.watches.manager import Change, Reset, Synced
from shardkv.wire.kv.frames import Limits
from shardkv.wire.kv.versions import ANY_VERSION
from shardkv.wire.security.auth import Login, Operator
from shardkv.wire.security.tls import BadCertificate, Tls  # A dialer would otherwise load this module late.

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
    "ClusterReplaced",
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
