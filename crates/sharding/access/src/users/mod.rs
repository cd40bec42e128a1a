//! Authentication of the users of etcd keyspaces, and the passwords of all users.
//!
//! Owns: the format and lifetime of tokens, the hashing of passwords.
//! Must never know: what users may do. That is in an etcd keyspace's own state ([`AuthStore`]), or
//! in the rules of the cluster ([`crate::roles`]).
//! Invariants:
//! * Nothing of a password or a token is logged.
//! * A token is invalid once its user is deleted or gets another password.

mod passwords;
pub(crate) mod token;
mod tokens;

use std::fmt::Debug;
use std::net::IpAddr;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use bytes::Bytes;
use holdfast_env::{Clock, Entropy};
use holdfast_kv::AuthStore;
use holdfast_model::limits::NAME_BYTES_MAX;
use holdfast_model::millis;
use holdfast_runtime::{Deadline, Pool};

use crate::auth::Identity;
use crate::errors::ApiError;
use crate::roles::Rules;
use passwords::{HighestCost, Passwords, cost_of};
use token::Claims;
use tokens::TokenExpiry;

pub use passwords::{Caller, HASH_THREADS_MAX, PASSWORD_BYTES, Password};

/// Logs a warning, once, that a password came from another machine without TLS.
pub fn warn_of_plaintext_password(from: IpAddr) {
    static IS_LOGGED: AtomicBool = AtomicBool::new(false);
    if !IS_LOGGED.swap(true, Ordering::Relaxed) {
        tracing::warn!(
            %from,
            "received a password over an unencrypted connection, so others may have read it; set \
             tls.dir to encrypt connections"
        );
    }
}

/// Settings for authentication.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Settings {
    /// Lifetime of a token after it was issued or last used.
    pub token_ttl: Duration,
    /// The bcrypt cost of a new hash, 4 to 31. Each step doubles the time that a hash takes.
    pub bcrypt_cost: u32,
}

impl Default for Settings {
    /// The same defaults as etcd.
    fn default() -> Self {
        Self { token_ttl: Duration::from_secs(300), bcrypt_cost: 10 }
    }
}

/// Issues and checks tokens, hashes and checks passwords.
#[derive(Debug)]
pub struct Users {
    tokens: TokenExpiry,
    passwords: Passwords,
}

impl Users {
    pub fn new(settings: Settings) -> Self {
        let tokens = TokenExpiry::new(settings.token_ttl);
        Self { tokens, passwords: Passwords::new(settings.bcrypt_cost) }
    }

    /// Returns the user whose token the caller presented, or else the one that its certificate
    /// names, as etcd does. `None` if it presented neither, or if authentication is not enabled.
    ///
    /// # Errors
    /// [`ApiError::Unauthenticated`]: the token is not valid in this keyspace, or no longer.
    pub fn who(
        &self,
        auth: &AuthStore,
        identity: &Identity,
        clock: &dyn Clock,
    ) -> Result<Option<String>, ApiError> {
        let Some(key) = auth.token_key() else { return Ok(None) };
        let Some(token) = identity.token() else {
            return Ok(identity.certificate_user().map(ToOwned::to_owned));
        };
        let invalid = || ApiError::Unauthenticated("invalid auth token".into());
        let (claims, signature) = Claims::verify(token, key).ok_or_else(invalid)?;
        let user = auth.user(&claims.user).ok_or_else(invalid)?;
        // `tokens_from` is the revision before which the user's tokens are revoked.
        let is_alive = claims.revision >= user.tokens_from
            && self.tokens.is_alive(&claims, signature, clock.wall(), clock.monotonic());
        if is_alive { Ok(Some(claims.user)) } else { Err(invalid()) }
    }

    /// Issues a token for `user`, whose password was verified under `auth`; `None` if
    /// authentication is not enabled.
    pub fn token_for(
        &self,
        auth: &AuthStore,
        user: &str,
        clock: &dyn Clock,
        entropy: &dyn Entropy,
    ) -> Option<String> {
        let issued_ms = millis(clock.wall());
        let revision = auth.revision();
        let nonce = entropy.u64();
        let claims = Claims { user: user.to_owned(), revision, issued_ms, nonce };
        Some(claims.sign(auth.token_key()?))
    }

    /// Whether `password` is that of the user that `caller` claims to be.
    ///
    /// # Errors
    /// [`ApiError::Overloaded`], [`ApiError::Deadline`].
    pub async fn check_password(
        &self,
        auth: &AuthStore,
        caller: Caller<'_>,
        password: &Password,
        pool: &Pool,
        entropy: &dyn Entropy,
        deadline: Deadline,
    ) -> Result<bool, ApiError> {
        let user = auth.user(caller.name).filter(|user| !user.no_password);
        let hash = user.map(|user| user.password_hash.clone());
        // A failed check takes as long as the most expensive hash, to hide which users exist.
        let highest = || auth.users().filter_map(|(_, user)| cost_of(&user.password_hash)).max();
        let hash = (hash, &highest as HighestCost<'_>);
        self.matches(caller, password, hash, pool, entropy, deadline).await
    }

    /// Like [`Users::check_password`], for a user of the cluster.
    ///
    /// # Errors
    /// As [`Users::check_password`].
    pub async fn check_cluster_password(
        &self,
        rules: &Rules,
        caller: Caller<'_>,
        password: &Password,
        pool: &Pool,
        entropy: &dyn Entropy,
        deadline: Deadline,
    ) -> Result<bool, ApiError> {
        let hash = rules.password_hash(caller.name);
        let highest = || rules.password_hashes().filter_map(|hash| cost_of(hash)).max();
        let hash = (hash, &highest as HighestCost<'_>);
        self.matches(caller, password, hash, pool, entropy, deadline).await
    }

    async fn matches(
        &self,
        caller: Caller<'_>,
        password: &Password,
        hash: (Option<Bytes>, HighestCost<'_>),
        pool: &Pool,
        entropy: &dyn Entropy,
        deadline: Deadline,
    ) -> Result<bool, ApiError> {
        if hash.0.is_none() && caller.name.len() > NAME_BYTES_MAX {
            // No user can have such a name. That is no secret, and the name would occupy memory
            // while it waits.
            return Ok(false);
        }
        let password = password.clone();
        // Boxed, since this future would otherwise enlarge the future of every read.
        Box::pin(self.passwords.matches(pool, entropy, caller, password, hash, deadline)).await
    }

    /// Rejects a password hash that is too expensive to check.
    ///
    /// # Errors
    /// [`ApiError::TooLarge`].
    pub fn check_hash(&self, hash: &[u8]) -> Result<(), ApiError> {
        self.passwords.check_hash(hash)
    }

    /// Hashes a password to store for a user.
    ///
    /// # Errors
    /// [`ApiError::Overloaded`], [`ApiError::Deadline`].
    pub async fn hash(
        &self,
        password: Password,
        pool: &Pool,
        entropy: &dyn Entropy,
        deadline: Deadline,
    ) -> Result<Bytes, ApiError> {
        self.passwords.hash(pool, entropy, password, deadline).await
    }
}
