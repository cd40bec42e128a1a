//! Service `Auth`: the users of a keyspace, their roles and permissions.
//!
//! Users are part of the keyspace's replicated state: every call but [`authenticate`] is an
//! operation in its log, ordered with those on keys, and the caller's permission is checked when
//! the operation is applied. The node that receives a password hashes it; the log contains none.
//!
//! [`authenticate`]: auth_server::Auth::authenticate

use std::net::IpAddr;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use holdfast_gateway::api::{Answer, Operation, Password, RequiredRole, note_open_password};
use holdfast_kv::command::{
    AuthEnable, AuthName, AuthPermission, AuthRoleGrant, AuthRoleRevoke, AuthUserAdd,
    AuthUserChangePassword, AuthUserRole, EtcdAuth, EtcdAuthChange as Change,
};
use holdfast_kv::{AuthAnswer, Outcome};
use holdfast_model::KeyspaceId;
use holdfast_runtime::net::ConnectionInfo;
use holdfast_wire::etcd::authpb::Permission;
use holdfast_wire::etcd::etcdserverpb::{
    AuthDisableRequest, AuthDisableResponse, AuthEnableRequest, AuthEnableResponse,
    AuthRoleAddRequest, AuthRoleAddResponse, AuthRoleDeleteRequest, AuthRoleDeleteResponse,
    AuthRoleGetRequest, AuthRoleGetResponse, AuthRoleGrantPermissionRequest,
    AuthRoleGrantPermissionResponse, AuthRoleListRequest, AuthRoleListResponse,
    AuthRoleRevokePermissionRequest, AuthRoleRevokePermissionResponse, AuthStatusRequest,
    AuthStatusResponse, AuthUserAddRequest, AuthUserAddResponse, AuthUserChangePasswordRequest,
    AuthUserChangePasswordResponse, AuthUserDeleteRequest, AuthUserDeleteResponse,
    AuthUserGetRequest, AuthUserGetResponse, AuthUserGrantRoleRequest, AuthUserGrantRoleResponse,
    AuthUserListRequest, AuthUserListResponse, AuthUserRevokeRoleRequest,
    AuthUserRevokeRoleResponse, AuthenticateRequest, AuthenticateResponse, ResponseHeader,
    auth_server,
};
use prost::Message;
use tonic::{Extensions, Request, Response, Status, async_trait};

use crate::Answers;
use crate::call::{Failure, KeyspaceCall, Service, unexpected};

/// Longest password, bytes: bcrypt ignores the rest.
const PASSWORD_BYTES_MAX: usize = 72;
/// Error of etcd's hash function for a longer one.
const PASSWORD_TOO_LONG: &str = "bcrypt: password length exceeds 72 bytes";
/// Error of etcd for a hash that it cannot read.
const NOT_A_HASH: &str = "auth: authentication failed, password was given for no password user";

type Reply<T> = Result<Response<T>, Status>;

#[async_trait]
impl auth_server::Auth for Service {
    async fn auth_enable(&self, request: Request<AuthEnableRequest>) -> Reply<AuthEnableResponse> {
        let token_key = self.gateway.draw_token_key();
        let change = Change::Enable(AuthEnable { token_key });
        self.managed(&request, change, |header| AuthEnableResponse { header }).await
    }

    async fn auth_disable(
        &self,
        request: Request<AuthDisableRequest>,
    ) -> Reply<AuthDisableResponse> {
        self.managed(&request, Change::Disable(()), |header| AuthDisableResponse { header }).await
    }

    async fn auth_status(&self, request: Request<AuthStatusRequest>) -> Reply<AuthStatusResponse> {
        self.respond(&request, Change::Status(()), |header, answer| match answer {
            AuthAnswer::Status { enabled, revision } => {
                Ok(AuthStatusResponse { header, enabled, auth_revision: revision })
            }
            other => Err(unexpected("status", &other)),
        })
        .await
    }

    async fn authenticate(
        &self,
        request: Request<AuthenticateRequest>,
    ) -> Reply<AuthenticateResponse> {
        let started = self.gateway.now();
        let asked = self.asked(&request)?;
        from_afar(request.extensions()).into_iter().for_each(note_open_password);
        let AuthenticateRequest { name, password } = request.into_inner();
        let result = async {
            let password = Password::new(password);
            let call = &asked.call;
            let keyspace = &asked.keyspace;
            let answer = self.gateway.authenticate(call, keyspace, name, password).await;
            let Answer { header, value: token } = answer?;
            let answers = match header.range.0 {
                // A user of the cluster, who may know nothing of the keyspace that the login names.
                0 => Answers::of(header.cluster, KeyspaceId(0)),
                _ => self.answers(&asked),
            };
            let header = Some(answers.header(&header));
            Ok(AuthenticateResponse { header, token })
        };
        let result = result.await;
        self.done(Operation::Cluster, None, started, result)
    }

    async fn user_add(&self, request: Request<AuthUserAddRequest>) -> Reply<AuthUserAddResponse> {
        let asked = request.get_ref();
        let name = asked.name.clone();
        let password = asked.password.clone();
        let no_password = asked.options.is_some_and(|options| options.no_password);
        let password_hash = match no_password {
            true => Bytes::new(),
            false => self.hashed(&request, password).await?,
        };
        let change = Change::UserAdd(AuthUserAdd { name, password_hash, no_password });
        self.managed(&request, change, |header| AuthUserAddResponse { header }).await
    }

    async fn user_get(&self, request: Request<AuthUserGetRequest>) -> Reply<AuthUserGetResponse> {
        let name = request.get_ref().name.clone();
        self.respond(&request, Change::UserGet(AuthName { name }), |header, answer| match answer {
            AuthAnswer::User { roles } => Ok(AuthUserGetResponse { header, roles }),
            other => Err(unexpected("user get", &other)),
        })
        .await
    }

    async fn user_list(
        &self,
        request: Request<AuthUserListRequest>,
    ) -> Reply<AuthUserListResponse> {
        self.respond(&request, Change::UserList(()), |header, answer| match answer {
            AuthAnswer::Names(users) => Ok(AuthUserListResponse { header, users }),
            other => Err(unexpected("user list", &other)),
        })
        .await
    }

    async fn user_delete(
        &self,
        request: Request<AuthUserDeleteRequest>,
    ) -> Reply<AuthUserDeleteResponse> {
        let name = request.get_ref().name.clone();
        let change = Change::UserDelete(AuthName { name });
        self.managed(&request, change, |header| AuthUserDeleteResponse { header }).await
    }

    async fn user_change_password(
        &self,
        request: Request<AuthUserChangePasswordRequest>,
    ) -> Reply<AuthUserChangePasswordResponse> {
        let AuthUserChangePasswordRequest { name, password, hashed_password } =
            request.get_ref().clone();
        let password_hash = match password.is_empty() {
            false => self.hashed(&request, password).await?,
            // Without either, no password is valid for this user any longer.
            true => {
                let decoded = STANDARD.decode(hashed_password);
                let hash: Bytes = decoded.map_err(|_| Status::unknown(NOT_A_HASH))?.into();
                let checked = self.gateway.check_password_hash(&hash);
                checked.map_err(|error| Status::invalid_argument(error.to_string()))?;
                hash
            }
        };
        let change = Change::UserChangePassword(AuthUserChangePassword { name, password_hash });
        self.managed(&request, change, |header| AuthUserChangePasswordResponse { header }).await
    }

    async fn user_grant_role(
        &self,
        request: Request<AuthUserGrantRoleRequest>,
    ) -> Reply<AuthUserGrantRoleResponse> {
        let AuthUserGrantRoleRequest { user, role } = request.get_ref().clone();
        let change = Change::UserGrantRole(AuthUserRole { user, role });
        self.managed(&request, change, |header| AuthUserGrantRoleResponse { header }).await
    }

    async fn user_revoke_role(
        &self,
        request: Request<AuthUserRevokeRoleRequest>,
    ) -> Reply<AuthUserRevokeRoleResponse> {
        let AuthUserRevokeRoleRequest { name: user, role } = request.get_ref().clone();
        let change = Change::UserRevokeRole(AuthUserRole { user, role });
        self.managed(&request, change, |header| AuthUserRevokeRoleResponse { header }).await
    }

    async fn role_add(&self, request: Request<AuthRoleAddRequest>) -> Reply<AuthRoleAddResponse> {
        let name = request.get_ref().name.clone();
        let change = Change::RoleAdd(AuthName { name });
        self.managed(&request, change, |header| AuthRoleAddResponse { header }).await
    }

    async fn role_get(&self, request: Request<AuthRoleGetRequest>) -> Reply<AuthRoleGetResponse> {
        let name = request.get_ref().role.clone();
        self.respond(&request, Change::RoleGet(AuthName { name }), |header, answer| match answer {
            AuthAnswer::Role { permissions } => {
                let perm = permissions.into_iter().map(permission).collect();
                Ok(AuthRoleGetResponse { header, perm })
            }
            other => Err(unexpected("role get", &other)),
        })
        .await
    }

    async fn role_list(
        &self,
        request: Request<AuthRoleListRequest>,
    ) -> Reply<AuthRoleListResponse> {
        self.respond(&request, Change::RoleList(()), |header, answer| match answer {
            AuthAnswer::Names(roles) => Ok(AuthRoleListResponse { header, roles }),
            other => Err(unexpected("role list", &other)),
        })
        .await
    }

    async fn role_delete(
        &self,
        request: Request<AuthRoleDeleteRequest>,
    ) -> Reply<AuthRoleDeleteResponse> {
        let name = request.get_ref().role.clone();
        let change = Change::RoleDelete(AuthName { name });
        self.managed(&request, change, |header| AuthRoleDeleteResponse { header }).await
    }

    async fn role_grant_permission(
        &self,
        request: Request<AuthRoleGrantPermissionRequest>,
    ) -> Reply<AuthRoleGrantPermissionResponse> {
        let AuthRoleGrantPermissionRequest { name: role, perm } = request.get_ref().clone();
        let permission = perm.map(|perm| {
            let Permission { perm_type: verb, key, range_end } = perm;
            AuthPermission { verb, key, range_end }
        });
        let change = Change::RoleGrantPermission(AuthRoleGrant { role, permission });
        self.managed(&request, change, |header| AuthRoleGrantPermissionResponse { header }).await
    }

    async fn role_revoke_permission(
        &self,
        request: Request<AuthRoleRevokePermissionRequest>,
    ) -> Reply<AuthRoleRevokePermissionResponse> {
        let AuthRoleRevokePermissionRequest { role, key, range_end } = request.get_ref().clone();
        let change = Change::RoleRevokePermission(AuthRoleRevoke { role, key, range_end });
        self.managed(&request, change, |header| AuthRoleRevokePermissionResponse { header }).await
    }
}

impl Service {
    /// Applies a change whose answer only confirms it.
    async fn managed<Q: Message, A>(
        &self,
        request: &Request<Q>,
        change: Change,
        answer: impl FnOnce(Option<ResponseHeader>) -> A + Send,
    ) -> Reply<A> {
        self.respond(request, change, |header, outcome| match outcome {
            AuthAnswer::Done => Ok(answer(header)),
            other => Err(unexpected("user or role update", &other)),
        })
        .await
    }

    /// Applies an operation on users and converts its result into an answer.
    async fn respond<Q: Message, A>(
        &self,
        request: &Request<Q>,
        change: Change,
        answer: impl FnOnce(Option<ResponseHeader>, AuthAnswer) -> Result<A, Failure> + Send,
    ) -> Reply<A> {
        let started = self.gateway.now();
        let asked = self.asked(request)?;
        self.check_size(request.get_ref())?;
        let result = self.ask_users(&asked, change).await;
        let result = result.and_then(|(header, outcome)| answer(Some(header), outcome));
        self.done(Operation::Cluster, None, started, result)
    }

    async fn ask_users(
        &self,
        asked: &KeyspaceCall,
        change: Change,
    ) -> Result<(ResponseHeader, AuthAnswer), Failure> {
        match self.write(asked, EtcdAuth::from(change).into()).await? {
            (header, Outcome::EtcdAuth(outcome)) => {
                Ok((self.answers(asked).header(&header), outcome))
            }
            (_, other) => Err(unexpected("user management", &other)),
        }
    }

    /// Hashes a password; only administrators can make this node do so.
    async fn hashed<Q: Message>(
        &self,
        request: &Request<Q>,
        password: String,
    ) -> Result<Bytes, Status> {
        let asked = self.asked(request)?;
        from_afar(request.extensions()).into_iter().for_each(note_open_password);
        let hashed = async {
            let call = &asked.call;
            let keyspace = &asked.keyspace;
            self.gateway.require(call, keyspace, RequiredRole::Administrator).await?;
            if password.len() > PASSWORD_BYTES_MAX {
                return Err(Failure::Recipe(PASSWORD_TOO_LONG));
            }
            Ok(self.gateway.hash_password(call, Password::new(password)).await?)
        };
        hashed.await.map_err(Status::from)
    }
}

/// Returns the address of the client if others could read the request on its way from there.
fn from_afar(extensions: &Extensions) -> Option<IpAddr> {
    let ends = extensions.get::<ConnectionInfo>().filter(|ends| !ends.is_encrypted)?;
    Some(ends.remote.ip().to_canonical()).filter(|from| !from.is_loopback())
}

fn permission(permission: AuthPermission) -> Permission {
    let AuthPermission { verb, key, range_end } = permission;
    Permission { perm_type: verb, key, range_end }
}

#[cfg(test)]
mod tests {
    use holdfast_runtime::net::Ends;
    use std::net::SocketAddr;

    use super::*;

    #[test]
    fn only_who_comes_from_another_machine_can_be_read_on_the_way() {
        let from = |address: &str| {
            let remote: SocketAddr = address.parse().unwrap();
            let mut extensions = Extensions::new();
            extensions.insert(ConnectionInfo::from(Ends::plain(remote, remote)));
            from_afar(&extensions)
        };
        for near in ["127.0.0.1:9", "127.8.8.8:9", "[::1]:9", "[::ffff:127.0.0.1]:9"] {
            assert_eq!(from(near), None, "{near}");
        }
        for far in ["192.0.2.7:9", "[2001:db8::7]:9", "[::ffff:192.0.2.7]:9"] {
            assert!(from(far).is_some(), "{far}");
        }
        let far = "192.0.2.7:9".parse().unwrap();
        let mut extensions = Extensions::new();
        extensions
            .insert(ConnectionInfo::from(Ends { is_encrypted: true, ..Ends::plain(far, far) }));
        assert_eq!(from_afar(&extensions), None, "encrypted passwords cannot be read");
        assert_eq!(from_afar(&Extensions::new()), None);
    }
}
