//! Sections `[tls]` and `[peer_tls]`.

use std::path::PathBuf;

use holdfast_runtime::tls::{Files, NODE_URI, NodeNames};
use serde::{Deserialize, Serialize};

use super::ConfigError;

/// The certificates that are asked of clients.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum ClientCertificates {
    /// None.
    None,
    /// One that a trusted authority has signed, if the client has one.
    Optional,
    /// One that a trusted authority has signed.
    #[default]
    Required,
}

/// Encryption of all ports.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct TlsSection {
    /// Folder with `ca.crt`, `node.crt` and `node.key`; empty = connections are not encrypted,
    /// unless the files are named one by one.
    pub dir: String,
    /// Certificates of the trusted authorities.
    pub ca: String,
    /// Certificate of the node.
    pub certificate: String,
    /// Its key.
    pub key: String,
    /// Lists of revoked certificates.
    pub revoked: String,
    /// The certificates that are asked of clients.
    pub client_certificates: ClientCertificates,
    /// Serves connections without encryption as well.
    pub accept_plain: bool,
}

/// The certificates for the connections between nodes.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct PeerTlsSection {
    /// Folder with `ca.crt`, `node.crt` and `node.key`; empty = the files of section `[tls]`,
    /// unless others are named one by one.
    pub dir: String,
    /// Certificates of the trusted authorities.
    pub ca: String,
    /// Certificate of the node.
    pub certificate: String,
    /// Its key.
    pub key: String,
    /// Lists of revoked certificates.
    pub revoked: String,
    /// The names that make a certificate one of a node; it needs one of them.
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
    /// Returns the files, if connections are to be encrypted.
    pub fn files(&self) -> Option<Files> {
        files(&self.dir, [&self.ca, &self.certificate, &self.key, &self.revoked])
    }

    pub(super) fn validate(&self) -> Result<(), ConfigError> {
        check("tls", self.files())
    }
}

impl PeerTlsSection {
    /// Returns the names by which the certificates of nodes are known.
    ///
    /// # Errors
    /// Names the one that no certificate can have.
    pub fn nodes(&self) -> Result<NodeNames, ConfigError> {
        let nodes = NodeNames::new(&self.allowed_names);
        nodes.map_err(|problem| ConfigError::invalid("peer_tls.allowed_names", problem))
    }

    /// Returns the files, if they are others than those of section `[tls]`.
    pub fn files(&self) -> Option<Files> {
        files(&self.dir, [&self.ca, &self.certificate, &self.key, &self.revoked])
    }

    pub(super) fn validate(&self) -> Result<(), ConfigError> {
        self.nodes()?;
        check("peer_tls", self.files())
    }
}

/// Returns the files of a section: those that are named, the others in `folder`.
fn files(folder: &str, named: [&String; 4]) -> Option<Files> {
    if folder.is_empty() && named.iter().all(|name| name.is_empty()) {
        return None;
    }
    let others = if folder.is_empty() { Files::default() } else { Files::of_node(folder.as_ref()) };
    let [ca, certificate, key, revoked] =
        named.map(|name| (!name.is_empty()).then(|| PathBuf::from(name)));
    Some(Files {
        ca: ca.or(others.ca),
        certificate: certificate.or(others.certificate),
        key: key.or(others.key),
        revoked: revoked.or(others.revoked),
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
