//! Creates and finds the certificates of a local cluster that uses TLS. A [`Layout`] describes the
//! directories and addresses of its nodes.

use std::path::Path;

use anyhow::Result;
use holdfast_admin::cert::{self, args::CertArgs};
use holdfast_admin::network;
use holdfast_runtime::tls::Files;

use crate::{FOLDER, Layout};

/// The setting `tls.client_certificates`. They are optional so that browsers can open the console.
pub const CLIENT_CERTIFICATES: &str = "optional";

/// Creates the missing certificates: those of the CA, the administrator and the nodes.
///
/// # Errors
/// The CA key is missing, or a file cannot be written.
pub fn make(layout: &Layout) -> Result<()> {
    // All are valid as long as the CA, because a local cluster's certificates are not renewed.
    let options = CertArgs { dir: layout.certificates(), days: Some(cert::CA_DAYS), force: false };
    let files = layout.files();
    let is_missing = |file: Option<&Path>| file.is_some_and(|file| !file.exists());
    if is_missing(files.ca.as_deref()) {
        cert::create_ca(&options, false)?;
    }
    if is_missing(files.certificate.as_deref()) {
        cert::client(&options, cert::ROOT)?;
    }
    for i in layout.numbers() {
        if !layout.node_certificates(i).join("node.crt").exists() {
            cert::node(&options, &format!("node{i}"), &[layout.client(i), layout.peer(i)])?;
        }
    }
    Ok(())
}

/// Enables TLS for the connections of this process, if the cluster uses it.
///
/// # Errors
/// Its certificates cannot be used.
pub fn use_for(layout: &Layout) -> Result<()> {
    if layout.is_encrypted { network::encrypt(&layout.files()) } else { Ok(()) }
}

/// Returns the administrator's certificate files of the local cluster in the working directory, if
/// it uses TLS and has a node at one of `addresses`.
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
