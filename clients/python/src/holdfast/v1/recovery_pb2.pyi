from holdfast.v1 import auth_pb2 as _auth_pb2
from holdfast.v1 import cluster_pb2 as _cluster_pb2
from google.protobuf.internal import containers as _containers
from google.protobuf.internal import enum_type_wrapper as _enum_type_wrapper
from google.protobuf import descriptor as _descriptor
from google.protobuf import message as _message
from typing import ClassVar as _ClassVar, Iterable as _Iterable, Mapping as _Mapping, Optional as _Optional, Union as _Union

DESCRIPTOR: _descriptor.FileDescriptor

class BackupComparison(int, metaclass=_enum_type_wrapper.EnumTypeWrapper):
    __slots__ = ()
    BACKUP_COMPARISON_UNSPECIFIED: _ClassVar[BackupComparison]
    BACKUP_COMPARISON_NOT_NEWER: _ClassVar[BackupComparison]
    BACKUP_COMPARISON_NEWER: _ClassVar[BackupComparison]
    BACKUP_COMPARISON_UNUSABLE: _ClassVar[BackupComparison]
    BACKUP_COMPARISON_ONLY_COPY: _ClassVar[BackupComparison]

class RecoveryAction(int, metaclass=_enum_type_wrapper.EnumTypeWrapper):
    __slots__ = ()
    RECOVERY_ACTION_UNSPECIFIED: _ClassVar[RecoveryAction]
    RECOVERY_ACTION_FORCE: _ClassVar[RecoveryAction]
    RECOVERY_ACTION_RECREATE: _ClassVar[RecoveryAction]
    RECOVERY_ACTION_FINISH: _ClassVar[RecoveryAction]
    RECOVERY_ACTION_FILL: _ClassVar[RecoveryAction]

class WithoutSurvivor(int, metaclass=_enum_type_wrapper.EnumTypeWrapper):
    __slots__ = ()
    WITHOUT_SURVIVOR_UNSPECIFIED: _ClassVar[WithoutSurvivor]
    WITHOUT_SURVIVOR_EMPTY: _ClassVar[WithoutSurvivor]
    WITHOUT_SURVIVOR_SUSPENDED: _ClassVar[WithoutSurvivor]
BACKUP_COMPARISON_UNSPECIFIED: BackupComparison
BACKUP_COMPARISON_NOT_NEWER: BackupComparison
BACKUP_COMPARISON_NEWER: BackupComparison
BACKUP_COMPARISON_UNUSABLE: BackupComparison
BACKUP_COMPARISON_ONLY_COPY: BackupComparison
RECOVERY_ACTION_UNSPECIFIED: RecoveryAction
RECOVERY_ACTION_FORCE: RecoveryAction
RECOVERY_ACTION_RECREATE: RecoveryAction
RECOVERY_ACTION_FINISH: RecoveryAction
RECOVERY_ACTION_FILL: RecoveryAction
WITHOUT_SURVIVOR_UNSPECIFIED: WithoutSurvivor
WITHOUT_SURVIVOR_EMPTY: WithoutSurvivor
WITHOUT_SURVIVOR_SUSPENDED: WithoutSurvivor

class PlanRecoveryRequest(_message.Message):
    __slots__ = ("lost_node_ids", "backups", "find_lost")
    LOST_NODE_IDS_FIELD_NUMBER: _ClassVar[int]
    BACKUPS_FIELD_NUMBER: _ClassVar[int]
    FIND_LOST_FIELD_NUMBER: _ClassVar[int]
    lost_node_ids: _containers.RepeatedScalarFieldContainer[int]
    backups: RecoveryBackups
    find_lost: bool
    def __init__(self, lost_node_ids: _Optional[_Iterable[int]] = ..., backups: _Optional[_Union[RecoveryBackups, _Mapping]] = ..., find_lost: bool = ...) -> None: ...

class RecoveryBackups(_message.Message):
    __slots__ = ("spans", "keyspaces", "recoveries", "system_revision", "users", "users_revision")
    SPANS_FIELD_NUMBER: _ClassVar[int]
    KEYSPACES_FIELD_NUMBER: _ClassVar[int]
    RECOVERIES_FIELD_NUMBER: _ClassVar[int]
    SYSTEM_REVISION_FIELD_NUMBER: _ClassVar[int]
    USERS_FIELD_NUMBER: _ClassVar[int]
    USERS_REVISION_FIELD_NUMBER: _ClassVar[int]
    spans: _containers.RepeatedCompositeFieldContainer[BackedUpSpan]
    keyspaces: _containers.RepeatedCompositeFieldContainer[BackedUpKeyspace]
    recoveries: int
    system_revision: int
    users: _auth_pb2.ExportUsersResponse
    users_revision: int
    def __init__(self, spans: _Optional[_Iterable[_Union[BackedUpSpan, _Mapping]]] = ..., keyspaces: _Optional[_Iterable[_Union[BackedUpKeyspace, _Mapping]]] = ..., recoveries: _Optional[int] = ..., system_revision: _Optional[int] = ..., users: _Optional[_Union[_auth_pb2.ExportUsersResponse, _Mapping]] = ..., users_revision: _Optional[int] = ...) -> None: ...

class BackedUpSpan(_message.Message):
    __slots__ = ("keyspace_id", "start", "end", "revision", "cut_id")
    KEYSPACE_ID_FIELD_NUMBER: _ClassVar[int]
    START_FIELD_NUMBER: _ClassVar[int]
    END_FIELD_NUMBER: _ClassVar[int]
    REVISION_FIELD_NUMBER: _ClassVar[int]
    CUT_ID_FIELD_NUMBER: _ClassVar[int]
    keyspace_id: int
    start: int
    end: int
    revision: int
    cut_id: int
    def __init__(self, keyspace_id: _Optional[int] = ..., start: _Optional[int] = ..., end: _Optional[int] = ..., revision: _Optional[int] = ..., cut_id: _Optional[int] = ...) -> None: ...

class BackedUpKeyspace(_message.Message):
    __slots__ = ("keyspace", "system_revision")
    KEYSPACE_FIELD_NUMBER: _ClassVar[int]
    SYSTEM_REVISION_FIELD_NUMBER: _ClassVar[int]
    keyspace: _cluster_pb2.Keyspace
    system_revision: int
    def __init__(self, keyspace: _Optional[_Union[_cluster_pb2.Keyspace, _Mapping]] = ..., system_revision: _Optional[int] = ...) -> None: ...

class RecoveryPlan(_message.Message):
    __slots__ = ("cluster_id", "lost_node_ids", "silent_ms", "range_count", "ranges", "unfinished", "backups")
    CLUSTER_ID_FIELD_NUMBER: _ClassVar[int]
    LOST_NODE_IDS_FIELD_NUMBER: _ClassVar[int]
    SILENT_MS_FIELD_NUMBER: _ClassVar[int]
    RANGE_COUNT_FIELD_NUMBER: _ClassVar[int]
    RANGES_FIELD_NUMBER: _ClassVar[int]
    UNFINISHED_FIELD_NUMBER: _ClassVar[int]
    BACKUPS_FIELD_NUMBER: _ClassVar[int]
    cluster_id: bytes
    lost_node_ids: _containers.RepeatedScalarFieldContainer[int]
    silent_ms: int
    range_count: int
    ranges: _containers.RepeatedCompositeFieldContainer[RangeRecovery]
    unfinished: bool
    backups: RecoveryBackups
    def __init__(self, cluster_id: _Optional[bytes] = ..., lost_node_ids: _Optional[_Iterable[int]] = ..., silent_ms: _Optional[int] = ..., range_count: _Optional[int] = ..., ranges: _Optional[_Iterable[_Union[RangeRecovery, _Mapping]]] = ..., unfinished: bool = ..., backups: _Optional[_Union[RecoveryBackups, _Mapping]] = ...) -> None: ...

class RangeRecovery(_message.Message):
    __slots__ = ("range_id", "keyspace", "keyspace_id", "start", "end", "action", "survivor", "lossless", "lost_revisions", "backup")
    RANGE_ID_FIELD_NUMBER: _ClassVar[int]
    KEYSPACE_FIELD_NUMBER: _ClassVar[int]
    KEYSPACE_ID_FIELD_NUMBER: _ClassVar[int]
    START_FIELD_NUMBER: _ClassVar[int]
    END_FIELD_NUMBER: _ClassVar[int]
    ACTION_FIELD_NUMBER: _ClassVar[int]
    SURVIVOR_FIELD_NUMBER: _ClassVar[int]
    LOSSLESS_FIELD_NUMBER: _ClassVar[int]
    LOST_REVISIONS_FIELD_NUMBER: _ClassVar[int]
    BACKUP_FIELD_NUMBER: _ClassVar[int]
    range_id: int
    keyspace: str
    keyspace_id: int
    start: int
    end: int
    action: RecoveryAction
    survivor: Survivor
    lossless: bool
    lost_revisions: int
    backup: BackupComparison
    def __init__(self, range_id: _Optional[int] = ..., keyspace: _Optional[str] = ..., keyspace_id: _Optional[int] = ..., start: _Optional[int] = ..., end: _Optional[int] = ..., action: _Optional[_Union[RecoveryAction, str]] = ..., survivor: _Optional[_Union[Survivor, _Mapping]] = ..., lossless: bool = ..., lost_revisions: _Optional[int] = ..., backup: _Optional[_Union[BackupComparison, str]] = ...) -> None: ...

class Survivor(_message.Message):
    __slots__ = ("node_id", "replica_id", "last_term", "last_leader", "last_index", "revision", "kept_until_ms")
    NODE_ID_FIELD_NUMBER: _ClassVar[int]
    REPLICA_ID_FIELD_NUMBER: _ClassVar[int]
    LAST_TERM_FIELD_NUMBER: _ClassVar[int]
    LAST_LEADER_FIELD_NUMBER: _ClassVar[int]
    LAST_INDEX_FIELD_NUMBER: _ClassVar[int]
    REVISION_FIELD_NUMBER: _ClassVar[int]
    KEPT_UNTIL_MS_FIELD_NUMBER: _ClassVar[int]
    node_id: int
    replica_id: int
    last_term: int
    last_leader: int
    last_index: int
    revision: int
    kept_until_ms: int
    def __init__(self, node_id: _Optional[int] = ..., replica_id: _Optional[int] = ..., last_term: _Optional[int] = ..., last_leader: _Optional[int] = ..., last_index: _Optional[int] = ..., revision: _Optional[int] = ..., kept_until_ms: _Optional[int] = ...) -> None: ...

class RecoverRequest(_message.Message):
    __slots__ = ("plan", "without_survivor")
    PLAN_FIELD_NUMBER: _ClassVar[int]
    WITHOUT_SURVIVOR_FIELD_NUMBER: _ClassVar[int]
    plan: RecoveryPlan
    without_survivor: WithoutSurvivor
    def __init__(self, plan: _Optional[_Union[RecoveryPlan, _Mapping]] = ..., without_survivor: _Optional[_Union[WithoutSurvivor, str]] = ...) -> None: ...

class RecoverResponse(_message.Message):
    __slots__ = ("worse", "plan", "warnings", "login")
    WORSE_FIELD_NUMBER: _ClassVar[int]
    PLAN_FIELD_NUMBER: _ClassVar[int]
    WARNINGS_FIELD_NUMBER: _ClassVar[int]
    LOGIN_FIELD_NUMBER: _ClassVar[int]
    worse: bool
    plan: RecoveryPlan
    warnings: _containers.RepeatedScalarFieldContainer[str]
    login: _auth_pb2.LoginResponse
    def __init__(self, worse: bool = ..., plan: _Optional[_Union[RecoveryPlan, _Mapping]] = ..., warnings: _Optional[_Iterable[str]] = ..., login: _Optional[_Union[_auth_pb2.LoginResponse, _Mapping]] = ...) -> None: ...
