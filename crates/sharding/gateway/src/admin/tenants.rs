//! Validates the requests that create or change a *tenant*: a hosted etcd cluster whose clients are
//! certified by its own CA. Its data is in the *etcd keyspace* of the same name, a collection of
//! keys that serves etcd's API.
//!
//! A tenant's *server names* are the host names under which its clients connect. The *cluster
//! version* is raised at the end of an upgrade, and enables features. `topology` is this node's
//! view of the nodes and keyspaces.

use holdfast_model::KeyspaceKind;
use holdfast_wire::v1::{PutTenant, Tenant};

use super::AdminService;
use super::validation::validate_user_keyspace;
use crate::origin::name_of;
use crate::roles::{check_tenant_size, settings_of};
use crate::types::{ApiError, CallContext};

/// The first cluster version with tenants.
const TENANTS_VERSION: u32 = 6;

impl AdminService {
    /// Checks a tenant that is created or changed.
    pub(super) async fn check_put(
        &self,
        call: &CallContext,
        put: &PutTenant,
    ) -> Result<(), ApiError> {
        let tenant = put.tenant.clone().unwrap_or_default();
        self.check_tenant(&tenant)?;
        // A revision means that the tenant exists. Its credentials can be changed even if its
        // keyspace is gone.
        if tenant.revision != 0 {
            return Ok(());
        }
        // Refreshes this node's copy of the cluster map, which may lack a new keyspace.
        self.cluster.catch_up(call).await?;
        match self.topology.kind_of(&tenant.name) {
            Ok(KeyspaceKind::Etcd) => Ok(()),
            Ok(KeyspaceKind::Native) => Err(ApiError::FailedPrecondition(format!(
                "keyspace {:?} is not an etcd keyspace; choose another name for the tenant",
                tenant.name
            ))),
            // A dry run is accepted although the keyspace does not exist yet.
            Err(ApiError::UnknownKeyspace(_)) if put.validate_only => Ok(()),
            Err(error) => Err(error),
        }
    }

    /// Checks a tenant without its keyspace, which a restore may create later.
    pub(super) fn check_tenant(&self, tenant: &Tenant) -> Result<(), ApiError> {
        validate_user_keyspace(&tenant.name)?;
        check_tenant_size(tenant)?;
        self.topology.require_version(TENANTS_VERSION, "a tenant")?;
        // The part of the tenant that TLS handshakes need, including its server names.
        let settings = settings_of(tenant);
        let invalid = |problem| ApiError::Invalid(format!("tenant {:?}: {problem}", tenant.name));
        for node in self.topology.map.peek().nodes.values() {
            let own = name_of(&node.client_address);
            if settings.hosts().any(|host| host.eq_ignore_ascii_case(own)) {
                let problem = format!("server name {own:?} belongs to node {}", node.id.0);
                return Err(invalid(format!("{problem}; choose another one")));
            }
        }
        let tenants = self.authorizer.roles.tenants();
        // The node must have TLS, and the tenant must use neither its CAs nor its names.
        tenants.check_against_node(&settings).map_err(|error| invalid(error.to_string()))
    }
}
