//! The format in which users, roles and tenants are exported for a backup. A *tenant* is an etcd
//! keyspace with its own CA, and [`AuthRecord`] is the cluster's record of all three.
//!
//! ```text
//! offset  size  field
//!      0     4  magic: "HFUS"
//!      4     1  version: 2 if there are tenants, otherwise 1
//!      5     1  1 if authentication is enabled, otherwise 0
//!      6     4  number of roles, little-endian
//!     10     4  number of users, little-endian
//!     14     …  the roles (`Role`), then the users (`AuthUser`), each by name and preceded by its
//!               length as a protobuf varint
//!      …     4  version 2 only: number of tenants, little-endian
//!      …     …  the tenants (`Tenant`), in the same way
//! ```
//! The backup that stores the content protects it with checksums. An import trusts nothing in it.
//!
//! The `portable` form of a user or tenant lacks the fields that mean nothing in another cluster,
//! such as the state of its tokens. The `public` form of a tenant lacks its private key.

use std::collections::BTreeSet;

use bytes::{Buf, BufMut, Bytes};
use holdfast_model::limits::{KEY_BYTES_MAX, NAME_BYTES_MAX};
use holdfast_wire::system::v1::{AuthKey, AuthRecord, AuthUser};
use holdfast_wire::v1::{ExportUsersResponse, Role, Tenant};
use prost::Message;

use super::ROOT;
use super::change::{
    ITEMS_MAX, RECORD_BYTES_MAX, ROLES_MAX, USERS_MAX, checked, name_of, sort_key,
};
use super::tenants::{self, TENANT_BYTES_MAX, TENANTS_BYTES_MAX, TENANTS_MAX};
use crate::errors::ApiError;
use crate::limits::at_most;

const MAGIC: &[u8] = b"HFUS";
const VERSION: u8 = 1;
const VERSION_WITH_TENANTS: u8 = 2;
const HEAD_BYTES: usize = 14;
/// Maximum size of one encoded user or role, which bounds the memory for decoding it.
const ITEM_BYTES_MAX: usize = (ITEMS_MAX + 1) * (KEY_BYTES_MAX + 2 * NAME_BYTES_MAX);
const _: () = assert!(TENANT_BYTES_MAX <= ITEM_BYTES_MAX, "a tenant is an item too");
/// Size of a bcrypt hash.
const PASSWORD_HASH_BYTES: usize = 60;
/// Size of a SHA-256 hash.
const SECRET_HASH_BYTES: usize = 32;

/// Exports `record` without the keys that sign tokens, and with those of tenants only if
/// `private_keys` is set.
pub fn export(mut record: AuthRecord, private_keys: bool) -> ExportUsersResponse {
    if !private_keys {
        record.tenants = record.tenants.iter().map(tenants::public).collect();
    }
    let name = |tenant: &Tenant| tenant.name.clone();
    let lacks_key = |one: &&Tenant| one.private_key.is_empty() && !one.certificate.is_empty();
    ExportUsersResponse {
        content: exported(&record),
        users: u32::try_from(record.users.len()).unwrap_or(u32::MAX),
        enabled: record.enabled,
        tenants: record.tenants.iter().map(name).collect(),
        tenants_without_key: record.tenants.iter().filter(lacks_key).map(name).collect(),
    }
}

/// Returns the content of an export; empty if there is nothing to export.
pub fn exported(record: &AuthRecord) -> Bytes {
    if record.users.is_empty() && record.roles.is_empty() && !record.enabled {
        return Bytes::new();
    }
    let mut content = MAGIC.to_vec();
    let version = if record.tenants.is_empty() { VERSION } else { VERSION_WITH_TENANTS };
    content.extend([version, u8::from(record.enabled)]);
    for count in [record.roles.len(), record.users.len()] {
        content.put_u32_le(u32::try_from(count).unwrap_or(u32::MAX));
    }
    for role in &record.roles {
        content.extend(role.encode_length_delimited_to_vec());
    }
    for user in &record.users {
        content.extend(portable(user).encode_length_delimited_to_vec());
    }
    if version == VERSION_WITH_TENANTS {
        content.put_u32_le(u32::try_from(record.tenants.len()).unwrap_or(u32::MAX));
    }
    for tenant in &record.tenants {
        content.extend(tenants::portable(tenant).encode_length_delimited_to_vec());
    }
    content.into()
}

/// The valid content of an export.
#[derive(Default)]
pub struct ExportedUsers {
    pub(super) enabled: bool,
    pub(super) roles: Vec<Role>,
    pub(super) users: Vec<AuthUser>,
    pub(super) tenants: Vec<Tenant>,
}

impl ExportedUsers {
    /// Decodes `content`, and checks it by the rules for changes of users.
    ///
    /// # Errors
    /// [`ApiError::Invalid`], [`ApiError::TooLarge`].
    pub fn parse(mut content: &[u8]) -> Result<Self, ApiError> {
        if content.is_empty() {
            return Ok(Self::default());
        }
        let bytes_max = HEAD_BYTES + RECORD_BYTES_MAX + TENANTS_BYTES_MAX;
        at_most("size of the exported users", bytes_max, content.len())?;
        if content.len() < HEAD_BYTES || !content.starts_with(MAGIC) {
            return Err(invalid("they were not returned by Auth.Export"));
        }
        content.advance(MAGIC.len());
        let version = content.get_u8();
        if !(VERSION..=VERSION_WITH_TENANTS).contains(&version) {
            return Err(invalid(&format!(
                "they have format version {version}, but this node reads only versions up to \
                 {VERSION_WITH_TENANTS}; upgrade the cluster"
            )));
        }
        let mut parsed = Self { enabled: content.get_u8() != 0, ..Self::default() };
        let (roles, users) = (content.get_u32_le() as usize, content.get_u32_le() as usize);
        at_most("number of roles", ROLES_MAX, roles)?;
        at_most("number of users", USERS_MAX, users)?;
        for _ in 0..roles {
            parsed.add_role(next(&mut content)?)?;
        }
        let mut key_ids = BTreeSet::new();
        for _ in 0..users {
            parsed.add_user(next(&mut content)?, &mut key_ids)?;
        }
        if version == VERSION_WITH_TENANTS {
            let count = content.try_get_u32_le().map_err(|_| invalid("they are truncated"))?;
            at_most("number of tenants", TENANTS_MAX, count as usize)?;
            for _ in 0..count {
                parsed.tenants.push(tenants::checked(next(&mut content)?)?);
            }
        }
        if !parsed.tenants.is_sorted_by(|one, next| one.name < next.name) {
            return Err(invalid("a tenant is repeated or out of order"));
        }
        if content.is_empty() { Ok(parsed) } else { Err(invalid("data follows the last user")) }
    }

    /// The tenants.
    pub fn tenants(&self) -> &[Tenant] {
        &self.tenants
    }

    /// Returns the password hashes of the users that have one.
    pub fn password_hashes(&self) -> impl Iterator<Item = &[u8]> {
        self.users.iter().map(|user| &user.password_hash[..]).filter(|hash| !hash.is_empty())
    }

    fn add_role(&mut self, role: Role) -> Result<(), ApiError> {
        let name = name_of("role", &role.name)?;
        if name == ROOT || self.roles.last().is_some_and(|last| last.name >= name) {
            return Err(invalid(&format!("role {name:?} is built in, repeated or out of order")));
        }
        at_most("number of permissions per role", ITEMS_MAX, role.permissions.len())?;
        if !role.permissions.is_sorted_by(|one, next| sort_key(one) < sort_key(next)) {
            return Err(invalid(&format!("role {name:?} has repeated or unsorted permissions")));
        }
        let permissions = role.permissions.into_iter().map(checked).collect::<Result<_, _>>()?;
        self.roles.push(Role { name, permissions });
        Ok(())
    }

    fn add_user(&mut self, user: AuthUser, key_ids: &mut BTreeSet<String>) -> Result<(), ApiError> {
        let name = name_of("user", &user.name)?;
        let wrong = |what: &str| Err(invalid(&format!("user {name:?} {what}")));
        if self.users.last().is_some_and(|last| last.name >= name) {
            return wrong("is repeated or out of order");
        }
        at_most("number of roles per user", ITEMS_MAX, user.roles.len())?;
        at_most("number of API keys per user", ITEMS_MAX, user.keys.len())?;
        let exists = |role: &String| {
            role == ROOT || self.roles.binary_search_by(|known| known.name.cmp(role)).is_ok()
        };
        if !user.roles.is_sorted_by(|one, next| one < next) || !user.roles.iter().all(exists) {
            return wrong("has unknown, repeated or unsorted roles");
        }
        let hash = &user.password_hash;
        if !hash.is_empty() && (hash.len() != PASSWORD_HASH_BYTES || !hash.starts_with(b"$2")) {
            return wrong("has a password hash that is not a bcrypt hash");
        }
        if !user.keys.iter().all(|key| id_of(key).is_some_and(|id| key_ids.insert(id.to_owned()))) {
            return wrong("has a malformed or repeated API key");
        }
        self.users.push(portable(&user));
        Ok(())
    }
}

/// Returns `user` without the state of its tokens, which means nothing in another cluster.
pub(super) fn portable(user: &AuthUser) -> AuthUser {
    AuthUser { tokens_from: 0, ..user.clone() }
}

/// Returns the ID of a well-formed API key.
fn id_of(stored: &AuthKey) -> Option<&str> {
    let key = stored.key.as_ref()?;
    let is_valid = (1..=NAME_BYTES_MAX).contains(&key.id.len())
        && key.id.bytes().all(|byte| byte.is_ascii_hexdigit())
        && key.note.len() <= NAME_BYTES_MAX
        && stored.secret_hash.len() == SECRET_HASH_BYTES;
    is_valid.then_some(&key.id)
}

/// Decodes the next user or role.
fn next<M: Message + Default>(content: &mut &[u8]) -> Result<M, ApiError> {
    let corrupt = || invalid("they are truncated or corrupt");
    let length = prost::decode_length_delimiter(&mut *content).map_err(|_| corrupt())?;
    at_most("size of a user or role in bytes", ITEM_BYTES_MAX, length)?;
    let (item, rest) = content.split_at_checked(length).ok_or_else(corrupt)?;
    *content = rest;
    M::decode(item).map_err(|_| corrupt())
}

fn invalid(why: &str) -> ApiError {
    ApiError::Invalid(format!("cannot import the users: {why}"))
}

#[cfg(test)]
mod tests {
    use holdfast_wire::v1::{ApiKey, ImportMode, ImportUsersResponse, Permission};

    use super::*;
    use crate::roles::{ChangeInputs, NewKey};

    fn source() -> AuthRecord {
        let permission = Permission { keyspace: "shop".into(), read: true, ..<_>::default() };
        let key = Some(ApiKey { id: "7f".into(), ..<_>::default() });
        let user = |name: &str, role: &str| AuthUser {
            name: name.into(),
            roles: vec![role.into()],
            password_hash: format!("$2a$04${}", "x".repeat(53)).into(),
            tokens_from: 77,
            keys: Vec::new(),
        };
        let keys = vec![AuthKey { key, secret_hash: vec![1; 32].into() }];
        AuthRecord {
            enabled: true,
            revision: 80,
            token_key: "the key of the source cluster".into(),
            former_token_key: "the key of the source, before".into(),
            roles: vec![Role { name: "clerk".into(), permissions: vec![permission] }],
            users: vec![AuthUser { keys, ..user("anna", "clerk") }, user(ROOT, ROOT)],
            ..AuthRecord::default()
        }
    }

    fn import(content: &[u8], record: &mut AuthRecord) -> Result<bool, ApiError> {
        Ok(import_as(ImportMode::Unspecified, content, record)?.imported)
    }

    fn import_as(
        mode: ImportMode,
        content: &[u8],
        record: &mut AuthRecord,
    ) -> Result<ImportUsersResponse, ApiError> {
        let inputs = ChangeInputs {
            token_key: "drawn".into(),
            password_hash: Bytes::new(),
            key: NewKey::default(),
            now_ms: 5,
            is_always_administrator: false,
            has_owners: true,
        };
        ExportedUsers::parse(content)?.import(record, mode, &inputs)
    }

    #[test]
    fn merge_keeps_what_the_cluster_has_and_lends_none_of_its_roles() {
        let (content, mut record) = (exported(&source()), source());
        record.users.remove(0);
        record.users[0].password_hash = format!("$2a$04${}", "y".repeat(53)).into();
        record.roles[0].permissions[0].keyspace = "bank".into();
        let before = record.clone();
        for _ in 0..2 {
            let response = import_as(ImportMode::Merge, &content, &mut record).unwrap();
            assert_eq!(response.conflicts, ["role \"clerk\"", "user \"root\""]);
            assert!(record.roles == before.roles && record.users[1] == before.users[0]);
            let anna = &record.users[0];
            assert_eq!((anna.keys.len(), anna.roles.len(), anna.tokens_from), (1, 0, 81));
            assert_eq!((record.revision, &record.token_key), (81, &before.token_key));
        }
    }

    #[test]
    fn replacement_leaves_only_the_export_and_ends_all_tokens() {
        let (mut newer, mut record) = (source(), source());
        newer.users.remove(0);
        newer.roles.clear();
        import_as(ImportMode::Replace, &exported(&newer), &mut record).unwrap();
        assert_eq!(exported(&record), exported(&newer));
        assert_eq!((record.revision, record.users[0].tokens_from), (81, 81));
    }

    #[test]
    fn import_restores_everything_but_token_keys_and_recognizes_its_retry() {
        let content = exported(&source());
        assert!(!content.windows(6).any(|part| part == b"source"));
        let mut record = AuthRecord::default();
        assert_eq!(import(&content, &mut record), Ok(true));
        assert_eq!(exported(&record), content);
        assert_eq!((&record.token_key[..], record.revision), (&b"drawn"[..], 1));
        assert!(record.users.iter().all(|user| user.tokens_from == 1));
        let imported = record.clone();
        assert_eq!(import(&content, &mut record), Ok(true));
        assert!(record == imported);
        record.users.remove(0);
        assert_eq!(import(&content, &mut record), Ok(false));
        assert_eq!(record.users.len(), 1);
    }

    #[test]
    fn format_version_1_does_not_change() {
        let users = vec![AuthUser { name: "a".into(), tokens_from: 3, ..<_>::default() }];
        let roles = vec![Role { name: "r".into(), permissions: Vec::new() }];
        let content = exported(&AuthRecord { users, roles, ..<_>::default() });
        assert_eq!(content, &b"HFUS\x01\0\x01\0\0\0\x01\0\0\0\x03\n\x01r\x03\n\x01a"[..]);
        assert!(exported(&AuthRecord::default()).is_empty());
    }

    #[test]
    fn import_refuses_what_no_change_of_users_could_have_stored() {
        let flaws: [fn(&mut AuthRecord); 9] = [
            |record| record.users.reverse(),
            |record| record.users[0].name = "a\nb".into(),
            |record| record.users[0].roles = vec!["missing".into()],
            |record| record.users[0].password_hash = "plain".into(),
            |record| record.users[0].keys[0].secret_hash = Bytes::new(),
            |record| record.users[1].keys = record.users[0].keys.clone(),
            |record| record.roles[0].permissions[0].keyspace = "Shop".into(),
            |record| record.roles.push(Role { name: ROOT.into(), permissions: Vec::new() }),
            // No administrator could log in.
            |record| record.users[1].password_hash = Bytes::new(),
        ];
        for (index, flaw) in flaws.into_iter().enumerate() {
            let mut record = source();
            flaw(&mut record);
            assert!(import(&exported(&record), &mut AuthRecord::default()).is_err(), "{index}");
        }
        let content = exported(&source());
        for length in 1..content.len() {
            assert!(ExportedUsers::parse(&content[..length]).is_err(), "{length}");
        }
        assert!(ExportedUsers::parse(&[&content[..], b"x"].concat()).is_err());
    }
}
