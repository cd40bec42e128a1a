//! An immutable index of all *tenants* (groups of clients with a CA and a keyspace of their own),
//! which finds the tenant of a connection by its server name, its port or its certificate.
//!
//! [`TlsMaterial`] is the content of the node's own certificate files.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::Arc;

use rustls::pki_types::{CertificateDer, TrustAnchor, UnixTime};
use rustls::{CertificateError, Error};

use super::issuers::ChainCertificate;
use super::tenant::{KeyHash, Tenant, TenantCa, host_of, is_related, key_hash};
use crate::tls::keyring::TlsMaterial;
use crate::tls::problems::refusal;

/// Maximum number of signatures that are tried in search of a client's CA. Many CAs can have one
/// name, as those of kubeadm do, but the key identifier in a certificate leaves only one to try.
const GUESSES_MAX: usize = 64;

/// The port and the server name (SNI) through which a connection has arrived.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub(in crate::tls) struct Ingress {
    /// Whether the port serves tenants.
    pub admits_tenants: bool,
    /// The keyspace to which the port is dedicated.
    pub keyspace: Option<Arc<str>>,
    /// The name that the client has dialed, unless it is the node's.
    pub server_name: Option<String>,
}

/// The tenants, indexed by name, by server name and by the key of their CAs.
#[derive(Default)]
pub(in crate::tls) struct TenantIndex {
    by_name: BTreeMap<Arc<str>, Arc<Tenant>>,
    by_server_name: HashMap<String, Arc<Tenant>>,
    by_key: HashMap<Arc<[u8]>, Arc<Tenant>>,
    /// The CAs that tenants no longer have. They must never become CAs of the cluster.
    pub(super) retired: BTreeSet<KeyHash>,
}

impl TenantIndex {
    pub(super) fn of(tenants: Vec<Arc<Tenant>>, retired: BTreeSet<KeyHash>) -> Self {
        let mut tenant_index = Self { retired, ..Self::default() };
        for tenant in tenants {
            for name in &tenant.server_names {
                tenant_index.by_server_name.insert(host_of(name).to_owned(), tenant.clone());
            }
            for authority in &tenant.authorities {
                tenant_index.by_key.insert(authority.key.clone(), tenant.clone());
            }
            tenant_index.by_name.insert(tenant.name.clone(), tenant);
        }
        tenant_index
    }

    pub fn is_empty(&self) -> bool {
        self.by_name.is_empty()
    }

    pub(super) fn all(&self) -> impl Iterator<Item = &Arc<Tenant>> {
        self.by_name.values()
    }

    pub(super) fn get(&self, name: &str) -> Option<&Arc<Tenant>> {
        self.by_name.get(name)
    }

    pub(super) fn named(&self, host: &str) -> Option<&Arc<Tenant>> {
        self.by_server_name.get(host)
    }

    /// Whether the clients of some tenant can connect without a server name or a `dedicated` port.
    /// `dedicated` names the tenants that have their own port. The clients of a tenant with
    /// `requires_address` must use its server name or port, if it has either.
    pub fn has_certificate_only_tenant(&self, dedicated: &BTreeSet<Arc<str>>) -> bool {
        self.all().any(|one| {
            !one.requires_address || one.server_names.is_empty() && !dedicated.contains(&one.name)
        })
    }

    /// Returns the tenant that a connection selects before it presents a certificate.
    pub fn selected(&self, ingress: &Ingress) -> Option<&Arc<Tenant>> {
        let by_name = ingress.server_name.as_deref().and_then(|host| self.named(host));
        by_name.or_else(|| self.get(ingress.keyspace.as_deref()?))
    }

    /// Describes a CA in the node's own files that is or was a tenant's, or is *linked* to a
    /// tenant's CA: one of the two has signed the other.
    pub fn conflict(&self, material: &TlsMaterial) -> Option<String> {
        if let Some(tenant) = self.all().find(|tenant| is_related(&tenant.trusted, material)) {
            return Some(format!("a CA of tenant {:?}, or one that is linked to it", tenant.name));
        }
        let mut keys = material.verifier.roots().iter().map(|root| &*root.subject_public_key_info);
        keys.any(|key| self.is_retired(key)).then(|| "a previous CA of a tenant".to_owned())
    }

    fn is_retired(&self, key: &[u8]) -> bool {
        !self.retired.is_empty() && self.retired.contains(&key_hash(key))
    }

    /// Whether a chain could satisfy the node's own CAs, `roots`, through a retired CA. A root CA
    /// in the chain itself does not count, because it makes no certificate valid.
    fn has_retired(&self, links: &[ChainCertificate<'_>], roots: &[TrustAnchor<'_>]) -> bool {
        let mut retired = roots.iter().filter(|it| self.is_retired(&it.subject_public_key_info));
        links.iter().any(|link| link.issuer != link.subject && self.is_retired(link.key))
            || retired.any(|root| {
                links.iter().any(|it| it.is_below(&root.subject, &root.subject_public_key_info))
            })
    }

    /// Verifies the chain of a tenant's client (its `own` certificate and the intermediates), and
    /// returns the tenant. Returns `None` if the chain is left to the node's own CAs, `roots`.
    pub fn verify(
        &self,
        (own, others): (&CertificateDer<'_>, &[CertificateDer<'_>]),
        ingress: &Ingress,
        roots: &[TrustAnchor<'_>],
        now: UnixTime,
    ) -> Result<Option<&Arc<Tenant>>, Error> {
        if self.is_empty() && self.retired.is_empty() {
            return Ok(None);
        }
        let links = std::iter::once(&**own).chain(others.iter().map(|other| &**other));
        let links: Option<Vec<_>> = links.map(ChainCertificate::of).collect();
        let selected = self.selected(ingress);
        let links = links.ok_or(CertificateError::BadEncoding)?;
        // The tenants that have a CA in this chain.
        let involved = self.involved(&links, selected, roots);
        let Some(&tenant) = involved.first() else {
            if self.has_retired(&links, roots) {
                let reason = "is of a previous CA of a tenant, which cannot be a CA of the cluster";
                return Err(refusal(reason.to_owned()));
            }
            return Ok(None);
        };
        let name = &tenant.name;
        let refused = |reason: &str| Err(refusal(format!("belongs to tenant {name:?}, {reason}")));
        if let Some(other) = involved.iter().find(|other| other.name != *name) {
            return refused(&format!("but its chain also has a CA of tenant {:?}", other.name));
        }
        if !ingress.admits_tenants {
            return refused("but tenants may connect only to client ports");
        }
        let wanted = selected.map(|tenant| &tenant.name).or(ingress.keyspace.as_ref());
        if let Some(wanted) = wanted.filter(|wanted| *wanted != name) {
            return refused(&format!("but the server name or port is that of {wanted:?}"));
        }
        tenant.verifier.verify_client_cert(own, others, now)?;
        Ok(Some(tenant))
    }

    /// Returns the tenants whose CAs appear in a chain, with repetitions.
    ///
    /// A tenant's CA can satisfy another verifier only as a link of the chain, or among `roots`.
    /// Both are always found. A client that misleads the rest of the search is merely refused.
    fn involved<'a>(
        &'a self,
        links: &[ChainCertificate<'_>],
        selected: Option<&'a Arc<Tenant>>,
        roots: &[TrustAnchor<'_>],
    ) -> Vec<&'a Arc<Tenant>> {
        let mut found: Vec<_> = links.iter().filter_map(|link| self.by_key.get(link.key)).collect();
        for root in roots {
            let key = &*root.subject_public_key_info;
            let has_signed = || links.iter().any(|link| link.is_below(&root.subject, key));
            found.extend(self.by_key.get(key).filter(|_| has_signed()));
        }
        let guesses = selected.into_iter().chain(self.all()).flat_map(|tenant| {
            tenant.authorities.iter().flat_map(move |authority| {
                let fitting = links.iter().filter(|link| may_have_signed(authority, link));
                fitting.map(move |link| link.is_signed_with(&authority.key).then_some(tenant))
            })
        });
        found.extend(guesses.take(GUESSES_MAX).flatten());
        found
    }
}

fn may_have_signed(authority: &TenantCa, link: &ChainCertificate<'_>) -> bool {
    let ids = [&*authority.key_id, link.issuer_key_id];
    (ids[0] == ids[1] || ids.iter().any(|id| id.is_empty())) && *authority.subject == *link.issuer
}
