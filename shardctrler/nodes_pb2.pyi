from google.protobuf.internal import containers as _containers
from google.protobuf.internal import enum_type_wrapper as _enum_type_wrapper
from google.protobuf import descriptor as _descriptor
from google.protobuf import message as _message
from collections.abc import Iterable as _Iterable, Mapping as _Mapping
from typing import ClassVar as _ClassVar, Optional as _Optional, Union as _Union

DESCRIPTOR: _descriptor.FileDescriptor

class Node(_message.Message):
    __slots__ = ("id", "address", "zone", "slots", "first_port", "last_port", "state", "since", "access", "certificate")
    class State(int, metaclass=_enum_type_wrapper.EnumTypeWrapper):
        __slots__ = ()
        ACTIVE: _ClassVar[Node.State]
        DEAD: _ClassVar[Node.State]
        DRAINING: _ClassVar[Node.State]
        REMOVED: _ClassVar[Node.State]
    ACTIVE: Node.State
    DEAD: Node.State
    DRAINING: Node.State
    REMOVED: Node.State
    class Access(int, metaclass=_enum_type_wrapper.EnumTypeWrapper):
        __slots__ = ()
        UNREPORTED: _ClassVar[Node.Access]
        HELD: _ClassVar[Node.Access]
        ENDED: _ClassVar[Node.Access]
        SHARED: _ClassVar[Node.Access]
    UNREPORTED: Node.Access
    HELD: Node.Access
    ENDED: Node.Access
    SHARED: Node.Access
    ID_FIELD_NUMBER: _ClassVar[int]
    ADDRESS_FIELD_NUMBER: _ClassVar[int]
    ZONE_FIELD_NUMBER: _ClassVar[int]
    SLOTS_FIELD_NUMBER: _ClassVar[int]
    FIRST_PORT_FIELD_NUMBER: _ClassVar[int]
    LAST_PORT_FIELD_NUMBER: _ClassVar[int]
    STATE_FIELD_NUMBER: _ClassVar[int]
    SINCE_FIELD_NUMBER: _ClassVar[int]
    ACCESS_FIELD_NUMBER: _ClassVar[int]
    CERTIFICATE_FIELD_NUMBER: _ClassVar[int]
    id: int
    address: str
    zone: str
    slots: int
    first_port: int
    last_port: int
    state: Node.State
    since: int
    access: Node.Access
    certificate: bytes
    def __init__(self, id: _Optional[int] = ..., address: _Optional[str] = ..., zone: _Optional[str] = ..., slots: _Optional[int] = ..., first_port: _Optional[int] = ..., last_port: _Optional[int] = ..., state: _Optional[_Union[Node.State, str]] = ..., since: _Optional[int] = ..., access: _Optional[_Union[Node.Access, str]] = ..., certificate: _Optional[bytes] = ...) -> None: ...

class Assignment(_message.Message):
    __slots__ = ("gid", "replica", "node", "address", "state", "incarnation", "first_members", "replaces", "abandoned", "reason", "is_probe")
    class State(int, metaclass=_enum_type_wrapper.EnumTypeWrapper):
        __slots__ = ()
        MEMBER: _ClassVar[Assignment.State]
        JOINING: _ClassVar[Assignment.State]
        UNDECIDED: _ClassVar[Assignment.State]
        REMOVED: _ClassVar[Assignment.State]
        DELETING: _ClassVar[Assignment.State]
        KEPT: _ClassVar[Assignment.State]
    MEMBER: Assignment.State
    JOINING: Assignment.State
    UNDECIDED: Assignment.State
    REMOVED: Assignment.State
    DELETING: Assignment.State
    KEPT: Assignment.State
    class FirstMembersEntry(_message.Message):
        __slots__ = ("key", "value")
        KEY_FIELD_NUMBER: _ClassVar[int]
        VALUE_FIELD_NUMBER: _ClassVar[int]
        key: int
        value: str
        def __init__(self, key: _Optional[int] = ..., value: _Optional[str] = ...) -> None: ...
    GID_FIELD_NUMBER: _ClassVar[int]
    REPLICA_FIELD_NUMBER: _ClassVar[int]
    NODE_FIELD_NUMBER: _ClassVar[int]
    ADDRESS_FIELD_NUMBER: _ClassVar[int]
    STATE_FIELD_NUMBER: _ClassVar[int]
    INCARNATION_FIELD_NUMBER: _ClassVar[int]
    FIRST_MEMBERS_FIELD_NUMBER: _ClassVar[int]
    REPLACES_FIELD_NUMBER: _ClassVar[int]
    ABANDONED_FIELD_NUMBER: _ClassVar[int]
    REASON_FIELD_NUMBER: _ClassVar[int]
    IS_PROBE_FIELD_NUMBER: _ClassVar[int]
    gid: int
    replica: int
    node: int
    address: str
    state: Assignment.State
    incarnation: int
    first_members: _containers.ScalarMap[int, str]
    replaces: int
    abandoned: int
    reason: str
    is_probe: bool
    def __init__(self, gid: _Optional[int] = ..., replica: _Optional[int] = ..., node: _Optional[int] = ..., address: _Optional[str] = ..., state: _Optional[_Union[Assignment.State, str]] = ..., incarnation: _Optional[int] = ..., first_members: _Optional[_Mapping[int, str]] = ..., replaces: _Optional[int] = ..., abandoned: _Optional[int] = ..., reason: _Optional[str] = ..., is_probe: bool = ...) -> None: ...

class Settings(_message.Message):
    __slots__ = ("replace_after_ms", "controllers", "groups", "is_paused", "next_gid", "next_replica", "first_gid")
    REPLACE_AFTER_MS_FIELD_NUMBER: _ClassVar[int]
    CONTROLLERS_FIELD_NUMBER: _ClassVar[int]
    GROUPS_FIELD_NUMBER: _ClassVar[int]
    IS_PAUSED_FIELD_NUMBER: _ClassVar[int]
    NEXT_GID_FIELD_NUMBER: _ClassVar[int]
    NEXT_REPLICA_FIELD_NUMBER: _ClassVar[int]
    FIRST_GID_FIELD_NUMBER: _ClassVar[int]
    replace_after_ms: int
    controllers: int
    groups: int
    is_paused: bool
    next_gid: int
    next_replica: int
    first_gid: int
    def __init__(self, replace_after_ms: _Optional[int] = ..., controllers: _Optional[int] = ..., groups: _Optional[int] = ..., is_paused: bool = ..., next_gid: _Optional[int] = ..., next_replica: _Optional[int] = ..., first_gid: _Optional[int] = ...) -> None: ...

class NodeEvent(_message.Message):
    __slots__ = ("at_ms", "user", "what", "reason")
    AT_MS_FIELD_NUMBER: _ClassVar[int]
    USER_FIELD_NUMBER: _ClassVar[int]
    WHAT_FIELD_NUMBER: _ClassVar[int]
    REASON_FIELD_NUMBER: _ClassVar[int]
    at_ms: int
    user: str
    what: str
    reason: str
    def __init__(self, at_ms: _Optional[int] = ..., user: _Optional[str] = ..., what: _Optional[str] = ..., reason: _Optional[str] = ...) -> None: ...

class NodeChange(_message.Message):
    __slots__ = ("version", "nodes", "replicas", "dropped", "settings", "joins", "events")
    VERSION_FIELD_NUMBER: _ClassVar[int]
    NODES_FIELD_NUMBER: _ClassVar[int]
    REPLICAS_FIELD_NUMBER: _ClassVar[int]
    DROPPED_FIELD_NUMBER: _ClassVar[int]
    SETTINGS_FIELD_NUMBER: _ClassVar[int]
    JOINS_FIELD_NUMBER: _ClassVar[int]
    EVENTS_FIELD_NUMBER: _ClassVar[int]
    version: int
    nodes: _containers.RepeatedCompositeFieldContainer[Node]
    replicas: _containers.RepeatedCompositeFieldContainer[Assignment]
    dropped: _containers.RepeatedScalarFieldContainer[int]
    settings: Settings
    joins: _containers.RepeatedScalarFieldContainer[int]
    events: _containers.RepeatedCompositeFieldContainer[NodeEvent]
    def __init__(self, version: _Optional[int] = ..., nodes: _Optional[_Iterable[_Union[Node, _Mapping]]] = ..., replicas: _Optional[_Iterable[_Union[Assignment, _Mapping]]] = ..., dropped: _Optional[_Iterable[int]] = ..., settings: _Optional[_Union[Settings, _Mapping]] = ..., joins: _Optional[_Iterable[int]] = ..., events: _Optional[_Iterable[_Union[NodeEvent, _Mapping]]] = ...) -> None: ...

class NodesState(_message.Message):
    __slots__ = ("founding", "generation", "is_recovering", "forced", "contents")
    FOUNDING_FIELD_NUMBER: _ClassVar[int]
    GENERATION_FIELD_NUMBER: _ClassVar[int]
    IS_RECOVERING_FIELD_NUMBER: _ClassVar[int]
    FORCED_FIELD_NUMBER: _ClassVar[int]
    CONTENTS_FIELD_NUMBER: _ClassVar[int]
    founding: int
    generation: int
    is_recovering: bool
    forced: _containers.RepeatedScalarFieldContainer[int]
    contents: NodeChange
    def __init__(self, founding: _Optional[int] = ..., generation: _Optional[int] = ..., is_recovering: bool = ..., forced: _Optional[_Iterable[int]] = ..., contents: _Optional[_Union[NodeChange, _Mapping]] = ...) -> None: ...

class Founding(_message.Message):
    __slots__ = ("id", "generation", "cluster", "nodes", "controllers", "settings", "admin", "verifier")
    ID_FIELD_NUMBER: _ClassVar[int]
    GENERATION_FIELD_NUMBER: _ClassVar[int]
    CLUSTER_FIELD_NUMBER: _ClassVar[int]
    NODES_FIELD_NUMBER: _ClassVar[int]
    CONTROLLERS_FIELD_NUMBER: _ClassVar[int]
    SETTINGS_FIELD_NUMBER: _ClassVar[int]
    ADMIN_FIELD_NUMBER: _ClassVar[int]
    VERIFIER_FIELD_NUMBER: _ClassVar[int]
    id: int
    generation: int
    cluster: str
    nodes: _containers.RepeatedCompositeFieldContainer[Node]
    controllers: _containers.RepeatedCompositeFieldContainer[Assignment]
    settings: Settings
    admin: str
    verifier: bytes
    def __init__(self, id: _Optional[int] = ..., generation: _Optional[int] = ..., cluster: _Optional[str] = ..., nodes: _Optional[_Iterable[_Union[Node, _Mapping]]] = ..., controllers: _Optional[_Iterable[_Union[Assignment, _Mapping]]] = ..., settings: _Optional[_Union[Settings, _Mapping]] = ..., admin: _Optional[str] = ..., verifier: _Optional[bytes] = ...) -> None: ...

class FoundRequest(_message.Message):
    __slots__ = ("founding", "start")
    FOUNDING_FIELD_NUMBER: _ClassVar[int]
    START_FIELD_NUMBER: _ClassVar[int]
    founding: Founding
    start: bool
    def __init__(self, founding: _Optional[_Union[Founding, _Mapping]] = ..., start: bool = ...) -> None: ...

class NodeInfo(_message.Message):
    __slots__ = ("heartbeat", "founding", "join", "is_started", "has_controllers", "is_exposed")
    HEARTBEAT_FIELD_NUMBER: _ClassVar[int]
    FOUNDING_FIELD_NUMBER: _ClassVar[int]
    JOIN_FIELD_NUMBER: _ClassVar[int]
    IS_STARTED_FIELD_NUMBER: _ClassVar[int]
    HAS_CONTROLLERS_FIELD_NUMBER: _ClassVar[int]
    IS_EXPOSED_FIELD_NUMBER: _ClassVar[int]
    heartbeat: Heartbeat
    founding: Founding
    join: _containers.RepeatedScalarFieldContainer[str]
    is_started: bool
    has_controllers: bool
    is_exposed: bool
    def __init__(self, heartbeat: _Optional[_Union[Heartbeat, _Mapping]] = ..., founding: _Optional[_Union[Founding, _Mapping]] = ..., join: _Optional[_Iterable[str]] = ..., is_started: bool = ..., has_controllers: bool = ..., is_exposed: bool = ...) -> None: ...

class NodeFile(_message.Message):
    __slots__ = ("id", "address", "founding", "is_started", "settings", "replicas", "controllers", "state", "nodes", "retired_nodes")
    ID_FIELD_NUMBER: _ClassVar[int]
    ADDRESS_FIELD_NUMBER: _ClassVar[int]
    FOUNDING_FIELD_NUMBER: _ClassVar[int]
    IS_STARTED_FIELD_NUMBER: _ClassVar[int]
    SETTINGS_FIELD_NUMBER: _ClassVar[int]
    REPLICAS_FIELD_NUMBER: _ClassVar[int]
    CONTROLLERS_FIELD_NUMBER: _ClassVar[int]
    STATE_FIELD_NUMBER: _ClassVar[int]
    NODES_FIELD_NUMBER: _ClassVar[int]
    RETIRED_NODES_FIELD_NUMBER: _ClassVar[int]
    id: int
    address: str
    founding: Founding
    is_started: bool
    settings: Settings
    replicas: _containers.RepeatedCompositeFieldContainer[Assignment]
    controllers: _containers.RepeatedScalarFieldContainer[str]
    state: Node.State
    nodes: _containers.RepeatedScalarFieldContainer[str]
    retired_nodes: _containers.RepeatedScalarFieldContainer[str]
    def __init__(self, id: _Optional[int] = ..., address: _Optional[str] = ..., founding: _Optional[_Union[Founding, _Mapping]] = ..., is_started: bool = ..., settings: _Optional[_Union[Settings, _Mapping]] = ..., replicas: _Optional[_Iterable[_Union[Assignment, _Mapping]]] = ..., controllers: _Optional[_Iterable[str]] = ..., state: _Optional[_Union[Node.State, str]] = ..., nodes: _Optional[_Iterable[str]] = ..., retired_nodes: _Optional[_Iterable[str]] = ...) -> None: ...

class Heartbeat(_message.Message):
    __slots__ = ("founding", "generation", "node", "settings", "replicas", "spare_bytes", "failure", "nodes_checksum", "tls_problems", "timers", "old_machines")
    FOUNDING_FIELD_NUMBER: _ClassVar[int]
    GENERATION_FIELD_NUMBER: _ClassVar[int]
    NODE_FIELD_NUMBER: _ClassVar[int]
    SETTINGS_FIELD_NUMBER: _ClassVar[int]
    REPLICAS_FIELD_NUMBER: _ClassVar[int]
    SPARE_BYTES_FIELD_NUMBER: _ClassVar[int]
    FAILURE_FIELD_NUMBER: _ClassVar[int]
    NODES_CHECKSUM_FIELD_NUMBER: _ClassVar[int]
    TLS_PROBLEMS_FIELD_NUMBER: _ClassVar[int]
    TIMERS_FIELD_NUMBER: _ClassVar[int]
    OLD_MACHINES_FIELD_NUMBER: _ClassVar[int]
    founding: int
    generation: int
    node: Node
    settings: Settings
    replicas: _containers.RepeatedCompositeFieldContainer[LocalReplica]
    spare_bytes: int
    failure: str
    nodes_checksum: int
    tls_problems: _containers.RepeatedScalarFieldContainer[str]
    timers: Timers
    old_machines: _containers.RepeatedCompositeFieldContainer[OldMachine]
    def __init__(self, founding: _Optional[int] = ..., generation: _Optional[int] = ..., node: _Optional[_Union[Node, _Mapping]] = ..., settings: _Optional[_Union[Settings, _Mapping]] = ..., replicas: _Optional[_Iterable[_Union[LocalReplica, _Mapping]]] = ..., spare_bytes: _Optional[int] = ..., failure: _Optional[str] = ..., nodes_checksum: _Optional[int] = ..., tls_problems: _Optional[_Iterable[str]] = ..., timers: _Optional[_Union[Timers, _Mapping]] = ..., old_machines: _Optional[_Iterable[_Union[OldMachine, _Mapping]]] = ...) -> None: ...

class LocalReplica(_message.Message):
    __slots__ = ("assignment", "is_missing", "failure", "bytes", "corrupt_log")
    ASSIGNMENT_FIELD_NUMBER: _ClassVar[int]
    IS_MISSING_FIELD_NUMBER: _ClassVar[int]
    FAILURE_FIELD_NUMBER: _ClassVar[int]
    BYTES_FIELD_NUMBER: _ClassVar[int]
    CORRUPT_LOG_FIELD_NUMBER: _ClassVar[int]
    assignment: Assignment
    is_missing: bool
    failure: str
    bytes: int
    corrupt_log: LogCorruption
    def __init__(self, assignment: _Optional[_Union[Assignment, _Mapping]] = ..., is_missing: bool = ..., failure: _Optional[str] = ..., bytes: _Optional[int] = ..., corrupt_log: _Optional[_Union[LogCorruption, _Mapping]] = ...) -> None: ...

class LogCorruption(_message.Message):
    __slots__ = ("file", "reason")
    FILE_FIELD_NUMBER: _ClassVar[int]
    REASON_FIELD_NUMBER: _ClassVar[int]
    file: str
    reason: str
    def __init__(self, file: _Optional[str] = ..., reason: _Optional[str] = ...) -> None: ...

class Orders(_message.Message):
    __slots__ = ("founding", "generation", "cluster", "controllers", "settings", "replicas", "state", "nodes", "timers")
    FOUNDING_FIELD_NUMBER: _ClassVar[int]
    GENERATION_FIELD_NUMBER: _ClassVar[int]
    CLUSTER_FIELD_NUMBER: _ClassVar[int]
    CONTROLLERS_FIELD_NUMBER: _ClassVar[int]
    SETTINGS_FIELD_NUMBER: _ClassVar[int]
    REPLICAS_FIELD_NUMBER: _ClassVar[int]
    STATE_FIELD_NUMBER: _ClassVar[int]
    NODES_FIELD_NUMBER: _ClassVar[int]
    TIMERS_FIELD_NUMBER: _ClassVar[int]
    founding: int
    generation: int
    cluster: str
    controllers: _containers.RepeatedScalarFieldContainer[str]
    settings: Settings
    replicas: _containers.RepeatedCompositeFieldContainer[Assignment]
    state: Node.State
    nodes: _containers.RepeatedScalarFieldContainer[str]
    timers: Timers
    def __init__(self, founding: _Optional[int] = ..., generation: _Optional[int] = ..., cluster: _Optional[str] = ..., controllers: _Optional[_Iterable[str]] = ..., settings: _Optional[_Union[Settings, _Mapping]] = ..., replicas: _Optional[_Iterable[_Union[Assignment, _Mapping]]] = ..., state: _Optional[_Union[Node.State, str]] = ..., nodes: _Optional[_Iterable[str]] = ..., timers: _Optional[_Union[Timers, _Mapping]] = ...) -> None: ...

class Timers(_message.Message):
    __slots__ = ("age_ms", "silent_seconds", "down", "lagging", "unanswered", "unarchived_seconds")
    class SilentSecondsEntry(_message.Message):
        __slots__ = ("key", "value")
        KEY_FIELD_NUMBER: _ClassVar[int]
        VALUE_FIELD_NUMBER: _ClassVar[int]
        key: int
        value: float
        def __init__(self, key: _Optional[int] = ..., value: _Optional[float] = ...) -> None: ...
    class UnarchivedSecondsEntry(_message.Message):
        __slots__ = ("key", "value")
        KEY_FIELD_NUMBER: _ClassVar[int]
        VALUE_FIELD_NUMBER: _ClassVar[int]
        key: int
        value: float
        def __init__(self, key: _Optional[int] = ..., value: _Optional[float] = ...) -> None: ...
    AGE_MS_FIELD_NUMBER: _ClassVar[int]
    SILENT_SECONDS_FIELD_NUMBER: _ClassVar[int]
    DOWN_FIELD_NUMBER: _ClassVar[int]
    LAGGING_FIELD_NUMBER: _ClassVar[int]
    UNANSWERED_FIELD_NUMBER: _ClassVar[int]
    UNARCHIVED_SECONDS_FIELD_NUMBER: _ClassVar[int]
    age_ms: int
    silent_seconds: _containers.ScalarMap[int, float]
    down: _containers.RepeatedCompositeFieldContainer[DownTimer]
    lagging: _containers.RepeatedCompositeFieldContainer[LagTimer]
    unanswered: _containers.RepeatedCompositeFieldContainer[CallTimer]
    unarchived_seconds: _containers.ScalarMap[int, float]
    def __init__(self, age_ms: _Optional[int] = ..., silent_seconds: _Optional[_Mapping[int, float]] = ..., down: _Optional[_Iterable[_Union[DownTimer, _Mapping]]] = ..., lagging: _Optional[_Iterable[_Union[LagTimer, _Mapping]]] = ..., unanswered: _Optional[_Iterable[_Union[CallTimer, _Mapping]]] = ..., unarchived_seconds: _Optional[_Mapping[int, float]] = ...) -> None: ...

class DownTimer(_message.Message):
    __slots__ = ("gid", "replica", "seconds", "match_index")
    GID_FIELD_NUMBER: _ClassVar[int]
    REPLICA_FIELD_NUMBER: _ClassVar[int]
    SECONDS_FIELD_NUMBER: _ClassVar[int]
    MATCH_INDEX_FIELD_NUMBER: _ClassVar[int]
    gid: int
    replica: int
    seconds: float
    match_index: int
    def __init__(self, gid: _Optional[int] = ..., replica: _Optional[int] = ..., seconds: _Optional[float] = ..., match_index: _Optional[int] = ...) -> None: ...

class LagTimer(_message.Message):
    __slots__ = ("gid", "replica", "seconds", "leader", "match_index", "attempt", "bytes_left")
    GID_FIELD_NUMBER: _ClassVar[int]
    REPLICA_FIELD_NUMBER: _ClassVar[int]
    SECONDS_FIELD_NUMBER: _ClassVar[int]
    LEADER_FIELD_NUMBER: _ClassVar[int]
    MATCH_INDEX_FIELD_NUMBER: _ClassVar[int]
    ATTEMPT_FIELD_NUMBER: _ClassVar[int]
    BYTES_LEFT_FIELD_NUMBER: _ClassVar[int]
    gid: int
    replica: int
    seconds: float
    leader: int
    match_index: int
    attempt: int
    bytes_left: float
    def __init__(self, gid: _Optional[int] = ..., replica: _Optional[int] = ..., seconds: _Optional[float] = ..., leader: _Optional[int] = ..., match_index: _Optional[int] = ..., attempt: _Optional[int] = ..., bytes_left: _Optional[float] = ...) -> None: ...

class CallTimer(_message.Message):
    __slots__ = ("node", "replica", "seconds", "has_replied")
    NODE_FIELD_NUMBER: _ClassVar[int]
    REPLICA_FIELD_NUMBER: _ClassVar[int]
    SECONDS_FIELD_NUMBER: _ClassVar[int]
    HAS_REPLIED_FIELD_NUMBER: _ClassVar[int]
    node: int
    replica: int
    seconds: float
    has_replied: bool
    def __init__(self, node: _Optional[int] = ..., replica: _Optional[int] = ..., seconds: _Optional[float] = ..., has_replied: bool = ...) -> None: ...

class GroupReport(_message.Message):
    __slots__ = ("gid", "replica", "incarnation", "leader", "members", "is_changing", "abandoned", "preferred_leader", "applied_index", "config_num", "partners", "is_in_use", "archived_index", "level", "retained_until_ms")
    GID_FIELD_NUMBER: _ClassVar[int]
    REPLICA_FIELD_NUMBER: _ClassVar[int]
    INCARNATION_FIELD_NUMBER: _ClassVar[int]
    LEADER_FIELD_NUMBER: _ClassVar[int]
    MEMBERS_FIELD_NUMBER: _ClassVar[int]
    IS_CHANGING_FIELD_NUMBER: _ClassVar[int]
    ABANDONED_FIELD_NUMBER: _ClassVar[int]
    PREFERRED_LEADER_FIELD_NUMBER: _ClassVar[int]
    APPLIED_INDEX_FIELD_NUMBER: _ClassVar[int]
    CONFIG_NUM_FIELD_NUMBER: _ClassVar[int]
    PARTNERS_FIELD_NUMBER: _ClassVar[int]
    IS_IN_USE_FIELD_NUMBER: _ClassVar[int]
    ARCHIVED_INDEX_FIELD_NUMBER: _ClassVar[int]
    LEVEL_FIELD_NUMBER: _ClassVar[int]
    RETAINED_UNTIL_MS_FIELD_NUMBER: _ClassVar[int]
    gid: int
    replica: int
    incarnation: int
    leader: str
    members: _containers.RepeatedCompositeFieldContainer[MemberReport]
    is_changing: bool
    abandoned: int
    preferred_leader: int
    applied_index: int
    config_num: int
    partners: _containers.RepeatedScalarFieldContainer[int]
    is_in_use: bool
    archived_index: int
    level: int
    retained_until_ms: int
    def __init__(self, gid: _Optional[int] = ..., replica: _Optional[int] = ..., incarnation: _Optional[int] = ..., leader: _Optional[str] = ..., members: _Optional[_Iterable[_Union[MemberReport, _Mapping]]] = ..., is_changing: bool = ..., abandoned: _Optional[int] = ..., preferred_leader: _Optional[int] = ..., applied_index: _Optional[int] = ..., config_num: _Optional[int] = ..., partners: _Optional[_Iterable[int]] = ..., is_in_use: bool = ..., archived_index: _Optional[int] = ..., level: _Optional[int] = ..., retained_until_ms: _Optional[int] = ...) -> None: ...

class MemberReport(_message.Message):
    __slots__ = ("replica", "address", "incarnation", "is_voter", "is_reached", "is_caught_up", "replication", "is_slow", "is_closed")
    REPLICA_FIELD_NUMBER: _ClassVar[int]
    ADDRESS_FIELD_NUMBER: _ClassVar[int]
    INCARNATION_FIELD_NUMBER: _ClassVar[int]
    IS_VOTER_FIELD_NUMBER: _ClassVar[int]
    IS_REACHED_FIELD_NUMBER: _ClassVar[int]
    IS_CAUGHT_UP_FIELD_NUMBER: _ClassVar[int]
    REPLICATION_FIELD_NUMBER: _ClassVar[int]
    IS_SLOW_FIELD_NUMBER: _ClassVar[int]
    IS_CLOSED_FIELD_NUMBER: _ClassVar[int]
    replica: int
    address: str
    incarnation: int
    is_voter: bool
    is_reached: bool
    is_caught_up: bool
    replication: Replication
    is_slow: bool
    is_closed: bool
    def __init__(self, replica: _Optional[int] = ..., address: _Optional[str] = ..., incarnation: _Optional[int] = ..., is_voter: bool = ..., is_reached: bool = ..., is_caught_up: bool = ..., replication: _Optional[_Union[Replication, _Mapping]] = ..., is_slow: bool = ..., is_closed: bool = ...) -> None: ...

class Replication(_message.Message):
    __slots__ = ("match_index", "snapshot_bytes_left", "failed_snapshots")
    MATCH_INDEX_FIELD_NUMBER: _ClassVar[int]
    SNAPSHOT_BYTES_LEFT_FIELD_NUMBER: _ClassVar[int]
    FAILED_SNAPSHOTS_FIELD_NUMBER: _ClassVar[int]
    match_index: int
    snapshot_bytes_left: int
    failed_snapshots: int
    def __init__(self, match_index: _Optional[int] = ..., snapshot_bytes_left: _Optional[int] = ..., failed_snapshots: _Optional[int] = ...) -> None: ...

class ReplicaDirectory(_message.Message):
    __slots__ = ("founding", "gid", "replica", "incarnation")
    FOUNDING_FIELD_NUMBER: _ClassVar[int]
    GID_FIELD_NUMBER: _ClassVar[int]
    REPLICA_FIELD_NUMBER: _ClassVar[int]
    INCARNATION_FIELD_NUMBER: _ClassVar[int]
    founding: int
    gid: int
    replica: int
    incarnation: int
    def __init__(self, founding: _Optional[int] = ..., gid: _Optional[int] = ..., replica: _Optional[int] = ..., incarnation: _Optional[int] = ...) -> None: ...

class AbandonmentQuestion(_message.Message):
    __slots__ = ("address", "replicas")
    class Replica(_message.Message):
        __slots__ = ("directory", "peers", "is_stopped")
        DIRECTORY_FIELD_NUMBER: _ClassVar[int]
        PEERS_FIELD_NUMBER: _ClassVar[int]
        IS_STOPPED_FIELD_NUMBER: _ClassVar[int]
        directory: ReplicaDirectory
        peers: _containers.RepeatedScalarFieldContainer[int]
        is_stopped: bool
        def __init__(self, directory: _Optional[_Union[ReplicaDirectory, _Mapping]] = ..., peers: _Optional[_Iterable[int]] = ..., is_stopped: bool = ...) -> None: ...
    ADDRESS_FIELD_NUMBER: _ClassVar[int]
    REPLICAS_FIELD_NUMBER: _ClassVar[int]
    address: str
    replicas: _containers.RepeatedCompositeFieldContainer[AbandonmentQuestion.Replica]
    def __init__(self, address: _Optional[str] = ..., replicas: _Optional[_Iterable[_Union[AbandonmentQuestion.Replica, _Mapping]]] = ...) -> None: ...

class AbandonmentReply(_message.Message):
    __slots__ = ("notices",)
    NOTICES_FIELD_NUMBER: _ClassVar[int]
    notices: _containers.RepeatedCompositeFieldContainer[AbandonmentNotice]
    def __init__(self, notices: _Optional[_Iterable[_Union[AbandonmentNotice, _Mapping]]] = ...) -> None: ...

class AbandonmentNotice(_message.Message):
    __slots__ = ("sealed", "known_peer")
    SEALED_FIELD_NUMBER: _ClassVar[int]
    KNOWN_PEER_FIELD_NUMBER: _ClassVar[int]
    sealed: bytes
    known_peer: int
    def __init__(self, sealed: _Optional[bytes] = ..., known_peer: _Optional[int] = ...) -> None: ...

class AbandonmentInvitation(_message.Message):
    __slots__ = ("address", "fingerprints")
    ADDRESS_FIELD_NUMBER: _ClassVar[int]
    FINGERPRINTS_FIELD_NUMBER: _ClassVar[int]
    address: str
    fingerprints: _containers.RepeatedScalarFieldContainer[bytes]
    def __init__(self, address: _Optional[str] = ..., fingerprints: _Optional[_Iterable[bytes]] = ...) -> None: ...

class SealedNotices(_message.Message):
    __slots__ = ("by_incarnation",)
    class ByIncarnationEntry(_message.Message):
        __slots__ = ("key", "value")
        KEY_FIELD_NUMBER: _ClassVar[int]
        VALUE_FIELD_NUMBER: _ClassVar[int]
        key: int
        value: bytes
        def __init__(self, key: _Optional[int] = ..., value: _Optional[bytes] = ...) -> None: ...
    BY_INCARNATION_FIELD_NUMBER: _ClassVar[int]
    by_incarnation: _containers.ScalarMap[int, bytes]
    def __init__(self, by_incarnation: _Optional[_Mapping[int, bytes]] = ...) -> None: ...

class OldMachine(_message.Message):
    __slots__ = ("address", "state")
    class State(int, metaclass=_enum_type_wrapper.EnumTypeWrapper):
        __slots__ = ()
        RUNNING: _ClassVar[OldMachine.State]
        STOPPED: _ClassVar[OldMachine.State]
        OLD_RELEASE: _ClassVar[OldMachine.State]
    RUNNING: OldMachine.State
    STOPPED: OldMachine.State
    OLD_RELEASE: OldMachine.State
    ADDRESS_FIELD_NUMBER: _ClassVar[int]
    STATE_FIELD_NUMBER: _ClassVar[int]
    address: str
    state: OldMachine.State
    def __init__(self, address: _Optional[str] = ..., state: _Optional[_Union[OldMachine.State, str]] = ...) -> None: ...

class NodeAdminRequest(_message.Message):
    __slots__ = ("decommission", "cancel", "can_stop", "pause", "groups", "can_decommission", "user")
    DECOMMISSION_FIELD_NUMBER: _ClassVar[int]
    CANCEL_FIELD_NUMBER: _ClassVar[int]
    CAN_STOP_FIELD_NUMBER: _ClassVar[int]
    PAUSE_FIELD_NUMBER: _ClassVar[int]
    GROUPS_FIELD_NUMBER: _ClassVar[int]
    CAN_DECOMMISSION_FIELD_NUMBER: _ClassVar[int]
    USER_FIELD_NUMBER: _ClassVar[int]
    decommission: str
    cancel: str
    can_stop: str
    pause: bool
    groups: int
    can_decommission: str
    user: str
    def __init__(self, decommission: _Optional[str] = ..., cancel: _Optional[str] = ..., can_stop: _Optional[str] = ..., pause: bool = ..., groups: _Optional[int] = ..., can_decommission: _Optional[str] = ..., user: _Optional[str] = ...) -> None: ...

class NodeAdminReply(_message.Message):
    __slots__ = ("refusal", "message", "node")
    REFUSAL_FIELD_NUMBER: _ClassVar[int]
    MESSAGE_FIELD_NUMBER: _ClassVar[int]
    NODE_FIELD_NUMBER: _ClassVar[int]
    refusal: str
    message: str
    node: int
    def __init__(self, refusal: _Optional[str] = ..., message: _Optional[str] = ..., node: _Optional[int] = ...) -> None: ...

class NodeList(_message.Message):
    __slots__ = ("nodes", "settings", "is_recovering", "doing", "waits", "doing_fields", "wait_fields")
    NODES_FIELD_NUMBER: _ClassVar[int]
    SETTINGS_FIELD_NUMBER: _ClassVar[int]
    IS_RECOVERING_FIELD_NUMBER: _ClassVar[int]
    DOING_FIELD_NUMBER: _ClassVar[int]
    WAITS_FIELD_NUMBER: _ClassVar[int]
    DOING_FIELDS_FIELD_NUMBER: _ClassVar[int]
    WAIT_FIELDS_FIELD_NUMBER: _ClassVar[int]
    nodes: _containers.RepeatedCompositeFieldContainer[NodeStatus]
    settings: Settings
    is_recovering: bool
    doing: _containers.RepeatedScalarFieldContainer[str]
    waits: _containers.RepeatedScalarFieldContainer[str]
    doing_fields: _containers.RepeatedCompositeFieldContainer[LineFields]
    wait_fields: _containers.RepeatedCompositeFieldContainer[LineFields]
    def __init__(self, nodes: _Optional[_Iterable[_Union[NodeStatus, _Mapping]]] = ..., settings: _Optional[_Union[Settings, _Mapping]] = ..., is_recovering: bool = ..., doing: _Optional[_Iterable[str]] = ..., waits: _Optional[_Iterable[str]] = ..., doing_fields: _Optional[_Iterable[_Union[LineFields, _Mapping]]] = ..., wait_fields: _Optional[_Iterable[_Union[LineFields, _Mapping]]] = ...) -> None: ...

class LineFields(_message.Message):
    __slots__ = ("kind", "gids", "short_text")
    class Kind(int, metaclass=_enum_type_wrapper.EnumTypeWrapper):
        __slots__ = ()
        OTHER: _ClassVar[LineFields.Kind]
        ADDING: _ClassVar[LineFields.Kind]
        DECOMMISSIONING: _ClassVar[LineFields.Kind]
    OTHER: LineFields.Kind
    ADDING: LineFields.Kind
    DECOMMISSIONING: LineFields.Kind
    KIND_FIELD_NUMBER: _ClassVar[int]
    GIDS_FIELD_NUMBER: _ClassVar[int]
    SHORT_TEXT_FIELD_NUMBER: _ClassVar[int]
    kind: LineFields.Kind
    gids: _containers.RepeatedScalarFieldContainer[int]
    short_text: str
    def __init__(self, kind: _Optional[_Union[LineFields.Kind, str]] = ..., gids: _Optional[_Iterable[int]] = ..., short_text: _Optional[str] = ...) -> None: ...

class NodeStatus(_message.Message):
    __slots__ = ("node", "is_reachable", "silent_ms", "replicas", "used_slots", "leaders", "spare_bytes", "problems", "problem_kinds", "corrupt_logs")
    class ProblemKind(int, metaclass=_enum_type_wrapper.EnumTypeWrapper):
        __slots__ = ()
        OTHER: _ClassVar[NodeStatus.ProblemKind]
        NO_REPLY_TO_CALLS: _ClassVar[NodeStatus.ProblemKind]
        NEW_DISK: _ClassVar[NodeStatus.ProblemKind]
    OTHER: NodeStatus.ProblemKind
    NO_REPLY_TO_CALLS: NodeStatus.ProblemKind
    NEW_DISK: NodeStatus.ProblemKind
    class CorruptLogsEntry(_message.Message):
        __slots__ = ("key", "value")
        KEY_FIELD_NUMBER: _ClassVar[int]
        VALUE_FIELD_NUMBER: _ClassVar[int]
        key: int
        value: LogCorruption
        def __init__(self, key: _Optional[int] = ..., value: _Optional[_Union[LogCorruption, _Mapping]] = ...) -> None: ...
    NODE_FIELD_NUMBER: _ClassVar[int]
    IS_REACHABLE_FIELD_NUMBER: _ClassVar[int]
    SILENT_MS_FIELD_NUMBER: _ClassVar[int]
    REPLICAS_FIELD_NUMBER: _ClassVar[int]
    USED_SLOTS_FIELD_NUMBER: _ClassVar[int]
    LEADERS_FIELD_NUMBER: _ClassVar[int]
    SPARE_BYTES_FIELD_NUMBER: _ClassVar[int]
    PROBLEMS_FIELD_NUMBER: _ClassVar[int]
    PROBLEM_KINDS_FIELD_NUMBER: _ClassVar[int]
    CORRUPT_LOGS_FIELD_NUMBER: _ClassVar[int]
    node: Node
    is_reachable: bool
    silent_ms: int
    replicas: _containers.RepeatedCompositeFieldContainer[Assignment]
    used_slots: int
    leaders: int
    spare_bytes: int
    problems: _containers.RepeatedScalarFieldContainer[str]
    problem_kinds: _containers.RepeatedScalarFieldContainer[NodeStatus.ProblemKind]
    corrupt_logs: _containers.MessageMap[int, LogCorruption]
    def __init__(self, node: _Optional[_Union[Node, _Mapping]] = ..., is_reachable: bool = ..., silent_ms: _Optional[int] = ..., replicas: _Optional[_Iterable[_Union[Assignment, _Mapping]]] = ..., used_slots: _Optional[int] = ..., leaders: _Optional[int] = ..., spare_bytes: _Optional[int] = ..., problems: _Optional[_Iterable[str]] = ..., problem_kinds: _Optional[_Iterable[_Union[NodeStatus.ProblemKind, str]]] = ..., corrupt_logs: _Optional[_Mapping[int, LogCorruption]] = ...) -> None: ...
