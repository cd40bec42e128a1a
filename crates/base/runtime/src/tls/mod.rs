//! Encrypted connections, and the certificates that prove who is at their ends.
//!
//! [`ServerNet`] encrypts the connections that arrive, [`ClientNet`] those that are opened; both
//! take certificates and keys from a [`Keyring`], which follows its files. `rustls` does the work.
//! Invariants:
//! * A connection is refused before its first message, or its certificate was judged.
//! * The name in a server's certificate is compared with the host that was dialled, and nothing is
//!   compared with the address from which a connection comes: proxies may change that.
//! * A port that asks for nodes accepts only the certificates of nodes, and only nodes have these;
//!   [`NodeNames`] distinguishes them from others.
//! * A file counts completely or is refused: unreadable content is never taken for none.
//! * A connection goes on when files change, unless the certificate of its other end is no longer
//!   accepted; those that begin later use the new ones.

mod ahead;
mod certificate;
mod client;
mod complaints;
pub mod der;
mod encrypted;
pub mod formats;
mod judge;
mod keyring;
mod looks;
mod nodes;
mod open;
pub mod pem;
mod plain;
mod problems;
mod revocation;
mod server;
mod tenants;
mod unsupported;
mod verifier;

use std::path::{Path, PathBuf};
use std::sync::Arc;

use rustls::SupportedProtocolVersion;
use rustls::pki_types::CertificateDer;
use rustls::version::{TLS12, TLS13};

pub use certificate::{Certificate, date};
pub use client::{ClientNet, ClientTls, Servers};
pub use keyring::{Demands, Keyring};
pub use nodes::{NODE_URI, NodeNames};
pub use revocation::check_lists;
pub use server::{ClientAuth, PortRules, ServerNet, ServerTls};
pub use tenants::{KeyHash, Selector, Tenancy, TenantSettings, TenantUsage, Tenants};
pub use unsupported::Unsupported;

pub(crate) use encrypted::Encrypted;
pub(crate) use server::note_stray;

/// Files that hold a node's or a client's certificates, in PEM format.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Files {
    /// The certificates of the authorities that are trusted; several during a change.
    pub ca: Option<PathBuf>,
    /// The certificate shown to the other end, followed by those that lead to its authority.
    pub certificate: Option<PathBuf>,
    /// The key of the certificate, not encrypted.
    pub key: Option<PathBuf>,
    /// Lists of certificates that are no longer valid; these may also be in DER format.
    pub revoked: Option<PathBuf>,
}

impl Files {
    /// Returns the files of a node in a folder, as `holdfast cert node` names them.
    pub fn of_node(folder: &Path) -> Self {
        let file = |name| Some(folder.join(name));
        Self {
            ca: file("ca.crt"),
            certificate: file("node.crt"),
            key: file("node.key"),
            revoked: None,
        }
    }
}

/// The facts that the certificate of the other end of a connection proves.
#[derive(Debug, PartialEq, Eq)]
pub struct Proven {
    /// The common name; empty if there is none.
    pub user: String,
    /// Whether it is a node of the cluster.
    pub is_node: bool,
    /// The end of its validity, seconds since 1970.
    pub not_after_s: u64,
    /// The serial number, hexadecimal.
    pub serial: String,
}

/// Returns the facts that the other end has proven with a chain of certificates. `nodes` is absent
/// if its CA may not certify nodes.
fn proven(shown: Option<&[CertificateDer<'_>]>, nodes: Option<&NodeNames>) -> Option<Arc<Proven>> {
    let certificate = Certificate::read(shown?.first()?)?;
    let is_node = nodes.is_some_and(|nodes| nodes.include(&certificate));
    let Certificate { user, not_after_s, serial, .. } = certificate;
    Some(Arc::new(Proven { user, is_node, not_after_s, serial }))
}

/// A certificate, key or list that cannot be used. The text names the file and what is wrong with
/// it, and the command that makes a good one.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct Error(String);

/// A protocol that is spoken over an encrypted connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Protocol {
    /// HTTP/1.1.
    Http1,
    /// HTTP/2.
    Http2,
}

impl Protocol {
    /// Its name in the handshake (RFC 7301).
    fn name(self) -> Vec<u8> {
        match self {
            Self::Http1 => b"http/1.1".to_vec(),
            Self::Http2 => b"h2".to_vec(),
        }
    }
}

static ALL_VERSIONS: &[&SupportedProtocolVersion] = &[&TLS13, &TLS12];
static NEWEST_VERSION: &[&SupportedProtocolVersion] = &[&TLS13];

/// Returns the versions that are spoken between nodes, or with clients, which may be old.
fn versions(between_nodes: bool) -> &'static [&'static SupportedProtocolVersion] {
    if between_nodes { NEWEST_VERSION } else { ALL_VERSIONS }
}
