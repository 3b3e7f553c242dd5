from google.protobuf.internal import containers as _containers
from google.protobuf import descriptor as _descriptor
from google.protobuf import message as _message
from collections.abc import Iterable as _Iterable, Mapping as _Mapping
from typing import ClassVar as _ClassVar, Optional as _Optional, Union as _Union

DESCRIPTOR: _descriptor.FileDescriptor

class Shard(_message.Message):
    __slots__ = ("id", "start", "end", "gid", "epoch", "holder")
    ID_FIELD_NUMBER: _ClassVar[int]
    START_FIELD_NUMBER: _ClassVar[int]
    END_FIELD_NUMBER: _ClassVar[int]
    GID_FIELD_NUMBER: _ClassVar[int]
    EPOCH_FIELD_NUMBER: _ClassVar[int]
    HOLDER_FIELD_NUMBER: _ClassVar[int]
    id: int
    start: bytes
    end: bytes
    gid: int
    epoch: int
    holder: int
    def __init__(self, id: _Optional[int] = ..., start: _Optional[bytes] = ..., end: _Optional[bytes] = ..., gid: _Optional[int] = ..., epoch: _Optional[int] = ..., holder: _Optional[int] = ...) -> None: ...

class Group(_message.Message):
    __slots__ = ("gid", "addresses", "joined", "incarnation")
    GID_FIELD_NUMBER: _ClassVar[int]
    ADDRESSES_FIELD_NUMBER: _ClassVar[int]
    JOINED_FIELD_NUMBER: _ClassVar[int]
    INCARNATION_FIELD_NUMBER: _ClassVar[int]
    gid: int
    addresses: _containers.RepeatedScalarFieldContainer[str]
    joined: int
    incarnation: int
    def __init__(self, gid: _Optional[int] = ..., addresses: _Optional[_Iterable[str]] = ..., joined: _Optional[int] = ..., incarnation: _Optional[int] = ...) -> None: ...

class Config(_message.Message):
    __slots__ = ("num", "shards", "groups", "claims")
    NUM_FIELD_NUMBER: _ClassVar[int]
    SHARDS_FIELD_NUMBER: _ClassVar[int]
    GROUPS_FIELD_NUMBER: _ClassVar[int]
    CLAIMS_FIELD_NUMBER: _ClassVar[int]
    num: int
    shards: _containers.RepeatedCompositeFieldContainer[Shard]
    groups: _containers.RepeatedCompositeFieldContainer[Group]
    claims: _containers.RepeatedCompositeFieldContainer[Claim]
    def __init__(self, num: _Optional[int] = ..., shards: _Optional[_Iterable[_Union[Shard, _Mapping]]] = ..., groups: _Optional[_Iterable[_Union[Group, _Mapping]]] = ..., claims: _Optional[_Iterable[_Union[Claim, _Mapping]]] = ...) -> None: ...

class Move(_message.Message):
    __slots__ = ("shard", "to", "start", "end", "source", "target")
    SHARD_FIELD_NUMBER: _ClassVar[int]
    TO_FIELD_NUMBER: _ClassVar[int]
    START_FIELD_NUMBER: _ClassVar[int]
    END_FIELD_NUMBER: _ClassVar[int]
    SOURCE_FIELD_NUMBER: _ClassVar[int]
    TARGET_FIELD_NUMBER: _ClassVar[int]
    shard: int
    to: int
    start: bytes
    end: bytes
    source: Group
    target: Group
    def __init__(self, shard: _Optional[int] = ..., to: _Optional[int] = ..., start: _Optional[bytes] = ..., end: _Optional[bytes] = ..., source: _Optional[_Union[Group, _Mapping]] = ..., target: _Optional[_Union[Group, _Mapping]] = ...) -> None: ...

class Split(_message.Message):
    __slots__ = ("shard", "key", "new_shard", "holder")
    SHARD_FIELD_NUMBER: _ClassVar[int]
    KEY_FIELD_NUMBER: _ClassVar[int]
    NEW_SHARD_FIELD_NUMBER: _ClassVar[int]
    HOLDER_FIELD_NUMBER: _ClassVar[int]
    shard: int
    key: bytes
    new_shard: int
    holder: int
    def __init__(self, shard: _Optional[int] = ..., key: _Optional[bytes] = ..., new_shard: _Optional[int] = ..., holder: _Optional[int] = ...) -> None: ...

class Merge(_message.Message):
    __slots__ = ("shard", "right", "holder")
    SHARD_FIELD_NUMBER: _ClassVar[int]
    RIGHT_FIELD_NUMBER: _ClassVar[int]
    HOLDER_FIELD_NUMBER: _ClassVar[int]
    shard: int
    right: int
    holder: int
    def __init__(self, shard: _Optional[int] = ..., right: _Optional[int] = ..., holder: _Optional[int] = ...) -> None: ...

class Change(_message.Message):
    __slots__ = ("num", "joined", "left", "moves", "split", "merge", "initial", "readdressed", "reason", "at_ms", "user")
    NUM_FIELD_NUMBER: _ClassVar[int]
    JOINED_FIELD_NUMBER: _ClassVar[int]
    LEFT_FIELD_NUMBER: _ClassVar[int]
    MOVES_FIELD_NUMBER: _ClassVar[int]
    SPLIT_FIELD_NUMBER: _ClassVar[int]
    MERGE_FIELD_NUMBER: _ClassVar[int]
    INITIAL_FIELD_NUMBER: _ClassVar[int]
    READDRESSED_FIELD_NUMBER: _ClassVar[int]
    REASON_FIELD_NUMBER: _ClassVar[int]
    AT_MS_FIELD_NUMBER: _ClassVar[int]
    USER_FIELD_NUMBER: _ClassVar[int]
    num: int
    joined: _containers.RepeatedCompositeFieldContainer[Group]
    left: _containers.RepeatedScalarFieldContainer[int]
    moves: _containers.RepeatedCompositeFieldContainer[Move]
    split: Split
    merge: Merge
    initial: _containers.RepeatedCompositeFieldContainer[Shard]
    readdressed: _containers.RepeatedCompositeFieldContainer[Group]
    reason: str
    at_ms: int
    user: str
    def __init__(self, num: _Optional[int] = ..., joined: _Optional[_Iterable[_Union[Group, _Mapping]]] = ..., left: _Optional[_Iterable[int]] = ..., moves: _Optional[_Iterable[_Union[Move, _Mapping]]] = ..., split: _Optional[_Union[Split, _Mapping]] = ..., merge: _Optional[_Union[Merge, _Mapping]] = ..., initial: _Optional[_Iterable[_Union[Shard, _Mapping]]] = ..., readdressed: _Optional[_Iterable[_Union[Group, _Mapping]]] = ..., reason: _Optional[str] = ..., at_ms: _Optional[int] = ..., user: _Optional[str] = ...) -> None: ...

class Join(_message.Message):
    __slots__ = ("groups",)
    GROUPS_FIELD_NUMBER: _ClassVar[int]
    groups: _containers.RepeatedCompositeFieldContainer[Group]
    def __init__(self, groups: _Optional[_Iterable[_Union[Group, _Mapping]]] = ...) -> None: ...

class Leave(_message.Message):
    __slots__ = ("gids", "force")
    GIDS_FIELD_NUMBER: _ClassVar[int]
    FORCE_FIELD_NUMBER: _ClassVar[int]
    gids: _containers.RepeatedScalarFieldContainer[int]
    force: bool
    def __init__(self, gids: _Optional[_Iterable[int]] = ..., force: bool = ...) -> None: ...

class MoveShard(_message.Message):
    __slots__ = ("shard", "gid")
    SHARD_FIELD_NUMBER: _ClassVar[int]
    GID_FIELD_NUMBER: _ClassVar[int]
    shard: int
    gid: int
    def __init__(self, shard: _Optional[int] = ..., gid: _Optional[int] = ...) -> None: ...

class SplitShard(_message.Message):
    __slots__ = ("shard", "key", "force")
    SHARD_FIELD_NUMBER: _ClassVar[int]
    KEY_FIELD_NUMBER: _ClassVar[int]
    FORCE_FIELD_NUMBER: _ClassVar[int]
    shard: int
    key: bytes
    force: bool
    def __init__(self, shard: _Optional[int] = ..., key: _Optional[bytes] = ..., force: bool = ...) -> None: ...

class MergeShard(_message.Message):
    __slots__ = ("shard", "force")
    SHARD_FIELD_NUMBER: _ClassVar[int]
    FORCE_FIELD_NUMBER: _ClassVar[int]
    shard: int
    force: bool
    def __init__(self, shard: _Optional[int] = ..., force: bool = ...) -> None: ...

class Rebalance(_message.Message):
    __slots__ = ()
    def __init__(self) -> None: ...

class Initialize(_message.Message):
    __slots__ = ("shards", "auto", "level")
    SHARDS_FIELD_NUMBER: _ClassVar[int]
    AUTO_FIELD_NUMBER: _ClassVar[int]
    LEVEL_FIELD_NUMBER: _ClassVar[int]
    shards: int
    auto: str
    level: int
    def __init__(self, shards: _Optional[int] = ..., auto: _Optional[str] = ..., level: _Optional[int] = ...) -> None: ...

class Act(_message.Message):
    __slots__ = ("num", "reason", "split", "merge", "move", "tail", "to", "size", "slow")
    NUM_FIELD_NUMBER: _ClassVar[int]
    REASON_FIELD_NUMBER: _ClassVar[int]
    SPLIT_FIELD_NUMBER: _ClassVar[int]
    MERGE_FIELD_NUMBER: _ClassVar[int]
    MOVE_FIELD_NUMBER: _ClassVar[int]
    TAIL_FIELD_NUMBER: _ClassVar[int]
    TO_FIELD_NUMBER: _ClassVar[int]
    SIZE_FIELD_NUMBER: _ClassVar[int]
    SLOW_FIELD_NUMBER: _ClassVar[int]
    num: int
    reason: str
    split: SplitShard
    merge: MergeShard
    move: MoveShard
    tail: bool
    to: int
    size: int
    slow: bool
    def __init__(self, num: _Optional[int] = ..., reason: _Optional[str] = ..., split: _Optional[_Union[SplitShard, _Mapping]] = ..., merge: _Optional[_Union[MergeShard, _Mapping]] = ..., move: _Optional[_Union[MoveShard, _Mapping]] = ..., tail: bool = ..., to: _Optional[int] = ..., size: _Optional[int] = ..., slow: bool = ...) -> None: ...

class SetAuto(_message.Message):
    __slots__ = ("mode",)
    MODE_FIELD_NUMBER: _ClassVar[int]
    mode: str
    def __init__(self, mode: _Optional[str] = ...) -> None: ...

class Pin(_message.Message):
    __slots__ = ("shard", "pinned")
    SHARD_FIELD_NUMBER: _ClassVar[int]
    PINNED_FIELD_NUMBER: _ClassVar[int]
    shard: int
    pinned: bool
    def __init__(self, shard: _Optional[int] = ..., pinned: bool = ...) -> None: ...

class AutoState(_message.Message):
    __slots__ = ("mode", "pinned", "kept", "done", "levelled")
    MODE_FIELD_NUMBER: _ClassVar[int]
    PINNED_FIELD_NUMBER: _ClassVar[int]
    KEPT_FIELD_NUMBER: _ClassVar[int]
    DONE_FIELD_NUMBER: _ClassVar[int]
    LEVELLED_FIELD_NUMBER: _ClassVar[int]
    mode: str
    pinned: _containers.RepeatedScalarFieldContainer[int]
    kept: _containers.RepeatedScalarFieldContainer[int]
    done: _containers.RepeatedCompositeFieldContainer[Done]
    levelled: int
    def __init__(self, mode: _Optional[str] = ..., pinned: _Optional[_Iterable[int]] = ..., kept: _Optional[_Iterable[int]] = ..., done: _Optional[_Iterable[_Union[Done, _Mapping]]] = ..., levelled: _Optional[int] = ...) -> None: ...

class Done(_message.Message):
    __slots__ = ("at_ms", "num", "shard", "other", "source", "kind", "reason", "size")
    AT_MS_FIELD_NUMBER: _ClassVar[int]
    NUM_FIELD_NUMBER: _ClassVar[int]
    SHARD_FIELD_NUMBER: _ClassVar[int]
    OTHER_FIELD_NUMBER: _ClassVar[int]
    SOURCE_FIELD_NUMBER: _ClassVar[int]
    KIND_FIELD_NUMBER: _ClassVar[int]
    REASON_FIELD_NUMBER: _ClassVar[int]
    SIZE_FIELD_NUMBER: _ClassVar[int]
    at_ms: int
    num: int
    shard: int
    other: int
    source: int
    kind: str
    reason: str
    size: int
    def __init__(self, at_ms: _Optional[int] = ..., num: _Optional[int] = ..., shard: _Optional[int] = ..., other: _Optional[int] = ..., source: _Optional[int] = ..., kind: _Optional[str] = ..., reason: _Optional[str] = ..., size: _Optional[int] = ...) -> None: ...

class LoadReport(_message.Message):
    __slots__ = ("gid", "num", "window_ms", "settled", "low_on_space", "shards", "work", "size", "write_us", "late_us", "steady_ms", "term", "number", "partners", "waiting", "machine", "busy_percent", "processors")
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
    def __init__(self, gid: _Optional[int] = ..., num: _Optional[int] = ..., window_ms: _Optional[int] = ..., settled: bool = ..., low_on_space: bool = ..., shards: _Optional[_Iterable[_Union[ShardLoad, _Mapping]]] = ..., work: _Optional[int] = ..., size: _Optional[int] = ..., write_us: _Optional[int] = ..., late_us: _Optional[int] = ..., steady_ms: _Optional[int] = ..., term: _Optional[int] = ..., number: _Optional[int] = ..., partners: _Optional[_Iterable[int]] = ..., waiting: _Optional[_Iterable[int]] = ..., machine: _Optional[int] = ..., busy_percent: _Optional[int] = ..., processors: _Optional[int] = ...) -> None: ...

class ShardLoad(_message.Message):
    __slots__ = ("shard", "work", "size", "middle", "keys", "waits")
    SHARD_FIELD_NUMBER: _ClassVar[int]
    WORK_FIELD_NUMBER: _ClassVar[int]
    SIZE_FIELD_NUMBER: _ClassVar[int]
    MIDDLE_FIELD_NUMBER: _ClassVar[int]
    KEYS_FIELD_NUMBER: _ClassVar[int]
    WAITS_FIELD_NUMBER: _ClassVar[int]
    shard: int
    work: int
    size: int
    middle: bytes
    keys: _containers.RepeatedScalarFieldContainer[bytes]
    waits: bool
    def __init__(self, shard: _Optional[int] = ..., work: _Optional[int] = ..., size: _Optional[int] = ..., middle: _Optional[bytes] = ..., keys: _Optional[_Iterable[bytes]] = ..., waits: bool = ...) -> None: ...

class HeatReply(_message.Message):
    __slots__ = ("rows", "columns")
    ROWS_FIELD_NUMBER: _ClassVar[int]
    COLUMNS_FIELD_NUMBER: _ClassVar[int]
    rows: _containers.RepeatedScalarFieldContainer[bytes]
    columns: _containers.RepeatedCompositeFieldContainer[HeatColumn]
    def __init__(self, rows: _Optional[_Iterable[bytes]] = ..., columns: _Optional[_Iterable[_Union[HeatColumn, _Mapping]]] = ...) -> None: ...

class HeatColumn(_message.Message):
    __slots__ = ("at_ms", "work")
    AT_MS_FIELD_NUMBER: _ClassVar[int]
    WORK_FIELD_NUMBER: _ClassVar[int]
    at_ms: int
    work: _containers.RepeatedScalarFieldContainer[float]
    def __init__(self, at_ms: _Optional[int] = ..., work: _Optional[_Iterable[float]] = ...) -> None: ...

class LoadReply(_message.Message):
    __slots__ = ("next_ms",)
    NEXT_MS_FIELD_NUMBER: _ClassVar[int]
    next_ms: int
    def __init__(self, next_ms: _Optional[int] = ...) -> None: ...

class Claim(_message.Message):
    __slots__ = ("gid", "incarnation", "joined", "addresses", "lost")
    GID_FIELD_NUMBER: _ClassVar[int]
    INCARNATION_FIELD_NUMBER: _ClassVar[int]
    JOINED_FIELD_NUMBER: _ClassVar[int]
    ADDRESSES_FIELD_NUMBER: _ClassVar[int]
    LOST_FIELD_NUMBER: _ClassVar[int]
    gid: int
    incarnation: int
    joined: int
    addresses: _containers.RepeatedScalarFieldContainer[str]
    lost: bool
    def __init__(self, gid: _Optional[int] = ..., incarnation: _Optional[int] = ..., joined: _Optional[int] = ..., addresses: _Optional[_Iterable[str]] = ..., lost: bool = ...) -> None: ...

class Holdings(_message.Message):
    __slots__ = ("group", "config_num", "shards", "hand_overs", "last_shard", "accounts", "busy")
    GROUP_FIELD_NUMBER: _ClassVar[int]
    CONFIG_NUM_FIELD_NUMBER: _ClassVar[int]
    SHARDS_FIELD_NUMBER: _ClassVar[int]
    HAND_OVERS_FIELD_NUMBER: _ClassVar[int]
    LAST_SHARD_FIELD_NUMBER: _ClassVar[int]
    ACCOUNTS_FIELD_NUMBER: _ClassVar[int]
    BUSY_FIELD_NUMBER: _ClassVar[int]
    group: Claim
    config_num: int
    shards: _containers.RepeatedCompositeFieldContainer[Shard]
    hand_overs: _containers.RepeatedCompositeFieldContainer[HandOver]
    last_shard: int
    accounts: bytes
    busy: bool
    def __init__(self, group: _Optional[_Union[Claim, _Mapping]] = ..., config_num: _Optional[int] = ..., shards: _Optional[_Iterable[_Union[Shard, _Mapping]]] = ..., hand_overs: _Optional[_Iterable[_Union[HandOver, _Mapping]]] = ..., last_shard: _Optional[int] = ..., accounts: _Optional[bytes] = ..., busy: bool = ...) -> None: ...

class HandOver(_message.Message):
    __slots__ = ("epoch", "move", "closed")
    EPOCH_FIELD_NUMBER: _ClassVar[int]
    MOVE_FIELD_NUMBER: _ClassVar[int]
    CLOSED_FIELD_NUMBER: _ClassVar[int]
    epoch: int
    move: Move
    closed: bool
    def __init__(self, epoch: _Optional[int] = ..., move: _Optional[_Union[Move, _Mapping]] = ..., closed: bool = ...) -> None: ...

class RebuildRequest(_message.Message):
    __slots__ = ("addresses", "data_is_lost", "confirmed", "user", "lost")
    ADDRESSES_FIELD_NUMBER: _ClassVar[int]
    DATA_IS_LOST_FIELD_NUMBER: _ClassVar[int]
    CONFIRMED_FIELD_NUMBER: _ClassVar[int]
    USER_FIELD_NUMBER: _ClassVar[int]
    LOST_FIELD_NUMBER: _ClassVar[int]
    addresses: _containers.RepeatedScalarFieldContainer[str]
    data_is_lost: bool
    confirmed: str
    user: str
    lost: _containers.RepeatedScalarFieldContainer[int]
    def __init__(self, addresses: _Optional[_Iterable[str]] = ..., data_is_lost: bool = ..., confirmed: _Optional[str] = ..., user: _Optional[str] = ..., lost: _Optional[_Iterable[int]] = ...) -> None: ...

class Loss(_message.Message):
    __slots__ = ("num", "change", "lost")
    NUM_FIELD_NUMBER: _ClassVar[int]
    CHANGE_FIELD_NUMBER: _ClassVar[int]
    LOST_FIELD_NUMBER: _ClassVar[int]
    num: int
    change: Change
    lost: _containers.RepeatedCompositeFieldContainer[Claim]
    def __init__(self, num: _Optional[int] = ..., change: _Optional[_Union[Change, _Mapping]] = ..., lost: _Optional[_Iterable[_Union[Claim, _Mapping]]] = ...) -> None: ...

class Rebuild(_message.Message):
    __slots__ = ("num", "changes", "claims", "next_shard", "accounts")
    NUM_FIELD_NUMBER: _ClassVar[int]
    CHANGES_FIELD_NUMBER: _ClassVar[int]
    CLAIMS_FIELD_NUMBER: _ClassVar[int]
    NEXT_SHARD_FIELD_NUMBER: _ClassVar[int]
    ACCOUNTS_FIELD_NUMBER: _ClassVar[int]
    num: int
    changes: _containers.RepeatedCompositeFieldContainer[Change]
    claims: _containers.RepeatedCompositeFieldContainer[Claim]
    next_shard: int
    accounts: bytes
    def __init__(self, num: _Optional[int] = ..., changes: _Optional[_Iterable[_Union[Change, _Mapping]]] = ..., claims: _Optional[_Iterable[_Union[Claim, _Mapping]]] = ..., next_shard: _Optional[int] = ..., accounts: _Optional[bytes] = ...) -> None: ...

class ExportedState(_message.Message):
    __slots__ = ("format", "accounts", "auto", "config")
    FORMAT_FIELD_NUMBER: _ClassVar[int]
    ACCOUNTS_FIELD_NUMBER: _ClassVar[int]
    AUTO_FIELD_NUMBER: _ClassVar[int]
    CONFIG_FIELD_NUMBER: _ClassVar[int]
    format: int
    accounts: bytes
    auto: str
    config: Config
    def __init__(self, format: _Optional[int] = ..., accounts: _Optional[bytes] = ..., auto: _Optional[str] = ..., config: _Optional[_Union[Config, _Mapping]] = ...) -> None: ...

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
    __slots__ = ("version", "enabled", "users", "quotas")
    VERSION_FIELD_NUMBER: _ClassVar[int]
    ENABLED_FIELD_NUMBER: _ClassVar[int]
    USERS_FIELD_NUMBER: _ClassVar[int]
    QUOTAS_FIELD_NUMBER: _ClassVar[int]
    version: int
    enabled: bool
    users: _containers.RepeatedCompositeFieldContainer[User]
    quotas: _containers.RepeatedCompositeFieldContainer[Quota]
    def __init__(self, version: _Optional[int] = ..., enabled: bool = ..., users: _Optional[_Iterable[_Union[User, _Mapping]]] = ..., quotas: _Optional[_Iterable[_Union[Quota, _Mapping]]] = ...) -> None: ...

class Quota(_message.Message):
    __slots__ = ("user", "prefix", "operations", "bytes", "connections")
    USER_FIELD_NUMBER: _ClassVar[int]
    PREFIX_FIELD_NUMBER: _ClassVar[int]
    OPERATIONS_FIELD_NUMBER: _ClassVar[int]
    BYTES_FIELD_NUMBER: _ClassVar[int]
    CONNECTIONS_FIELD_NUMBER: _ClassVar[int]
    user: str
    prefix: bytes
    operations: int
    bytes: int
    connections: int
    def __init__(self, user: _Optional[str] = ..., prefix: _Optional[bytes] = ..., operations: _Optional[int] = ..., bytes: _Optional[int] = ..., connections: _Optional[int] = ...) -> None: ...

class SetUser(_message.Message):
    __slots__ = ("name", "create", "role", "set_prefixes", "prefixes", "verifier")
    NAME_FIELD_NUMBER: _ClassVar[int]
    CREATE_FIELD_NUMBER: _ClassVar[int]
    ROLE_FIELD_NUMBER: _ClassVar[int]
    SET_PREFIXES_FIELD_NUMBER: _ClassVar[int]
    PREFIXES_FIELD_NUMBER: _ClassVar[int]
    VERIFIER_FIELD_NUMBER: _ClassVar[int]
    name: str
    create: bool
    role: str
    set_prefixes: bool
    prefixes: _containers.RepeatedScalarFieldContainer[bytes]
    verifier: bytes
    def __init__(self, name: _Optional[str] = ..., create: bool = ..., role: _Optional[str] = ..., set_prefixes: bool = ..., prefixes: _Optional[_Iterable[bytes]] = ..., verifier: _Optional[bytes] = ...) -> None: ...

class RemoveUser(_message.Message):
    __slots__ = ("name",)
    NAME_FIELD_NUMBER: _ClassVar[int]
    name: str
    def __init__(self, name: _Optional[str] = ...) -> None: ...

class SetAccessControl(_message.Message):
    __slots__ = ("enabled", "force")
    ENABLED_FIELD_NUMBER: _ClassVar[int]
    FORCE_FIELD_NUMBER: _ClassVar[int]
    enabled: bool
    force: bool
    def __init__(self, enabled: bool = ..., force: bool = ...) -> None: ...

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
    member: Claim
    def __init__(self, since: _Optional[int] = ..., wait_ms: _Optional[int] = ..., loading_ms: _Optional[int] = ..., latest: bool = ..., member: _Optional[_Union[Claim, _Mapping]] = ...) -> None: ...

class RenewSecret(_message.Message):
    __slots__ = ("confirmed",)
    CONFIRMED_FIELD_NUMBER: _ClassVar[int]
    confirmed: bool
    def __init__(self, confirmed: bool = ...) -> None: ...

class AdminRequest(_message.Message):
    __slots__ = ("session", "seq", "acked_below", "issued_ms", "join", "leave", "move", "split", "merge", "rebalance", "initialize", "set_user", "remove_user", "access_control", "set_quota", "remove_quota", "readdress", "set_auto", "pin", "act", "claim", "level", "rebuild", "loss", "recovered", "import_state", "wait_ms", "user")
    SESSION_FIELD_NUMBER: _ClassVar[int]
    SEQ_FIELD_NUMBER: _ClassVar[int]
    ACKED_BELOW_FIELD_NUMBER: _ClassVar[int]
    ISSUED_MS_FIELD_NUMBER: _ClassVar[int]
    JOIN_FIELD_NUMBER: _ClassVar[int]
    LEAVE_FIELD_NUMBER: _ClassVar[int]
    MOVE_FIELD_NUMBER: _ClassVar[int]
    SPLIT_FIELD_NUMBER: _ClassVar[int]
    MERGE_FIELD_NUMBER: _ClassVar[int]
    REBALANCE_FIELD_NUMBER: _ClassVar[int]
    INITIALIZE_FIELD_NUMBER: _ClassVar[int]
    SET_USER_FIELD_NUMBER: _ClassVar[int]
    REMOVE_USER_FIELD_NUMBER: _ClassVar[int]
    ACCESS_CONTROL_FIELD_NUMBER: _ClassVar[int]
    SET_QUOTA_FIELD_NUMBER: _ClassVar[int]
    REMOVE_QUOTA_FIELD_NUMBER: _ClassVar[int]
    READDRESS_FIELD_NUMBER: _ClassVar[int]
    SET_AUTO_FIELD_NUMBER: _ClassVar[int]
    PIN_FIELD_NUMBER: _ClassVar[int]
    ACT_FIELD_NUMBER: _ClassVar[int]
    CLAIM_FIELD_NUMBER: _ClassVar[int]
    LEVEL_FIELD_NUMBER: _ClassVar[int]
    REBUILD_FIELD_NUMBER: _ClassVar[int]
    LOSS_FIELD_NUMBER: _ClassVar[int]
    RECOVERED_FIELD_NUMBER: _ClassVar[int]
    IMPORT_STATE_FIELD_NUMBER: _ClassVar[int]
    WAIT_MS_FIELD_NUMBER: _ClassVar[int]
    USER_FIELD_NUMBER: _ClassVar[int]
    session: bytes
    seq: int
    acked_below: int
    issued_ms: int
    join: Join
    leave: Leave
    move: MoveShard
    split: SplitShard
    merge: MergeShard
    rebalance: Rebalance
    initialize: Initialize
    set_user: SetUser
    remove_user: RemoveUser
    access_control: SetAccessControl
    set_quota: Quota
    remove_quota: Quota
    readdress: Group
    set_auto: SetAuto
    pin: Pin
    act: Act
    claim: Claim
    level: int
    rebuild: Rebuild
    loss: Loss
    recovered: bool
    import_state: bytes
    wait_ms: int
    user: str
    def __init__(self, session: _Optional[bytes] = ..., seq: _Optional[int] = ..., acked_below: _Optional[int] = ..., issued_ms: _Optional[int] = ..., join: _Optional[_Union[Join, _Mapping]] = ..., leave: _Optional[_Union[Leave, _Mapping]] = ..., move: _Optional[_Union[MoveShard, _Mapping]] = ..., split: _Optional[_Union[SplitShard, _Mapping]] = ..., merge: _Optional[_Union[MergeShard, _Mapping]] = ..., rebalance: _Optional[_Union[Rebalance, _Mapping]] = ..., initialize: _Optional[_Union[Initialize, _Mapping]] = ..., set_user: _Optional[_Union[SetUser, _Mapping]] = ..., remove_user: _Optional[_Union[RemoveUser, _Mapping]] = ..., access_control: _Optional[_Union[SetAccessControl, _Mapping]] = ..., set_quota: _Optional[_Union[Quota, _Mapping]] = ..., remove_quota: _Optional[_Union[Quota, _Mapping]] = ..., readdress: _Optional[_Union[Group, _Mapping]] = ..., set_auto: _Optional[_Union[SetAuto, _Mapping]] = ..., pin: _Optional[_Union[Pin, _Mapping]] = ..., act: _Optional[_Union[Act, _Mapping]] = ..., claim: _Optional[_Union[Claim, _Mapping]] = ..., level: _Optional[int] = ..., rebuild: _Optional[_Union[Rebuild, _Mapping]] = ..., loss: _Optional[_Union[Loss, _Mapping]] = ..., recovered: bool = ..., import_state: _Optional[bytes] = ..., wait_ms: _Optional[int] = ..., user: _Optional[str] = ...) -> None: ...

class AdminReply(_message.Message):
    __slots__ = ("refusal", "message", "num", "clock_ms")
    REFUSAL_FIELD_NUMBER: _ClassVar[int]
    MESSAGE_FIELD_NUMBER: _ClassVar[int]
    NUM_FIELD_NUMBER: _ClassVar[int]
    CLOCK_MS_FIELD_NUMBER: _ClassVar[int]
    refusal: str
    message: str
    num: int
    clock_ms: int
    def __init__(self, refusal: _Optional[str] = ..., message: _Optional[str] = ..., num: _Optional[int] = ..., clock_ms: _Optional[int] = ...) -> None: ...

class QueryRequest(_message.Message):
    __slots__ = ("latest", "num")
    LATEST_FIELD_NUMBER: _ClassVar[int]
    NUM_FIELD_NUMBER: _ClassVar[int]
    latest: bool
    num: int
    def __init__(self, latest: bool = ..., num: _Optional[int] = ...) -> None: ...

class ChangesRequest(_message.Message):
    __slots__ = ("since", "wait_ms", "limit", "for_people", "with_users", "member", "sight", "known_voters")
    SINCE_FIELD_NUMBER: _ClassVar[int]
    WAIT_MS_FIELD_NUMBER: _ClassVar[int]
    LIMIT_FIELD_NUMBER: _ClassVar[int]
    FOR_PEOPLE_FIELD_NUMBER: _ClassVar[int]
    WITH_USERS_FIELD_NUMBER: _ClassVar[int]
    MEMBER_FIELD_NUMBER: _ClassVar[int]
    SIGHT_FIELD_NUMBER: _ClassVar[int]
    KNOWN_VOTERS_FIELD_NUMBER: _ClassVar[int]
    since: int
    wait_ms: int
    limit: int
    for_people: bool
    with_users: bool
    member: Claim
    sight: _containers.RepeatedScalarFieldContainer[bytes]
    known_voters: _containers.RepeatedScalarFieldContainer[str]
    def __init__(self, since: _Optional[int] = ..., wait_ms: _Optional[int] = ..., limit: _Optional[int] = ..., for_people: bool = ..., with_users: bool = ..., member: _Optional[_Union[Claim, _Mapping]] = ..., sight: _Optional[_Iterable[bytes]] = ..., known_voters: _Optional[_Iterable[str]] = ...) -> None: ...

class ChangesReply(_message.Message):
    __slots__ = ("changes", "num", "clock_ms", "cluster", "controllers", "voters", "may_be_outdated")
    CHANGES_FIELD_NUMBER: _ClassVar[int]
    NUM_FIELD_NUMBER: _ClassVar[int]
    CLOCK_MS_FIELD_NUMBER: _ClassVar[int]
    CLUSTER_FIELD_NUMBER: _ClassVar[int]
    CONTROLLERS_FIELD_NUMBER: _ClassVar[int]
    VOTERS_FIELD_NUMBER: _ClassVar[int]
    MAY_BE_OUTDATED_FIELD_NUMBER: _ClassVar[int]
    changes: _containers.RepeatedCompositeFieldContainer[Change]
    num: int
    clock_ms: int
    cluster: str
    controllers: _containers.RepeatedScalarFieldContainer[str]
    voters: _containers.RepeatedScalarFieldContainer[str]
    may_be_outdated: bool
    def __init__(self, changes: _Optional[_Iterable[_Union[Change, _Mapping]]] = ..., num: _Optional[int] = ..., clock_ms: _Optional[int] = ..., cluster: _Optional[str] = ..., controllers: _Optional[_Iterable[str]] = ..., voters: _Optional[_Iterable[str]] = ..., may_be_outdated: bool = ...) -> None: ...

class State(_message.Message):
    __slots__ = ("changes", "sessions", "clock", "next_shard", "membership", "config", "accounts", "known", "auto", "level", "claims", "in_doubt")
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
    changes: _containers.RepeatedScalarFieldContainer[bytes]
    sessions: _containers.RepeatedCompositeFieldContainer[SessionState]
    clock: bytes
    next_shard: int
    membership: bytes
    config: Config
    accounts: bytes
    known: _containers.RepeatedCompositeFieldContainer[Group]
    auto: AutoState
    level: int
    claims: _containers.RepeatedCompositeFieldContainer[Claim]
    in_doubt: bool
    def __init__(self, changes: _Optional[_Iterable[bytes]] = ..., sessions: _Optional[_Iterable[_Union[SessionState, _Mapping]]] = ..., clock: _Optional[bytes] = ..., next_shard: _Optional[int] = ..., membership: _Optional[bytes] = ..., config: _Optional[_Union[Config, _Mapping]] = ..., accounts: _Optional[bytes] = ..., known: _Optional[_Iterable[_Union[Group, _Mapping]]] = ..., auto: _Optional[_Union[AutoState, _Mapping]] = ..., level: _Optional[int] = ..., claims: _Optional[_Iterable[_Union[Claim, _Mapping]]] = ..., in_doubt: bool = ...) -> None: ...

class SessionState(_message.Message):
    __slots__ = ("session", "record")
    SESSION_FIELD_NUMBER: _ClassVar[int]
    RECORD_FIELD_NUMBER: _ClassVar[int]
    session: bytes
    record: bytes
    def __init__(self, session: _Optional[bytes] = ..., record: _Optional[bytes] = ...) -> None: ...
