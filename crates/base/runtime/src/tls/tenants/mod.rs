//! Tenants: clients with their own CA and server certificate, on a port that they share. Each
//! tenant has one etcd keyspace.
//!
//! A server must present its certificate before it sees the client's. So only the server name (SNI)
//! or the port can select a tenant's certificate, while the client's CA can select its keyspace.
//!
//! A `Keyring` holds the node's own certificates, keys and trusted CAs for a port.
//!
//! Invariants:
//! * A chain that involves a tenant's CA never authenticates a node or a user of the cluster, on
//!   any port, even if the node's own files trust it. That holds even after the tenant has given up
//!   the CA.
//! * A chain that involves the CAs of two tenants is refused.
//! * A connection is closed when a new handshake would be refused, or select another tenant.

mod connections;
mod issuers;
mod tenant;
mod tenant_index;

use std::collections::BTreeSet;
use std::sync::{Arc, Weak};

use holdfast_env::lock::Mutex;

pub use connections::{Selector, Tenancy, TenantUsage};
pub use tenant::{KeyHash, TenantSettings};

pub(super) use connections::Handshake;
pub(super) use tenant::Tenant;
pub(super) use tenant_index::{Ingress, TenantIndex};

use super::open::PeerCertificate;
use super::{Error, Keyring};
use connections::Connections;

/// The tenants that a node knows, and the connections that their changes can close.
#[derive(Default)]
pub struct Tenants {
    /// The index of all tenants, which is replaced as a whole.
    tenant_index: Mutex<Arc<TenantIndex>>,
    /// The node's own certificates, that of the client port first.
    keyrings: Mutex<Vec<Weak<Keyring>>>,
    connections: Connections,
}

impl std::fmt::Debug for Tenants {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Tenants").finish_non_exhaustive()
    }
}

impl Tenants {
    /// Makes all ports that use `keyring` recognize these tenants.
    pub fn attach(self: &Arc<Self>, keyring: &Arc<Keyring>) {
        keyring.tenants.get_or_init(|| self.clone());
        self.keyrings.lock().push(Arc::downgrade(keyring));
    }

    /// Replaces the tenants and their `retired` CAs (those that they no longer use), and closes the
    /// connections that they no longer accept. Only one caller at a time may do so. Cost: parsing
    /// the tenants that have changed.
    pub fn replace(&self, all: &[TenantSettings<'_>], retired: BTreeSet<KeyHash>) {
        let previous = self.tenant_index();
        let tenants = all.iter().filter_map(|settings| {
            let known = previous.get(settings.name);
            let tenant = Tenant::updated(known, settings);
            let log = |error: &Error| tracing::error!(settings.name, "unusable tenant: {error}");
            tenant.inspect_err(log).ok()
        });
        let tenants: Vec<_> = tenants.collect();
        let are_same = previous.all().map(Arc::as_ptr).eq(tenants.iter().map(Arc::as_ptr));
        if are_same && previous.retired == retired {
            return;
        }
        let tenant_index = Arc::new(TenantIndex::of(tenants, retired));
        *self.tenant_index.lock() = tenant_index.clone();
        self.connections.verify_all(&tenant_index);
        // A tenant's CA may also be in this node's own files. Only the node that stored the tenant
        // has checked for that, and only in its files.
        self.keyrings().iter().for_each(|keyring| keyring.compare_with(&tenant_index));
    }

    fn keyrings(&self) -> Vec<Arc<Keyring>> {
        self.keyrings.lock().iter().filter_map(Weak::upgrade).collect()
    }

    /// Describes the files of this node that have a CA of a tenant, with the remedy. The
    /// descriptions name no tenant.
    pub fn conflicts(&self) -> Vec<String> {
        self.keyrings().iter().filter_map(|keyring| keyring.conflict()).collect()
    }

    /// Checks that the node has TLS, and that a tenant uses neither its CAs nor its names.
    ///
    /// # Errors
    /// The problem and its remedy.
    pub fn check_against_node(&self, settings: &TenantSettings<'_>) -> Result<(), Error> {
        let keyrings = self.keyrings();
        if keyrings.is_empty() {
            return Err(Error("tenants require TLS; set tls.dir on all nodes".to_owned()));
        }
        keyrings.iter().try_for_each(|keyring| settings.check_against_keyring(keyring))
    }

    /// Whether `keyspace` is that of a tenant.
    pub fn has(&self, keyspace: &str) -> bool {
        self.tenant_index.lock().get(keyspace).is_some()
    }

    /// Whether there are no tenants.
    pub fn is_empty(&self) -> bool {
        self.tenant_index.lock().is_empty()
    }

    /// Whether `host` is a server name of a tenant.
    pub fn has_server_name(&self, host: &str) -> bool {
        self.tenant_index.lock().named(&host.to_ascii_lowercase()).is_some()
    }

    /// Returns the server names of a tenant, each with its port if it has one.
    pub fn server_names(&self, tenant: &str) -> Vec<String> {
        self.tenant_index().get(tenant).map(|found| found.server_names.clone()).unwrap_or_default()
    }

    /// Returns the state of each tenant on this node, by name.
    pub fn usage(&self) -> Vec<TenantUsage> {
        self.tenant_index().all().map(|tenant| TenantUsage::of(tenant)).collect()
    }

    pub(super) fn tenant_index(&self) -> Arc<TenantIndex> {
        self.tenant_index.lock().clone()
    }

    /// Registers an open connection, whose handshake began under `tenant_index`.
    pub(super) fn register_connection(
        &self,
        handshake: Handshake,
        peer: &Arc<PeerCertificate>,
        tenant_index: &Arc<TenantIndex>,
    ) {
        self.connections.add(handshake.clone(), peer);
        // If the tenants changed during the handshake, `replace` has missed this connection. So
        // close it unless the handshake `holds`, that is, would have the same result now.
        let current = self.tenant_index();
        if !Arc::ptr_eq(&current, tenant_index) && !handshake.holds(peer, &current) {
            peer.refuse();
        }
    }
}
