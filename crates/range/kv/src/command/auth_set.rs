//! All users and roles of an etcd keyspace as one value, for a migration from or to etcd.

use std::fmt;

use bytes::Bytes;
use prost::Message;

use super::AuthPermission;

/// All users, roles and authentication settings of a keyspace, without the key that signs tokens.
///
/// A set that is imported may have its lists in any order, but no two users or roles of the same
/// name. A set that is read has them sorted.
#[derive(Clone, PartialEq, Eq, Message)]
#[prost(skip_debug)]
pub struct AuthSet {
    /// Whether authentication is enabled. The user `root` must have the role `root` then.
    #[prost(bool, tag = "1")]
    pub is_enabled: bool,
    /// The revision of users and roles. An import never lowers that of the keyspace.
    #[prost(uint64, tag = "2")]
    pub revision: u64,
    #[prost(message, repeated, tag = "3")]
    pub users: Vec<AuthSetUser>,
    #[prost(message, repeated, tag = "4")]
    pub roles: Vec<AuthSetRole>,
}

/// A user of an [`AuthSet`].
#[derive(Clone, PartialEq, Eq, Message)]
#[prost(skip_debug)]
pub struct AuthSetUser {
    #[prost(string, tag = "1")]
    pub name: String,
    /// The hash to verify the password with; empty if there is no password.
    #[prost(bytes = "bytes", tag = "2")]
    pub password_hash: Bytes,
    /// Whether the user can never have a password.
    #[prost(bool, tag = "3")]
    pub no_password: bool,
    /// The names of the user's roles, which need not exist.
    #[prost(string, repeated, tag = "4")]
    pub roles: Vec<String>,
}

/// A role of an [`AuthSet`].
#[derive(Clone, PartialEq, Eq, Message)]
pub struct AuthSetRole {
    #[prost(string, tag = "1")]
    pub name: String,
    /// An import merges permissions for the same keys. One for no key is kept and allows nothing.
    #[prost(message, repeated, tag = "2")]
    pub permissions: Vec<AuthPermission>,
}

// Debug output, since it may be logged, leaves out hashes.

impl fmt::Debug for AuthSet {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("AuthSet")
            .field("is_enabled", &self.is_enabled)
            .field("revision", &self.revision)
            .field("users", &self.users.len())
            .field("roles", &self.roles.len())
            .finish()
    }
}

impl fmt::Debug for AuthSetUser {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("AuthSetUser")
            .field("name", &self.name)
            .field("roles", &self.roles)
            .finish_non_exhaustive()
    }
}
