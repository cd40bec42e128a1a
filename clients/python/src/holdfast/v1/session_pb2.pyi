from holdfast.v1 import common_pb2 as _common_pb2
from google.protobuf.internal import containers as _containers
from google.protobuf import descriptor as _descriptor
from google.protobuf import message as _message
from typing import ClassVar as _ClassVar, Iterable as _Iterable, Mapping as _Mapping, Optional as _Optional, Union as _Union

DESCRIPTOR: _descriptor.FileDescriptor

class SessionOpenRequest(_message.Message):
    __slots__ = ("keyspace", "range_id", "client_id", "key", "lease_id")
    KEYSPACE_FIELD_NUMBER: _ClassVar[int]
    RANGE_ID_FIELD_NUMBER: _ClassVar[int]
    CLIENT_ID_FIELD_NUMBER: _ClassVar[int]
    KEY_FIELD_NUMBER: _ClassVar[int]
    LEASE_ID_FIELD_NUMBER: _ClassVar[int]
    keyspace: str
    range_id: int
    client_id: bytes
    key: bytes
    lease_id: int
    def __init__(self, keyspace: _Optional[str] = ..., range_id: _Optional[int] = ..., client_id: _Optional[bytes] = ..., key: _Optional[bytes] = ..., lease_id: _Optional[int] = ...) -> None: ...

class SessionOpenResponse(_message.Message):
    __slots__ = ("header", "idle_max_ms")
    HEADER_FIELD_NUMBER: _ClassVar[int]
    IDLE_MAX_MS_FIELD_NUMBER: _ClassVar[int]
    header: _common_pb2.Header
    idle_max_ms: int
    def __init__(self, header: _Optional[_Union[_common_pb2.Header, _Mapping]] = ..., idle_max_ms: _Optional[int] = ...) -> None: ...

class SessionKeepAliveRequest(_message.Message):
    __slots__ = ("keyspace", "range_id", "client_id", "watermark")
    KEYSPACE_FIELD_NUMBER: _ClassVar[int]
    RANGE_ID_FIELD_NUMBER: _ClassVar[int]
    CLIENT_ID_FIELD_NUMBER: _ClassVar[int]
    WATERMARK_FIELD_NUMBER: _ClassVar[int]
    keyspace: str
    range_id: int
    client_id: bytes
    watermark: int
    def __init__(self, keyspace: _Optional[str] = ..., range_id: _Optional[int] = ..., client_id: _Optional[bytes] = ..., watermark: _Optional[int] = ...) -> None: ...

class SessionKeepAliveResponse(_message.Message):
    __slots__ = ("header",)
    HEADER_FIELD_NUMBER: _ClassVar[int]
    header: _common_pb2.Header
    def __init__(self, header: _Optional[_Union[_common_pb2.Header, _Mapping]] = ...) -> None: ...

class SessionCloseRequest(_message.Message):
    __slots__ = ("keyspace", "range_id", "client_id")
    KEYSPACE_FIELD_NUMBER: _ClassVar[int]
    RANGE_ID_FIELD_NUMBER: _ClassVar[int]
    CLIENT_ID_FIELD_NUMBER: _ClassVar[int]
    keyspace: str
    range_id: int
    client_id: bytes
    def __init__(self, keyspace: _Optional[str] = ..., range_id: _Optional[int] = ..., client_id: _Optional[bytes] = ...) -> None: ...

class SessionCloseResponse(_message.Message):
    __slots__ = ("header",)
    HEADER_FIELD_NUMBER: _ClassVar[int]
    header: _common_pb2.Header
    def __init__(self, header: _Optional[_Union[_common_pb2.Header, _Mapping]] = ...) -> None: ...

class LeaseGrantRequest(_message.Message):
    __slots__ = ("keyspace", "ttl_ms", "key", "lease_id", "session")
    KEYSPACE_FIELD_NUMBER: _ClassVar[int]
    TTL_MS_FIELD_NUMBER: _ClassVar[int]
    KEY_FIELD_NUMBER: _ClassVar[int]
    LEASE_ID_FIELD_NUMBER: _ClassVar[int]
    SESSION_FIELD_NUMBER: _ClassVar[int]
    keyspace: str
    ttl_ms: int
    key: bytes
    lease_id: int
    session: _common_pb2.SessionTag
    def __init__(self, keyspace: _Optional[str] = ..., ttl_ms: _Optional[int] = ..., key: _Optional[bytes] = ..., lease_id: _Optional[int] = ..., session: _Optional[_Union[_common_pb2.SessionTag, _Mapping]] = ...) -> None: ...

class LeaseGrantResponse(_message.Message):
    __slots__ = ("header", "lease_id", "ttl_ms")
    HEADER_FIELD_NUMBER: _ClassVar[int]
    LEASE_ID_FIELD_NUMBER: _ClassVar[int]
    TTL_MS_FIELD_NUMBER: _ClassVar[int]
    header: _common_pb2.Header
    lease_id: int
    ttl_ms: int
    def __init__(self, header: _Optional[_Union[_common_pb2.Header, _Mapping]] = ..., lease_id: _Optional[int] = ..., ttl_ms: _Optional[int] = ...) -> None: ...

class LeaseKeepAliveRequest(_message.Message):
    __slots__ = ("keyspace", "lease_id")
    KEYSPACE_FIELD_NUMBER: _ClassVar[int]
    LEASE_ID_FIELD_NUMBER: _ClassVar[int]
    keyspace: str
    lease_id: int
    def __init__(self, keyspace: _Optional[str] = ..., lease_id: _Optional[int] = ...) -> None: ...

class LeaseKeepAliveResponse(_message.Message):
    __slots__ = ("header", "lease_id", "ttl_ms", "error")
    HEADER_FIELD_NUMBER: _ClassVar[int]
    LEASE_ID_FIELD_NUMBER: _ClassVar[int]
    TTL_MS_FIELD_NUMBER: _ClassVar[int]
    ERROR_FIELD_NUMBER: _ClassVar[int]
    header: _common_pb2.Header
    lease_id: int
    ttl_ms: int
    error: _common_pb2.ErrorInfo
    def __init__(self, header: _Optional[_Union[_common_pb2.Header, _Mapping]] = ..., lease_id: _Optional[int] = ..., ttl_ms: _Optional[int] = ..., error: _Optional[_Union[_common_pb2.ErrorInfo, _Mapping]] = ...) -> None: ...

class LeaseRevokeRequest(_message.Message):
    __slots__ = ("keyspace", "lease_id", "session")
    KEYSPACE_FIELD_NUMBER: _ClassVar[int]
    LEASE_ID_FIELD_NUMBER: _ClassVar[int]
    SESSION_FIELD_NUMBER: _ClassVar[int]
    keyspace: str
    lease_id: int
    session: _common_pb2.SessionTag
    def __init__(self, keyspace: _Optional[str] = ..., lease_id: _Optional[int] = ..., session: _Optional[_Union[_common_pb2.SessionTag, _Mapping]] = ...) -> None: ...

class LeaseRevokeResponse(_message.Message):
    __slots__ = ("header", "deleted")
    HEADER_FIELD_NUMBER: _ClassVar[int]
    DELETED_FIELD_NUMBER: _ClassVar[int]
    header: _common_pb2.Header
    deleted: int
    def __init__(self, header: _Optional[_Union[_common_pb2.Header, _Mapping]] = ..., deleted: _Optional[int] = ...) -> None: ...

class LeaseTimeToLiveRequest(_message.Message):
    __slots__ = ("keyspace", "lease_id", "keys")
    KEYSPACE_FIELD_NUMBER: _ClassVar[int]
    LEASE_ID_FIELD_NUMBER: _ClassVar[int]
    KEYS_FIELD_NUMBER: _ClassVar[int]
    keyspace: str
    lease_id: int
    keys: bool
    def __init__(self, keyspace: _Optional[str] = ..., lease_id: _Optional[int] = ..., keys: bool = ...) -> None: ...

class LeaseTimeToLiveResponse(_message.Message):
    __slots__ = ("header", "found", "granted_ttl_ms", "remaining_ttl_ms", "keys")
    HEADER_FIELD_NUMBER: _ClassVar[int]
    FOUND_FIELD_NUMBER: _ClassVar[int]
    GRANTED_TTL_MS_FIELD_NUMBER: _ClassVar[int]
    REMAINING_TTL_MS_FIELD_NUMBER: _ClassVar[int]
    KEYS_FIELD_NUMBER: _ClassVar[int]
    header: _common_pb2.Header
    found: bool
    granted_ttl_ms: int
    remaining_ttl_ms: int
    keys: _containers.RepeatedScalarFieldContainer[bytes]
    def __init__(self, header: _Optional[_Union[_common_pb2.Header, _Mapping]] = ..., found: bool = ..., granted_ttl_ms: _Optional[int] = ..., remaining_ttl_ms: _Optional[int] = ..., keys: _Optional[_Iterable[bytes]] = ...) -> None: ...

class LockAcquireRequest(_message.Message):
    __slots__ = ("keyspace", "name", "owner", "ttl_ms", "wait", "value")
    KEYSPACE_FIELD_NUMBER: _ClassVar[int]
    NAME_FIELD_NUMBER: _ClassVar[int]
    OWNER_FIELD_NUMBER: _ClassVar[int]
    TTL_MS_FIELD_NUMBER: _ClassVar[int]
    WAIT_FIELD_NUMBER: _ClassVar[int]
    VALUE_FIELD_NUMBER: _ClassVar[int]
    keyspace: str
    name: bytes
    owner: bytes
    ttl_ms: int
    wait: bool
    value: bytes
    def __init__(self, keyspace: _Optional[str] = ..., name: _Optional[bytes] = ..., owner: _Optional[bytes] = ..., ttl_ms: _Optional[int] = ..., wait: bool = ..., value: _Optional[bytes] = ...) -> None: ...

class LockAcquireResponse(_message.Message):
    __slots__ = ("header", "acquired", "fencing_token", "state")
    HEADER_FIELD_NUMBER: _ClassVar[int]
    ACQUIRED_FIELD_NUMBER: _ClassVar[int]
    FENCING_TOKEN_FIELD_NUMBER: _ClassVar[int]
    STATE_FIELD_NUMBER: _ClassVar[int]
    header: _common_pb2.Header
    acquired: bool
    fencing_token: int
    state: LockState
    def __init__(self, header: _Optional[_Union[_common_pb2.Header, _Mapping]] = ..., acquired: bool = ..., fencing_token: _Optional[int] = ..., state: _Optional[_Union[LockState, _Mapping]] = ...) -> None: ...

class LockKeepAliveRequest(_message.Message):
    __slots__ = ("keyspace", "name", "owner", "fencing_token")
    KEYSPACE_FIELD_NUMBER: _ClassVar[int]
    NAME_FIELD_NUMBER: _ClassVar[int]
    OWNER_FIELD_NUMBER: _ClassVar[int]
    FENCING_TOKEN_FIELD_NUMBER: _ClassVar[int]
    keyspace: str
    name: bytes
    owner: bytes
    fencing_token: int
    def __init__(self, keyspace: _Optional[str] = ..., name: _Optional[bytes] = ..., owner: _Optional[bytes] = ..., fencing_token: _Optional[int] = ...) -> None: ...

class LockKeepAliveResponse(_message.Message):
    __slots__ = ("header", "ttl_ms")
    HEADER_FIELD_NUMBER: _ClassVar[int]
    TTL_MS_FIELD_NUMBER: _ClassVar[int]
    header: _common_pb2.Header
    ttl_ms: int
    def __init__(self, header: _Optional[_Union[_common_pb2.Header, _Mapping]] = ..., ttl_ms: _Optional[int] = ...) -> None: ...

class LockReleaseRequest(_message.Message):
    __slots__ = ("keyspace", "name", "owner", "fencing_token")
    KEYSPACE_FIELD_NUMBER: _ClassVar[int]
    NAME_FIELD_NUMBER: _ClassVar[int]
    OWNER_FIELD_NUMBER: _ClassVar[int]
    FENCING_TOKEN_FIELD_NUMBER: _ClassVar[int]
    keyspace: str
    name: bytes
    owner: bytes
    fencing_token: int
    def __init__(self, keyspace: _Optional[str] = ..., name: _Optional[bytes] = ..., owner: _Optional[bytes] = ..., fencing_token: _Optional[int] = ...) -> None: ...

class LockReleaseResponse(_message.Message):
    __slots__ = ("header", "released")
    HEADER_FIELD_NUMBER: _ClassVar[int]
    RELEASED_FIELD_NUMBER: _ClassVar[int]
    header: _common_pb2.Header
    released: bool
    def __init__(self, header: _Optional[_Union[_common_pb2.Header, _Mapping]] = ..., released: bool = ...) -> None: ...

class LockInspectRequest(_message.Message):
    __slots__ = ("keyspace", "name", "read")
    KEYSPACE_FIELD_NUMBER: _ClassVar[int]
    NAME_FIELD_NUMBER: _ClassVar[int]
    READ_FIELD_NUMBER: _ClassVar[int]
    keyspace: str
    name: bytes
    read: _common_pb2.ReadOptions
    def __init__(self, keyspace: _Optional[str] = ..., name: _Optional[bytes] = ..., read: _Optional[_Union[_common_pb2.ReadOptions, _Mapping]] = ...) -> None: ...

class LockState(_message.Message):
    __slots__ = ("held", "owner", "fencing_token", "remaining_ttl_ms", "value", "waiters")
    HELD_FIELD_NUMBER: _ClassVar[int]
    OWNER_FIELD_NUMBER: _ClassVar[int]
    FENCING_TOKEN_FIELD_NUMBER: _ClassVar[int]
    REMAINING_TTL_MS_FIELD_NUMBER: _ClassVar[int]
    VALUE_FIELD_NUMBER: _ClassVar[int]
    WAITERS_FIELD_NUMBER: _ClassVar[int]
    held: bool
    owner: bytes
    fencing_token: int
    remaining_ttl_ms: int
    value: bytes
    waiters: int
    def __init__(self, held: bool = ..., owner: _Optional[bytes] = ..., fencing_token: _Optional[int] = ..., remaining_ttl_ms: _Optional[int] = ..., value: _Optional[bytes] = ..., waiters: _Optional[int] = ...) -> None: ...

class LockInspectResponse(_message.Message):
    __slots__ = ("header", "state")
    HEADER_FIELD_NUMBER: _ClassVar[int]
    STATE_FIELD_NUMBER: _ClassVar[int]
    header: _common_pb2.Header
    state: LockState
    def __init__(self, header: _Optional[_Union[_common_pb2.Header, _Mapping]] = ..., state: _Optional[_Union[LockState, _Mapping]] = ...) -> None: ...
