"""A range-sharded, Raft-replicated, linearizable key-value service: the client library and the servers.

`from shardkv import ShardClerk` is all that an application needs. The client is loaded when a program first
uses one of its names, so that servers do not load it.
"""

from __future__ import annotations

# Type checkers treat this name as true. Importing it from `typing` would lengthen the part of a command's start
# in which Ctrl-C prints a traceback.
TYPE_CHECKING = False

if TYPE_CHECKING:
    from shardkv.client import (
        ANY_VERSION,
        BYTES,
        JSON,
        TEXT,
        AsyncAtomic,
        AsyncBatch,
        AsyncLock,
        AsyncMirror,
        AsyncNamespace,
        AsyncNamespaceAtomic,
        AsyncNamespaceSnapshot,
        AsyncNamespaceTransaction,
        AsyncShardClerk,
        AsyncSnapshot,
        AsyncTransaction,
        AsyncWatch,
        Atomic,
        BadCertificate,
        BadRequest,
        Batch,
        BatchDenied,
        BatchError,
        BatchTooLarge,
        BeingRestored,
        Busy,
        Change,
        ChangesLost,
        Claim,
        ClerkClosed,
        Codec,
        CounterOverflow,
        DeadlineExceeded,
        DecodeError,
        Entry,
        ForkedClerk,
        Holder,
        KeyTooLarge,
        Limits,
        Lock,
        LockLost,
        LockTimeout,
        Login,
        Mirror,
        Namespace,
        NamespaceAtomic,
        NamespaceBatch,
        NamespaceSnapshot,
        NamespaceTransaction,
        NotANumber,
        Operator,
        OutcomeUnknown,
        OutOfSpace,
        Overloaded,
        PartlyDeleted,
        PastChange,
        PermissionDenied,
        Reset,
        SessionExpired,
        ShardClerk,
        ShardKVError,
        Snapshot,
        SnapshotExpired,
        Stale,
        Synced,
        Tls,
        Transaction,
        TransactionClosed,
        TransactionConflict,
        TransactionMisused,
        TransactionTooLarge,
        Unavailable,
        UndoOutcome,
        UndoResult,
        ValueTooLarge,
        Watch,
    )

    __version__: str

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
    "Busy",
    "Change",
    "ChangesLost",
    "Claim",
    "ClerkClosed",
    "Codec",
    "CounterOverflow",
    "DeadlineExceeded",
    "DecodeError",
    "Entry",
    "ForkedClerk",
    "Holder",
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
    "__version__",
]


# A type checker that sees `__getattr__` accepts any name, including a misspelt one.
if not TYPE_CHECKING:

    def __getattr__(name: str) -> object:
        if name == "__version__":
            from importlib.metadata import version

            return version("shardkv")
        if name in __all__:
            from importlib import import_module

            return getattr(import_module("shardkv.client"), name)
        raise AttributeError(f"module 'shardkv' has no attribute {name!r}")


def __dir__() -> list[str]:
    return sorted({*globals(), *__all__})
