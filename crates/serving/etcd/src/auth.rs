//! etcd's service `Auth`: the users of a keyspace, their roles and permissions.
//!
//! A *keyspace* appears to its clients as a separate etcd cluster, and the `gateway` routes
//! requests to its replicas. Users are part of the keyspace's replicated state. Every request but
//! [`authenticate`] is an entry in its Raft log, ordered with the writes of keys, and the caller's
//! permission is checked when the entry is applied. The node that receives a password hashes it, so
//! the log contains none.
//!
//! [`authenticate`]: auth_server::Auth::authenticate

use std::net::IpAddr;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use holdfast_gateway::api::{
    ApiResponse, Operation, Password, RequiredRole, warn_of_plaintext_password,
};
use holdfast_kv::command::{
    AuthEnable, AuthName, AuthPermission, AuthRoleGrant, AuthRoleRevoke, AuthUserAdd,
    AuthUserChangePassword, AuthUserRole, EtcdAuth, EtcdAuthChange as Change,
};
use holdfast_kv::{AuthResponse, Outcome};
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

use crate::ResponseBuilder;
use crate::call::{RequestContext, RequestError, Service, unexpected};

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
        // A random key with which the keyspace signs its tokens.
        let token_key = self.gateway.generate_token_key();
        let change = Change::Enable(AuthEnable { token_key });
        // Applies the change through Raft. `respond` does the same for results with more than a
        // header.
        self.update_auth(&request, change, |header| AuthEnableResponse { header }).await
    }

    async fn auth_disable(
        &self,
        request: Request<AuthDisableRequest>,
    ) -> Reply<AuthDisableResponse> {
        self.update_auth(&request, Change::Disable(()), |header| AuthDisableResponse { header })
            .await
    }

    async fn auth_status(&self, request: Request<AuthStatusRequest>) -> Reply<AuthStatusResponse> {
        self.respond(&request, Change::Status(()), |header, result| match result {
            AuthResponse::Status { enabled, revision } => {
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
        let context = self.context(&request)?;
        // Warns, once, if the password came from another machine without TLS.
        plaintext_remote(request.extensions()).into_iter().for_each(warn_of_plaintext_password);
        let AuthenticateRequest { name, password } = request.into_inner();
        let result = async {
            let password = Password::new(password);
            let call = &context.call;
            let keyspace = &context.keyspace;
            let result = self.gateway.authenticate(call, keyspace, name, password).await;
            let ApiResponse { header, value: token } = result?;
            let builder = match header.range.0 {
                // Range 0, the shard with the metadata, holds the users of the whole Holdfast
                // cluster. Such a user may have no access to the keyspace of this request, so the
                // header does not identify it.
                0 => ResponseBuilder::of(header.cluster, KeyspaceId(0)),
                _ => self.response_builder(&context),
            };
            let header = Some(builder.header(&header));
            Ok(AuthenticateResponse { header, token })
        };
        let result = result.await;
        // Counts the request in the metrics, and converts its result for gRPC.
        self.finish_request(Operation::Cluster, None, started, result)
    }

    async fn user_add(&self, request: Request<AuthUserAddRequest>) -> Reply<AuthUserAddResponse> {
        let message = request.get_ref();
        let name = message.name.clone();
        let password = message.password.clone();
        let no_password = message.options.is_some_and(|options| options.no_password);
        let password_hash =
            if no_password { Bytes::new() } else { self.hashed(&request, password).await? };
        let change = Change::UserAdd(AuthUserAdd { name, password_hash, no_password });
        self.update_auth(&request, change, |header| AuthUserAddResponse { header }).await
    }

    async fn user_get(&self, request: Request<AuthUserGetRequest>) -> Reply<AuthUserGetResponse> {
        let name = request.get_ref().name.clone();
        self.respond(&request, Change::UserGet(AuthName { name }), |header, result| match result {
            AuthResponse::User { roles } => Ok(AuthUserGetResponse { header, roles }),
            other => Err(unexpected("user get", &other)),
        })
        .await
    }

    async fn user_list(
        &self,
        request: Request<AuthUserListRequest>,
    ) -> Reply<AuthUserListResponse> {
        self.respond(&request, Change::UserList(()), |header, result| match result {
            AuthResponse::Names(users) => Ok(AuthUserListResponse { header, users }),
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
        self.update_auth(&request, change, |header| AuthUserDeleteResponse { header }).await
    }

    async fn user_change_password(
        &self,
        request: Request<AuthUserChangePasswordRequest>,
    ) -> Reply<AuthUserChangePasswordResponse> {
        let AuthUserChangePasswordRequest { name, password, hashed_password } =
            request.get_ref().clone();
        let password_hash = if password.is_empty() {
            // If the hash is empty too, no password is valid for this user any longer.
            let decoded = STANDARD.decode(hashed_password);
            let hash: Bytes = decoded.map_err(|_| Status::unknown(NOT_A_HASH))?.into();
            let checked = self.gateway.check_password_hash(&hash);
            checked.map_err(|error| Status::invalid_argument(error.to_string()))?;
            hash
        } else {
            self.hashed(&request, password).await?
        };
        let change = Change::UserChangePassword(AuthUserChangePassword { name, password_hash });
        self.update_auth(&request, change, |header| AuthUserChangePasswordResponse { header }).await
    }

    async fn user_grant_role(
        &self,
        request: Request<AuthUserGrantRoleRequest>,
    ) -> Reply<AuthUserGrantRoleResponse> {
        let AuthUserGrantRoleRequest { user, role } = request.get_ref().clone();
        let change = Change::UserGrantRole(AuthUserRole { user, role });
        self.update_auth(&request, change, |header| AuthUserGrantRoleResponse { header }).await
    }

    async fn user_revoke_role(
        &self,
        request: Request<AuthUserRevokeRoleRequest>,
    ) -> Reply<AuthUserRevokeRoleResponse> {
        let AuthUserRevokeRoleRequest { name: user, role } = request.get_ref().clone();
        let change = Change::UserRevokeRole(AuthUserRole { user, role });
        self.update_auth(&request, change, |header| AuthUserRevokeRoleResponse { header }).await
    }

    async fn role_add(&self, request: Request<AuthRoleAddRequest>) -> Reply<AuthRoleAddResponse> {
        let name = request.get_ref().name.clone();
        let change = Change::RoleAdd(AuthName { name });
        self.update_auth(&request, change, |header| AuthRoleAddResponse { header }).await
    }

    async fn role_get(&self, request: Request<AuthRoleGetRequest>) -> Reply<AuthRoleGetResponse> {
        let name = request.get_ref().role.clone();
        self.respond(&request, Change::RoleGet(AuthName { name }), |header, result| match result {
            AuthResponse::Role { permissions } => {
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
        self.respond(&request, Change::RoleList(()), |header, result| match result {
            AuthResponse::Names(roles) => Ok(AuthRoleListResponse { header, roles }),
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
        self.update_auth(&request, change, |header| AuthRoleDeleteResponse { header }).await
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
        self.update_auth(&request, change, |header| AuthRoleGrantPermissionResponse { header })
            .await
    }

    async fn role_revoke_permission(
        &self,
        request: Request<AuthRoleRevokePermissionRequest>,
    ) -> Reply<AuthRoleRevokePermissionResponse> {
        let AuthRoleRevokePermissionRequest { role, key, range_end } = request.get_ref().clone();
        let change = Change::RoleRevokePermission(AuthRoleRevoke { role, key, range_end });
        self.update_auth(&request, change, |header| AuthRoleRevokePermissionResponse { header })
            .await
    }
}

impl Service {
    /// Applies a change whose response has only a header.
    async fn update_auth<Q: Message, A>(
        &self,
        request: &Request<Q>,
        change: Change,
        convert: impl FnOnce(Option<ResponseHeader>) -> A + Send,
    ) -> Reply<A> {
        self.respond(request, change, |header, outcome| match outcome {
            AuthResponse::Done => Ok(convert(header)),
            other => Err(unexpected("user or role update", &other)),
        })
        .await
    }

    /// Applies an operation on users and converts its result into a response.
    async fn respond<Q: Message, A>(
        &self,
        request: &Request<Q>,
        change: Change,
        build: impl FnOnce(Option<ResponseHeader>, AuthResponse) -> Result<A, RequestError> + Send,
    ) -> Reply<A> {
        let started = self.gateway.now();
        let context = self.context(request)?;
        self.check_size(request.get_ref())?;
        let result = self.write_auth(&context, change).await;
        let result = result.and_then(|(header, outcome)| build(Some(header), outcome));
        self.finish_request(Operation::Cluster, None, started, result)
    }

    async fn write_auth(
        &self,
        context: &RequestContext,
        change: Change,
    ) -> Result<(ResponseHeader, AuthResponse), RequestError> {
        match self.write(context, EtcdAuth::from(change).into()).await? {
            (header, Outcome::EtcdAuth(outcome)) => {
                Ok((self.response_builder(context).header(&header), outcome))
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
        let context = self.context(request)?;
        plaintext_remote(request.extensions()).into_iter().for_each(warn_of_plaintext_password);
        let hashed = async {
            let call = &context.call;
            let keyspace = &context.keyspace;
            self.gateway.require(call, keyspace, RequiredRole::Administrator).await?;
            if password.len() > PASSWORD_BYTES_MAX {
                return Err(RequestError::Recipe(PASSWORD_TOO_LONG));
            }
            Ok(self.gateway.hash_password(call, Password::new(password)).await?)
        };
        hashed.await.map_err(Status::from)
    }
}

/// Returns the client's address if it is on another machine and does not use TLS.
fn plaintext_remote(extensions: &Extensions) -> Option<IpAddr> {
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
            plaintext_remote(&extensions)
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
        assert_eq!(plaintext_remote(&extensions), None, "encrypted passwords cannot be read");
        assert_eq!(plaintext_remote(&Extensions::new()), None);
    }
}
