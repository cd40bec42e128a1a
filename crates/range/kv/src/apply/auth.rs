//! Applies changes to the users and roles of an etcd keyspace, and rechecks the authorization of
//! commands.
//!
//! A command is authorized before it is proposed, and carries the *auth revision*, the version of
//! the permissions that were used. Permissions can change before the command is applied, so apply
//! checks that this revision is still current. It also checks the permissions for the keys of a
//! lease, because only apply knows which keys are attached.

use std::collections::BTreeSet;
use std::sync::Arc;

use holdfast_lsm::Family;

use super::{Applier, OpResult};
use crate::auth::{AuthAccess, AuthRecordId, AuthRefusal, leases_of};
use crate::command::{EtcdAuth, EtcdKeys, Operation, User};
use crate::records::{
    AUTH, Attachment, AuthRecord, AuthRoleRecord, AuthUserRecord, attachment_from_key,
    attachments_of, auth_role_key, auth_user_key, encode_record,
};
use crate::{Outcome, Refusal};

// `Applier` is the state of a range (one shard) while a batch of log entries is applied. An
// `OpResult` fails with a `Refusal` for the client, or with a storage error.
impl Applier<'_> {
    pub(super) fn etcd_auth(
        &mut self,
        request: &EtcdAuth,
        user: Option<&User>,
    ) -> OpResult<Outcome> {
        self.require_config()?;
        let unknown = Refusal::Malformed { what: "auth operation is missing" };
        let change = request.change.as_ref().ok_or(unknown)?;
        self.auth.may(name_of(user), change).map_err(Refusal::Auth)?;
        if change.is_read_only() {
            return Ok(Outcome::EtcdAuth(self.auth.response(change).map_err(Refusal::Auth)?));
        }
        let mut touched = BTreeSet::new();
        // Readers use the previous store until this one is published.
        let auth = Arc::make_mut(&mut self.auth);
        let response = auth.change(change, &mut touched).map_err(Refusal::Auth)?;
        for record_id in touched {
            self.store_auth(&record_id);
        }
        Ok(Outcome::EtcdAuth(response))
    }

    /// Writes the record as the auth store has it now, or deletes it if the user or role is gone.
    pub(super) fn store_auth(&mut self, record_id: &AuthRecordId) {
        self.auth_changed = true;
        let (key, record) = match record_id {
            AuthRecordId::State => (AUTH, Some(encode_record(&AuthRecord::of(&self.auth)))),
            AuthRecordId::User(name) => {
                let record =
                    self.auth.user(name).map(|user| encode_record(&AuthUserRecord::of(user)));
                (auth_user_key(name), record)
            }
            AuthRecordId::Role(name) => {
                let record =
                    self.auth.role(name).map(|role| encode_record(&AuthRoleRecord::of(role)));
                (auth_role_key(name), record)
            }
        };
        self.buffer.set(Family::Meta, key, record);
    }

    /// Refuses a command that was authorized by outdated rules. A command without a user is an
    /// internal one, such as an expiry, and is always allowed.
    pub(super) fn check_user(&self, user: Option<&User>) -> Result<(), Refusal> {
        // Checks the common case first: authentication is disabled.
        if !self.auth.is_enabled() {
            return Ok(());
        }
        match user {
            None => Ok(()),
            Some(user) if user.name.is_empty() => Err(AuthRefusal::UserEmpty.into()),
            Some(user) if user.auth_revision < self.auth.revision() => {
                Err(AuthRefusal::AuthOldRevision.into())
            }
            Some(_) => Ok(()),
        }
    }

    /// Refuses to revoke a lease, or to attach a key to it, while it has a key that the user may
    /// not write. Attaching needs the same permissions as revoking.
    pub(super) fn check_leases(&self, operation: &Operation, user: Option<&User>) -> OpResult<()> {
        if !self.auth.is_enabled() || user.is_none() {
            return Ok(());
        }
        let name = name_of(user);
        if self.auth.check(name, &AuthAccess::Admin).is_ok() {
            return Ok(());
        }
        for id in leases_of(operation) {
            let attached = attachments_of(id);
            for (key, _) in self.buffer.records(Family::Lease, attached, usize::MAX)? {
                let (Attachment::Key(key) | Attachment::Lock(key)) = attachment_from_key(&key)?;
                let access = AuthAccess::Write(EtcdKeys::One(key));
                self.auth.check(name, &access).map_err(Refusal::Auth)?;
            }
        }
        Ok(())
    }
}

/// Returns the caller's name; empty, which means anonymous, if there is no user.
fn name_of(user: Option<&User>) -> &str {
    user.and_then(|user| std::str::from_utf8(&user.name).ok()).unwrap_or_default()
}
