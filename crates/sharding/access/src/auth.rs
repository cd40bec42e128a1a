//! A caller's [`Identity`], the [`AuthMethod`] that authenticated it, and the [`Access`] it
//! requests.
//!
//! The cluster's rules ([`crate::roles`]) check every access of a request before it is routed, and
//! again where a replica serves it.
//!
//! There are two kinds of users. Users of the cluster are authenticated by the node that receives
//! the request. An etcd keyspace can also have its own users, whose tokens only its replicas can
//! verify. A *tenant* is an etcd keyspace with its own CA, whose certificates give access to
//! nothing else.

use std::fmt::{self, Debug};
use std::net::IpAddr;
use std::sync::Arc;

use bytes::Bytes;
use holdfast_model::limits::NAME_BYTES_MAX;
use holdfast_runtime::net::ConnectionInfo;

use crate::roles::{ROOT, is_cluster_credential};

/// Name of [`Identity::system`]; no user can have it, since user names contain no NUL.
const SYSTEM_USER: &str = "\0system";
/// Name of the nodes of the cluster, as callers of each other.
pub const NODE_USER: &str = "\0node";

/// Begins the name of a tenant's client, `\0tenant/ID/TENANT/COMMON NAME`. Nodes forward a caller
/// as its name, so no code path can lose the tenant and keep the user.
const TENANT_PREFIX: &str = "\0tenant/";

/// Longest token, bytes. No node issues a longer one.
const TOKEN_BYTES_MAX: usize = 4 * 1024;
/// The scheme that may stand before a token.
const TOKEN_SCHEME: &[u8] = b"Bearer ";

/// Returns the token in the value of a header, with or without the scheme `Bearer`. As everywhere
/// in HTTP, the scheme is case-insensitive.
pub fn strip_bearer_scheme(value: &[u8]) -> &[u8] {
    match value.split_at_checked(TOKEN_SCHEME.len()) {
        Some((scheme, token)) if scheme.eq_ignore_ascii_case(TOKEN_SCHEME) => token,
        _ => value,
    }
}

/// Whether a user can have this name.
pub(crate) fn is_user_name(name: &str) -> bool {
    let is_short = (1..=NAME_BYTES_MAX).contains(&name.len());
    is_short && !name.contains(char::is_control)
}

/// The kind of credential that authenticated a caller.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub enum AuthMethod {
    /// There is none: the caller is anonymous.
    #[default]
    None,
    /// Another node of the cluster vouches for the name, or this process itself.
    Trusted,
    /// The certificate of its connection.
    Certificate,
    /// The API key with this id.
    Key(Arc<str>),
    /// A token that was issued at this *revision of the users*: the version of the cluster's record
    /// of users and roles, which every change raises.
    Token(u64),
}

impl AuthMethod {
    /// Its name for display; empty for an anonymous caller.
    pub fn kind(&self) -> &'static str {
        match self {
            Self::None => "",
            Self::Trusted => "node",
            Self::Certificate => "certificate",
            Self::Key(_) => "key",
            Self::Token(_) => "token",
        }
    }
}

/// The caller: a user of the cluster by name, a user of an etcd keyspace by its token.
#[derive(Clone, Default, PartialEq, Eq)]
pub struct Identity {
    user: Option<Arc<str>>,
    auth_method: AuthMethod,
    token: Option<Arc<[u8]>>,
    address: Option<IpAddr>,
}

/// A caller with a certificate of a tenant's CA.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct TenantClient<'a> {
    /// The ID of the tenant: the revision of the users that created it.
    pub id: u64,
    /// The name of the tenant and of its keyspace.
    pub tenant: &'a str,
    /// The common name, which has a meaning only among the users of that keyspace.
    pub user: &'a str,
}

impl Identity {
    /// An anonymous caller.
    pub const ANONYMOUS: Self =
        Self { user: None, auth_method: AuthMethod::None, token: None, address: None };

    /// The user called `name`, for which this process vouches; anonymous if the name is empty.
    pub fn named(name: &str) -> Self {
        if name.is_empty() {
            Self::ANONYMOUS
        } else {
            Self::ANONYMOUS.proven(name.into(), AuthMethod::Trusted)
        }
    }

    /// The cluster itself. Only this identity may access the cluster's metadata (range 0) as keys,
    /// and it needs no token in any keyspace. No API gives it to a client.
    pub fn system() -> Self {
        Self::named(SYSTEM_USER)
    }

    /// This node, as a caller of others: it administers the cluster, and is not a user of a
    /// keyspace.
    pub fn node() -> Self {
        Self::named(NODE_USER)
    }

    /// The caller at the other end of a connection: the user that its certificate names, anonymous
    /// without one.
    pub fn of_connection(connection: &ConnectionInfo) -> Self {
        // `tenancy` is the tenant of the connection, and `proven` is the identity in the client's
        // verified certificate.
        let tenancy = connection.tenancy.as_deref().filter(|tenancy| tenancy.is_certified);
        let identity = match (connection.proven.as_deref(), tenancy) {
            (proven, Some(tenancy)) => {
                let user = proven.map_or("", |proven| &proven.user);
                Self::of_tenant(tenancy.id, &tenancy.name, user)
            }
            (Some(proven), None) if proven.is_node => {
                Self::ANONYMOUS.proven(NODE_USER.into(), AuthMethod::Certificate)
            }
            (Some(proven), None) if is_user_name(&proven.user) => {
                Self::ANONYMOUS.proven(proven.user.as_str().into(), AuthMethod::Certificate)
            }
            _ => Self::ANONYMOUS,
        };
        Self { address: Some(connection.remote.ip().to_canonical()), ..identity }
    }

    /// The holder of a certificate for `user` from the CA of a tenant.
    pub fn of_tenant(id: u64, tenant: &str, user: &str) -> Self {
        let user = if is_user_name(user) { user } else { "" };
        let name = format!("{TENANT_PREFIX}{id}/{tenant}/{user}");
        Self::ANONYMOUS.proven(name.into(), AuthMethod::Certificate)
    }

    /// The tenant whose CA has certified the caller, which is confined to that keyspace.
    pub fn tenant(&self) -> Option<&str> {
        self.client_of_tenant().map(|client| client.tenant)
    }

    /// Like [`Identity::tenant`], with the tenant's ID and the user.
    pub fn client_of_tenant(&self) -> Option<TenantClient<'_>> {
        let (id, rest) = self.name().strip_prefix(TENANT_PREFIX)?.split_once('/')?;
        let (tenant, user) = rest.split_once('/')?;
        Some(TenantClient { id: id.parse().ok()?, tenant, user })
    }

    /// Whether the caller is confined to another keyspace than this one.
    pub fn is_foreign_to(&self, keyspace: &str) -> bool {
        self.tenant().is_some_and(|own| own != keyspace)
    }

    /// Adds the token that the caller presented. The keyspace that is accessed verifies it, or
    /// ignores it if authentication is not enabled there.
    #[must_use]
    pub fn presenting_token(self, token: &[u8]) -> Self {
        // A token that is too long cannot be valid. It is replaced by an empty one, which never is.
        let token = if token.len() > TOKEN_BYTES_MAX { &[] } else { token };
        Self { token: Some(token.into()), ..self }
    }

    /// Replaces the user.
    pub fn proven(self, user: Arc<str>, auth_method: AuthMethod) -> Self {
        Self { user: Some(user), auth_method, ..self }
    }

    /// Removes the user, but keeps the token that the caller has presented.
    pub(crate) fn without_user(self) -> Self {
        Self { user: None, auth_method: AuthMethod::None, ..self }
    }

    /// The caller that another node names in a forwarded request.
    pub fn of_peer(user: &str, token: Option<&[u8]>) -> Self {
        let identity = Self::named(user);
        match token {
            Some(token) => identity.presenting_token(token),
            None => identity,
        }
    }

    /// The token that the caller presented, if any.
    pub fn token(&self) -> Option<&[u8]> {
        self.token.as_deref()
    }

    /// The remote address of the caller's connection, if it is known. It grants no access, and
    /// serves to share password checks fairly among addresses.
    pub fn address(&self) -> Option<IpAddr> {
        self.address
    }

    /// Whether the caller is the cluster itself.
    pub fn is_system(&self) -> bool {
        self.user.as_deref() == Some(SYSTEM_USER)
    }

    /// The user in the caller's certificate, as verified here or by the node that vouches for it.
    /// Certificates of nodes have none.
    pub(crate) fn certificate_user(&self) -> Option<&str> {
        let has_certificate =
            matches!(self.auth_method, AuthMethod::Certificate | AuthMethod::Trusted);
        let name = self.client_of_tenant().map_or(self.name(), |client| client.user);
        Some(name).filter(|name| has_certificate && is_user_name(name))
    }

    /// Whether the caller may be one of a keyspace's own users: it has presented a token that is
    /// not the cluster's, or no token but a certificate with a name.
    pub fn may_be_keyspace_user(&self) -> bool {
        match self.token() {
            Some(token) => !is_cluster_credential(token),
            None => self.certificate_user().is_some(),
        }
    }

    /// Whether a certificate makes the caller an administrator of the cluster, whatever its users
    /// are: that of a node, or of `root`.
    pub fn is_always_administrator(&self) -> bool {
        let has_certificate =
            matches!(self.auth_method, AuthMethod::Certificate | AuthMethod::Trusted);
        has_certificate && matches!(self.name(), ROOT | NODE_USER)
    }

    /// The user's name; empty for anonymous.
    pub fn name(&self) -> &str {
        self.user.as_deref().unwrap_or_default()
    }

    pub fn auth_method(&self) -> &AuthMethod {
        &self.auth_method
    }
}

// Readers of the log must not be able to use tokens, so none are printed.
impl Debug for Identity {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut debug = f.debug_struct("Identity");
        debug.field("user", &self.user).field("has_token", &self.token.is_some()).finish()
    }
}

/// The kind of an access to a keyspace.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Verb {
    /// Reads and scans keys, their history and leases.
    Read,
    /// Changes keys, leases, sessions.
    Write,
    /// Watches changes.
    Watch,
    /// Acquires, releases and inspects locks.
    Lock,
    /// Changes the keyspace itself.
    Admin,
    /// Reads all of the keyspace for a backup. `Admin` includes it.
    Backup,
    /// Any of these: users who may do something in a keyspace may learn whether it exists.
    Any,
}

/// The keys that a request touches.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Keys<'a> {
    /// No keys, or keys that are known only once the request is executed.
    None,
    /// One key, or the name of a lock.
    One(&'a Bytes),
    /// `[start, end)`; an empty end is the end of the keyspace.
    Interval {
        /// First key.
        start: &'a Bytes,
        /// First key after it.
        end: &'a Bytes,
    },
}

/// One access of a request. A request with many keys is checked once for each.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Access<'a> {
    /// Inspects the cluster: map, status, moves.
    Observe,
    /// Changes the cluster: bootstrap, nodes, users.
    Administer,
    /// Runs a backup schedule. Every user who can back up some keyspace may do that.
    ScheduleBackups,
    /// Does something in a keyspace.
    In {
        /// The keyspace, as the caller named it; empty = `default`, `*` = all that can exist.
        keyspace: &'a str,
        verb: Verb,
        keys: Keys<'a>,
    },
}

#[cfg(test)]
mod tests {
    use std::net::SocketAddr;

    use holdfast_runtime::net::Ends;
    use holdfast_runtime::tls::Proven;

    use super::*;

    #[test]
    fn a_token_is_found_whatever_the_case_of_its_scheme() {
        for value in ["secret", "Bearer secret", "bearer secret", "BEARER secret"] {
            assert_eq!(strip_bearer_scheme(value.as_bytes()), b"secret", "{value}");
        }
        assert_eq!(
            (strip_bearer_scheme(b"Bearer"), strip_bearer_scheme(b"Bearer ")),
            (&b"Bearer"[..], &b""[..])
        );
    }

    #[test]
    fn a_token_is_not_shown_to_readers_of_logs_and_not_kept_where_it_is_too_long() {
        let identity = Identity::ANONYMOUS.presenting_token(b"secret");
        assert_eq!(identity.token(), Some(b"secret".as_slice()));
        assert!(!format!("{identity:?}").contains("secret"));
        let long = Identity::ANONYMOUS.presenting_token(&[b'a'; TOKEN_BYTES_MAX + 1]);
        assert_eq!(long.token(), Some([].as_slice()));
    }

    #[test]
    fn only_who_shows_a_token_or_a_certificate_may_be_a_user_of_a_keyspace() {
        let anna = || Identity::named("anna");
        assert!(!Identity::ANONYMOUS.may_be_keyspace_user() && anna().may_be_keyspace_user());
        for (debug, expected) in [("a token", true), ("hft_token", false), ("hfk_0_key", false)] {
            for caller in [Identity::ANONYMOUS, anna()] {
                let caller = caller.presenting_token(debug.as_bytes());
                assert_eq!(caller.may_be_keyspace_user(), expected, "{debug}");
            }
        }
    }

    #[test]
    fn a_certificate_names_a_user_but_never_the_cluster_itself() {
        let remote: SocketAddr = "192.0.2.7:9".parse().unwrap();
        let caller = |user: &str, is_node| {
            let proven = Proven {
                user: user.to_owned(),
                is_node,
                not_after_s: u64::MAX,
                serial: String::new(),
            };
            let connection = Ends { proven: Some(Arc::new(proven)), ..Ends::plain(remote, remote) };
            Identity::of_connection(&connection.into())
        };
        let anna = caller("anna", false);
        assert_eq!((anna.name(), anna.auth_method()), ("anna", &AuthMethod::Certificate));
        assert_eq!(anna.address(), Some(remote.ip()));
        for name in ["", SYSTEM_USER, NODE_USER, &"a".repeat(NAME_BYTES_MAX + 1)] {
            assert_eq!(caller(name, false).name(), "", "{name:?}");
        }
        assert_eq!(caller("anna", true).name(), NODE_USER);
        assert_eq!(Identity::of_connection(&Ends::plain(remote, remote).into()).name(), "");
    }
}
