from shardkv import kv_pb2 as _kv_pb2
from google.protobuf.internal import containers as _containers
from google.protobuf.internal import enum_type_wrapper as _enum_type_wrapper
from google.protobuf import descriptor as _descriptor
from google.protobuf import message as _message
from collections.abc import Iterable as _Iterable, Mapping as _Mapping
from typing import ClassVar as _ClassVar, Optional as _Optional, Union as _Union
from shardkv.kv_pb2 import Item as Item
from shardkv.kv_pb2 import Identity as Identity
from shardkv.kv_pb2 import GetRequest as GetRequest
from shardkv.kv_pb2 import GetReply as GetReply
from shardkv.kv_pb2 import PutRequest as PutRequest
from shardkv.kv_pb2 import PutReply as PutReply
from shardkv.kv_pb2 import AppendRequest as AppendRequest
from shardkv.kv_pb2 import AppendReply as AppendReply
from shardkv.kv_pb2 import DeleteRequest as DeleteRequest
from shardkv.kv_pb2 import DeleteReply as DeleteReply
from shardkv.kv_pb2 import CasRequest as CasRequest
from shardkv.kv_pb2 import CasReply as CasReply
from shardkv.kv_pb2 import PutIfRequest as PutIfRequest
from shardkv.kv_pb2 import PutIfReply as PutIfReply
from shardkv.kv_pb2 import DeleteIfRequest as DeleteIfRequest
from shardkv.kv_pb2 import DeleteIfReply as DeleteIfReply
from shardkv.kv_pb2 import ExpireRequest as ExpireRequest
from shardkv.kv_pb2 import ExpireReply as ExpireReply
from shardkv.kv_pb2 import TtlRequest as TtlRequest
from shardkv.kv_pb2 import TtlReply as TtlReply
from shardkv.kv_pb2 import HoldRequest as HoldRequest
from shardkv.kv_pb2 import HoldReply as HoldReply
from shardkv.kv_pb2 import RenewRequest as RenewRequest
from shardkv.kv_pb2 import RenewReply as RenewReply
from shardkv.kv_pb2 import ReleaseRequest as ReleaseRequest
from shardkv.kv_pb2 import ReleaseReply as ReleaseReply
from shardkv.kv_pb2 import TxnRequest as TxnRequest
from shardkv.kv_pb2 import TxnReply as TxnReply
from shardkv.kv_pb2 import BatchRequest as BatchRequest
from shardkv.kv_pb2 import BatchReply as BatchReply
from shardkv.kv_pb2 import IncrRequest as IncrRequest
from shardkv.kv_pb2 import IncrReply as IncrReply
from shardkv.kv_pb2 import DeleteRangeRequest as DeleteRangeRequest
from shardkv.kv_pb2 import DeleteRangeReply as DeleteRangeReply
from shardkv.kv_pb2 import CountRequest as CountRequest
from shardkv.kv_pb2 import CountReply as CountReply
from shardkv.kv_pb2 import ScanRequest as ScanRequest
from shardkv.kv_pb2 import ScanReply as ScanReply
from shardkv.kv_pb2 import ListRequest as ListRequest
from shardkv.kv_pb2 import SnapshotListRequest as SnapshotListRequest
from shardkv.kv_pb2 import ListReply as ListReply
from shardkv.kv_pb2 import WatchRequest as WatchRequest
from shardkv.kv_pb2 import WatchReply as WatchReply
from shardkv.kv_pb2 import HistoryRequest as HistoryRequest
from shardkv.kv_pb2 import HistoryReply as HistoryReply
from shardkv.kv_pb2 import OpenSnapshotRequest as OpenSnapshotRequest
from shardkv.kv_pb2 import OpenSnapshotReply as OpenSnapshotReply
from shardkv.kv_pb2 import SnapshotGetRequest as SnapshotGetRequest
from shardkv.kv_pb2 import SnapshotGetReply as SnapshotGetReply
from shardkv.kv_pb2 import SnapshotScanRequest as SnapshotScanRequest
from shardkv.kv_pb2 import SnapshotCountRequest as SnapshotCountRequest
from shardkv.kv_pb2 import CloseSnapshotRequest as CloseSnapshotRequest
from shardkv.kv_pb2 import CloseSnapshotReply as CloseSnapshotReply

DESCRIPTOR: _descriptor.FileDescriptor

class CheckState(int, metaclass=_enum_type_wrapper.EnumTypeWrapper):
    __slots__ = ()
    COMPUTING: _ClassVar[CheckState]
    COMPLETE: _ClassVar[CheckState]
    GONE: _ClassVar[CheckState]
COMPUTING: CheckState
COMPLETE: CheckState
GONE: CheckState

class Peer(_message.Message):
    __slots__ = ("gid", "addresses", "joined")
    GID_FIELD_NUMBER: _ClassVar[int]
    ADDRESSES_FIELD_NUMBER: _ClassVar[int]
    JOINED_FIELD_NUMBER: _ClassVar[int]
    gid: int
    addresses: _containers.RepeatedScalarFieldContainer[str]
    joined: int
    def __init__(self, gid: _Optional[int] = ..., addresses: _Optional[_Iterable[str]] = ..., joined: _Optional[int] = ...) -> None: ...

class Event(_message.Message):
    __slots__ = ("kind", "epoch", "start", "end", "peer", "other", "key", "cut")
    KIND_FIELD_NUMBER: _ClassVar[int]
    EPOCH_FIELD_NUMBER: _ClassVar[int]
    START_FIELD_NUMBER: _ClassVar[int]
    END_FIELD_NUMBER: _ClassVar[int]
    PEER_FIELD_NUMBER: _ClassVar[int]
    OTHER_FIELD_NUMBER: _ClassVar[int]
    KEY_FIELD_NUMBER: _ClassVar[int]
    CUT_FIELD_NUMBER: _ClassVar[int]
    kind: int
    epoch: int
    start: bytes
    end: bytes
    peer: Peer
    other: int
    key: bytes
    cut: int
    def __init__(self, kind: _Optional[int] = ..., epoch: _Optional[int] = ..., start: _Optional[bytes] = ..., end: _Optional[bytes] = ..., peer: _Optional[_Union[Peer, _Mapping]] = ..., other: _Optional[int] = ..., key: _Optional[bytes] = ..., cut: _Optional[int] = ...) -> None: ...

class Cursor(_message.Message):
    __slots__ = ("phase", "key", "position")
    PHASE_FIELD_NUMBER: _ClassVar[int]
    KEY_FIELD_NUMBER: _ClassVar[int]
    POSITION_FIELD_NUMBER: _ClassVar[int]
    phase: int
    key: bytes
    position: int
    def __init__(self, phase: _Optional[int] = ..., key: _Optional[bytes] = ..., position: _Optional[int] = ...) -> None: ...

class ShardRow(_message.Message):
    __slots__ = ("shard", "state", "epoch", "start", "end", "peer", "served_epoch", "journal", "cursor", "queue", "attempt", "given_up", "fence", "restored", "inherits", "folds", "inherited", "cut", "rests_until", "floors", "halted_for", "skipped_keys")
    SHARD_FIELD_NUMBER: _ClassVar[int]
    STATE_FIELD_NUMBER: _ClassVar[int]
    EPOCH_FIELD_NUMBER: _ClassVar[int]
    START_FIELD_NUMBER: _ClassVar[int]
    END_FIELD_NUMBER: _ClassVar[int]
    PEER_FIELD_NUMBER: _ClassVar[int]
    SERVED_EPOCH_FIELD_NUMBER: _ClassVar[int]
    JOURNAL_FIELD_NUMBER: _ClassVar[int]
    CURSOR_FIELD_NUMBER: _ClassVar[int]
    QUEUE_FIELD_NUMBER: _ClassVar[int]
    ATTEMPT_FIELD_NUMBER: _ClassVar[int]
    GIVEN_UP_FIELD_NUMBER: _ClassVar[int]
    FENCE_FIELD_NUMBER: _ClassVar[int]
    RESTORED_FIELD_NUMBER: _ClassVar[int]
    INHERITS_FIELD_NUMBER: _ClassVar[int]
    FOLDS_FIELD_NUMBER: _ClassVar[int]
    INHERITED_FIELD_NUMBER: _ClassVar[int]
    CUT_FIELD_NUMBER: _ClassVar[int]
    RESTS_UNTIL_FIELD_NUMBER: _ClassVar[int]
    FLOORS_FIELD_NUMBER: _ClassVar[int]
    HALTED_FOR_FIELD_NUMBER: _ClassVar[int]
    SKIPPED_KEYS_FIELD_NUMBER: _ClassVar[int]
    shard: int
    state: int
    epoch: int
    start: bytes
    end: bytes
    peer: Peer
    served_epoch: int
    journal: int
    cursor: Cursor
    queue: _containers.RepeatedCompositeFieldContainer[Event]
    attempt: int
    given_up: _containers.RepeatedScalarFieldContainer[int]
    fence: RestoreFence
    restored: int
    inherits: int
    folds: bool
    inherited: bytes
    cut: int
    rests_until: int
    floors: _containers.RepeatedCompositeFieldContainer[Floor]
    halted_for: int
    skipped_keys: bytes
    def __init__(self, shard: _Optional[int] = ..., state: _Optional[int] = ..., epoch: _Optional[int] = ..., start: _Optional[bytes] = ..., end: _Optional[bytes] = ..., peer: _Optional[_Union[Peer, _Mapping]] = ..., served_epoch: _Optional[int] = ..., journal: _Optional[int] = ..., cursor: _Optional[_Union[Cursor, _Mapping]] = ..., queue: _Optional[_Iterable[_Union[Event, _Mapping]]] = ..., attempt: _Optional[int] = ..., given_up: _Optional[_Iterable[int]] = ..., fence: _Optional[_Union[RestoreFence, _Mapping]] = ..., restored: _Optional[int] = ..., inherits: _Optional[int] = ..., folds: bool = ..., inherited: _Optional[bytes] = ..., cut: _Optional[int] = ..., rests_until: _Optional[int] = ..., floors: _Optional[_Iterable[_Union[Floor, _Mapping]]] = ..., halted_for: _Optional[int] = ..., skipped_keys: _Optional[bytes] = ...) -> None: ...

class Floor(_message.Message):
    __slots__ = ("start", "version")
    START_FIELD_NUMBER: _ClassVar[int]
    VERSION_FIELD_NUMBER: _ClassVar[int]
    start: bytes
    version: int
    def __init__(self, start: _Optional[bytes] = ..., version: _Optional[int] = ...) -> None: ...

class RestoreFence(_message.Message):
    __slots__ = ("run", "name", "generation", "beat", "next", "later", "sealed", "cursor")
    RUN_FIELD_NUMBER: _ClassVar[int]
    NAME_FIELD_NUMBER: _ClassVar[int]
    GENERATION_FIELD_NUMBER: _ClassVar[int]
    BEAT_FIELD_NUMBER: _ClassVar[int]
    NEXT_FIELD_NUMBER: _ClassVar[int]
    LATER_FIELD_NUMBER: _ClassVar[int]
    SEALED_FIELD_NUMBER: _ClassVar[int]
    CURSOR_FIELD_NUMBER: _ClassVar[int]
    run: str
    name: str
    generation: int
    beat: int
    next: int
    later: _containers.RepeatedScalarFieldContainer[int]
    sealed: bool
    cursor: bytes
    def __init__(self, run: _Optional[str] = ..., name: _Optional[str] = ..., generation: _Optional[int] = ..., beat: _Optional[int] = ..., next: _Optional[int] = ..., later: _Optional[_Iterable[int]] = ..., sealed: bool = ..., cursor: _Optional[bytes] = ...) -> None: ...

class RestoreStep(_message.Message):
    __slots__ = ("kind", "shard", "run", "name", "generation", "over_run", "over_beat", "chunks", "last_fence")
    class Kind(int, metaclass=_enum_type_wrapper.EnumTypeWrapper):
        __slots__ = ()
        LOOK: _ClassVar[RestoreStep.Kind]
        BEGIN: _ClassVar[RestoreStep.Kind]
        BEAT: _ClassVar[RestoreStep.Kind]
        SEAL: _ClassVar[RestoreStep.Kind]
        END: _ClassVar[RestoreStep.Kind]
    LOOK: RestoreStep.Kind
    BEGIN: RestoreStep.Kind
    BEAT: RestoreStep.Kind
    SEAL: RestoreStep.Kind
    END: RestoreStep.Kind
    KIND_FIELD_NUMBER: _ClassVar[int]
    SHARD_FIELD_NUMBER: _ClassVar[int]
    RUN_FIELD_NUMBER: _ClassVar[int]
    NAME_FIELD_NUMBER: _ClassVar[int]
    GENERATION_FIELD_NUMBER: _ClassVar[int]
    OVER_RUN_FIELD_NUMBER: _ClassVar[int]
    OVER_BEAT_FIELD_NUMBER: _ClassVar[int]
    CHUNKS_FIELD_NUMBER: _ClassVar[int]
    LAST_FENCE_FIELD_NUMBER: _ClassVar[int]
    kind: RestoreStep.Kind
    shard: int
    run: str
    name: str
    generation: int
    over_run: str
    over_beat: int
    chunks: int
    last_fence: int
    def __init__(self, kind: _Optional[_Union[RestoreStep.Kind, str]] = ..., shard: _Optional[int] = ..., run: _Optional[str] = ..., name: _Optional[str] = ..., generation: _Optional[int] = ..., over_run: _Optional[str] = ..., over_beat: _Optional[int] = ..., chunks: _Optional[int] = ..., last_fence: _Optional[int] = ...) -> None: ...

class RestoreChunk(_message.Message):
    __slots__ = ("shard", "run", "number", "page", "digest", "ttls", "table")
    SHARD_FIELD_NUMBER: _ClassVar[int]
    RUN_FIELD_NUMBER: _ClassVar[int]
    NUMBER_FIELD_NUMBER: _ClassVar[int]
    PAGE_FIELD_NUMBER: _ClassVar[int]
    DIGEST_FIELD_NUMBER: _ClassVar[int]
    TTLS_FIELD_NUMBER: _ClassVar[int]
    TABLE_FIELD_NUMBER: _ClassVar[int]
    shard: int
    run: str
    number: int
    page: bytes
    digest: bytes
    ttls: bool
    table: Table
    def __init__(self, shard: _Optional[int] = ..., run: _Optional[str] = ..., number: _Optional[int] = ..., page: _Optional[bytes] = ..., digest: _Optional[bytes] = ..., ttls: bool = ..., table: _Optional[_Union[Table, _Mapping]] = ...) -> None: ...

class RestoreReply(_message.Message):
    __slots__ = ("outcome", "start", "end", "fence", "fenced", "givers", "has_tables", "level")
    class Outcome(int, metaclass=_enum_type_wrapper.EnumTypeWrapper):
        __slots__ = ()
        DONE: _ClassVar[RestoreReply.Outcome]
        NOT_SERVED: _ClassVar[RestoreReply.Outcome]
        HAS_DATA: _ClassVar[RestoreReply.Outcome]
        OTHER_RUN: _ClassVar[RestoreReply.Outcome]
        INCOMPLETE: _ClassVar[RestoreReply.Outcome]
        TOO_FAR: _ClassVar[RestoreReply.Outcome]
        MALFORMED: _ClassVar[RestoreReply.Outcome]
    DONE: RestoreReply.Outcome
    NOT_SERVED: RestoreReply.Outcome
    HAS_DATA: RestoreReply.Outcome
    OTHER_RUN: RestoreReply.Outcome
    INCOMPLETE: RestoreReply.Outcome
    TOO_FAR: RestoreReply.Outcome
    MALFORMED: RestoreReply.Outcome
    OUTCOME_FIELD_NUMBER: _ClassVar[int]
    START_FIELD_NUMBER: _ClassVar[int]
    END_FIELD_NUMBER: _ClassVar[int]
    FENCE_FIELD_NUMBER: _ClassVar[int]
    FENCED_FIELD_NUMBER: _ClassVar[int]
    GIVERS_FIELD_NUMBER: _ClassVar[int]
    HAS_TABLES_FIELD_NUMBER: _ClassVar[int]
    LEVEL_FIELD_NUMBER: _ClassVar[int]
    outcome: RestoreReply.Outcome
    start: bytes
    end: bytes
    fence: RestoreFence
    fenced: _containers.RepeatedCompositeFieldContainer[FencedShard]
    givers: _containers.RepeatedCompositeFieldContainer[Peer]
    has_tables: bool
    level: int
    def __init__(self, outcome: _Optional[_Union[RestoreReply.Outcome, str]] = ..., start: _Optional[bytes] = ..., end: _Optional[bytes] = ..., fence: _Optional[_Union[RestoreFence, _Mapping]] = ..., fenced: _Optional[_Iterable[_Union[FencedShard, _Mapping]]] = ..., givers: _Optional[_Iterable[_Union[Peer, _Mapping]]] = ..., has_tables: bool = ..., level: _Optional[int] = ...) -> None: ...

class FencedShard(_message.Message):
    __slots__ = ("shard", "fence", "start", "end")
    SHARD_FIELD_NUMBER: _ClassVar[int]
    FENCE_FIELD_NUMBER: _ClassVar[int]
    START_FIELD_NUMBER: _ClassVar[int]
    END_FIELD_NUMBER: _ClassVar[int]
    shard: int
    fence: RestoreFence
    start: bytes
    end: bytes
    def __init__(self, shard: _Optional[int] = ..., fence: _Optional[_Union[RestoreFence, _Mapping]] = ..., start: _Optional[bytes] = ..., end: _Optional[bytes] = ...) -> None: ...

class Learn(_message.Message):
    __slots__ = ("changes",)
    CHANGES_FIELD_NUMBER: _ClassVar[int]
    changes: _containers.RepeatedScalarFieldContainer[bytes]
    def __init__(self, changes: _Optional[_Iterable[bytes]] = ...) -> None: ...

class Table(_message.Message):
    __slots__ = ("crc", "first", "last", "timed", "hash")
    CRC_FIELD_NUMBER: _ClassVar[int]
    FIRST_FIELD_NUMBER: _ClassVar[int]
    LAST_FIELD_NUMBER: _ClassVar[int]
    TIMED_FIELD_NUMBER: _ClassVar[int]
    HASH_FIELD_NUMBER: _ClassVar[int]
    crc: int
    first: bytes
    last: bytes
    timed: _containers.RepeatedScalarFieldContainer[bytes]
    hash: bytes
    def __init__(self, crc: _Optional[int] = ..., first: _Optional[bytes] = ..., last: _Optional[bytes] = ..., timed: _Optional[_Iterable[bytes]] = ..., hash: _Optional[bytes] = ...) -> None: ...

class Install(_message.Message):
    __slots__ = ("shard", "epoch", "next", "items", "final", "clock_ms", "attempt", "left_ms", "fences", "last_fence", "page", "gone", "table", "announces_tables", "floors")
    SHARD_FIELD_NUMBER: _ClassVar[int]
    EPOCH_FIELD_NUMBER: _ClassVar[int]
    FROM_FIELD_NUMBER: _ClassVar[int]
    NEXT_FIELD_NUMBER: _ClassVar[int]
    ITEMS_FIELD_NUMBER: _ClassVar[int]
    FINAL_FIELD_NUMBER: _ClassVar[int]
    CLOCK_MS_FIELD_NUMBER: _ClassVar[int]
    ATTEMPT_FIELD_NUMBER: _ClassVar[int]
    LEFT_MS_FIELD_NUMBER: _ClassVar[int]
    FENCES_FIELD_NUMBER: _ClassVar[int]
    LAST_FENCE_FIELD_NUMBER: _ClassVar[int]
    PAGE_FIELD_NUMBER: _ClassVar[int]
    GONE_FIELD_NUMBER: _ClassVar[int]
    TABLE_FIELD_NUMBER: _ClassVar[int]
    ANNOUNCES_TABLES_FIELD_NUMBER: _ClassVar[int]
    FLOORS_FIELD_NUMBER: _ClassVar[int]
    shard: int
    epoch: int
    next: Cursor
    items: _containers.RepeatedCompositeFieldContainer[_kv_pb2.Item]
    final: bool
    clock_ms: int
    attempt: int
    left_ms: _containers.RepeatedScalarFieldContainer[int]
    fences: _containers.RepeatedScalarFieldContainer[int]
    last_fence: int
    page: bytes
    gone: _containers.RepeatedScalarFieldContainer[bytes]
    table: Table
    announces_tables: bool
    floors: _containers.RepeatedCompositeFieldContainer[Floor]
    def __init__(self, shard: _Optional[int] = ..., epoch: _Optional[int] = ..., next: _Optional[_Union[Cursor, _Mapping]] = ..., items: _Optional[_Iterable[_Union[_kv_pb2.Item, _Mapping]]] = ..., final: bool = ..., clock_ms: _Optional[int] = ..., attempt: _Optional[int] = ..., left_ms: _Optional[_Iterable[int]] = ..., fences: _Optional[_Iterable[int]] = ..., last_fence: _Optional[int] = ..., page: _Optional[bytes] = ..., gone: _Optional[_Iterable[bytes]] = ..., table: _Optional[_Union[Table, _Mapping]] = ..., announces_tables: bool = ..., floors: _Optional[_Iterable[_Union[Floor, _Mapping]]] = ..., **kwargs) -> None: ...

class Begin(_message.Message):
    __slots__ = ("incarnation",)
    INCARNATION_FIELD_NUMBER: _ClassVar[int]
    incarnation: int
    def __init__(self, incarnation: _Optional[int] = ...) -> None: ...

class Claimed(_message.Message):
    __slots__ = ("incarnation", "joined", "others")
    INCARNATION_FIELD_NUMBER: _ClassVar[int]
    JOINED_FIELD_NUMBER: _ClassVar[int]
    OTHERS_FIELD_NUMBER: _ClassVar[int]
    incarnation: int
    joined: int
    others: int
    def __init__(self, incarnation: _Optional[int] = ..., joined: _Optional[int] = ..., others: _Optional[int] = ...) -> None: ...

class Step(_message.Message):
    __slots__ = ("shard", "epoch", "attempt", "after_loss", "is_skip")
    SHARD_FIELD_NUMBER: _ClassVar[int]
    EPOCH_FIELD_NUMBER: _ClassVar[int]
    ATTEMPT_FIELD_NUMBER: _ClassVar[int]
    AFTER_LOSS_FIELD_NUMBER: _ClassVar[int]
    IS_SKIP_FIELD_NUMBER: _ClassVar[int]
    shard: int
    epoch: int
    attempt: int
    after_loss: bool
    is_skip: bool
    def __init__(self, shard: _Optional[int] = ..., epoch: _Optional[int] = ..., attempt: _Optional[int] = ..., after_loss: bool = ..., is_skip: bool = ...) -> None: ...

class Inherit(_message.Message):
    __slots__ = ("shard",)
    SHARD_FIELD_NUMBER: _ClassVar[int]
    FROM_FIELD_NUMBER: _ClassVar[int]
    shard: int
    def __init__(self, shard: _Optional[int] = ..., **kwargs) -> None: ...

class Tick(_message.Message):
    __slots__ = ("passed_ms", "most_keys", "sweep_timers")
    PASSED_MS_FIELD_NUMBER: _ClassVar[int]
    MOST_KEYS_FIELD_NUMBER: _ClassVar[int]
    SWEEP_TIMERS_FIELD_NUMBER: _ClassVar[int]
    passed_ms: int
    most_keys: int
    sweep_timers: int
    def __init__(self, passed_ms: _Optional[int] = ..., most_keys: _Optional[int] = ..., sweep_timers: _Optional[int] = ...) -> None: ...

class TimerSweep(_message.Message):
    __slots__ = ("low", "high", "cursor", "repeats")
    LOW_FIELD_NUMBER: _ClassVar[int]
    HIGH_FIELD_NUMBER: _ClassVar[int]
    CURSOR_FIELD_NUMBER: _ClassVar[int]
    REPEATS_FIELD_NUMBER: _ClassVar[int]
    low: bytes
    high: bytes
    cursor: bytes
    repeats: bool
    def __init__(self, low: _Optional[bytes] = ..., high: _Optional[bytes] = ..., cursor: _Optional[bytes] = ..., repeats: bool = ...) -> None: ...

class Elapsed(_message.Message):
    __slots__ = ("elapsed_ms",)
    ELAPSED_MS_FIELD_NUMBER: _ClassVar[int]
    elapsed_ms: int
    def __init__(self, elapsed_ms: _Optional[int] = ...) -> None: ...

class Changes(_message.Message):
    __slots__ = ("items",)
    ITEMS_FIELD_NUMBER: _ClassVar[int]
    items: _containers.RepeatedScalarFieldContainer[bytes]
    def __init__(self, items: _Optional[_Iterable[bytes]] = ...) -> None: ...

class PullRequest(_message.Message):
    __slots__ = ("shard", "epoch", "gid", "joined", "attempt", "can_finish", "level", "is_busy", "table_pages", "target", "start", "end")
    SHARD_FIELD_NUMBER: _ClassVar[int]
    EPOCH_FIELD_NUMBER: _ClassVar[int]
    FROM_FIELD_NUMBER: _ClassVar[int]
    GID_FIELD_NUMBER: _ClassVar[int]
    JOINED_FIELD_NUMBER: _ClassVar[int]
    ATTEMPT_FIELD_NUMBER: _ClassVar[int]
    CAN_FINISH_FIELD_NUMBER: _ClassVar[int]
    LEVEL_FIELD_NUMBER: _ClassVar[int]
    IS_BUSY_FIELD_NUMBER: _ClassVar[int]
    TABLE_PAGES_FIELD_NUMBER: _ClassVar[int]
    TARGET_FIELD_NUMBER: _ClassVar[int]
    START_FIELD_NUMBER: _ClassVar[int]
    END_FIELD_NUMBER: _ClassVar[int]
    shard: int
    epoch: int
    gid: int
    joined: int
    attempt: int
    can_finish: bool
    level: int
    is_busy: bool
    table_pages: int
    target: int
    start: bytes
    end: bytes
    def __init__(self, shard: _Optional[int] = ..., epoch: _Optional[int] = ..., gid: _Optional[int] = ..., joined: _Optional[int] = ..., attempt: _Optional[int] = ..., can_finish: bool = ..., level: _Optional[int] = ..., is_busy: bool = ..., table_pages: _Optional[int] = ..., target: _Optional[int] = ..., start: _Optional[bytes] = ..., end: _Optional[bytes] = ..., **kwargs) -> None: ...

class PullReply(_message.Message):
    __slots__ = ("ready", "items", "next", "final", "clock_ms", "incarnation", "other_group", "frozen", "left_bytes", "ended", "restoring", "work", "left_ms", "fences", "last_fence", "needs_level", "page", "gone", "left_changes", "leaves", "table", "has_tables", "table_bytes", "has_log_readers", "floors", "written", "min_attempt", "recovering", "log_time_ms")
    READY_FIELD_NUMBER: _ClassVar[int]
    ITEMS_FIELD_NUMBER: _ClassVar[int]
    NEXT_FIELD_NUMBER: _ClassVar[int]
    FINAL_FIELD_NUMBER: _ClassVar[int]
    CLOCK_MS_FIELD_NUMBER: _ClassVar[int]
    INCARNATION_FIELD_NUMBER: _ClassVar[int]
    OTHER_GROUP_FIELD_NUMBER: _ClassVar[int]
    FROZEN_FIELD_NUMBER: _ClassVar[int]
    LEFT_BYTES_FIELD_NUMBER: _ClassVar[int]
    ENDED_FIELD_NUMBER: _ClassVar[int]
    RESTORING_FIELD_NUMBER: _ClassVar[int]
    WORK_FIELD_NUMBER: _ClassVar[int]
    LEFT_MS_FIELD_NUMBER: _ClassVar[int]
    FENCES_FIELD_NUMBER: _ClassVar[int]
    LAST_FENCE_FIELD_NUMBER: _ClassVar[int]
    NEEDS_LEVEL_FIELD_NUMBER: _ClassVar[int]
    PAGE_FIELD_NUMBER: _ClassVar[int]
    GONE_FIELD_NUMBER: _ClassVar[int]
    LEFT_CHANGES_FIELD_NUMBER: _ClassVar[int]
    LEAVES_FIELD_NUMBER: _ClassVar[int]
    TABLE_FIELD_NUMBER: _ClassVar[int]
    HAS_TABLES_FIELD_NUMBER: _ClassVar[int]
    TABLE_BYTES_FIELD_NUMBER: _ClassVar[int]
    HAS_LOG_READERS_FIELD_NUMBER: _ClassVar[int]
    FLOORS_FIELD_NUMBER: _ClassVar[int]
    WRITTEN_FIELD_NUMBER: _ClassVar[int]
    MIN_ATTEMPT_FIELD_NUMBER: _ClassVar[int]
    RECOVERING_FIELD_NUMBER: _ClassVar[int]
    LOG_TIME_MS_FIELD_NUMBER: _ClassVar[int]
    ready: bool
    items: _containers.RepeatedCompositeFieldContainer[_kv_pb2.Item]
    next: Cursor
    final: bool
    clock_ms: int
    incarnation: int
    other_group: bool
    frozen: bool
    left_bytes: int
    ended: bool
    restoring: bool
    work: int
    left_ms: _containers.RepeatedScalarFieldContainer[int]
    fences: _containers.RepeatedScalarFieldContainer[int]
    last_fence: int
    needs_level: int
    page: bytes
    gone: _containers.RepeatedScalarFieldContainer[bytes]
    left_changes: int
    leaves: bool
    table: Table
    has_tables: bool
    table_bytes: int
    has_log_readers: bool
    floors: _containers.RepeatedCompositeFieldContainer[Floor]
    written: int
    min_attempt: int
    recovering: bool
    log_time_ms: int
    def __init__(self, ready: bool = ..., items: _Optional[_Iterable[_Union[_kv_pb2.Item, _Mapping]]] = ..., next: _Optional[_Union[Cursor, _Mapping]] = ..., final: bool = ..., clock_ms: _Optional[int] = ..., incarnation: _Optional[int] = ..., other_group: bool = ..., frozen: bool = ..., left_bytes: _Optional[int] = ..., ended: bool = ..., restoring: bool = ..., work: _Optional[int] = ..., left_ms: _Optional[_Iterable[int]] = ..., fences: _Optional[_Iterable[int]] = ..., last_fence: _Optional[int] = ..., needs_level: _Optional[int] = ..., page: _Optional[bytes] = ..., gone: _Optional[_Iterable[bytes]] = ..., left_changes: _Optional[int] = ..., leaves: bool = ..., table: _Optional[_Union[Table, _Mapping]] = ..., has_tables: bool = ..., table_bytes: _Optional[int] = ..., has_log_readers: bool = ..., floors: _Optional[_Iterable[_Union[Floor, _Mapping]]] = ..., written: _Optional[int] = ..., min_attempt: _Optional[int] = ..., recovering: bool = ..., log_time_ms: _Optional[int] = ...) -> None: ...

class ServesRequest(_message.Message):
    __slots__ = ("shard", "epoch", "gid", "joined", "attempt", "frozen", "restart", "takeover", "recovered_gid", "recovered_term")
    SHARD_FIELD_NUMBER: _ClassVar[int]
    EPOCH_FIELD_NUMBER: _ClassVar[int]
    GID_FIELD_NUMBER: _ClassVar[int]
    JOINED_FIELD_NUMBER: _ClassVar[int]
    ATTEMPT_FIELD_NUMBER: _ClassVar[int]
    FROZEN_FIELD_NUMBER: _ClassVar[int]
    RESTART_FIELD_NUMBER: _ClassVar[int]
    TAKEOVER_FIELD_NUMBER: _ClassVar[int]
    RECOVERED_GID_FIELD_NUMBER: _ClassVar[int]
    RECOVERED_TERM_FIELD_NUMBER: _ClassVar[int]
    shard: int
    epoch: int
    gid: int
    joined: int
    attempt: int
    frozen: bool
    restart: bool
    takeover: bool
    recovered_gid: int
    recovered_term: int
    def __init__(self, shard: _Optional[int] = ..., epoch: _Optional[int] = ..., gid: _Optional[int] = ..., joined: _Optional[int] = ..., attempt: _Optional[int] = ..., frozen: bool = ..., restart: bool = ..., takeover: bool = ..., recovered_gid: _Optional[int] = ..., recovered_term: _Optional[int] = ...) -> None: ...

class ServesReply(_message.Message):
    __slots__ = ("yes", "incarnation", "other_group", "attempt", "given_up", "restarted", "newer_copy", "log_time_ms", "after_loss")
    YES_FIELD_NUMBER: _ClassVar[int]
    INCARNATION_FIELD_NUMBER: _ClassVar[int]
    OTHER_GROUP_FIELD_NUMBER: _ClassVar[int]
    ATTEMPT_FIELD_NUMBER: _ClassVar[int]
    GIVEN_UP_FIELD_NUMBER: _ClassVar[int]
    RESTARTED_FIELD_NUMBER: _ClassVar[int]
    NEWER_COPY_FIELD_NUMBER: _ClassVar[int]
    LOG_TIME_MS_FIELD_NUMBER: _ClassVar[int]
    AFTER_LOSS_FIELD_NUMBER: _ClassVar[int]
    yes: bool
    incarnation: int
    other_group: bool
    attempt: int
    given_up: bool
    restarted: bool
    newer_copy: _containers.RepeatedScalarFieldContainer[bytes]
    log_time_ms: int
    after_loss: bool
    def __init__(self, yes: bool = ..., incarnation: _Optional[int] = ..., other_group: bool = ..., attempt: _Optional[int] = ..., given_up: bool = ..., restarted: bool = ..., newer_copy: _Optional[_Iterable[bytes]] = ..., log_time_ms: _Optional[int] = ..., after_loss: bool = ...) -> None: ...

class ViewRequest(_message.Message):
    __slots__ = ("id", "cursor", "close", "check")
    ID_FIELD_NUMBER: _ClassVar[int]
    CURSOR_FIELD_NUMBER: _ClassVar[int]
    CLOSE_FIELD_NUMBER: _ClassVar[int]
    CHECK_FIELD_NUMBER: _ClassVar[int]
    id: int
    cursor: bytes
    close: bool
    check: bytes
    def __init__(self, id: _Optional[int] = ..., cursor: _Optional[bytes] = ..., close: bool = ..., check: _Optional[bytes] = ...) -> None: ...

class ViewReply(_message.Message):
    __slots__ = ("id", "applied_index", "applied_term", "config_num", "clock_ms", "page", "incarnation")
    ID_FIELD_NUMBER: _ClassVar[int]
    APPLIED_INDEX_FIELD_NUMBER: _ClassVar[int]
    APPLIED_TERM_FIELD_NUMBER: _ClassVar[int]
    CONFIG_NUM_FIELD_NUMBER: _ClassVar[int]
    CLOCK_MS_FIELD_NUMBER: _ClassVar[int]
    PAGE_FIELD_NUMBER: _ClassVar[int]
    INCARNATION_FIELD_NUMBER: _ClassVar[int]
    id: int
    applied_index: int
    applied_term: int
    config_num: int
    clock_ms: int
    page: bytes
    incarnation: int
    def __init__(self, id: _Optional[int] = ..., applied_index: _Optional[int] = ..., applied_term: _Optional[int] = ..., config_num: _Optional[int] = ..., clock_ms: _Optional[int] = ..., page: _Optional[bytes] = ..., incarnation: _Optional[int] = ...) -> None: ...

class LogRequest(_message.Message):
    __slots__ = ("after", "wait_ms", "barrier", "lease")
    AFTER_FIELD_NUMBER: _ClassVar[int]
    WAIT_MS_FIELD_NUMBER: _ClassVar[int]
    BARRIER_FIELD_NUMBER: _ClassVar[int]
    LEASE_FIELD_NUMBER: _ClassVar[int]
    after: int
    wait_ms: int
    barrier: bool
    lease: ArchiverLease
    def __init__(self, after: _Optional[int] = ..., wait_ms: _Optional[int] = ..., barrier: bool = ..., lease: _Optional[_Union[ArchiverLease, _Mapping]] = ...) -> None: ...

class ArchiverLease(_message.Message):
    __slots__ = ("archiver", "incarnation", "archived_index")
    ARCHIVER_FIELD_NUMBER: _ClassVar[int]
    INCARNATION_FIELD_NUMBER: _ClassVar[int]
    ARCHIVED_INDEX_FIELD_NUMBER: _ClassVar[int]
    archiver: int
    incarnation: int
    archived_index: int
    def __init__(self, archiver: _Optional[int] = ..., incarnation: _Optional[int] = ..., archived_index: _Optional[int] = ...) -> None: ...

class LoggedEntry(_message.Message):
    __slots__ = ("index", "term", "kind", "data")
    INDEX_FIELD_NUMBER: _ClassVar[int]
    TERM_FIELD_NUMBER: _ClassVar[int]
    KIND_FIELD_NUMBER: _ClassVar[int]
    DATA_FIELD_NUMBER: _ClassVar[int]
    index: int
    term: int
    kind: int
    data: bytes
    def __init__(self, index: _Optional[int] = ..., term: _Optional[int] = ..., kind: _Optional[int] = ..., data: _Optional[bytes] = ...) -> None: ...

class LogReply(_message.Message):
    __slots__ = ("entries", "base_index", "applied_index", "now_ms", "incarnation", "claimed", "clock_ms", "term", "is_leader", "has_cluster_time", "level")
    ENTRIES_FIELD_NUMBER: _ClassVar[int]
    BASE_INDEX_FIELD_NUMBER: _ClassVar[int]
    APPLIED_INDEX_FIELD_NUMBER: _ClassVar[int]
    NOW_MS_FIELD_NUMBER: _ClassVar[int]
    INCARNATION_FIELD_NUMBER: _ClassVar[int]
    CLAIMED_FIELD_NUMBER: _ClassVar[int]
    CLOCK_MS_FIELD_NUMBER: _ClassVar[int]
    TERM_FIELD_NUMBER: _ClassVar[int]
    IS_LEADER_FIELD_NUMBER: _ClassVar[int]
    HAS_CLUSTER_TIME_FIELD_NUMBER: _ClassVar[int]
    LEVEL_FIELD_NUMBER: _ClassVar[int]
    entries: _containers.RepeatedCompositeFieldContainer[LoggedEntry]
    base_index: int
    applied_index: int
    now_ms: int
    incarnation: int
    claimed: bool
    clock_ms: int
    term: int
    is_leader: bool
    has_cluster_time: bool
    level: int
    def __init__(self, entries: _Optional[_Iterable[_Union[LoggedEntry, _Mapping]]] = ..., base_index: _Optional[int] = ..., applied_index: _Optional[int] = ..., now_ms: _Optional[int] = ..., incarnation: _Optional[int] = ..., claimed: bool = ..., clock_ms: _Optional[int] = ..., term: _Optional[int] = ..., is_leader: bool = ..., has_cluster_time: bool = ..., level: _Optional[int] = ...) -> None: ...

class CheckRequest(_message.Message):
    __slots__ = ("id", "close")
    ID_FIELD_NUMBER: _ClassVar[int]
    CLOSE_FIELD_NUMBER: _ClassVar[int]
    id: bytes
    close: bool
    def __init__(self, id: _Optional[bytes] = ..., close: bool = ...) -> None: ...

class RangeDigest(_message.Message):
    __slots__ = ("shard", "start", "end", "pairs", "digest")
    SHARD_FIELD_NUMBER: _ClassVar[int]
    START_FIELD_NUMBER: _ClassVar[int]
    END_FIELD_NUMBER: _ClassVar[int]
    PAIRS_FIELD_NUMBER: _ClassVar[int]
    DIGEST_FIELD_NUMBER: _ClassVar[int]
    shard: int
    start: bytes
    end: bytes
    pairs: int
    digest: bytes
    def __init__(self, shard: _Optional[int] = ..., start: _Optional[bytes] = ..., end: _Optional[bytes] = ..., pairs: _Optional[int] = ..., digest: _Optional[bytes] = ...) -> None: ...

class CheckReply(_message.Message):
    __slots__ = ("id", "state", "index", "config_num", "shards", "rest", "pairs", "why", "members", "applied_index", "digest_format")
    ID_FIELD_NUMBER: _ClassVar[int]
    STATE_FIELD_NUMBER: _ClassVar[int]
    INDEX_FIELD_NUMBER: _ClassVar[int]
    CONFIG_NUM_FIELD_NUMBER: _ClassVar[int]
    SHARDS_FIELD_NUMBER: _ClassVar[int]
    REST_FIELD_NUMBER: _ClassVar[int]
    PAIRS_FIELD_NUMBER: _ClassVar[int]
    WHY_FIELD_NUMBER: _ClassVar[int]
    MEMBERS_FIELD_NUMBER: _ClassVar[int]
    APPLIED_INDEX_FIELD_NUMBER: _ClassVar[int]
    DIGEST_FORMAT_FIELD_NUMBER: _ClassVar[int]
    id: bytes
    state: CheckState
    index: int
    config_num: int
    shards: _containers.RepeatedCompositeFieldContainer[RangeDigest]
    rest: RangeDigest
    pairs: int
    why: str
    members: _containers.RepeatedScalarFieldContainer[str]
    applied_index: int
    digest_format: int
    def __init__(self, id: _Optional[bytes] = ..., state: _Optional[_Union[CheckState, str]] = ..., index: _Optional[int] = ..., config_num: _Optional[int] = ..., shards: _Optional[_Iterable[_Union[RangeDigest, _Mapping]]] = ..., rest: _Optional[_Union[RangeDigest, _Mapping]] = ..., pairs: _Optional[int] = ..., why: _Optional[str] = ..., members: _Optional[_Iterable[str]] = ..., applied_index: _Optional[int] = ..., digest_format: _Optional[int] = ...) -> None: ...

class LogChunk(_message.Message):
    __slots__ = ("entries", "readings")
    ENTRIES_FIELD_NUMBER: _ClassVar[int]
    READINGS_FIELD_NUMBER: _ClassVar[int]
    entries: _containers.RepeatedCompositeFieldContainer[LoggedEntry]
    readings: _containers.RepeatedCompositeFieldContainer[ClockReading]
    def __init__(self, entries: _Optional[_Iterable[_Union[LoggedEntry, _Mapping]]] = ..., readings: _Optional[_Iterable[_Union[ClockReading, _Mapping]]] = ...) -> None: ...

class ClockReading(_message.Message):
    __slots__ = ("term", "clock_ms", "wall_ms", "majority_ms")
    TERM_FIELD_NUMBER: _ClassVar[int]
    CLOCK_MS_FIELD_NUMBER: _ClassVar[int]
    WALL_MS_FIELD_NUMBER: _ClassVar[int]
    MAJORITY_MS_FIELD_NUMBER: _ClassVar[int]
    term: int
    clock_ms: int
    wall_ms: int
    majority_ms: int
    def __init__(self, term: _Optional[int] = ..., clock_ms: _Optional[int] = ..., wall_ms: _Optional[int] = ..., majority_ms: _Optional[int] = ...) -> None: ...

class ChangeRow(_message.Message):
    __slots__ = ("wall_ms", "keys", "values", "deletions", "versions", "previous", "start", "end", "shard", "epoch", "target", "previous_ttls", "transactions", "transaction_ids", "ttl_changes")
    class Transaction(_message.Message):
        __slots__ = ("id", "start", "end")
        ID_FIELD_NUMBER: _ClassVar[int]
        START_FIELD_NUMBER: _ClassVar[int]
        END_FIELD_NUMBER: _ClassVar[int]
        id: int
        start: bytes
        end: bytes
        def __init__(self, id: _Optional[int] = ..., start: _Optional[bytes] = ..., end: _Optional[bytes] = ...) -> None: ...
    class TtlChange(_message.Message):
        __slots__ = ("key", "version", "after", "previous_ttl", "transaction", "value_bytes")
        KEY_FIELD_NUMBER: _ClassVar[int]
        VERSION_FIELD_NUMBER: _ClassVar[int]
        AFTER_FIELD_NUMBER: _ClassVar[int]
        PREVIOUS_TTL_FIELD_NUMBER: _ClassVar[int]
        TRANSACTION_FIELD_NUMBER: _ClassVar[int]
        VALUE_BYTES_FIELD_NUMBER: _ClassVar[int]
        key: bytes
        version: int
        after: int
        previous_ttl: int
        transaction: int
        value_bytes: int
        def __init__(self, key: _Optional[bytes] = ..., version: _Optional[int] = ..., after: _Optional[int] = ..., previous_ttl: _Optional[int] = ..., transaction: _Optional[int] = ..., value_bytes: _Optional[int] = ...) -> None: ...
    WALL_MS_FIELD_NUMBER: _ClassVar[int]
    KEYS_FIELD_NUMBER: _ClassVar[int]
    VALUES_FIELD_NUMBER: _ClassVar[int]
    DELETIONS_FIELD_NUMBER: _ClassVar[int]
    VERSIONS_FIELD_NUMBER: _ClassVar[int]
    PREVIOUS_FIELD_NUMBER: _ClassVar[int]
    START_FIELD_NUMBER: _ClassVar[int]
    END_FIELD_NUMBER: _ClassVar[int]
    SHARD_FIELD_NUMBER: _ClassVar[int]
    EPOCH_FIELD_NUMBER: _ClassVar[int]
    TARGET_FIELD_NUMBER: _ClassVar[int]
    PREVIOUS_TTLS_FIELD_NUMBER: _ClassVar[int]
    TRANSACTIONS_FIELD_NUMBER: _ClassVar[int]
    TRANSACTION_IDS_FIELD_NUMBER: _ClassVar[int]
    TTL_CHANGES_FIELD_NUMBER: _ClassVar[int]
    wall_ms: int
    keys: _containers.RepeatedScalarFieldContainer[bytes]
    values: _containers.RepeatedScalarFieldContainer[bytes]
    deletions: _containers.RepeatedScalarFieldContainer[int]
    versions: _containers.RepeatedScalarFieldContainer[int]
    previous: _containers.RepeatedScalarFieldContainer[bytes]
    start: bytes
    end: bytes
    shard: int
    epoch: int
    target: Peer
    previous_ttls: _containers.RepeatedScalarFieldContainer[int]
    transactions: _containers.RepeatedCompositeFieldContainer[ChangeRow.Transaction]
    transaction_ids: _containers.RepeatedScalarFieldContainer[int]
    ttl_changes: _containers.RepeatedCompositeFieldContainer[ChangeRow.TtlChange]
    def __init__(self, wall_ms: _Optional[int] = ..., keys: _Optional[_Iterable[bytes]] = ..., values: _Optional[_Iterable[bytes]] = ..., deletions: _Optional[_Iterable[int]] = ..., versions: _Optional[_Iterable[int]] = ..., previous: _Optional[_Iterable[bytes]] = ..., start: _Optional[bytes] = ..., end: _Optional[bytes] = ..., shard: _Optional[int] = ..., epoch: _Optional[int] = ..., target: _Optional[_Union[Peer, _Mapping]] = ..., previous_ttls: _Optional[_Iterable[int]] = ..., transactions: _Optional[_Iterable[_Union[ChangeRow.Transaction, _Mapping]]] = ..., transaction_ids: _Optional[_Iterable[int]] = ..., ttl_changes: _Optional[_Iterable[_Union[ChangeRow.TtlChange, _Mapping]]] = ...) -> None: ...

class ChangeLogState(_message.Message):
    __slots__ = ("rule", "coverage", "base", "base_wall_ms", "minute", "minute_ms", "slices", "terms", "arrivals", "peak_wall_ms", "detailed_from_ms")
    class Coverage(_message.Message):
        __slots__ = ("prefix", "index", "wall_ms")
        PREFIX_FIELD_NUMBER: _ClassVar[int]
        INDEX_FIELD_NUMBER: _ClassVar[int]
        WALL_MS_FIELD_NUMBER: _ClassVar[int]
        prefix: bytes
        index: int
        wall_ms: int
        def __init__(self, prefix: _Optional[bytes] = ..., index: _Optional[int] = ..., wall_ms: _Optional[int] = ...) -> None: ...
    class Slice(_message.Message):
        __slots__ = ("last", "size", "minute", "wall_ms")
        LAST_FIELD_NUMBER: _ClassVar[int]
        SIZE_FIELD_NUMBER: _ClassVar[int]
        MINUTE_FIELD_NUMBER: _ClassVar[int]
        WALL_MS_FIELD_NUMBER: _ClassVar[int]
        last: int
        size: int
        minute: int
        wall_ms: int
        def __init__(self, last: _Optional[int] = ..., size: _Optional[int] = ..., minute: _Optional[int] = ..., wall_ms: _Optional[int] = ...) -> None: ...
    class TermStart(_message.Message):
        __slots__ = ("index", "term")
        INDEX_FIELD_NUMBER: _ClassVar[int]
        TERM_FIELD_NUMBER: _ClassVar[int]
        index: int
        term: int
        def __init__(self, index: _Optional[int] = ..., term: _Optional[int] = ...) -> None: ...
    class Arrival(_message.Message):
        __slots__ = ("index", "wall_ms", "start", "end", "shard", "epoch", "source", "joined")
        INDEX_FIELD_NUMBER: _ClassVar[int]
        WALL_MS_FIELD_NUMBER: _ClassVar[int]
        START_FIELD_NUMBER: _ClassVar[int]
        END_FIELD_NUMBER: _ClassVar[int]
        SHARD_FIELD_NUMBER: _ClassVar[int]
        EPOCH_FIELD_NUMBER: _ClassVar[int]
        SOURCE_FIELD_NUMBER: _ClassVar[int]
        JOINED_FIELD_NUMBER: _ClassVar[int]
        index: int
        wall_ms: int
        start: bytes
        end: bytes
        shard: int
        epoch: int
        source: int
        joined: int
        def __init__(self, index: _Optional[int] = ..., wall_ms: _Optional[int] = ..., start: _Optional[bytes] = ..., end: _Optional[bytes] = ..., shard: _Optional[int] = ..., epoch: _Optional[int] = ..., source: _Optional[int] = ..., joined: _Optional[int] = ...) -> None: ...
    RULE_FIELD_NUMBER: _ClassVar[int]
    COVERAGE_FIELD_NUMBER: _ClassVar[int]
    BASE_FIELD_NUMBER: _ClassVar[int]
    BASE_WALL_MS_FIELD_NUMBER: _ClassVar[int]
    MINUTE_FIELD_NUMBER: _ClassVar[int]
    MINUTE_MS_FIELD_NUMBER: _ClassVar[int]
    SLICES_FIELD_NUMBER: _ClassVar[int]
    TERMS_FIELD_NUMBER: _ClassVar[int]
    ARRIVALS_FIELD_NUMBER: _ClassVar[int]
    PEAK_WALL_MS_FIELD_NUMBER: _ClassVar[int]
    DETAILED_FROM_MS_FIELD_NUMBER: _ClassVar[int]
    rule: bytes
    coverage: _containers.RepeatedCompositeFieldContainer[ChangeLogState.Coverage]
    base: int
    base_wall_ms: int
    minute: int
    minute_ms: int
    slices: _containers.RepeatedCompositeFieldContainer[ChangeLogState.Slice]
    terms: _containers.RepeatedCompositeFieldContainer[ChangeLogState.TermStart]
    arrivals: _containers.RepeatedCompositeFieldContainer[ChangeLogState.Arrival]
    peak_wall_ms: int
    detailed_from_ms: int
    def __init__(self, rule: _Optional[bytes] = ..., coverage: _Optional[_Iterable[_Union[ChangeLogState.Coverage, _Mapping]]] = ..., base: _Optional[int] = ..., base_wall_ms: _Optional[int] = ..., minute: _Optional[int] = ..., minute_ms: _Optional[int] = ..., slices: _Optional[_Iterable[_Union[ChangeLogState.Slice, _Mapping]]] = ..., terms: _Optional[_Iterable[_Union[ChangeLogState.TermStart, _Mapping]]] = ..., arrivals: _Optional[_Iterable[_Union[ChangeLogState.Arrival, _Mapping]]] = ..., peak_wall_ms: _Optional[int] = ..., detailed_from_ms: _Optional[int] = ...) -> None: ...
