//! Tracks the open connections whose other ends have presented a certificate, and closes them once
//! that certificate is revoked or its CA is no longer trusted.
//!
//! Only trust is verified again, not expiry. An expired certificate was valid when the connection
//! began; it only cannot open another.
//!
//! Connections between nodes last forever. If they kept the certificates of a replaced CA, removing
//! that CA would close all of them at once. So they are *renewed* earlier, one node at a time:
//! closed, so that they reconnect with the new certificate.
//!
//! [`TlsMaterial`] is the loaded content of this node's certificate files, with a verifier for its
//! CAs.

use std::collections::HashMap;
use std::io;
use std::sync::{Arc, OnceLock, Weak};
use std::task::{Context, Poll};

use futures_util::task::AtomicWaker;
use holdfast_env::lock::Mutex;
use rustls::client::danger::ServerCertVerifier;
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};

use super::certificate::Certificate;
use super::keyring::TlsMaterial;
use super::problems;

/// A certificate that the other end of an open connection has presented.
#[derive(Debug)]
pub(super) struct PeerCertificate {
    /// The certificate, and those that lead to its CA.
    pub(super) chain: Vec<CertificateDer<'static>>,
    /// The name under which it was dialled, if it is a server.
    dialled: Option<ServerName<'static>>,
    /// The time of the handshake, at which the certificate is verified again.
    pub(super) since: UnixTime,
    /// The CA of our certificate at the handshake, if the connection is between nodes.
    own_ca: Option<Arc<[u8]>>,
    /// The reason why the connection has to be closed.
    end: OnceLock<&'static str>,
    /// Wakes the task that reads from the connection.
    reader: AtomicWaker,
}

impl PeerCertificate {
    /// Returns the chain that a client has just presented, which may be empty.
    pub(super) fn of_client(chain: &[CertificateDer<'static>]) -> Self {
        Self {
            chain: chain.to_vec(),
            dialled: None,
            since: UnixTime::now(),
            own_ca: None,
            end: OnceLock::new(),
            reader: AtomicWaker::new(),
        }
    }

    fn verify(&self, material: &TlsMaterial) -> Result<(), rustls::Error> {
        let Some((own, others)) = self.chain.split_first() else { return Ok(()) };
        match &self.dialled {
            Some(name) => {
                material.verifier.verify_server_cert(own, others, name, &[], self.since).map(drop)
            }
            None => material.verifier.verify_client_cert(own, others, self.since).map(drop),
        }
    }

    /// Closes the connection if `material` refuses the certificate.
    pub(super) fn verify_again(&self, material: &TlsMaterial) {
        if self.verify(material).is_err() {
            self.refuse();
        }
    }

    pub(super) fn refuse(&self) {
        self.close("the remote certificate is no longer accepted");
    }

    fn close(&self, reason: &'static str) {
        self.end.get_or_init(|| reason);
        self.reader.wake();
    }

    /// Checks that it is still accepted.
    ///
    /// # Errors
    /// The connection has to be closed.
    pub(super) fn check(&self) -> io::Result<()> {
        match self.end.get() {
            Some(reason) => Err(io::Error::new(io::ErrorKind::ConnectionAborted, *reason)),
            None => Ok(()),
        }
    }

    /// Waits until it is no longer accepted.
    pub(super) fn poll_refused<T>(&self, context: &mut Context<'_>) -> Poll<io::Result<T>> {
        self.reader.register(context.waker());
        self.check()?;
        Poll::Pending
    }
}

/// The certificates presented on open connections, and some that were closed since.
#[derive(Default)]
pub(super) struct OpenConnections(Mutex<Vec<Weak<PeerCertificate>>>);

impl OpenConnections {
    /// Adds the chain of certificates that the other end of a connection has presented. `dialled`
    /// is the name under which it was reached, if it is a server.
    pub(super) fn add(
        &self,
        chain: &[CertificateDer<'static>],
        dialled: Option<ServerName<'static>>,
        own_ca: Option<Arc<[u8]>>,
    ) -> Arc<PeerCertificate> {
        let peer =
            Arc::new(PeerCertificate { dialled, own_ca, ..PeerCertificate::of_client(chain) });
        let mut all = self.0.lock();
        prune(&mut all, |one| one.strong_count() > 0);
        all.push(Arc::downgrade(&peer));
        peer
    }

    /// Closes the connections with one node that began while our certificate had another CA than in
    /// `material`. Returns whether they were the last ones; `None` if there were none.
    pub(super) fn renew(&self, material: &TlsMaterial) -> Option<bool> {
        let is_old = |peer: &Arc<PeerCertificate>| {
            peer.own_ca.is_some() && peer.own_ca != material.own_ca && peer.end.get().is_none()
        };
        let old: Vec<_> = self.0.lock().iter().filter_map(Weak::upgrade).filter(is_old).collect();
        let node = &old.first()?.chain;
        for peer in old.iter().filter(|peer| peer.chain == *node) {
            peer.close("the connection is renewed to present the certificate of a new CA");
        }
        Some(old.iter().all(|peer| peer.chain == *node))
    }

    /// Closes the connections whose certificates are refused by changed files.
    pub(super) fn verify_all(&self, material: &TlsMaterial) {
        let all: Vec<Arc<PeerCertificate>> =
            self.0.lock().iter().filter_map(Weak::upgrade).collect();
        // Clients have many connections, and a verification takes some 0.1 ms.
        let mut verdicts = HashMap::new();
        let (mut count, mut example) = (0, None);
        for peer in &all {
            let key = (&peer.chain, &peer.dialled);
            let verdict = verdicts.entry(key).or_insert_with(|| peer.verify(material));
            if let Err(problem) = verdict {
                peer.refuse();
                count += 1;
                example.get_or_insert_with(|| (peer, problems::of_certificate(problem)));
            }
        }
        if let Some((peer, problem)) = example {
            let read = peer.chain.first().and_then(|own| Certificate::read(own));
            let user = read.map(|own| own.user).unwrap_or_default();
            tracing::warn!(
                count,
                "closed connections whose certificates are no longer accepted; for example, the \
                 certificate of {user:?} {problem}"
            );
        }
    }
}

/// Removes closed connections from a full list.
pub(super) fn prune<T>(all: &mut Vec<T>, is_open: impl Fn(&T) -> bool) {
    if all.len() == all.capacity() {
        all.retain(is_open);
        // Leaves capacity for as many again, so that pruning takes amortized constant time.
        all.reserve(all.len() + 1);
    }
}
