//! The grammar of `holdfast auth`.

use clap::Subcommand;
use clap::builder::NonEmptyStringValueParser;

use crate::args::values::{Verbs, verbs};

/// `holdfast auth …`
#[derive(Debug, Subcommand)]
pub enum Auth {
    /// Show the current user or tenant, and whether authentication is enabled.
    #[command(visible_alias = "whoami")]
    Status,
    /// List all users and roles.
    List,
    /// Log in with a password read from standard input, and print a token.
    ///
    /// To use the token in later commands, run `export HOLDFAST_TOKEN=$(holdfast auth login USER)`.
    /// The token expires after 12 hours. For a service, create an API key instead.
    Login {
        /// Name of the user.
        user: String,
    },
    /// Enable authentication.
    ///
    /// Within seconds, the cluster rejects requests from unauthenticated clients and closes their
    /// watches.
    Enable,
    /// Disable authentication, giving every client full access.
    ///
    /// Users and roles are kept.
    Disable {
        /// Confirm that any client that can reach the cluster may read and change everything.
        #[arg(long, required = true)]
        yes: bool,
    },
    /// Rotate the key that signs tokens.
    ///
    /// Users do not need to log in again: existing tokens stay valid for the rest of their 12
    /// hours. API keys are not affected.
    Renew {
        /// Also invalidate all existing tokens. Use this if the key may have leaked, for example
        /// through a stolen disk.
        #[arg(long)]
        now: bool,
    },
    /// Manage users.
    ///
    /// A client certificate identifies the user whose name it carries. The user `root` has all
    /// permissions.
    #[command(subcommand)]
    User(AuthUser),
    /// Manage roles and their permissions.
    #[command(subcommand)]
    Role(AuthRole),
    /// Manage the API keys that services authenticate with.
    #[command(subcommand)]
    Key(AuthKey),
}

/// `holdfast auth user …`
#[derive(Debug, Subcommand)]
pub enum AuthUser {
    /// Add a user.
    Add {
        /// Name of the user.
        name: String,
        /// Role to grant to the user; may be repeated.
        #[arg(long = "role", value_name = "ROLE")]
        roles: Vec<String>,
        /// Read a password from standard input. A user who authenticates with a certificate or an
        /// API key does not need one.
        #[arg(long)]
        password: bool,
    },
    /// Delete a user and the user's API keys.
    Delete {
        /// Name of the user.
        name: String,
    },
    /// Change a user's password and invalidate the user's tokens.
    ///
    /// The new password is read from standard input.
    Password {
        /// Name of the user.
        name: String,
        /// Remove the password instead.
        #[arg(long)]
        remove: bool,
    },
    /// Grant a role to a user.
    Grant {
        /// Name of the user.
        name: String,
        /// Name of the role.
        role: String,
    },
    /// Revoke a role from a user.
    Revoke {
        /// Name of the user.
        name: String,
        /// Name of the role.
        role: String,
    },
}

/// `holdfast auth role …`
#[derive(Debug, Subcommand)]
pub enum AuthRole {
    /// Add a role with no permissions.
    Add {
        /// Name of the role.
        name: String,
    },
    /// Delete a role that is not granted to any user.
    Delete {
        /// Name of the role.
        name: String,
    },
    /// Grant permissions to a role.
    ///
    /// Example: `holdfast auth role grant billing read,write shop --prefix orders/`
    Grant {
        /// Name of the role.
        name: String,
        /// Comma-separated permissions: read, write, watch, lock, backup, admin. `all` stands for
        /// the first four. `backup` allows backing up the whole keyspace. `admin` allows that and
        /// managing the keyspace itself; on the keyspace `*` it also allows managing nodes and
        /// users.
        #[arg(value_parser = verbs, value_name = "PERMISSIONS")]
        verbs: Verbs,
        /// Name of a keyspace, or a name prefix followed by `*`.
        #[arg(value_name = "KEYSPACE")]
        pattern: String,
        /// Restrict the permissions to keys and lock names with this prefix.
        #[arg(long, value_name = "P", value_parser = NonEmptyStringValueParser::new())]
        prefix: Option<String>,
    },
    /// Revoke a role's permissions on a keyspace and prefix.
    Revoke {
        /// Name of the role.
        name: String,
        /// Keyspace name or pattern, exactly as it was granted.
        #[arg(value_name = "KEYSPACE")]
        pattern: String,
        /// Key prefix, exactly as it was granted.
        #[arg(long, value_name = "P", value_parser = NonEmptyStringValueParser::new())]
        prefix: Option<String>,
    },
}

/// `holdfast auth key …`
#[derive(Debug, Subcommand)]
pub enum AuthKey {
    /// Create an API key and print it; it cannot be shown again.
    Add {
        /// Name of the user who owns the key.
        user: String,
        /// Description of the key, such as the service that uses it.
        #[arg(long, default_value = "")]
        note: String,
    },
    /// Delete an API key; requests that use it are rejected within seconds.
    Delete {
        /// ID of the key, as shown by `holdfast auth list`.
        id: String,
    },
}
