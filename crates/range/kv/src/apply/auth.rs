//! Users of an etcd keyspace: operations on them, and checks of commands that a user sent.
//!
//! A command was authorized before it was proposed, by the rules of the auth revision it carries.
//! Apply only checks that those rules are still current. It also checks what only it can know: the
//! keys that are attached to a lease.

use std::collections::BTreeSet;
use std::sync::Arc;

use holdfast_lsm::Family;

use super::{Applier, OrStop};
use crate::auth::{AuthAccess, AuthPart, AuthRefusal, leases_of};
use crate::command::{EtcdAuth, EtcdKeys, Operation, User};
use crate::records::{
    AUTH, Attachment, AuthRecord, AuthRoleRecord, AuthUserRecord, attachment_from_key,
    attachments_of, auth_role_key, auth_user_key, seal,
};
use crate::{Outcome, Refusal};

impl Applier<'_> {
    pub(super) fn etcd_auth(&mut self, asked: &EtcdAuth, user: Option<&User>) -> OrStop<Outcome> {
        self.configured()?;
        let unknown = Refusal::Malformed { what: "auth operation is missing" };
        let change = asked.change.as_ref().ok_or(unknown)?;
        self.auth.may(name_of(user), change).map_err(Refusal::Auth)?;
        if change.only_reads() {
            return Ok(Outcome::EtcdAuth(self.auth.answer(change).map_err(Refusal::Auth)?));
        }
        let mut touched = BTreeSet::new();
        // Readers use the previous store until this one is published.
        let auth = Arc::make_mut(&mut self.auth);
        let answer = auth.change(change, &mut touched).map_err(Refusal::Auth)?;
        for part in touched {
            self.store_auth(&part);
        }
        Ok(Outcome::EtcdAuth(answer))
    }

    pub(super) fn store_auth(&mut self, part: &AuthPart) {
        self.auth_changed = true;
        let (key, record) = match part {
            AuthPart::State => (AUTH, Some(seal(&AuthRecord::of(&self.auth)))),
            AuthPart::User(name) => {
                let record = self.auth.user(name).map(|user| seal(&AuthUserRecord::of(user)));
                (auth_user_key(name), record)
            }
            AuthPart::Role(name) => {
                let record = self.auth.role(name).map(|role| seal(&AuthRoleRecord::of(role)));
                (auth_role_key(name), record)
            }
        };
        self.work.set(Family::Meta, key, record);
    }

    /// Refuses a command that was authorized by outdated rules. A command without a user comes from
    /// the range itself.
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

    /// Refuses to end a lease, or to attach to it, while it has a key that the user may not write:
    /// a user that attaches a key must be able to end the lease.
    pub(super) fn check_leases(&self, operation: &Operation, user: Option<&User>) -> OrStop<()> {
        if !self.auth.is_enabled() || user.is_none() {
            return Ok(());
        }
        let name = name_of(user);
        if self.auth.check(name, &AuthAccess::Admin).is_ok() {
            return Ok(());
        }
        for id in leases_of(operation) {
            let attached = attachments_of(id);
            for (key, _) in self.work.records(Family::Lease, attached, usize::MAX)? {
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
