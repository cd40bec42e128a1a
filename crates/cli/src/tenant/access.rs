//! Applies the certificate and server name options of `holdfast tenant add` and `alter`.
//!
//! A tenant is an etcd keyspace whose clients authenticate with certificates from its own CA.

use std::path::PathBuf;

use anyhow::Result;
use holdfast_admin::cert::tenant::{PemFile, Signer};
use holdfast_runtime::tls::TenantSettings;
use holdfast_wire::v1::Tenant;

use crate::args::TenantAccess;
use crate::exit::refused;

/// Applies the options `given` to `tenant`. `own` is the CA that this command has created or loaded
/// for it, which issues its server certificate unless one is given. Returns the file of
/// `--client-ca`.
pub fn apply(
    tenant: &mut Tenant,
    given: &TenantAccess,
    own: Option<&Signer>,
) -> Result<Option<PemFile>> {
    let client_ca = read(given.client_ca.as_ref())?;
    if let Some(file) = &client_ca {
        tenant.client_ca = file.certificates()?.into();
    } else if let Some(own) = own {
        tenant.client_ca = own.bundle().to_owned().into();
    }
    if let Some(file) = read(given.revoked.as_ref())? {
        tenant.revoked = file.revocation_lists()?.into();
    }
    if !given.server_names.is_empty() {
        tenant.server_names = given.server_names.iter().map(|name| name.to_lowercase()).collect();
    }
    tenant.connections_max = given.connections.unwrap_or(tenant.connections_max);
    load_certificate(tenant, given)?;
    issue_certificate(tenant, given, own)?;
    if !given.server_names.is_empty() && tenant.certificate.is_empty() {
        return Err(refused(
            "--server-name requires a server certificate; pass --server-cert and --server-key, or \
             --ca-key to issue one",
        ));
    }
    check_names(tenant)?;
    Ok(client_ca)
}

/// Refuses a server certificate that does not cover the server names, with advice on the options.
/// If the certificate or the names are invalid by themselves, the cluster reports that.
fn check_names(tenant: &Tenant) -> Result<()> {
    let Tenant { client_ca, certificate, server_names, .. } = tenant;
    let both = TenantSettings { client_ca, certificate, server_names, ..<_>::default() };
    let each =
        [TenantSettings { certificate: &[], ..both }, TenantSettings { server_names: &[], ..both }];
    match both.check() {
        Err(problem) if each.iter().all(|one| one.check().is_ok()) => Err(refused(format!(
            "{problem}; issue one for all names with --ca-key, or pass one as --server-cert"
        ))),
        _ => Ok(()),
    }
}

fn load_certificate(tenant: &mut Tenant, given: &TenantAccess) -> Result<()> {
    let certificate = read(given.server_cert.as_ref())?;
    if let Some(file) = &certificate {
        tenant.certificate = file.server_chain()?.into();
    }
    match read(given.server_key.as_ref())?.or(certificate.filter(PemFile::has_key)) {
        Some(_) if tenant.certificate.is_empty() => {
            return Err(refused("--server-key requires --server-cert"));
        }
        Some(file) => tenant.private_key = file.key()?.into(),
        // Only an existing tenant has a stored key.
        None if given.server_cert.is_some() && tenant.revision == 0 => {
            return Err(refused("the file of --server-cert has no private key; add --server-key"));
        }
        None => {}
    }
    Ok(())
}

fn issue_certificate(
    tenant: &mut Tenant,
    given: &TenantAccess,
    own: Option<&Signer>,
) -> Result<()> {
    let key = read(given.ca_key.as_ref())?;
    let brought = key.map(|key| Signer::new(&tenant.client_ca, &key)).transpose()?;
    if brought.is_some() && tenant.server_names.is_empty() {
        return Err(refused("--ca-key issues a server certificate, which requires --server-name"));
    }
    match brought.as_ref().or(own) {
        Some(signer) if given.server_cert.is_none() && !tenant.server_names.is_empty() => {
            let issued = signer.server(&tenant.name, &tenant.server_names, given.days)?;
            tenant.certificate = issued.certificate.into();
            tenant.private_key = issued.key.into();
        }
        None if given.days.is_some() => return Err(refused("--days requires --ca-key")),
        _ => {}
    }
    Ok(())
}

fn read(path: Option<&PathBuf>) -> Result<Option<PemFile>> {
    path.map(|path| PemFile::read(path)).transpose()
}
