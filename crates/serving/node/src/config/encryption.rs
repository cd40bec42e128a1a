//! The configuration sections `[tls]` and `[peer_tls]`, which name a node's certificate files.

use std::path::PathBuf;

use holdfast_runtime::tls::{Files, NODE_URI, NodeNames};
use serde::{Deserialize, Serialize};

use super::ConfigError;

/// Whether clients must present a certificate.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum ClientCertificates {
    /// Clients are not asked for one.
    None,
    /// A client may omit it. If it presents one, a trusted CA must have signed it.
    Optional,
    /// Every client must present one that a trusted CA has signed.
    #[default]
    Required,
}

/// TLS for all ports.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct TlsSection {
    /// Directory with `ca.crt`, `node.crt` and `node.key`. If it is empty, TLS is off unless the
    /// files are set individually.
    pub dir: String,
    /// Path of the trusted CA certificates.
    pub ca: String,
    /// Path of the node's certificate.
    pub certificate: String,
    /// Path of the node's private key.
    pub key: String,
    /// Path of the certificate revocation lists.
    pub revoked: String,
    pub client_certificates: ClientCertificates,
    /// Whether plaintext connections are accepted in addition to TLS.
    pub accept_plain: bool,
}

/// The certificates for the connections between nodes.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct PeerTlsSection {
    /// Directory with `ca.crt`, `node.crt` and `node.key`. If it is empty, the files of `[tls]` are
    /// used unless others are set individually.
    pub dir: String,
    /// Path of the trusted CA certificates.
    pub ca: String,
    /// Path of the node's certificate.
    pub certificate: String,
    /// Path of the node's private key.
    pub key: String,
    /// Path of the certificate revocation lists.
    pub revoked: String,
    /// A certificate identifies a node only if it has one of these names.
    pub allowed_names: Vec<String>,
}

impl Default for PeerTlsSection {
    fn default() -> Self {
        Self {
            dir: String::new(),
            ca: String::new(),
            certificate: String::new(),
            key: String::new(),
            revoked: String::new(),
            allowed_names: vec![NODE_URI.to_owned()],
        }
    }
}

impl TlsSection {
    /// Returns the certificate files; `None` if TLS is off.
    pub fn files(&self) -> Option<Files> {
        files(&self.dir, [&self.ca, &self.certificate, &self.key, &self.revoked])
    }

    pub(super) fn validate(&self) -> Result<(), ConfigError> {
        check("tls", self.files())
    }
}

impl PeerTlsSection {
    /// Returns the names that mark a certificate as that of a node.
    ///
    /// # Errors
    /// One of `allowed_names` cannot occur in a certificate.
    pub fn nodes(&self) -> Result<NodeNames, ConfigError> {
        let nodes = NodeNames::new(&self.allowed_names);
        nodes.map_err(|problem| ConfigError::invalid("peer_tls.allowed_names", problem))
    }

    /// Returns the certificate files; `None` if those of `[tls]` are used.
    pub fn files(&self) -> Option<Files> {
        files(&self.dir, [&self.ca, &self.certificate, &self.key, &self.revoked])
    }

    pub(super) fn validate(&self) -> Result<(), ConfigError> {
        self.nodes()?;
        check("peer_tls", self.files())
    }
}

/// Returns the files of a section. Those that are not set individually are taken from `dir`.
fn files(dir: &str, named: [&String; 4]) -> Option<Files> {
    if dir.is_empty() && named.iter().all(|name| name.is_empty()) {
        return None;
    }
    let defaults = if dir.is_empty() { Files::default() } else { Files::of_node(dir.as_ref()) };
    let [ca, certificate, key, revoked] =
        named.map(|name| (!name.is_empty()).then(|| PathBuf::from(name)));
    Some(Files {
        ca: ca.or(defaults.ca),
        certificate: certificate.or(defaults.certificate),
        key: key.or(defaults.key),
        revoked: revoked.or(defaults.revoked),
    })
}

fn check(section: &str, files: Option<Files>) -> Result<(), ConfigError> {
    let Some(Files { ca, certificate, key, .. }) = files else { return Ok(()) };
    let missing = [("ca", ca), ("certificate", certificate), ("key", key)];
    match missing.iter().find(|(_, path)| path.is_none()) {
        None => Ok(()),
        Some((name, _)) => {
            let problem = format!(
                "must be set to a file, unless {section}.dir is a directory that contains the file"
            );
            Err(ConfigError::invalid(format!("{section}.{name}"), problem))
        }
    }
}
