//! The errors of etcd's authentication: denied operations, and invalid changes of users and roles.

/// An authentication error. The texts are etcd's own, without its prefix, because its clients match
/// them.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum AuthRefusal {
    /// Authentication cannot be enabled without the user `root`.
    #[error("root user does not exist")]
    RootUserNotExist,
    /// Authentication cannot be enabled while `root` does not have its role.
    #[error("root user does not have root role")]
    RootRoleNotExist,
    /// The name is taken.
    #[error("user name already exists")]
    UserAlreadyExist,
    /// The user name is missing: in a command while authentication is enabled, or when
    /// adding a user.
    #[error("user name is empty")]
    UserEmpty,
    /// No such user.
    #[error("user name not found")]
    UserNotFound,
    /// The name is taken.
    #[error("role name already exists")]
    RoleAlreadyExist,
    /// No such role.
    #[error("role name not found")]
    RoleNotFound,
    /// The name is missing when adding a role.
    #[error("role name is empty")]
    RoleEmpty,
    /// Name or password are wrong. Passwords are checked outside the state machine.
    #[error("authentication failed, invalid user ID or password")]
    AuthFailed,
    /// The permission to grant is missing.
    #[error("permission not given")]
    PermissionNotGiven,
    /// The user lacks the permission. Reveals nothing about existing keys or users.
    #[error("permission denied")]
    PermissionDenied,
    /// The user does not have the role.
    #[error("role is not granted to the user")]
    RoleNotGranted,
    /// The role does not have the permission.
    #[error("permission is not granted to the role")]
    PermissionNotGranted,
    /// Authentication is disabled, so users cannot log in.
    #[error("authentication is not enabled")]
    AuthNotEnabled,
    /// The change would lock out all administrators, or is a permission for no key.
    #[error("invalid auth management")]
    InvalidAuthManagement,
    /// Users or roles changed since the command was authorized; nothing was applied.
    /// Authorize it again.
    #[error("revision of auth store is old")]
    AuthOldRevision,
    /// A limit of the store is reached.
    #[error("{what} would exceed the limit of {limit}")]
    Full {
        /// The limited quantity, with its unit.
        what: &'static str,
        limit: u64,
    },
}
