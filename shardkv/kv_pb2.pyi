from google.protobuf.internal import containers as _containers
from google.protobuf import descriptor as _descriptor
from google.protobuf import message as _message
from collections.abc import Iterable as _Iterable, Mapping as _Mapping
from typing import ClassVar as _ClassVar, Optional as _Optional, Union as _Union

DESCRIPTOR: _descriptor.FileDescriptor

class Item(_message.Message):
    __slots__ = ("key", "value", "absent", "version", "previous_known", "previous")
    KEY_FIELD_NUMBER: _ClassVar[int]
    VALUE_FIELD_NUMBER: _ClassVar[int]
    ABSENT_FIELD_NUMBER: _ClassVar[int]
    VERSION_FIELD_NUMBER: _ClassVar[int]
    PREVIOUS_KNOWN_FIELD_NUMBER: _ClassVar[int]
    PREVIOUS_FIELD_NUMBER: _ClassVar[int]
    key: bytes
    value: bytes
    absent: bool
    version: int
    previous_known: bool
    previous: bytes
    def __init__(self, key: _Optional[bytes] = ..., value: _Optional[bytes] = ..., absent: bool = ..., version: _Optional[int] = ..., previous_known: bool = ..., previous: _Optional[bytes] = ...) -> None: ...

class Identity(_message.Message):
    __slots__ = ("session", "seq", "issued_ms", "acked_below")
    SESSION_FIELD_NUMBER: _ClassVar[int]
    SEQ_FIELD_NUMBER: _ClassVar[int]
    ISSUED_MS_FIELD_NUMBER: _ClassVar[int]
    ACKED_BELOW_FIELD_NUMBER: _ClassVar[int]
    session: bytes
    seq: int
    issued_ms: int
    acked_below: int
    def __init__(self, session: _Optional[bytes] = ..., seq: _Optional[int] = ..., issued_ms: _Optional[int] = ..., acked_below: _Optional[int] = ...) -> None: ...

class GetRequest(_message.Message):
    __slots__ = ("key", "stale", "want_version")
    KEY_FIELD_NUMBER: _ClassVar[int]
    STALE_FIELD_NUMBER: _ClassVar[int]
    WANT_VERSION_FIELD_NUMBER: _ClassVar[int]
    key: bytes
    stale: bool
    want_version: bool
    def __init__(self, key: _Optional[bytes] = ..., stale: bool = ..., want_version: bool = ...) -> None: ...

class GetReply(_message.Message):
    __slots__ = ("found", "value", "version")
    FOUND_FIELD_NUMBER: _ClassVar[int]
    VALUE_FIELD_NUMBER: _ClassVar[int]
    VERSION_FIELD_NUMBER: _ClassVar[int]
    found: bool
    value: bytes
    version: int
    def __init__(self, found: bool = ..., value: _Optional[bytes] = ..., version: _Optional[int] = ...) -> None: ...

class PutRequest(_message.Message):
    __slots__ = ("key", "value", "identity", "ttl_ms")
    KEY_FIELD_NUMBER: _ClassVar[int]
    VALUE_FIELD_NUMBER: _ClassVar[int]
    IDENTITY_FIELD_NUMBER: _ClassVar[int]
    TTL_MS_FIELD_NUMBER: _ClassVar[int]
    key: bytes
    value: bytes
    identity: Identity
    ttl_ms: int
    def __init__(self, key: _Optional[bytes] = ..., value: _Optional[bytes] = ..., identity: _Optional[_Union[Identity, _Mapping]] = ..., ttl_ms: _Optional[int] = ...) -> None: ...

class PutReply(_message.Message):
    __slots__ = ()
    def __init__(self) -> None: ...

class AppendRequest(_message.Message):
    __slots__ = ("key", "value", "identity")
    KEY_FIELD_NUMBER: _ClassVar[int]
    VALUE_FIELD_NUMBER: _ClassVar[int]
    IDENTITY_FIELD_NUMBER: _ClassVar[int]
    key: bytes
    value: bytes
    identity: Identity
    def __init__(self, key: _Optional[bytes] = ..., value: _Optional[bytes] = ..., identity: _Optional[_Union[Identity, _Mapping]] = ...) -> None: ...

class AppendReply(_message.Message):
    __slots__ = ()
    def __init__(self) -> None: ...

class DeleteRequest(_message.Message):
    __slots__ = ("key", "identity")
    KEY_FIELD_NUMBER: _ClassVar[int]
    IDENTITY_FIELD_NUMBER: _ClassVar[int]
    key: bytes
    identity: Identity
    def __init__(self, key: _Optional[bytes] = ..., identity: _Optional[_Union[Identity, _Mapping]] = ...) -> None: ...

class DeleteReply(_message.Message):
    __slots__ = ("existed",)
    EXISTED_FIELD_NUMBER: _ClassVar[int]
    existed: bool
    def __init__(self, existed: bool = ...) -> None: ...

class CasRequest(_message.Message):
    __slots__ = ("key", "expected", "value", "identity", "ttl_ms")
    KEY_FIELD_NUMBER: _ClassVar[int]
    EXPECTED_FIELD_NUMBER: _ClassVar[int]
    VALUE_FIELD_NUMBER: _ClassVar[int]
    IDENTITY_FIELD_NUMBER: _ClassVar[int]
    TTL_MS_FIELD_NUMBER: _ClassVar[int]
    key: bytes
    expected: bytes
    value: bytes
    identity: Identity
    ttl_ms: int
    def __init__(self, key: _Optional[bytes] = ..., expected: _Optional[bytes] = ..., value: _Optional[bytes] = ..., identity: _Optional[_Union[Identity, _Mapping]] = ..., ttl_ms: _Optional[int] = ...) -> None: ...

class CasReply(_message.Message):
    __slots__ = ("swapped",)
    SWAPPED_FIELD_NUMBER: _ClassVar[int]
    swapped: bool
    def __init__(self, swapped: bool = ...) -> None: ...

class PutIfRequest(_message.Message):
    __slots__ = ("key", "value", "version", "identity", "ttl_ms")
    KEY_FIELD_NUMBER: _ClassVar[int]
    VALUE_FIELD_NUMBER: _ClassVar[int]
    VERSION_FIELD_NUMBER: _ClassVar[int]
    IDENTITY_FIELD_NUMBER: _ClassVar[int]
    TTL_MS_FIELD_NUMBER: _ClassVar[int]
    key: bytes
    value: bytes
    version: int
    identity: Identity
    ttl_ms: int
    def __init__(self, key: _Optional[bytes] = ..., value: _Optional[bytes] = ..., version: _Optional[int] = ..., identity: _Optional[_Union[Identity, _Mapping]] = ..., ttl_ms: _Optional[int] = ...) -> None: ...

class PutIfReply(_message.Message):
    __slots__ = ("done", "version")
    DONE_FIELD_NUMBER: _ClassVar[int]
    VERSION_FIELD_NUMBER: _ClassVar[int]
    done: bool
    version: int
    def __init__(self, done: bool = ..., version: _Optional[int] = ...) -> None: ...

class DeleteIfRequest(_message.Message):
    __slots__ = ("key", "version", "identity")
    KEY_FIELD_NUMBER: _ClassVar[int]
    VERSION_FIELD_NUMBER: _ClassVar[int]
    IDENTITY_FIELD_NUMBER: _ClassVar[int]
    key: bytes
    version: int
    identity: Identity
    def __init__(self, key: _Optional[bytes] = ..., version: _Optional[int] = ..., identity: _Optional[_Union[Identity, _Mapping]] = ...) -> None: ...

class DeleteIfReply(_message.Message):
    __slots__ = ("done",)
    DONE_FIELD_NUMBER: _ClassVar[int]
    done: bool
    def __init__(self, done: bool = ...) -> None: ...

class ExpireRequest(_message.Message):
    __slots__ = ("key", "ttl_ms", "identity")
    KEY_FIELD_NUMBER: _ClassVar[int]
    TTL_MS_FIELD_NUMBER: _ClassVar[int]
    IDENTITY_FIELD_NUMBER: _ClassVar[int]
    key: bytes
    ttl_ms: int
    identity: Identity
    def __init__(self, key: _Optional[bytes] = ..., ttl_ms: _Optional[int] = ..., identity: _Optional[_Union[Identity, _Mapping]] = ...) -> None: ...

class ExpireReply(_message.Message):
    __slots__ = ("existed",)
    EXISTED_FIELD_NUMBER: _ClassVar[int]
    existed: bool
    def __init__(self, existed: bool = ...) -> None: ...

class TtlRequest(_message.Message):
    __slots__ = ("key",)
    KEY_FIELD_NUMBER: _ClassVar[int]
    key: bytes
    def __init__(self, key: _Optional[bytes] = ...) -> None: ...

class TtlReply(_message.Message):
    __slots__ = ("found", "ttl_ms")
    FOUND_FIELD_NUMBER: _ClassVar[int]
    TTL_MS_FIELD_NUMBER: _ClassVar[int]
    found: bool
    ttl_ms: int
    def __init__(self, found: bool = ..., ttl_ms: _Optional[int] = ...) -> None: ...

class HoldRequest(_message.Message):
    __slots__ = ("key", "text", "ttl_ms", "identity", "registers")
    KEY_FIELD_NUMBER: _ClassVar[int]
    TEXT_FIELD_NUMBER: _ClassVar[int]
    TTL_MS_FIELD_NUMBER: _ClassVar[int]
    IDENTITY_FIELD_NUMBER: _ClassVar[int]
    REGISTERS_FIELD_NUMBER: _ClassVar[int]
    key: bytes
    text: bytes
    ttl_ms: int
    identity: Identity
    registers: bool
    def __init__(self, key: _Optional[bytes] = ..., text: _Optional[bytes] = ..., ttl_ms: _Optional[int] = ..., identity: _Optional[_Union[Identity, _Mapping]] = ..., registers: bool = ...) -> None: ...

class HoldReply(_message.Message):
    __slots__ = ("fence",)
    FENCE_FIELD_NUMBER: _ClassVar[int]
    fence: int
    def __init__(self, fence: _Optional[int] = ...) -> None: ...

class RenewRequest(_message.Message):
    __slots__ = ("key", "fence", "ttl_ms", "identity")
    KEY_FIELD_NUMBER: _ClassVar[int]
    FENCE_FIELD_NUMBER: _ClassVar[int]
    TTL_MS_FIELD_NUMBER: _ClassVar[int]
    IDENTITY_FIELD_NUMBER: _ClassVar[int]
    key: bytes
    fence: int
    ttl_ms: int
    identity: Identity
    def __init__(self, key: _Optional[bytes] = ..., fence: _Optional[int] = ..., ttl_ms: _Optional[int] = ..., identity: _Optional[_Union[Identity, _Mapping]] = ...) -> None: ...

class RenewReply(_message.Message):
    __slots__ = ("held", "released")
    HELD_FIELD_NUMBER: _ClassVar[int]
    RELEASED_FIELD_NUMBER: _ClassVar[int]
    held: bool
    released: bool
    def __init__(self, held: bool = ..., released: bool = ...) -> None: ...

class ReleaseRequest(_message.Message):
    __slots__ = ("key", "fence", "identity")
    KEY_FIELD_NUMBER: _ClassVar[int]
    FENCE_FIELD_NUMBER: _ClassVar[int]
    IDENTITY_FIELD_NUMBER: _ClassVar[int]
    key: bytes
    fence: int
    identity: Identity
    def __init__(self, key: _Optional[bytes] = ..., fence: _Optional[int] = ..., identity: _Optional[_Union[Identity, _Mapping]] = ...) -> None: ...

class ReleaseReply(_message.Message):
    __slots__ = ("released",)
    RELEASED_FIELD_NUMBER: _ClassVar[int]
    released: bool
    def __init__(self, released: bool = ...) -> None: ...

class TxnRequest(_message.Message):
    __slots__ = ("expect", "write", "identity", "read", "want_results")
    class Expectation(_message.Message):
        __slots__ = ("key", "value")
        KEY_FIELD_NUMBER: _ClassVar[int]
        VALUE_FIELD_NUMBER: _ClassVar[int]
        key: bytes
        value: bytes
        def __init__(self, key: _Optional[bytes] = ..., value: _Optional[bytes] = ...) -> None: ...
    class Write(_message.Message):
        __slots__ = ("key", "put", "append", "delete", "add", "expire", "expect_version", "ttl_ms")
        KEY_FIELD_NUMBER: _ClassVar[int]
        PUT_FIELD_NUMBER: _ClassVar[int]
        APPEND_FIELD_NUMBER: _ClassVar[int]
        DELETE_FIELD_NUMBER: _ClassVar[int]
        ADD_FIELD_NUMBER: _ClassVar[int]
        EXPIRE_FIELD_NUMBER: _ClassVar[int]
        EXPECT_VERSION_FIELD_NUMBER: _ClassVar[int]
        TTL_MS_FIELD_NUMBER: _ClassVar[int]
        key: bytes
        put: bytes
        append: bytes
        delete: bool
        add: int
        expire: bool
        expect_version: int
        ttl_ms: int
        def __init__(self, key: _Optional[bytes] = ..., put: _Optional[bytes] = ..., append: _Optional[bytes] = ..., delete: bool = ..., add: _Optional[int] = ..., expire: bool = ..., expect_version: _Optional[int] = ..., ttl_ms: _Optional[int] = ...) -> None: ...
    EXPECT_FIELD_NUMBER: _ClassVar[int]
    WRITE_FIELD_NUMBER: _ClassVar[int]
    IDENTITY_FIELD_NUMBER: _ClassVar[int]
    READ_FIELD_NUMBER: _ClassVar[int]
    WANT_RESULTS_FIELD_NUMBER: _ClassVar[int]
    expect: _containers.RepeatedCompositeFieldContainer[TxnRequest.Expectation]
    write: _containers.RepeatedCompositeFieldContainer[TxnRequest.Write]
    identity: Identity
    read: _containers.RepeatedScalarFieldContainer[bytes]
    want_results: bool
    def __init__(self, expect: _Optional[_Iterable[_Union[TxnRequest.Expectation, _Mapping]]] = ..., write: _Optional[_Iterable[_Union[TxnRequest.Write, _Mapping]]] = ..., identity: _Optional[_Union[Identity, _Mapping]] = ..., read: _Optional[_Iterable[bytes]] = ..., want_results: bool = ...) -> None: ...

class TxnReply(_message.Message):
    __slots__ = ("done", "unexpected", "read", "results", "incomplete")
    DONE_FIELD_NUMBER: _ClassVar[int]
    UNEXPECTED_FIELD_NUMBER: _ClassVar[int]
    READ_FIELD_NUMBER: _ClassVar[int]
    RESULTS_FIELD_NUMBER: _ClassVar[int]
    INCOMPLETE_FIELD_NUMBER: _ClassVar[int]
    done: bool
    unexpected: bytes
    read: _containers.RepeatedCompositeFieldContainer[GetReply]
    results: _containers.RepeatedScalarFieldContainer[int]
    incomplete: bool
    def __init__(self, done: bool = ..., unexpected: _Optional[bytes] = ..., read: _Optional[_Iterable[_Union[GetReply, _Mapping]]] = ..., results: _Optional[_Iterable[int]] = ..., incomplete: bool = ...) -> None: ...

class BatchRequest(_message.Message):
    __slots__ = ("operations", "identity")
    class Operation(_message.Message):
        __slots__ = ("get", "put", "append", "delete", "cas", "incr", "expire", "ttl")
        GET_FIELD_NUMBER: _ClassVar[int]
        PUT_FIELD_NUMBER: _ClassVar[int]
        APPEND_FIELD_NUMBER: _ClassVar[int]
        DELETE_FIELD_NUMBER: _ClassVar[int]
        CAS_FIELD_NUMBER: _ClassVar[int]
        INCR_FIELD_NUMBER: _ClassVar[int]
        EXPIRE_FIELD_NUMBER: _ClassVar[int]
        TTL_FIELD_NUMBER: _ClassVar[int]
        get: GetRequest
        put: PutRequest
        append: AppendRequest
        delete: DeleteRequest
        cas: CasRequest
        incr: IncrRequest
        expire: ExpireRequest
        ttl: TtlRequest
        def __init__(self, get: _Optional[_Union[GetRequest, _Mapping]] = ..., put: _Optional[_Union[PutRequest, _Mapping]] = ..., append: _Optional[_Union[AppendRequest, _Mapping]] = ..., delete: _Optional[_Union[DeleteRequest, _Mapping]] = ..., cas: _Optional[_Union[CasRequest, _Mapping]] = ..., incr: _Optional[_Union[IncrRequest, _Mapping]] = ..., expire: _Optional[_Union[ExpireRequest, _Mapping]] = ..., ttl: _Optional[_Union[TtlRequest, _Mapping]] = ...) -> None: ...
    OPERATIONS_FIELD_NUMBER: _ClassVar[int]
    IDENTITY_FIELD_NUMBER: _ClassVar[int]
    operations: _containers.RepeatedCompositeFieldContainer[BatchRequest.Operation]
    identity: Identity
    def __init__(self, operations: _Optional[_Iterable[_Union[BatchRequest.Operation, _Mapping]]] = ..., identity: _Optional[_Union[Identity, _Mapping]] = ...) -> None: ...

class BatchReply(_message.Message):
    __slots__ = ("results", "errors")
    class Error(_message.Message):
        __slots__ = ("reason", "message", "address")
        REASON_FIELD_NUMBER: _ClassVar[int]
        MESSAGE_FIELD_NUMBER: _ClassVar[int]
        ADDRESS_FIELD_NUMBER: _ClassVar[int]
        reason: str
        message: str
        address: str
        def __init__(self, reason: _Optional[str] = ..., message: _Optional[str] = ..., address: _Optional[str] = ...) -> None: ...
    class Result(_message.Message):
        __slots__ = ("get", "put", "append", "delete", "cas", "incr", "expire", "ttl", "error")
        GET_FIELD_NUMBER: _ClassVar[int]
        PUT_FIELD_NUMBER: _ClassVar[int]
        APPEND_FIELD_NUMBER: _ClassVar[int]
        DELETE_FIELD_NUMBER: _ClassVar[int]
        CAS_FIELD_NUMBER: _ClassVar[int]
        INCR_FIELD_NUMBER: _ClassVar[int]
        EXPIRE_FIELD_NUMBER: _ClassVar[int]
        TTL_FIELD_NUMBER: _ClassVar[int]
        ERROR_FIELD_NUMBER: _ClassVar[int]
        get: GetReply
        put: PutReply
        append: AppendReply
        delete: DeleteReply
        cas: CasReply
        incr: IncrReply
        expire: ExpireReply
        ttl: TtlReply
        error: BatchReply.Error
        def __init__(self, get: _Optional[_Union[GetReply, _Mapping]] = ..., put: _Optional[_Union[PutReply, _Mapping]] = ..., append: _Optional[_Union[AppendReply, _Mapping]] = ..., delete: _Optional[_Union[DeleteReply, _Mapping]] = ..., cas: _Optional[_Union[CasReply, _Mapping]] = ..., incr: _Optional[_Union[IncrReply, _Mapping]] = ..., expire: _Optional[_Union[ExpireReply, _Mapping]] = ..., ttl: _Optional[_Union[TtlReply, _Mapping]] = ..., error: _Optional[_Union[BatchReply.Error, _Mapping]] = ...) -> None: ...
    RESULTS_FIELD_NUMBER: _ClassVar[int]
    ERRORS_FIELD_NUMBER: _ClassVar[int]
    results: _containers.RepeatedCompositeFieldContainer[BatchReply.Result]
    errors: int
    def __init__(self, results: _Optional[_Iterable[_Union[BatchReply.Result, _Mapping]]] = ..., errors: _Optional[int] = ...) -> None: ...

class IncrRequest(_message.Message):
    __slots__ = ("key", "by", "identity", "ttl_ms")
    KEY_FIELD_NUMBER: _ClassVar[int]
    BY_FIELD_NUMBER: _ClassVar[int]
    IDENTITY_FIELD_NUMBER: _ClassVar[int]
    TTL_MS_FIELD_NUMBER: _ClassVar[int]
    key: bytes
    by: int
    identity: Identity
    ttl_ms: int
    def __init__(self, key: _Optional[bytes] = ..., by: _Optional[int] = ..., identity: _Optional[_Union[Identity, _Mapping]] = ..., ttl_ms: _Optional[int] = ...) -> None: ...

class IncrReply(_message.Message):
    __slots__ = ("value",)
    VALUE_FIELD_NUMBER: _ClassVar[int]
    value: int
    def __init__(self, value: _Optional[int] = ...) -> None: ...

class DeleteRangeRequest(_message.Message):
    __slots__ = ("start", "end", "limit", "identity")
    START_FIELD_NUMBER: _ClassVar[int]
    END_FIELD_NUMBER: _ClassVar[int]
    LIMIT_FIELD_NUMBER: _ClassVar[int]
    IDENTITY_FIELD_NUMBER: _ClassVar[int]
    start: bytes
    end: bytes
    limit: int
    identity: Identity
    def __init__(self, start: _Optional[bytes] = ..., end: _Optional[bytes] = ..., limit: _Optional[int] = ..., identity: _Optional[_Union[Identity, _Mapping]] = ...) -> None: ...

class DeleteRangeReply(_message.Message):
    __slots__ = ("deleted", "more", "next")
    DELETED_FIELD_NUMBER: _ClassVar[int]
    MORE_FIELD_NUMBER: _ClassVar[int]
    NEXT_FIELD_NUMBER: _ClassVar[int]
    deleted: int
    more: bool
    next: bytes
    def __init__(self, deleted: _Optional[int] = ..., more: bool = ..., next: _Optional[bytes] = ...) -> None: ...

class CountRequest(_message.Message):
    __slots__ = ("start", "end")
    START_FIELD_NUMBER: _ClassVar[int]
    END_FIELD_NUMBER: _ClassVar[int]
    start: bytes
    end: bytes
    def __init__(self, start: _Optional[bytes] = ..., end: _Optional[bytes] = ...) -> None: ...

class CountReply(_message.Message):
    __slots__ = ("count", "more", "next")
    COUNT_FIELD_NUMBER: _ClassVar[int]
    MORE_FIELD_NUMBER: _ClassVar[int]
    NEXT_FIELD_NUMBER: _ClassVar[int]
    count: int
    more: bool
    next: bytes
    def __init__(self, count: _Optional[int] = ..., more: bool = ..., next: _Optional[bytes] = ...) -> None: ...

class ScanRequest(_message.Message):
    __slots__ = ("start", "end", "limit", "reverse", "keys_only")
    START_FIELD_NUMBER: _ClassVar[int]
    END_FIELD_NUMBER: _ClassVar[int]
    LIMIT_FIELD_NUMBER: _ClassVar[int]
    REVERSE_FIELD_NUMBER: _ClassVar[int]
    KEYS_ONLY_FIELD_NUMBER: _ClassVar[int]
    start: bytes
    end: bytes
    limit: int
    reverse: bool
    keys_only: bool
    def __init__(self, start: _Optional[bytes] = ..., end: _Optional[bytes] = ..., limit: _Optional[int] = ..., reverse: bool = ..., keys_only: bool = ...) -> None: ...

class ScanReply(_message.Message):
    __slots__ = ("items", "more", "next")
    ITEMS_FIELD_NUMBER: _ClassVar[int]
    MORE_FIELD_NUMBER: _ClassVar[int]
    NEXT_FIELD_NUMBER: _ClassVar[int]
    items: _containers.RepeatedCompositeFieldContainer[Item]
    more: bool
    next: bytes
    def __init__(self, items: _Optional[_Iterable[_Union[Item, _Mapping]]] = ..., more: bool = ..., next: _Optional[bytes] = ...) -> None: ...

class ListRequest(_message.Message):
    __slots__ = ("prefix", "delimiter", "start", "limit")
    PREFIX_FIELD_NUMBER: _ClassVar[int]
    DELIMITER_FIELD_NUMBER: _ClassVar[int]
    START_FIELD_NUMBER: _ClassVar[int]
    LIMIT_FIELD_NUMBER: _ClassVar[int]
    prefix: bytes
    delimiter: bytes
    start: bytes
    limit: int
    def __init__(self, prefix: _Optional[bytes] = ..., delimiter: _Optional[bytes] = ..., start: _Optional[bytes] = ..., limit: _Optional[int] = ...) -> None: ...

class SnapshotListRequest(_message.Message):
    __slots__ = ("snapshot", "list")
    SNAPSHOT_FIELD_NUMBER: _ClassVar[int]
    LIST_FIELD_NUMBER: _ClassVar[int]
    snapshot: str
    list: ListRequest
    def __init__(self, snapshot: _Optional[str] = ..., list: _Optional[_Union[ListRequest, _Mapping]] = ...) -> None: ...

class ListReply(_message.Message):
    __slots__ = ("keys", "more", "next")
    KEYS_FIELD_NUMBER: _ClassVar[int]
    MORE_FIELD_NUMBER: _ClassVar[int]
    NEXT_FIELD_NUMBER: _ClassVar[int]
    keys: _containers.RepeatedScalarFieldContainer[bytes]
    more: bool
    next: bytes
    def __init__(self, keys: _Optional[_Iterable[bytes]] = ..., more: bool = ..., next: _Optional[bytes] = ...) -> None: ...

class WatchRequest(_message.Message):
    __slots__ = ("start", "end", "after", "heartbeat_ms", "previous", "no_reset")
    START_FIELD_NUMBER: _ClassVar[int]
    END_FIELD_NUMBER: _ClassVar[int]
    AFTER_FIELD_NUMBER: _ClassVar[int]
    HEARTBEAT_MS_FIELD_NUMBER: _ClassVar[int]
    PREVIOUS_FIELD_NUMBER: _ClassVar[int]
    NO_RESET_FIELD_NUMBER: _ClassVar[int]
    start: bytes
    end: bytes
    after: str
    heartbeat_ms: int
    previous: bool
    no_reset: bool
    def __init__(self, start: _Optional[bytes] = ..., end: _Optional[bytes] = ..., after: _Optional[str] = ..., heartbeat_ms: _Optional[int] = ..., previous: bool = ..., no_reset: bool = ...) -> None: ...

class WatchReply(_message.Message):
    __slots__ = ("change", "reset", "token")
    class Range(_message.Message):
        __slots__ = ("start", "end")
        START_FIELD_NUMBER: _ClassVar[int]
        END_FIELD_NUMBER: _ClassVar[int]
        start: bytes
        end: bytes
        def __init__(self, start: _Optional[bytes] = ..., end: _Optional[bytes] = ...) -> None: ...
    CHANGE_FIELD_NUMBER: _ClassVar[int]
    RESET_FIELD_NUMBER: _ClassVar[int]
    TOKEN_FIELD_NUMBER: _ClassVar[int]
    change: Item
    reset: WatchReply.Range
    token: str
    def __init__(self, change: _Optional[_Union[Item, _Mapping]] = ..., reset: _Optional[_Union[WatchReply.Range, _Mapping]] = ..., token: _Optional[str] = ...) -> None: ...

class HistoryRequest(_message.Message):
    __slots__ = ("start", "end", "since_ms", "allow_gaps", "in_pages")
    START_FIELD_NUMBER: _ClassVar[int]
    END_FIELD_NUMBER: _ClassVar[int]
    SINCE_MS_FIELD_NUMBER: _ClassVar[int]
    ALLOW_GAPS_FIELD_NUMBER: _ClassVar[int]
    IN_PAGES_FIELD_NUMBER: _ClassVar[int]
    start: bytes
    end: bytes
    since_ms: int
    allow_gaps: bool
    in_pages: bool
    def __init__(self, start: _Optional[bytes] = ..., end: _Optional[bytes] = ..., since_ms: _Optional[int] = ..., allow_gaps: bool = ..., in_pages: bool = ...) -> None: ...

class HistoryReply(_message.Message):
    __slots__ = ("change", "time_ms", "page")
    CHANGE_FIELD_NUMBER: _ClassVar[int]
    TIME_MS_FIELD_NUMBER: _ClassVar[int]
    PAGE_FIELD_NUMBER: _ClassVar[int]
    change: Item
    time_ms: int
    page: _containers.RepeatedCompositeFieldContainer[HistoryReply]
    def __init__(self, change: _Optional[_Union[Item, _Mapping]] = ..., time_ms: _Optional[int] = ..., page: _Optional[_Iterable[_Union[HistoryReply, _Mapping]]] = ...) -> None: ...

class OpenSnapshotRequest(_message.Message):
    __slots__ = ("start", "end")
    START_FIELD_NUMBER: _ClassVar[int]
    END_FIELD_NUMBER: _ClassVar[int]
    start: bytes
    end: bytes
    def __init__(self, start: _Optional[bytes] = ..., end: _Optional[bytes] = ...) -> None: ...

class OpenSnapshotReply(_message.Message):
    __slots__ = ("snapshot",)
    SNAPSHOT_FIELD_NUMBER: _ClassVar[int]
    snapshot: str
    def __init__(self, snapshot: _Optional[str] = ...) -> None: ...

class SnapshotGetRequest(_message.Message):
    __slots__ = ("snapshot", "keys")
    SNAPSHOT_FIELD_NUMBER: _ClassVar[int]
    KEYS_FIELD_NUMBER: _ClassVar[int]
    snapshot: str
    keys: _containers.RepeatedScalarFieldContainer[bytes]
    def __init__(self, snapshot: _Optional[str] = ..., keys: _Optional[_Iterable[bytes]] = ...) -> None: ...

class SnapshotGetReply(_message.Message):
    __slots__ = ("values",)
    VALUES_FIELD_NUMBER: _ClassVar[int]
    values: _containers.RepeatedCompositeFieldContainer[GetReply]
    def __init__(self, values: _Optional[_Iterable[_Union[GetReply, _Mapping]]] = ...) -> None: ...

class SnapshotScanRequest(_message.Message):
    __slots__ = ("snapshot", "start", "end", "limit", "reverse", "keys_only")
    SNAPSHOT_FIELD_NUMBER: _ClassVar[int]
    START_FIELD_NUMBER: _ClassVar[int]
    END_FIELD_NUMBER: _ClassVar[int]
    LIMIT_FIELD_NUMBER: _ClassVar[int]
    REVERSE_FIELD_NUMBER: _ClassVar[int]
    KEYS_ONLY_FIELD_NUMBER: _ClassVar[int]
    snapshot: str
    start: bytes
    end: bytes
    limit: int
    reverse: bool
    keys_only: bool
    def __init__(self, snapshot: _Optional[str] = ..., start: _Optional[bytes] = ..., end: _Optional[bytes] = ..., limit: _Optional[int] = ..., reverse: bool = ..., keys_only: bool = ...) -> None: ...

class SnapshotCountRequest(_message.Message):
    __slots__ = ("snapshot", "start", "end")
    SNAPSHOT_FIELD_NUMBER: _ClassVar[int]
    START_FIELD_NUMBER: _ClassVar[int]
    END_FIELD_NUMBER: _ClassVar[int]
    snapshot: str
    start: bytes
    end: bytes
    def __init__(self, snapshot: _Optional[str] = ..., start: _Optional[bytes] = ..., end: _Optional[bytes] = ...) -> None: ...

class CloseSnapshotRequest(_message.Message):
    __slots__ = ("snapshot",)
    SNAPSHOT_FIELD_NUMBER: _ClassVar[int]
    snapshot: str
    def __init__(self, snapshot: _Optional[str] = ...) -> None: ...

class CloseSnapshotReply(_message.Message):
    __slots__ = ()
    def __init__(self) -> None: ...
