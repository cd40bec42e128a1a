//! Checks of requests against the limits of this node, which need nothing but the request.
//!
//! A *command* is what Raft replicates: a batch of *items*, each one operation. A `SessionTag` has
//! the client ID and sequence number by which retried writes are deduplicated. Its `watermark` is
//! the lowest number that the client may still retry.

use std::borrow::Cow;

use holdfast_kv as kv;
use holdfast_kv::command::{SessionTag as KvSessionTag, User};
use holdfast_model::limits;

use crate::auth::Identity;
use crate::limits::{Limits, MIN_POINTS_MAX, at_most};
use crate::types::{ApiError, CallContext, ReadOptions, SessionTag};

/// The limits of requests.
pub(crate) struct Validator {
    pub limits: Limits,
    /// The limits on a single operation, such as key and value sizes, derived from `limits` once.
    rules: kv::Limits,
    /// The same for etcd's transactions. Their number of operations depends on the keyspace, and is
    /// checked by the etcd API of the node that received the request.
    etcd_rules: kv::Limits,
}

impl Validator {
    pub(crate) fn new(limits: Limits) -> Self {
        let transaction_operations_max = limits::TRANSACTION_OPERATIONS_RAISED_MAX;
        let etcd_rules = kv::Limits { transaction_operations_max, ..limits.operations() };
        Self { rules: limits.operations(), etcd_rules, limits }
    }

    /// Builds a command and checks it against the limits. `auth_revision` (the version of the users
    /// that authorized it) and `epoch` (the split counter of its shard) are left at 0, which means
    /// not set.
    pub(crate) fn command(
        &self,
        call: &CallContext,
        session: Option<SessionTag>,
        items: Vec<kv::Item>,
    ) -> Result<kv::Command, ApiError> {
        let name = call.identity.name();
        let command = kv::Command {
            session: session.map(|tag| KvSessionTag::new(tag.client, tag.watermark)),
            items,
            user: (!name.is_empty())
                .then(|| User { name: name.to_owned().into(), auth_revision: 0 }),
            epoch: 0,
        };
        self.validate(&call.identity, &command)?;
        Ok(command)
    }

    /// Does the same for one operation. With a `session`, which recognizes retries, the operation
    /// gets its sequence number.
    pub(crate) fn single(
        &self,
        call: &CallContext,
        session: Option<SessionTag>,
        operation: kv::Operation,
    ) -> Result<kv::Command, ApiError> {
        let seq = session.map_or(0, |tag| tag.seq);
        self.command(call, session, vec![kv::Item { seq, operation: Some(operation) }])
    }

    /// The limits for operations of `who`. The cluster's own work is exempt from configured ones.
    pub(crate) fn rules(&self, who: &Identity) -> Cow<'_, kv::Limits> {
        match who.is_system() {
            true => Cow::Owned(kv::Limits::default()),
            false => Cow::Borrowed(&self.rules),
        }
    }

    pub(crate) fn validate(&self, who: &Identity, command: &kv::Command) -> Result<(), ApiError> {
        let is_etcd = |item: &kv::Item| matches!(item.operation, Some(kv::Operation::Etcd(_)));
        if !who.is_system() && command.items.iter().all(is_etcd) {
            return kv::validate(command, &self.etcd_rules).map_err(invalid);
        }
        kv::validate(command, &self.rules(who)).map_err(invalid)
    }
}

/// Converts a broken rule of an operation into an error for the caller.
fn invalid(invalid: kv::Invalid) -> ApiError {
    match invalid {
        kv::Invalid::TooLarge { what, limit, given } => {
            ApiError::TooLarge { what: what.into(), limit, given }
        }
        kv::Invalid::DuplicateKey => ApiError::DuplicateKey,
        kv::Invalid::TooSmall { .. } | kv::Invalid::Rule(_) => {
            ApiError::Invalid(invalid.to_string())
        }
    }
}

/// Rejects a read that specifies minimum revisions for too many ranges.
pub(crate) fn check_options(read: &ReadOptions) -> Result<(), ApiError> {
    at_most("number of read points", MIN_POINTS_MAX, read.min_points.len())
}

/// Checks that a name has 1 to 255 bytes of `[a-z0-9._-]`, and does not start with a dot.
pub(crate) fn keyspace_name(name: &str) -> Result<(), ApiError> {
    at_most("keyspace name size in bytes", limits::NAME_BYTES_MAX, name.len())?;
    let letter = |b: u8| b.is_ascii_lowercase() || b.is_ascii_digit() || b"._-".contains(&b);
    if name.is_empty() || name.starts_with('.') || !name.bytes().all(letter) {
        let text = format!(
            "keyspace name must have 1 to {} characters from a-z, 0-9, '.', '_' and '-', and \
             must not start with '.', got {name:?}",
            limits::NAME_BYTES_MAX
        );
        return Err(ApiError::Invalid(text));
    }
    Ok(())
}
