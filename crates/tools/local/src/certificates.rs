//! The certificates of an encrypted local cluster.

use std::path::Path;

use anyhow::Result;
use holdfast_admin::cert::{self, args::CertArgs};
use holdfast_admin::network;
use holdfast_runtime::tls::Files;

use crate::{FOLDER, Layout};

/// The clients that need a certificate: browsers have none, and should see the console.
pub const CLIENT_CERTIFICATES: &str = "optional";

/// Makes the certificates that the cluster lacks: the authority, the administrator, the nodes.
///
/// # Errors
/// The authority's key is missing, or the disk refuses.
pub fn make(layout: &Layout) -> Result<()> {
    // All of them live as long as the authority: those of a local cluster are not replaced in time.
    let made = CertArgs { dir: layout.certificates(), days: Some(cert::CA_DAYS), force: false };
    let files = layout.files();
    let is_missing = |file: Option<&Path>| file.is_some_and(|file| !file.exists());
    if is_missing(files.ca.as_deref()) {
        cert::found(&made, false)?;
    }
    if is_missing(files.certificate.as_deref()) {
        cert::client(&made, cert::ROOT)?;
    }
    for i in layout.numbers() {
        if !layout.node_certificates(i).join("node.crt").exists() {
            cert::node(&made, &format!("node{i}"), &[layout.client(i), layout.peer(i)])?;
        }
    }
    Ok(())
}

/// Encrypts the connections of this process, if the cluster is encrypted.
///
/// # Errors
/// Its certificates cannot be used.
pub fn use_for(layout: &Layout) -> Result<()> {
    if layout.is_encrypted { network::encrypt(&layout.files()) } else { Ok(()) }
}

/// Returns the administrator's files of the local cluster in this folder, if it is encrypted and
/// has a node at one of `addresses`.
pub fn certificates_here(addresses: &[String]) -> Option<Files> {
    let root = Path::new(FOLDER);
    if !root.join("certs").exists() {
        return None;
    }
    let mut layout = Layout::standard(root, 0).ok()?;
    layout.read_addresses();
    let is_one = |i| addresses.contains(&layout.client(i));
    (layout.is_encrypted && layout.numbers().any(is_one)).then(|| layout.files())
}
