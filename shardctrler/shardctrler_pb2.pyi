from shardkv.shardctrler import controller_pb2 as _controller_pb2
from google.protobuf.internal import containers as _containers
from google.protobuf import descriptor as _descriptor
from google.protobuf import message as _message
from collections.abc import Iterable as _Iterable, Mapping as _Mapping
from typing import ClassVar as _ClassVar, Optional as _Optional, Union as _Union
from shardkv.shardctrler.controller_pb2 import QueryRequest as QueryRequest
from shardkv.shardctrler.controller_pb2 import Config as Config
from shardkv.shardctrler.controller_pb2 import Retention as Retention
from shardkv.shardctrler.controller_pb2 import Shard as Shard
from shardkv.shardctrler.controller_pb2 import Group as Group
from shardkv.shardctrler.controller_pb2 import Claim as Claim
from shardkv.shardctrler.controller_pb2 import AdminRequest as AdminRequest
from shardkv.shardctrler.controller_pb2 import Placement as Placement
from shardkv.shardctrler.controller_pb2 import AdminReply as AdminReply
from shardkv.shardctrler.controller_pb2 import Move as Move
from shardkv.shardctrler.controller_pb2 import Split as Split
from shardkv.shardctrler.controller_pb2 import Merge as Merge
from shardkv.shardctrler.controller_pb2 import Change as Change
from shardkv.shardctrler.controller_pb2 import VoidedChain as VoidedChain
from shardkv.shardctrler.controller_pb2 import Join as Join
from shardkv.shardctrler.controller_pb2 import Leave as Leave
from shardkv.shardctrler.controller_pb2 import MoveShard as MoveShard
from shardkv.shardctrler.controller_pb2 import SplitShard as SplitShard
from shardkv.shardctrler.controller_pb2 import MergeShard as MergeShard
from shardkv.shardctrler.controller_pb2 import Rebalance as Rebalance
from shardkv.shardctrler.controller_pb2 import Initialize as Initialize
from shardkv.shardctrler.controller_pb2 import Act as Act
from shardkv.shardctrler.controller_pb2 import SetAuto as SetAuto
from shardkv.shardctrler.controller_pb2 import SetMoveRate as SetMoveRate
from shardkv.shardctrler.controller_pb2 import Pin as Pin
from shardkv.shardctrler.controller_pb2 import Loss as Loss
from shardkv.shardctrler.controller_pb2 import Rebuild as Rebuild
from shardkv.shardctrler.controller_pb2 import Quota as Quota
from shardkv.shardctrler.controller_pb2 import SetUser as SetUser
from shardkv.shardctrler.controller_pb2 import RemoveUser as RemoveUser
from shardkv.shardctrler.controller_pb2 import EnableUsers as EnableUsers
from shardkv.shardctrler.controller_pb2 import SetAccessControl as SetAccessControl

DESCRIPTOR: _descriptor.FileDescriptor

class AutoState(_message.Message):
    __slots__ = ("mode", "pinned", "kept", "done", "levelled", "max_move_rate")
    MODE_FIELD_NUMBER: _ClassVar[int]
    PINNED_FIELD_NUMBER: _ClassVar[int]
    KEPT_FIELD_NUMBER: _ClassVar[int]
    DONE_FIELD_NUMBER: _ClassVar[int]
    LEVELLED_FIELD_NUMBER: _ClassVar[int]
    MAX_MOVE_RATE_FIELD_NUMBER: _ClassVar[int]
    mode: str
    pinned: _containers.RepeatedScalarFieldContainer[int]
    kept: _containers.RepeatedScalarFieldContainer[int]
    done: _containers.RepeatedCompositeFieldContainer[Done]
    levelled: int
    max_move_rate: int
    def __init__(self, mode: _Optional[str] = ..., pinned: _Optional[_Iterable[int]] = ..., kept: _Optional[_Iterable[int]] = ..., done: _Optional[_Iterable[_Union[Done, _Mapping]]] = ..., levelled: _Optional[int] = ..., max_move_rate: _Optional[int] = ...) -> None: ...

class Done(_message.Message):
    __slots__ = ("at_ms", "num", "shard", "other", "source", "kind", "reason", "size", "wall_ms")
    AT_MS_FIELD_NUMBER: _ClassVar[int]
    NUM_FIELD_NUMBER: _ClassVar[int]
    SHARD_FIELD_NUMBER: _ClassVar[int]
    OTHER_FIELD_NUMBER: _ClassVar[int]
    SOURCE_FIELD_NUMBER: _ClassVar[int]
    KIND_FIELD_NUMBER: _ClassVar[int]
    REASON_FIELD_NUMBER: _ClassVar[int]
    SIZE_FIELD_NUMBER: _ClassVar[int]
    WALL_MS_FIELD_NUMBER: _ClassVar[int]
    at_ms: int
    num: int
    shard: int
    other: int
    source: int
    kind: str
    reason: str
    size: int
    wall_ms: int
    def __init__(self, at_ms: _Optional[int] = ..., num: _Optional[int] = ..., shard: _Optional[int] = ..., other: _Optional[int] = ..., source: _Optional[int] = ..., kind: _Optional[str] = ..., reason: _Optional[str] = ..., size: _Optional[int] = ..., wall_ms: _Optional[int] = ...) -> None: ...

class LoadReport(_message.Message):
    __slots__ = ("gid", "num", "window_ms", "settled", "low_on_space", "shards", "work", "size", "write_us", "late_us", "steady_ms", "term", "number", "partners", "waiting", "machine", "busy_percent", "processors", "disks", "restore_generation", "quorum_rtt_us")
    GID_FIELD_NUMBER: _ClassVar[int]
    NUM_FIELD_NUMBER: _ClassVar[int]
    WINDOW_MS_FIELD_NUMBER: _ClassVar[int]
    SETTLED_FIELD_NUMBER: _ClassVar[int]
    LOW_ON_SPACE_FIELD_NUMBER: _ClassVar[int]
    SHARDS_FIELD_NUMBER: _ClassVar[int]
    WORK_FIELD_NUMBER: _ClassVar[int]
    SIZE_FIELD_NUMBER: _ClassVar[int]
    WRITE_US_FIELD_NUMBER: _ClassVar[int]
    LATE_US_FIELD_NUMBER: _ClassVar[int]
    STEADY_MS_FIELD_NUMBER: _ClassVar[int]
    TERM_FIELD_NUMBER: _ClassVar[int]
    NUMBER_FIELD_NUMBER: _ClassVar[int]
    PARTNERS_FIELD_NUMBER: _ClassVar[int]
    WAITING_FIELD_NUMBER: _ClassVar[int]
    MACHINE_FIELD_NUMBER: _ClassVar[int]
    BUSY_PERCENT_FIELD_NUMBER: _ClassVar[int]
    PROCESSORS_FIELD_NUMBER: _ClassVar[int]
    DISKS_FIELD_NUMBER: _ClassVar[int]
    RESTORE_GENERATION_FIELD_NUMBER: _ClassVar[int]
    QUORUM_RTT_US_FIELD_NUMBER: _ClassVar[int]
    gid: int
    num: int
    window_ms: int
    settled: bool
    low_on_space: bool
    shards: _containers.RepeatedCompositeFieldContainer[ShardLoad]
    work: int
    size: int
    write_us: int
    late_us: int
    steady_ms: int
    term: int
    number: int
    partners: _containers.RepeatedScalarFieldContainer[int]
    waiting: _containers.RepeatedScalarFieldContainer[int]
    machine: int
    busy_percent: int
    processors: int
    disks: _containers.RepeatedCompositeFieldContainer[ReplicaDisk]
    restore_generation: int
    quorum_rtt_us: int
    def __init__(self, gid: _Optional[int] = ..., num: _Optional[int] = ..., window_ms: _Optional[int] = ..., settled: bool = ..., low_on_space: bool = ..., shards: _Optional[_Iterable[_Union[ShardLoad, _Mapping]]] = ..., work: _Optional[int] = ..., size: _Optional[int] = ..., write_us: _Optional[int] = ..., late_us: _Optional[int] = ..., steady_ms: _Optional[int] = ..., term: _Optional[int] = ..., number: _Optional[int] = ..., partners: _Optional[_Iterable[int]] = ..., waiting: _Optional[_Iterable[int]] = ..., machine: _Optional[int] = ..., busy_percent: _Optional[int] = ..., processors: _Optional[int] = ..., disks: _Optional[_Iterable[_Union[ReplicaDisk, _Mapping]]] = ..., restore_generation: _Optional[int] = ..., quorum_rtt_us: _Optional[int] = ...) -> None: ...

class ReplicaDisk(_message.Message):
    __slots__ = ("id", "total_bytes", "free_bytes", "reserve_bytes")
    ID_FIELD_NUMBER: _ClassVar[int]
    TOTAL_BYTES_FIELD_NUMBER: _ClassVar[int]
    FREE_BYTES_FIELD_NUMBER: _ClassVar[int]
    RESERVE_BYTES_FIELD_NUMBER: _ClassVar[int]
    id: int
    total_bytes: int
    free_bytes: int
    reserve_bytes: int
    def __init__(self, id: _Optional[int] = ..., total_bytes: _Optional[int] = ..., free_bytes: _Optional[int] = ..., reserve_bytes: _Optional[int] = ...) -> None: ...

class ShardLoad(_message.Message):
    __slots__ = ("shard", "work", "size", "middle", "keys", "waits", "loses_keys")
    SHARD_FIELD_NUMBER: _ClassVar[int]
    WORK_FIELD_NUMBER: _ClassVar[int]
    SIZE_FIELD_NUMBER: _ClassVar[int]
    MIDDLE_FIELD_NUMBER: _ClassVar[int]
    KEYS_FIELD_NUMBER: _ClassVar[int]
    WAITS_FIELD_NUMBER: _ClassVar[int]
    LOSES_KEYS_FIELD_NUMBER: _ClassVar[int]
    shard: int
    work: int
    size: int
    middle: bytes
    keys: _containers.RepeatedScalarFieldContainer[bytes]
    waits: bool
    loses_keys: bool
    def __init__(self, shard: _Optional[int] = ..., work: _Optional[int] = ..., size: _Optional[int] = ..., middle: _Optional[bytes] = ..., keys: _Optional[_Iterable[bytes]] = ..., waits: bool = ..., loses_keys: bool = ...) -> None: ...

class HeatReply(_message.Message):
    __slots__ = ("rows", "columns", "public_rows")
    ROWS_FIELD_NUMBER: _ClassVar[int]
    COLUMNS_FIELD_NUMBER: _ClassVar[int]
    PUBLIC_ROWS_FIELD_NUMBER: _ClassVar[int]
    rows: _containers.RepeatedScalarFieldContainer[bytes]
    columns: _containers.RepeatedCompositeFieldContainer[HeatColumn]
    public_rows: _containers.RepeatedScalarFieldContainer[bytes]
    def __init__(self, rows: _Optional[_Iterable[bytes]] = ..., columns: _Optional[_Iterable[_Union[HeatColumn, _Mapping]]] = ..., public_rows: _Optional[_Iterable[bytes]] = ...) -> None: ...

class HeatColumn(_message.Message):
    __slots__ = ("at_ms", "work", "unknown_rows")
    AT_MS_FIELD_NUMBER: _ClassVar[int]
    WORK_FIELD_NUMBER: _ClassVar[int]
    UNKNOWN_ROWS_FIELD_NUMBER: _ClassVar[int]
    at_ms: int
    work: _containers.RepeatedScalarFieldContainer[float]
    unknown_rows: _containers.RepeatedScalarFieldContainer[int]
    def __init__(self, at_ms: _Optional[int] = ..., work: _Optional[_Iterable[float]] = ..., unknown_rows: _Optional[_Iterable[int]] = ...) -> None: ...

class LoadReply(_message.Message):
    __slots__ = ("next_ms",)
    NEXT_MS_FIELD_NUMBER: _ClassVar[int]
    next_ms: int
    def __init__(self, next_ms: _Optional[int] = ...) -> None: ...

class Holdings(_message.Message):
    __slots__ = ("group", "config_num", "shards", "hand_overs", "last_shard", "accounts", "busy", "retention", "held", "is_recovering", "first_join", "stuck_shards")
    GROUP_FIELD_NUMBER: _ClassVar[int]
    CONFIG_NUM_FIELD_NUMBER: _ClassVar[int]
    SHARDS_FIELD_NUMBER: _ClassVar[int]
    HAND_OVERS_FIELD_NUMBER: _ClassVar[int]
    LAST_SHARD_FIELD_NUMBER: _ClassVar[int]
    ACCOUNTS_FIELD_NUMBER: _ClassVar[int]
    BUSY_FIELD_NUMBER: _ClassVar[int]
    RETENTION_FIELD_NUMBER: _ClassVar[int]
    HELD_FIELD_NUMBER: _ClassVar[int]
    IS_RECOVERING_FIELD_NUMBER: _ClassVar[int]
    FIRST_JOIN_FIELD_NUMBER: _ClassVar[int]
    STUCK_SHARDS_FIELD_NUMBER: _ClassVar[int]
    group: _controller_pb2.Claim
    config_num: int
    shards: _containers.RepeatedCompositeFieldContainer[_controller_pb2.Shard]
    hand_overs: _containers.RepeatedCompositeFieldContainer[HandOver]
    last_shard: int
    accounts: bytes
    busy: bool
    retention: _controller_pb2.Retention
    held: _containers.RepeatedCompositeFieldContainer[HeldShard]
    is_recovering: bool
    first_join: int
    stuck_shards: _containers.RepeatedScalarFieldContainer[int]
    def __init__(self, group: _Optional[_Union[_controller_pb2.Claim, _Mapping]] = ..., config_num: _Optional[int] = ..., shards: _Optional[_Iterable[_Union[_controller_pb2.Shard, _Mapping]]] = ..., hand_overs: _Optional[_Iterable[_Union[HandOver, _Mapping]]] = ..., last_shard: _Optional[int] = ..., accounts: _Optional[bytes] = ..., busy: bool = ..., retention: _Optional[_Union[_controller_pb2.Retention, _Mapping]] = ..., held: _Optional[_Iterable[_Union[HeldShard, _Mapping]]] = ..., is_recovering: bool = ..., first_join: _Optional[int] = ..., stuck_shards: _Optional[_Iterable[int]] = ...) -> None: ...

class HeldShard(_message.Message):
    __slots__ = ("shard", "start", "end", "extent_end", "epoch", "is_complete", "is_outgoing", "is_served", "source", "is_blocked", "halted_for", "skipped_keys")
    SHARD_FIELD_NUMBER: _ClassVar[int]
    START_FIELD_NUMBER: _ClassVar[int]
    END_FIELD_NUMBER: _ClassVar[int]
    EXTENT_END_FIELD_NUMBER: _ClassVar[int]
    EPOCH_FIELD_NUMBER: _ClassVar[int]
    IS_COMPLETE_FIELD_NUMBER: _ClassVar[int]
    IS_OUTGOING_FIELD_NUMBER: _ClassVar[int]
    IS_SERVED_FIELD_NUMBER: _ClassVar[int]
    SOURCE_FIELD_NUMBER: _ClassVar[int]
    IS_BLOCKED_FIELD_NUMBER: _ClassVar[int]
    HALTED_FOR_FIELD_NUMBER: _ClassVar[int]
    SKIPPED_KEYS_FIELD_NUMBER: _ClassVar[int]
    shard: int
    start: bytes
    end: bytes
    extent_end: bytes
    epoch: int
    is_complete: bool
    is_outgoing: bool
    is_served: bool
    source: int
    is_blocked: bool
    halted_for: int
    skipped_keys: bytes
    def __init__(self, shard: _Optional[int] = ..., start: _Optional[bytes] = ..., end: _Optional[bytes] = ..., extent_end: _Optional[bytes] = ..., epoch: _Optional[int] = ..., is_complete: bool = ..., is_outgoing: bool = ..., is_served: bool = ..., source: _Optional[int] = ..., is_blocked: bool = ..., halted_for: _Optional[int] = ..., skipped_keys: _Optional[bytes] = ...) -> None: ...

class Halt(_message.Message):
    __slots__ = ("num", "shards")
    NUM_FIELD_NUMBER: _ClassVar[int]
    SHARDS_FIELD_NUMBER: _ClassVar[int]
    num: int
    shards: _containers.RepeatedScalarFieldContainer[int]
    def __init__(self, num: _Optional[int] = ..., shards: _Optional[_Iterable[int]] = ...) -> None: ...

class HandOver(_message.Message):
    __slots__ = ("epoch", "move", "closed", "foreign_change")
    EPOCH_FIELD_NUMBER: _ClassVar[int]
    MOVE_FIELD_NUMBER: _ClassVar[int]
    CLOSED_FIELD_NUMBER: _ClassVar[int]
    FOREIGN_CHANGE_FIELD_NUMBER: _ClassVar[int]
    epoch: int
    move: _controller_pb2.Move
    closed: bool
    foreign_change: int
    def __init__(self, epoch: _Optional[int] = ..., move: _Optional[_Union[_controller_pb2.Move, _Mapping]] = ..., closed: bool = ..., foreign_change: _Optional[int] = ...) -> None: ...

class RebuildRequest(_message.Message):
    __slots__ = ("addresses", "data_is_lost", "confirmed", "user", "lost", "cancels_moves")
    ADDRESSES_FIELD_NUMBER: _ClassVar[int]
    DATA_IS_LOST_FIELD_NUMBER: _ClassVar[int]
    CONFIRMED_FIELD_NUMBER: _ClassVar[int]
    USER_FIELD_NUMBER: _ClassVar[int]
    LOST_FIELD_NUMBER: _ClassVar[int]
    CANCELS_MOVES_FIELD_NUMBER: _ClassVar[int]
    addresses: _containers.RepeatedScalarFieldContainer[str]
    data_is_lost: bool
    confirmed: str
    user: str
    lost: _containers.RepeatedScalarFieldContainer[int]
    cancels_moves: bool
    def __init__(self, addresses: _Optional[_Iterable[str]] = ..., data_is_lost: bool = ..., confirmed: _Optional[str] = ..., user: _Optional[str] = ..., lost: _Optional[_Iterable[int]] = ..., cancels_moves: bool = ...) -> None: ...

class ExportedState(_message.Message):
    __slots__ = ("format", "accounts", "auto", "config")
    FORMAT_FIELD_NUMBER: _ClassVar[int]
    ACCOUNTS_FIELD_NUMBER: _ClassVar[int]
    AUTO_FIELD_NUMBER: _ClassVar[int]
    CONFIG_FIELD_NUMBER: _ClassVar[int]
    format: int
    accounts: bytes
    auto: str
    config: _controller_pb2.Config
    def __init__(self, format: _Optional[int] = ..., accounts: _Optional[bytes] = ..., auto: _Optional[str] = ..., config: _Optional[_Union[_controller_pb2.Config, _Mapping]] = ...) -> None: ...

class PreviewReply(_message.Message):
    __slots__ = ("reply", "base_num", "changes", "next_shard", "loads")
    class LoadsEntry(_message.Message):
        __slots__ = ("key", "value")
        KEY_FIELD_NUMBER: _ClassVar[int]
        VALUE_FIELD_NUMBER: _ClassVar[int]
        key: int
        value: float
        def __init__(self, key: _Optional[int] = ..., value: _Optional[float] = ...) -> None: ...
    REPLY_FIELD_NUMBER: _ClassVar[int]
    BASE_NUM_FIELD_NUMBER: _ClassVar[int]
    CHANGES_FIELD_NUMBER: _ClassVar[int]
    NEXT_SHARD_FIELD_NUMBER: _ClassVar[int]
    LOADS_FIELD_NUMBER: _ClassVar[int]
    reply: _controller_pb2.AdminReply
    base_num: int
    changes: _containers.RepeatedCompositeFieldContainer[_controller_pb2.Change]
    next_shard: int
    loads: _containers.ScalarMap[int, float]
    def __init__(self, reply: _Optional[_Union[_controller_pb2.AdminReply, _Mapping]] = ..., base_num: _Optional[int] = ..., changes: _Optional[_Iterable[_Union[_controller_pb2.Change, _Mapping]]] = ..., next_shard: _Optional[int] = ..., loads: _Optional[_Mapping[int, float]] = ...) -> None: ...

class ExportRequest(_message.Message):
    __slots__ = ("key",)
    KEY_FIELD_NUMBER: _ClassVar[int]
    key: bytes
    def __init__(self, key: _Optional[bytes] = ...) -> None: ...

class User(_message.Message):
    __slots__ = ("name", "role", "prefixes", "verifier")
    NAME_FIELD_NUMBER: _ClassVar[int]
    ROLE_FIELD_NUMBER: _ClassVar[int]
    PREFIXES_FIELD_NUMBER: _ClassVar[int]
    VERIFIER_FIELD_NUMBER: _ClassVar[int]
    name: str
    role: str
    prefixes: _containers.RepeatedScalarFieldContainer[bytes]
    verifier: bytes
    def __init__(self, name: _Optional[str] = ..., role: _Optional[str] = ..., prefixes: _Optional[_Iterable[bytes]] = ..., verifier: _Optional[bytes] = ...) -> None: ...

class Accounts(_message.Message):
    __slots__ = ("version", "enabled", "users", "quotas", "revoked", "disabled_users")
    VERSION_FIELD_NUMBER: _ClassVar[int]
    ENABLED_FIELD_NUMBER: _ClassVar[int]
    USERS_FIELD_NUMBER: _ClassVar[int]
    QUOTAS_FIELD_NUMBER: _ClassVar[int]
    REVOKED_FIELD_NUMBER: _ClassVar[int]
    DISABLED_USERS_FIELD_NUMBER: _ClassVar[int]
    version: int
    enabled: bool
    users: _containers.RepeatedCompositeFieldContainer[User]
    quotas: _containers.RepeatedCompositeFieldContainer[_controller_pb2.Quota]
    revoked: _containers.RepeatedCompositeFieldContainer[Revocation]
    disabled_users: _containers.RepeatedCompositeFieldContainer[User]
    def __init__(self, version: _Optional[int] = ..., enabled: bool = ..., users: _Optional[_Iterable[_Union[User, _Mapping]]] = ..., quotas: _Optional[_Iterable[_Union[_controller_pb2.Quota, _Mapping]]] = ..., revoked: _Optional[_Iterable[_Union[Revocation, _Mapping]]] = ..., disabled_users: _Optional[_Iterable[_Union[User, _Mapping]]] = ...) -> None: ...

class Revocation(_message.Message):
    __slots__ = ("id", "serial", "issuer", "user", "host", "removed_user", "removed_ms", "secret_ids", "secret_holder")
    ID_FIELD_NUMBER: _ClassVar[int]
    SERIAL_FIELD_NUMBER: _ClassVar[int]
    ISSUER_FIELD_NUMBER: _ClassVar[int]
    USER_FIELD_NUMBER: _ClassVar[int]
    HOST_FIELD_NUMBER: _ClassVar[int]
    REMOVED_USER_FIELD_NUMBER: _ClassVar[int]
    REMOVED_MS_FIELD_NUMBER: _ClassVar[int]
    SECRET_IDS_FIELD_NUMBER: _ClassVar[int]
    SECRET_HOLDER_FIELD_NUMBER: _ClassVar[int]
    id: bytes
    serial: str
    issuer: str
    user: str
    host: str
    removed_user: str
    removed_ms: int
    secret_ids: _containers.RepeatedScalarFieldContainer[bytes]
    secret_holder: str
    def __init__(self, id: _Optional[bytes] = ..., serial: _Optional[str] = ..., issuer: _Optional[str] = ..., user: _Optional[str] = ..., host: _Optional[str] = ..., removed_user: _Optional[str] = ..., removed_ms: _Optional[int] = ..., secret_ids: _Optional[_Iterable[bytes]] = ..., secret_holder: _Optional[str] = ...) -> None: ...

class Revoke(_message.Message):
    __slots__ = ("certificates", "force", "caller", "certified", "allows_silent")
    CERTIFICATES_FIELD_NUMBER: _ClassVar[int]
    FORCE_FIELD_NUMBER: _ClassVar[int]
    CALLER_FIELD_NUMBER: _ClassVar[int]
    CERTIFIED_FIELD_NUMBER: _ClassVar[int]
    ALLOWS_SILENT_FIELD_NUMBER: _ClassVar[int]
    certificates: _containers.RepeatedCompositeFieldContainer[Revocation]
    force: bool
    caller: bytes
    certified: _containers.RepeatedScalarFieldContainer[str]
    allows_silent: bool
    def __init__(self, certificates: _Optional[_Iterable[_Union[Revocation, _Mapping]]] = ..., force: bool = ..., caller: _Optional[bytes] = ..., certified: _Optional[_Iterable[str]] = ..., allows_silent: bool = ...) -> None: ...

class AccountsRequest(_message.Message):
    __slots__ = ("since", "wait_ms", "loading_ms", "latest", "member")
    SINCE_FIELD_NUMBER: _ClassVar[int]
    WAIT_MS_FIELD_NUMBER: _ClassVar[int]
    LOADING_MS_FIELD_NUMBER: _ClassVar[int]
    LATEST_FIELD_NUMBER: _ClassVar[int]
    MEMBER_FIELD_NUMBER: _ClassVar[int]
    since: int
    wait_ms: int
    loading_ms: int
    latest: bool
    member: _controller_pb2.Claim
    def __init__(self, since: _Optional[int] = ..., wait_ms: _Optional[int] = ..., loading_ms: _Optional[int] = ..., latest: bool = ..., member: _Optional[_Union[_controller_pb2.Claim, _Mapping]] = ...) -> None: ...

class RenewSecret(_message.Message):
    __slots__ = ("confirmed", "is_required", "only_ids")
    CONFIRMED_FIELD_NUMBER: _ClassVar[int]
    IS_REQUIRED_FIELD_NUMBER: _ClassVar[int]
    ONLY_IDS_FIELD_NUMBER: _ClassVar[int]
    confirmed: bool
    is_required: bool
    only_ids: _containers.RepeatedScalarFieldContainer[bytes]
    def __init__(self, confirmed: bool = ..., is_required: bool = ..., only_ids: _Optional[_Iterable[bytes]] = ...) -> None: ...

class ChangesRequest(_message.Message):
    __slots__ = ("since", "wait_ms", "limit", "for_people", "with_users", "member", "with_node_events", "sight", "known_voters", "known_move_rate", "locate")
    SINCE_FIELD_NUMBER: _ClassVar[int]
    WAIT_MS_FIELD_NUMBER: _ClassVar[int]
    LIMIT_FIELD_NUMBER: _ClassVar[int]
    FOR_PEOPLE_FIELD_NUMBER: _ClassVar[int]
    WITH_USERS_FIELD_NUMBER: _ClassVar[int]
    MEMBER_FIELD_NUMBER: _ClassVar[int]
    WITH_NODE_EVENTS_FIELD_NUMBER: _ClassVar[int]
    SIGHT_FIELD_NUMBER: _ClassVar[int]
    KNOWN_VOTERS_FIELD_NUMBER: _ClassVar[int]
    KNOWN_MOVE_RATE_FIELD_NUMBER: _ClassVar[int]
    LOCATE_FIELD_NUMBER: _ClassVar[int]
    since: int
    wait_ms: int
    limit: int
    for_people: bool
    with_users: bool
    member: _controller_pb2.Claim
    with_node_events: bool
    sight: _containers.RepeatedScalarFieldContainer[bytes]
    known_voters: _containers.RepeatedScalarFieldContainer[str]
    known_move_rate: int
    locate: _containers.RepeatedScalarFieldContainer[int]
    def __init__(self, since: _Optional[int] = ..., wait_ms: _Optional[int] = ..., limit: _Optional[int] = ..., for_people: bool = ..., with_users: bool = ..., member: _Optional[_Union[_controller_pb2.Claim, _Mapping]] = ..., with_node_events: bool = ..., sight: _Optional[_Iterable[bytes]] = ..., known_voters: _Optional[_Iterable[str]] = ..., known_move_rate: _Optional[int] = ..., locate: _Optional[_Iterable[int]] = ...) -> None: ...

class ChangeOutline(_message.Message):
    __slots__ = ("joined", "left", "reason", "at_ms", "user", "retention", "wall_ms")
    JOINED_FIELD_NUMBER: _ClassVar[int]
    LEFT_FIELD_NUMBER: _ClassVar[int]
    REASON_FIELD_NUMBER: _ClassVar[int]
    AT_MS_FIELD_NUMBER: _ClassVar[int]
    USER_FIELD_NUMBER: _ClassVar[int]
    RETENTION_FIELD_NUMBER: _ClassVar[int]
    WALL_MS_FIELD_NUMBER: _ClassVar[int]
    joined: _containers.RepeatedCompositeFieldContainer[_controller_pb2.Group]
    left: _containers.RepeatedScalarFieldContainer[int]
    reason: str
    at_ms: int
    user: str
    retention: _controller_pb2.Retention
    wall_ms: int
    def __init__(self, joined: _Optional[_Iterable[_Union[_controller_pb2.Group, _Mapping]]] = ..., left: _Optional[_Iterable[int]] = ..., reason: _Optional[str] = ..., at_ms: _Optional[int] = ..., user: _Optional[str] = ..., retention: _Optional[_Union[_controller_pb2.Retention, _Mapping]] = ..., wall_ms: _Optional[int] = ...) -> None: ...

class ChangesReply(_message.Message):
    __slots__ = ("changes", "num", "clock_ms", "cluster", "controllers", "voters", "node_events", "may_be_outdated", "max_move_rate", "located")
    CHANGES_FIELD_NUMBER: _ClassVar[int]
    NUM_FIELD_NUMBER: _ClassVar[int]
    CLOCK_MS_FIELD_NUMBER: _ClassVar[int]
    CLUSTER_FIELD_NUMBER: _ClassVar[int]
    CONTROLLERS_FIELD_NUMBER: _ClassVar[int]
    VOTERS_FIELD_NUMBER: _ClassVar[int]
    NODE_EVENTS_FIELD_NUMBER: _ClassVar[int]
    MAY_BE_OUTDATED_FIELD_NUMBER: _ClassVar[int]
    MAX_MOVE_RATE_FIELD_NUMBER: _ClassVar[int]
    LOCATED_FIELD_NUMBER: _ClassVar[int]
    changes: _containers.RepeatedCompositeFieldContainer[_controller_pb2.Change]
    num: int
    clock_ms: int
    cluster: str
    controllers: _containers.RepeatedScalarFieldContainer[str]
    voters: _containers.RepeatedScalarFieldContainer[str]
    node_events: _containers.RepeatedScalarFieldContainer[bytes]
    may_be_outdated: bool
    max_move_rate: int
    located: _containers.RepeatedCompositeFieldContainer[_controller_pb2.Group]
    def __init__(self, changes: _Optional[_Iterable[_Union[_controller_pb2.Change, _Mapping]]] = ..., num: _Optional[int] = ..., clock_ms: _Optional[int] = ..., cluster: _Optional[str] = ..., controllers: _Optional[_Iterable[str]] = ..., voters: _Optional[_Iterable[str]] = ..., node_events: _Optional[_Iterable[bytes]] = ..., may_be_outdated: bool = ..., max_move_rate: _Optional[int] = ..., located: _Optional[_Iterable[_Union[_controller_pb2.Group, _Mapping]]] = ...) -> None: ...

class State(_message.Message):
    __slots__ = ("changes", "sessions", "clock", "next_shard", "membership", "config", "accounts", "known", "auto", "level", "claims", "in_doubt", "nodes")
    CHANGES_FIELD_NUMBER: _ClassVar[int]
    SESSIONS_FIELD_NUMBER: _ClassVar[int]
    CLOCK_FIELD_NUMBER: _ClassVar[int]
    NEXT_SHARD_FIELD_NUMBER: _ClassVar[int]
    MEMBERSHIP_FIELD_NUMBER: _ClassVar[int]
    CONFIG_FIELD_NUMBER: _ClassVar[int]
    ACCOUNTS_FIELD_NUMBER: _ClassVar[int]
    KNOWN_FIELD_NUMBER: _ClassVar[int]
    AUTO_FIELD_NUMBER: _ClassVar[int]
    LEVEL_FIELD_NUMBER: _ClassVar[int]
    CLAIMS_FIELD_NUMBER: _ClassVar[int]
    IN_DOUBT_FIELD_NUMBER: _ClassVar[int]
    NODES_FIELD_NUMBER: _ClassVar[int]
    changes: _containers.RepeatedScalarFieldContainer[bytes]
    sessions: _containers.RepeatedCompositeFieldContainer[SessionState]
    clock: bytes
    next_shard: int
    membership: bytes
    config: _controller_pb2.Config
    accounts: bytes
    known: _containers.RepeatedCompositeFieldContainer[_controller_pb2.Group]
    auto: AutoState
    level: int
    claims: _containers.RepeatedCompositeFieldContainer[_controller_pb2.Claim]
    in_doubt: bool
    nodes: bytes
    def __init__(self, changes: _Optional[_Iterable[bytes]] = ..., sessions: _Optional[_Iterable[_Union[SessionState, _Mapping]]] = ..., clock: _Optional[bytes] = ..., next_shard: _Optional[int] = ..., membership: _Optional[bytes] = ..., config: _Optional[_Union[_controller_pb2.Config, _Mapping]] = ..., accounts: _Optional[bytes] = ..., known: _Optional[_Iterable[_Union[_controller_pb2.Group, _Mapping]]] = ..., auto: _Optional[_Union[AutoState, _Mapping]] = ..., level: _Optional[int] = ..., claims: _Optional[_Iterable[_Union[_controller_pb2.Claim, _Mapping]]] = ..., in_doubt: bool = ..., nodes: _Optional[bytes] = ...) -> None: ...

class SessionState(_message.Message):
    __slots__ = ("session", "record")
    SESSION_FIELD_NUMBER: _ClassVar[int]
    RECORD_FIELD_NUMBER: _ClassVar[int]
    session: bytes
    record: bytes
    def __init__(self, session: _Optional[bytes] = ..., record: _Optional[bytes] = ...) -> None: ...
