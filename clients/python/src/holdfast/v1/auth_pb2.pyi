from google.protobuf.internal import containers as _containers
from google.protobuf.internal import enum_type_wrapper as _enum_type_wrapper
from google.protobuf import descriptor as _descriptor
from google.protobuf import message as _message
from typing import ClassVar as _ClassVar, Iterable as _Iterable, Mapping as _Mapping, Optional as _Optional, Union as _Union

DESCRIPTOR: _descriptor.FileDescriptor

class ImportMode(int, metaclass=_enum_type_wrapper.EnumTypeWrapper):
    __slots__ = ()
    IMPORT_MODE_UNSPECIFIED: _ClassVar[ImportMode]
    IMPORT_MODE_MERGE: _ClassVar[ImportMode]
    IMPORT_MODE_REPLACE: _ClassVar[ImportMode]
IMPORT_MODE_UNSPECIFIED: ImportMode
IMPORT_MODE_MERGE: ImportMode
IMPORT_MODE_REPLACE: ImportMode

class LoginRequest(_message.Message):
    __slots__ = ("name", "password")
    NAME_FIELD_NUMBER: _ClassVar[int]
    PASSWORD_FIELD_NUMBER: _ClassVar[int]
    name: str
    password: str
    def __init__(self, name: _Optional[str] = ..., password: _Optional[str] = ...) -> None: ...

class LoginResponse(_message.Message):
    __slots__ = ("token", "expires_in_ms")
    TOKEN_FIELD_NUMBER: _ClassVar[int]
    EXPIRES_IN_MS_FIELD_NUMBER: _ClassVar[int]
    token: str
    expires_in_ms: int
    def __init__(self, token: _Optional[str] = ..., expires_in_ms: _Optional[int] = ...) -> None: ...

class WhoamiRequest(_message.Message):
    __slots__ = ("keyspace",)
    KEYSPACE_FIELD_NUMBER: _ClassVar[int]
    keyspace: str
    def __init__(self, keyspace: _Optional[str] = ...) -> None: ...

class WhoamiResponse(_message.Message):
    __slots__ = ("enabled", "user", "proof", "roles", "administers", "permission", "tenant")
    ENABLED_FIELD_NUMBER: _ClassVar[int]
    USER_FIELD_NUMBER: _ClassVar[int]
    PROOF_FIELD_NUMBER: _ClassVar[int]
    ROLES_FIELD_NUMBER: _ClassVar[int]
    ADMINISTERS_FIELD_NUMBER: _ClassVar[int]
    PERMISSION_FIELD_NUMBER: _ClassVar[int]
    TENANT_FIELD_NUMBER: _ClassVar[int]
    enabled: bool
    user: str
    proof: str
    roles: _containers.RepeatedScalarFieldContainer[str]
    administers: bool
    permission: Permission
    tenant: str
    def __init__(self, enabled: bool = ..., user: _Optional[str] = ..., proof: _Optional[str] = ..., roles: _Optional[_Iterable[str]] = ..., administers: bool = ..., permission: _Optional[_Union[Permission, _Mapping]] = ..., tenant: _Optional[str] = ...) -> None: ...

class Permission(_message.Message):
    __slots__ = ("keyspace", "prefix", "read", "write", "watch", "lock", "admin", "backup")
    KEYSPACE_FIELD_NUMBER: _ClassVar[int]
    PREFIX_FIELD_NUMBER: _ClassVar[int]
    READ_FIELD_NUMBER: _ClassVar[int]
    WRITE_FIELD_NUMBER: _ClassVar[int]
    WATCH_FIELD_NUMBER: _ClassVar[int]
    LOCK_FIELD_NUMBER: _ClassVar[int]
    ADMIN_FIELD_NUMBER: _ClassVar[int]
    BACKUP_FIELD_NUMBER: _ClassVar[int]
    keyspace: str
    prefix: bytes
    read: bool
    write: bool
    watch: bool
    lock: bool
    admin: bool
    backup: bool
    def __init__(self, keyspace: _Optional[str] = ..., prefix: _Optional[bytes] = ..., read: bool = ..., write: bool = ..., watch: bool = ..., lock: bool = ..., admin: bool = ..., backup: bool = ...) -> None: ...

class Role(_message.Message):
    __slots__ = ("name", "permissions")
    NAME_FIELD_NUMBER: _ClassVar[int]
    PERMISSIONS_FIELD_NUMBER: _ClassVar[int]
    name: str
    permissions: _containers.RepeatedCompositeFieldContainer[Permission]
    def __init__(self, name: _Optional[str] = ..., permissions: _Optional[_Iterable[_Union[Permission, _Mapping]]] = ...) -> None: ...

class User(_message.Message):
    __slots__ = ("name", "roles", "has_password", "keys")
    NAME_FIELD_NUMBER: _ClassVar[int]
    ROLES_FIELD_NUMBER: _ClassVar[int]
    HAS_PASSWORD_FIELD_NUMBER: _ClassVar[int]
    KEYS_FIELD_NUMBER: _ClassVar[int]
    name: str
    roles: _containers.RepeatedScalarFieldContainer[str]
    has_password: bool
    keys: _containers.RepeatedCompositeFieldContainer[ApiKey]
    def __init__(self, name: _Optional[str] = ..., roles: _Optional[_Iterable[str]] = ..., has_password: bool = ..., keys: _Optional[_Iterable[_Union[ApiKey, _Mapping]]] = ...) -> None: ...

class ApiKey(_message.Message):
    __slots__ = ("id", "note", "created_at_ms")
    ID_FIELD_NUMBER: _ClassVar[int]
    NOTE_FIELD_NUMBER: _ClassVar[int]
    CREATED_AT_MS_FIELD_NUMBER: _ClassVar[int]
    id: str
    note: str
    created_at_ms: int
    def __init__(self, id: _Optional[str] = ..., note: _Optional[str] = ..., created_at_ms: _Optional[int] = ...) -> None: ...

class Tenant(_message.Message):
    __slots__ = ("name", "server_names", "client_ca", "revoked", "certificate", "private_key", "connections_max", "revision", "id", "lacks_private_key", "expires_at_s", "owner", "requires_address")
    NAME_FIELD_NUMBER: _ClassVar[int]
    SERVER_NAMES_FIELD_NUMBER: _ClassVar[int]
    CLIENT_CA_FIELD_NUMBER: _ClassVar[int]
    REVOKED_FIELD_NUMBER: _ClassVar[int]
    CERTIFICATE_FIELD_NUMBER: _ClassVar[int]
    PRIVATE_KEY_FIELD_NUMBER: _ClassVar[int]
    CONNECTIONS_MAX_FIELD_NUMBER: _ClassVar[int]
    REVISION_FIELD_NUMBER: _ClassVar[int]
    ID_FIELD_NUMBER: _ClassVar[int]
    LACKS_PRIVATE_KEY_FIELD_NUMBER: _ClassVar[int]
    EXPIRES_AT_S_FIELD_NUMBER: _ClassVar[int]
    OWNER_FIELD_NUMBER: _ClassVar[int]
    REQUIRES_ADDRESS_FIELD_NUMBER: _ClassVar[int]
    name: str
    server_names: _containers.RepeatedScalarFieldContainer[str]
    client_ca: bytes
    revoked: bytes
    certificate: bytes
    private_key: bytes
    connections_max: int
    revision: int
    id: int
    lacks_private_key: bool
    expires_at_s: int
    owner: str
    requires_address: bool
    def __init__(self, name: _Optional[str] = ..., server_names: _Optional[_Iterable[str]] = ..., client_ca: _Optional[bytes] = ..., revoked: _Optional[bytes] = ..., certificate: _Optional[bytes] = ..., private_key: _Optional[bytes] = ..., connections_max: _Optional[int] = ..., revision: _Optional[int] = ..., id: _Optional[int] = ..., lacks_private_key: bool = ..., expires_at_s: _Optional[int] = ..., owner: _Optional[str] = ..., requires_address: bool = ...) -> None: ...

class PutTenant(_message.Message):
    __slots__ = ("tenant", "validate_only")
    TENANT_FIELD_NUMBER: _ClassVar[int]
    VALIDATE_ONLY_FIELD_NUMBER: _ClassVar[int]
    tenant: Tenant
    validate_only: bool
    def __init__(self, tenant: _Optional[_Union[Tenant, _Mapping]] = ..., validate_only: bool = ...) -> None: ...

class ListUsersRequest(_message.Message):
    __slots__ = ()
    def __init__(self) -> None: ...

class ListUsersResponse(_message.Message):
    __slots__ = ("enabled", "users", "roles", "tenants", "removed_tenants")
    ENABLED_FIELD_NUMBER: _ClassVar[int]
    USERS_FIELD_NUMBER: _ClassVar[int]
    ROLES_FIELD_NUMBER: _ClassVar[int]
    TENANTS_FIELD_NUMBER: _ClassVar[int]
    REMOVED_TENANTS_FIELD_NUMBER: _ClassVar[int]
    enabled: bool
    users: _containers.RepeatedCompositeFieldContainer[User]
    roles: _containers.RepeatedCompositeFieldContainer[Role]
    tenants: _containers.RepeatedCompositeFieldContainer[Tenant]
    removed_tenants: _containers.RepeatedScalarFieldContainer[str]
    def __init__(self, enabled: bool = ..., users: _Optional[_Iterable[_Union[User, _Mapping]]] = ..., roles: _Optional[_Iterable[_Union[Role, _Mapping]]] = ..., tenants: _Optional[_Iterable[_Union[Tenant, _Mapping]]] = ..., removed_tenants: _Optional[_Iterable[str]] = ...) -> None: ...

class ChangeUsersRequest(_message.Message):
    __slots__ = ("enabled", "add_user", "delete_user", "set_password", "grant_role", "revoke_role", "add_role", "delete_role", "grant", "revoke", "add_key", "delete_key", "renew_token_key", "put_tenant", "delete_tenant")
    ENABLED_FIELD_NUMBER: _ClassVar[int]
    ADD_USER_FIELD_NUMBER: _ClassVar[int]
    DELETE_USER_FIELD_NUMBER: _ClassVar[int]
    SET_PASSWORD_FIELD_NUMBER: _ClassVar[int]
    GRANT_ROLE_FIELD_NUMBER: _ClassVar[int]
    REVOKE_ROLE_FIELD_NUMBER: _ClassVar[int]
    ADD_ROLE_FIELD_NUMBER: _ClassVar[int]
    DELETE_ROLE_FIELD_NUMBER: _ClassVar[int]
    GRANT_FIELD_NUMBER: _ClassVar[int]
    REVOKE_FIELD_NUMBER: _ClassVar[int]
    ADD_KEY_FIELD_NUMBER: _ClassVar[int]
    DELETE_KEY_FIELD_NUMBER: _ClassVar[int]
    RENEW_TOKEN_KEY_FIELD_NUMBER: _ClassVar[int]
    PUT_TENANT_FIELD_NUMBER: _ClassVar[int]
    DELETE_TENANT_FIELD_NUMBER: _ClassVar[int]
    enabled: bool
    add_user: AddUser
    delete_user: str
    set_password: SetPassword
    grant_role: UserRole
    revoke_role: UserRole
    add_role: str
    delete_role: str
    grant: RolePermission
    revoke: RolePermission
    add_key: AddKey
    delete_key: str
    renew_token_key: RenewTokenKey
    put_tenant: PutTenant
    delete_tenant: str
    def __init__(self, enabled: bool = ..., add_user: _Optional[_Union[AddUser, _Mapping]] = ..., delete_user: _Optional[str] = ..., set_password: _Optional[_Union[SetPassword, _Mapping]] = ..., grant_role: _Optional[_Union[UserRole, _Mapping]] = ..., revoke_role: _Optional[_Union[UserRole, _Mapping]] = ..., add_role: _Optional[str] = ..., delete_role: _Optional[str] = ..., grant: _Optional[_Union[RolePermission, _Mapping]] = ..., revoke: _Optional[_Union[RolePermission, _Mapping]] = ..., add_key: _Optional[_Union[AddKey, _Mapping]] = ..., delete_key: _Optional[str] = ..., renew_token_key: _Optional[_Union[RenewTokenKey, _Mapping]] = ..., put_tenant: _Optional[_Union[PutTenant, _Mapping]] = ..., delete_tenant: _Optional[str] = ...) -> None: ...

class AddUser(_message.Message):
    __slots__ = ("name", "password", "roles")
    NAME_FIELD_NUMBER: _ClassVar[int]
    PASSWORD_FIELD_NUMBER: _ClassVar[int]
    ROLES_FIELD_NUMBER: _ClassVar[int]
    name: str
    password: str
    roles: _containers.RepeatedScalarFieldContainer[str]
    def __init__(self, name: _Optional[str] = ..., password: _Optional[str] = ..., roles: _Optional[_Iterable[str]] = ...) -> None: ...

class SetPassword(_message.Message):
    __slots__ = ("name", "password")
    NAME_FIELD_NUMBER: _ClassVar[int]
    PASSWORD_FIELD_NUMBER: _ClassVar[int]
    name: str
    password: str
    def __init__(self, name: _Optional[str] = ..., password: _Optional[str] = ...) -> None: ...

class UserRole(_message.Message):
    __slots__ = ("user", "role")
    USER_FIELD_NUMBER: _ClassVar[int]
    ROLE_FIELD_NUMBER: _ClassVar[int]
    user: str
    role: str
    def __init__(self, user: _Optional[str] = ..., role: _Optional[str] = ...) -> None: ...

class RolePermission(_message.Message):
    __slots__ = ("role", "permission")
    ROLE_FIELD_NUMBER: _ClassVar[int]
    PERMISSION_FIELD_NUMBER: _ClassVar[int]
    role: str
    permission: Permission
    def __init__(self, role: _Optional[str] = ..., permission: _Optional[_Union[Permission, _Mapping]] = ...) -> None: ...

class RenewTokenKey(_message.Message):
    __slots__ = ("end_tokens",)
    END_TOKENS_FIELD_NUMBER: _ClassVar[int]
    end_tokens: bool
    def __init__(self, end_tokens: bool = ...) -> None: ...

class AddKey(_message.Message):
    __slots__ = ("user", "note")
    USER_FIELD_NUMBER: _ClassVar[int]
    NOTE_FIELD_NUMBER: _ClassVar[int]
    user: str
    note: str
    def __init__(self, user: _Optional[str] = ..., note: _Optional[str] = ...) -> None: ...

class ChangeUsersResponse(_message.Message):
    __slots__ = ("key",)
    KEY_FIELD_NUMBER: _ClassVar[int]
    key: str
    def __init__(self, key: _Optional[str] = ...) -> None: ...

class ExportUsersRequest(_message.Message):
    __slots__ = ("salvage", "private_keys")
    SALVAGE_FIELD_NUMBER: _ClassVar[int]
    PRIVATE_KEYS_FIELD_NUMBER: _ClassVar[int]
    salvage: bool
    private_keys: bool
    def __init__(self, salvage: bool = ..., private_keys: bool = ...) -> None: ...

class ExportUsersResponse(_message.Message):
    __slots__ = ("content", "users", "enabled", "tenants", "tenants_without_key")
    CONTENT_FIELD_NUMBER: _ClassVar[int]
    USERS_FIELD_NUMBER: _ClassVar[int]
    ENABLED_FIELD_NUMBER: _ClassVar[int]
    TENANTS_FIELD_NUMBER: _ClassVar[int]
    TENANTS_WITHOUT_KEY_FIELD_NUMBER: _ClassVar[int]
    content: bytes
    users: int
    enabled: bool
    tenants: _containers.RepeatedScalarFieldContainer[str]
    tenants_without_key: _containers.RepeatedScalarFieldContainer[str]
    def __init__(self, content: _Optional[bytes] = ..., users: _Optional[int] = ..., enabled: bool = ..., tenants: _Optional[_Iterable[str]] = ..., tenants_without_key: _Optional[_Iterable[str]] = ...) -> None: ...

class ImportUsersRequest(_message.Message):
    __slots__ = ("content", "mode", "validate_only")
    CONTENT_FIELD_NUMBER: _ClassVar[int]
    MODE_FIELD_NUMBER: _ClassVar[int]
    VALIDATE_ONLY_FIELD_NUMBER: _ClassVar[int]
    content: bytes
    mode: ImportMode
    validate_only: bool
    def __init__(self, content: _Optional[bytes] = ..., mode: _Optional[_Union[ImportMode, str]] = ..., validate_only: bool = ...) -> None: ...

class ImportUsersResponse(_message.Message):
    __slots__ = ("imported", "conflicts", "conflicting_tenants")
    IMPORTED_FIELD_NUMBER: _ClassVar[int]
    CONFLICTS_FIELD_NUMBER: _ClassVar[int]
    CONFLICTING_TENANTS_FIELD_NUMBER: _ClassVar[int]
    imported: bool
    conflicts: _containers.RepeatedScalarFieldContainer[str]
    conflicting_tenants: _containers.RepeatedScalarFieldContainer[str]
    def __init__(self, imported: bool = ..., conflicts: _Optional[_Iterable[str]] = ..., conflicting_tenants: _Optional[_Iterable[str]] = ...) -> None: ...
