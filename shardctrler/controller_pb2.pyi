from google.protobuf.internal import containers as _containers
from google.protobuf import descriptor as _descriptor
from google.protobuf import message as _message
from collections.abc import Iterable as _Iterable, Mapping as _Mapping
from typing import ClassVar as _ClassVar, Optional as _Optional, Union as _Union

DESCRIPTOR: _descriptor.FileDescriptor

class QueryRequest(_message.Message):
    __slots__ = ("latest", "num", "sight", "without_shards")
    LATEST_FIELD_NUMBER: _ClassVar[int]
    NUM_FIELD_NUMBER: _ClassVar[int]
    SIGHT_FIELD_NUMBER: _ClassVar[int]
    WITHOUT_SHARDS_FIELD_NUMBER: _ClassVar[int]
    latest: bool
    num: int
    sight: _containers.RepeatedScalarFieldContainer[bytes]
    without_shards: bool
    def __init__(self, latest: bool = ..., num: _Optional[int] = ..., sight: _Optional[_Iterable[bytes]] = ..., without_shards: bool = ...) -> None: ...

class Config(_message.Message):
    __slots__ = ("num", "shards", "groups", "claims", "retention")
    NUM_FIELD_NUMBER: _ClassVar[int]
    SHARDS_FIELD_NUMBER: _ClassVar[int]
    GROUPS_FIELD_NUMBER: _ClassVar[int]
    CLAIMS_FIELD_NUMBER: _ClassVar[int]
    RETENTION_FIELD_NUMBER: _ClassVar[int]
    num: int
    shards: _containers.RepeatedCompositeFieldContainer[Shard]
    groups: _containers.RepeatedCompositeFieldContainer[Group]
    claims: _containers.RepeatedCompositeFieldContainer[Claim]
    retention: Retention
    def __init__(self, num: _Optional[int] = ..., shards: _Optional[_Iterable[_Union[Shard, _Mapping]]] = ..., groups: _Optional[_Iterable[_Union[Group, _Mapping]]] = ..., claims: _Optional[_Iterable[_Union[Claim, _Mapping]]] = ..., retention: _Optional[_Union[Retention, _Mapping]] = ...) -> None: ...

class Retention(_message.Message):
    __slots__ = ("prefixes", "minutes", "max_bytes")
    PREFIXES_FIELD_NUMBER: _ClassVar[int]
    MINUTES_FIELD_NUMBER: _ClassVar[int]
    MAX_BYTES_FIELD_NUMBER: _ClassVar[int]
    prefixes: _containers.RepeatedScalarFieldContainer[bytes]
    minutes: int
    max_bytes: int
    def __init__(self, prefixes: _Optional[_Iterable[bytes]] = ..., minutes: _Optional[int] = ..., max_bytes: _Optional[int] = ...) -> None: ...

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

class AdminRequest(_message.Message):
    __slots__ = ("session", "seq", "acked_below", "issued_ms", "join", "leave", "move", "split", "merge", "rebalance", "initialize", "set_user", "remove_user", "access_control", "set_quota", "remove_quota", "readdress", "relocate", "set_auto", "pin", "set_move_rate", "retain", "act", "claim", "level", "rebuild", "loss", "recovered", "import_state", "nodes", "revoke", "restore_accounts", "enable_users", "wait_ms", "user", "placement", "dated_by_wall_clock")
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
    RELOCATE_FIELD_NUMBER: _ClassVar[int]
    SET_AUTO_FIELD_NUMBER: _ClassVar[int]
    PIN_FIELD_NUMBER: _ClassVar[int]
    SET_MOVE_RATE_FIELD_NUMBER: _ClassVar[int]
    RETAIN_FIELD_NUMBER: _ClassVar[int]
    ACT_FIELD_NUMBER: _ClassVar[int]
    CLAIM_FIELD_NUMBER: _ClassVar[int]
    LEVEL_FIELD_NUMBER: _ClassVar[int]
    REBUILD_FIELD_NUMBER: _ClassVar[int]
    LOSS_FIELD_NUMBER: _ClassVar[int]
    RECOVERED_FIELD_NUMBER: _ClassVar[int]
    IMPORT_STATE_FIELD_NUMBER: _ClassVar[int]
    NODES_FIELD_NUMBER: _ClassVar[int]
    REVOKE_FIELD_NUMBER: _ClassVar[int]
    RESTORE_ACCOUNTS_FIELD_NUMBER: _ClassVar[int]
    ENABLE_USERS_FIELD_NUMBER: _ClassVar[int]
    WAIT_MS_FIELD_NUMBER: _ClassVar[int]
    USER_FIELD_NUMBER: _ClassVar[int]
    PLACEMENT_FIELD_NUMBER: _ClassVar[int]
    DATED_BY_WALL_CLOCK_FIELD_NUMBER: _ClassVar[int]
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
    relocate: Group
    set_auto: SetAuto
    pin: Pin
    set_move_rate: SetMoveRate
    retain: Retention
    act: Act
    claim: Claim
    level: int
    rebuild: Rebuild
    loss: Loss
    recovered: bool
    import_state: bytes
    nodes: bytes
    revoke: bytes
    restore_accounts: bytes
    enable_users: EnableUsers
    wait_ms: int
    user: str
    placement: Placement
    dated_by_wall_clock: bool
    def __init__(self, session: _Optional[bytes] = ..., seq: _Optional[int] = ..., acked_below: _Optional[int] = ..., issued_ms: _Optional[int] = ..., join: _Optional[_Union[Join, _Mapping]] = ..., leave: _Optional[_Union[Leave, _Mapping]] = ..., move: _Optional[_Union[MoveShard, _Mapping]] = ..., split: _Optional[_Union[SplitShard, _Mapping]] = ..., merge: _Optional[_Union[MergeShard, _Mapping]] = ..., rebalance: _Optional[_Union[Rebalance, _Mapping]] = ..., initialize: _Optional[_Union[Initialize, _Mapping]] = ..., set_user: _Optional[_Union[SetUser, _Mapping]] = ..., remove_user: _Optional[_Union[RemoveUser, _Mapping]] = ..., access_control: _Optional[_Union[SetAccessControl, _Mapping]] = ..., set_quota: _Optional[_Union[Quota, _Mapping]] = ..., remove_quota: _Optional[_Union[Quota, _Mapping]] = ..., readdress: _Optional[_Union[Group, _Mapping]] = ..., relocate: _Optional[_Union[Group, _Mapping]] = ..., set_auto: _Optional[_Union[SetAuto, _Mapping]] = ..., pin: _Optional[_Union[Pin, _Mapping]] = ..., set_move_rate: _Optional[_Union[SetMoveRate, _Mapping]] = ..., retain: _Optional[_Union[Retention, _Mapping]] = ..., act: _Optional[_Union[Act, _Mapping]] = ..., claim: _Optional[_Union[Claim, _Mapping]] = ..., level: _Optional[int] = ..., rebuild: _Optional[_Union[Rebuild, _Mapping]] = ..., loss: _Optional[_Union[Loss, _Mapping]] = ..., recovered: bool = ..., import_state: _Optional[bytes] = ..., nodes: _Optional[bytes] = ..., revoke: _Optional[bytes] = ..., restore_accounts: _Optional[bytes] = ..., enable_users: _Optional[_Union[EnableUsers, _Mapping]] = ..., wait_ms: _Optional[int] = ..., user: _Optional[str] = ..., placement: _Optional[_Union[Placement, _Mapping]] = ..., dated_by_wall_clock: bool = ...) -> None: ...

class Placement(_message.Message):
    __slots__ = ("shards", "gids")
    SHARDS_FIELD_NUMBER: _ClassVar[int]
    GIDS_FIELD_NUMBER: _ClassVar[int]
    shards: _containers.RepeatedScalarFieldContainer[int]
    gids: _containers.RepeatedScalarFieldContainer[int]
    def __init__(self, shards: _Optional[_Iterable[int]] = ..., gids: _Optional[_Iterable[int]] = ...) -> None: ...

class AdminReply(_message.Message):
    __slots__ = ("refusal", "message", "num", "clock_ms", "unconfirmed", "unconfirmed_groups", "group_level")
    REFUSAL_FIELD_NUMBER: _ClassVar[int]
    MESSAGE_FIELD_NUMBER: _ClassVar[int]
    NUM_FIELD_NUMBER: _ClassVar[int]
    CLOCK_MS_FIELD_NUMBER: _ClassVar[int]
    UNCONFIRMED_FIELD_NUMBER: _ClassVar[int]
    UNCONFIRMED_GROUPS_FIELD_NUMBER: _ClassVar[int]
    GROUP_LEVEL_FIELD_NUMBER: _ClassVar[int]
    refusal: str
    message: str
    num: int
    clock_ms: int
    unconfirmed: _containers.RepeatedScalarFieldContainer[str]
    unconfirmed_groups: _containers.RepeatedScalarFieldContainer[int]
    group_level: int
    def __init__(self, refusal: _Optional[str] = ..., message: _Optional[str] = ..., num: _Optional[int] = ..., clock_ms: _Optional[int] = ..., unconfirmed: _Optional[_Iterable[str]] = ..., unconfirmed_groups: _Optional[_Iterable[int]] = ..., group_level: _Optional[int] = ...) -> None: ...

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
    __slots__ = ("num", "joined", "left", "moves", "split", "merge", "initial", "readdressed", "reason", "at_ms", "user", "retention", "voided", "wall_ms", "reassigned")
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
    RETENTION_FIELD_NUMBER: _ClassVar[int]
    VOIDED_FIELD_NUMBER: _ClassVar[int]
    WALL_MS_FIELD_NUMBER: _ClassVar[int]
    REASSIGNED_FIELD_NUMBER: _ClassVar[int]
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
    retention: Retention
    voided: _containers.RepeatedCompositeFieldContainer[VoidedChain]
    wall_ms: int
    reassigned: _containers.RepeatedScalarFieldContainer[int]
    def __init__(self, num: _Optional[int] = ..., joined: _Optional[_Iterable[_Union[Group, _Mapping]]] = ..., left: _Optional[_Iterable[int]] = ..., moves: _Optional[_Iterable[_Union[Move, _Mapping]]] = ..., split: _Optional[_Union[Split, _Mapping]] = ..., merge: _Optional[_Union[Merge, _Mapping]] = ..., initial: _Optional[_Iterable[_Union[Shard, _Mapping]]] = ..., readdressed: _Optional[_Iterable[_Union[Group, _Mapping]]] = ..., reason: _Optional[str] = ..., at_ms: _Optional[int] = ..., user: _Optional[str] = ..., retention: _Optional[_Union[Retention, _Mapping]] = ..., voided: _Optional[_Iterable[_Union[VoidedChain, _Mapping]]] = ..., wall_ms: _Optional[int] = ..., reassigned: _Optional[_Iterable[int]] = ...) -> None: ...

class VoidedChain(_message.Message):
    __slots__ = ("shard", "epoch")
    SHARD_FIELD_NUMBER: _ClassVar[int]
    EPOCH_FIELD_NUMBER: _ClassVar[int]
    shard: int
    epoch: int
    def __init__(self, shard: _Optional[int] = ..., epoch: _Optional[int] = ...) -> None: ...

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
    __slots__ = ("shard", "key", "force", "protects_existing")
    SHARD_FIELD_NUMBER: _ClassVar[int]
    KEY_FIELD_NUMBER: _ClassVar[int]
    FORCE_FIELD_NUMBER: _ClassVar[int]
    PROTECTS_EXISTING_FIELD_NUMBER: _ClassVar[int]
    shard: int
    key: bytes
    force: bool
    protects_existing: bool
    def __init__(self, shard: _Optional[int] = ..., key: _Optional[bytes] = ..., force: bool = ..., protects_existing: bool = ...) -> None: ...

class MergeShard(_message.Message):
    __slots__ = ("shard", "force", "right")
    SHARD_FIELD_NUMBER: _ClassVar[int]
    FORCE_FIELD_NUMBER: _ClassVar[int]
    RIGHT_FIELD_NUMBER: _ClassVar[int]
    shard: int
    force: bool
    right: int
    def __init__(self, shard: _Optional[int] = ..., force: bool = ..., right: _Optional[int] = ...) -> None: ...

class Rebalance(_message.Message):
    __slots__ = ()
    def __init__(self) -> None: ...

class Initialize(_message.Message):
    __slots__ = ("shards", "auto", "level", "founding", "founder_level")
    SHARDS_FIELD_NUMBER: _ClassVar[int]
    AUTO_FIELD_NUMBER: _ClassVar[int]
    LEVEL_FIELD_NUMBER: _ClassVar[int]
    FOUNDING_FIELD_NUMBER: _ClassVar[int]
    FOUNDER_LEVEL_FIELD_NUMBER: _ClassVar[int]
    shards: int
    auto: str
    level: int
    founding: bytes
    founder_level: int
    def __init__(self, shards: _Optional[int] = ..., auto: _Optional[str] = ..., level: _Optional[int] = ..., founding: _Optional[bytes] = ..., founder_level: _Optional[int] = ...) -> None: ...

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

class SetMoveRate(_message.Message):
    __slots__ = ("bytes_per_second",)
    BYTES_PER_SECOND_FIELD_NUMBER: _ClassVar[int]
    bytes_per_second: int
    def __init__(self, bytes_per_second: _Optional[int] = ...) -> None: ...

class Pin(_message.Message):
    __slots__ = ("shard", "pinned")
    SHARD_FIELD_NUMBER: _ClassVar[int]
    PINNED_FIELD_NUMBER: _ClassVar[int]
    shard: int
    pinned: bool
    def __init__(self, shard: _Optional[int] = ..., pinned: bool = ...) -> None: ...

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
    __slots__ = ("num", "changes", "claims", "next_shard", "accounts", "nodes")
    NUM_FIELD_NUMBER: _ClassVar[int]
    CHANGES_FIELD_NUMBER: _ClassVar[int]
    CLAIMS_FIELD_NUMBER: _ClassVar[int]
    NEXT_SHARD_FIELD_NUMBER: _ClassVar[int]
    ACCOUNTS_FIELD_NUMBER: _ClassVar[int]
    NODES_FIELD_NUMBER: _ClassVar[int]
    num: int
    changes: _containers.RepeatedCompositeFieldContainer[Change]
    claims: _containers.RepeatedCompositeFieldContainer[Claim]
    next_shard: int
    accounts: bytes
    nodes: bytes
    def __init__(self, num: _Optional[int] = ..., changes: _Optional[_Iterable[_Union[Change, _Mapping]]] = ..., claims: _Optional[_Iterable[_Union[Claim, _Mapping]]] = ..., next_shard: _Optional[int] = ..., accounts: _Optional[bytes] = ..., nodes: _Optional[bytes] = ...) -> None: ...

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

class EnableUsers(_message.Message):
    __slots__ = ("names",)
    NAMES_FIELD_NUMBER: _ClassVar[int]
    names: _containers.RepeatedScalarFieldContainer[str]
    def __init__(self, names: _Optional[_Iterable[str]] = ...) -> None: ...

class SetAccessControl(_message.Message):
    __slots__ = ("enabled", "force")
    ENABLED_FIELD_NUMBER: _ClassVar[int]
    FORCE_FIELD_NUMBER: _ClassVar[int]
    enabled: bool
    force: bool
    def __init__(self, enabled: bool = ..., force: bool = ...) -> None: ...
