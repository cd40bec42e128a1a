//! The open connections whose other ends have shown a certificate. They end once it is revoked, or
//! signed by an authority that is no longer trusted.
//!
//! Only trust is judged again. A certificate that has expired was valid when the connection began;
//! it opens no further one.
//!
//! Connections between nodes last forever. If they kept the certificates of a replaced CA, removing
//! that CA would close all of them at once. So they are renewed earlier, one node at a time.

use std::collections::HashMap;
use std::io;
use std::sync::{Arc, OnceLock, Weak};
use std::task::{Context, Poll};

use futures_util::task::AtomicWaker;
use holdfast_env::lock::Mutex;
use rustls::client::danger::ServerCertVerifier;
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};

use super::certificate::Certificate;
use super::keyring::Material;
use super::problems;

/// A certificate that the other end of an open connection has shown.
#[derive(Debug)]
pub(super) struct Shown {
    /// The certificate, and those that lead to its authority.
    pub(super) chain: Vec<CertificateDer<'static>>,
    /// The name under which it was dialled, if it is a server.
    dialled: Option<ServerName<'static>>,
    pub(super) since: UnixTime,
    /// The CA of the own certificate at the handshake, if the connection is between nodes.
    own_ca: Option<Arc<[u8]>>,
    /// The reason why the connection has to end.
    end: OnceLock<&'static str>,
    /// Reads from the connection.
    reader: AtomicWaker,
}

impl Shown {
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

    fn judge(&self, material: &Material) -> Result<(), rustls::Error> {
        let Some((own, others)) = self.chain.split_first() else { return Ok(()) };
        match &self.dialled {
            Some(name) => {
                material.verifier.verify_server_cert(own, others, name, &[], self.since).map(drop)
            }
            None => material.verifier.verify_client_cert(own, others, self.since).map(drop),
        }
    }

    /// Ends the connection if `material` refuses the certificate.
    pub(super) fn judge_again(&self, material: &Material) {
        if self.judge(material).is_err() {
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
    /// The connection has to end.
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

/// The certificates shown on open connections, and some that have ended since.
#[derive(Default)]
pub(super) struct Open(Mutex<Vec<Weak<Shown>>>);

impl Open {
    /// Adds the chain of certificates that the other end of a connection has shown. `dialled` is
    /// the name under which it was reached, if it is a server.
    pub(super) fn add(
        &self,
        chain: &[CertificateDer<'static>],
        dialled: Option<ServerName<'static>>,
        own_ca: Option<Arc<[u8]>>,
    ) -> Arc<Shown> {
        let shown = Arc::new(Shown { dialled, own_ca, ..Shown::of_client(chain) });
        let mut all = self.0.lock();
        prune(&mut all, |one| one.strong_count() > 0);
        all.push(Arc::downgrade(&shown));
        shown
    }

    /// Ends the connections with one node that began while the own certificate had another CA than
    /// in `material`. Returns whether they were the last ones; `None` if there were none.
    pub(super) fn renew(&self, material: &Material) -> Option<bool> {
        let is_old = |shown: &Arc<Shown>| {
            shown.own_ca.is_some() && shown.own_ca != material.own_ca && shown.end.get().is_none()
        };
        let old: Vec<_> = self.0.lock().iter().filter_map(Weak::upgrade).filter(is_old).collect();
        let node = &old.first()?.chain;
        for shown in old.iter().filter(|shown| shown.chain == *node) {
            shown.close("the connection is renewed to present the certificate of a new CA");
        }
        Some(old.iter().all(|shown| shown.chain == *node))
    }

    /// Ends the connections whose certificates are refused by changed files.
    pub(super) fn judge(&self, material: &Material) {
        let all: Vec<Arc<Shown>> = self.0.lock().iter().filter_map(Weak::upgrade).collect();
        // Clients have many connections, and judging takes some 0.1 ms.
        let mut verdicts = HashMap::new();
        let (mut count, mut example) = (0, None);
        for shown in &all {
            let key = (&shown.chain, &shown.dialled);
            let verdict = verdicts.entry(key).or_insert_with(|| shown.judge(material));
            if let Err(problem) = verdict {
                shown.refuse();
                count += 1;
                example.get_or_insert_with(|| (shown, problems::of_certificate(problem)));
            }
        }
        if let Some((shown, problem)) = example {
            let read = shown.chain.first().and_then(|own| Certificate::read(own));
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
        // There is room for as many again before the next look at all of them.
        all.reserve(all.len() + 1);
    }
}
