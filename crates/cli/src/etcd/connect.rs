//! Builds the client of the source etcd from the `--etcd-*` flags: TLS, user and password.

use std::sync::Arc;

use anyhow::Result;
use holdfast_migrate::{Credentials, Encrypt, EtcdClient, Networks};
use holdfast_model::setting;
use holdfast_runtime::net::RealNet;
use holdfast_runtime::tls::{ClientNet, ClientTls, Files};
use holdfast_terminal::files::read_settings;

use super::args::Access;
use super::failure;
use super::files::LocalFile;
use crate::auth;
use crate::exit::refused;

/// The variable with the password of `--etcd-user`.
pub const PASSWORD_VARIABLE: &str = "HOLDFAST_ETCD_PASSWORD";

/// Returns a client for a comma-separated list of URLs, without connecting.
pub fn etcd(urls: &str, access: &Access) -> Result<EtcdClient<LocalFile>> {
    let urls = urls.split(',').filter(|url| !url.trim().is_empty());
    let urls: Vec<String> = urls.map(str::to_owned).collect();
    let networks = Networks { plain: Arc::new(RealNet), encrypted: encrypted(access)? };
    let temporary_file = || LocalFile::unnamed(&std::env::temp_dir());
    EtcdClient::new(&urls, networks, credentials(access)?, temporary_file).map_err(failure)
}

fn encrypted(access: &Access) -> Result<Option<Encrypt>> {
    if access.etcd_ca.is_none() {
        return Ok(None);
    }
    let (certificate, key) = (access.etcd_cert.clone(), access.etcd_key.clone());
    let files = Files { ca: access.etcd_ca.clone(), certificate, key, revoked: None };
    let tls = ClientTls::load(&files).map_err(|error| refused(error.to_string()))?;
    Ok(Some(Arc::new(move |net| Arc::new(ClientNet::new(net, tls.clone())))))
}

fn credentials(access: &Access) -> Result<Option<Credentials>> {
    let Some(user) = access.etcd_user.clone() else { return Ok(None) };
    if user.contains(':') {
        return Err(refused(format!(
            "--etcd-user takes only a name, because other users can read command lines; pass the \
             password with --etcd-password-file or {PASSWORD_VARIABLE}"
        )));
    }
    let variable = std::env::var(PASSWORD_VARIABLE).ok().filter(|value| !value.is_empty());
    let password = match (&access.etcd_password_file, variable) {
        (Some(path), _) => {
            let text = read_settings(path, "holdfast … --etcd-password-file -")
                .and_then(|bytes| setting::decode(&bytes).map_err(std::io::Error::other))
                .map_err(|error| refused(format!("cannot read {path:?}: {error}")))?;
            auth::of_line(text.lines().next().unwrap_or_default()).to_owned()
        }
        (None, Some(password)) => password,
        (None, None) => auth::password("Password for etcd")?,
    };
    Ok(Some(Credentials { user, password }))
}
