//! Hashes passwords, and exchanges them for tokens.
//!
//! There are two kinds of users. Those of the cluster are stored in range 0, the shard with the
//! cluster's metadata. A keyspace that serves the etcd API can have its own, in its `AuthStore`.
//!
//! The *rules* are the cluster's users and their permissions at one revision. `check_password`
//! checks a password on the threads of `password_pool`. Logins are queued fairly by their `Caller`:
//! the range (shard) that stores the user, the claimed name and the remote address.

use bytes::Bytes;
use holdfast_kv as kv;
use holdfast_kv::AuthStore;
use holdfast_kv::command::AUTH_TOKEN_KEY_BYTES;
use holdfast_model::RangeId;
use holdfast_runtime::stages::{self, Stage};
use holdfast_runtime::{BoxFuture, Deadline};

use super::Authorizer;
use crate::types::{ApiError, CallContext, Password};
use crate::users::Caller;

impl Authorizer {
    /// Hashes a password to store for a user.
    pub(crate) fn hash_password<'a>(
        &'a self,
        call: &'a CallContext,
        password: Password,
    ) -> BoxFuture<'a, Result<Bytes, ApiError>> {
        Box::pin(async move {
            let (pool, entropy) = (&self.password_pool, &*self.entropy);
            self.users.hash(password, pool, entropy, call.deadline).await
        })
    }

    /// Refuses a password hash that would occupy a thread for too long at every login.
    pub(crate) fn check_password_hash(&self, hash: &[u8]) -> Result<(), ApiError> {
        self.users.check_hash(hash)
    }

    /// Generates a random key for signing tokens.
    pub(crate) fn generate_token_key(&self) -> Bytes {
        let mut key = [0; AUTH_TOKEN_KEY_BYTES];
        self.entropy.fill(&mut key);
        Bytes::copy_from_slice(&key)
    }

    /// Issues a token for the user in `auth` that `caller` claims to be; `None` if the password is
    /// wrong.
    pub(crate) async fn token_for(
        &self,
        auth: &AuthStore,
        caller: Caller<'_>,
        password: &Password,
        deadline: Deadline,
    ) -> Result<Option<String>, ApiError> {
        let off = || ApiError::Auth(kv::AuthRefusal::AuthNotEnabled);
        if !auth.is_enabled() {
            return Err(off());
        }
        let pool = &self.password_pool;
        let clock = &*self.clock;
        let entropy = &*self.entropy;
        // If the request is logged as slow, the time from here on is shown as a wait for admission.
        let _wait = stages::wait(Stage::Admission);
        if !self.users.check_password(auth, caller, password, pool, entropy, deadline).await? {
            return Ok(None);
        }
        self.users.token_for(auth, caller.name, clock, entropy).ok_or_else(off).map(Some)
    }

    /// Makes a token for a user of the cluster; `None` if the password is wrong.
    pub(crate) async fn log_in_to_cluster(
        &self,
        call: &CallContext,
        name: &str,
        password: &Password,
    ) -> Result<Option<String>, ApiError> {
        let without_users = || {
            let text = "authentication is not enabled, so every client has full access";
            ApiError::FailedPrecondition(text.into())
        };
        let rules = self.cluster_rules(&call.identity)?.ok_or_else(without_users)?;
        let caller = Caller { range: RangeId(0), name, address: call.identity.address() };
        let pool = &self.password_pool;
        let entropy = &*self.entropy;
        let users = &self.users;
        let checked =
            users.check_cluster_password(&rules, caller, password, pool, entropy, call.deadline);
        let _wait = stages::wait(Stage::Admission);
        if !checked.await? {
            return Ok(None);
        }
        // The token is based on the users from before the check. So it is invalid if the password
        // has changed meanwhile.
        let token = rules.token_for(name, self.clock.wall(), entropy);
        token.ok_or_else(without_users).map(Some)
    }
}
