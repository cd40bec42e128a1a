from holdfast.v1 import backup_pb2 as _backup_pb2
from holdfast.v1 import common_pb2 as _common_pb2
from google.protobuf.internal import containers as _containers
from google.protobuf.internal import enum_type_wrapper as _enum_type_wrapper
from google.protobuf import descriptor as _descriptor
from google.protobuf import message as _message
from typing import ClassVar as _ClassVar, Iterable as _Iterable, Mapping as _Mapping, Optional as _Optional, Union as _Union

DESCRIPTOR: _descriptor.FileDescriptor

class Splits(int, metaclass=_enum_type_wrapper.EnumTypeWrapper):
    __slots__ = ()
    SPLITS_UNSPECIFIED: _ClassVar[Splits]
    SPLITS_NEVER: _ClassVar[Splits]
    SPLITS_MANUAL: _ClassVar[Splits]
    SPLITS_AUTO: _ClassVar[Splits]

class Compaction(int, metaclass=_enum_type_wrapper.EnumTypeWrapper):
    __slots__ = ()
    COMPACTION_UNSPECIFIED: _ClassVar[Compaction]
    COMPACTION_LEVELED: _ClassVar[Compaction]
    COMPACTION_TIERED: _ClassVar[Compaction]

class KeyspaceKind(int, metaclass=_enum_type_wrapper.EnumTypeWrapper):
    __slots__ = ()
    KEYSPACE_KIND_UNSPECIFIED: _ClassVar[KeyspaceKind]
    KEYSPACE_KIND_NATIVE: _ClassVar[KeyspaceKind]
    KEYSPACE_KIND_ETCD: _ClassVar[KeyspaceKind]

class Availability(int, metaclass=_enum_type_wrapper.EnumTypeWrapper):
    __slots__ = ()
    AVAILABILITY_UNSPECIFIED: _ClassVar[Availability]
    AVAILABILITY_WRITABLE: _ClassVar[Availability]
    AVAILABILITY_QUOTA_REACHED: _ClassVar[Availability]
    AVAILABILITY_ALARM: _ClassVar[Availability]
    AVAILABILITY_DISK_FULL: _ClassVar[Availability]
    AVAILABILITY_STALLED: _ClassVar[Availability]
    AVAILABILITY_NO_QUORUM: _ClassVar[Availability]

class SuspensionCause(int, metaclass=_enum_type_wrapper.EnumTypeWrapper):
    __slots__ = ()
    SUSPENSION_CAUSE_UNSPECIFIED: _ClassVar[SuspensionCause]
    SUSPENSION_CAUSE_RECOVERY: _ClassVar[SuspensionCause]
    SUSPENSION_CAUSE_REPLACEMENT: _ClassVar[SuspensionCause]
    SUSPENSION_CAUSE_EXPORT: _ClassVar[SuspensionCause]
SPLITS_UNSPECIFIED: Splits
SPLITS_NEVER: Splits
SPLITS_MANUAL: Splits
SPLITS_AUTO: Splits
COMPACTION_UNSPECIFIED: Compaction
COMPACTION_LEVELED: Compaction
COMPACTION_TIERED: Compaction
KEYSPACE_KIND_UNSPECIFIED: KeyspaceKind
KEYSPACE_KIND_NATIVE: KeyspaceKind
KEYSPACE_KIND_ETCD: KeyspaceKind
AVAILABILITY_UNSPECIFIED: Availability
AVAILABILITY_WRITABLE: Availability
AVAILABILITY_QUOTA_REACHED: Availability
AVAILABILITY_ALARM: Availability
AVAILABILITY_DISK_FULL: Availability
AVAILABILITY_STALLED: Availability
AVAILABILITY_NO_QUORUM: Availability
SUSPENSION_CAUSE_UNSPECIFIED: SuspensionCause
SUSPENSION_CAUSE_RECOVERY: SuspensionCause
SUSPENSION_CAUSE_REPLACEMENT: SuspensionCause
SUSPENSION_CAUSE_EXPORT: SuspensionCause

class InitRequest(_message.Message):
    __slots__ = ("peer_addresses", "replication_factor", "splits")
    PEER_ADDRESSES_FIELD_NUMBER: _ClassVar[int]
    REPLICATION_FACTOR_FIELD_NUMBER: _ClassVar[int]
    SPLITS_FIELD_NUMBER: _ClassVar[int]
    peer_addresses: _containers.RepeatedScalarFieldContainer[str]
    replication_factor: int
    splits: Splits
    def __init__(self, peer_addresses: _Optional[_Iterable[str]] = ..., replication_factor: _Optional[int] = ..., splits: _Optional[_Union[Splits, str]] = ...) -> None: ...

class InitResponse(_message.Message):
    __slots__ = ("cluster_id", "nodes", "already")
    CLUSTER_ID_FIELD_NUMBER: _ClassVar[int]
    NODES_FIELD_NUMBER: _ClassVar[int]
    ALREADY_FIELD_NUMBER: _ClassVar[int]
    cluster_id: bytes
    nodes: _containers.RepeatedCompositeFieldContainer[Node]
    already: bool
    def __init__(self, cluster_id: _Optional[bytes] = ..., nodes: _Optional[_Iterable[_Union[Node, _Mapping]]] = ..., already: bool = ...) -> None: ...

class Node(_message.Message):
    __slots__ = ("id", "client_address", "peer_address", "http_address", "zone", "weight_milli")
    ID_FIELD_NUMBER: _ClassVar[int]
    CLIENT_ADDRESS_FIELD_NUMBER: _ClassVar[int]
    PEER_ADDRESS_FIELD_NUMBER: _ClassVar[int]
    HTTP_ADDRESS_FIELD_NUMBER: _ClassVar[int]
    ZONE_FIELD_NUMBER: _ClassVar[int]
    WEIGHT_MILLI_FIELD_NUMBER: _ClassVar[int]
    id: int
    client_address: str
    peer_address: str
    http_address: str
    zone: str
    weight_milli: int
    def __init__(self, id: _Optional[int] = ..., client_address: _Optional[str] = ..., peer_address: _Optional[str] = ..., http_address: _Optional[str] = ..., zone: _Optional[str] = ..., weight_milli: _Optional[int] = ...) -> None: ...

class Replica(_message.Message):
    __slots__ = ("id", "node_id", "voter")
    ID_FIELD_NUMBER: _ClassVar[int]
    NODE_ID_FIELD_NUMBER: _ClassVar[int]
    VOTER_FIELD_NUMBER: _ClassVar[int]
    id: int
    node_id: int
    voter: bool
    def __init__(self, id: _Optional[int] = ..., node_id: _Optional[int] = ..., voter: bool = ...) -> None: ...

class Range(_message.Message):
    __slots__ = ("id", "keyspace_id", "start", "end", "epoch", "membership_term", "membership_index", "replicas", "leader_node_id", "child")
    ID_FIELD_NUMBER: _ClassVar[int]
    KEYSPACE_ID_FIELD_NUMBER: _ClassVar[int]
    START_FIELD_NUMBER: _ClassVar[int]
    END_FIELD_NUMBER: _ClassVar[int]
    EPOCH_FIELD_NUMBER: _ClassVar[int]
    MEMBERSHIP_TERM_FIELD_NUMBER: _ClassVar[int]
    MEMBERSHIP_INDEX_FIELD_NUMBER: _ClassVar[int]
    REPLICAS_FIELD_NUMBER: _ClassVar[int]
    LEADER_NODE_ID_FIELD_NUMBER: _ClassVar[int]
    CHILD_FIELD_NUMBER: _ClassVar[int]
    id: int
    keyspace_id: int
    start: int
    end: int
    epoch: int
    membership_term: int
    membership_index: int
    replicas: _containers.RepeatedCompositeFieldContainer[Replica]
    leader_node_id: int
    child: Range
    def __init__(self, id: _Optional[int] = ..., keyspace_id: _Optional[int] = ..., start: _Optional[int] = ..., end: _Optional[int] = ..., epoch: _Optional[int] = ..., membership_term: _Optional[int] = ..., membership_index: _Optional[int] = ..., replicas: _Optional[_Iterable[_Union[Replica, _Mapping]]] = ..., leader_node_id: _Optional[int] = ..., child: _Optional[_Union[Range, _Mapping]] = ...) -> None: ...

class History(_message.Message):
    __slots__ = ("latest", "duration_ms", "revisions", "manual")
    LATEST_FIELD_NUMBER: _ClassVar[int]
    DURATION_MS_FIELD_NUMBER: _ClassVar[int]
    REVISIONS_FIELD_NUMBER: _ClassVar[int]
    MANUAL_FIELD_NUMBER: _ClassVar[int]
    latest: bool
    duration_ms: int
    revisions: int
    manual: bool
    def __init__(self, latest: bool = ..., duration_ms: _Optional[int] = ..., revisions: _Optional[int] = ..., manual: bool = ...) -> None: ...

class Keyspace(_message.Message):
    __slots__ = ("id", "name", "ranges", "replication_factor", "history", "compaction", "kind", "quota_bytes", "limits", "replication_factor_requested", "suspended", "original_name", "splits", "range_bytes", "ranges_requested", "owner")
    ID_FIELD_NUMBER: _ClassVar[int]
    NAME_FIELD_NUMBER: _ClassVar[int]
    RANGES_FIELD_NUMBER: _ClassVar[int]
    REPLICATION_FACTOR_FIELD_NUMBER: _ClassVar[int]
    HISTORY_FIELD_NUMBER: _ClassVar[int]
    COMPACTION_FIELD_NUMBER: _ClassVar[int]
    KIND_FIELD_NUMBER: _ClassVar[int]
    QUOTA_BYTES_FIELD_NUMBER: _ClassVar[int]
    LIMITS_FIELD_NUMBER: _ClassVar[int]
    REPLICATION_FACTOR_REQUESTED_FIELD_NUMBER: _ClassVar[int]
    SUSPENDED_FIELD_NUMBER: _ClassVar[int]
    ORIGINAL_NAME_FIELD_NUMBER: _ClassVar[int]
    SPLITS_FIELD_NUMBER: _ClassVar[int]
    RANGE_BYTES_FIELD_NUMBER: _ClassVar[int]
    RANGES_REQUESTED_FIELD_NUMBER: _ClassVar[int]
    OWNER_FIELD_NUMBER: _ClassVar[int]
    id: int
    name: str
    ranges: int
    replication_factor: int
    history: History
    compaction: Compaction
    kind: KeyspaceKind
    quota_bytes: int
    limits: KeyspaceLimits
    replication_factor_requested: int
    suspended: bool
    original_name: str
    splits: Splits
    range_bytes: int
    ranges_requested: int
    owner: str
    def __init__(self, id: _Optional[int] = ..., name: _Optional[str] = ..., ranges: _Optional[int] = ..., replication_factor: _Optional[int] = ..., history: _Optional[_Union[History, _Mapping]] = ..., compaction: _Optional[_Union[Compaction, str]] = ..., kind: _Optional[_Union[KeyspaceKind, str]] = ..., quota_bytes: _Optional[int] = ..., limits: _Optional[_Union[KeyspaceLimits, _Mapping]] = ..., replication_factor_requested: _Optional[int] = ..., suspended: bool = ..., original_name: _Optional[str] = ..., splits: _Optional[_Union[Splits, str]] = ..., range_bytes: _Optional[int] = ..., ranges_requested: _Optional[int] = ..., owner: _Optional[str] = ...) -> None: ...

class KeyspaceLimits(_message.Message):
    __slots__ = ("keys", "operations_per_second", "bytes_per_second", "transaction_operations", "deleted_keys", "watches", "retained_bytes")
    KEYS_FIELD_NUMBER: _ClassVar[int]
    OPERATIONS_PER_SECOND_FIELD_NUMBER: _ClassVar[int]
    BYTES_PER_SECOND_FIELD_NUMBER: _ClassVar[int]
    TRANSACTION_OPERATIONS_FIELD_NUMBER: _ClassVar[int]
    DELETED_KEYS_FIELD_NUMBER: _ClassVar[int]
    WATCHES_FIELD_NUMBER: _ClassVar[int]
    RETAINED_BYTES_FIELD_NUMBER: _ClassVar[int]
    keys: int
    operations_per_second: int
    bytes_per_second: int
    transaction_operations: int
    deleted_keys: int
    watches: int
    retained_bytes: int
    def __init__(self, keys: _Optional[int] = ..., operations_per_second: _Optional[int] = ..., bytes_per_second: _Optional[int] = ..., transaction_operations: _Optional[int] = ..., deleted_keys: _Optional[int] = ..., watches: _Optional[int] = ..., retained_bytes: _Optional[int] = ...) -> None: ...

class MapRequest(_message.Message):
    __slots__ = ("differences",)
    DIFFERENCES_FIELD_NUMBER: _ClassVar[int]
    differences: bool
    def __init__(self, differences: bool = ...) -> None: ...

class MapResponse(_message.Message):
    __slots__ = ("cluster_id", "revision", "nodes", "keyspaces", "ranges", "node_id", "has_users", "partial", "recoveries", "difference")
    CLUSTER_ID_FIELD_NUMBER: _ClassVar[int]
    REVISION_FIELD_NUMBER: _ClassVar[int]
    NODES_FIELD_NUMBER: _ClassVar[int]
    KEYSPACES_FIELD_NUMBER: _ClassVar[int]
    RANGES_FIELD_NUMBER: _ClassVar[int]
    NODE_ID_FIELD_NUMBER: _ClassVar[int]
    HAS_USERS_FIELD_NUMBER: _ClassVar[int]
    PARTIAL_FIELD_NUMBER: _ClassVar[int]
    RECOVERIES_FIELD_NUMBER: _ClassVar[int]
    DIFFERENCE_FIELD_NUMBER: _ClassVar[int]
    cluster_id: bytes
    revision: int
    nodes: _containers.RepeatedCompositeFieldContainer[Node]
    keyspaces: _containers.RepeatedCompositeFieldContainer[Keyspace]
    ranges: _containers.RepeatedCompositeFieldContainer[Range]
    node_id: int
    has_users: bool
    partial: bool
    recoveries: int
    difference: bool
    def __init__(self, cluster_id: _Optional[bytes] = ..., revision: _Optional[int] = ..., nodes: _Optional[_Iterable[_Union[Node, _Mapping]]] = ..., keyspaces: _Optional[_Iterable[_Union[Keyspace, _Mapping]]] = ..., ranges: _Optional[_Iterable[_Union[Range, _Mapping]]] = ..., node_id: _Optional[int] = ..., has_users: bool = ..., partial: bool = ..., recoveries: _Optional[int] = ..., difference: bool = ...) -> None: ...

class StatusRequest(_message.Message):
    __slots__ = ("node_id",)
    NODE_ID_FIELD_NUMBER: _ClassVar[int]
    node_id: int
    def __init__(self, node_id: _Optional[int] = ...) -> None: ...

class ReplicaStatus(_message.Message):
    __slots__ = ("range_id", "replica_id", "role", "term", "leader_node_id", "last_log_index", "committed_index", "applied_index", "durable_index", "revision", "clock_ms", "data_bytes", "fully_replicated", "keyspace", "failure", "behind_node_ids", "is_counted", "live_bytes", "live_keys", "availability", "missing_voters", "suspended", "foreign_bytes", "suspension", "voter_sets", "wants_zone_tolerance", "suspension_cause")
    RANGE_ID_FIELD_NUMBER: _ClassVar[int]
    REPLICA_ID_FIELD_NUMBER: _ClassVar[int]
    ROLE_FIELD_NUMBER: _ClassVar[int]
    TERM_FIELD_NUMBER: _ClassVar[int]
    LEADER_NODE_ID_FIELD_NUMBER: _ClassVar[int]
    LAST_LOG_INDEX_FIELD_NUMBER: _ClassVar[int]
    COMMITTED_INDEX_FIELD_NUMBER: _ClassVar[int]
    APPLIED_INDEX_FIELD_NUMBER: _ClassVar[int]
    DURABLE_INDEX_FIELD_NUMBER: _ClassVar[int]
    REVISION_FIELD_NUMBER: _ClassVar[int]
    CLOCK_MS_FIELD_NUMBER: _ClassVar[int]
    DATA_BYTES_FIELD_NUMBER: _ClassVar[int]
    FULLY_REPLICATED_FIELD_NUMBER: _ClassVar[int]
    KEYSPACE_FIELD_NUMBER: _ClassVar[int]
    FAILURE_FIELD_NUMBER: _ClassVar[int]
    BEHIND_NODE_IDS_FIELD_NUMBER: _ClassVar[int]
    IS_COUNTED_FIELD_NUMBER: _ClassVar[int]
    LIVE_BYTES_FIELD_NUMBER: _ClassVar[int]
    LIVE_KEYS_FIELD_NUMBER: _ClassVar[int]
    AVAILABILITY_FIELD_NUMBER: _ClassVar[int]
    MISSING_VOTERS_FIELD_NUMBER: _ClassVar[int]
    SUSPENDED_FIELD_NUMBER: _ClassVar[int]
    FOREIGN_BYTES_FIELD_NUMBER: _ClassVar[int]
    SUSPENSION_FIELD_NUMBER: _ClassVar[int]
    VOTER_SETS_FIELD_NUMBER: _ClassVar[int]
    WANTS_ZONE_TOLERANCE_FIELD_NUMBER: _ClassVar[int]
    SUSPENSION_CAUSE_FIELD_NUMBER: _ClassVar[int]
    range_id: int
    replica_id: int
    role: str
    term: int
    leader_node_id: int
    last_log_index: int
    committed_index: int
    applied_index: int
    durable_index: int
    revision: int
    clock_ms: int
    data_bytes: int
    fully_replicated: bool
    keyspace: str
    failure: str
    behind_node_ids: _containers.RepeatedScalarFieldContainer[int]
    is_counted: bool
    live_bytes: int
    live_keys: int
    availability: Availability
    missing_voters: int
    suspended: bool
    foreign_bytes: int
    suspension: str
    voter_sets: _containers.RepeatedCompositeFieldContainer[VoterSet]
    wants_zone_tolerance: bool
    suspension_cause: SuspensionCause
    def __init__(self, range_id: _Optional[int] = ..., replica_id: _Optional[int] = ..., role: _Optional[str] = ..., term: _Optional[int] = ..., leader_node_id: _Optional[int] = ..., last_log_index: _Optional[int] = ..., committed_index: _Optional[int] = ..., applied_index: _Optional[int] = ..., durable_index: _Optional[int] = ..., revision: _Optional[int] = ..., clock_ms: _Optional[int] = ..., data_bytes: _Optional[int] = ..., fully_replicated: bool = ..., keyspace: _Optional[str] = ..., failure: _Optional[str] = ..., behind_node_ids: _Optional[_Iterable[int]] = ..., is_counted: bool = ..., live_bytes: _Optional[int] = ..., live_keys: _Optional[int] = ..., availability: _Optional[_Union[Availability, str]] = ..., missing_voters: _Optional[int] = ..., suspended: bool = ..., foreign_bytes: _Optional[int] = ..., suspension: _Optional[str] = ..., voter_sets: _Optional[_Iterable[_Union[VoterSet, _Mapping]]] = ..., wants_zone_tolerance: bool = ..., suspension_cause: _Optional[_Union[SuspensionCause, str]] = ...) -> None: ...

class VoterSet(_message.Message):
    __slots__ = ("node_ids",)
    NODE_IDS_FIELD_NUMBER: _ClassVar[int]
    node_ids: _containers.RepeatedScalarFieldContainer[int]
    def __init__(self, node_ids: _Optional[_Iterable[int]] = ...) -> None: ...

class StatusResponse(_message.Message):
    __slots__ = ("cluster_id", "node_id", "version", "state", "replicas", "uptime_ms", "connected_node_ids", "disk_full", "format_version", "room_bytes", "problems", "cluster_version", "newest_version", "waits", "figures", "unready", "warnings", "map_revision", "backups", "etcd_ports", "latencies", "leadership", "is_stalled", "growth_warning")
    CLUSTER_ID_FIELD_NUMBER: _ClassVar[int]
    NODE_ID_FIELD_NUMBER: _ClassVar[int]
    VERSION_FIELD_NUMBER: _ClassVar[int]
    STATE_FIELD_NUMBER: _ClassVar[int]
    REPLICAS_FIELD_NUMBER: _ClassVar[int]
    UPTIME_MS_FIELD_NUMBER: _ClassVar[int]
    CONNECTED_NODE_IDS_FIELD_NUMBER: _ClassVar[int]
    DISK_FULL_FIELD_NUMBER: _ClassVar[int]
    FORMAT_VERSION_FIELD_NUMBER: _ClassVar[int]
    ROOM_BYTES_FIELD_NUMBER: _ClassVar[int]
    PROBLEMS_FIELD_NUMBER: _ClassVar[int]
    CLUSTER_VERSION_FIELD_NUMBER: _ClassVar[int]
    NEWEST_VERSION_FIELD_NUMBER: _ClassVar[int]
    WAITS_FIELD_NUMBER: _ClassVar[int]
    FIGURES_FIELD_NUMBER: _ClassVar[int]
    UNREADY_FIELD_NUMBER: _ClassVar[int]
    WARNINGS_FIELD_NUMBER: _ClassVar[int]
    MAP_REVISION_FIELD_NUMBER: _ClassVar[int]
    BACKUPS_FIELD_NUMBER: _ClassVar[int]
    ETCD_PORTS_FIELD_NUMBER: _ClassVar[int]
    LATENCIES_FIELD_NUMBER: _ClassVar[int]
    LEADERSHIP_FIELD_NUMBER: _ClassVar[int]
    IS_STALLED_FIELD_NUMBER: _ClassVar[int]
    GROWTH_WARNING_FIELD_NUMBER: _ClassVar[int]
    cluster_id: bytes
    node_id: int
    version: str
    state: str
    replicas: _containers.RepeatedCompositeFieldContainer[ReplicaStatus]
    uptime_ms: int
    connected_node_ids: _containers.RepeatedScalarFieldContainer[int]
    disk_full: bool
    format_version: int
    room_bytes: int
    problems: _containers.RepeatedScalarFieldContainer[str]
    cluster_version: int
    newest_version: int
    waits: _containers.RepeatedCompositeFieldContainer[RangeWait]
    figures: NodeFigures
    unready: str
    warnings: _containers.RepeatedScalarFieldContainer[str]
    map_revision: int
    backups: _containers.RepeatedCompositeFieldContainer[_backup_pb2.BackupSchedule]
    etcd_ports: _containers.RepeatedCompositeFieldContainer[EtcdPort]
    latencies: NodeLatencies
    leadership: NodeLeadership
    is_stalled: bool
    growth_warning: str
    def __init__(self, cluster_id: _Optional[bytes] = ..., node_id: _Optional[int] = ..., version: _Optional[str] = ..., state: _Optional[str] = ..., replicas: _Optional[_Iterable[_Union[ReplicaStatus, _Mapping]]] = ..., uptime_ms: _Optional[int] = ..., connected_node_ids: _Optional[_Iterable[int]] = ..., disk_full: bool = ..., format_version: _Optional[int] = ..., room_bytes: _Optional[int] = ..., problems: _Optional[_Iterable[str]] = ..., cluster_version: _Optional[int] = ..., newest_version: _Optional[int] = ..., waits: _Optional[_Iterable[_Union[RangeWait, _Mapping]]] = ..., figures: _Optional[_Union[NodeFigures, _Mapping]] = ..., unready: _Optional[str] = ..., warnings: _Optional[_Iterable[str]] = ..., map_revision: _Optional[int] = ..., backups: _Optional[_Iterable[_Union[_backup_pb2.BackupSchedule, _Mapping]]] = ..., etcd_ports: _Optional[_Iterable[_Union[EtcdPort, _Mapping]]] = ..., latencies: _Optional[_Union[NodeLatencies, _Mapping]] = ..., leadership: _Optional[_Union[NodeLeadership, _Mapping]] = ..., is_stalled: bool = ..., growth_warning: _Optional[str] = ...) -> None: ...

class NodeLatencies(_message.Message):
    __slots__ = ("sync_us", "round_trips")
    SYNC_US_FIELD_NUMBER: _ClassVar[int]
    ROUND_TRIPS_FIELD_NUMBER: _ClassVar[int]
    sync_us: int
    round_trips: _containers.RepeatedCompositeFieldContainer[RoundTrip]
    def __init__(self, sync_us: _Optional[int] = ..., round_trips: _Optional[_Iterable[_Union[RoundTrip, _Mapping]]] = ...) -> None: ...

class RoundTrip(_message.Message):
    __slots__ = ("node_id", "time_us", "min_us")
    NODE_ID_FIELD_NUMBER: _ClassVar[int]
    TIME_US_FIELD_NUMBER: _ClassVar[int]
    MIN_US_FIELD_NUMBER: _ClassVar[int]
    node_id: int
    time_us: int
    min_us: int
    def __init__(self, node_id: _Optional[int] = ..., time_us: _Optional[int] = ..., min_us: _Optional[int] = ...) -> None: ...

class NodeLeadership(_message.Message):
    __slots__ = ("obstacle", "pinned_range_ids", "preferences")
    OBSTACLE_FIELD_NUMBER: _ClassVar[int]
    PINNED_RANGE_IDS_FIELD_NUMBER: _ClassVar[int]
    PREFERENCES_FIELD_NUMBER: _ClassVar[int]
    obstacle: str
    pinned_range_ids: _containers.RepeatedScalarFieldContainer[int]
    preferences: LeaderPreferences
    def __init__(self, obstacle: _Optional[str] = ..., pinned_range_ids: _Optional[_Iterable[int]] = ..., preferences: _Optional[_Union[LeaderPreferences, _Mapping]] = ...) -> None: ...

class LeaderPreferences(_message.Message):
    __slots__ = ("zone", "avoided_node_ids")
    ZONE_FIELD_NUMBER: _ClassVar[int]
    AVOIDED_NODE_IDS_FIELD_NUMBER: _ClassVar[int]
    zone: str
    avoided_node_ids: _containers.RepeatedScalarFieldContainer[int]
    def __init__(self, zone: _Optional[str] = ..., avoided_node_ids: _Optional[_Iterable[int]] = ...) -> None: ...

class EtcdPort(_message.Message):
    __slots__ = ("address", "keyspace")
    ADDRESS_FIELD_NUMBER: _ClassVar[int]
    KEYSPACE_FIELD_NUMBER: _ClassVar[int]
    address: str
    keyspace: str
    def __init__(self, address: _Optional[str] = ..., keyspace: _Optional[str] = ...) -> None: ...

class NodeFigures(_message.Message):
    __slots__ = ("reads", "writes", "free_bytes", "used_bytes", "compaction_debt_bytes", "lag_bytes")
    READS_FIELD_NUMBER: _ClassVar[int]
    WRITES_FIELD_NUMBER: _ClassVar[int]
    FREE_BYTES_FIELD_NUMBER: _ClassVar[int]
    USED_BYTES_FIELD_NUMBER: _ClassVar[int]
    COMPACTION_DEBT_BYTES_FIELD_NUMBER: _ClassVar[int]
    LAG_BYTES_FIELD_NUMBER: _ClassVar[int]
    reads: _containers.RepeatedScalarFieldContainer[int]
    writes: _containers.RepeatedScalarFieldContainer[int]
    free_bytes: int
    used_bytes: int
    compaction_debt_bytes: int
    lag_bytes: int
    def __init__(self, reads: _Optional[_Iterable[int]] = ..., writes: _Optional[_Iterable[int]] = ..., free_bytes: _Optional[int] = ..., used_bytes: _Optional[int] = ..., compaction_debt_bytes: _Optional[int] = ..., lag_bytes: _Optional[int] = ...) -> None: ...

class RangeWait(_message.Message):
    __slots__ = ("range_id", "reason", "is_split")
    RANGE_ID_FIELD_NUMBER: _ClassVar[int]
    REASON_FIELD_NUMBER: _ClassVar[int]
    IS_SPLIT_FIELD_NUMBER: _ClassVar[int]
    range_id: int
    reason: str
    is_split: bool
    def __init__(self, range_id: _Optional[int] = ..., reason: _Optional[str] = ..., is_split: bool = ...) -> None: ...

class StateHashRequest(_message.Message):
    __slots__ = ("range_id",)
    RANGE_ID_FIELD_NUMBER: _ClassVar[int]
    range_id: int
    def __init__(self, range_id: _Optional[int] = ...) -> None: ...

class StateHashResponse(_message.Message):
    __slots__ = ("replica_id", "applied_index", "hash")
    REPLICA_ID_FIELD_NUMBER: _ClassVar[int]
    APPLIED_INDEX_FIELD_NUMBER: _ClassVar[int]
    HASH_FIELD_NUMBER: _ClassVar[int]
    replica_id: int
    applied_index: int
    hash: int
    def __init__(self, replica_id: _Optional[int] = ..., applied_index: _Optional[int] = ..., hash: _Optional[int] = ...) -> None: ...

class TransferLeaderRequest(_message.Message):
    __slots__ = ("range_id", "to_node_id")
    RANGE_ID_FIELD_NUMBER: _ClassVar[int]
    TO_NODE_ID_FIELD_NUMBER: _ClassVar[int]
    range_id: int
    to_node_id: int
    def __init__(self, range_id: _Optional[int] = ..., to_node_id: _Optional[int] = ...) -> None: ...

class TransferLeaderResponse(_message.Message):
    __slots__ = ("leader_node_id", "pinned", "unpinned_reason")
    LEADER_NODE_ID_FIELD_NUMBER: _ClassVar[int]
    PINNED_FIELD_NUMBER: _ClassVar[int]
    UNPINNED_REASON_FIELD_NUMBER: _ClassVar[int]
    leader_node_id: int
    pinned: bool
    unpinned_reason: str
    def __init__(self, leader_node_id: _Optional[int] = ..., pinned: bool = ..., unpinned_reason: _Optional[str] = ...) -> None: ...

class PreferLeadersRequest(_message.Message):
    __slots__ = ("clear", "zone", "avoid_node_ids", "allow_node_ids")
    CLEAR_FIELD_NUMBER: _ClassVar[int]
    ZONE_FIELD_NUMBER: _ClassVar[int]
    AVOID_NODE_IDS_FIELD_NUMBER: _ClassVar[int]
    ALLOW_NODE_IDS_FIELD_NUMBER: _ClassVar[int]
    clear: bool
    zone: str
    avoid_node_ids: _containers.RepeatedScalarFieldContainer[int]
    allow_node_ids: _containers.RepeatedScalarFieldContainer[int]
    def __init__(self, clear: bool = ..., zone: _Optional[str] = ..., avoid_node_ids: _Optional[_Iterable[int]] = ..., allow_node_ids: _Optional[_Iterable[int]] = ...) -> None: ...

class PreferLeadersResponse(_message.Message):
    __slots__ = ("preferences",)
    PREFERENCES_FIELD_NUMBER: _ClassVar[int]
    preferences: LeaderPreferences
    def __init__(self, preferences: _Optional[_Union[LeaderPreferences, _Mapping]] = ...) -> None: ...

class CreateKeyspaceRequest(_message.Message):
    __slots__ = ("name", "ranges", "replication_factor", "history", "compaction", "kind", "quota_bytes", "limits", "suspended", "splits", "range_bytes", "splits_optional", "owner")
    NAME_FIELD_NUMBER: _ClassVar[int]
    RANGES_FIELD_NUMBER: _ClassVar[int]
    REPLICATION_FACTOR_FIELD_NUMBER: _ClassVar[int]
    HISTORY_FIELD_NUMBER: _ClassVar[int]
    COMPACTION_FIELD_NUMBER: _ClassVar[int]
    KIND_FIELD_NUMBER: _ClassVar[int]
    QUOTA_BYTES_FIELD_NUMBER: _ClassVar[int]
    LIMITS_FIELD_NUMBER: _ClassVar[int]
    SUSPENDED_FIELD_NUMBER: _ClassVar[int]
    SPLITS_FIELD_NUMBER: _ClassVar[int]
    RANGE_BYTES_FIELD_NUMBER: _ClassVar[int]
    SPLITS_OPTIONAL_FIELD_NUMBER: _ClassVar[int]
    OWNER_FIELD_NUMBER: _ClassVar[int]
    name: str
    ranges: int
    replication_factor: int
    history: History
    compaction: Compaction
    kind: KeyspaceKind
    quota_bytes: int
    limits: KeyspaceLimits
    suspended: bool
    splits: Splits
    range_bytes: int
    splits_optional: bool
    owner: str
    def __init__(self, name: _Optional[str] = ..., ranges: _Optional[int] = ..., replication_factor: _Optional[int] = ..., history: _Optional[_Union[History, _Mapping]] = ..., compaction: _Optional[_Union[Compaction, str]] = ..., kind: _Optional[_Union[KeyspaceKind, str]] = ..., quota_bytes: _Optional[int] = ..., limits: _Optional[_Union[KeyspaceLimits, _Mapping]] = ..., suspended: bool = ..., splits: _Optional[_Union[Splits, str]] = ..., range_bytes: _Optional[int] = ..., splits_optional: bool = ..., owner: _Optional[str] = ...) -> None: ...

class CreateKeyspaceResponse(_message.Message):
    __slots__ = ("keyspace",)
    KEYSPACE_FIELD_NUMBER: _ClassVar[int]
    keyspace: Keyspace
    def __init__(self, keyspace: _Optional[_Union[Keyspace, _Mapping]] = ...) -> None: ...

class AlterKeyspaceRequest(_message.Message):
    __slots__ = ("name", "history", "quota_bytes", "replication_factor", "limits", "splits", "range_bytes", "ranges", "disown")
    NAME_FIELD_NUMBER: _ClassVar[int]
    HISTORY_FIELD_NUMBER: _ClassVar[int]
    QUOTA_BYTES_FIELD_NUMBER: _ClassVar[int]
    REPLICATION_FACTOR_FIELD_NUMBER: _ClassVar[int]
    LIMITS_FIELD_NUMBER: _ClassVar[int]
    SPLITS_FIELD_NUMBER: _ClassVar[int]
    RANGE_BYTES_FIELD_NUMBER: _ClassVar[int]
    RANGES_FIELD_NUMBER: _ClassVar[int]
    DISOWN_FIELD_NUMBER: _ClassVar[int]
    name: str
    history: History
    quota_bytes: int
    replication_factor: int
    limits: KeyspaceLimits
    splits: Splits
    range_bytes: int
    ranges: int
    disown: bool
    def __init__(self, name: _Optional[str] = ..., history: _Optional[_Union[History, _Mapping]] = ..., quota_bytes: _Optional[int] = ..., replication_factor: _Optional[int] = ..., limits: _Optional[_Union[KeyspaceLimits, _Mapping]] = ..., splits: _Optional[_Union[Splits, str]] = ..., range_bytes: _Optional[int] = ..., ranges: _Optional[int] = ..., disown: bool = ...) -> None: ...

class AlterKeyspaceResponse(_message.Message):
    __slots__ = ("keyspace",)
    KEYSPACE_FIELD_NUMBER: _ClassVar[int]
    keyspace: Keyspace
    def __init__(self, keyspace: _Optional[_Union[Keyspace, _Mapping]] = ...) -> None: ...

class DropKeyspaceRequest(_message.Message):
    __slots__ = ("name", "force", "id")
    NAME_FIELD_NUMBER: _ClassVar[int]
    FORCE_FIELD_NUMBER: _ClassVar[int]
    ID_FIELD_NUMBER: _ClassVar[int]
    name: str
    force: bool
    id: int
    def __init__(self, name: _Optional[str] = ..., force: bool = ..., id: _Optional[int] = ...) -> None: ...

class DropKeyspaceResponse(_message.Message):
    __slots__ = ()
    def __init__(self) -> None: ...

class CountKeysRequest(_message.Message):
    __slots__ = ("keyspace",)
    KEYSPACE_FIELD_NUMBER: _ClassVar[int]
    keyspace: str
    def __init__(self, keyspace: _Optional[str] = ...) -> None: ...

class CountKeysResponse(_message.Message):
    __slots__ = ("live_keys", "live_bytes", "data_bytes", "complete")
    LIVE_KEYS_FIELD_NUMBER: _ClassVar[int]
    LIVE_BYTES_FIELD_NUMBER: _ClassVar[int]
    DATA_BYTES_FIELD_NUMBER: _ClassVar[int]
    COMPLETE_FIELD_NUMBER: _ClassVar[int]
    live_keys: int
    live_bytes: int
    data_bytes: int
    complete: bool
    def __init__(self, live_keys: _Optional[int] = ..., live_bytes: _Optional[int] = ..., data_bytes: _Optional[int] = ..., complete: bool = ...) -> None: ...

class FinalizeUpgradeRequest(_message.Message):
    __slots__ = ("without_node_ids",)
    WITHOUT_NODE_IDS_FIELD_NUMBER: _ClassVar[int]
    without_node_ids: _containers.RepeatedScalarFieldContainer[int]
    def __init__(self, without_node_ids: _Optional[_Iterable[int]] = ...) -> None: ...

class FinalizeUpgradeResponse(_message.Message):
    __slots__ = ("cluster_version",)
    CLUSTER_VERSION_FIELD_NUMBER: _ClassVar[int]
    cluster_version: int
    def __init__(self, cluster_version: _Optional[int] = ...) -> None: ...

class MovesRequest(_message.Message):
    __slots__ = ()
    def __init__(self) -> None: ...

class MovesResponse(_message.Message):
    __slots__ = ("moves", "nodes", "cancelled", "splits")
    MOVES_FIELD_NUMBER: _ClassVar[int]
    NODES_FIELD_NUMBER: _ClassVar[int]
    CANCELLED_FIELD_NUMBER: _ClassVar[int]
    SPLITS_FIELD_NUMBER: _ClassVar[int]
    moves: _containers.RepeatedCompositeFieldContainer[Move]
    nodes: _containers.RepeatedCompositeFieldContainer[NodeStanding]
    cancelled: _containers.RepeatedCompositeFieldContainer[CancelledMove]
    splits: _containers.RepeatedCompositeFieldContainer[Split]
    def __init__(self, moves: _Optional[_Iterable[_Union[Move, _Mapping]]] = ..., nodes: _Optional[_Iterable[_Union[NodeStanding, _Mapping]]] = ..., cancelled: _Optional[_Iterable[_Union[CancelledMove, _Mapping]]] = ..., splits: _Optional[_Iterable[_Union[Split, _Mapping]]] = ...) -> None: ...

class Split(_message.Message):
    __slots__ = ("range_id", "keyspace", "epoch", "child_range_id", "cause", "since_ms")
    RANGE_ID_FIELD_NUMBER: _ClassVar[int]
    KEYSPACE_FIELD_NUMBER: _ClassVar[int]
    EPOCH_FIELD_NUMBER: _ClassVar[int]
    CHILD_RANGE_ID_FIELD_NUMBER: _ClassVar[int]
    CAUSE_FIELD_NUMBER: _ClassVar[int]
    SINCE_MS_FIELD_NUMBER: _ClassVar[int]
    range_id: int
    keyspace: str
    epoch: int
    child_range_id: int
    cause: str
    since_ms: int
    def __init__(self, range_id: _Optional[int] = ..., keyspace: _Optional[str] = ..., epoch: _Optional[int] = ..., child_range_id: _Optional[int] = ..., cause: _Optional[str] = ..., since_ms: _Optional[int] = ...) -> None: ...

class SplitRangeRequest(_message.Message):
    __slots__ = ("range_id", "epoch")
    RANGE_ID_FIELD_NUMBER: _ClassVar[int]
    EPOCH_FIELD_NUMBER: _ClassVar[int]
    range_id: int
    epoch: int
    def __init__(self, range_id: _Optional[int] = ..., epoch: _Optional[int] = ...) -> None: ...

class SplitRangeResponse(_message.Message):
    __slots__ = ("split",)
    SPLIT_FIELD_NUMBER: _ClassVar[int]
    split: Split
    def __init__(self, split: _Optional[_Union[Split, _Mapping]] = ...) -> None: ...

class CancelledMove(_message.Message):
    __slots__ = ("planned", "reason")
    PLANNED_FIELD_NUMBER: _ClassVar[int]
    REASON_FIELD_NUMBER: _ClassVar[int]
    planned: Move
    reason: str
    def __init__(self, planned: _Optional[_Union[Move, _Mapping]] = ..., reason: _Optional[str] = ...) -> None: ...

class Move(_message.Message):
    __slots__ = ("range_id", "keyspace", "add", "remove", "cause", "since_ms", "snapshot")
    RANGE_ID_FIELD_NUMBER: _ClassVar[int]
    KEYSPACE_FIELD_NUMBER: _ClassVar[int]
    ADD_FIELD_NUMBER: _ClassVar[int]
    REMOVE_FIELD_NUMBER: _ClassVar[int]
    CAUSE_FIELD_NUMBER: _ClassVar[int]
    SINCE_MS_FIELD_NUMBER: _ClassVar[int]
    SNAPSHOT_FIELD_NUMBER: _ClassVar[int]
    range_id: int
    keyspace: str
    add: _containers.RepeatedCompositeFieldContainer[Replica]
    remove: _containers.RepeatedCompositeFieldContainer[Replica]
    cause: str
    since_ms: int
    snapshot: SnapshotProgress
    def __init__(self, range_id: _Optional[int] = ..., keyspace: _Optional[str] = ..., add: _Optional[_Iterable[_Union[Replica, _Mapping]]] = ..., remove: _Optional[_Iterable[_Union[Replica, _Mapping]]] = ..., cause: _Optional[str] = ..., since_ms: _Optional[int] = ..., snapshot: _Optional[_Union[SnapshotProgress, _Mapping]] = ...) -> None: ...

class SnapshotProgress(_message.Message):
    __slots__ = ("sent_bytes", "total_bytes", "bytes_per_second")
    SENT_BYTES_FIELD_NUMBER: _ClassVar[int]
    TOTAL_BYTES_FIELD_NUMBER: _ClassVar[int]
    BYTES_PER_SECOND_FIELD_NUMBER: _ClassVar[int]
    sent_bytes: int
    total_bytes: int
    bytes_per_second: int
    def __init__(self, sent_bytes: _Optional[int] = ..., total_bytes: _Optional[int] = ..., bytes_per_second: _Optional[int] = ...) -> None: ...

class NodeStanding(_message.Message):
    __slots__ = ("node_id", "state", "maintained_until_ms", "replicas")
    NODE_ID_FIELD_NUMBER: _ClassVar[int]
    STATE_FIELD_NUMBER: _ClassVar[int]
    MAINTAINED_UNTIL_MS_FIELD_NUMBER: _ClassVar[int]
    REPLICAS_FIELD_NUMBER: _ClassVar[int]
    node_id: int
    state: str
    maintained_until_ms: int
    replicas: int
    def __init__(self, node_id: _Optional[int] = ..., state: _Optional[str] = ..., maintained_until_ms: _Optional[int] = ..., replicas: _Optional[int] = ...) -> None: ...

class MoveReplicaRequest(_message.Message):
    __slots__ = ("range_id", "from_node_id", "to_node_id")
    RANGE_ID_FIELD_NUMBER: _ClassVar[int]
    FROM_NODE_ID_FIELD_NUMBER: _ClassVar[int]
    TO_NODE_ID_FIELD_NUMBER: _ClassVar[int]
    range_id: int
    from_node_id: int
    to_node_id: int
    def __init__(self, range_id: _Optional[int] = ..., from_node_id: _Optional[int] = ..., to_node_id: _Optional[int] = ...) -> None: ...

class MoveReplicaResponse(_message.Message):
    __slots__ = ("wished",)
    WISHED_FIELD_NUMBER: _ClassVar[int]
    wished: Move
    def __init__(self, wished: _Optional[_Union[Move, _Mapping]] = ...) -> None: ...

class DrainNodeRequest(_message.Message):
    __slots__ = ("node_id", "cancel")
    NODE_ID_FIELD_NUMBER: _ClassVar[int]
    CANCEL_FIELD_NUMBER: _ClassVar[int]
    node_id: int
    cancel: bool
    def __init__(self, node_id: _Optional[int] = ..., cancel: bool = ...) -> None: ...

class DrainNodeResponse(_message.Message):
    __slots__ = ()
    def __init__(self) -> None: ...

class RemoveNodeRequest(_message.Message):
    __slots__ = ("node_id",)
    NODE_ID_FIELD_NUMBER: _ClassVar[int]
    node_id: int
    def __init__(self, node_id: _Optional[int] = ...) -> None: ...

class RemoveNodeResponse(_message.Message):
    __slots__ = ()
    def __init__(self) -> None: ...

class MaintainNodeRequest(_message.Message):
    __slots__ = ("node_id", "duration_ms")
    NODE_ID_FIELD_NUMBER: _ClassVar[int]
    DURATION_MS_FIELD_NUMBER: _ClassVar[int]
    node_id: int
    duration_ms: int
    def __init__(self, node_id: _Optional[int] = ..., duration_ms: _Optional[int] = ...) -> None: ...

class MaintainNodeResponse(_message.Message):
    __slots__ = ()
    def __init__(self) -> None: ...

class HotKeysRequest(_message.Message):
    __slots__ = ("history",)
    HISTORY_FIELD_NUMBER: _ClassVar[int]
    history: bool
    def __init__(self, history: bool = ...) -> None: ...

class HotKeysResponse(_message.Message):
    __slots__ = ("node_id", "keys", "ranges", "withheld_keyspaces", "minutes", "keyspaces", "usage")
    NODE_ID_FIELD_NUMBER: _ClassVar[int]
    KEYS_FIELD_NUMBER: _ClassVar[int]
    RANGES_FIELD_NUMBER: _ClassVar[int]
    WITHHELD_KEYSPACES_FIELD_NUMBER: _ClassVar[int]
    MINUTES_FIELD_NUMBER: _ClassVar[int]
    KEYSPACES_FIELD_NUMBER: _ClassVar[int]
    USAGE_FIELD_NUMBER: _ClassVar[int]
    node_id: int
    keys: _containers.RepeatedCompositeFieldContainer[HotKey]
    ranges: _containers.RepeatedCompositeFieldContainer[RangeCalls]
    withheld_keyspaces: _containers.RepeatedScalarFieldContainer[str]
    minutes: _containers.RepeatedCompositeFieldContainer[CallMinute]
    keyspaces: _containers.RepeatedCompositeFieldContainer[KeyspaceActivity]
    usage: NodeUsage
    def __init__(self, node_id: _Optional[int] = ..., keys: _Optional[_Iterable[_Union[HotKey, _Mapping]]] = ..., ranges: _Optional[_Iterable[_Union[RangeCalls, _Mapping]]] = ..., withheld_keyspaces: _Optional[_Iterable[str]] = ..., minutes: _Optional[_Iterable[_Union[CallMinute, _Mapping]]] = ..., keyspaces: _Optional[_Iterable[_Union[KeyspaceActivity, _Mapping]]] = ..., usage: _Optional[_Union[NodeUsage, _Mapping]] = ...) -> None: ...

class NodeUsage(_message.Message):
    __slots__ = ("monotonic_us", "keyspaces")
    MONOTONIC_US_FIELD_NUMBER: _ClassVar[int]
    KEYSPACES_FIELD_NUMBER: _ClassVar[int]
    monotonic_us: int
    keyspaces: _containers.RepeatedCompositeFieldContainer[KeyspaceUsage]
    def __init__(self, monotonic_us: _Optional[int] = ..., keyspaces: _Optional[_Iterable[_Union[KeyspaceUsage, _Mapping]]] = ...) -> None: ...

class KeyspaceUsage(_message.Message):
    __slots__ = ("keyspace", "cpu_us", "memory_bytes", "retained_bytes", "cpu_wait_us", "memory_wait_us", "rate_wait_us")
    KEYSPACE_FIELD_NUMBER: _ClassVar[int]
    CPU_US_FIELD_NUMBER: _ClassVar[int]
    MEMORY_BYTES_FIELD_NUMBER: _ClassVar[int]
    RETAINED_BYTES_FIELD_NUMBER: _ClassVar[int]
    CPU_WAIT_US_FIELD_NUMBER: _ClassVar[int]
    MEMORY_WAIT_US_FIELD_NUMBER: _ClassVar[int]
    RATE_WAIT_US_FIELD_NUMBER: _ClassVar[int]
    keyspace: str
    cpu_us: int
    memory_bytes: int
    retained_bytes: int
    cpu_wait_us: int
    memory_wait_us: int
    rate_wait_us: int
    def __init__(self, keyspace: _Optional[str] = ..., cpu_us: _Optional[int] = ..., memory_bytes: _Optional[int] = ..., retained_bytes: _Optional[int] = ..., cpu_wait_us: _Optional[int] = ..., memory_wait_us: _Optional[int] = ..., rate_wait_us: _Optional[int] = ...) -> None: ...

class KeyspaceActivity(_message.Message):
    __slots__ = ("keyspace", "reads", "writes", "watches")
    KEYSPACE_FIELD_NUMBER: _ClassVar[int]
    READS_FIELD_NUMBER: _ClassVar[int]
    WRITES_FIELD_NUMBER: _ClassVar[int]
    WATCHES_FIELD_NUMBER: _ClassVar[int]
    keyspace: str
    reads: _containers.RepeatedScalarFieldContainer[int]
    writes: _containers.RepeatedScalarFieldContainer[int]
    watches: int
    def __init__(self, keyspace: _Optional[str] = ..., reads: _Optional[_Iterable[int]] = ..., writes: _Optional[_Iterable[int]] = ..., watches: _Optional[int] = ...) -> None: ...

class HotKey(_message.Message):
    __slots__ = ("keyspace", "range_id", "key", "key_bytes", "key_hash", "reads_per_s", "linearizable_reads_per_s", "writes_per_s", "increments_per_s")
    KEYSPACE_FIELD_NUMBER: _ClassVar[int]
    RANGE_ID_FIELD_NUMBER: _ClassVar[int]
    KEY_FIELD_NUMBER: _ClassVar[int]
    KEY_BYTES_FIELD_NUMBER: _ClassVar[int]
    KEY_HASH_FIELD_NUMBER: _ClassVar[int]
    READS_PER_S_FIELD_NUMBER: _ClassVar[int]
    LINEARIZABLE_READS_PER_S_FIELD_NUMBER: _ClassVar[int]
    WRITES_PER_S_FIELD_NUMBER: _ClassVar[int]
    INCREMENTS_PER_S_FIELD_NUMBER: _ClassVar[int]
    keyspace: str
    range_id: int
    key: bytes
    key_bytes: int
    key_hash: int
    reads_per_s: int
    linearizable_reads_per_s: int
    writes_per_s: int
    increments_per_s: int
    def __init__(self, keyspace: _Optional[str] = ..., range_id: _Optional[int] = ..., key: _Optional[bytes] = ..., key_bytes: _Optional[int] = ..., key_hash: _Optional[int] = ..., reads_per_s: _Optional[int] = ..., linearizable_reads_per_s: _Optional[int] = ..., writes_per_s: _Optional[int] = ..., increments_per_s: _Optional[int] = ...) -> None: ...

class RangeCalls(_message.Message):
    __slots__ = ("range_id", "calls_per_s", "writes_per_s")
    RANGE_ID_FIELD_NUMBER: _ClassVar[int]
    CALLS_PER_S_FIELD_NUMBER: _ClassVar[int]
    WRITES_PER_S_FIELD_NUMBER: _ClassVar[int]
    range_id: int
    calls_per_s: int
    writes_per_s: int
    def __init__(self, range_id: _Optional[int] = ..., calls_per_s: _Optional[int] = ..., writes_per_s: _Optional[int] = ...) -> None: ...

class CallMinute(_message.Message):
    __slots__ = ("minutes_ago", "ranges")
    MINUTES_AGO_FIELD_NUMBER: _ClassVar[int]
    RANGES_FIELD_NUMBER: _ClassVar[int]
    minutes_ago: int
    ranges: _containers.RepeatedCompositeFieldContainer[RangeCalls]
    def __init__(self, minutes_ago: _Optional[int] = ..., ranges: _Optional[_Iterable[_Union[RangeCalls, _Mapping]]] = ...) -> None: ...

class CheckRequest(_message.Message):
    __slots__ = ("range_id",)
    RANGE_ID_FIELD_NUMBER: _ClassVar[int]
    range_id: int
    def __init__(self, range_id: _Optional[int] = ...) -> None: ...

class CheckResponse(_message.Message):
    __slots__ = ("read_bytes", "total_bytes", "result")
    READ_BYTES_FIELD_NUMBER: _ClassVar[int]
    TOTAL_BYTES_FIELD_NUMBER: _ClassVar[int]
    RESULT_FIELD_NUMBER: _ClassVar[int]
    read_bytes: int
    total_bytes: int
    result: CheckResult
    def __init__(self, read_bytes: _Optional[int] = ..., total_bytes: _Optional[int] = ..., result: _Optional[_Union[CheckResult, _Mapping]] = ...) -> None: ...

class CheckResult(_message.Message):
    __slots__ = ("replicas", "obstacle", "differences", "consequence")
    REPLICAS_FIELD_NUMBER: _ClassVar[int]
    OBSTACLE_FIELD_NUMBER: _ClassVar[int]
    DIFFERENCES_FIELD_NUMBER: _ClassVar[int]
    CONSEQUENCE_FIELD_NUMBER: _ClassVar[int]
    replicas: int
    obstacle: str
    differences: _containers.RepeatedCompositeFieldContainer[Difference]
    consequence: str
    def __init__(self, replicas: _Optional[int] = ..., obstacle: _Optional[str] = ..., differences: _Optional[_Iterable[_Union[Difference, _Mapping]]] = ..., consequence: _Optional[str] = ...) -> None: ...

class Difference(_message.Message):
    __slots__ = ("replica_id", "node_id", "parts", "records", "records_complete", "records_obstacle", "reference_node_id")
    REPLICA_ID_FIELD_NUMBER: _ClassVar[int]
    NODE_ID_FIELD_NUMBER: _ClassVar[int]
    PARTS_FIELD_NUMBER: _ClassVar[int]
    RECORDS_FIELD_NUMBER: _ClassVar[int]
    RECORDS_COMPLETE_FIELD_NUMBER: _ClassVar[int]
    RECORDS_OBSTACLE_FIELD_NUMBER: _ClassVar[int]
    REFERENCE_NODE_ID_FIELD_NUMBER: _ClassVar[int]
    replica_id: int
    node_id: int
    parts: _containers.RepeatedScalarFieldContainer[str]
    records: _containers.RepeatedCompositeFieldContainer[RecordDifference]
    records_complete: bool
    records_obstacle: str
    reference_node_id: int
    def __init__(self, replica_id: _Optional[int] = ..., node_id: _Optional[int] = ..., parts: _Optional[_Iterable[str]] = ..., records: _Optional[_Iterable[_Union[RecordDifference, _Mapping]]] = ..., records_complete: bool = ..., records_obstacle: _Optional[str] = ..., reference_node_id: _Optional[int] = ...) -> None: ...

class RecordDifference(_message.Message):
    __slots__ = ("kind", "name", "change", "index_entry")
    class Kind(int, metaclass=_enum_type_wrapper.EnumTypeWrapper):
        __slots__ = ()
        KIND_UNSPECIFIED: _ClassVar[RecordDifference.Kind]
        KIND_KEY: _ClassVar[RecordDifference.Kind]
        KIND_LOCK: _ClassVar[RecordDifference.Kind]
        KIND_LEASE: _ClassVar[RecordDifference.Kind]
        KIND_SESSION: _ClassVar[RecordDifference.Kind]
        KIND_SETTINGS: _ClassVar[RecordDifference.Kind]
    KIND_UNSPECIFIED: RecordDifference.Kind
    KIND_KEY: RecordDifference.Kind
    KIND_LOCK: RecordDifference.Kind
    KIND_LEASE: RecordDifference.Kind
    KIND_SESSION: RecordDifference.Kind
    KIND_SETTINGS: RecordDifference.Kind
    class Change(int, metaclass=_enum_type_wrapper.EnumTypeWrapper):
        __slots__ = ()
        CHANGE_UNSPECIFIED: _ClassVar[RecordDifference.Change]
        CHANGE_MISSING: _ClassVar[RecordDifference.Change]
        CHANGE_EXTRA: _ClassVar[RecordDifference.Change]
        CHANGE_CHANGED: _ClassVar[RecordDifference.Change]
    CHANGE_UNSPECIFIED: RecordDifference.Change
    CHANGE_MISSING: RecordDifference.Change
    CHANGE_EXTRA: RecordDifference.Change
    CHANGE_CHANGED: RecordDifference.Change
    KIND_FIELD_NUMBER: _ClassVar[int]
    NAME_FIELD_NUMBER: _ClassVar[int]
    CHANGE_FIELD_NUMBER: _ClassVar[int]
    INDEX_ENTRY_FIELD_NUMBER: _ClassVar[int]
    kind: RecordDifference.Kind
    name: bytes
    change: RecordDifference.Change
    index_entry: str
    def __init__(self, kind: _Optional[_Union[RecordDifference.Kind, str]] = ..., name: _Optional[bytes] = ..., change: _Optional[_Union[RecordDifference.Change, str]] = ..., index_entry: _Optional[str] = ...) -> None: ...

class CutRequest(_message.Message):
    __slots__ = ("keyspaces", "holder", "keep_ms", "retain_cut_id", "all_available")
    KEYSPACES_FIELD_NUMBER: _ClassVar[int]
    HOLDER_FIELD_NUMBER: _ClassVar[int]
    KEEP_MS_FIELD_NUMBER: _ClassVar[int]
    RETAIN_CUT_ID_FIELD_NUMBER: _ClassVar[int]
    ALL_AVAILABLE_FIELD_NUMBER: _ClassVar[int]
    keyspaces: _containers.RepeatedScalarFieldContainer[str]
    holder: str
    keep_ms: int
    retain_cut_id: int
    all_available: bool
    def __init__(self, keyspaces: _Optional[_Iterable[str]] = ..., holder: _Optional[str] = ..., keep_ms: _Optional[int] = ..., retain_cut_id: _Optional[int] = ..., all_available: bool = ...) -> None: ...

class CutResponse(_message.Message):
    __slots__ = ("cluster_id", "id", "wall_ms", "system_revision", "keyspaces", "spans", "paused_us", "recoveries", "unavailable")
    CLUSTER_ID_FIELD_NUMBER: _ClassVar[int]
    ID_FIELD_NUMBER: _ClassVar[int]
    WALL_MS_FIELD_NUMBER: _ClassVar[int]
    SYSTEM_REVISION_FIELD_NUMBER: _ClassVar[int]
    KEYSPACES_FIELD_NUMBER: _ClassVar[int]
    SPANS_FIELD_NUMBER: _ClassVar[int]
    PAUSED_US_FIELD_NUMBER: _ClassVar[int]
    RECOVERIES_FIELD_NUMBER: _ClassVar[int]
    UNAVAILABLE_FIELD_NUMBER: _ClassVar[int]
    cluster_id: bytes
    id: int
    wall_ms: int
    system_revision: int
    keyspaces: _containers.RepeatedCompositeFieldContainer[Keyspace]
    spans: _containers.RepeatedCompositeFieldContainer[CutSpan]
    paused_us: int
    recoveries: int
    unavailable: _containers.RepeatedCompositeFieldContainer[Keyspace]
    def __init__(self, cluster_id: _Optional[bytes] = ..., id: _Optional[int] = ..., wall_ms: _Optional[int] = ..., system_revision: _Optional[int] = ..., keyspaces: _Optional[_Iterable[_Union[Keyspace, _Mapping]]] = ..., spans: _Optional[_Iterable[_Union[CutSpan, _Mapping]]] = ..., paused_us: _Optional[int] = ..., recoveries: _Optional[int] = ..., unavailable: _Optional[_Iterable[_Union[Keyspace, _Mapping]]] = ...) -> None: ...

class CutSpan(_message.Message):
    __slots__ = ("keyspace_id", "start", "end", "point", "data_bytes")
    KEYSPACE_ID_FIELD_NUMBER: _ClassVar[int]
    START_FIELD_NUMBER: _ClassVar[int]
    END_FIELD_NUMBER: _ClassVar[int]
    POINT_FIELD_NUMBER: _ClassVar[int]
    DATA_BYTES_FIELD_NUMBER: _ClassVar[int]
    keyspace_id: int
    start: int
    end: int
    point: _common_pb2.ReadPoint
    data_bytes: int
    def __init__(self, keyspace_id: _Optional[int] = ..., start: _Optional[int] = ..., end: _Optional[int] = ..., point: _Optional[_Union[_common_pb2.ReadPoint, _Mapping]] = ..., data_bytes: _Optional[int] = ...) -> None: ...

class ReleaseMarksRequest(_message.Message):
    __slots__ = ("keyspaces", "holder", "retain_cut_id")
    KEYSPACES_FIELD_NUMBER: _ClassVar[int]
    HOLDER_FIELD_NUMBER: _ClassVar[int]
    RETAIN_CUT_ID_FIELD_NUMBER: _ClassVar[int]
    keyspaces: _containers.RepeatedScalarFieldContainer[str]
    holder: str
    retain_cut_id: int
    def __init__(self, keyspaces: _Optional[_Iterable[str]] = ..., holder: _Optional[str] = ..., retain_cut_id: _Optional[int] = ...) -> None: ...

class ReleaseMarksResponse(_message.Message):
    __slots__ = ()
    def __init__(self) -> None: ...

class ReplaceKeyspaceRequest(_message.Message):
    __slots__ = ("name", "with_id", "only_if_empty", "above", "discard_id", "keep_owner")
    NAME_FIELD_NUMBER: _ClassVar[int]
    WITH_FIELD_NUMBER: _ClassVar[int]
    WITH_ID_FIELD_NUMBER: _ClassVar[int]
    ONLY_IF_EMPTY_FIELD_NUMBER: _ClassVar[int]
    ABOVE_FIELD_NUMBER: _ClassVar[int]
    DISCARD_ID_FIELD_NUMBER: _ClassVar[int]
    KEEP_OWNER_FIELD_NUMBER: _ClassVar[int]
    name: str
    with_id: int
    only_if_empty: bool
    above: int
    discard_id: int
    keep_owner: bool
    def __init__(self, name: _Optional[str] = ..., with_id: _Optional[int] = ..., only_if_empty: bool = ..., above: _Optional[int] = ..., discard_id: _Optional[int] = ..., keep_owner: bool = ..., **kwargs) -> None: ...

class ReplaceKeyspaceResponse(_message.Message):
    __slots__ = ("keyspace", "replaced")
    KEYSPACE_FIELD_NUMBER: _ClassVar[int]
    REPLACED_FIELD_NUMBER: _ClassVar[int]
    keyspace: Keyspace
    replaced: str
    def __init__(self, keyspace: _Optional[_Union[Keyspace, _Mapping]] = ..., replaced: _Optional[str] = ...) -> None: ...
