//! Manages the users and roles of the cluster: login, changes, export and import.
//!
//! Range 0, the system range, stores them. The `authorizer` checks callers against the *cluster's
//! rules*: this node's copy of the users, the roles and the key that signs tokens.
//!
//! A caller's *proof* is the kind of its credential, such as a token or a certificate. The caller
//! is *proven* while that credential is valid. A *tenant* is an etcd keyspace with its own CA.
//! `NODE_USER` is the name under which nodes call each other.

use bytes::Bytes;
use futures_util::FutureExt;
use holdfast_access::Interval;
use holdfast_env::lock::Mutex;
use holdfast_model::millis;
use holdfast_wire::system::v1::AuthRecord;
use holdfast_wire::v1::change_users_request::Change;
use holdfast_wire::v1::{self, LoginResponse};

use super::AdminService;
use crate::audit::{Class, Steps};
use crate::auth::{Access, AuthMethod, Keys, NODE_USER, Verb};
use crate::limits::at_most;
use crate::permissions::OWNERS_VERSION;
use crate::roles::{
    ChangeInputs, ExportedUsers, LOGIN_TTL, NewKey, api_key_id, apply, check_administrator, export,
    listed,
};
use crate::types::{ApiError, ApiFuture, CallContext, Password};
use crate::users::PASSWORD_BYTES;

impl AdminService {
    /// Serves [`crate::api::Gateway::login`].
    pub(crate) async fn login(
        &self,
        call: &CallContext,
        name: &str,
        password: Password,
    ) -> Result<LoginResponse, ApiError> {
        self.topology.local.check_serving()?;
        let token =
            self.authorizer.log_in_to_cluster(call, name, &password).await?.ok_or_else(|| {
                ApiError::Unauthenticated("the user name or password is incorrect".into())
            })?;
        let expires_in_ms = millis(LOGIN_TTL);
        Ok(LoginResponse { token, expires_in_ms })
    }

    /// Returns a new token for an administrator who has just run a disaster recovery, if that has
    /// replaced the signing key and so invalidated its old token.
    pub(crate) fn replace_token(&self, call: &CallContext) -> Option<LoginResponse> {
        let who = &call.identity;
        let rules = self.authorizer.roles.rules();
        let rules = rules.as_deref().filter(|rules| !rules.is_authenticated(who))?;
        // A user that was lost with the data of range 0 has no roles.
        if !matches!(who.auth_method(), AuthMethod::Token(_))
            || rules.roles_of(who.name()).is_empty()
        {
            return None;
        }
        let token = rules.token_for(who.name(), self.clock.wall(), &*self.entropy)?;
        let expires_in_ms = millis(LOGIN_TTL);
        Some(LoginResponse { token, expires_in_ms })
    }

    /// Serves [`crate::api::Gateway::token_of_node`].
    pub(crate) fn token_of_node(&self, call: &CallContext) -> Result<Option<String>, ApiError> {
        self.authorizer.require_cluster_admin(call)?;
        let rules = self.authorizer.cluster_rules(&call.identity)?;
        let wall = self.clock.wall();
        let entropy = &*self.entropy;
        Ok(rules.and_then(|rules| rules.token_for(NODE_USER, wall, entropy)))
    }

    /// Serves [`crate::api::Gateway::whoami`].
    pub(crate) fn whoami(&self, call: &CallContext, keyspace: &str) -> v1::WhoamiResponse {
        let who = &call.identity;
        let rules = self.authorizer.roles.rules();
        // `Observe` is the permission to view the cluster's map and status.
        let is_authenticated = self.authorizer.authorize(who, Access::Observe).is_ok();
        let user = match who.client_of_tenant().map_or(who.name(), |client| client.user) {
            NODE_USER => "a node",
            name if is_authenticated => name,
            _ => "",
        };
        v1::WhoamiResponse {
            enabled: self.authorizer.roles.are_enabled(),
            user: user.to_owned(),
            proof: if user.is_empty() { "" } else { who.auth_method().kind() }.to_owned(),
            roles: rules.as_deref().map(|rules| rules.roles_of(who.name())).unwrap_or_default(),
            administers: self.authorizer.require_cluster_admin(call).is_ok(),
            permission: (!keyspace.is_empty()).then(|| self.permission(call, keyspace)),
            tenant: who.tenant().unwrap_or_default().to_owned(),
        }
    }

    /// Returns what the rules of the cluster allow the caller to do with all keys of `keyspace`.
    fn permission(&self, call: &CallContext, keyspace: &str) -> v1::Permission {
        let all = Keys::Interval { start: &Bytes::new(), end: &Bytes::new() };
        let may = |verb, keys| {
            self.authorizer.authorize(&call.identity, Access::In { keyspace, verb, keys }).is_ok()
        };
        v1::Permission {
            keyspace: keyspace.to_owned(),
            prefix: Bytes::new(),
            read: may(Verb::Read, all),
            write: may(Verb::Write, all),
            watch: may(Verb::Watch, all),
            lock: may(Verb::Lock, all),
            admin: may(Verb::Admin, Keys::None),
            backup: may(Verb::Backup, Keys::None),
        }
    }

    /// Serves [`crate::api::Gateway::list_users`].
    pub(crate) fn list_users<'a>(
        &'a self,
        call: &'a CallContext,
    ) -> ApiFuture<'a, v1::ListUsersResponse> {
        async move {
            self.topology.local.check_serving()?;
            self.allow_admin_read(call, "list_users")?;
            // The local rules may lag, so check the caller against the current users too. A refusal
            // goes to the audit log.
            let record = self.cluster.users(call).await?;
            self.auditor.record_if_denied(
                call,
                "list_users",
                check_administrator(&record, &call.identity),
            )?;
            Ok(listed(&record))
        }
        .boxed()
    }

    /// Serves [`crate::api::Gateway::change_users`].
    pub(crate) async fn change_users(
        &self,
        call: &CallContext,
        request: v1::ChangeUsersRequest,
    ) -> Result<v1::ChangeUsersResponse, ApiError> {
        self.topology.local.check_serving()?;
        self.authorizer.require_cluster_admin(call)?;
        let change = request
            .change
            .ok_or_else(|| ApiError::Invalid("the request does not specify a change".into()))?;
        if let Change::Grant(v1::RolePermission { permission: Some(granted), .. }) = &change
            && granted.backup
        {
            // An older node would drop the permission when it writes the role again.
            // Fails unless the version of all nodes supports backups.
            self.topology.require_backups("the backup permission")?;
        }
        let password = match &change {
            Change::AddUser(add) => add.password.as_str(),
            Change::SetPassword(set) => set.password.as_str(),
            _ => "",
        };
        at_most("password size in bytes", PASSWORD_BYTES, password.len())?;
        let password_hash = match password.is_empty() {
            true => Bytes::new(),
            false => {
                self.authorizer.hash_password(call, Password::new(password.to_owned())).await?
            }
        };
        // The random keys and the time that the change needs.
        let drawn = self.generate_inputs(call, password_hash);
        let apply_to = |record: &mut AuthRecord| {
            check_administrator(record, &call.identity)?;
            apply(record, &change, &drawn)
        };
        if let Change::PutTenant(put) = &change {
            self.check_put(call, put).await?;
            if put.validate_only {
                return apply_to(&mut self.cluster.users(call).await?).map(|()| <_>::default());
            }
        }
        self.cluster.change_users(call, &apply_to).await?;
        let key = if matches!(change, Change::AddKey(_)) { drawn.key.text } else { String::new() };
        Ok(v1::ChangeUsersResponse { key })
    }

    /// Serves [`crate::api::Gateway::export_users`].
    pub(crate) async fn export_users(
        &self,
        call: &CallContext,
        request: v1::ExportUsersRequest,
    ) -> Result<v1::ExportUsersResponse, ApiError> {
        self.topology.local.check_serving()?;
        let access = Access::In { keyspace: "*", verb: Verb::Backup, keys: Keys::None };
        self.authorizer.authorize(&call.identity, access)?;
        let record = match request.salvage {
            false => self.cluster.users(call).await?,
            true => self.cluster.known_users().ok_or_else(|| {
                ApiError::NotReady("this node has no copy of the system range (range 0)".into())
            })?,
        };
        // Authentication may have been enabled since the first check.
        self.authorizer.authorize(&call.identity, access)?;
        Ok(export(record, request.private_keys))
    }

    /// Serves [`crate::api::Gateway::import_users`].
    pub(crate) async fn import_users(
        &self,
        call: &CallContext,
        request: v1::ImportUsersRequest,
    ) -> Result<v1::ImportUsersResponse, ApiError> {
        self.topology.local.check_serving()?;
        self.authorizer.require_cluster_admin(call)?;
        self.topology.require_backups("importing users")?;
        let users = ExportedUsers::parse(&request.content)?;
        users.password_hashes().try_for_each(|hash| self.authorizer.check_password_hash(hash))?;
        users.tenants().iter().try_for_each(|tenant| self.check_tenant(tenant))?;
        let given = request.mode;
        let unknown = |_| ApiError::Invalid(format!("mode has the unknown value {given}"));
        let mode = v1::ImportMode::try_from(given).map_err(unknown)?;
        if mode != v1::ImportMode::Unspecified || request.validate_only {
            self.topology.require_version(OWNERS_VERSION, "a mode of import")?;
        }
        let drawn = self.generate_inputs(call, Bytes::new());
        let response = Mutex::new(v1::ImportUsersResponse::default());
        let apply_to = |record: &mut AuthRecord| {
            check_administrator(record, &call.identity)?;
            let before = record.revision;
            let mut done = users.import(record, mode, &drawn)?;
            done.imported &= !request.validate_only || record.revision > before;
            *response.lock() = done;
            Ok(())
        };
        match request.validate_only {
            true => apply_to(&mut self.cluster.users(call).await?)?,
            false => self.cluster.import_users(call, &apply_to).await?,
        }
        Ok(std::mem::take(&mut *response.lock()))
    }

    fn generate_inputs(&self, call: &CallContext, password_hash: Bytes) -> ChangeInputs {
        ChangeInputs {
            token_key: self.authorizer.generate_token_key(),
            password_hash,
            key: NewKey::draw(&*self.entropy),
            now_ms: millis(self.clock.wall()),
            is_always_administrator: call.identity.is_always_administrator(),
            has_owners: self.topology.local.version() >= OWNERS_VERSION,
        }
    }
}

/// Returns the steps of a change, for its audit record. The prefix of a permission reveals keys,
/// which the settings may hide.
pub(crate) fn steps_of(change: Option<&Change>) -> Steps {
    let (method, target) = describe_change(change);
    let permission = match change {
        Some(Change::Grant(of) | Change::Revoke(of)) => of.permission.as_ref(),
        _ => None,
    };
    match permission.filter(|permission| !permission.prefix.is_empty()) {
        Some(permission) => {
            let Interval { start, end } = Interval::prefix(&permission.prefix);
            Steps::ScopedAction(Class::Admin, method, target, start, end)
        }
        None => Steps::Action(Class::Admin, method, target),
    }
}

/// Returns the name of a change, and what it changes besides keys: no secrets.
fn describe_change(change: Option<&Change>) -> (&'static str, String) {
    let of_user = |name: &str| format!("user {name}");
    let of_role = |name: &str| format!("role {name}");
    let of_both = |both: &v1::UserRole| format!("user {}, role {}", both.user, both.role);
    match change {
        Some(Change::Enabled(true)) => ("enable_users", String::new()),
        Some(Change::Enabled(false)) => ("disable_users", String::new()),
        Some(Change::AddUser(added)) => ("add_user", of_user(&added.name)),
        Some(Change::DeleteUser(name)) => ("delete_user", of_user(name)),
        Some(Change::SetPassword(set)) => ("change_password", of_user(&set.name)),
        Some(Change::GrantRole(both)) => ("grant_role", of_both(both)),
        Some(Change::RevokeRole(both)) => ("revoke_role", of_both(both)),
        Some(Change::AddRole(name)) => ("add_role", of_role(name)),
        Some(Change::DeleteRole(name)) => ("delete_role", of_role(name)),
        Some(Change::Grant(grant)) => ("grant_permission", describe_permission(grant)),
        Some(Change::Revoke(revoke)) => ("revoke_permission", describe_permission(revoke)),
        Some(Change::AddKey(key)) => ("add_key", of_user(&key.user)),
        Some(Change::DeleteKey(given)) => ("delete_key", format!("key {}", api_key_id(given))),
        Some(Change::RenewTokenKey(_)) => ("renew_token_key", String::new()),
        Some(Change::PutTenant(put)) => {
            let name = put.tenant.as_ref().map_or("", |tenant| &tenant.name);
            let method = if put.validate_only { "validate_tenant" } else { "put_tenant" };
            (method, format!("tenant {name}"))
        }
        Some(Change::DeleteTenant(name)) => ("delete_tenant", format!("tenant {name}")),
        None => ("change_users", String::new()),
    }
}

fn describe_permission(of: &v1::RolePermission) -> String {
    let permission = of.permission.clone().unwrap_or_default();
    let verbs = [
        (permission.read, " read"),
        (permission.write, " write"),
        (permission.watch, " watch"),
        (permission.lock, " lock"),
        (permission.backup, " backup"),
        (permission.admin, " admin"),
    ];
    let verbs: String =
        verbs.into_iter().filter(|(is_given, _)| *is_given).map(|(_, verb)| verb).collect();
    format!("role {}, keyspace {}:{verbs}", of.role, permission.keyspace)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn records_of_changes_tell_of_whom_and_no_secrets() {
        let (name, password) = ("anna".to_owned(), "secret".to_owned());
        let added = v1::AddUser { name, password, ..v1::AddUser::default() };
        let expected = ("add_user", "user anna".to_owned());
        assert_eq!(describe_change(Some(&Change::AddUser(added))), expected);
        let leaked = Change::DeleteKey("hfk_7f_secret".to_owned());
        assert_eq!(describe_change(Some(&leaked)), ("delete_key", "key 7f".to_owned()));
        let (keyspace, prefix) = ("shop".to_owned(), "a/".into());
        let permission = v1::Permission {
            keyspace,
            prefix,
            read: true,
            lock: true,
            ..v1::Permission::default()
        };
        let grant = v1::RolePermission { role: "clerk".to_owned(), permission: Some(permission) };
        let Steps::ScopedAction(_, method, target, start, end) =
            steps_of(Some(&Change::Grant(grant)))
        else {
            panic!("its prefix is not told as keys are")
        };
        assert_eq!(
            (method, target.as_str()),
            ("grant_permission", "role clerk, keyspace shop: read lock")
        );
        assert_eq!([start, end], ["a/", "a0"]);
    }
}
