//! `Debug` implementations that omit the passwords, keys and tokens of messages.

use std::fmt;

use crate::etcd::etcdserverpb::{
    AuthUserAddRequest, AuthUserChangePasswordRequest, AuthenticateRequest,
};
use crate::peer::v1::ForwardPassword;
use crate::system::v1::{AuthRecord, AuthUser};
use crate::v1::{
    AddUser, ChangeUsersResponse, EtcdUser, ExportUsersResponse, ImportUsersRequest, LoginRequest,
    LoginResponse, SavedAuthRecord, SetPassword, Tenant,
};

/// Prints only the named fields of messages.
macro_rules! printed_by {
    ($($message:ident($($field:ident),*)),* $(,)?) => {
        $(impl fmt::Debug for $message {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                let mut shown = f.debug_struct(stringify!($message));
                $(shown.field(stringify!($field), &self.$field);)*
                shown.finish_non_exhaustive()
            }
        })*
    };
}

printed_by!(
    AddUser(name, roles),
    AuthRecord(enabled, revision),
    AuthUser(name, roles),
    AuthUserAddRequest(name),
    AuthUserChangePasswordRequest(name),
    AuthenticateRequest(name),
    ChangeUsersResponse(),
    EtcdUser(name, roles),
    ExportUsersResponse(users, enabled),
    ForwardPassword(name),
    ImportUsersRequest(),
    LoginRequest(name),
    LoginResponse(expires_in_ms),
    SavedAuthRecord(name),
    SetPassword(name),
    Tenant(name, server_names, revision),
);

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_secret_of_a_user_of_the_cluster_is_printed() {
        let (name, secret) = ("anna".to_owned(), "secret".to_owned());
        let login = LoginRequest { name: name.clone(), password: secret.clone() };
        let token = LoginResponse { token: secret.clone(), expires_in_ms: 7 };
        let add = AddUser { name: name.clone(), password: secret.clone(), roles: Vec::new() };
        let set = SetPassword { name: name.clone(), password: secret.clone() };
        let key = ChangeUsersResponse { key: secret.clone() };
        let password_hash = secret.into();
        let user = AuthUser { name, password_hash, ..AuthUser::default() };
        let record = AuthRecord { users: vec![user.clone()], ..AuthRecord::default() };
        let printed = format!("{login:?} {token:?} {add:?} {set:?} {key:?} {user:?} {record:?}");
        assert!(printed.contains("anna") && !printed.contains("secret"), "{printed}");
    }

    #[test]
    fn no_password_is_printed() {
        let (name, password) = ("anna".to_owned(), "secret".to_owned());
        let authenticate = AuthenticateRequest { name: name.clone(), password: password.clone() };
        let add = AuthUserAddRequest {
            name: name.clone(),
            password: password.clone(),
            hashed_password: password.clone(),
            options: None,
        };
        let change = AuthUserChangePasswordRequest {
            name: name.clone(),
            password: password.clone(),
            hashed_password: password.clone(),
        };
        let forward = ForwardPassword { name, password: password.into(), ..Default::default() };
        let printed = format!("{authenticate:?} {add:?} {change:?} {forward:?}");
        assert!(printed.contains("anna") && !printed.contains("secret"), "{printed}");
    }
}
