//! The log commands that read and change the users, roles and permissions of an etcd keyspace.
//!
//! An *etcd keyspace* appears to its clients as a separate etcd cluster. Its *auth revision* counts
//! the changes of its users and roles.

use std::fmt;

use bytes::Bytes;
use prost::Message;

use super::EtcdKeys;

/// Length of the key that signs tokens, bytes.
pub const AUTH_TOKEN_KEY_BYTES: usize = 32;

/// Changes or returns users, roles or permissions, in log order.
///
/// Permission is checked against the state to which the operation is applied, not against the auth
/// revision at which its command was authorized: see [`AuthStore::may`](crate::AuthStore::may).
#[derive(Clone, PartialEq, Message)]
pub struct EtcdAuth {
    /// The operation. Decodes to `None` if this build does not know it.
    #[prost(
        oneof = "EtcdAuthChange",
        tags = "1, 2, 3, 4, 5, 6, 7, 8, 9, 10, 11, 12, 13, 14, 15, 16"
    )]
    pub change: Option<EtcdAuthChange>,
}

/// An operation on users, roles and permissions.
#[derive(Clone, PartialEq, prost::Oneof)]
pub enum EtcdAuthChange {
    /// Enables authentication.
    #[prost(message, tag = "1")]
    Enable(AuthEnable),
    /// Disables authentication; users and roles stay.
    #[prost(message, tag = "2")]
    Disable(()),
    /// Returns whether authentication is enabled, and the auth revision.
    #[prost(message, tag = "3")]
    Status(()),
    /// Adds a user without roles.
    #[prost(message, tag = "4")]
    UserAdd(AuthUserAdd),
    /// Returns the roles of a user.
    #[prost(message, tag = "5")]
    UserGet(AuthName),
    /// Returns the names of all users.
    #[prost(message, tag = "6")]
    UserList(()),
    /// Removes a user.
    #[prost(message, tag = "7")]
    UserDelete(AuthName),
    /// Changes the password of a user.
    #[prost(message, tag = "8")]
    UserChangePassword(AuthUserChangePassword),
    /// Grants a role to a user.
    #[prost(message, tag = "9")]
    UserGrantRole(AuthUserRole),
    /// Revokes a role from a user.
    #[prost(message, tag = "10")]
    UserRevokeRole(AuthUserRole),
    /// Adds a role without permissions.
    #[prost(message, tag = "11")]
    RoleAdd(AuthName),
    /// Returns the permissions of a role.
    #[prost(message, tag = "12")]
    RoleGet(AuthName),
    /// Returns the names of all roles.
    #[prost(message, tag = "13")]
    RoleList(()),
    /// Removes a role, and revokes it from its users.
    #[prost(message, tag = "14")]
    RoleDelete(AuthName),
    /// Grants a permission to a role.
    #[prost(message, tag = "15")]
    RoleGrantPermission(AuthRoleGrant),
    /// Revokes a permission from a role.
    #[prost(message, tag = "16")]
    RoleRevokePermission(AuthRoleRevoke),
}

/// Enables authentication. Needs the user `root`, with the role `root`.
#[derive(Clone, PartialEq, Message)]
#[prost(skip_debug)]
pub struct AuthEnable {
    /// Random bytes drawn by the proposer, [`AUTH_TOKEN_KEY_BYTES`] long. Tokens signed with
    /// another key are invalid.
    #[prost(bytes = "bytes", tag = "1")]
    pub token_key: Bytes,
}

/// A user or a role.
#[derive(Clone, PartialEq, Message)]
pub struct AuthName {
    #[prost(string, tag = "1")]
    pub name: String,
}

/// Adds a user.
#[derive(Clone, PartialEq, Message)]
#[prost(skip_debug)]
pub struct AuthUserAdd {
    #[prost(string, tag = "1")]
    pub name: String,
    /// The hash to verify its password with; opaque to the state machine.
    #[prost(bytes = "bytes", tag = "2")]
    pub password_hash: Bytes,
    /// Whether the user has no password and never will have.
    #[prost(bool, tag = "3")]
    pub no_password: bool,
}

/// Changes the password of a user; a user without a password keeps having none.
#[derive(Clone, PartialEq, Message)]
#[prost(skip_debug)]
pub struct AuthUserChangePassword {
    #[prost(string, tag = "1")]
    pub name: String,
    /// The hash to verify the password with.
    #[prost(bytes = "bytes", tag = "2")]
    pub password_hash: Bytes,
}

/// A user and a role.
#[derive(Clone, PartialEq, Message)]
pub struct AuthUserRole {
    #[prost(string, tag = "1")]
    pub user: String,
    #[prost(string, tag = "2")]
    pub role: String,
}

/// Grants a permission to a role; replaces one for the same keys.
#[derive(Clone, PartialEq, Message)]
pub struct AuthRoleGrant {
    #[prost(string, tag = "1")]
    pub role: String,
    /// The permission; the operation is refused without it.
    #[prost(message, optional, tag = "2")]
    pub permission: Option<AuthPermission>,
}

/// Revokes the permission for exactly these keys from a role.
#[derive(Clone, PartialEq, Message)]
pub struct AuthRoleRevoke {
    #[prost(string, tag = "1")]
    pub role: String,
    /// The permission's key.
    #[prost(bytes = "bytes", tag = "2")]
    pub key: Bytes,
    /// The permission's range end.
    #[prost(bytes = "bytes", tag = "3")]
    pub range_end: Bytes,
}

/// The right to read or write certain keys.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct AuthPermission {
    /// The accesses it allows.
    #[prost(enumeration = "AuthVerb", tag = "1")]
    pub verb: i32,
    /// The key, or the first key of the interval.
    #[prost(bytes = "bytes", tag = "2")]
    pub key: Bytes,
    /// See [`EtcdKeys`].
    #[prost(bytes = "bytes", tag = "3")]
    pub range_end: Bytes,
}

/// The accesses that a permission allows.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, prost::Enumeration)]
#[repr(i32)]
pub enum AuthVerb {
    /// Reading.
    Read = 0,
    /// Writing and removing.
    Write = 1,
    /// Both.
    ReadWrite = 2,
}

impl AuthPermission {
    /// Returns the keys it applies to.
    pub fn keys(&self) -> EtcdKeys {
        EtcdKeys::of(&self.key, &self.range_end)
    }
}

impl EtcdAuthChange {
    /// Whether it changes nothing.
    pub fn is_read_only(&self) -> bool {
        match self {
            Self::Status(())
            | Self::UserGet(_)
            | Self::UserList(())
            | Self::RoleGet(_)
            | Self::RoleList(()) => true,
            Self::Enable(_)
            | Self::Disable(())
            | Self::UserAdd(_)
            | Self::UserDelete(_)
            | Self::UserChangePassword(_)
            | Self::UserGrantRole(_)
            | Self::UserRevokeRole(_)
            | Self::RoleAdd(_)
            | Self::RoleDelete(_)
            | Self::RoleGrantPermission(_)
            | Self::RoleRevokePermission(_) => false,
        }
    }
}

impl From<EtcdAuthChange> for EtcdAuth {
    fn from(change: EtcdAuthChange) -> Self {
        Self { change: Some(change) }
    }
}

// Debug output, since it may be logged, leaves out keys and hashes.

impl fmt::Debug for AuthEnable {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("AuthEnable").finish_non_exhaustive()
    }
}

impl fmt::Debug for AuthUserAdd {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { name, no_password, .. } = self;
        let mut shown = f.debug_struct("AuthUserAdd");
        shown.field("name", name).field("no_password", no_password).finish_non_exhaustive()
    }
}

impl fmt::Debug for AuthUserChangePassword {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut shown = f.debug_struct("AuthUserChangePassword");
        shown.field("name", &self.name).finish_non_exhaustive()
    }
}
