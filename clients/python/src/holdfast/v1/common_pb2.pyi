from google.protobuf.internal import containers as _containers
from google.protobuf.internal import enum_type_wrapper as _enum_type_wrapper
from google.protobuf import descriptor as _descriptor
from google.protobuf import message as _message
from typing import ClassVar as _ClassVar, Iterable as _Iterable, Mapping as _Mapping, Optional as _Optional, Union as _Union

DESCRIPTOR: _descriptor.FileDescriptor

class ReadLevel(int, metaclass=_enum_type_wrapper.EnumTypeWrapper):
    __slots__ = ()
    READ_LEVEL_UNSPECIFIED: _ClassVar[ReadLevel]
    READ_LEVEL_LINEARIZABLE: _ClassVar[ReadLevel]
    READ_LEVEL_LEASE: _ClassVar[ReadLevel]
    READ_LEVEL_FOLLOWER: _ClassVar[ReadLevel]

class ErrorCode(int, metaclass=_enum_type_wrapper.EnumTypeWrapper):
    __slots__ = ()
    ERROR_CODE_UNSPECIFIED: _ClassVar[ErrorCode]
    ERROR_CODE_MALFORMED: _ClassVar[ErrorCode]
    ERROR_CODE_INVALID: _ClassVar[ErrorCode]
    ERROR_CODE_TOO_LARGE: _ClassVar[ErrorCode]
    ERROR_CODE_UNKNOWN_KEYSPACE: _ClassVar[ErrorCode]
    ERROR_CODE_FAILED_PRECONDITION: _ClassVar[ErrorCode]
    ERROR_CODE_COMPACTED: _ClassVar[ErrorCode]
    ERROR_CODE_FUTURE_REVISION: _ClassVar[ErrorCode]
    ERROR_CODE_OVERLOADED: _ClassVar[ErrorCode]
    ERROR_CODE_DISK_FULL: _ClassVar[ErrorCode]
    ERROR_CODE_NOT_LEADER: _ClassVar[ErrorCode]
    ERROR_CODE_NO_QUORUM: _ClassVar[ErrorCode]
    ERROR_CODE_NOT_HERE: _ClassVar[ErrorCode]
    ERROR_CODE_TOO_STALE: _ClassVar[ErrorCode]
    ERROR_CODE_OUTCOME_UNKNOWN: _ClassVar[ErrorCode]
    ERROR_CODE_SESSION_EXPIRED: _ClassVar[ErrorCode]
    ERROR_CODE_SESSION_STALE: _ClassVar[ErrorCode]
    ERROR_CODE_LEASE_NOT_FOUND: _ClassVar[ErrorCode]
    ERROR_CODE_LOCK_NOT_HELD: _ClassVar[ErrorCode]
    ERROR_CODE_NOT_READY: _ClassVar[ErrorCode]
    ERROR_CODE_NOT_A_NUMBER: _ClassVar[ErrorCode]
    ERROR_CODE_DEADLINE: _ClassVar[ErrorCode]
    ERROR_CODE_ALREADY_EXISTS: _ClassVar[ErrorCode]
    ERROR_CODE_INTERNAL: _ClassVar[ErrorCode]
    ERROR_CODE_UNIMPLEMENTED: _ClassVar[ErrorCode]
    ERROR_CODE_UNAUTHENTICATED: _ClassVar[ErrorCode]
    ERROR_CODE_PERMISSION_DENIED: _ClassVar[ErrorCode]
    ERROR_CODE_BEHIND: _ClassVar[ErrorCode]
    ERROR_CODE_DUPLICATE_KEY: _ClassVar[ErrorCode]
    ERROR_CODE_CORRUPT: _ClassVar[ErrorCode]
READ_LEVEL_UNSPECIFIED: ReadLevel
READ_LEVEL_LINEARIZABLE: ReadLevel
READ_LEVEL_LEASE: ReadLevel
READ_LEVEL_FOLLOWER: ReadLevel
ERROR_CODE_UNSPECIFIED: ErrorCode
ERROR_CODE_MALFORMED: ErrorCode
ERROR_CODE_INVALID: ErrorCode
ERROR_CODE_TOO_LARGE: ErrorCode
ERROR_CODE_UNKNOWN_KEYSPACE: ErrorCode
ERROR_CODE_FAILED_PRECONDITION: ErrorCode
ERROR_CODE_COMPACTED: ErrorCode
ERROR_CODE_FUTURE_REVISION: ErrorCode
ERROR_CODE_OVERLOADED: ErrorCode
ERROR_CODE_DISK_FULL: ErrorCode
ERROR_CODE_NOT_LEADER: ErrorCode
ERROR_CODE_NO_QUORUM: ErrorCode
ERROR_CODE_NOT_HERE: ErrorCode
ERROR_CODE_TOO_STALE: ErrorCode
ERROR_CODE_OUTCOME_UNKNOWN: ErrorCode
ERROR_CODE_SESSION_EXPIRED: ErrorCode
ERROR_CODE_SESSION_STALE: ErrorCode
ERROR_CODE_LEASE_NOT_FOUND: ErrorCode
ERROR_CODE_LOCK_NOT_HELD: ErrorCode
ERROR_CODE_NOT_READY: ErrorCode
ERROR_CODE_NOT_A_NUMBER: ErrorCode
ERROR_CODE_DEADLINE: ErrorCode
ERROR_CODE_ALREADY_EXISTS: ErrorCode
ERROR_CODE_INTERNAL: ErrorCode
ERROR_CODE_UNIMPLEMENTED: ErrorCode
ERROR_CODE_UNAUTHENTICATED: ErrorCode
ERROR_CODE_PERMISSION_DENIED: ErrorCode
ERROR_CODE_BEHIND: ErrorCode
ERROR_CODE_DUPLICATE_KEY: ErrorCode
ERROR_CODE_CORRUPT: ErrorCode

class ReadPoint(_message.Message):
    __slots__ = ("revision", "clock_ms", "range_id")
    REVISION_FIELD_NUMBER: _ClassVar[int]
    CLOCK_MS_FIELD_NUMBER: _ClassVar[int]
    RANGE_ID_FIELD_NUMBER: _ClassVar[int]
    revision: int
    clock_ms: int
    range_id: int
    def __init__(self, revision: _Optional[int] = ..., clock_ms: _Optional[int] = ..., range_id: _Optional[int] = ...) -> None: ...

class Header(_message.Message):
    __slots__ = ("cluster_id", "node_id", "range_id", "range_epoch", "revision", "clock_ms", "term", "leader_node_id")
    CLUSTER_ID_FIELD_NUMBER: _ClassVar[int]
    NODE_ID_FIELD_NUMBER: _ClassVar[int]
    RANGE_ID_FIELD_NUMBER: _ClassVar[int]
    RANGE_EPOCH_FIELD_NUMBER: _ClassVar[int]
    REVISION_FIELD_NUMBER: _ClassVar[int]
    CLOCK_MS_FIELD_NUMBER: _ClassVar[int]
    TERM_FIELD_NUMBER: _ClassVar[int]
    LEADER_NODE_ID_FIELD_NUMBER: _ClassVar[int]
    cluster_id: bytes
    node_id: int
    range_id: int
    range_epoch: int
    revision: int
    clock_ms: int
    term: int
    leader_node_id: int
    def __init__(self, cluster_id: _Optional[bytes] = ..., node_id: _Optional[int] = ..., range_id: _Optional[int] = ..., range_epoch: _Optional[int] = ..., revision: _Optional[int] = ..., clock_ms: _Optional[int] = ..., term: _Optional[int] = ..., leader_node_id: _Optional[int] = ...) -> None: ...

class ReadOptions(_message.Message):
    __slots__ = ("level", "max_staleness_ms", "min_points")
    LEVEL_FIELD_NUMBER: _ClassVar[int]
    MAX_STALENESS_MS_FIELD_NUMBER: _ClassVar[int]
    MIN_POINTS_FIELD_NUMBER: _ClassVar[int]
    level: ReadLevel
    max_staleness_ms: int
    min_points: _containers.RepeatedCompositeFieldContainer[ReadPoint]
    def __init__(self, level: _Optional[_Union[ReadLevel, str]] = ..., max_staleness_ms: _Optional[int] = ..., min_points: _Optional[_Iterable[_Union[ReadPoint, _Mapping]]] = ...) -> None: ...

class Staleness(_message.Message):
    __slots__ = ("bound_ms", "clock_based")
    BOUND_MS_FIELD_NUMBER: _ClassVar[int]
    CLOCK_BASED_FIELD_NUMBER: _ClassVar[int]
    bound_ms: int
    clock_based: bool
    def __init__(self, bound_ms: _Optional[int] = ..., clock_based: bool = ...) -> None: ...

class Entry(_message.Message):
    __slots__ = ("key", "value", "revision", "create_revision", "version", "lease_id", "expires_at_ms")
    KEY_FIELD_NUMBER: _ClassVar[int]
    VALUE_FIELD_NUMBER: _ClassVar[int]
    REVISION_FIELD_NUMBER: _ClassVar[int]
    CREATE_REVISION_FIELD_NUMBER: _ClassVar[int]
    VERSION_FIELD_NUMBER: _ClassVar[int]
    LEASE_ID_FIELD_NUMBER: _ClassVar[int]
    EXPIRES_AT_MS_FIELD_NUMBER: _ClassVar[int]
    key: bytes
    value: bytes
    revision: int
    create_revision: int
    version: int
    lease_id: int
    expires_at_ms: int
    def __init__(self, key: _Optional[bytes] = ..., value: _Optional[bytes] = ..., revision: _Optional[int] = ..., create_revision: _Optional[int] = ..., version: _Optional[int] = ..., lease_id: _Optional[int] = ..., expires_at_ms: _Optional[int] = ...) -> None: ...

class SessionTag(_message.Message):
    __slots__ = ("client_id", "seq", "watermark")
    CLIENT_ID_FIELD_NUMBER: _ClassVar[int]
    SEQ_FIELD_NUMBER: _ClassVar[int]
    WATERMARK_FIELD_NUMBER: _ClassVar[int]
    client_id: bytes
    seq: int
    watermark: int
    def __init__(self, client_id: _Optional[bytes] = ..., seq: _Optional[int] = ..., watermark: _Optional[int] = ...) -> None: ...

class Condition(_message.Message):
    __slots__ = ("if_absent", "if_revision", "if_value", "guarded")
    IF_ABSENT_FIELD_NUMBER: _ClassVar[int]
    IF_REVISION_FIELD_NUMBER: _ClassVar[int]
    IF_VALUE_FIELD_NUMBER: _ClassVar[int]
    GUARDED_FIELD_NUMBER: _ClassVar[int]
    if_absent: bool
    if_revision: int
    if_value: bytes
    guarded: GuardedCondition
    def __init__(self, if_absent: bool = ..., if_revision: _Optional[int] = ..., if_value: _Optional[bytes] = ..., guarded: _Optional[_Union[GuardedCondition, _Mapping]] = ...) -> None: ...

class GuardedCondition(_message.Message):
    __slots__ = ("guard", "condition")
    GUARD_FIELD_NUMBER: _ClassVar[int]
    CONDITION_FIELD_NUMBER: _ClassVar[int]
    guard: Guard
    condition: Condition
    def __init__(self, guard: _Optional[_Union[Guard, _Mapping]] = ..., condition: _Optional[_Union[Condition, _Mapping]] = ...) -> None: ...

class Guard(_message.Message):
    __slots__ = ("name", "fencing_token", "owner_hash", "lease_id")
    NAME_FIELD_NUMBER: _ClassVar[int]
    FENCING_TOKEN_FIELD_NUMBER: _ClassVar[int]
    OWNER_HASH_FIELD_NUMBER: _ClassVar[int]
    LEASE_ID_FIELD_NUMBER: _ClassVar[int]
    name: bytes
    fencing_token: int
    owner_hash: int
    lease_id: int
    def __init__(self, name: _Optional[bytes] = ..., fencing_token: _Optional[int] = ..., owner_hash: _Optional[int] = ..., lease_id: _Optional[int] = ...) -> None: ...

class ErrorInfo(_message.Message):
    __slots__ = ("code", "message", "retryable", "leader_node_id", "leader_address", "bound", "retry_after_ms", "outcome_unknown", "deadline_passed", "suspended", "range_epoch", "reason")
    CODE_FIELD_NUMBER: _ClassVar[int]
    MESSAGE_FIELD_NUMBER: _ClassVar[int]
    RETRYABLE_FIELD_NUMBER: _ClassVar[int]
    LEADER_NODE_ID_FIELD_NUMBER: _ClassVar[int]
    LEADER_ADDRESS_FIELD_NUMBER: _ClassVar[int]
    BOUND_FIELD_NUMBER: _ClassVar[int]
    RETRY_AFTER_MS_FIELD_NUMBER: _ClassVar[int]
    OUTCOME_UNKNOWN_FIELD_NUMBER: _ClassVar[int]
    DEADLINE_PASSED_FIELD_NUMBER: _ClassVar[int]
    SUSPENDED_FIELD_NUMBER: _ClassVar[int]
    RANGE_EPOCH_FIELD_NUMBER: _ClassVar[int]
    REASON_FIELD_NUMBER: _ClassVar[int]
    code: ErrorCode
    message: str
    retryable: bool
    leader_node_id: int
    leader_address: str
    bound: int
    retry_after_ms: int
    outcome_unknown: bool
    deadline_passed: bool
    suspended: bool
    range_epoch: int
    reason: str
    def __init__(self, code: _Optional[_Union[ErrorCode, str]] = ..., message: _Optional[str] = ..., retryable: bool = ..., leader_node_id: _Optional[int] = ..., leader_address: _Optional[str] = ..., bound: _Optional[int] = ..., retry_after_ms: _Optional[int] = ..., outcome_unknown: bool = ..., deadline_passed: bool = ..., suspended: bool = ..., range_epoch: _Optional[int] = ..., reason: _Optional[str] = ...) -> None: ...
