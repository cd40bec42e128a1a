//! The etcd methods of [`Gateway`], which routes a node's requests to replicas. An *etcd keyspace*
//! has one *range* (shard), follows etcd's semantics, and can have its own users.
//!
//! Most methods pass a request to a service, and add auditing and metrics:
//! * `auditor.prepare` prepares the audit record from `Steps`: either the operations on keys, or
//!   one action (`Action`) with a name, a target, and a `Class` that selects its audit level.
//! * `with_audit` writes that record when the request completes. Its last argument derives the
//!   logged outcome from the response.
//! * `with_metrics` counts the request in the keyspace's metrics.

use bytes::Bytes;
use holdfast_kv as kv;
use holdfast_model::Revision;

use super::Gateway;
use crate::audit::{Class, Steps};
use crate::auditing::{
    WithAudit, etcd_read_outcome, login_outcome, outcome_at_revision, plain_outcome,
};
use crate::meter::WithMetrics;
use crate::types::{
    ApiError, ApiFuture, ApiResponse, CallContext, EtcdRead, KeyspaceStatus, Password, RequiredRole,
};

impl Gateway {
    /// Reads with etcd's semantics; see [`crate::api::Kv::etcd_read`].
    pub fn etcd_read<'a>(
        &'a self,
        call: &'a CallContext,
        request: EtcdRead,
    ) -> ApiFuture<'a, ApiResponse<kv::EtcdOutcome>> {
        let steps = || Steps::Operations(vec![request.txn.clone().into()]);
        let measurement = self.shared.meter.read(call, &request.keyspace);
        let audit = self.shared.auditor.prepare(call, &request.keyspace, steps);
        self.services
            .etcd
            .etcd_read(call, request)
            .with_metrics(measurement)
            .with_audit(audit, etcd_read_outcome)
    }

    /// Returns the state of a keyspace of one range, from memory. For a keyspace that this node
    /// does not know, the state is empty and assumes a leader: a request will find out. Without a
    /// local replica, the state is inferred from the reachable ones.
    pub fn keyspace_status(&self, keyspace: &str) -> KeyspaceStatus {
        self.services.etcd.keyspace_status(keyspace)
    }

    /// Runs a short step of a long computation on a thread with low priority.
    ///
    /// # Errors
    /// [`ApiError::NotReady`] if too many wait, [`ApiError::Defect`] if `job` panicked.
    pub async fn in_background<T: Send + 'static>(
        &self,
        job: impl FnOnce() -> T + Send + 'static,
    ) -> Result<T, ApiError> {
        self.services.etcd.disk.in_background(job).await
    }

    /// Returns the limit that a keyspace sets for the operations in an etcd transaction.
    pub fn etcd_operations_max(&self, keyspace: &str) -> Option<usize> {
        let map = self.shared.parts.map.peek();
        map.request_limits(map.keyspace(keyspace).ok()?.id).transaction_operations?.try_into().ok()
    }

    /// Returns the requests that a keyspace with one range can serve, as far as this node knows.
    pub fn keyspace_availability(&self, keyspace: &str) -> holdfast_wire::v1::Availability {
        self.services.etcd.keyspace_availability(keyspace)
    }

    /// Returns the hash of all keys of an etcd keyspace at `revision` (0 = the newest) in this
    /// node's own replica, to compare replicas. Reads all of them.
    ///
    /// # Errors
    /// [`ApiError::NotHere`] if this node hosts no replica; [`ApiError::Compacted`],
    /// [`ApiError::FutureRevision`].
    pub fn history_hash<'a>(
        &'a self,
        call: &'a CallContext,
        keyspace: &'a str,
        revision: Revision,
    ) -> ApiFuture<'a, ApiResponse<kv::HistoryHash>> {
        let steps = || Steps::Action(Class::Read, "history_hash", String::new());
        let audit = self.shared.auditor.prepare(call, keyspace, steps);
        self.services
            .etcd
            .history_hash(call, keyspace, revision)
            .with_audit(audit, outcome_at_revision)
    }

    /// Frees the disk space of the compacted history of an etcd keyspace on this node, and returns
    /// when it is free. A node without a replica has none to free.
    ///
    /// # Errors
    /// [`ApiError::Deadline`]: the work continues. [`ApiError::FailedPrecondition`]: it has failed.
    pub fn defragment<'a>(&'a self, call: &'a CallContext, keyspace: &'a str) -> ApiFuture<'a, ()> {
        let steps = || Steps::Action(Class::Admin, "defragment", String::new());
        let audit = self.shared.auditor.prepare(call, keyspace, steps);
        self.services.etcd.defragment(call, keyspace).with_audit(audit, plain_outcome)
    }

    /// Issues a token for the user called `name` of an etcd keyspace, if `password` is right. If
    /// the keyspace has no users of its own, those of the cluster can log in.
    ///
    /// # Errors
    /// [`ApiError::Auth`]: authentication is not enabled, or the name or the password is wrong; the
    /// error does not say which. [`ApiError::Overloaded`]: too many passwords are being checked.
    pub fn authenticate<'a>(
        &'a self,
        call: &'a CallContext,
        keyspace: &'a str,
        name: String,
        password: Password,
    ) -> ApiFuture<'a, ApiResponse<String>> {
        let steps = || Steps::Action(Class::Admin, "log_in", name.clone());
        let audit = self.shared.auditor.prepare(call, keyspace, steps);
        self.services
            .etcd
            .authenticate(call, keyspace, name, password)
            .with_audit(audit, login_outcome)
    }

    /// Checks that the caller has `role` in an etcd keyspace; without authentication, every caller
    /// has. For requests about the whole keyspace that need nothing else from a replica.
    ///
    /// # Errors
    /// [`ApiError::Auth`], [`ApiError::Unauthenticated`].
    pub fn require<'a>(
        &'a self,
        call: &'a CallContext,
        keyspace: &'a str,
        role: RequiredRole,
    ) -> ApiFuture<'a, ()> {
        // Other requests follow if the caller has the role, so only rejections are recorded.
        let steps = || {
            let role = match role {
                RequiredRole::User => "user",
                RequiredRole::Administrator => "administrator",
            };
            Steps::Action(Class::Check, "require_role", role.to_owned())
        };
        let audit = self.shared.auditor.prepare(call, keyspace, steps);
        self.services.admission.require(call, keyspace, role).with_audit(audit, plain_outcome)
    }

    /// Hashes a password to store for a user.
    ///
    /// # Errors
    /// [`ApiError::Overloaded`]: too many passwords are being hashed.
    pub fn hash_password<'a>(
        &'a self,
        call: &'a CallContext,
        password: Password,
    ) -> ApiFuture<'a, Bytes> {
        self.shared.authorizer.hash_password(call, password)
    }

    /// Refuses a password hash that would occupy a thread for too long at every login.
    ///
    /// # Errors
    /// [`ApiError::TooLarge`].
    pub fn check_password_hash(&self, hash: &[u8]) -> Result<(), ApiError> {
        self.shared.authorizer.check_password_hash(hash)
    }

    /// Generates a random key for signing tokens.
    pub fn generate_token_key(&self) -> Bytes {
        self.shared.authorizer.generate_token_key()
    }
}
