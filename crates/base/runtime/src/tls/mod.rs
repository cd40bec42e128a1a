//! TLS for the connections of clients and between nodes, with certificates that can be replaced at
//! run time.
//!
//! [`ServerNet`] adds TLS to incoming connections, and [`ClientNet`] to outgoing ones. Both take
//! certificates and keys from a [`Keyring`], which reloads its files when they change. `rustls`
//! implements the protocol.
//!
//! Invariants:
//! * A connection carries no message until its certificate has been verified.
//! * The name in a server's certificate is compared with the host that was dialled. Nothing is
//!   compared with the source address of a connection, which proxies may change.
//! * A port for nodes accepts only node certificates, and only nodes have these. [`NodeNames`]
//!   distinguishes them from others.
//! * A file is used completely or rejected: unreadable content is never treated as empty.
//! * A connection stays open when the files change, unless the certificate of its other end is no
//!   longer accepted. Later connections use the new files.

mod ahead;
mod certificate;
mod changes;
mod client;
mod client_verifier;
pub mod der;
mod encrypted;
pub mod formats;
mod keyring;
mod nodes;
mod open;
pub mod pem;
mod plain;
mod problems;
mod refusal_log;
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
pub use keyring::{CertificateRequirements, Keyring};
pub use nodes::{NODE_URI, NodeNames};
pub use revocation::check_lists;
pub use server::{ClientAuth, PortRules, ServerNet, ServerTls};
pub use tenants::{KeyHash, Selector, Tenancy, TenantSettings, TenantUsage, Tenants};
pub use unsupported::Unsupported;

pub(crate) use encrypted::TlsConnection;
pub(crate) use server::log_unexpected_tls;

/// Files that hold a node's or a client's certificates, in PEM format.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Files {
    /// The certificates of the CAs that are trusted; several during a change.
    pub ca: Option<PathBuf>,
    /// The certificate presented to the other end, followed by those that lead to its CA.
    pub certificate: Option<PathBuf>,
    /// The key of the certificate, not encrypted.
    pub key: Option<PathBuf>,
    /// Lists of certificates that are no longer valid; these may also be in DER format.
    pub revoked: Option<PathBuf>,
}

impl Files {
    /// Returns the files of a node in a directory, as `holdfast cert node` names them.
    pub fn of_node(dir: &Path) -> Self {
        let file = |name| Some(dir.join(name));
        Self {
            ca: file("ca.crt"),
            certificate: file("node.crt"),
            key: file("node.key"),
            revoked: None,
        }
    }
}

/// The identity in the verified certificate of the other end of a connection.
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

/// Returns the identity in a verified chain of certificates. `nodes` is `None` if its CA may not
/// certify nodes.
fn proven(peer: Option<&[CertificateDer<'_>]>, nodes: Option<&NodeNames>) -> Option<Arc<Proven>> {
    let certificate = Certificate::read(peer?.first()?)?;
    let is_node = nodes.is_some_and(|nodes| nodes.include(&certificate));
    let Certificate { user, not_after_s, serial, .. } = certificate;
    Some(Arc::new(Proven { user, is_node, not_after_s, serial }))
}

/// A certificate, key or list that cannot be used. The text names the file and what is wrong with
/// it, and the command that makes a good one.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct Error(String);

/// An application protocol that TLS negotiates (ALPN).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Protocol {
    Http1,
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

/// Returns the versions that are used between nodes, or with clients, which may be old.
fn versions(between_nodes: bool) -> &'static [&'static SupportedProtocolVersion] {
    if between_nodes { NEWEST_VERSION } else { ALL_VERSIONS }
}
