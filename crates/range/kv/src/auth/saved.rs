//! Converts users, roles and authentication settings to and from the records of a backup.
//!
//! ```text
//! name             content
//! "role/" ‖ name   AuthRoleRecord
//! "user/" ‖ name   AuthUserRecord
//! "~settings"      SavedSettings: absent if the keyspace never had users or roles
//! ```
//!
//! `‖` is concatenation. Contents are protobuf messages, encoded as in the storage engine. The
//! settings sort last, because authentication can be enabled only once the user `root` exists. The
//! key that signs tokens is never saved.
//!
//! An `AuthStore` holds the users and roles of one etcd keyspace. Its *revision* counts their
//! changes, and it is *unmodified* if there was none. Login tokens carry the revision at which they
//! were issued: a user whose password changed at revision 9 has `tokens_from` 9, which revokes
//! older ones.
//!
//! A `Refusal` is an error for the client. The `"meta"` passed to `decode_record` only names a
//! column family in its error.

use std::collections::BTreeSet;

use bytes::Bytes;
use holdfast_model::limits::NAME_BYTES_MAX;
use prost::Message;

use super::{
    AUTH_BYTES_MAX, AUTH_HASH_BYTES_MAX, AUTH_ROLE_PERMISSIONS_MAX, AUTH_ROLES_MAX, AUTH_USERS_MAX,
    AuthRecordId, AuthRefusal, AuthRole, AuthStore, AuthUser,
};
use crate::Refusal;
use crate::command::{AuthPermission, AuthVerb, REVISION_MAX, SavedAuthRecord};
use crate::records::{AuthRoleRecord, AuthUserRecord, decode_record, encode_record};

const ROLE: &[u8] = b"role/";
const USER: &[u8] = b"user/";
const SETTINGS: &[u8] = b"~settings";

const INVALID: Refusal = Refusal::Malformed { what: "an auth record to import is invalid" };
const ENABLED: Refusal = Refusal::Malformed {
    what: "users cannot be imported into a keyspace that has authentication enabled",
};

#[derive(Clone, PartialEq, Message)]
struct SavedSettings {
    #[prost(uint64, tag = "1")]
    revision: u64,
    #[prost(bool, tag = "2")]
    is_enabled: bool,
}

impl AuthStore {
    /// Returns the records whose names sort after `after`, in that order.
    pub(crate) fn saved<'a>(
        &'a self,
        after: &'a [u8],
    ) -> impl Iterator<Item = SavedAuthRecord> + 'a {
        let record = move |kind: &[u8], name: &str, content: &dyn Fn() -> Bytes| {
            let name = Bytes::from([kind, name.as_bytes()].concat());
            (name > after).then(|| SavedAuthRecord { name, content: content() })
        };
        let roles = self.roles().filter_map(move |(name, role)| {
            record(ROLE, name, &|| encode_record(&AuthRoleRecord::of(role)))
        });
        let users = self.users().filter_map(move |(name, user)| {
            record(USER, name, &|| encode_record(&AuthUserRecord::of(user)))
        });
        let settings = SavedSettings { revision: self.revision, is_enabled: self.is_enabled() };
        let settings =
            record(SETTINGS, "", &|| encode_record(&settings)).filter(|_| !self.is_unmodified());
        roles.chain(users).chain(settings)
    }

    /// Returns the store with these records added, and adds the IDs of the records that the caller
    /// must write to `touched`.
    ///
    /// Authentication must be disabled. No command has been authorized at an earlier revision then,
    /// so it suffices to raise the revision to the saved one and to each user's `tokens_from`.
    /// `token_key` signs tokens if the records enable authentication.
    pub(crate) fn with_saved(
        &self,
        records: &[SavedAuthRecord],
        token_key: &Bytes,
        touched: &mut BTreeSet<AuthRecordId>,
    ) -> Result<Self, Refusal> {
        if self.is_enabled() {
            return Err(ENABLED);
        }
        let mut store = self.clone();
        let mut enables = false;
        for SavedAuthRecord { name, content } in records {
            // A copy, which does not keep the log entry in memory.
            let content = Bytes::copy_from_slice(content);
            if let Some(name) = name.strip_prefix(ROLE) {
                let name = name_from(name)?;
                store.set_role(name, Some(role_from(content)?));
                touched.insert(AuthRecordId::Role(name.to_owned()));
            } else if let Some(name) = name.strip_prefix(USER) {
                let name = name_from(name)?;
                let user = user_from(content)?;
                store.revision = store.revision.max(user.tokens_from);
                store.set_user(name, Some(user));
                touched.insert(AuthRecordId::User(name.to_owned()));
            } else if name == SETTINGS {
                let settings: SavedSettings =
                    decode_record("meta", content).map_err(|_| INVALID)?;
                store.revision = store.revision.max(settings.revision);
                enables = settings.is_enabled;
            } else {
                return Err(INVALID);
            }
        }
        store.check_limits()?;
        if enables {
            store.enable(token_key, touched)?;
        }
        touched.insert(AuthRecordId::State);
        Ok(store)
    }

    pub(super) fn check_limits(&self) -> Result<(), Refusal> {
        let sizes = [
            ("users", AUTH_USERS_MAX as u64, self.users.len() as u64),
            ("roles", AUTH_ROLES_MAX as u64, self.roles.len() as u64),
            ("total size of users and roles in bytes", AUTH_BYTES_MAX, self.bytes),
        ];
        match sizes.into_iter().find(|(_, limit, size)| size > limit) {
            Some((what, limit, _)) => Err(AuthRefusal::Full { what, limit }.into()),
            None if self.revision > REVISION_MAX => Err(INVALID),
            None => Ok(()),
        }
    }
}

fn name_from(bytes: &[u8]) -> Result<&str, Refusal> {
    let name = std::str::from_utf8(bytes).ok();
    name.filter(|name| (1..=NAME_BYTES_MAX).contains(&name.len())).ok_or(INVALID)
}

fn role_from(content: Bytes) -> Result<AuthRole, Refusal> {
    let AuthRoleRecord { permissions } = decode_record("meta", content).map_err(|_| INVALID)?;
    // A role that came from etcd can have permissions for no key.
    let is_known = |permission: &AuthPermission| AuthVerb::try_from(permission.verb).is_ok();
    let is_valid = permissions.len() <= AUTH_ROLE_PERMISSIONS_MAX
        && permissions.iter().all(is_known)
        && permissions.is_sorted_by(|a, b| (&a.key, &a.range_end) < (&b.key, &b.range_end));
    is_valid.then(|| AuthRole::new(permissions)).ok_or(INVALID)
}

fn user_from(content: Bytes) -> Result<AuthUser, Refusal> {
    let user = decode_record::<AuthUserRecord>("meta", content).map_err(|_| INVALID)?.user();
    let is_valid = user.password_hash.len() <= AUTH_HASH_BYTES_MAX
        && user.roles.is_sorted_by(|a, b| a < b)
        && user.roles.iter().all(|role| name_from(role.as_bytes()).is_ok());
    is_valid.then_some(user).ok_or(INVALID)
}
