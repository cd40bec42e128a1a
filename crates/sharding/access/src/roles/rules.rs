//! Authorization: [`Rules`] decides whether a caller's roles allow an access.
//!
//! A user has roles, and a role has permissions. A permission allows some verbs (read, write, …) on
//! the keys with a prefix, in the keyspaces that match a name or pattern. The client of a *tenant*
//! (an etcd keyspace with its own CA) needs no role, but is confined to that keyspace.

use std::collections::HashMap;
use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use holdfast_kv::auth::AuthTokenKey;
use holdfast_model::DEFAULT_KEYSPACE;
use holdfast_wire::system::v1::AuthRecord;
use holdfast_wire::v1::{Permission, Role};

use super::is_cluster_credential;
use super::queues::are_of_queue;
use crate::auth::{Access, AuthMethod, Identity, Keys, NODE_USER, Verb};
use crate::errors::ApiError;
use crate::interval::Interval;

/// The name of the user that may do everything, and of the role that allows it.
pub const ROOT: &str = "root";

/// The error for an invalid API key or token.
const INVALID: &str = "the token or API key is not valid; it may have expired or been revoked";

/// All users and what they may do, as of one revision.
#[derive(Default)]
pub struct Rules {
    is_enabled: bool,
    revision: u64,
    /// The key that signs tokens.
    token_key: Option<AuthTokenKey>,
    /// The previous signing key, and the time at which it was replaced.
    former_token_key: Option<(AuthTokenKey, Duration)>,
    users: HashMap<Arc<str>, User>,
    /// The API keys, by id.
    keys: HashMap<Arc<str>, Key>,
    /// By tenant name: its ID, and its *owner* string. A keyspace stores that string to record
    /// whose data it has. It stays the same when the tenant's CA changes.
    tenants: HashMap<String, (u64, String)>,
}

/// A user with what its roles allow.
struct User {
    roles: Vec<String>,
    password_hash: Bytes,
    /// Tokens that were issued before this revision are invalid.
    tokens_from: u64,
    /// The permissions of each of its roles.
    allowed: Vec<Arc<[PermissionInterval]>>,
}

/// An API key.
pub(super) struct Key {
    pub user: Arc<str>,
    pub secret_hash: Bytes,
}

/// A permission with the interval of its keys.
struct PermissionInterval {
    permission: Permission,
    /// The first key after those with the prefix; empty if there is none.
    end: Bytes,
}

/// The role of an authenticated caller.
enum CallerRole<'a> {
    Administrator,
    /// The user is `None` if the name in the caller's certificate is not that of a stored user.
    User(Option<&'a User>),
}

impl Rules {
    /// Builds the rules from the cluster's stored users, roles and tenants.
    pub(super) fn of(record: &AuthRecord) -> Self {
        let everything = Role { name: ROOT.to_owned(), permissions: vec![everything()] };
        let roles = record.roles.iter().chain([&everything]).map(|role| {
            let allowed: Arc<[PermissionInterval]> =
                role.permissions.iter().map(PermissionInterval::of).collect();
            (role.name.as_str(), allowed)
        });
        let roles: HashMap<&str, Arc<[PermissionInterval]>> = roles.collect();
        let (mut users, mut keys) = (HashMap::new(), HashMap::new());
        for user in &record.users {
            let name: Arc<str> = user.name.as_str().into();
            for key in &user.keys {
                let id = key.key.as_ref().map(|key| key.id.as_str()).unwrap_or_default();
                let secret_hash = key.secret_hash.clone();
                keys.insert(id.into(), Key { user: name.clone(), secret_hash });
            }
            let allowed = user.roles.iter().filter_map(|role| roles.get(role.as_str()).cloned());
            let known = User {
                roles: user.roles.clone(),
                password_hash: user.password_hash.clone(),
                tokens_from: user.tokens_from,
                allowed: allowed.collect(),
            };
            users.insert(name, known);
        }
        let key_of = |bytes: &Bytes| AuthTokenKey::try_from(bytes.as_ref()).ok();
        let replaced = Duration::from_millis(record.token_key_since_ms);
        let tenants = record.tenants.iter();
        Self {
            is_enabled: record.enabled,
            revision: record.revision,
            token_key: key_of(&record.token_key),
            former_token_key: key_of(&record.former_token_key).map(|key| (key, replaced)),
            users,
            keys,
            tenants: tenants.map(|one| (one.name.clone(), (one.id, one.as_owner()))).collect(),
        }
    }

    /// Whether authentication is enabled.
    pub fn is_enabled(&self) -> bool {
        self.is_enabled
    }

    /// Whether the tenant called `name` exists, and has the owner string `owner`.
    pub fn is_owner(&self, name: &str, owner: &str) -> bool {
        self.tenants.get(name).is_some_and(|(_, own)| own == owner)
    }

    /// The number of changes that led to these rules.
    pub(crate) fn revision(&self) -> u64 {
        self.revision
    }

    /// The key that signs tokens.
    pub(super) fn token_key(&self) -> Option<&AuthTokenKey> {
        self.token_key.as_ref()
    }

    /// The previous signing key, and the time at which it was replaced.
    pub(super) fn former_token_key(&self) -> Option<&(AuthTokenKey, Duration)> {
        self.former_token_key.as_ref()
    }

    /// Returns the API key with this id.
    pub(super) fn key(&self, id: &str) -> Option<&Key> {
        self.keys.get(id)
    }

    /// Whether the tokens that `user` got at `revision` are valid.
    pub(super) fn are_tokens_valid(&self, user: &str, revision: u64) -> bool {
        self.users.get(user).is_some_and(|user| revision >= user.tokens_from)
    }

    /// The hash of the password of `user`, if it has one.
    pub(crate) fn password_hash(&self, user: &str) -> Option<Bytes> {
        let hash = self.users.get(user).map(|user| user.password_hash.clone());
        hash.filter(|hash| !hash.is_empty())
    }

    /// The hashes of all passwords.
    pub(crate) fn password_hashes(&self) -> impl Iterator<Item = &Bytes> {
        self.users.values().map(|user| &user.password_hash)
    }

    /// The names of the roles of `user`.
    pub fn roles_of(&self, user: &str) -> Vec<String> {
        self.users.get(user).map(|user| user.roles.clone()).unwrap_or_default()
    }

    /// Checks whether a caller may make an access. The result does not reveal what exists.
    ///
    /// # Errors
    /// [`ApiError::Unauthenticated`]: the caller has no credential, or it was revoked.
    /// [`ApiError::PermissionDenied`].
    pub fn check_permission(&self, caller: &Identity, access: Access<'_>) -> Result<(), ApiError> {
        if let Some(client) = caller.client_of_tenant() {
            let is_own = match access {
                Access::Observe => true,
                Access::In { keyspace, verb, .. } => {
                    keyspace == client.tenant && verb != Verb::Backup
                }
                Access::Administer | Access::ScheduleBackups => false,
            };
            let exists = self.tenants.get(client.tenant).is_some_and(|(id, _)| *id == client.id);
            return if is_own && exists { Ok(()) } else { Err(ApiError::PermissionDenied) };
        }
        if !self.is_enabled {
            return Ok(());
        }
        match self.role_of(caller)? {
            CallerRole::Administrator => Ok(()),
            CallerRole::User(user) if user.is_some_and(|user| user.may(access)) => Ok(()),
            // A keyspace may have issued the token. Clients get a new one if it has expired.
            CallerRole::User(_)
                if caller.token().is_some_and(|token| !is_cluster_credential(token)) =>
            {
                Err(ApiError::Unauthenticated(INVALID.into()))
            }
            CallerRole::User(_) => Err(ApiError::PermissionDenied),
        }
    }

    /// Whether the caller's credential is valid, and has not been revoked since.
    pub fn is_authenticated(&self, caller: &Identity) -> bool {
        let name = caller.name();
        match caller.auth_method() {
            AuthMethod::None => false,
            AuthMethod::Trusted | AuthMethod::Certificate => true,
            AuthMethod::Key(id) => self.key(id).is_some_and(|key| *key.user == *name),
            AuthMethod::Token(revision) => {
                name == NODE_USER || self.are_tokens_valid(name, *revision)
            }
        }
    }

    fn role_of(&self, caller: &Identity) -> Result<CallerRole<'_>, ApiError> {
        let name = caller.name();
        if !self.is_authenticated(caller) {
            let text = match caller.token() {
                Some(_) => INVALID,
                None => {
                    "the cluster has users: present a client certificate, an API key or a token"
                }
            };
            return Err(ApiError::Unauthenticated(text.into()));
        }
        match name {
            ROOT | NODE_USER => Ok(CallerRole::Administrator),
            _ => Ok(CallerRole::User(self.users.get(name))),
        }
    }
}

// Debug output, since it may be logged, leaves out hashes.
impl fmt::Debug for Rules {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut debug = f.debug_struct("Rules");
        debug.field("is_enabled", &self.is_enabled).field("revision", &self.revision);
        debug.field("users", &self.users.len()).finish_non_exhaustive()
    }
}

impl User {
    fn may(&self, access: Access<'_>) -> bool {
        let mut allowed = self.allowed.iter().flat_map(|role| role.iter());
        match access {
            Access::Observe => true,
            Access::Administer => allowed.any(PermissionInterval::is_cluster_admin),
            Access::ScheduleBackups => allowed.any(|one| one.has(Verb::Backup)),
            Access::In { keyspace, verb, keys } => {
                let keyspace = if keyspace.is_empty() { DEFAULT_KEYSPACE } else { keyspace };
                let covers =
                    |one: &PermissionInterval| one.covers(keys) || one.covers_queue(keys, verb);
                allowed.any(|one| one.has(verb) && one.is_for(keyspace) && covers(one))
            }
        }
    }
}

impl PermissionInterval {
    fn of(permission: &Permission) -> Self {
        let end = Interval::prefix(&permission.prefix).end;
        Self { permission: permission.clone(), end }
    }

    /// Whether it is to administer all keyspaces, and so the cluster.
    fn is_cluster_admin(&self) -> bool {
        administers_cluster(&self.permission)
    }

    fn has(&self, verb: Verb) -> bool {
        let Permission { read, write, watch, lock, admin, backup, .. } = self.permission;
        match verb {
            Verb::Read => read,
            Verb::Write => write,
            Verb::Watch => watch,
            Verb::Lock => lock,
            Verb::Admin => admin,
            Verb::Backup => backup || admin,
            Verb::Any => read || write || watch || lock || admin || backup,
        }
    }

    fn is_for(&self, keyspace: &str) -> bool {
        self.permission.covers_keyspace(keyspace)
    }

    /// Whether it is for the name of the semaphore or election that these keys belong to.
    fn covers_queue(&self, keys: Keys<'_>, verb: Verb) -> bool {
        self.permission.lock && are_of_queue(keys, verb, &self.permission.prefix)
    }

    /// Whether it is for all of these keys. A single permission has to be for a whole interval.
    fn covers(&self, keys: Keys<'_>) -> bool {
        let prefix = &self.permission.prefix;
        match keys {
            Keys::None => true,
            Keys::One(key) => key.starts_with(prefix),
            Keys::Interval { start, end } => {
                let is_bounded = !end.is_empty() && *end <= self.end;
                start.starts_with(prefix) && (self.end.is_empty() || is_bounded)
            }
        }
    }
}

/// Checks that `caller` may administer the cluster by a record that was just read: it can be newer
/// than the rules of this node.
///
/// # Errors
/// As [`Rules::check_permission`].
pub fn check_administrator(record: &AuthRecord, caller: &Identity) -> Result<(), ApiError> {
    if caller.is_system() || !record.enabled {
        return Ok(());
    }
    let users = record.users.iter().filter(|user| user.name == caller.name()).cloned().collect();
    let roles = record.roles.clone();
    let own = AuthRecord { enabled: true, users, roles, ..AuthRecord::default() };
    Rules::of(&own).check_permission(caller, Access::Administer)
}

/// Whether a permission is to administer all keyspaces, and so the cluster.
pub(super) fn administers_cluster(permission: &Permission) -> bool {
    permission.admin && permission.keyspace == "*"
}

/// The permission of the role [`ROOT`].
pub(super) fn everything() -> Permission {
    let keyspace = "*".to_owned();
    let prefix = Bytes::new();
    Permission {
        keyspace,
        prefix,
        read: true,
        write: true,
        watch: true,
        lock: true,
        admin: true,
        backup: false,
    }
}

#[cfg(test)]
mod tests {
    use holdfast_wire::system::v1::AuthUser;

    use super::*;

    fn permission(keyspace: &str, prefix: &'static str) -> Permission {
        Permission { keyspace: keyspace.into(), prefix: prefix.into(), ..Permission::default() }
    }

    /// Rules with the users `anna`, who has `permissions`, and `root`.
    fn rules(permissions: Vec<Permission>) -> Rules {
        let user = |name: &str, role: &str| AuthUser {
            name: name.into(),
            roles: vec![role.into()],
            ..AuthUser::default()
        };
        let users = vec![user("anna", "some"), user("root", ROOT)];
        let roles = vec![Role { name: "some".into(), permissions }];
        let record = AuthRecord { enabled: true, revision: 1, users, roles, ..<_>::default() };
        Rules::of(&record)
    }

    fn may(rules: &Rules, access: Access<'_>) -> bool {
        rules.check_permission(&Identity::named("anna"), access).is_ok()
    }

    #[test]
    fn the_keys_of_a_semaphore_need_the_lock_action_and_their_own() {
        let key = Bytes::from("semaphore/{a/x}/slots/0");
        let access = Access::In { keyspace: "shop", verb: Verb::Write, keys: Keys::One(&key) };
        for (write, lock) in [(true, true), (true, false), (false, true)] {
            let rules = rules(vec![Permission { write, lock, ..permission("shop", "a/") }]);
            assert_eq!(may(&rules, access), write && lock);
        }
    }

    #[test]
    fn a_role_allows_its_verbs_on_its_keys_in_its_keyspaces_and_nothing_else() {
        let orders = Permission { read: true, lock: true, ..permission("shop", "orders/") };
        let teams = Permission { write: true, ..permission("team-*", "") };
        let rules = rules(vec![orders, teams]);
        let one = |verb, keyspace, key: &'static str| {
            let key = Bytes::from(key);
            may(&rules, Access::In { keyspace, verb, keys: Keys::One(&key) })
        };
        assert!(one(Verb::Read, "shop", "orders/7") && one(Verb::Lock, "shop", "orders/"));
        for verb in [Verb::Write, Verb::Watch, Verb::Admin] {
            assert!(!one(verb, "shop", "orders/7"), "{verb:?}");
        }
        assert!(!one(Verb::Read, "shop", "orders") && !one(Verb::Read, "shop", "users/7"));
        assert!(!one(Verb::Read, "shops", "orders/7") && !one(Verb::Read, "", "orders/7"));
        assert!(one(Verb::Write, "team-a", "k") && one(Verb::Write, "team-", ""));
        assert!(!one(Verb::Write, "team", "k") && !one(Verb::Read, "team-a", "k"));
        let some = |keyspace, verb| may(&rules, Access::In { keyspace, verb, keys: Keys::None });
        assert!(some("shop", Verb::Any) && some("shop", Verb::Lock) && !some("other", Verb::Any));
        assert!(may(&rules, Access::Observe) && !may(&rules, Access::Administer));
    }

    #[test]
    fn backup_is_implied_by_admin_and_implies_nothing() {
        let of = |keyspace, verb| Access::In { keyspace, verb, keys: Keys::None };
        let backup =
            |keyspace| rules(vec![Permission { backup: true, ..permission(keyspace, "") }]);
        let admin = rules(vec![Permission { admin: true, ..permission("shop", "") }]);
        for rules in [&backup("shop"), &backup("sh*"), &admin] {
            assert!(may(rules, of("shop", Verb::Backup)) && may(rules, Access::ScheduleBackups));
            assert!(!may(rules, of("other", Verb::Backup)) && !may(rules, of("*", Verb::Backup)));
        }
        let all = &backup("*");
        assert!(may(all, of("*", Verb::Backup)) && !may(all, Access::Administer));
        assert!(!may(all, of("shop", Verb::Read)) && !may(all, of("shop", Verb::Admin)));
        let reader = &rules(vec![Permission { read: true, ..permission("*", "") }]);
        assert!(!may(reader, of("shop", Verb::Backup)) && !may(reader, Access::ScheduleBackups));
    }

    #[test]
    fn an_interval_needs_a_permission_for_all_of_it() {
        let read = |prefix| Permission { read: true, ..permission("default", prefix) };
        let asks = |prefix, start: &'static str, end: &'static str| {
            let (start, end) = (Bytes::from(start), Bytes::from(end));
            let keys = Keys::Interval { start: &start, end: &end };
            may(&rules(vec![read(prefix)]), Access::In { keyspace: "", verb: Verb::Read, keys })
        };
        assert!(asks("a/", "a/", "a0") && asks("a/", "a/1", "a/2") && asks("", "", ""));
        for (start, end) in [("", ""), ("a/", ""), ("a/", "a1"), ("a", "a0"), ("", "a/")] {
            assert!(!asks("a/", start, end), "{start:?} to {end:?}");
        }
    }

    #[test]
    fn a_prefix_that_ends_in_the_highest_byte_holds_what_begins_so_and_no_more() {
        let asks = |prefix: &'static [u8], start: &'static [u8], end: &'static [u8]| {
            let [prefix, start, end] = [prefix, start, end].map(Bytes::from_static);
            let read = Permission { read: true, prefix, ..permission("default", "") };
            let keys = Keys::Interval { start: &start, end: &end };
            may(&rules(vec![read]), Access::In { keyspace: "", verb: Verb::Read, keys })
        };
        assert!(asks(b"a\xff", b"a\xff", b"b") && asks(b"\xff\xff", b"\xff\xff\x01", b""));
        let wider: [[&[u8]; 3]; 4] = [
            [b"a\xff", b"a\xff", b"b\x00"],
            [b"a\xff", b"a\xfe", b"b"],
            [b"a\xff", b"a\xff", b""],
            [b"\xff\xff", b"\xff", b""],
        ];
        for [prefix, start, end] in wider {
            assert!(!asks(prefix, start, end), "{prefix:?}: {start:?} to {end:?}");
        }
    }

    #[test]
    fn only_who_has_proven_a_name_is_anybody() {
        let rules = rules(vec![everything()]);
        let judged = |caller: &Identity| rules.check_permission(caller, Access::Administer);
        let by = |name: &str, auth_method| Identity::ANONYMOUS.proven(name.into(), auth_method);
        for caller in [
            Identity::ANONYMOUS,
            Identity::ANONYMOUS.presenting_token(b"something"),
            by("anna", AuthMethod::Key("0".into())),
        ] {
            assert!(judged(&caller).is_err_and(|error| error.is_unauthenticated()), "{caller:?}");
        }
        let stranger = by("bob", AuthMethod::Certificate);
        assert_eq!(judged(&stranger), Err(ApiError::PermissionDenied));
        let with_token = judged(&stranger.presenting_token(b"of a keyspace"));
        assert!(with_token.is_err_and(|error| error.is_unauthenticated()));
        for name in ["anna", "root", NODE_USER] {
            assert_eq!(judged(&by(name, AuthMethod::Certificate)), Ok(()));
        }
        let without_users = Rules { is_enabled: true, ..Rules::default() };
        let root = by("root", AuthMethod::Certificate);
        assert_eq!(
            without_users.check_permission(&root, Access::Administer),
            Ok(()),
            "root always is one"
        );
    }

    #[test]
    fn until_users_are_enabled_everybody_may_do_everything() {
        assert_eq!(
            Rules::default().check_permission(&Identity::ANONYMOUS, Access::Administer),
            Ok(())
        );
    }
}
