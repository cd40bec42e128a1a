//! Counts the open connections of each *tenant* (a group of clients with a CA and a keyspace of
//! their own) against its limit, and closes those that a changed tenant no longer accepts.
//!
//! A client *selects* a tenant by the server name that it dials, by a port, or by its certificate.

use std::collections::HashMap;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, Weak};

use holdfast_env::lock::Mutex;

use super::{Ingress, Tenant, TenantIndex};
use crate::tls::Error;
use crate::tls::open::{PeerCertificate, prune};
use crate::tls::verifier::Verifier;

/// Connections above a tenant's limit that stay open for long enough to receive the reason.
const EXCESS_MAX: usize = 64;

/// The tenant of a connection. The connection counts toward its limit until this is dropped.
#[derive(Debug)]
pub struct Tenancy {
    /// The name of the tenant and of its keyspace.
    pub name: Arc<str>,
    /// Distinguishes the tenant from others that have had its name.
    pub id: u64,
    /// Whether the client's certificate is of the tenant's CA. If not, the client has only selected
    /// the keyspace, and needs other credentials.
    pub is_certified: bool,
    /// The first part of the handshake that has selected the tenant.
    pub selector: Selector,
    /// The error for every request, if the connection exceeds the tenant's limit.
    pub refusal: Option<String>,
    counts: Arc<ConnectionCounts>,
}

/// A way to select a tenant.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Selector {
    /// One of its server names.
    ServerName,
    /// A port that is dedicated to its keyspace.
    Port,
    /// A client certificate of its CA. The node has presented its own certificate.
    Certificate,
}

/// The state of a tenant on one node.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TenantUsage {
    /// Its name.
    pub name: String,
    /// The open connections with a certificate of its CA, or those without one if they are more.
    pub connections: usize,
    /// The limit, which applies separately to connections with and without such a certificate.
    pub connections_max: usize,
    /// The connections that were refused at the limit.
    pub refused: u64,
    /// The earliest expiry of its certificates, seconds since 1970.
    pub expires_at_s: u64,
}

/// The connections of a tenant. Anyone can dial its name, so those without its certificate are
/// counted separately, and cannot lock its clients out.
#[derive(Debug, Default)]
pub(super) struct ConnectionCounts {
    /// By [`Tenancy::is_certified`].
    open: [AtomicUsize; 2],
    /// Connections above the limit that are open only to receive the error.
    excess: AtomicUsize,
    refused: AtomicU64,
}

/// The results of a handshake that must remain true while its connection is open.
#[derive(Clone)]
pub(in crate::tls) struct Handshake {
    /// The port and the server name (SNI) through which the client has connected.
    pub ingress: Ingress,
    /// The ID of the tenant that the server name or the port selected.
    pub selected: Option<u64>,
    /// The tenant that has accepted the client's certificate.
    pub certified: Option<Arc<Tenant>>,
    /// Checks client certificates against the node's own CAs.
    pub verifier: Arc<Verifier>,
}

/// The open connections of all ports, and some that have been closed since.
#[derive(Default)]
pub(super) struct Connections(Mutex<Vec<(Weak<PeerCertificate>, Arc<Handshake>)>>);

impl Tenancy {
    /// Counts a connection of `tenant`.
    ///
    /// # Errors
    /// It must be closed at once, because too many others are being refused.
    pub(in crate::tls) fn open(tenant: &Tenant, handshake: &Handshake) -> Result<Self, Error> {
        let Tenant { name, id, connections_max, counts, .. } = tenant;
        let is_certified = handshake.certified.is_some();
        let mut refusal = None;
        if !try_increment(&counts.open[usize::from(is_certified)], *connections_max) {
            counts.refused.fetch_add(1, Ordering::Relaxed);
            let reason = format!(
                "the tenant has reached its limit of {connections_max} connections to this node; \
                 close some, or raise the limit with `holdfast tenant alter {name} --connections`"
            );
            if !try_increment(&counts.excess, EXCESS_MAX) {
                return Err(Error(reason));
            }
            refusal = Some(reason);
        }
        let dialed = handshake.ingress.server_name.as_deref();
        let mut hosts = tenant.server_names.iter().map(|name| super::tenant::host_of(name));
        let selector = match handshake.selected {
            None => Selector::Certificate,
            Some(_) if hosts.any(|host| dialed == Some(host)) => Selector::ServerName,
            Some(_) => Selector::Port,
        };
        let counts = counts.clone();
        Ok(Self { name: name.clone(), id: *id, is_certified, selector, refusal, counts })
    }
}

impl Drop for Tenancy {
    fn drop(&mut self) {
        let count = match self.refusal {
            Some(_) => &self.counts.excess,
            None => &self.counts.open[usize::from(self.is_certified)],
        };
        count.fetch_sub(1, Ordering::Relaxed);
    }
}

impl PartialEq for Tenancy {
    fn eq(&self, other: &Self) -> bool {
        std::ptr::eq(self, other)
    }
}

impl Eq for Tenancy {}

impl TenantUsage {
    pub(super) fn of(tenant: &Tenant) -> Self {
        let open = tenant.counts.open.iter().map(|count| count.load(Ordering::Relaxed));
        Self {
            name: tenant.name.to_string(),
            connections: open.max().unwrap_or_default(),
            connections_max: tenant.connections_max,
            refused: tenant.counts.refused.load(Ordering::Relaxed),
            expires_at_s: tenant.expires_at_s,
        }
    }
}

impl Handshake {
    /// Whether the handshake would have had the same result under `tenant_index`.
    pub(super) fn holds(&self, peer: &PeerCertificate, tenant_index: &TenantIndex) -> bool {
        if tenant_index.selected(&self.ingress).map(|tenant| tenant.id) != self.selected {
            return false;
        }
        let Some(chain) = peer.chain.split_first() else { return true };
        if let Some(tenant) = &self.certified
            && tenant_index.get(&tenant.name).is_some_and(|now| Arc::ptr_eq(now, tenant))
        {
            return true;
        }
        let verified = tenant_index.verify(chain, &self.ingress, self.verifier.roots(), peer.since);
        verified.is_ok_and(|now| now.map(|tenant| tenant.id) == self.certified_id())
    }

    fn certified_id(&self) -> Option<u64> {
        self.certified.as_ref().map(|tenant| tenant.id)
    }
}

impl Connections {
    pub(super) fn add(&self, handshake: Handshake, peer: &Arc<PeerCertificate>) {
        let mut all = self.0.lock();
        prune(&mut all, |(peer, _)| peer.strong_count() > 0);
        all.push((Arc::downgrade(peer), Arc::new(handshake)));
    }

    /// Closes the connections whose handshakes do not hold under `tenant_index`.
    pub(super) fn verify_all(&self, tenant_index: &TenantIndex) {
        let mut open = Vec::new();
        self.0.lock().retain(|(peer, handshake)| {
            open.extend(peer.upgrade().map(|peer| (peer, handshake.clone())));
            peer.strong_count() > 0
        });
        // Clients have many connections with the same certificate.
        let mut verdicts = HashMap::new();
        let mut count = 0;
        for (peer, it) in open.iter().filter(|(peer, _)| peer.check().is_ok()) {
            let key = (&peer.chain, &it.ingress, it.selected, it.certified_id());
            if !*verdicts.entry(key).or_insert_with(|| it.holds(peer, tenant_index)) {
                peer.refuse();
                count += 1;
            }
        }
        if count > 0 {
            tracing::info!(count, "closed connections that a changed tenant no longer accepts");
        }
    }
}

/// Increments `count` if it is below `limit`.
fn try_increment(count: &AtomicUsize, limit: usize) -> bool {
    let next = |count: usize| (count < limit).then_some(count + 1);
    count.fetch_update(Ordering::Relaxed, Ordering::Relaxed, next).is_ok()
}
