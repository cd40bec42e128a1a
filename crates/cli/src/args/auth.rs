//! The grammar of `holdfast auth`.

use clap::Subcommand;
use clap::builder::NonEmptyStringValueParser;

use crate::args::values::{Verbs, verbs};

/// `holdfast auth …`
#[derive(Debug, Subcommand)]
pub enum Auth {
    /// Say who the cluster takes you for, and whether callers have to be users.
    Status,
    /// All users and roles.
    List,
    /// Print a token for a user, whose password is read from standard input.
    ///
    /// `export HOLDFAST_TOKEN=$(holdfast auth login anna)` shows it to the next commands. It ends
    /// after 12 hours. For services, make an API key instead.
    Login {
        /// Name of the user.
        user: String,
    },
    /// Refuse callers that are no users, within seconds, and end what they watch.
    Enable,
    /// Allow all callers everything again. Users and roles stay.
    Disable {
        /// Confirm that all clients that reach the cluster may read and change everything.
        #[arg(long, required = true)]
        yes: bool,
    },
    /// Seal tokens with another key from now on.
    ///
    /// Users need not log in again: tokens that were made before are valid for the rest of their 12
    /// hours. API keys stay.
    Renew {
        /// End all tokens, because others may know the key: from a stolen disk, for example.
        #[arg(long)]
        now: bool,
    },
    /// Users. The certificate of a user has its name; `root` may do everything.
    #[command(subcommand)]
    User(AuthUser),
    /// Roles: what their users may do.
    #[command(subcommand)]
    Role(AuthRole),
    /// API keys, by which services prove whose they are.
    #[command(subcommand)]
    Key(AuthKey),
}

/// `holdfast auth user …`
#[derive(Debug, Subcommand)]
pub enum AuthUser {
    /// Add a user.
    Add {
        /// Its name.
        name: String,
        /// A role that it gets; may be repeated.
        #[arg(long = "role", value_name = "ROLE")]
        roles: Vec<String>,
        /// Read a password from standard input. Users with a certificate or an API key need none.
        #[arg(long)]
        password: bool,
    },
    /// Delete a user with its API keys.
    Delete {
        /// Its name.
        name: String,
    },
    /// Replace the password of a user by one from standard input. Its tokens end.
    Password {
        /// Its name.
        name: String,
        /// Remove the password instead.
        #[arg(long)]
        remove: bool,
    },
    /// Give a role to a user.
    Grant {
        /// Name of the user.
        name: String,
        /// Name of the role.
        role: String,
    },
    /// Take a role from a user.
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
    /// Add a role, which allows nothing yet.
    Add {
        /// Its name.
        name: String,
    },
    /// Delete a role that no user has.
    Delete {
        /// Its name.
        name: String,
    },
    /// Allow something to the users of a role.
    ///
    /// `holdfast auth role grant billing read,write shop --prefix orders/`
    Grant {
        /// Name of the role.
        name: String,
        /// read, write, watch, lock, admin, with commas between several; `all` is the first four.
        /// admin is for the keyspace itself, and with `*` for nodes and users as well.
        #[arg(value_parser = verbs)]
        verbs: Verbs,
        /// Name of a keyspace, or the beginning of names and `*`.
        #[arg(value_name = "KEYSPACE")]
        pattern: String,
        /// Only for keys, and names of locks, that start with this.
        #[arg(long, value_name = "P", value_parser = NonEmptyStringValueParser::new())]
        prefix: Option<String>,
    },
    /// Take back what a role allows for a keyspace and a prefix.
    Revoke {
        /// Name of the role.
        name: String,
        /// The keyspace, as it was granted.
        #[arg(value_name = "KEYSPACE")]
        pattern: String,
        /// The prefix, as it was granted.
        #[arg(long, value_name = "P", value_parser = NonEmptyStringValueParser::new())]
        prefix: Option<String>,
    },
}

/// `holdfast auth key …`
#[derive(Debug, Subcommand)]
pub enum AuthKey {
    /// Print a new API key. It cannot be read again.
    Add {
        /// Name of the user whose key it is.
        user: String,
        /// Note for people: which service has it.
        #[arg(long, default_value = "")]
        note: String,
    },
    /// Delete an API key: its service is refused within seconds.
    Delete {
        /// Its id, see `auth list`.
        id: String,
    },
}
