//! Applies a change to the cluster's users and roles, or rejects it.
//!
//! All of them form one [`AuthRecord`] in range 0, the range with the cluster's metadata. A change
//! is computed from one version of the record, and written only if that is still current. So two
//! concurrent changes cannot together break a rule.

use bytes::Bytes;
use holdfast_model::limits::{KEY_BYTES_MAX, NAME_BYTES_MAX, VALUE_BYTES_MAX};
use holdfast_wire::system::v1::{AuthKey, AuthRecord, AuthUser};
use holdfast_wire::v1::change_users_request::Change;
use holdfast_wire::v1::{self, ApiKey, Permission, Role};
use prost::Message;

use super::credentials::{NewKey, api_key_id};
use super::rules::{administers_cluster, everything};
use super::{ROOT, tenants};
use crate::auth::is_user_name;
use crate::errors::ApiError;
use crate::limits::at_most;

/// Maximum number of users of the cluster.
pub(super) const USERS_MAX: usize = 10_000;
/// Maximum number of roles of the cluster.
pub(super) const ROLES_MAX: usize = 1_000;
/// Maximum number of roles of a user, permissions of a role, and API keys of a user.
pub(super) const ITEMS_MAX: usize = 100;
/// Maximum size of all users and roles in bytes (4 MiB): every node has them in memory, and up to
/// cluster version 4 they are stored as one value.
pub(super) const RECORD_BYTES_MAX: usize = 4 << 20;
const _: () = assert!(RECORD_BYTES_MAX < VALUE_BYTES_MAX, "range 0 can store the record");

/// A change of the users, as a function that the cluster applies to their record.
pub type UserChange<'a> = &'a (dyn Fn(&mut AuthRecord) -> Result<(), ApiError> + Send + Sync);

/// The inputs of a change that the node which received it has generated: random keys, the time, and
/// a password hash.
pub struct ChangeInputs {
    /// A new key for signing tokens.
    pub token_key: Bytes,
    /// The hash of the password in the change; empty if there is none.
    pub password_hash: Bytes,
    /// An API key.
    pub key: NewKey,
    /// The time, milliseconds since the Unix epoch.
    pub now_ms: u64,
    /// Whether the certificate of the caller makes it an administrator, whatever the record says.
    pub is_always_administrator: bool,
    /// Whether the cluster version records the previous CAs of tenants (etcd keyspaces with their
    /// own CA), and their *owners*: identities that survive a change of CA.
    pub has_owners: bool,
}

/// Applies `change` to `record`.
///
/// # Errors
/// [`ApiError::FailedPrecondition`], [`ApiError::AlreadyExists`], [`ApiError::Invalid`],
/// [`ApiError::TooLarge`]: the record may be half changed, and must not be written.
pub fn apply(
    record: &mut AuthRecord,
    change: &Change,
    inputs: &ChangeInputs,
) -> Result<(), ApiError> {
    let next = record.revision + 1;
    if record.token_key.is_empty() {
        record.token_key = inputs.token_key.clone();
    }
    match change {
        Change::Enabled(enabled) => enable(record, *enabled, inputs),
        Change::AddUser(add) => add_user(record, add, inputs)?,
        Change::DeleteUser(name) => {
            user(record, name)?;
            record.users.retain(|user| user.name != *name);
        }
        Change::SetPassword(set) => {
            let user = user(record, &set.name)?;
            // Tokens that were issued before the revision `tokens_from` are invalid.
            (user.password_hash, user.tokens_from) = (inputs.password_hash.clone(), next);
        }
        Change::GrantRole(v1::UserRole { user: name, role }) => {
            has_role(record, role)?;
            let roles = &mut user(record, name)?.roles;
            insert(roles, role.clone(), |held| held.clone());
            at_most("number of roles per user", ITEMS_MAX, roles.len())?;
        }
        Change::RevokeRole(v1::UserRole { user: name, role }) => {
            let roles = &mut user(record, name)?.roles;
            let index = roles.iter().position(|held| held == role);
            let index = index
                .ok_or_else(|| refused(format!("user {name:?} does not have the role {role:?}")))?;
            roles.remove(index);
        }
        Change::AddRole(name) => add_role(record, name)?,
        Change::DeleteRole(name) => delete_role(record, name)?,
        Change::Grant(v1::RolePermission { role, permission }) => {
            let permission = checked(permission.clone().unwrap_or_default())?;
            let permissions = &mut self::role(record, role)?.permissions;
            insert(permissions, permission, sort_key);
            at_most("number of permissions per role", ITEMS_MAX, permissions.len())?;
        }
        Change::Revoke(v1::RolePermission { role, permission }) => {
            revoke(record, role, &permission.clone().unwrap_or_default())?;
        }
        Change::AddKey(v1::AddKey { user: name, note }) => {
            at_most("note size in bytes", NAME_BYTES_MAX, note.len())?;
            let id = inputs.key.id.clone();
            let note = note.clone();
            let key = Some(ApiKey { id, note, created_at_ms: inputs.now_ms });
            let keys = &mut user(record, name)?.keys;
            keys.push(AuthKey { key, secret_hash: inputs.key.secret_hash.clone() });
            at_most("number of API keys per user", ITEMS_MAX, keys.len())?;
        }
        Change::DeleteKey(id) => delete_key(record, id)?,
        Change::RenewTokenKey(renew) => renew_token_key(record, renew.end_tokens, inputs),
        Change::PutTenant(put) => {
            tenants::put(record, &put.tenant.clone().unwrap_or_default(), inputs.has_owners)?;
        }
        Change::DeleteTenant(name) => tenants::delete(record, name, inputs.has_owners)?,
    }
    record.revision = next;
    check_result(record, inputs)
}

/// Rejects a record that exceeds the limits, or that no administrator could change again.
pub(super) fn check_result(record: &AuthRecord, inputs: &ChangeInputs) -> Result<(), ApiError> {
    at_most("number of users", USERS_MAX, record.users.len())?;
    at_most("number of roles", ROLES_MAX, record.roles.len())?;
    let bytes = record.encoded_len() - tenants::check_all(record)?;
    at_most("total size of users and roles in bytes", RECORD_BYTES_MAX, bytes)?;
    let is_reachable = inputs.is_always_administrator || has_administrator(record);
    if record.enabled && !is_reachable {
        return Err(refused(
            "this change would lock out all administrators: first give a user with the role root \
             an API key or a password, or use the certificate of the user root",
        ));
    }
    Ok(())
}

pub(super) fn refused(text: impl Into<String>) -> ApiError {
    ApiError::FailedPrecondition(text.into())
}

/// Enables or disables authentication. Tokens from an earlier period do not become valid again.
fn enable(record: &mut AuthRecord, enabled: bool, inputs: &ChangeInputs) {
    if enabled && !record.enabled {
        renew_token_key(record, true, inputs);
    }
    record.enabled = enabled;
}

/// Replaces the key that signs tokens. Existing tokens are revoked if `end_tokens` is set, and
/// otherwise stay valid until they expire.
pub(super) fn renew_token_key(record: &mut AuthRecord, end_tokens: bool, inputs: &ChangeInputs) {
    let previous = std::mem::replace(&mut record.token_key, inputs.token_key.clone());
    record.token_key_since_ms = inputs.now_ms;
    record.former_token_key = if end_tokens { Bytes::new() } else { previous };
    if end_tokens {
        // This also ends the requests and streams that were authenticated with them.
        let next = record.revision + 1;
        record.users.iter_mut().for_each(|user| user.tokens_from = next);
    }
}

fn add_user(
    record: &mut AuthRecord,
    add: &v1::AddUser,
    inputs: &ChangeInputs,
) -> Result<(), ApiError> {
    let name = name_of("user", &add.name)?;
    if record.users.iter().any(|user| user.name == name) {
        return Err(ApiError::AlreadyExists(format!("user {name:?}")));
    }
    // This comes first, since each of them is searched for among all roles.
    at_most("number of roles per user", ITEMS_MAX, add.roles.len())?;
    add.roles.iter().try_for_each(|role| has_role(record, role))?;
    let mut roles = add.roles.clone();
    if name == ROOT {
        roles.push(ROOT.to_owned());
    }
    roles.sort_unstable();
    roles.dedup();
    let user = AuthUser {
        name,
        roles,
        password_hash: inputs.password_hash.clone(),
        // Tokens of an earlier user of the same name are not valid either.
        tokens_from: record.revision + 1,
        keys: Vec::new(),
    };
    insert(&mut record.users, user, |user| user.name.clone());
    Ok(())
}

fn add_role(record: &mut AuthRecord, name: &str) -> Result<(), ApiError> {
    let name = name_of("role", name)?;
    if has_role(record, &name).is_ok() {
        return Err(ApiError::AlreadyExists(format!("role {name:?}")));
    }
    insert(&mut record.roles, Role { name, permissions: Vec::new() }, |role| role.name.clone());
    Ok(())
}

fn delete_role(record: &mut AuthRecord, name: &str) -> Result<(), ApiError> {
    role(record, name)?;
    let holders = record.users.iter().filter(|user| user.roles.iter().any(|role| role == name));
    let holders: Vec<&str> = holders.map(|user| user.name.as_str()).take(8).collect();
    if !holders.is_empty() {
        let text = format!("role {name:?} is still granted to {}", holders.join(", "));
        return Err(refused(text));
    }
    record.roles.retain(|role| role.name != name);
    Ok(())
}

fn revoke(record: &mut AuthRecord, name: &str, permission: &Permission) -> Result<(), ApiError> {
    let permissions = &mut role(record, name)?.permissions;
    let index = permissions.iter().position(|held| sort_key(held) == sort_key(permission));
    let index = index.ok_or_else(|| {
        let keyspace = &permission.keyspace;
        let prefix = permission.prefix.escape_ascii();
        refused(format!(
            "role {name:?} has no permission for keyspace {keyspace:?} and prefix \"{prefix}\""
        ))
    })?;
    permissions.remove(index);
    Ok(())
}

fn delete_key(record: &mut AuthRecord, given: &str) -> Result<(), ApiError> {
    let id = api_key_id(given);
    let is_it = |key: &AuthKey| key.key.as_ref().is_some_and(|key| key.id == id);
    let holder = record.users.iter_mut().find(|user| user.keys.iter().any(is_it));
    let holder = holder.ok_or_else(|| refused(format!("API key {id:?} does not exist")))?;
    holder.keys.retain(|key| !is_it(key));
    Ok(())
}

pub(super) fn name_of(what: &str, name: &str) -> Result<String, ApiError> {
    if !is_user_name(name) {
        return Err(ApiError::Invalid(format!(
            "{what} name must be 1 to {NAME_BYTES_MAX} bytes long and contain no control \
             characters, got {name:?}"
        )));
    }
    Ok(name.to_owned())
}

/// Inserts an item into a sorted list, or replaces the one with the same key.
pub(super) fn insert<T, K: Ord>(list: &mut Vec<T>, item: T, key: impl Fn(&T) -> K) {
    match list.binary_search_by_key(&key(&item), &key) {
        Ok(at) => list[at] = item,
        Err(at) => list.insert(at, item),
    }
}

/// The sort key of a permission. A role has at most one permission for each keyspace and prefix.
pub(super) fn sort_key(permission: &Permission) -> (String, Bytes) {
    (permission.keyspace.clone(), permission.prefix.clone())
}

fn user<'a>(record: &'a mut AuthRecord, name: &str) -> Result<&'a mut AuthUser, ApiError> {
    let found = record.users.iter_mut().find(|user| user.name == name);
    found.ok_or_else(|| refused(format!("user {name:?} does not exist")))
}

fn role<'a>(record: &'a mut AuthRecord, name: &str) -> Result<&'a mut Role, ApiError> {
    if name == ROOT {
        return Err(refused("the role root allows everything and cannot be changed"));
    }
    let found = record.roles.iter_mut().find(|role| role.name == name);
    found.ok_or_else(|| refused(format!("role {name:?} does not exist")))
}

fn has_role(record: &AuthRecord, name: &str) -> Result<(), ApiError> {
    let exists = name == ROOT || record.roles.iter().any(|role| role.name == name);
    if exists { Ok(()) } else { Err(refused(format!("role {name:?} does not exist"))) }
}

/// Rejects a permission that could never apply.
pub(super) fn checked(permission: Permission) -> Result<Permission, ApiError> {
    let Permission { keyspace, prefix, read, write, watch, lock, admin, backup } = &permission;
    let beginning = keyspace.strip_suffix('*').unwrap_or(keyspace);
    let letter = |b: u8| b.is_ascii_lowercase() || b.is_ascii_digit() || b"._-".contains(&b);
    if keyspace.is_empty() || !beginning.bytes().all(letter) {
        return Err(ApiError::Invalid(format!(
            "the keyspace of a permission must be a name, or a name prefix followed by `*`, got \
             {keyspace:?}"
        )));
    }
    at_most("keyspace name size in bytes", NAME_BYTES_MAX, beginning.len())?;
    at_most("prefix size in bytes", KEY_BYTES_MAX, prefix.len())?;
    if !(*read || *write || *watch || *lock || *admin || *backup) {
        let text =
            "a permission must allow at least one of read, write, watch, lock, backup and admin";
        return Err(ApiError::Invalid(text.into()));
    }
    if (*admin || *backup) && !prefix.is_empty() {
        let verb = if *admin { "admin" } else { "backup" };
        let text = format!("{verb} applies to whole keyspaces; grant it without a prefix");
        return Err(ApiError::Invalid(text));
    }
    Ok(permission)
}

/// Whether some user who may change users has a password or an API key.
fn has_administrator(record: &AuthRecord) -> bool {
    let administers = |name: &String| {
        let role = record.roles.iter().find(|role| role.name == *name);
        let permissions = role.into_iter().flat_map(|role| &role.permissions);
        *name == ROOT || permissions.into_iter().any(administers_cluster)
    };
    record.users.iter().any(|user| {
        let has_proof = !user.password_hash.is_empty() || !user.keys.is_empty();
        has_proof && (user.name == ROOT || user.roles.iter().any(administers))
    })
}

/// Returns all users, roles and tenants, without their secrets.
pub fn listed(record: &AuthRecord) -> v1::ListUsersResponse {
    let user = |user: &AuthUser| v1::User {
        name: user.name.clone(),
        roles: user.roles.clone(),
        has_password: !user.password_hash.is_empty(),
        keys: user.keys.iter().filter_map(|key| key.key.clone()).collect(),
    };
    let tenant = |one: &v1::Tenant| v1::Tenant { owner: one.as_owner(), ..tenants::public(one) };
    let root = Role { name: ROOT.to_owned(), permissions: vec![everything()] };
    v1::ListUsersResponse {
        enabled: record.enabled,
        users: record.users.iter().map(user).collect(),
        roles: std::iter::once(root).chain(record.roles.iter().cloned()).collect(),
        tenants: record.tenants.iter().map(tenant).collect(),
        removed_tenants: record.removed_tenants.clone(),
    }
}

#[cfg(test)]
mod tests {
    use holdfast_env::sim::SimEntropy;

    use super::*;

    fn inputs(password: &'static str) -> ChangeInputs {
        ChangeInputs {
            token_key: vec![1; 32].into(),
            password_hash: password.into(),
            key: NewKey::draw(&SimEntropy::new(1)),
            now_ms: 5,
            is_always_administrator: false,
            has_owners: true,
        }
    }

    fn add(name: &str, role: &str) -> Change {
        let roles = if role.is_empty() { Vec::new() } else { vec![role.to_owned()] };
        Change::AddUser(v1::AddUser { name: name.into(), roles, ..v1::AddUser::default() })
    }

    fn grant(keyspace: &str, prefix: &'static str, read: bool, admin: bool) -> Change {
        let (keyspace, prefix) = (keyspace.into(), prefix.into());
        let permission = Some(Permission { keyspace, prefix, read, admin, ..<_>::default() });
        Change::Grant(v1::RolePermission { role: "some".into(), permission })
    }

    /// Makes a change as range 0 does: a refused one leaves the record as it was.
    fn make(
        record: &mut AuthRecord,
        change: &Change,
        inputs: &ChangeInputs,
    ) -> Result<(), ApiError> {
        let mut next = record.clone();
        apply(&mut next, change, inputs)?;
        *record = next;
        Ok(())
    }

    #[test]
    fn users_are_enabled_only_with_an_administrator_who_can_prove_it_and_one_stays() {
        let mut record = AuthRecord::default();
        let (nothing, secret) = (inputs(""), inputs("hash"));
        let enable = Change::Enabled(true);
        assert!(make(&mut record, &enable, &nothing).is_err());
        make(&mut record, &add("root", ""), &nothing).unwrap();
        assert!(make(&mut record, &enable, &nothing).is_err(), "root has neither password nor key");
        let certificate_user = ChangeInputs { is_always_administrator: true, ..inputs("") };
        assert!(make(&mut record.clone(), &enable, &certificate_user).is_ok());
        let set = v1::SetPassword { name: "root".into(), ..v1::SetPassword::default() };
        make(&mut record, &Change::SetPassword(set.clone()), &secret).unwrap();
        make(&mut record, &enable, &nothing).unwrap();
        assert!(make(&mut record, &Change::DeleteUser("root".into()), &nothing).is_err());
        assert!(make(&mut record, &Change::SetPassword(set), &nothing).is_err());
        make(&mut record, &Change::AddRole("some".into()), &nothing).unwrap();
        make(&mut record, &add("anna", "some"), &secret).unwrap();
        assert!(make(&mut record, &Change::DeleteUser("root".into()), &nothing).is_err());
        make(&mut record, &grant("*", "", false, true), &nothing).unwrap();
        make(&mut record, &Change::DeleteUser("root".into()), &nothing).unwrap();
        assert_eq!(record.users.len(), 1);
    }

    #[test]
    fn a_role_has_one_permission_for_each_prefix_and_goes_only_when_nobody_has_it() {
        let (mut record, nothing) = (AuthRecord::default(), inputs(""));
        make(&mut record, &Change::AddRole("some".into()), &nothing).unwrap();
        for prefix in ["b/", "a/", "b/"] {
            make(&mut record, &grant("shop", prefix, true, false), &nothing).unwrap();
        }
        let prefixes = record.roles[0].permissions.iter().map(|one| one.prefix.clone());
        assert_eq!(prefixes.collect::<Vec<_>>(), ["a/", "b/"]);
        make(&mut record, &add("anna", "some"), &nothing).unwrap();
        let delete = Change::DeleteRole("some".into());
        let refusal = make(&mut record, &delete, &nothing).unwrap_err().to_string();
        assert!(refusal.contains("anna"), "{refusal}");
        let pair = v1::UserRole { user: "anna".into(), role: "some".into() };
        make(&mut record, &Change::RevokeRole(pair), &nothing).unwrap();
        make(&mut record, &delete, &nothing).unwrap();
        assert!(record.roles.is_empty() && record.revision == 7);
    }

    #[test]
    fn changes_that_mean_nothing_are_refused() {
        let (mut record, nothing) = (AuthRecord::default(), inputs(""));
        make(&mut record, &Change::AddRole("some".into()), &nothing).unwrap();
        make(&mut record, &add("anna", ""), &nothing).unwrap();
        let long = "a".repeat(NAME_BYTES_MAX + 1);
        let refused = [
            add("anna", ""),
            add("", ""),
            add("\0node", ""),
            add(&long, ""),
            add("bob", "none"),
            Change::AddRole("some".into()),
            Change::AddRole(ROOT.into()),
            Change::DeleteRole(ROOT.into()),
            Change::DeleteUser("bob".into()),
            Change::DeleteKey("7".into()),
            grant("", "", true, false),
            grant("Shop", "", true, false),
            grant("a*b", "", true, false),
            grant("shop", "", false, false),
            grant("shop", "a/", true, true),
        ];
        for change in refused {
            let before = record.clone();
            assert!(make(&mut record, &change, &nothing).is_err(), "{change:?}");
            assert!(record == before);
        }
    }

    #[test]
    fn a_renewed_key_leaves_tokens_the_rest_of_their_time_unless_they_are_to_end() {
        let (mut record, first) = (AuthRecord::default(), inputs(""));
        make(&mut record, &add("anna", ""), &first).unwrap();
        let renew = |end_tokens| Change::RenewTokenKey(v1::RenewTokenKey { end_tokens });
        let second = ChangeInputs { token_key: vec![2; 32].into(), now_ms: 9, ..inputs("") };
        make(&mut record, &renew(false), &second).unwrap();
        assert_eq!(
            (&record.token_key, &record.former_token_key),
            (&second.token_key, &first.token_key)
        );
        assert_eq!((record.token_key_since_ms, record.users[0].tokens_from), (9, 1));
        make(&mut record, &renew(true), &first).unwrap();
        assert!(record.token_key == first.token_key && record.former_token_key.is_empty());
        assert_eq!(record.users[0].tokens_from, 3);
    }

    #[test]
    fn a_list_of_roles_that_is_too_long_is_not_looked_through() {
        let (name, roles) = ("anna".to_owned(), vec!["none".to_owned(); ITEMS_MAX + 1]);
        let add = Change::AddUser(v1::AddUser { name, roles, ..v1::AddUser::default() });
        let refused = make(&mut AuthRecord::default(), &add, &inputs("")).unwrap_err();
        assert!(matches!(refused, ApiError::TooLarge { .. }), "{refused}");
    }

    #[test]
    fn users_that_would_not_fit_into_the_record_are_refused_with_its_limit() {
        let user = |i| AuthUser {
            name: format!("user{i}"),
            password_hash: vec![b'h'; 1_000].into(),
            ..AuthUser::default()
        };
        let users = (1_000..5_000).map(user).collect();
        let mut record = AuthRecord { users, ..AuthRecord::default() };
        let large = ChangeInputs { password_hash: vec![b'h'; 200_000].into(), ..inputs("") };
        let refused = make(&mut record, &add("anna", ""), &large).unwrap_err().to_string();
        assert!(refused.starts_with("total size of users and roles in bytes: "), "{refused}");
        let limit = format!(" exceeds the limit of {RECORD_BYTES_MAX}");
        assert!(refused.ends_with(&limit), "{refused}");
        make(&mut record, &add("anna", ""), &inputs("hash")).unwrap();
    }

    #[test]
    fn a_key_is_kept_as_a_hash_and_goes_by_its_id() {
        let (mut record, inputs) = (AuthRecord::default(), inputs(""));
        make(&mut record, &add("anna", ""), &inputs).unwrap();
        let key = v1::AddKey { user: "anna".into(), note: "ci".into() };
        make(&mut record, &Change::AddKey(key), &inputs).unwrap();
        let secret = inputs.key.text.splitn(3, '_').nth(2).unwrap();
        let bytes = record.encode_to_vec();
        assert!(!bytes.windows(secret.len()).any(|part| part == secret.as_bytes()));
        let told = listed(&record).users[0].keys.clone();
        assert_eq!((told[0].note.as_str(), told[0].created_at_ms), ("ci", 5));
        // An operator who finds a leaked key may know nothing but its text.
        for given in [&told[0].id, &inputs.key.text] {
            let (mut record, delete) = (record.clone(), Change::DeleteKey(given.clone()));
            make(&mut record, &delete, &inputs).unwrap();
            assert!(listed(&record).users[0].keys.is_empty());
            let refused = make(&mut record, &delete, &inputs).unwrap_err().to_string();
            assert!(!refused.contains(secret), "{refused}");
        }
    }
}
