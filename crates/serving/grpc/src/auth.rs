//! The gRPC service `Auth`: login, and the users and roles of the cluster.
//!
//! `Service::call` extracts a request's caller and deadline; its `false` allows forwarding to
//! another node. The gateway routes the request, and `Service::done` counts the result in the
//! metrics. `Service::administer` does all three.

use holdfast_gateway::api::{Operation, Password, warn_of_plaintext_password};
use holdfast_runtime::net::ConnectionInfo;
use holdfast_wire::v1::{self, change_users_request::Change};
use tonic::{Request, Response, Status, async_trait};

use super::Service;

#[async_trait]
impl v1::auth_server::Auth for Service {
    async fn login(
        &self,
        request: Request<v1::LoginRequest>,
    ) -> Result<Response<v1::LoginResponse>, Status> {
        warn_if_plaintext(&request);
        self.administer(request, |gateway, call, message| {
            Box::pin(async move {
                gateway.login(call, &message.name, Password::new(message.password)).await
            })
        })
        .await
    }

    async fn whoami(
        &self,
        request: Request<v1::WhoamiRequest>,
    ) -> Result<Response<v1::WhoamiResponse>, Status> {
        let started = self.gateway.now();
        let keyspace = &request.get_ref().keyspace;
        let result = self.call(&request, false).map(|call| self.gateway.whoami(&call, keyspace));
        self.done(Operation::Cluster, None, started, result)
    }

    async fn list(
        &self,
        request: Request<v1::ListUsersRequest>,
    ) -> Result<Response<v1::ListUsersResponse>, Status> {
        self.administer(request, |gateway, call, _| gateway.list_users(call)).await
    }

    async fn change(
        &self,
        request: Request<v1::ChangeUsersRequest>,
    ) -> Result<Response<v1::ChangeUsersResponse>, Status> {
        if let Some(Change::AddUser(_) | Change::SetPassword(_)) = &request.get_ref().change {
            warn_if_plaintext(&request);
        }
        self.administer(request, |gateway, call, message| gateway.change_users(call, message)).await
    }

    async fn export(
        &self,
        request: Request<v1::ExportUsersRequest>,
    ) -> Result<Response<v1::ExportUsersResponse>, Status> {
        self.administer(request, |gateway, call, message| gateway.export_users(call, message)).await
    }

    async fn import(
        &self,
        request: Request<v1::ImportUsersRequest>,
    ) -> Result<Response<v1::ImportUsersResponse>, Status> {
        self.administer(request, |gateway, call, message| gateway.import_users(call, message)).await
    }
}

/// Logs a warning if a password arrives from another machine without TLS.
fn warn_if_plaintext<T>(request: &Request<T>) {
    let Some(connection) = request.extensions().get::<ConnectionInfo>() else { return };
    let from = connection.remote.ip().to_canonical();
    if !connection.is_encrypted && !from.is_loopback() {
        warn_of_plaintext_password(from);
    }
}
