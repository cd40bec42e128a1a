from holdfast.v1 import common_pb2 as _common_pb2
from google.protobuf.internal import containers as _containers
from google.protobuf.internal import enum_type_wrapper as _enum_type_wrapper
from google.protobuf import descriptor as _descriptor
from google.protobuf import message as _message
from typing import ClassVar as _ClassVar, Iterable as _Iterable, Mapping as _Mapping, Optional as _Optional, Union as _Union

DESCRIPTOR: _descriptor.FileDescriptor

class GetRequest(_message.Message):
    __slots__ = ("keyspace", "key", "read", "revision", "direct")
    KEYSPACE_FIELD_NUMBER: _ClassVar[int]
    KEY_FIELD_NUMBER: _ClassVar[int]
    READ_FIELD_NUMBER: _ClassVar[int]
    REVISION_FIELD_NUMBER: _ClassVar[int]
    DIRECT_FIELD_NUMBER: _ClassVar[int]
    keyspace: str
    key: bytes
    read: _common_pb2.ReadOptions
    revision: int
    direct: bool
    def __init__(self, keyspace: _Optional[str] = ..., key: _Optional[bytes] = ..., read: _Optional[_Union[_common_pb2.ReadOptions, _Mapping]] = ..., revision: _Optional[int] = ..., direct: bool = ...) -> None: ...

class GetResponse(_message.Message):
    __slots__ = ("header", "found", "entry", "staleness")
    HEADER_FIELD_NUMBER: _ClassVar[int]
    FOUND_FIELD_NUMBER: _ClassVar[int]
    ENTRY_FIELD_NUMBER: _ClassVar[int]
    STALENESS_FIELD_NUMBER: _ClassVar[int]
    header: _common_pb2.Header
    found: bool
    entry: _common_pb2.Entry
    staleness: _common_pb2.Staleness
    def __init__(self, header: _Optional[_Union[_common_pb2.Header, _Mapping]] = ..., found: bool = ..., entry: _Optional[_Union[_common_pb2.Entry, _Mapping]] = ..., staleness: _Optional[_Union[_common_pb2.Staleness, _Mapping]] = ...) -> None: ...

class PutRequest(_message.Message):
    __slots__ = ("keyspace", "key", "value", "ttl_ms", "lease_id", "condition", "return_previous", "session", "direct", "keep_expiry", "initial_ttl_ms")
    KEYSPACE_FIELD_NUMBER: _ClassVar[int]
    KEY_FIELD_NUMBER: _ClassVar[int]
    VALUE_FIELD_NUMBER: _ClassVar[int]
    TTL_MS_FIELD_NUMBER: _ClassVar[int]
    LEASE_ID_FIELD_NUMBER: _ClassVar[int]
    CONDITION_FIELD_NUMBER: _ClassVar[int]
    RETURN_PREVIOUS_FIELD_NUMBER: _ClassVar[int]
    SESSION_FIELD_NUMBER: _ClassVar[int]
    DIRECT_FIELD_NUMBER: _ClassVar[int]
    KEEP_EXPIRY_FIELD_NUMBER: _ClassVar[int]
    INITIAL_TTL_MS_FIELD_NUMBER: _ClassVar[int]
    keyspace: str
    key: bytes
    value: bytes
    ttl_ms: int
    lease_id: int
    condition: _common_pb2.Condition
    return_previous: bool
    session: _common_pb2.SessionTag
    direct: bool
    keep_expiry: bool
    initial_ttl_ms: int
    def __init__(self, keyspace: _Optional[str] = ..., key: _Optional[bytes] = ..., value: _Optional[bytes] = ..., ttl_ms: _Optional[int] = ..., lease_id: _Optional[int] = ..., condition: _Optional[_Union[_common_pb2.Condition, _Mapping]] = ..., return_previous: bool = ..., session: _Optional[_Union[_common_pb2.SessionTag, _Mapping]] = ..., direct: bool = ..., keep_expiry: bool = ..., initial_ttl_ms: _Optional[int] = ...) -> None: ...

class PutResponse(_message.Message):
    __slots__ = ("header", "applied", "current", "previous", "revision", "create_revision", "version")
    HEADER_FIELD_NUMBER: _ClassVar[int]
    APPLIED_FIELD_NUMBER: _ClassVar[int]
    CURRENT_FIELD_NUMBER: _ClassVar[int]
    PREVIOUS_FIELD_NUMBER: _ClassVar[int]
    REVISION_FIELD_NUMBER: _ClassVar[int]
    CREATE_REVISION_FIELD_NUMBER: _ClassVar[int]
    VERSION_FIELD_NUMBER: _ClassVar[int]
    header: _common_pb2.Header
    applied: bool
    current: _common_pb2.Entry
    previous: _common_pb2.Entry
    revision: int
    create_revision: int
    version: int
    def __init__(self, header: _Optional[_Union[_common_pb2.Header, _Mapping]] = ..., applied: bool = ..., current: _Optional[_Union[_common_pb2.Entry, _Mapping]] = ..., previous: _Optional[_Union[_common_pb2.Entry, _Mapping]] = ..., revision: _Optional[int] = ..., create_revision: _Optional[int] = ..., version: _Optional[int] = ...) -> None: ...

class DeleteRequest(_message.Message):
    __slots__ = ("keyspace", "key", "condition", "return_previous", "session", "direct", "prefix")
    KEYSPACE_FIELD_NUMBER: _ClassVar[int]
    KEY_FIELD_NUMBER: _ClassVar[int]
    CONDITION_FIELD_NUMBER: _ClassVar[int]
    RETURN_PREVIOUS_FIELD_NUMBER: _ClassVar[int]
    SESSION_FIELD_NUMBER: _ClassVar[int]
    DIRECT_FIELD_NUMBER: _ClassVar[int]
    PREFIX_FIELD_NUMBER: _ClassVar[int]
    keyspace: str
    key: bytes
    condition: _common_pb2.Condition
    return_previous: bool
    session: _common_pb2.SessionTag
    direct: bool
    prefix: bool
    def __init__(self, keyspace: _Optional[str] = ..., key: _Optional[bytes] = ..., condition: _Optional[_Union[_common_pb2.Condition, _Mapping]] = ..., return_previous: bool = ..., session: _Optional[_Union[_common_pb2.SessionTag, _Mapping]] = ..., direct: bool = ..., prefix: bool = ...) -> None: ...

class DeleteResponse(_message.Message):
    __slots__ = ("header", "applied", "current", "previous", "deleted", "more", "points")
    HEADER_FIELD_NUMBER: _ClassVar[int]
    APPLIED_FIELD_NUMBER: _ClassVar[int]
    CURRENT_FIELD_NUMBER: _ClassVar[int]
    PREVIOUS_FIELD_NUMBER: _ClassVar[int]
    DELETED_FIELD_NUMBER: _ClassVar[int]
    MORE_FIELD_NUMBER: _ClassVar[int]
    POINTS_FIELD_NUMBER: _ClassVar[int]
    header: _common_pb2.Header
    applied: bool
    current: _common_pb2.Entry
    previous: _common_pb2.Entry
    deleted: int
    more: bool
    points: _containers.RepeatedCompositeFieldContainer[_common_pb2.ReadPoint]
    def __init__(self, header: _Optional[_Union[_common_pb2.Header, _Mapping]] = ..., applied: bool = ..., current: _Optional[_Union[_common_pb2.Entry, _Mapping]] = ..., previous: _Optional[_Union[_common_pb2.Entry, _Mapping]] = ..., deleted: _Optional[int] = ..., more: bool = ..., points: _Optional[_Iterable[_Union[_common_pb2.ReadPoint, _Mapping]]] = ...) -> None: ...

class IncrementRequest(_message.Message):
    __slots__ = ("keyspace", "key", "delta", "ttl_ms", "session", "direct", "initial_ttl_ms")
    KEYSPACE_FIELD_NUMBER: _ClassVar[int]
    KEY_FIELD_NUMBER: _ClassVar[int]
    DELTA_FIELD_NUMBER: _ClassVar[int]
    TTL_MS_FIELD_NUMBER: _ClassVar[int]
    SESSION_FIELD_NUMBER: _ClassVar[int]
    DIRECT_FIELD_NUMBER: _ClassVar[int]
    INITIAL_TTL_MS_FIELD_NUMBER: _ClassVar[int]
    keyspace: str
    key: bytes
    delta: int
    ttl_ms: int
    session: _common_pb2.SessionTag
    direct: bool
    initial_ttl_ms: int
    def __init__(self, keyspace: _Optional[str] = ..., key: _Optional[bytes] = ..., delta: _Optional[int] = ..., ttl_ms: _Optional[int] = ..., session: _Optional[_Union[_common_pb2.SessionTag, _Mapping]] = ..., direct: bool = ..., initial_ttl_ms: _Optional[int] = ...) -> None: ...

class IncrementResponse(_message.Message):
    __slots__ = ("header", "value", "revision")
    HEADER_FIELD_NUMBER: _ClassVar[int]
    VALUE_FIELD_NUMBER: _ClassVar[int]
    REVISION_FIELD_NUMBER: _ClassVar[int]
    header: _common_pb2.Header
    value: int
    revision: int
    def __init__(self, header: _Optional[_Union[_common_pb2.Header, _Mapping]] = ..., value: _Optional[int] = ..., revision: _Optional[int] = ...) -> None: ...

class Compare(_message.Message):
    __slots__ = ("key", "operator", "revision", "create_revision", "version", "value", "lease_id", "exists", "guard", "interval")
    class Operator(int, metaclass=_enum_type_wrapper.EnumTypeWrapper):
        __slots__ = ()
        OPERATOR_UNSPECIFIED: _ClassVar[Compare.Operator]
        OPERATOR_EQUAL: _ClassVar[Compare.Operator]
        OPERATOR_NOT_EQUAL: _ClassVar[Compare.Operator]
        OPERATOR_LESS: _ClassVar[Compare.Operator]
        OPERATOR_GREATER: _ClassVar[Compare.Operator]
    OPERATOR_UNSPECIFIED: Compare.Operator
    OPERATOR_EQUAL: Compare.Operator
    OPERATOR_NOT_EQUAL: Compare.Operator
    OPERATOR_LESS: Compare.Operator
    OPERATOR_GREATER: Compare.Operator
    KEY_FIELD_NUMBER: _ClassVar[int]
    OPERATOR_FIELD_NUMBER: _ClassVar[int]
    REVISION_FIELD_NUMBER: _ClassVar[int]
    CREATE_REVISION_FIELD_NUMBER: _ClassVar[int]
    VERSION_FIELD_NUMBER: _ClassVar[int]
    VALUE_FIELD_NUMBER: _ClassVar[int]
    LEASE_ID_FIELD_NUMBER: _ClassVar[int]
    EXISTS_FIELD_NUMBER: _ClassVar[int]
    GUARD_FIELD_NUMBER: _ClassVar[int]
    INTERVAL_FIELD_NUMBER: _ClassVar[int]
    key: bytes
    operator: Compare.Operator
    revision: int
    create_revision: int
    version: int
    value: bytes
    lease_id: int
    exists: bool
    guard: _common_pb2.Guard
    interval: CompareInterval
    def __init__(self, key: _Optional[bytes] = ..., operator: _Optional[_Union[Compare.Operator, str]] = ..., revision: _Optional[int] = ..., create_revision: _Optional[int] = ..., version: _Optional[int] = ..., value: _Optional[bytes] = ..., lease_id: _Optional[int] = ..., exists: bool = ..., guard: _Optional[_Union[_common_pb2.Guard, _Mapping]] = ..., interval: _Optional[_Union[CompareInterval, _Mapping]] = ...) -> None: ...

class CompareInterval(_message.Message):
    __slots__ = ("end", "digest")
    END_FIELD_NUMBER: _ClassVar[int]
    DIGEST_FIELD_NUMBER: _ClassVar[int]
    end: bytes
    digest: KeysDigest
    def __init__(self, end: _Optional[bytes] = ..., digest: _Optional[_Union[KeysDigest, _Mapping]] = ...) -> None: ...

class KeysDigest(_message.Message):
    __slots__ = ("count", "sum")
    COUNT_FIELD_NUMBER: _ClassVar[int]
    SUM_FIELD_NUMBER: _ClassVar[int]
    count: int
    sum: int
    def __init__(self, count: _Optional[int] = ..., sum: _Optional[int] = ...) -> None: ...

class TxnOperation(_message.Message):
    __slots__ = ("get", "put", "delete", "increment", "delete_range", "get_range", "expiring_increment")
    GET_FIELD_NUMBER: _ClassVar[int]
    PUT_FIELD_NUMBER: _ClassVar[int]
    DELETE_FIELD_NUMBER: _ClassVar[int]
    INCREMENT_FIELD_NUMBER: _ClassVar[int]
    DELETE_RANGE_FIELD_NUMBER: _ClassVar[int]
    GET_RANGE_FIELD_NUMBER: _ClassVar[int]
    EXPIRING_INCREMENT_FIELD_NUMBER: _ClassVar[int]
    get: TxnGet
    put: TxnPut
    delete: TxnDelete
    increment: TxnIncrement
    delete_range: TxnDeleteRange
    get_range: TxnGetRange
    expiring_increment: TxnExpiringIncrement
    def __init__(self, get: _Optional[_Union[TxnGet, _Mapping]] = ..., put: _Optional[_Union[TxnPut, _Mapping]] = ..., delete: _Optional[_Union[TxnDelete, _Mapping]] = ..., increment: _Optional[_Union[TxnIncrement, _Mapping]] = ..., delete_range: _Optional[_Union[TxnDeleteRange, _Mapping]] = ..., get_range: _Optional[_Union[TxnGetRange, _Mapping]] = ..., expiring_increment: _Optional[_Union[TxnExpiringIncrement, _Mapping]] = ...) -> None: ...

class TxnGetRange(_message.Message):
    __slots__ = ("start", "end", "limit")
    START_FIELD_NUMBER: _ClassVar[int]
    END_FIELD_NUMBER: _ClassVar[int]
    LIMIT_FIELD_NUMBER: _ClassVar[int]
    start: bytes
    end: bytes
    limit: int
    def __init__(self, start: _Optional[bytes] = ..., end: _Optional[bytes] = ..., limit: _Optional[int] = ...) -> None: ...

class TxnDeleteRange(_message.Message):
    __slots__ = ("start", "end")
    START_FIELD_NUMBER: _ClassVar[int]
    END_FIELD_NUMBER: _ClassVar[int]
    start: bytes
    end: bytes
    def __init__(self, start: _Optional[bytes] = ..., end: _Optional[bytes] = ...) -> None: ...

class TxnGet(_message.Message):
    __slots__ = ("key", "range_end", "limit")
    KEY_FIELD_NUMBER: _ClassVar[int]
    RANGE_END_FIELD_NUMBER: _ClassVar[int]
    LIMIT_FIELD_NUMBER: _ClassVar[int]
    key: bytes
    range_end: bytes
    limit: int
    def __init__(self, key: _Optional[bytes] = ..., range_end: _Optional[bytes] = ..., limit: _Optional[int] = ...) -> None: ...

class TxnPut(_message.Message):
    __slots__ = ("key", "value", "ttl_ms", "lease_id", "return_previous", "keep_expiry", "initial_ttl_ms")
    KEY_FIELD_NUMBER: _ClassVar[int]
    VALUE_FIELD_NUMBER: _ClassVar[int]
    TTL_MS_FIELD_NUMBER: _ClassVar[int]
    LEASE_ID_FIELD_NUMBER: _ClassVar[int]
    RETURN_PREVIOUS_FIELD_NUMBER: _ClassVar[int]
    KEEP_EXPIRY_FIELD_NUMBER: _ClassVar[int]
    INITIAL_TTL_MS_FIELD_NUMBER: _ClassVar[int]
    key: bytes
    value: bytes
    ttl_ms: int
    lease_id: int
    return_previous: bool
    keep_expiry: bool
    initial_ttl_ms: int
    def __init__(self, key: _Optional[bytes] = ..., value: _Optional[bytes] = ..., ttl_ms: _Optional[int] = ..., lease_id: _Optional[int] = ..., return_previous: bool = ..., keep_expiry: bool = ..., initial_ttl_ms: _Optional[int] = ...) -> None: ...

class TxnDelete(_message.Message):
    __slots__ = ("key", "return_previous")
    KEY_FIELD_NUMBER: _ClassVar[int]
    RETURN_PREVIOUS_FIELD_NUMBER: _ClassVar[int]
    key: bytes
    return_previous: bool
    def __init__(self, key: _Optional[bytes] = ..., return_previous: bool = ...) -> None: ...

class TxnIncrement(_message.Message):
    __slots__ = ("key", "delta")
    KEY_FIELD_NUMBER: _ClassVar[int]
    DELTA_FIELD_NUMBER: _ClassVar[int]
    key: bytes
    delta: int
    def __init__(self, key: _Optional[bytes] = ..., delta: _Optional[int] = ...) -> None: ...

class TxnExpiringIncrement(_message.Message):
    __slots__ = ("key", "delta", "ttl_ms", "initial_ttl_ms")
    KEY_FIELD_NUMBER: _ClassVar[int]
    DELTA_FIELD_NUMBER: _ClassVar[int]
    TTL_MS_FIELD_NUMBER: _ClassVar[int]
    INITIAL_TTL_MS_FIELD_NUMBER: _ClassVar[int]
    key: bytes
    delta: int
    ttl_ms: int
    initial_ttl_ms: int
    def __init__(self, key: _Optional[bytes] = ..., delta: _Optional[int] = ..., ttl_ms: _Optional[int] = ..., initial_ttl_ms: _Optional[int] = ...) -> None: ...

class TxnRequest(_message.Message):
    __slots__ = ("keyspace", "compares", "success", "failure", "session", "direct")
    KEYSPACE_FIELD_NUMBER: _ClassVar[int]
    COMPARES_FIELD_NUMBER: _ClassVar[int]
    SUCCESS_FIELD_NUMBER: _ClassVar[int]
    FAILURE_FIELD_NUMBER: _ClassVar[int]
    SESSION_FIELD_NUMBER: _ClassVar[int]
    DIRECT_FIELD_NUMBER: _ClassVar[int]
    keyspace: str
    compares: _containers.RepeatedCompositeFieldContainer[Compare]
    success: _containers.RepeatedCompositeFieldContainer[TxnOperation]
    failure: _containers.RepeatedCompositeFieldContainer[TxnOperation]
    session: _common_pb2.SessionTag
    direct: bool
    def __init__(self, keyspace: _Optional[str] = ..., compares: _Optional[_Iterable[_Union[Compare, _Mapping]]] = ..., success: _Optional[_Iterable[_Union[TxnOperation, _Mapping]]] = ..., failure: _Optional[_Iterable[_Union[TxnOperation, _Mapping]]] = ..., session: _Optional[_Union[_common_pb2.SessionTag, _Mapping]] = ..., direct: bool = ...) -> None: ...

class TxnResult(_message.Message):
    __slots__ = ("entries", "count", "value", "more", "revision", "digest")
    ENTRIES_FIELD_NUMBER: _ClassVar[int]
    COUNT_FIELD_NUMBER: _ClassVar[int]
    VALUE_FIELD_NUMBER: _ClassVar[int]
    MORE_FIELD_NUMBER: _ClassVar[int]
    REVISION_FIELD_NUMBER: _ClassVar[int]
    DIGEST_FIELD_NUMBER: _ClassVar[int]
    entries: _containers.RepeatedCompositeFieldContainer[_common_pb2.Entry]
    count: int
    value: int
    more: bool
    revision: int
    digest: KeysDigest
    def __init__(self, entries: _Optional[_Iterable[_Union[_common_pb2.Entry, _Mapping]]] = ..., count: _Optional[int] = ..., value: _Optional[int] = ..., more: bool = ..., revision: _Optional[int] = ..., digest: _Optional[_Union[KeysDigest, _Mapping]] = ...) -> None: ...

class TxnResponse(_message.Message):
    __slots__ = ("header", "succeeded", "results", "revision", "points", "unchanged_range_ids")
    HEADER_FIELD_NUMBER: _ClassVar[int]
    SUCCEEDED_FIELD_NUMBER: _ClassVar[int]
    RESULTS_FIELD_NUMBER: _ClassVar[int]
    REVISION_FIELD_NUMBER: _ClassVar[int]
    POINTS_FIELD_NUMBER: _ClassVar[int]
    UNCHANGED_RANGE_IDS_FIELD_NUMBER: _ClassVar[int]
    header: _common_pb2.Header
    succeeded: bool
    results: _containers.RepeatedCompositeFieldContainer[TxnResult]
    revision: int
    points: _containers.RepeatedCompositeFieldContainer[_common_pb2.ReadPoint]
    unchanged_range_ids: _containers.RepeatedScalarFieldContainer[int]
    def __init__(self, header: _Optional[_Union[_common_pb2.Header, _Mapping]] = ..., succeeded: bool = ..., results: _Optional[_Iterable[_Union[TxnResult, _Mapping]]] = ..., revision: _Optional[int] = ..., points: _Optional[_Iterable[_Union[_common_pb2.ReadPoint, _Mapping]]] = ..., unchanged_range_ids: _Optional[_Iterable[int]] = ...) -> None: ...

class ItemStatus(_message.Message):
    __slots__ = ("grpc_code", "error")
    GRPC_CODE_FIELD_NUMBER: _ClassVar[int]
    ERROR_FIELD_NUMBER: _ClassVar[int]
    grpc_code: int
    error: _common_pb2.ErrorInfo
    def __init__(self, grpc_code: _Optional[int] = ..., error: _Optional[_Union[_common_pb2.ErrorInfo, _Mapping]] = ...) -> None: ...

class BatchGetRequest(_message.Message):
    __slots__ = ("keyspace", "keys", "read", "direct")
    KEYSPACE_FIELD_NUMBER: _ClassVar[int]
    KEYS_FIELD_NUMBER: _ClassVar[int]
    READ_FIELD_NUMBER: _ClassVar[int]
    DIRECT_FIELD_NUMBER: _ClassVar[int]
    keyspace: str
    keys: _containers.RepeatedScalarFieldContainer[bytes]
    read: _common_pb2.ReadOptions
    direct: bool
    def __init__(self, keyspace: _Optional[str] = ..., keys: _Optional[_Iterable[bytes]] = ..., read: _Optional[_Union[_common_pb2.ReadOptions, _Mapping]] = ..., direct: bool = ...) -> None: ...

class BatchGetItem(_message.Message):
    __slots__ = ("status", "found", "entry", "staleness")
    STATUS_FIELD_NUMBER: _ClassVar[int]
    FOUND_FIELD_NUMBER: _ClassVar[int]
    ENTRY_FIELD_NUMBER: _ClassVar[int]
    STALENESS_FIELD_NUMBER: _ClassVar[int]
    status: ItemStatus
    found: bool
    entry: _common_pb2.Entry
    staleness: _common_pb2.Staleness
    def __init__(self, status: _Optional[_Union[ItemStatus, _Mapping]] = ..., found: bool = ..., entry: _Optional[_Union[_common_pb2.Entry, _Mapping]] = ..., staleness: _Optional[_Union[_common_pb2.Staleness, _Mapping]] = ...) -> None: ...

class BatchGetResponse(_message.Message):
    __slots__ = ("header", "items")
    HEADER_FIELD_NUMBER: _ClassVar[int]
    ITEMS_FIELD_NUMBER: _ClassVar[int]
    header: _common_pb2.Header
    items: _containers.RepeatedCompositeFieldContainer[BatchGetItem]
    def __init__(self, header: _Optional[_Union[_common_pb2.Header, _Mapping]] = ..., items: _Optional[_Iterable[_Union[BatchGetItem, _Mapping]]] = ...) -> None: ...

class BatchWriteItem(_message.Message):
    __slots__ = ("put", "delete", "increment", "expiring_increment", "condition", "seq")
    PUT_FIELD_NUMBER: _ClassVar[int]
    DELETE_FIELD_NUMBER: _ClassVar[int]
    INCREMENT_FIELD_NUMBER: _ClassVar[int]
    EXPIRING_INCREMENT_FIELD_NUMBER: _ClassVar[int]
    CONDITION_FIELD_NUMBER: _ClassVar[int]
    SEQ_FIELD_NUMBER: _ClassVar[int]
    put: TxnPut
    delete: TxnDelete
    increment: TxnIncrement
    expiring_increment: TxnExpiringIncrement
    condition: _common_pb2.Condition
    seq: int
    def __init__(self, put: _Optional[_Union[TxnPut, _Mapping]] = ..., delete: _Optional[_Union[TxnDelete, _Mapping]] = ..., increment: _Optional[_Union[TxnIncrement, _Mapping]] = ..., expiring_increment: _Optional[_Union[TxnExpiringIncrement, _Mapping]] = ..., condition: _Optional[_Union[_common_pb2.Condition, _Mapping]] = ..., seq: _Optional[int] = ...) -> None: ...

class BatchWriteRequest(_message.Message):
    __slots__ = ("keyspace", "items", "session", "direct")
    KEYSPACE_FIELD_NUMBER: _ClassVar[int]
    ITEMS_FIELD_NUMBER: _ClassVar[int]
    SESSION_FIELD_NUMBER: _ClassVar[int]
    DIRECT_FIELD_NUMBER: _ClassVar[int]
    keyspace: str
    items: _containers.RepeatedCompositeFieldContainer[BatchWriteItem]
    session: _common_pb2.SessionTag
    direct: bool
    def __init__(self, keyspace: _Optional[str] = ..., items: _Optional[_Iterable[_Union[BatchWriteItem, _Mapping]]] = ..., session: _Optional[_Union[_common_pb2.SessionTag, _Mapping]] = ..., direct: bool = ...) -> None: ...

class BatchWriteResult(_message.Message):
    __slots__ = ("status", "applied", "current", "previous", "revision", "range_id", "count", "value")
    STATUS_FIELD_NUMBER: _ClassVar[int]
    APPLIED_FIELD_NUMBER: _ClassVar[int]
    CURRENT_FIELD_NUMBER: _ClassVar[int]
    PREVIOUS_FIELD_NUMBER: _ClassVar[int]
    REVISION_FIELD_NUMBER: _ClassVar[int]
    RANGE_ID_FIELD_NUMBER: _ClassVar[int]
    COUNT_FIELD_NUMBER: _ClassVar[int]
    VALUE_FIELD_NUMBER: _ClassVar[int]
    status: ItemStatus
    applied: bool
    current: _common_pb2.Entry
    previous: _common_pb2.Entry
    revision: int
    range_id: int
    count: int
    value: int
    def __init__(self, status: _Optional[_Union[ItemStatus, _Mapping]] = ..., applied: bool = ..., current: _Optional[_Union[_common_pb2.Entry, _Mapping]] = ..., previous: _Optional[_Union[_common_pb2.Entry, _Mapping]] = ..., revision: _Optional[int] = ..., range_id: _Optional[int] = ..., count: _Optional[int] = ..., value: _Optional[int] = ...) -> None: ...

class BatchWriteResponse(_message.Message):
    __slots__ = ("header", "results")
    HEADER_FIELD_NUMBER: _ClassVar[int]
    RESULTS_FIELD_NUMBER: _ClassVar[int]
    header: _common_pb2.Header
    results: _containers.RepeatedCompositeFieldContainer[BatchWriteResult]
    def __init__(self, header: _Optional[_Union[_common_pb2.Header, _Mapping]] = ..., results: _Optional[_Iterable[_Union[BatchWriteResult, _Mapping]]] = ...) -> None: ...

class ScanRequest(_message.Message):
    __slots__ = ("keyspace", "start", "end", "prefix", "read", "limit", "keys_only", "reverse", "resume_token", "range_id", "direct", "page_keys", "snapshot")
    KEYSPACE_FIELD_NUMBER: _ClassVar[int]
    START_FIELD_NUMBER: _ClassVar[int]
    END_FIELD_NUMBER: _ClassVar[int]
    PREFIX_FIELD_NUMBER: _ClassVar[int]
    READ_FIELD_NUMBER: _ClassVar[int]
    LIMIT_FIELD_NUMBER: _ClassVar[int]
    KEYS_ONLY_FIELD_NUMBER: _ClassVar[int]
    REVERSE_FIELD_NUMBER: _ClassVar[int]
    RESUME_TOKEN_FIELD_NUMBER: _ClassVar[int]
    RANGE_ID_FIELD_NUMBER: _ClassVar[int]
    DIRECT_FIELD_NUMBER: _ClassVar[int]
    PAGE_KEYS_FIELD_NUMBER: _ClassVar[int]
    SNAPSHOT_FIELD_NUMBER: _ClassVar[int]
    keyspace: str
    start: bytes
    end: bytes
    prefix: bytes
    read: _common_pb2.ReadOptions
    limit: int
    keys_only: bool
    reverse: bool
    resume_token: bytes
    range_id: int
    direct: bool
    page_keys: int
    snapshot: bool
    def __init__(self, keyspace: _Optional[str] = ..., start: _Optional[bytes] = ..., end: _Optional[bytes] = ..., prefix: _Optional[bytes] = ..., read: _Optional[_Union[_common_pb2.ReadOptions, _Mapping]] = ..., limit: _Optional[int] = ..., keys_only: bool = ..., reverse: bool = ..., resume_token: _Optional[bytes] = ..., range_id: _Optional[int] = ..., direct: bool = ..., page_keys: _Optional[int] = ..., snapshot: bool = ...) -> None: ...

class ScanResponse(_message.Message):
    __slots__ = ("header", "entries", "resume_token", "points", "staleness", "now_ms", "watch_token", "snapshot")
    HEADER_FIELD_NUMBER: _ClassVar[int]
    ENTRIES_FIELD_NUMBER: _ClassVar[int]
    RESUME_TOKEN_FIELD_NUMBER: _ClassVar[int]
    POINTS_FIELD_NUMBER: _ClassVar[int]
    STALENESS_FIELD_NUMBER: _ClassVar[int]
    NOW_MS_FIELD_NUMBER: _ClassVar[int]
    WATCH_TOKEN_FIELD_NUMBER: _ClassVar[int]
    SNAPSHOT_FIELD_NUMBER: _ClassVar[int]
    header: _common_pb2.Header
    entries: _containers.RepeatedCompositeFieldContainer[_common_pb2.Entry]
    resume_token: bytes
    points: _containers.RepeatedCompositeFieldContainer[_common_pb2.ReadPoint]
    staleness: _common_pb2.Staleness
    now_ms: _containers.RepeatedScalarFieldContainer[int]
    watch_token: bytes
    snapshot: bool
    def __init__(self, header: _Optional[_Union[_common_pb2.Header, _Mapping]] = ..., entries: _Optional[_Iterable[_Union[_common_pb2.Entry, _Mapping]]] = ..., resume_token: _Optional[bytes] = ..., points: _Optional[_Iterable[_Union[_common_pb2.ReadPoint, _Mapping]]] = ..., staleness: _Optional[_Union[_common_pb2.Staleness, _Mapping]] = ..., now_ms: _Optional[_Iterable[int]] = ..., watch_token: _Optional[bytes] = ..., snapshot: bool = ...) -> None: ...

class WatchRequest(_message.Message):
    __slots__ = ("create", "cancel", "progress")
    CREATE_FIELD_NUMBER: _ClassVar[int]
    CANCEL_FIELD_NUMBER: _ClassVar[int]
    PROGRESS_FIELD_NUMBER: _ClassVar[int]
    create: WatchCreate
    cancel: WatchCancel
    progress: WatchProgress
    def __init__(self, create: _Optional[_Union[WatchCreate, _Mapping]] = ..., cancel: _Optional[_Union[WatchCancel, _Mapping]] = ..., progress: _Optional[_Union[WatchProgress, _Mapping]] = ...) -> None: ...

class WatchCreate(_message.Message):
    __slots__ = ("watch_id", "keyspace", "key", "prefix", "from_revision", "resume_token", "previous", "no_puts", "no_deletes", "range_id", "direct", "parts")
    WATCH_ID_FIELD_NUMBER: _ClassVar[int]
    KEYSPACE_FIELD_NUMBER: _ClassVar[int]
    KEY_FIELD_NUMBER: _ClassVar[int]
    PREFIX_FIELD_NUMBER: _ClassVar[int]
    FROM_REVISION_FIELD_NUMBER: _ClassVar[int]
    RESUME_TOKEN_FIELD_NUMBER: _ClassVar[int]
    PREVIOUS_FIELD_NUMBER: _ClassVar[int]
    NO_PUTS_FIELD_NUMBER: _ClassVar[int]
    NO_DELETES_FIELD_NUMBER: _ClassVar[int]
    RANGE_ID_FIELD_NUMBER: _ClassVar[int]
    DIRECT_FIELD_NUMBER: _ClassVar[int]
    PARTS_FIELD_NUMBER: _ClassVar[int]
    watch_id: int
    keyspace: str
    key: bytes
    prefix: bool
    from_revision: int
    resume_token: bytes
    previous: bool
    no_puts: bool
    no_deletes: bool
    range_id: int
    direct: bool
    parts: bool
    def __init__(self, watch_id: _Optional[int] = ..., keyspace: _Optional[str] = ..., key: _Optional[bytes] = ..., prefix: bool = ..., from_revision: _Optional[int] = ..., resume_token: _Optional[bytes] = ..., previous: bool = ..., no_puts: bool = ..., no_deletes: bool = ..., range_id: _Optional[int] = ..., direct: bool = ..., parts: bool = ...) -> None: ...

class WatchCancel(_message.Message):
    __slots__ = ("watch_id",)
    WATCH_ID_FIELD_NUMBER: _ClassVar[int]
    watch_id: int
    def __init__(self, watch_id: _Optional[int] = ...) -> None: ...

class WatchProgress(_message.Message):
    __slots__ = ()
    def __init__(self) -> None: ...

class WatchEvent(_message.Message):
    __slots__ = ("kind", "entry", "previous")
    class Kind(int, metaclass=_enum_type_wrapper.EnumTypeWrapper):
        __slots__ = ()
        KIND_UNSPECIFIED: _ClassVar[WatchEvent.Kind]
        KIND_PUT: _ClassVar[WatchEvent.Kind]
        KIND_DELETE: _ClassVar[WatchEvent.Kind]
    KIND_UNSPECIFIED: WatchEvent.Kind
    KIND_PUT: WatchEvent.Kind
    KIND_DELETE: WatchEvent.Kind
    KIND_FIELD_NUMBER: _ClassVar[int]
    ENTRY_FIELD_NUMBER: _ClassVar[int]
    PREVIOUS_FIELD_NUMBER: _ClassVar[int]
    kind: WatchEvent.Kind
    entry: _common_pb2.Entry
    previous: _common_pb2.Entry
    def __init__(self, kind: _Optional[_Union[WatchEvent.Kind, str]] = ..., entry: _Optional[_Union[_common_pb2.Entry, _Mapping]] = ..., previous: _Optional[_Union[_common_pb2.Entry, _Mapping]] = ...) -> None: ...

class WatchResponse(_message.Message):
    __slots__ = ("watch_id", "header", "created", "canceled", "cancel_error", "events", "resume_token", "progress", "more")
    WATCH_ID_FIELD_NUMBER: _ClassVar[int]
    HEADER_FIELD_NUMBER: _ClassVar[int]
    CREATED_FIELD_NUMBER: _ClassVar[int]
    CANCELED_FIELD_NUMBER: _ClassVar[int]
    CANCEL_ERROR_FIELD_NUMBER: _ClassVar[int]
    EVENTS_FIELD_NUMBER: _ClassVar[int]
    RESUME_TOKEN_FIELD_NUMBER: _ClassVar[int]
    PROGRESS_FIELD_NUMBER: _ClassVar[int]
    MORE_FIELD_NUMBER: _ClassVar[int]
    watch_id: int
    header: _common_pb2.Header
    created: bool
    canceled: bool
    cancel_error: _common_pb2.ErrorInfo
    events: _containers.RepeatedCompositeFieldContainer[WatchEvent]
    resume_token: bytes
    progress: bool
    more: bool
    def __init__(self, watch_id: _Optional[int] = ..., header: _Optional[_Union[_common_pb2.Header, _Mapping]] = ..., created: bool = ..., canceled: bool = ..., cancel_error: _Optional[_Union[_common_pb2.ErrorInfo, _Mapping]] = ..., events: _Optional[_Iterable[_Union[WatchEvent, _Mapping]]] = ..., resume_token: _Optional[bytes] = ..., progress: bool = ..., more: bool = ...) -> None: ...
