from holdfast.v1 import common_pb2 as _common_pb2
from google.protobuf.internal import containers as _containers
from google.protobuf.internal import enum_type_wrapper as _enum_type_wrapper
from google.protobuf import descriptor as _descriptor
from google.protobuf import message as _message
from typing import ClassVar as _ClassVar, Iterable as _Iterable, Mapping as _Mapping, Optional as _Optional, Union as _Union

DESCRIPTOR: _descriptor.FileDescriptor

class BackupPart(int, metaclass=_enum_type_wrapper.EnumTypeWrapper):
    __slots__ = ()
    BACKUP_PART_UNSPECIFIED: _ClassVar[BackupPart]
    BACKUP_PART_VERSIONS: _ClassVar[BackupPart]
    BACKUP_PART_LEASES: _ClassVar[BackupPart]
    BACKUP_PART_AUTH: _ClassVar[BackupPart]
    BACKUP_PART_ETCD_AUTH: _ClassVar[BackupPart]
BACKUP_PART_UNSPECIFIED: BackupPart
BACKUP_PART_VERSIONS: BackupPart
BACKUP_PART_LEASES: BackupPart
BACKUP_PART_AUTH: BackupPart
BACKUP_PART_ETCD_AUTH: BackupPart

class KeyVersion(_message.Message):
    __slots__ = ("key", "value", "revision", "create_revision", "version", "lease_id", "expires_at_ms", "ordinal")
    KEY_FIELD_NUMBER: _ClassVar[int]
    VALUE_FIELD_NUMBER: _ClassVar[int]
    REVISION_FIELD_NUMBER: _ClassVar[int]
    CREATE_REVISION_FIELD_NUMBER: _ClassVar[int]
    VERSION_FIELD_NUMBER: _ClassVar[int]
    LEASE_ID_FIELD_NUMBER: _ClassVar[int]
    EXPIRES_AT_MS_FIELD_NUMBER: _ClassVar[int]
    ORDINAL_FIELD_NUMBER: _ClassVar[int]
    key: bytes
    value: bytes
    revision: int
    create_revision: int
    version: int
    lease_id: int
    expires_at_ms: int
    ordinal: int
    def __init__(self, key: _Optional[bytes] = ..., value: _Optional[bytes] = ..., revision: _Optional[int] = ..., create_revision: _Optional[int] = ..., version: _Optional[int] = ..., lease_id: _Optional[int] = ..., expires_at_ms: _Optional[int] = ..., ordinal: _Optional[int] = ...) -> None: ...

class SavedLease(_message.Message):
    __slots__ = ("id", "ttl_ms", "owner")
    ID_FIELD_NUMBER: _ClassVar[int]
    TTL_MS_FIELD_NUMBER: _ClassVar[int]
    OWNER_FIELD_NUMBER: _ClassVar[int]
    id: int
    ttl_ms: int
    owner: bytes
    def __init__(self, id: _Optional[int] = ..., ttl_ms: _Optional[int] = ..., owner: _Optional[bytes] = ...) -> None: ...

class SavedAuthRecord(_message.Message):
    __slots__ = ("name", "content")
    NAME_FIELD_NUMBER: _ClassVar[int]
    CONTENT_FIELD_NUMBER: _ClassVar[int]
    name: bytes
    content: bytes
    def __init__(self, name: _Optional[bytes] = ..., content: _Optional[bytes] = ...) -> None: ...

class EtcdAuth(_message.Message):
    __slots__ = ("enabled", "revision", "users", "roles")
    ENABLED_FIELD_NUMBER: _ClassVar[int]
    REVISION_FIELD_NUMBER: _ClassVar[int]
    USERS_FIELD_NUMBER: _ClassVar[int]
    ROLES_FIELD_NUMBER: _ClassVar[int]
    enabled: bool
    revision: int
    users: _containers.RepeatedCompositeFieldContainer[EtcdUser]
    roles: _containers.RepeatedCompositeFieldContainer[EtcdRole]
    def __init__(self, enabled: bool = ..., revision: _Optional[int] = ..., users: _Optional[_Iterable[_Union[EtcdUser, _Mapping]]] = ..., roles: _Optional[_Iterable[_Union[EtcdRole, _Mapping]]] = ...) -> None: ...

class EtcdUser(_message.Message):
    __slots__ = ("name", "password_hash", "no_password", "roles")
    NAME_FIELD_NUMBER: _ClassVar[int]
    PASSWORD_HASH_FIELD_NUMBER: _ClassVar[int]
    NO_PASSWORD_FIELD_NUMBER: _ClassVar[int]
    ROLES_FIELD_NUMBER: _ClassVar[int]
    name: str
    password_hash: bytes
    no_password: bool
    roles: _containers.RepeatedScalarFieldContainer[str]
    def __init__(self, name: _Optional[str] = ..., password_hash: _Optional[bytes] = ..., no_password: bool = ..., roles: _Optional[_Iterable[str]] = ...) -> None: ...

class EtcdRole(_message.Message):
    __slots__ = ("name", "permissions")
    NAME_FIELD_NUMBER: _ClassVar[int]
    PERMISSIONS_FIELD_NUMBER: _ClassVar[int]
    name: str
    permissions: _containers.RepeatedCompositeFieldContainer[EtcdPermission]
    def __init__(self, name: _Optional[str] = ..., permissions: _Optional[_Iterable[_Union[EtcdPermission, _Mapping]]] = ...) -> None: ...

class EtcdPermission(_message.Message):
    __slots__ = ("key", "range_end", "read", "write")
    KEY_FIELD_NUMBER: _ClassVar[int]
    RANGE_END_FIELD_NUMBER: _ClassVar[int]
    READ_FIELD_NUMBER: _ClassVar[int]
    WRITE_FIELD_NUMBER: _ClassVar[int]
    key: bytes
    range_end: bytes
    read: bool
    write: bool
    def __init__(self, key: _Optional[bytes] = ..., range_end: _Optional[bytes] = ..., read: bool = ..., write: bool = ...) -> None: ...

class BackupReadRequest(_message.Message):
    __slots__ = ("keyspace_id", "start", "end", "part", "prefix", "since", "upto", "with_base", "cursor", "bytes_max", "since_age_ms", "salvage_node_id")
    KEYSPACE_ID_FIELD_NUMBER: _ClassVar[int]
    START_FIELD_NUMBER: _ClassVar[int]
    END_FIELD_NUMBER: _ClassVar[int]
    PART_FIELD_NUMBER: _ClassVar[int]
    PREFIX_FIELD_NUMBER: _ClassVar[int]
    SINCE_FIELD_NUMBER: _ClassVar[int]
    UPTO_FIELD_NUMBER: _ClassVar[int]
    WITH_BASE_FIELD_NUMBER: _ClassVar[int]
    CURSOR_FIELD_NUMBER: _ClassVar[int]
    BYTES_MAX_FIELD_NUMBER: _ClassVar[int]
    SINCE_AGE_MS_FIELD_NUMBER: _ClassVar[int]
    SALVAGE_NODE_ID_FIELD_NUMBER: _ClassVar[int]
    keyspace_id: int
    start: int
    end: int
    part: BackupPart
    prefix: bytes
    since: int
    upto: int
    with_base: bool
    cursor: bytes
    bytes_max: int
    since_age_ms: int
    salvage_node_id: int
    def __init__(self, keyspace_id: _Optional[int] = ..., start: _Optional[int] = ..., end: _Optional[int] = ..., part: _Optional[_Union[BackupPart, str]] = ..., prefix: _Optional[bytes] = ..., since: _Optional[int] = ..., upto: _Optional[int] = ..., with_base: bool = ..., cursor: _Optional[bytes] = ..., bytes_max: _Optional[int] = ..., since_age_ms: _Optional[int] = ..., salvage_node_id: _Optional[int] = ...) -> None: ...

class BackupReadResponse(_message.Message):
    __slots__ = ("header", "versions", "leases", "auth", "next", "since", "upto", "end", "etcd_auth", "timeline")
    HEADER_FIELD_NUMBER: _ClassVar[int]
    VERSIONS_FIELD_NUMBER: _ClassVar[int]
    LEASES_FIELD_NUMBER: _ClassVar[int]
    AUTH_FIELD_NUMBER: _ClassVar[int]
    NEXT_FIELD_NUMBER: _ClassVar[int]
    SINCE_FIELD_NUMBER: _ClassVar[int]
    UPTO_FIELD_NUMBER: _ClassVar[int]
    END_FIELD_NUMBER: _ClassVar[int]
    ETCD_AUTH_FIELD_NUMBER: _ClassVar[int]
    TIMELINE_FIELD_NUMBER: _ClassVar[int]
    header: _common_pb2.Header
    versions: _containers.RepeatedCompositeFieldContainer[KeyVersion]
    leases: _containers.RepeatedCompositeFieldContainer[SavedLease]
    auth: _containers.RepeatedCompositeFieldContainer[SavedAuthRecord]
    next: bytes
    since: int
    upto: int
    end: int
    etcd_auth: EtcdAuth
    timeline: DeletionTimeline
    def __init__(self, header: _Optional[_Union[_common_pb2.Header, _Mapping]] = ..., versions: _Optional[_Iterable[_Union[KeyVersion, _Mapping]]] = ..., leases: _Optional[_Iterable[_Union[SavedLease, _Mapping]]] = ..., auth: _Optional[_Iterable[_Union[SavedAuthRecord, _Mapping]]] = ..., next: _Optional[bytes] = ..., since: _Optional[int] = ..., upto: _Optional[int] = ..., end: _Optional[int] = ..., etcd_auth: _Optional[_Union[EtcdAuth, _Mapping]] = ..., timeline: _Optional[_Union[DeletionTimeline, _Mapping]] = ...) -> None: ...

class DeletionTimeline(_message.Message):
    __slots__ = ("marks", "oldest_revision", "wall_ms")
    MARKS_FIELD_NUMBER: _ClassVar[int]
    OLDEST_REVISION_FIELD_NUMBER: _ClassVar[int]
    WALL_MS_FIELD_NUMBER: _ClassVar[int]
    marks: _containers.RepeatedCompositeFieldContainer[TimeMark]
    oldest_revision: int
    wall_ms: int
    def __init__(self, marks: _Optional[_Iterable[_Union[TimeMark, _Mapping]]] = ..., oldest_revision: _Optional[int] = ..., wall_ms: _Optional[int] = ...) -> None: ...

class TimeMark(_message.Message):
    __slots__ = ("revision", "before_wall_ms", "after_wall_ms")
    REVISION_FIELD_NUMBER: _ClassVar[int]
    BEFORE_WALL_MS_FIELD_NUMBER: _ClassVar[int]
    AFTER_WALL_MS_FIELD_NUMBER: _ClassVar[int]
    revision: int
    before_wall_ms: int
    after_wall_ms: int
    def __init__(self, revision: _Optional[int] = ..., before_wall_ms: _Optional[int] = ..., after_wall_ms: _Optional[int] = ...) -> None: ...

class FillRequest(_message.Message):
    __slots__ = ("range_id",)
    RANGE_ID_FIELD_NUMBER: _ClassVar[int]
    range_id: int
    def __init__(self, range_id: _Optional[int] = ...) -> None: ...

class ImportRequest(_message.Message):
    __slots__ = ("range_id", "after", "cursor", "leases", "versions", "auth", "etcd_auth", "removed_lease_ids", "revision", "compact_revision")
    RANGE_ID_FIELD_NUMBER: _ClassVar[int]
    AFTER_FIELD_NUMBER: _ClassVar[int]
    CURSOR_FIELD_NUMBER: _ClassVar[int]
    LEASES_FIELD_NUMBER: _ClassVar[int]
    VERSIONS_FIELD_NUMBER: _ClassVar[int]
    AUTH_FIELD_NUMBER: _ClassVar[int]
    ETCD_AUTH_FIELD_NUMBER: _ClassVar[int]
    REMOVED_LEASE_IDS_FIELD_NUMBER: _ClassVar[int]
    REVISION_FIELD_NUMBER: _ClassVar[int]
    COMPACT_REVISION_FIELD_NUMBER: _ClassVar[int]
    range_id: int
    after: bytes
    cursor: bytes
    leases: _containers.RepeatedCompositeFieldContainer[SavedLease]
    versions: _containers.RepeatedCompositeFieldContainer[KeyVersion]
    auth: _containers.RepeatedCompositeFieldContainer[SavedAuthRecord]
    etcd_auth: EtcdAuth
    removed_lease_ids: _containers.RepeatedScalarFieldContainer[int]
    revision: int
    compact_revision: int
    def __init__(self, range_id: _Optional[int] = ..., after: _Optional[bytes] = ..., cursor: _Optional[bytes] = ..., leases: _Optional[_Iterable[_Union[SavedLease, _Mapping]]] = ..., versions: _Optional[_Iterable[_Union[KeyVersion, _Mapping]]] = ..., auth: _Optional[_Iterable[_Union[SavedAuthRecord, _Mapping]]] = ..., etcd_auth: _Optional[_Union[EtcdAuth, _Mapping]] = ..., removed_lease_ids: _Optional[_Iterable[int]] = ..., revision: _Optional[int] = ..., compact_revision: _Optional[int] = ...) -> None: ...

class AdvanceRequest(_message.Message):
    __slots__ = ("range_id", "above")
    RANGE_ID_FIELD_NUMBER: _ClassVar[int]
    ABOVE_FIELD_NUMBER: _ClassVar[int]
    range_id: int
    above: int
    def __init__(self, range_id: _Optional[int] = ..., above: _Optional[int] = ...) -> None: ...

class FillResponse(_message.Message):
    __slots__ = ("header", "suspended", "cursor", "wall_ms", "empty", "compact_revision")
    HEADER_FIELD_NUMBER: _ClassVar[int]
    SUSPENDED_FIELD_NUMBER: _ClassVar[int]
    CURSOR_FIELD_NUMBER: _ClassVar[int]
    WALL_MS_FIELD_NUMBER: _ClassVar[int]
    EMPTY_FIELD_NUMBER: _ClassVar[int]
    COMPACT_REVISION_FIELD_NUMBER: _ClassVar[int]
    header: _common_pb2.Header
    suspended: bool
    cursor: bytes
    wall_ms: int
    empty: bool
    compact_revision: int
    def __init__(self, header: _Optional[_Union[_common_pb2.Header, _Mapping]] = ..., suspended: bool = ..., cursor: _Optional[bytes] = ..., wall_ms: _Optional[int] = ..., empty: bool = ..., compact_revision: _Optional[int] = ...) -> None: ...

class BackupSuccess(_message.Message):
    __slots__ = ("backup", "cut_wall_ms", "bytes", "full")
    BACKUP_FIELD_NUMBER: _ClassVar[int]
    CUT_WALL_MS_FIELD_NUMBER: _ClassVar[int]
    BYTES_FIELD_NUMBER: _ClassVar[int]
    FULL_FIELD_NUMBER: _ClassVar[int]
    backup: str
    cut_wall_ms: int
    bytes: int
    full: bool
    def __init__(self, backup: _Optional[str] = ..., cut_wall_ms: _Optional[int] = ..., bytes: _Optional[int] = ..., full: bool = ...) -> None: ...

class BackupSchedule(_message.Message):
    __slots__ = ("name", "interval_ms", "last", "due_wall_ms", "late", "runner", "age_ms", "condition", "verified_age_ms")
    NAME_FIELD_NUMBER: _ClassVar[int]
    INTERVAL_MS_FIELD_NUMBER: _ClassVar[int]
    LAST_FIELD_NUMBER: _ClassVar[int]
    DUE_WALL_MS_FIELD_NUMBER: _ClassVar[int]
    LATE_FIELD_NUMBER: _ClassVar[int]
    RUNNER_FIELD_NUMBER: _ClassVar[int]
    AGE_MS_FIELD_NUMBER: _ClassVar[int]
    CONDITION_FIELD_NUMBER: _ClassVar[int]
    VERIFIED_AGE_MS_FIELD_NUMBER: _ClassVar[int]
    name: str
    interval_ms: int
    last: BackupSuccess
    due_wall_ms: int
    late: bool
    runner: str
    age_ms: int
    condition: ScheduleCondition
    verified_age_ms: int
    def __init__(self, name: _Optional[str] = ..., interval_ms: _Optional[int] = ..., last: _Optional[_Union[BackupSuccess, _Mapping]] = ..., due_wall_ms: _Optional[int] = ..., late: bool = ..., runner: _Optional[str] = ..., age_ms: _Optional[int] = ..., condition: _Optional[_Union[ScheduleCondition, _Mapping]] = ..., verified_age_ms: _Optional[int] = ...) -> None: ...

class ScheduleCondition(_message.Message):
    __slots__ = ("store", "failure", "damage", "verified_cut_wall_ms", "requested", "requested_full", "accepted", "served", "failed", "begun_cut_wall_ms", "forgotten_cut_wall_ms")
    STORE_FIELD_NUMBER: _ClassVar[int]
    FAILURE_FIELD_NUMBER: _ClassVar[int]
    DAMAGE_FIELD_NUMBER: _ClassVar[int]
    VERIFIED_CUT_WALL_MS_FIELD_NUMBER: _ClassVar[int]
    REQUESTED_FIELD_NUMBER: _ClassVar[int]
    REQUESTED_FULL_FIELD_NUMBER: _ClassVar[int]
    ACCEPTED_FIELD_NUMBER: _ClassVar[int]
    SERVED_FIELD_NUMBER: _ClassVar[int]
    FAILED_FIELD_NUMBER: _ClassVar[int]
    BEGUN_CUT_WALL_MS_FIELD_NUMBER: _ClassVar[int]
    FORGOTTEN_CUT_WALL_MS_FIELD_NUMBER: _ClassVar[int]
    store: str
    failure: str
    damage: str
    verified_cut_wall_ms: int
    requested: int
    requested_full: int
    accepted: int
    served: int
    failed: int
    begun_cut_wall_ms: int
    forgotten_cut_wall_ms: int
    def __init__(self, store: _Optional[str] = ..., failure: _Optional[str] = ..., damage: _Optional[str] = ..., verified_cut_wall_ms: _Optional[int] = ..., requested: _Optional[int] = ..., requested_full: _Optional[int] = ..., accepted: _Optional[int] = ..., served: _Optional[int] = ..., failed: _Optional[int] = ..., begun_cut_wall_ms: _Optional[int] = ..., forgotten_cut_wall_ms: _Optional[int] = ...) -> None: ...

class ClaimScheduleRequest(_message.Message):
    __slots__ = ("name", "runner_id", "runner", "hold_ms", "interval_ms", "success")
    NAME_FIELD_NUMBER: _ClassVar[int]
    RUNNER_ID_FIELD_NUMBER: _ClassVar[int]
    RUNNER_FIELD_NUMBER: _ClassVar[int]
    HOLD_MS_FIELD_NUMBER: _ClassVar[int]
    INTERVAL_MS_FIELD_NUMBER: _ClassVar[int]
    SUCCESS_FIELD_NUMBER: _ClassVar[int]
    name: str
    runner_id: bytes
    runner: str
    hold_ms: int
    interval_ms: int
    success: BackupSuccess
    def __init__(self, name: _Optional[str] = ..., runner_id: _Optional[bytes] = ..., runner: _Optional[str] = ..., hold_ms: _Optional[int] = ..., interval_ms: _Optional[int] = ..., success: _Optional[_Union[BackupSuccess, _Mapping]] = ...) -> None: ...

class ClaimScheduleResponse(_message.Message):
    __slots__ = ("granted", "schedule")
    GRANTED_FIELD_NUMBER: _ClassVar[int]
    SCHEDULE_FIELD_NUMBER: _ClassVar[int]
    granted: bool
    schedule: BackupSchedule
    def __init__(self, granted: bool = ..., schedule: _Optional[_Union[BackupSchedule, _Mapping]] = ...) -> None: ...

class UpdateScheduleRequest(_message.Message):
    __slots__ = ("name", "store", "failure", "damage", "verified_cut_wall_ms", "request", "request_full", "accepted", "served", "failed", "begun_cut_wall_ms", "forgotten_cut_wall_ms")
    NAME_FIELD_NUMBER: _ClassVar[int]
    STORE_FIELD_NUMBER: _ClassVar[int]
    FAILURE_FIELD_NUMBER: _ClassVar[int]
    DAMAGE_FIELD_NUMBER: _ClassVar[int]
    VERIFIED_CUT_WALL_MS_FIELD_NUMBER: _ClassVar[int]
    REQUEST_FIELD_NUMBER: _ClassVar[int]
    REQUEST_FULL_FIELD_NUMBER: _ClassVar[int]
    ACCEPTED_FIELD_NUMBER: _ClassVar[int]
    SERVED_FIELD_NUMBER: _ClassVar[int]
    FAILED_FIELD_NUMBER: _ClassVar[int]
    BEGUN_CUT_WALL_MS_FIELD_NUMBER: _ClassVar[int]
    FORGOTTEN_CUT_WALL_MS_FIELD_NUMBER: _ClassVar[int]
    name: str
    store: str
    failure: str
    damage: str
    verified_cut_wall_ms: int
    request: bool
    request_full: bool
    accepted: int
    served: int
    failed: int
    begun_cut_wall_ms: int
    forgotten_cut_wall_ms: int
    def __init__(self, name: _Optional[str] = ..., store: _Optional[str] = ..., failure: _Optional[str] = ..., damage: _Optional[str] = ..., verified_cut_wall_ms: _Optional[int] = ..., request: bool = ..., request_full: bool = ..., accepted: _Optional[int] = ..., served: _Optional[int] = ..., failed: _Optional[int] = ..., begun_cut_wall_ms: _Optional[int] = ..., forgotten_cut_wall_ms: _Optional[int] = ...) -> None: ...

class UpdateScheduleResponse(_message.Message):
    __slots__ = ("schedule",)
    SCHEDULE_FIELD_NUMBER: _ClassVar[int]
    schedule: BackupSchedule
    def __init__(self, schedule: _Optional[_Union[BackupSchedule, _Mapping]] = ...) -> None: ...

class ListSchedulesRequest(_message.Message):
    __slots__ = ()
    def __init__(self) -> None: ...

class ListSchedulesResponse(_message.Message):
    __slots__ = ("schedules", "recovered_revisions", "deleted_cut_wall_ms")
    SCHEDULES_FIELD_NUMBER: _ClassVar[int]
    RECOVERED_REVISIONS_FIELD_NUMBER: _ClassVar[int]
    DELETED_CUT_WALL_MS_FIELD_NUMBER: _ClassVar[int]
    schedules: _containers.RepeatedCompositeFieldContainer[BackupSchedule]
    recovered_revisions: _containers.RepeatedScalarFieldContainer[int]
    deleted_cut_wall_ms: int
    def __init__(self, schedules: _Optional[_Iterable[_Union[BackupSchedule, _Mapping]]] = ..., recovered_revisions: _Optional[_Iterable[int]] = ..., deleted_cut_wall_ms: _Optional[int] = ...) -> None: ...

class ForgetScheduleRequest(_message.Message):
    __slots__ = ("name",)
    NAME_FIELD_NUMBER: _ClassVar[int]
    name: str
    def __init__(self, name: _Optional[str] = ...) -> None: ...

class ForgetScheduleResponse(_message.Message):
    __slots__ = ("existed",)
    EXISTED_FIELD_NUMBER: _ClassVar[int]
    existed: bool
    def __init__(self, existed: bool = ...) -> None: ...
